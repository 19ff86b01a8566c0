"""Gets and puts through `nokv grpc` and through etcd, both driven by Node's stock gRPC client.

    python -m bench.gateways.grpc_data [--callers 1 32] [--seconds 1.2] [--rounds 5]

Both have three replicas on this machine, sync every write and read linearizably. The client calls etcd's leader. The
runs alternate, and each figure is their median. It needs `etcd`, and `node` with @grpc/grpc-js in NODE_PATH.
"""

import argparse
import asyncio
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.harness.etcd import EtcdCluster, find_leader
from bench.harness.manual import machine
from bench.harness.processor import process_seconds
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start

ROOT = Path(__file__).resolve().parents[2]
SYSTEMS = ("nokv", "etcd")
WARM_UP_CALLS = 3000
"""This many calls write every key, and let Node compile its code."""


class Load:
    """Runs both systems and the client until `stack` is closed."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nokv-bench-")))
        etcd = stack.enter_context(EtcdCluster(directory))
        cluster = LocalCluster.create(directory / "nokv", meta_roots=1)
        stack.callback(cluster.stop_all)
        first_start(cluster, [(1, 101), (2, 201), (3, 301)])

        def start(*command: object) -> subprocess.Popen[str]:
            process = subprocess.Popen(
                list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        options = ["--db", cluster.directory, "--addr", "127.0.0.1:0", "--log-level", "error"]
        server = start(sys.executable, "-m", "nokv.cli", "grpc", *options)
        assert server.stdout is not None
        address = server.stdout.readline().split()[2].removeprefix("addr=")
        leader = etcd.addresses[asyncio.run(find_leader(etcd))]
        self._client = start("node", ROOT / "bench/gateways/grpc_data.js", ROOT / "proto", address, leader)
        self._pids = {
            "server": [server.pid],
            "cluster": [record.pid for record in cluster.records],
            "etcd": [process.pid for process in etcd.processes],
            "client": [self._client.pid],
        }

    def run(self, operation: str, callers: int, seconds: float, calls_min: int = 1) -> dict[str, float]:
        """Return the rate, and for each group of processes its processor time per call in microseconds."""
        assert self._client.stdout is not None
        before = {name: process_seconds(pids) for name, pids in self._pids.items()}
        order = {"operation": operation, "callers": callers, "seconds": seconds, "calls_min": calls_min}
        print(json.dumps(order), file=self._client.stdin, flush=True)
        result = json.loads(self._client.stdout.readline())
        calls = result["calls"]
        costs = {name: (process_seconds(pids) - before[name]) * 1e6 / calls for name, pids in self._pids.items()}
        return {"rate": calls / result["seconds"], **costs}


def medians(runs: list[dict[str, float]]) -> dict[str, float]:
    return {name: statistics.median(run[name] for run in runs) for name in runs[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 32])
    parser.add_argument("--seconds", type=float, default=1.2)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        load = Load(stack)
        print("| work | callers | NoKV calls/s | etcd calls/s | ratio | server µs | cluster µs | etcd µs | client µs |")
        print("|---|--:|--:|--:|--:|--:|--:|--:|--:|")
        for work in ("put", "get"):
            for system in SYSTEMS:
                load.run(f"{system} {work}", 32, 0, WARM_UP_CALLS)
            for callers in options.callers:
                runs: dict[str, list[dict[str, float]]] = {system: [] for system in SYSTEMS}
                for number in range(options.rounds):
                    for system in reversed(SYSTEMS) if number % 2 else SYSTEMS:
                        runs[system].append(load.run(f"{system} {work}", callers, options.seconds))
                ours, peer = medians(runs["nokv"]), medians(runs["etcd"])
                rates = f"{ours['rate']:,.0f} | {peer['rate']:,.0f} | {ours['rate'] / peer['rate']:.2f}"
                costs = f"{ours['server']:.0f} | {ours['cluster']:.0f} | {peer['etcd']:.0f}"
                print(f"| {work} | {callers} | {rates} | {costs} | {ours['client']:.0f} / {peer['client']:.0f} |")
    print(f"\n{machine()} The peer was etcd {EtcdCluster.version()}.")


if __name__ == "__main__":
    main()
