"""Counts the instructions that a store spends on requests, here and in another built checkout. It needs valgrind.

    python -m bench.cluster.store_instructions ../other-checkout

The store has one replica on real files, and runs in virtual time, so that both builds do the same work however slow
the machine is. Requests enter at the Kv service. HTTP/2 and replication are left out, so a cost for each request has a
larger share here than in a real store.
"""

import argparse
import contextlib
import gc
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REQUESTS = 100
WARM_UP = 20
TOGETHER = 32
WORKLOADS = ("get", "put", "one-step commit", "two-phase commit")
CASES = [(workload, together) for workload in WORKLOADS for together in (1, TOGETHER)] + [("watch", 1)]


def packed_requests(workload: str, keys: list[bytes], start_ts: int) -> list[bytes]:
    """Return the requests that carry out one operation on each key, batched as the client batches them."""
    from nokv._ext.cluster.command import pack_gets, pack_puts, pack_reads
    from nokv.cluster.mvcc.changes import SCAN_CHANGES
    from nokv.cluster.mvcc.requests import CommitAtOnce, CommitLocks, Prewrite, StepGroup, encode_step

    value = bytes(100)
    if workload == "get":
        return [pack_gets(keys)]
    if workload == "watch":
        return [pack_reads([(b"watched", b"watchee", 1, SCAN_CHANGES)])]
    if workload == "put":
        return [pack_puts([(key, value) for key in keys])]
    numbered = list(enumerate(keys, start_ts))
    if workload == "one-step commit":
        phases = [[CommitAtOnce(ts, [(key, value)]) for ts, key in numbered]]
    else:
        phases = [
            [Prewrite(ts, [(key, value)], primary=key, lock_ttl_ms=3000) for ts, key in numbered],
            [CommitLocks(ts, [(key, None)], commit_ts=ts + 2 * TOGETHER) for ts, key in numbered],
        ]
    return [encode_step(StepGroup(steps) if len(steps) > 1 else steps[0]) for steps in phases]


def serve(scratch: Path) -> None:
    """Run all cases on the checkout in the current directory. Each call of `getppid` makes callgrind write a count."""
    sys.path.insert(0, os.getcwd())
    from nokv.cluster.raftstore.request import commands_for
    from nokv.cluster.raftstore.service.kv import KvService
    from nokv.cluster.raftstore.service.reply_buffer import ReplyBuffer
    from tests.unit.cluster.raftstore.sim import Sim

    with contextlib.closing(Sim(scratch)) as sim:
        node = sim.seed({})
        sim.put({b"get %d" % number: bytes(100) for number in range(REQUESTS * TOGETHER)})
        sim.put({b"watched": bytes(100)})
        service = KvService(node.store)
        node.store.meter.on_slow = None  # Under valgrind, ordinary requests would be recorded as slow ones.

        def run(workload: str, together: int, numbers: range) -> None:
            groups, replies = [], ReplyBuffer()
            start_ts = node.peer().applied.max_ts + 1
            for number in numbers:
                keys = [b"%s %d" % (workload.encode(), number * together + at) for at in range(together)]
                for commands in packed_requests(workload, keys, start_ts + number * 4 * TOGETHER):
                    groups.append(commands_for(node.peer().region, node.store_id, commands))
                    groups[-1].write = workload not in ("get", "watch")
            os.getppid()
            for group in groups:
                service._submit(group, replies)
                while replies.unanswered:
                    sim.loop.step()
            os.getppid()
            assert not any(reply.error for reply in replies._small) and not node.store.storage.locked_keys

        gc.disable()
        subprocess.run(["callgrind_control", "--instr=on", str(os.getpid())], check=True)
        for workload, together in CASES:
            run(workload, together, range(WARM_UP))  # The interpreter specializes its code during the first calls.
            run(workload, together, range(WARM_UP, REQUESTS))


def count(checkout: Path) -> list[float]:
    """Return the instructions for one operation in each of the cases."""
    (script,) = checkout.glob("bench/**/store_instructions.py")  # Its own copy knows its private names.
    with tempfile.TemporaryDirectory() as scratch:
        options = ["--instr-atstart=no", "--dump-before=getppid", f"--callgrind-out-file={scratch}/counts"]
        python = [checkout / ".venv/bin/python", "-P", script, "--serve", scratch]
        environment = os.environ | {"PYTHONHASHSEED": "0"}
        command = ["valgrind", "-q", "--tool=callgrind", *options, *python]
        subprocess.run(command, cwd=checkout, env=environment, stdout=subprocess.DEVNULL, check=True)
        found = []
        for number, (_, together) in enumerate(CASES, 1):
            total = re.search(r"^totals: (\d+)", Path(f"{scratch}/counts.{4 * number}").read_text(), re.MULTILINE)
            found.append(int(total[1]) / (REQUESTS - WARM_UP) / together)
        return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, help="the other checkout, with its own .venv")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        serve(arguments.directory)
        return
    counts = zip(CASES, count(arguments.directory.resolve()), count(ROOT), strict=True)
    print("| operation | in one request | other checkout | this one | change |\n|---|---|---|---|---|")
    for (workload, together), other, this in counts:
        print(f"| {workload} | {together} | {other:,.0f} | {this:,.0f} | {100 * (this / other - 1):+.1f} % |")


if __name__ == "__main__":
    main()
