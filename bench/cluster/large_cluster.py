"""Measure the routine work on a cluster with much data.

    python -m bench.cluster.large_cluster | python -m bench.harness.manual large

For each size, this continues `bench.cluster.promotion`. It first measures the rates of gets, puts and transactions.
Then, with a reader and a writer beside it, it loads a tenth more, adds a store, lets a stopped store catch up by
snapshots, drains a store, backs up, restores and collapses. Each step's figures go to stderr when it ends, and the
tables to stdout. Wrong data ends the run, while a missed goal is only marked on stderr.

It needs Linux, and about 1.8 GB of disk for each million records.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    redirect_stdout,
    suppress,
)
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any

import nokv
from bench.cluster.promotion import FAMILIES, NOKV, RUN_KEYS, TTL, Promoted, family, key, promoted, value
from bench.harness.figures import shown
from bench.harness.manual import machine, markdown
from nokv.cluster.keyspace import Keyspace
from nokv.cluster.raftstore.options import StoreOptions
from nokv.local.cluster import ProcessRecord
from nokv.local.processes import sigterm_is_interrupt
from nokv.rpc.region import PeerRole, Region
from nokv.rpc.region_wire import region_from_pb
from tests.support.admin import AdminClient, CoordinatorAdmin

CALL_PAUSE_S = 0.05
PROBE_PAUSE_S = 0.05
POLL_S = 0.5
STUCK_S = 300.0
FREEING_S = 120.0
WRITTEN_KEYS = 2000
FILLER = bytes(1 << 20)
TASKS = 32


@dataclass(slots=True)
class Step:
    """The figures of one step. `stall_s` is the longest time that a store has taken to answer a trivial call."""

    name: str
    gigabytes: float = 0.0
    seconds: float = 0.0
    calls: int = 0
    failed: int = 0
    slowest_call_s: float = 0.0
    stall_s: float = 0.0
    store_mb: float = 0.0
    facts: dict[str, float] = field(default_factory=dict)

    def text(self) -> str:
        facts = "".join(f", {name} {round(number, 2):,}" for name, number in self.facts.items())
        return (
            f"{self.name}: {self.seconds:.1f} s for {self.gigabytes:.2f} GB, "
            f"{self.failed} of {self.calls:,} calls failed, "
            f"slowest {self.slowest_call_s:.2f} s, stall {self.stall_s:.2f} s, store {self.store_mb:.0f} MB{facts}"
        )


class Bystanders:
    """The reader, the writer and the probes of the stores. Each has a thread, and adds its figures to `step`."""

    def __init__(self, db: Any, records: int, stack: ExitStack) -> None:
        self.step = Step("")
        self._changes_data = True  # otherwise the writer stores the values that its keys have already
        self.stopping = False
        """True while a store is being stopped. The calls that fail meanwhile do not count."""
        self._families = {name: db.family(name) for name in FAMILIES}
        self._records = records
        self._rng = random.Random(2)
        self._writing = threading.Lock()
        self._written = dict.fromkeys(self._rng.sample(range(records), WRITTEN_KEYS), b"first")
        self._unknown: set[int] = set()  # the keys whose last write has failed
        for name, handle in self._families.items():
            handle.put_many({key(n) + b"+": b"first" for n in self._written if family(n) == name}, atomic=False)
        self._threads = stack.enter_context(ThreadPoolExecutor(16))
        self._stack = stack
        self._running: list[Future[None]] = []
        self.repeat(lambda: self._call(self._read, nullcontext()), CALL_PAUSE_S)
        self.repeat(lambda: self._call(self._write, self._writing), CALL_PAUSE_S)

    def repeat(self, action: Callable[[], None], pause_s: float) -> Callable[[], None]:
        """Call `action` again and again on a thread. Return the function that ends that."""
        ended = threading.Event()

        def work() -> None:
            while not ended.wait(pause_s):
                action()

        def end() -> None:
            ended.set()
            running.result()

        self._running.append(running := self._threads.submit(work))
        self._stack.callback(end)
        return end

    def probe(self, store: ProcessRecord) -> Callable[[], None]:
        """Watch the event loop and the memory of a store. Return the function that ends that."""
        admin = self._stack.enter_context(AdminClient(store.address, timeout_s=STUCK_S))
        admin.region_status(1)

        def ask() -> None:
            began = time.monotonic()
            admin.region_status(1)
            self.step.stall_s = max(self.step.stall_s, time.monotonic() - began)
            self.step.store_mb = max(self.step.store_mb, megabytes(store.pid, "RssAnon"))

        return self.repeat(ask, PROBE_PAUSE_S)

    def check(self) -> None:
        """Raise the error that has ended a thread, if there is one."""
        for running in self._running:
            if running.done():
                running.result()

    def freeze_data(self) -> None:
        """Check that no acknowledged write is lost, and let the writer change nothing from now on."""
        with self._writing:
            self._changes_data = False
            for number, expected in self._written.items():
                found = self._written[number] = self._families[family(number)].get(key(number) + b"+")
                assert found == expected or number in self._unknown, (number, found, expected)

    def _call(self, action: Callable[[], None], lock: AbstractContextManager[Any]) -> None:
        with lock:
            began, excused = time.monotonic(), self.stopping
            try:
                action()
            except nokv.NoKVError as error:
                self.step.failed += not (excused or self.stopping)
                say(f"  a call has failed: {type(error).__name__}: {error}")
            self.step.calls += 1
            self.step.slowest_call_s = max(self.step.slowest_call_s, time.monotonic() - began)

    def _read(self) -> None:
        number = self._rng.randrange(self._records)
        handle = self._families[family(number)]
        assert handle.get(key(number)) == value(number), number
        if number % 10 == 0:
            assert (handle.ttl(key(number)) is not None) == (family(number) == "sessions"), number

    def _write(self) -> None:
        number = self._rng.choice(list(self._written))
        if self._changes_data:
            self._written[number] = self._rng.randbytes(100)
        self._unknown.add(number)
        self._families[family(number)].put(key(number) + b"+", self._written[number])
        self._unknown.remove(number)


class Placement:
    """Follows the voters of the regions. A move is taken back if a region returns to a store, or leaves a new one."""

    def __init__(self, coordinator: CoordinatorAdmin) -> None:
        self._coordinator = coordinator
        self._changed: set[tuple[int, int]] = set()  # (region id, store id)
        self._voters: dict[int, set[int]] = {}
        self.regions: list[Region] = []
        self.moves = self.taken_back = self.moved_bytes = 0
        self.busy_at = time.monotonic()
        self.planned = False
        """True during a drain, whose moves are not the balancer's choice."""
        self.look()

    def look(self) -> None:
        routes = self._coordinator.routes(b"", 1000).routes
        self.regions = regions = [region_from_pb(route.region) for route in routes]
        for route, region in zip(routes, regions, strict=True):
            voters = {peer.store_id for peer in region.peers if peer.role is PeerRole.VOTER}
            before = self._voters.setdefault(region.region_id, voters)
            if len(region.peers) != 3 or len(voters) != 3:
                self.busy_at = time.monotonic()
            elif voters != before:
                changed = {(region.region_id, store_id) for store_id in voters ^ before}
                self.moves += 1
                self.moved_bytes += route.used_bytes
                self.taken_back += not self.planned and not changed.isdisjoint(self._changed)
                self._changed |= changed
                self._voters[region.region_id], self.busy_at = voters, time.monotonic()

    def on(self, store: ProcessRecord) -> list[Region]:
        return [region for region in self.regions if region.peer_on(store.id)]


class Run:
    """The steps on one promoted cluster."""

    def __init__(self, start: Promoted, folder: Path, quiet_s: float, stack: ExitStack) -> None:
        self._cluster, self._address, self._records = start.cluster, start.address, start.records
        self._folder = folder
        self._quiet_s = quiet_s
        self._db = stack.enter_context(nokv.connect(start.address, timeout_s=60))
        self._coordinator = stack.enter_context(CoordinatorAdmin(start.address, timeout_s=60))
        self._beside = Bystanders(stack.enter_context(nokv.connect(start.address)), start.records, stack)
        self._probes = {store.name: self._beside.probe(store) for store in self._cluster.role("store")}
        self._placement = Placement(self._coordinator)
        self._beside.repeat(self._placement.look, POLL_S)
        self._between = self._beside.step  # the time outside the steps, in which this program removes its own files
        self.steps = [Step("promote", gigabytes_of(start.records), start.figures["total_s"])]

    def all_steps(self) -> None:
        self._load()
        self._add_store()
        stores = sorted(self._cluster.role("store"), key=lambda store: -len(self._placement.on(store)))
        self._catch_up(stores[0])
        self._drain(stores[1])
        self._beside.freeze_data()
        self._copy_out()
        self.steps[-1].failed += self._between.failed

    @contextmanager
    def _step(self, name: str, gigabytes: float = 0.0) -> Iterator[Step]:
        """Measure a step. Its time is that of the block, unless the block sets it."""
        step = self._beside.step = Step(name, gigabytes)
        began, placement = time.monotonic(), self._placement
        placement.moves = placement.taken_back = placement.moved_bytes = 0
        yield step
        self._beside.step = self._between
        step.seconds = step.seconds or time.monotonic() - began
        step.gigabytes = step.gigabytes or placement.moved_bytes / 1e9
        if placement.moves:
            step.facts |= {"moves": placement.moves, "taken back": placement.taken_back}
        self._beside.check()
        self.steps.append(step)
        say(step.text())

    def _load(self) -> None:
        count = self._records // 10
        with (
            self._step("bulk load", gigabytes_of(count)) as step,
            ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process,
        ):
            step.seconds, step.facts["client's growth in MB"] = process.submit(
                load, self._address, self._records, count
            ).result()

    def _add_store(self) -> None:
        with self._step("add a store") as step:
            began, placement = time.monotonic(), self._placement
            known = max(view.store.store_id for view in self._coordinator.stores().stores)
            store = self._cluster.start(self._cluster.add_store(store_id=known + 10).name)  # the source had an id too
            self._probes[store.name], placement.busy_at = self._beside.probe(store), time.monotonic()
            self._wait(
                lambda: time.monotonic() - placement.busy_at >= self._quiet_s,
                lambda: placement.moves - placement.taken_back,
            )
            step.seconds = placement.busy_at - began

    def _catch_up(self, store: ProcessRecord) -> None:
        with self._step("catch up") as step:
            self._probes.pop(store.name)()
            self._beside.stopping = True
            self._cluster.stop(store.name)
            self._beside.stopping = False
            routes = [
                route
                for route in self._coordinator.routes(b"", 1000).routes
                if region_from_pb(route.region).peer_on(store.id)
            ]
            step.gigabytes = sum(route.used_bytes for route in routes) / 1e9
            self._outrun_logs(self._placement.on(store))
            wanted = {region.region_id: self._applied_index(region, store) for region in self._placement.on(store)}
            began = time.monotonic()
            self._cluster.start(store.name, wait=False)
            self._wait(lambda: answers(store), lambda: None)
            self._probes[store.name] = self._beside.probe(store)
            with AdminClient(store.address, timeout_s=STUCK_S) as admin:

                def behind() -> int:
                    ids = [region.region_id for region in self._placement.on(store)]  # with the parts of large ones
                    return sum(admin.region_status(number).applied_index < wanted.get(number, 1) for number in ids)

                self._wait(lambda: not behind(), behind)
            step.seconds = time.monotonic() - began
            step.facts |= {"regions": len(wanted), "snapshots": metric(store, "nokv_store_snapshots_installed_total")}

    def _outrun_logs(self, regions: list[Region]) -> None:
        """Write so much to each region that its leader truncates what a stopped store needs of the log."""
        spaces = {name: Keyspace(name, number) for name, number in self._db.families().items()}
        numbers = range(0, self._records, RUN_KEYS)
        inside = ((n for n in numbers if region.contains(spaces[family(n)].wrap(key(n) + b"-"))) for region in regions)
        chosen = [number for found in inside for number in islice(found, 1)]
        options = StoreOptions()
        each_bytes = max(options.log_bytes_max, options.logs_bytes_max // len(chosen))
        for number in chosen + chosen[:1]:  # The last writes cause the flush that a truncation waits for.
            handle = self._db.family(family(number))
            for _ in range(each_bytes // len(FILLER) + 2):
                handle.put(key(number) + b"-", FILLER)
            handle.delete(key(number) + b"-")

    def _applied_index(self, region: Region, stopped: ProcessRecord) -> int:
        other = next(one for one in self._cluster.role("store") if one is not stopped and region.peer_on(one.id))
        with AdminClient(other.address, timeout_s=STUCK_S) as admin:
            return admin.region_status(region.region_id).applied_index

    def _drain(self, store: ProcessRecord) -> None:
        with self._step("drain a store") as step:
            began, before, self._placement.planned = time.monotonic(), disk_bytes(store.workdir), True
            command("store", "drain", store.id, "--db", self._address)
            self._wait(lambda: not self._placement.on(store), lambda: len(self._placement.on(store)))
            emptied = time.monotonic()
            while (left := disk_bytes(store.workdir)) > before / 10 and time.monotonic() < emptied + FREEING_S:
                time.sleep(POLL_S)
            step.seconds = emptied - began
            step.facts |= {
                "share left": left / before,
                "MB left": left / 1e6,
                "seconds later": time.monotonic() - emptied,
            }

    def _copy_out(self) -> None:
        keys = self._records + self._records // 10 + WRITTEN_KEYS
        size, repository, copy = gigabytes_of(keys), self._folder / "backups", self._folder / "copy"
        with self._step("back up", size):
            found = [command("backup", "create", repository, "--db", self._address)]
        with self._step("restore", size):
            command("backup", "restore", repository, "--workdir", copy)
        shutil.rmtree(repository)
        found.append(command("digest", "--db", copy))
        shutil.rmtree(copy)
        with self._step("collapse", size):
            found.append(command("migrate", "collapse", "--workdir", copy, "--db", self._address))
        found.append(command("digest", "--db", copy))
        with self._step("compare the replicas", size):
            command("region", "check", "--db", self._address)
        assert {(one["digest"], one["keys"]) for one in found} == {(found[0]["digest"], keys)}, (keys, found)
        say(f"the digests of the cluster, the restored backup and the collapsed directory agree, for {keys:,} keys")

    def _wait(self, done: Callable[[], bool], progress: Callable[[], object]) -> None:
        """Wait until `done()`. Fail if `progress()` stays the same for too long."""
        last, changed = progress(), time.monotonic()
        while not done():
            self._beside.check()
            if (now := progress()) != last:
                last, changed = now, time.monotonic()
            if time.monotonic() - changed > STUCK_S:
                raise TimeoutError(f"no progress for {STUCK_S:.0f} s: {self._beside.step.text()}")
            time.sleep(POLL_S)


async def measure_rates(start: Promoted, seconds: float) -> dict[str, float]:
    """Return the calls per second of TASKS tasks on random keys, for each kind of call.

    A write stores the value that its key has already, because the later steps check the values.
    """
    rng = random.Random(3)

    async def get() -> None:
        number = rng.randrange(start.records)
        assert await families[family(number)].get(key(number)) == value(number), number

    async def put() -> None:
        number = rng.randrange(start.records)
        name = family(number)
        await families[name].put(key(number), value(number), ttl=TTL if name == "sessions" else None)

    async def rewrite_two(txn: Any) -> None:
        numbers: list[int] = []
        while len(numbers) < 2:
            if family(number := rng.randrange(start.records)) == "plain":
                numbers.append(number)
        assert await txn.get_many(list(map(key, numbers))) == list(map(value, numbers)), numbers
        for number in numbers:
            txn.put(key(number), value(number))

    async def count_calls(call: Callable[[], Awaitable[None]], end: float) -> int:
        done = 0
        while time.monotonic() < end:
            await call()
            done += 1
        return done

    rates = {}
    async with nokv.connect_async(start.address, timeout_s=60) as db:
        families = {name: await db.family(name) for name in FAMILIES}
        await asyncio.gather(*(get() for _ in range(200)))  # This finds the routes.
        for name, call in (("gets", get), ("puts", put), ("transactions of two keys", partial(db.run, rewrite_two))):
            began = time.monotonic()
            counts = await asyncio.gather(*(count_calls(call, began + seconds) for _ in range(TASKS)))
            rates[name] = sum(counts) / (time.monotonic() - began)
            say(f"{name}: {rates[name]:,.0f} a second")
    return rates


def load(address: str, first: int, count: int) -> tuple[float, float]:
    """Load more records in a process of its own. Return the seconds, and the megabytes by which it has grown."""
    with nokv.connect(address) as db:
        assert db.get(key(0)) == value(0)
        began, before = time.monotonic(), megabytes(os.getpid(), "VmRSS")
        for name in FAMILIES:
            runs = (
                range(n, min(n + RUN_KEYS, first + count))
                for n in range(first, first + count, RUN_KEYS)
                if family(n) == name
            )
            pairs = ((key(number), value(number)) for run in runs for number in run)
            db.family(name).put_many(pairs, ttl=TTL if name == "sessions" else None, atomic=False)
        return time.monotonic() - began, megabytes(os.getpid(), "VmHWM") - before


def command(*words: object) -> dict[str, Any]:
    done = subprocess.run([*NOKV, *map(str, words), "--json"], capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"nokv {' '.join(map(str, words))}: {done.stdout[-2000:]}{done.stderr[-2000:]}")
    return dict(json.loads(done.stdout))


def answers(store: ProcessRecord) -> bool:
    with suppress(nokv.Unavailable), AdminClient(store.address) as admin:
        admin.region_status(1)
        return True
    return False


def metric(store: ProcessRecord, name: str) -> float:
    with closing(HTTPConnection(store.metrics_address)) as connection:
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
    return next(float(line.split()[-1]) for line in lines if line.startswith(name))


def megabytes(pid: int, name: str) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 / 1e6 for line in lines if line.startswith(name))


def disk_bytes(path: str) -> int:
    """Return the space that a directory takes. A file with several links counts once."""
    blocks = {}
    for folder, _, names in os.walk(path):
        for name in names:
            with suppress(FileNotFoundError):
                found = os.stat(f"{folder}/{name}")
                blocks[found.st_ino] = found.st_blocks
    return 512 * sum(blocks.values())


def gigabytes_of(records: int) -> float:
    return records * len(key(0) + value(0)) / 1e9


def say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def promotion_table(found: dict[int, dict[str, float]]) -> str:
    """Return a table of the figures of each size. `found` maps a number of records to the figures by their labels."""
    header = ["after the promotion", *(f"{records:,} records" for records in found)]
    rows = ([label, *(shown("", figures[label]) for figures in found.values())] for label in found[min(found)])
    return markdown(header, rows)


def step_table(runs: dict[int, list[Step]]) -> str:
    """Return the steps of all sizes, and a paragraph about the largest. Its goals are judged on stderr."""
    smallest, steps = runs[min(runs)], runs[max(runs)]
    growth = [large.seconds / small.seconds for small, large in zip(smallest, steps, strict=True)]
    header = [
        "step",
        *(f"seconds, {records:,} records" for records in runs),
        "ratio",
        "seconds for a GB",
        "a store's memory, MB",
        "stall, ms",
    ]
    rows = [
        [
            step.name,
            *(f"{run[at].seconds:,.1f}" for run in runs.values()),
            f"{growth[at]:.1f}",
            f"{step.seconds / step.gigabytes:,.0f}" if step.gigabytes else "-",
            *(f"{number:,.0f}" if number else "-" for number in (step.store_mb, 1000 * step.stall_s)),
        ]
        for at, step in enumerate(steps)
    ]

    def total(fact: str) -> float:
        return sum(step.facts.get(fact, 0) for step in steps)

    failed, left = sum(step.failed for step in steps), total("share left")
    taken_back, grown_mb = total("taken back"), total("client's growth in MB")
    limits = [
        ("largest ratio of a step's times", max(growth), 1.2 * max(runs) / min(runs)),
        ("failed calls of the reader and the writer", failed, 0),
        ("longest stall of a store, ms", round(1000 * max(step.stall_s for step in steps)), 250),
        ("share of a drained store's directory that is left", left, 0.1),
        ("moves that the balancer took back", taken_back, 0),
        ("growth of the loading client, MB", round(grown_mb), 100),
    ]
    for name, found, limit in limits:
        say(f"  {name:<52}{found:10.2f}  at most {limit:g}: {'met' if found <= limit else 'MISSED'}")
    return (
        f"{markdown(header, rows)}\n\n"
        f"With {max(runs):,} records, {failed} calls of the reader and the writer failed, and the balancer took back "
        f"{taken_back:.0f} moves.\nThe loading client grew by {grown_mb:.0f} MB, and the drained store kept "
        f"{100 * left:.0f} % of its directory."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, nargs="+", default=[3_000_000, 30_000_000], help="The sizes to run.")
    parser.add_argument("--quiet", type=float, default=70.0, help="Seconds without a move that count as balanced.")
    parser.add_argument("--seconds", type=float, default=10.0, help="The time for which each rate is measured.")
    options = parser.parse_args()
    sigterm_is_interrupt()
    runs, after_promotion = {}, {}
    for records in sorted(options.records):
        with redirect_stdout(sys.stderr), ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nokv-large-")))
            start = stack.enter_context(promoted(records, folder))
            shutil.rmtree(folder / "data")
            try:
                rates = asyncio.run(measure_rates(start, options.seconds))
                run = Run(start, folder, options.quiet, stack)
                run.all_steps()
            except Exception:
                for record in start.cluster.records:
                    say("\n".join([f"--- {record.name}", *Path(record.log).read_text().splitlines()[-15:]]))
                raise
            runs[records] = run.steps
            after_promotion[records] = {
                "MB on disk": start.figures["data_mb"],
                "seconds until programs could connect": start.figures["downtime_s"],
                **{f"{name}, per second": rate for name, rate in rates.items()},
            }
    print(step_table(runs), promotion_table(after_promotion), machine(), sep="\n\n")


if __name__ == "__main__":
    main()
