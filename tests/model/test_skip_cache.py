"""Compares queues, stacks and emptied tables with a dict, to test the skip cache (_ext/base/skipcache.pxd).

These workloads leave long runs of deleted or expired keys in memtables and tables, which readers skip. After each step
the database is polled as a worker would poll it: from both ends and from the middle. The name of a failing test
contains its seed.
"""

import random
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

import nokv
from tests.counts import count, sampled
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.support.knobs import drawn_from
from tests.support.knobs.table import ENGINE

KEYS = 300
STEPS = 120
FAMILIES = ("", "jobs")


def key_of(number: int) -> bytes:
    return b"job:%04d" % number


class Queue:
    """A database and its expected contents, as (value, expiry in milliseconds) by family and key."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.files = CrashFiles()
        self.clock = FakeClock()
        self.held: dict[str, dict[bytes, tuple[bytes, float]]] = {name: {} for name in FAMILIES}
        self.views: list[tuple[Any, dict[str, list[tuple[bytes, bytes]]]]] = []
        self.options = {
            "write_buffer_bytes": self.rng.choice([20_000, 1 << 20]),
            "l0_files_trigger": self.rng.choice([2, 16]),
            "table_bytes": self.rng.choice([2000, 1 << 20]),
            "block_bytes": self.rng.choice([256, 4096]),
            "value_file_threshold": self.rng.choice([0, 12]),
            "table_garbage_percent": self.rng.choice([50, 100]),
        }
        self.exports = 0
        self.open()

    def open(self) -> None:
        self.views.clear()
        self.db = nokv.open(
            "db",
            files=self.files,
            clock=self.clock,
            executor=StepExecutor(inline=self.rng.random() < 0.5),
            durability="process",
            families=FAMILIES[1:],
            **self.options,
        )

    def target(self, family: str) -> Any:
        return self.db.family(family) if family else self.db

    def pairs(self, family: str) -> list[tuple[bytes, bytes]]:
        now = self.clock.time_ms()
        return sorted((key, value) for key, (value, expiry) in self.held[family].items() if expiry > now)

    # -- what people do -----------------------------------------------------------------------------------------------
    def put(self, family: str, number: int, ttl: int | None = None) -> None:
        key, value = key_of(number), b"%d" % self.rng.randrange(10**9) * self.rng.randrange(1, 3)
        self.target(family).put(key, value, ttl_ms=ttl)
        self.held[family][key] = (value, float("inf") if ttl is None else self.clock.time_ms() + ttl)

    def delete(self, family: str, number: int) -> None:
        self.target(family).delete(key_of(number))
        self.held[family].pop(key_of(number), None)

    def stretch(self) -> range:
        first = self.rng.randrange(KEYS)
        return range(first, min(KEYS, first + self.rng.choice([1, 5, 40, 200])))

    def fill(self, family: str) -> None:
        ttl = self.rng.choice([None, None, None, 5])
        for number in self.stretch():
            self.put(family, number, ttl)

    def work_off(self, family: str) -> None:
        numbers = list(self.stretch())
        if self.rng.random() < 0.3:
            self.rng.shuffle(numbers)
        for number in numbers:
            self.delete(family, number)

    def clear(self, family: str) -> None:
        numbers = self.stretch()
        first, end = key_of(numbers[0]), key_of(numbers[-1] + 1)
        self.target(family).delete_range(first, end)
        for number in numbers:
            self.held[family].pop(key_of(number), None)

    def batch(self, family: str) -> None:
        """Delete a range and put some of its keys again, in one batch."""
        numbers = self.stretch()
        again = [n for n in numbers if self.rng.random() < 0.1]
        with self.db.write_batch() as batch:
            batch.delete_range(key_of(numbers[0]), key_of(numbers[-1] + 1), family or None)
            for number in again:
                batch.put(key_of(number), b"again", family or None)
        for number in numbers:
            self.held[family].pop(key_of(number), None)
        for number in again:
            self.held[family][key_of(number)] = (b"again", float("inf"))

    def come_from_elsewhere(self, family: str) -> None:
        """Export the family, delete some keys, and ingest the export, which brings those keys back."""
        if self.db._view is None or self.exports >= 6:
            return
        self.exports += 1
        name = family or "plain"
        before = {key: (value, self.held[family][key][1]) for key, value in self.pairs(family)}
        tables = self.db.export_sst(f"out-{self.exports}", [(name, None, None)])
        self.work_off(family)
        self.ask(family)
        self.db.ingest_sst([[f"out-{self.exports}/{table.name}" for table in tables]])
        self.held[family].update(before)

    def look(self, _family: str) -> None:
        if len(self.views) < 4:
            view: Any = self.db.snapshot()
            self.views.append((view, {name: self.pairs(name) for name in FAMILIES}))

    def look_away(self, _family: str) -> None:
        if self.views:
            self.views.pop(self.rng.randrange(len(self.views)))[0].close()

    def time_passes(self, _family: str) -> None:
        self.clock.advance_ms(self.rng.choice([1, 3, 10]))

    def reopen(self, _family: str) -> None:
        if self.rng.random() < 0.5:
            self.db.close()
        else:
            self.files = self.files.crash_clone("process", seed=1)
        self.open()

    # -- how they ask -------------------------------------------------------------------------------------------------
    def ask(self, family: str) -> None:
        target, pairs = self.target(family), self.pairs(family)
        self.poll(target, pairs)
        for view, expected in self.views:
            self.poll(view.family(family) if family else view, expected[family])

    def poll(self, target: Any, pairs: list[tuple[bytes, bytes]]) -> None:
        at = key_of(self.rng.randrange(KEYS))
        above, below = [pair for pair in pairs if pair[0] >= at], [pair for pair in pairs if pair[0] < at]
        assert next(target.scan(limit=1), None) == next(iter(pairs), None)
        assert next(target.scan(reverse=True, limit=1), None) == next(reversed(pairs), None)
        assert next(target.scan(at, limit=1), None) == next(iter(above), None)
        assert next(target.scan(None, at, reverse=True, limit=1), None) == next(reversed(below), None)
        with target.iterator() as it:
            assert (it.item if it.seek(at) else None) == next(iter(above), None)
            assert (it.item if it.valid and it.next() else None) == next(iter(above[1:]), None)
            assert (it.item if it.seek_for_prev(at[:-1]) else None) == next(
                (pair for pair in reversed(pairs) if pair[0] <= at[:-1]), None
            )
            assert (it.item if it.seek_last() else None) == next(reversed(pairs), None)
        if self.rng.random() < 0.2:
            assert list(target.scan()) == pairs
            assert list(target.scan(reverse=True)) == pairs[::-1]


@pytest.mark.sample(1)
@pytest.mark.counted
@pytest.mark.parametrize("seed", sampled(range(count(20, 150, 20_000)), 4))
@drawn_from(ENGINE)
def test_what_a_worker_finds(seed: int) -> None:
    queue = Queue(seed)
    steps: list[Callable[[str], None]] = [queue.fill] * 4 + [queue.work_off] * 6 + [queue.clear, queue.batch]
    steps += [queue.look, queue.look_away, queue.time_passes]
    rare: list[Callable[[str], None]] = [
        lambda _: queue.db.flush(),
        lambda _: queue.db.compact(),
        queue.come_from_elsewhere,
        queue.reopen,
    ]
    for _ in range(STEPS):
        family = queue.rng.choice(FAMILIES)
        queue.rng.choice(steps if queue.rng.random() < 0.9 else rare)(family)
        for _ in range(queue.rng.randrange(3)):
            queue.ask(queue.rng.choice(FAMILIES))
    for family in FAMILIES:
        assert list(queue.target(family).scan()) == queue.pairs(family)
    queue.db.close()


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(4, 20, 400)))
def test_what_is_put_while_somebody_looks(seed: int, tmp_path: Any) -> None:
    """Writers run while a reader decompresses blocks. The run that the reader then caches must not hide their keys."""
    rng = random.Random(seed)
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    options = {"block_cache_bytes": 0, "block_bytes": 256, "upper_compression": "zstd", "table_garbage_percent": 100}
    try:
        with nokv.open(tmp_path / "data", l0_files_trigger=1000, **options) as db:
            for _ in range(count(15, 40, 100)):
                for number in range(KEYS * 2):
                    db.put(key_of(number), b"old" * 5)
                    if number % 150 == 149:
                        db.flush()
                for number in range(KEYS * 2):
                    db.delete(key_of(number))
                db.flush()
                held = {key_of(rng.randrange(KEYS * 2)): b"new" for _ in range(rng.randrange(1, 6))}
                done = threading.Event()

                def write(held: dict[bytes, bytes] = held, done: threading.Event = done) -> None:
                    for key, value in held.items():
                        db.put(key, value)
                    done.set()

                writer = threading.Thread(target=write)
                writer.start()
                reverse = rng.random() < 0.5
                while not done.is_set():
                    next(db.scan(reverse=reverse, limit=1), None)
                writer.join()
                assert next(db.scan(limit=1)) == min(held.items())
                assert next(db.scan(reverse=True, limit=1)) == max(held.items())
                assert dict(db.scan()) == held
    finally:
        sys.setswitchinterval(interval)
