"""Records a history on a real cluster under faults, and checks that it is strictly serializable.

    python -m tests.e2e.checks.history [--minutes 10] [--seed 1] [--watch] [--join] [--keep DIR]

Clients run plain writes, deletes, range deletes, `expect=`, transactions, gets, scans, snapshots and backups on the
same four keys. Meanwhile stores and coordinators are killed, paused and cut off from the network, their wall clocks
jump, and regions are split, merged and moved. The run fails unless each of these has happened. The seed determines the
events, but not the scheduling of the processes. `--keep` saves the history in DIR/history.jsonl, for `nokv
check-history --model strict`. With `--watch`, the replay of a watcher must equal a snapshot every half second. That
is a run of its own, because a watcher turns the write leases off. With `--join`, the stores' limits are so small that
regions join and are divided all the time.
"""

import argparse
import asyncio
import contextlib
import os
import random
import shutil
import signal
import sys
import tempfile
import threading
from collections import Counter, deque
from pathlib import Path
from time import monotonic_ns
from typing import Any
from unittest.mock import patch

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.split import split_region
from nokv.admin.maintenance.truth import read_truth
from nokv.backup.create import create_from_cluster
from nokv.backup.restore import restore
from nokv.client import AsyncClusterClient
from nokv.cluster.metaroot.events import RegionMergePlanned, RegionSplitPlanned
from nokv.local import processes
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.local.first_start import first_start
from nokv.server.partition import HEAL_SIGNAL, PARTITION_SIGNAL
from tests.e2e.helpers.changes import RegionChanges
from tests.sim.cluster.ordered import KEYS, NOT_NOW, OrderedLoad, as_json
from tests.sim.cluster.watching import replayed
from tests.support.machine_time import MachineTime

CLIENTS = 6
TIMEOUT_S = 3.0
RESUME_S = 120.0
BORDERS = [b"%d-" % number for number in range(1, 10)]
JOINING = "write_buffer_bytes=65536,log_entries_max=60,log_entries_slack=10,part_bytes=4000,join_after_s=1"
ROLES = ("store", "coordinator")
OFFSETS_MS = (-3_600_000, -3_000, 3_000, 3_600_000)
CLOCK_SHIM = '''
"""Adds the milliseconds in the file clock-PID, or else in the variable CLOCK_OFFSET_MS, to the wall clock."""
import os, time

def time_ns(real=time.time_ns):
    try:
        with open(os.path.join(os.path.dirname(__file__), f"clock-{os.getpid()}")) as file:
            return real() + int(file.read()) * 1_000_000
    except FileNotFoundError:
        return real() + int(os.environ.get("CLOCK_OFFSET_MS", 0)) * 1_000_000

time.time_ns = time_ns
'''


class ShiftedCluster(LocalCluster):
    """A local cluster in which the wall clock of each process can be moved."""

    def start(self, name, *, wait=True, environment=None):
        shim = self.directory / "shim"
        if not shim.exists():
            shim.mkdir()
            (shim / "sitecustomize.py").write_text(CLOCK_SHIM)
        path = os.pathsep.join([str(shim), str(Path(nokv.__file__).parent.parent)])
        return super().start(name, wait=wait, environment={"PYTHONPATH": path, **(environment or {})})

    def shift_clock(self, record: ProcessRecord, offset_ms: int) -> None:
        written = self.directory / "shim" / "next"
        written.write_text(str(offset_ms))
        written.replace(written.with_name(f"clock-{record.pid}"))


class RangeLoad(OrderedLoad):
    """Adds the operations on ranges, which need a cluster that holds no other keys."""

    def __init__(self) -> None:
        super().__init__(monotonic_ns)
        self._table |= {self.delete_range: 1, self.scanning_transaction: 1}

    @property
    def kinds(self) -> set[str]:
        return {"backup", *(act.__name__ for act in self._table)}

    async def delete_range(self, db: Any, rng: random.Random) -> None:
        first, last = sorted(rng.sample(range(len(KEYS)), 2))
        with self.recorded("delete_range", dict.fromkeys(KEYS[first : last + 1])):
            await db.delete_range(KEYS[first], KEYS[last] + b"\0")

    async def scanning_transaction(self, db: Any, rng: random.Random) -> None:
        key, value = rng.choice(KEYS), self._value()
        with self.recorded("transaction", {key: value}) as record:
            async with db.transaction() as txn:
                found = {key: value async for key, value in txn.scan()}
                record["reads"] = as_json({key: found.get(key) for key in KEYS})
                txn.put(key, value)


class History:
    def __init__(self, directory: Path, seed: int, *, watch: bool = False, joins: bool = False) -> None:
        self.seed = seed
        self.watch = watch
        self.joins = joins
        self.rng = random.Random(seed)
        self.cluster = ShiftedCluster.create(directory, meta_roots=1, coordinators=1 + seed % 2, stores=4)
        self.machine = MachineTime()
        self.cluster.monotonic = self.machine.now
        self.load = RangeLoad()
        self.changes = RegionChanges(self.cluster, random.Random(seed + 1), BORDERS, joins=joins)
        self.faults: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.reasons: Counter[str] = Counter()
        """The number of planned splits and merges for each reason in the rooted log."""
        self._ending = threading.Event()

    def run(self, seconds: float) -> None:
        """Raise AssertionError if the history is not strictly serializable, or the cluster does not recover."""
        with self.machine, patch.dict(os.environ, {"NOKV_STORE_OPTIONS": JOINING} if self.joins else {}):
            try:
                first_start(self.cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
                for key in () if self.joins else (b"2-", b"5-"):
                    connect_admin(self.cluster.coordinator_addresses, wait_s=RESUME_S, poll_s=0.05).run(
                        split_region, key
                    )
                asyncio.run(self._run(seconds))
                self._count_reasons()
            finally:
                for record in self.cluster.records:
                    processes.send_signal(record.pid, record.identity, signal.SIGCONT)
                self.cluster.stop_all()
        (self.cluster.directory / "history.jsonl").write_text("\n".join(self.load.lines()))
        violation = self.load.violation()
        assert not violation, f"seed {self.seed}: {violation}"

    def _count_reasons(self) -> None:
        for record in (
            connect_admin().run(read_truth, [root.address for root in self.cluster.role("meta-root")]).records
        ):
            if isinstance(record.event, (RegionSplitPlanned, RegionMergePlanned)):
                self.reasons[record.event.reason] += 1

    def missing(self) -> list[str]:
        """Return the kinds of operations, faults and changes of regions that have not happened."""
        faults = {f"{kind} {role}" for kind in ("kill", "pause", "partition", "jump_clock") for role in ROLES}
        wanted = (
            self.load.kinds | faults | {"split", "merge", "move", "transfer"} | ({"replay"} if self.watch else set())
        )
        if self.joins:
            wanted |= {"both regions are being written", "the region is copied in parts"}
        return sorted(wanted - {*self.load.done, *self.faults, *self.changes.done, *self.reasons})

    async def _run(self, seconds: float) -> None:
        async with asyncio.TaskGroup() as tasks:
            if self.watch:
                begun = asyncio.Event()
                tasks.create_task(self._replay(begun))
                await begun.wait()
            for number in range(CLIENTS):
                tasks.create_task(self._client(random.Random(f"{self.seed}/{number}")))
            tasks.create_task(asyncio.to_thread(self._back_up))
            try:
                await asyncio.to_thread(self._strike, self.machine.now() + seconds)
            finally:
                self._ending.set()
        async with AsyncClusterClient(self.cluster.coordinator_addresses, timeout_s=RESUME_S) as db:
            with self.load.recorded("get_many") as record:
                record["reads"] = as_json(dict(zip(KEYS, await db.get_many(KEYS), strict=True)))
        await asyncio.to_thread(self._one_backup, RESUME_S)

    async def _client(self, rng: random.Random) -> None:
        async with AsyncClusterClient(self.cluster.coordinator_addresses, timeout_s=TIMEOUT_S) as db:
            while not self._ending.is_set():
                try:
                    await self.load.one(db, rng)
                except NOT_NOW as error:
                    self.refused[type(error).__name__] += 1
                await asyncio.sleep(rng.random() * 0.02)

    async def _replay(self, begun: asyncio.Event) -> None:
        """Compare snapshots with the replay of a watcher that began on the empty cluster."""
        addresses, state, snapshots = self.cluster.coordinator_addresses, {}, deque()

        def compare(before_ts: int) -> None:
            while snapshots and snapshots[0][0] < before_ts:
                timestamp, pairs = snapshots.popleft()
                assert state == pairs, f"seed {self.seed}: the replay is {state}, and {pairs} is at {timestamp}"
                self.load.done["replay"] += 1

        async with AsyncClusterClient(addresses, timeout_s=RESUME_S) as db, db.watch() as changes:
            begun.set()
            while not self._ending.is_set():
                await asyncio.sleep(0.5)
                with contextlib.suppress(*NOT_NOW):
                    snapshot = await db.snapshot(timeout_s=TIMEOUT_S)
                    snapshots.append((snapshot.timestamp, {key: value async for key, value in snapshot.scan()}))
                while snapshots:  # the other clients go on writing until the end
                    try:
                        change = await asyncio.wait_for(anext(changes), 1.0)
                    except TimeoutError:
                        if self._ending.is_set():
                            return
                    else:
                        compare(change.sequence)
                        replayed(state, [change])

    def _back_up(self) -> None:
        while not self._ending.wait(2.0):
            try:
                self._one_backup(TIMEOUT_S)
            except NOT_NOW as error:
                self.refused[f"backup: {type(error).__name__}"] += 1

    def _one_backup(self, timeout_s: float) -> None:
        folder = self.cluster.directory / "backup"
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        with self.load.recorded("backup") as record:
            create_from_cluster(self.cluster.coordinator_addresses, folder / "place", timeout_s=timeout_s)
        restore(folder / "place", folder / "restored")
        with nokv.open(folder / "restored") as db:
            record["reads"] = as_json({key: db.get(key) for key in KEYS})
        self.load.done["backup"] += 1

    # -- faults -------------------------------------------------------------------------------------------------------
    def _strike(self, end: float) -> None:
        """Inject every kind of fault into stores and coordinators, in rounds of a random order."""
        kinds = (self.kill, self.pause, self.partition, self.jump_clock)
        todo = []
        with self.changes.going_on():
            while self.machine.now() < end and not self._ending.wait(self.rng.uniform(0.5, 3.0)):
                todo = todo or self.rng.sample([(kind, role) for kind in kinds for role in ROLES], 8)
                fault, role = todo.pop()
                fault(self.rng.choice(self.cluster.role(role)))
                self.faults[f"{fault.__name__} {role}"] += 1
                for record in self.cluster.records:
                    assert record.state == "running", f"{record.name} ended by itself; see {record.log}"

    def kill(self, record: ProcessRecord) -> None:
        self.cluster.kill(record.name)
        self._ending.wait(self.rng.uniform(0.0, 2.0))
        offset_ms = self.rng.choice((0, 0, *OFFSETS_MS))  # a new coordinator adopts its wall clock at once
        self.cluster.start(record.name, environment={"CLOCK_OFFSET_MS": str(offset_ms)})

    def pause(self, record: ProcessRecord) -> None:
        self._for_a_while(record, signal.SIGSTOP, signal.SIGCONT)

    def partition(self, record: ProcessRecord) -> None:
        self._for_a_while(record, PARTITION_SIGNAL, HEAL_SIGNAL)

    def jump_clock(self, record: ProcessRecord) -> None:
        self.cluster.shift_clock(record, self.rng.choice(OFFSETS_MS))

    def _for_a_while(self, record: ProcessRecord, begin: signal.Signals, end: signal.Signals) -> None:
        processes.send_signal(record.pid, record.identity, begin)
        self._ending.wait(self.rng.uniform(0.5, 4.0))
        processes.send_signal(record.pid, record.identity, end)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--join", action="store_true")
    parser.add_argument("--watch", action="store_true", help="compare snapshots with the replay of a watcher")
    parser.add_argument("--keep", type=Path, help="a new directory for the cluster and the history")
    options = parser.parse_args(arguments)
    with contextlib.ExitStack() as stack:
        directory = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nokv-"))) / "c"
        history = History(directory, options.seed, watch=options.watch, joins=options.join)
        history.run(options.minutes * 60)
    print(f"seed {options.seed}: {history.load.done.total()} operations are strictly serializable")
    print(f"operations: {dict(history.load.done)}\nrefused or unknown: {dict(history.refused)}")
    print(f"faults: {dict(history.faults)}\nchanges of regions: {dict(history.changes.done)}")
    print(f"reasons for splits and merges: {dict(history.reasons)}")
    if missing := history.missing():
        print(f"the run was too short for: {', '.join(missing)}")
    return int(bool(missing))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
