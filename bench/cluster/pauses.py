"""Measure the longest pause that a client sees while each process or link fails in turn: python -m bench.cluster.pauses

The cluster has three meta-roots, two coordinators and three stores with default options. Each process is frozen
(SIGSTOP), and each link between two processes drops all packets. The same client then runs against three members of
etcd. Each kind of call has a thread of its own, and a pause is the time between two calls that succeeded.

It needs root and `nft`, and runs in a network namespace of its own. Each process gets a group id, by which the packet
filter knows who has opened a connection.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any

import nokv
from bench.harness.etcd import EtcdCluster
from nokv.local.cluster import LEASE, LocalCluster, ProcessRecord
from nokv.local.first_start import first_start
from nokv.local.processes import sigterm_is_interrupt

PACE_S = 0.05
AFTER_S = 6.0
"""The time after each fault, whose pauses count too."""
FIRST_GROUP = 61_000
UNLINKED = [{"meta-root", "store"}, {"meta-root", "client"}, {"coordinator"}]
"""The pairs of roles that never talk to each other."""

Fault = tuple[str, str, Callable[[], AbstractContextManager[None]]]
"""The row of the table, the names of the processes, and the fault itself."""


@dataclass(frozen=True, slots=True)
class Process:
    role: str
    name: str
    pid: int
    group: int
    ports: tuple[int, ...]


class GroupedCluster(LocalCluster):
    def start(self, name: str, **options: Any) -> ProcessRecord:
        own = os.getresgid()
        os.setresgid(*[FIRST_GROUP + self.records.index(self.get(name))] * 3)
        try:
            return super().start(name, **options)
        finally:
            os.setresgid(*own)


class GroupedEtcd(EtcdCluster):
    def command(self, index: int) -> list[str]:
        return ["setpriv", f"--regid={FIRST_GROUP + index}", "--keep-groups", *super().command(index)]


def nft(rules: str) -> None:
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)


def enter_namespace() -> None:
    """Run this command again in a new network namespace, and mark each connection with the group that opens it."""
    if not os.environ.pop("NOKV_BENCH_NAMESPACE", ""):
        command = ["unshare", "--net", sys.executable, "-m", "bench.cluster.pauses", *sys.argv[1:]]
        os.execvpe(command[0], command, {**os.environ, "NOKV_BENCH_NAMESPACE": "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    groups = (os.getgid(), *range(FIRST_GROUP, FIRST_GROUP + 16))
    marks = "".join(f"ct state new meta skgid {group} ct mark set {group}; " for group in groups)
    nft(f"table ip bench {{ chain opened {{ type filter hook output priority 0; {marks}}}; }}")
    nft("add chain ip bench cuts { type filter hook input priority 0; }")


@contextmanager
def frozen(process: Process) -> Iterator[None]:
    os.kill(process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(process.pid, signal.SIGCONT)


@contextmanager
def cut(one: Process, other: Process) -> Iterator[None]:
    for caller, called in ((one, other), (other, one)):
        for port in called.ports:
            connection = f"meta l4proto tcp ct mark {caller.group} ct original proto-dst {port}"
            nft(f"add rule ip bench cuts {connection} counter drop")
    try:
        yield
    finally:
        rules = subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout
        print("dropped", sum(map(int, re.findall(r"packets (\d+)", rules))), "packets", file=sys.stderr, end=": ")
        nft("flush chain ip bench cuts")


def faults_of(servers: list[Process]) -> list[Fault]:
    faults: list[Fault] = [(f"{one.role} frozen", one.name, partial(frozen, one)) for one in servers]
    for one, other in combinations([Process("client", "client", os.getpid(), os.getgid(), ()), *servers], 2):
        if {one.role, other.role} not in UNLINKED:
            faults.append((f"{one.role} to {other.role} cut", f"{one.name} {other.name}", partial(cut, one, other)))
    return faults


def transact(db: Any) -> None:
    with db.transaction() as txn:
        txn.put(b"counter", b"%d" % (int(txn.get(b"counter") or 0) + 1))


CALLS: dict[str, Callable[[Any], object]] = {
    "get": lambda db: db.get(b"key"),
    "put": lambda db: db.put(b"key", b"value"),
    "transaction": transact,
}


@contextmanager
def load(address: str) -> Iterator[dict[str, list[float]]]:
    """Run the calls during the block, and yield the times at which each kind has succeeded."""
    times: dict[str, list[float]] = {name: [] for name in CALLS}
    over = threading.Event()

    def work(name: str) -> None:
        while not over.wait(PACE_S):
            try:
                CALLS[name](db)
            except nokv.NoKVError:
                continue
            times[name].append(time.monotonic())

    with nokv.connect(address) as db:
        db.put(b"key", b"value", timeout_s=60)
        threads = [threading.Thread(target=work, args=(name,)) for name in CALLS]
        for thread in threads:
            thread.start()
        try:
            yield times
        finally:
            over.set()
            for thread in threads:
                thread.join()


def longest_pause(times: list[float], began: float, ended: float) -> float:
    points = [began, *(at for at in times if began < at < ended), ended]
    return max(later - earlier for earlier, later in pairwise(points))


def strike_each(address: str, faults: list[Fault], seconds: float) -> None:
    """Apply each fault in turn, and print the longest pauses of each row."""
    longest: dict[str, dict[str, float]] = defaultdict(lambda: dict.fromkeys(CALLS, 0.0))
    with load(address) as times:
        time.sleep(AFTER_S)
        for row, names, fault in faults:
            began = time.monotonic()
            with fault():
                time.sleep(seconds)
            time.sleep(AFTER_S)
            pauses = {name: longest_pause(times[name], began, time.monotonic()) for name in CALLS}
            print(f"{row} ({names}):", *(f"{pause:.1f}" for pause in pauses.values()), file=sys.stderr, flush=True)
            longest[row] = {name: max(longest[row][name], pauses[name]) for name in CALLS}
    for row, pauses in longest.items():
        print(f"| {row} |", *(f"{pause:.1f} |" for pause in pauses.values()), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0, help="How long each fault lasts.")
    parser.add_argument("--rows", default="", help="Measure only the rows that match this regular expression.")
    options = parser.parse_args()
    enter_namespace()
    sigterm_is_interrupt()

    def chosen(servers: list[Process]) -> list[Fault]:
        return [fault for fault in faults_of(servers) if re.search(options.rows, fault[0])]

    print("| longest pause in seconds |", *(f"{name} |" for name in CALLS))
    print("|---" * (1 + len(CALLS)) + "|", flush=True)
    with tempfile.TemporaryDirectory(prefix="nokv-pauses-", ignore_cleanup_errors=True) as directory:
        cluster = GroupedCluster.create(Path(directory) / "cluster", coordinators=2)
        for record in cluster.role("coordinator"):
            record.arguments = [word for word in record.arguments if word not in LEASE]

        def servers() -> list[Process]:
            return [
                Process(one.role, one.name, one.pid, FIRST_GROUP + at, (int(one.address.rpartition(":")[2]),))
                for at, one in enumerate(cluster.records)
            ]

        if chosen(servers()):
            try:
                first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
                strike_each(",".join(cluster.coordinator_addresses), chosen(servers()), options.seconds)
            finally:
                cluster.stop_all()
        if EtcdCluster.available:
            with GroupedEtcd(Path(directory)) as etcd:
                ports = list(zip(etcd.client_ports, etcd.peer_ports, strict=True))
                members = [
                    Process("etcd", f"etcd-{at}", one.pid, FIRST_GROUP + at, ports[at])
                    for at, one in enumerate(etcd.processes)
                ]
                if chosen(members):
                    strike_each("etcd://" + ",".join(etcd.addresses), chosen(members), options.seconds)


if __name__ == "__main__":
    main()
