"""Times ordinary calls before a rare event and five seconds after it, to find events that leave them slow.

    python -m bench.engine.rare_events [--handles directory shared cluster etcd] [--only "range delete"]

Each event has a directory of its own, or a family of its own in one cluster. The next events happen while the five
seconds of an earlier one pass, so the waits overlap, except on etcd, which has no families. A figure is the processor
time of this process and of the stores. It is measured against a *yardstick*, a second database of the same kind to
which nothing happens. The table has the ratio of the figures after and before the event.
"""

import argparse
import asyncio
import contextlib
import os
import signal
import statistics
import sys
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, cycle, islice
from pathlib import Path
from typing import Any

import nokv
import nokv.aio
from bench.harness.etcd import EtcdCluster
from bench.harness.nokv_cluster import local_cluster
from bench.harness.processor import process_seconds

USERS, ROWS = 500, 10  # each user has this many rows, which a scan and a count read
VALUE = bytes(40)
CLIFF = 2.0

type Costs = dict[tuple[str, str], float]
"""The time of a round as a multiple of the yardstick's, by interface and kind of call."""


@dataclass
class Subject:
    """One family, with a blocking and an asyncio handle of its database."""

    name: str
    db: Any
    async_db: Any
    many: int  # the number of keys in a large event
    calls: int = 200  # the number of calls in a round
    rounds: int = 11
    batch_keys: int = 1000
    large_bytes: int = 30_000_000
    has_families: bool = True  # Otherwise all events use the plain keys, one after the other.
    server_pids: list[int] = field(default_factory=list)
    kept: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)  # what an event leaves open

    @property
    def family(self) -> Any:
        return self.db.family(self.name, create=True) if self.has_families else self.db

    def processor_s(self) -> float:
        return time.process_time() + process_seconds(self.server_pids)

    def put_all(self, keys: list[bytes], family: Any = None, **options: Any) -> None:
        for part in batched(keys, self.batch_keys, strict=False):
            (family or self.family).put_many([(key, VALUE) for key in part], **options)

    def old_rows(self) -> list[bytes]:
        """Return many keys, spread over all users. A scan meets them before the rows that it returns."""
        return [prefix(user) + b"old:%06d" % number for user in range(USERS) for number in range(self.many // USERS)]

    def other_pairs(self) -> Iterator[tuple[bytes, bytes]]:
        return ((b"other:%07d" % number, VALUE) for number in range(self.many))


def prefix(user: int) -> bytes:
    return b"user:%03d:" % user


PREFIXES = [prefix(user) for user in range(USERS)]
KEYS = [start + b"row:%d" % row for start in PREFIXES for row in range(ROWS)]
COUNTERS = [b"visits:%03d" % user for user in range(USERS)]


# -- the events -------------------------------------------------------------------------------------------------------
def range_delete(subject: Subject) -> None:
    subject.put_all(subject.old_rows())
    for start in PREFIXES:
        subject.family.delete_range(prefix=start + b"old:")


def clear(subject: Subject) -> None:
    subject.put_all(subject.old_rows())
    subject.family.clear()
    subject.put_all(KEYS)


def dropped_family(subject: Subject) -> None:
    subject.put_all(subject.old_rows(), subject.db.family("dropped", create=True))
    subject.db.drop_family("dropped")


def large_value(subject: Subject) -> None:
    subject.put_all([key for key, _ in subject.other_pairs()])  # The log's segments grow with the data.
    subject.family.put(b"model", os.urandom(subject.large_bytes))


def large_batch(subject: Subject) -> None:
    subject.family.put_many(list(subject.other_pairs()))


def bulk_load(subject: Subject) -> None:
    subject.family.put_many(subject.other_pairs(), atomic=False, bulk=True)


def deletes(subject: Subject) -> None:
    subject.put_all(keys := subject.old_rows())
    for part in batched(keys, subject.batch_keys, strict=False):
        subject.family.delete_many(part)


def overwrites(subject: Subject) -> None:
    for _ in range(subject.many // len(KEYS)):
        subject.put_all(KEYS)


def mass_expiry(subject: Subject) -> None:
    subject.put_all(subject.old_rows(), ttl_ms=100)


def open_snapshot(subject: Subject) -> None:
    subject.kept.enter_context(subject.db.snapshot()).get(b"")
    overwrites(subject)


def lagging_watcher(subject: Subject) -> None:
    subject.kept.enter_context(subject.family.watch()).poll()
    subject.put_all([key for key, _ in subject.other_pairs()])


def killed_helper(subject: Subject) -> None:
    os.kill(subject.db.stats()["shared"]["holder_pid"], signal.SIGKILL)


EVENTS: dict[str, Callable[[Subject], object]] = {
    "nothing": lambda _: None,
    "range delete": range_delete,
    "clear": clear,
    "dropped family": dropped_family,
    "large value": large_value,
    "large batch": large_batch,
    "bulk load": bulk_load,
    "deletes": deletes,
    "overwrites": overwrites,
    "mass expiry": mass_expiry,
    "open snapshot": open_snapshot,
    "lagging watcher": lagging_watcher,
    "killed helper": killed_helper,
}


# -- the calls --------------------------------------------------------------------------------------------------------
def blocking_calls(db: Any, family: Any) -> dict[str, Callable[[int], Any]]:
    named = None if family is db else family

    def visit(txn: Any, user: int) -> None:
        txn.put(COUNTERS[user], txn.get(KEYS[user * ROWS], family=named), family=named)

    return {
        "get": lambda user: family.get(KEYS[user * ROWS]),
        "put": lambda user: family.put(COUNTERS[user], VALUE),
        "scan": lambda user: list(family.scan(prefix=PREFIXES[user])),
        "count": lambda user: family.count(prefix=PREFIXES[user]),
        "transaction": lambda user: db.run(lambda txn: visit(txn, user)),
    }


def async_calls(db: Any, family: Any) -> dict[str, Callable[[int], Any]]:
    named = None if family is db else family

    async def scan(user: int) -> list[tuple[bytes, bytes]]:
        return [pair async for pair in family.scan(prefix=PREFIXES[user])]

    async def visit(txn: Any, user: int) -> None:
        txn.put(COUNTERS[user], await txn.get(KEYS[user * ROWS], family=named), family=named)

    return blocking_calls(db, family) | {
        "scan": scan,
        "transaction": lambda user: db.run(lambda txn: visit(txn, user)),
    }


async def timers(subject: Subject) -> dict[tuple[str, str], Callable[[], Awaitable[float]]]:
    """Return, for each interface and kind of call, a function that makes a round of calls and returns its time."""
    everyone = cycle(range(USERS))

    async def timed(interface: str, kind: str, call: Callable[[int], Any]) -> float:
        users = list(islice(everyone, subject.calls))
        began_s = subject.processor_s()
        results = [await call(user) for user in users] if interface == "asyncio" else [call(user) for user in users]
        spent_s = subject.processor_s() - began_s
        assert kind != "count" or set(results) == {ROWS}, "the event has changed the rows that are read"
        return spent_s

    blocking = blocking_calls(subject.db, subject.family)  # This creates the family.
    async_family = await subject.async_db.family(subject.name) if subject.has_families else subject.async_db
    interfaces = {
        "blocking": blocking,
        "asyncio": async_calls(subject.async_db, async_family),
    }
    return {
        (interface, kind): partial(timed, interface, kind, call)
        for interface, calls in interfaces.items()
        for kind, call in calls.items()
    }


async def measure(subject: Subject, yardstick: Subject) -> Costs:
    """Time each round beside one on the yardstick, because the speed of a shared machine changes within seconds."""
    own, reference = await timers(subject), await timers(yardstick)
    rounds: dict[tuple[str, str], list[tuple[float, float]]] = {key: [] for key in own}
    for _ in range(subject.rounds):
        for key, timer in own.items():
            rounds[key].append((await timer(), await reference[key]()))

    # Background work only adds time, so the lower quartile counts.
    costs: Costs = {}
    for key, pairs in rounds.items():
        own_s, reference_s = (statistics.quantiles(times)[0] for times in zip(*pairs, strict=True))
        costs[key] = own_s / reference_s
    return costs


# -- the handles ------------------------------------------------------------------------------------------------------
@contextlib.asynccontextmanager
async def subjects(handle: str, names: list[str], folder: Path, many: int) -> AsyncIterator[list[Subject]]:
    """Yield one subject for each event."""
    folder.mkdir()
    async with contextlib.AsyncExitStack() as stack:
        if handle in ("directory", "shared"):
            found = []
            for name in names:
                opened = await stack.enter_async_context(nokv.aio.open(folder / name, shared=handle == "shared"))
                # A directory that is not shared has only one handle, so both interfaces use it.
                found.append(Subject(name, opened._target, opened, many))
        else:
            limits: dict[str, Any]
            if handle == "cluster":
                cluster = stack.enter_context(local_cluster(folder))
                address = ",".join(cluster.coordinator_addresses)
                limits = {"server_pids": [store.pid for store in cluster.role("store")], "large_bytes": 4_000_000}
            else:
                etcd = stack.enter_context(EtcdCluster(folder))
                address = "etcd://" + ",".join(f"127.0.0.1:{port}" for port in etcd.client_ports)
                limits = {"server_pids": [each.pid for each in etcd.processes], "large_bytes": 1_000_000}
                limits |= {"batch_keys": 100, "has_families": False}
            db = stack.enter_context(nokv.connect(address, timeout_s=120))
            opened = await stack.enter_async_context(nokv.connect_async(address, timeout_s=120))
            found = [Subject(name, db, opened, many, calls=4, rounds=15, **limits) for name in names]
        for subject in found:
            stack.enter_context(subject.kept)
        yield found


async def run_events(handle: str, options: argparse.Namespace, folder: Path) -> None:
    names = [name for name in options.only or EVENTS if name != "killed helper" or handle == "shared"]
    waiting: deque[tuple[float, Subject, Costs]] = deque()  # each with the time at which it is measured again

    async def report_next() -> None:
        due_s, subject, before = waiting.popleft()
        await asyncio.sleep(due_s - time.monotonic())
        print(row(handle, subject.name, before, await measure(subject, yardstick)), flush=True)
        subject.kept.close()

    async with (
        subjects(handle, ["yardstick"], folder / "yardstick", 0) as (yardstick,),
        subjects(handle, names, folder / handle, options.keys) as found,
    ):
        yardstick.put_all(KEYS)
        for subject in found:
            if not subject.has_families:
                while waiting:
                    await report_next()
                subject.db.clear()
            subject.put_all(KEYS)
            if (
                not subject.server_pids
            ):  # Otherwise the first flush would count as an event. It makes a get 2.5 times slower.
                subject.db.flush()
            before = await measure(subject, yardstick)
            try:
                EVENTS[subject.name](subject)
            except (nokv.UsageError, nokv.NotSupported) as error:  # The event exceeds a limit of this store.
                print(f"{handle}, {subject.name}: {error}", file=sys.stderr)
                continue
            waiting.append((time.monotonic() + options.wait, subject, before))
            while waiting and waiting[0][0] <= time.monotonic():
                await report_next()
        while waiting:
            await report_next()


def row(handle: str, event: str, before: Costs, after: Costs) -> str:
    """Return a row of the table. Each cell has the ratios of the blocking call and of the one with asyncio."""

    def ratio(key: tuple[str, str]) -> str:
        figure = after[key] / before[key]
        return f"**{figure:.1f}**" if figure > CLIFF else f"{figure:.1f}"

    kinds = dict.fromkeys(kind for _, kind in before)
    cells = [f"{ratio(('blocking', kind))} / {ratio(('asyncio', kind))}" for kind in kinds]
    return f"| {handle} | {event} | {' | '.join(cells)} |"


def main() -> None:
    handles = ["directory", "shared", "cluster"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--handles", nargs="+", choices=[*handles, "etcd"], default=handles)
    parser.add_argument("--only", nargs="+", choices=EVENTS, metavar="EVENT", help="run only these events")
    parser.add_argument("--keys", type=int, default=100_000, help="the number of keys in a large event")
    parser.add_argument("--wait", type=float, default=5, help="the seconds from an event to the second measurement")
    options = parser.parse_args()
    print("| handle | event | get | put | scan | count | transaction |\n|---|---|--:|--:|--:|--:|--:|")
    for handle in options.handles:
        with tempfile.TemporaryDirectory() as folder:
            asyncio.run(run_events(handle, options, Path(folder)))


if __name__ == "__main__":
    main()
