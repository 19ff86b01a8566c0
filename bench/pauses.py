"""Measure the longest pause that a client sees while each server fails in turn: python -m bench.pauses

The cluster has three meta-roots, two coordinators and three stores with default options. Each process is frozen
(SIGSTOP), and later cut off from the network. The same client then runs against three members of etcd, which are only
frozen. Each kind of call has a thread of its own, and a pause is the time between two calls that succeeded.
"""

from __future__ import annotations

import argparse
import os
import signal
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import nokv
from bench.etcd import EtcdCluster
from nokv.local.cluster import LEASE, LocalCluster
from nokv.local.first_start import first_start
from nokv.local.processes import sigterm_is_interrupt
from nokv.server.partition import HEAL_SIGNAL, PARTITION_SIGNAL

PACE_S = 0.02
AFTER_S = 6.0
"""The time after each fault, whose pauses count too."""
FAULTS = {"frozen": (signal.SIGSTOP, signal.SIGCONT), "cut off": (PARTITION_SIGNAL, HEAL_SIGNAL)}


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


def strike_each(address: str, victims: list[tuple[str, int]], faults: list[str], seconds: float) -> None:
    """Apply each fault to each (role, pid) in turn, and print the longest pauses of each role."""
    with load(address) as times:
        time.sleep(AFTER_S)
        for fault in faults:
            longest: dict[str, dict[str, float]] = defaultdict(lambda: dict.fromkeys(CALLS, 0.0))
            for role, pid in victims:
                began = time.monotonic()
                os.kill(pid, FAULTS[fault][0])
                try:
                    time.sleep(seconds)
                finally:
                    os.kill(pid, FAULTS[fault][1])
                time.sleep(AFTER_S)
                for name in CALLS:
                    longest[role][name] = max(longest[role][name], longest_pause(times[name], began, time.monotonic()))
            for role, pauses in longest.items():
                print(f"| {role}, {fault} |", *(f"{pause:.1f} |" for pause in pauses.values()), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0, help="How long each fault lasts.")
    options = parser.parse_args()
    sigterm_is_interrupt()
    print("| longest pause in seconds |", *(f"{name} |" for name in CALLS))
    print("|---" * (1 + len(CALLS)) + "|", flush=True)
    with tempfile.TemporaryDirectory(prefix="nokv-pauses-", ignore_cleanup_errors=True) as directory:
        cluster = LocalCluster.create(Path(directory) / "cluster", coordinators=2)
        for record in cluster.role("coordinator"):
            record.arguments = [word for word in record.arguments if word not in LEASE]
        try:
            first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
            victims = [(record.role, record.pid) for record in cluster.records]
            strike_each(",".join(cluster.coordinator_addresses), victims, list(FAULTS), options.seconds)
        finally:
            cluster.stop_all()
        if EtcdCluster.available:
            with EtcdCluster(Path(directory)) as etcd:
                victims = [("etcd member", process.pid) for process in etcd.processes]
                strike_each("etcd://" + ",".join(etcd.addresses), victims, ["frozen"], options.seconds)


if __name__ == "__main__":
    main()
