"""The workloads of a small generated store, which `bench.engine.interpreters` and `bench.compare` measure.

Each public method of the store does one round and returns a Result. It prepares its inputs before it starts the clock.
"""

import random
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.engine.adapters import ENGINES, Pair

BATCH = 1000
clock = time.perf_counter


@dataclass(frozen=True)
class Result:
    """The time of a round. `operations` is 0 if the time itself is the result."""

    seconds: float
    operations: int = 0


def timed(work: Callable[[], object], operations: int = 0) -> Result:
    began = clock()
    work()
    return Result(clock() - began, operations)


class SmallStore:
    """60,000 records with keys of 16 bytes and values of 100 bytes, half of which compress."""

    RECORDS, CALLS = 60_000, 20_000
    PUT_SECONDS_MAX = 0.5  # a slower engine ends a round of single puts early

    def __init__(self, engine: str, folder: Path) -> None:
        self.kind, self.folder = ENGINES[engine], folder / "db"
        self.db: Any = None
        values = [random.Random(i).randbytes(50) + bytes([97 + i % 26]) * 50 for i in range(self.RECORDS)]
        self.keys = [b"%016d" % i for i in random.Random(3).sample(range(self.RECORDS), self.RECORDS)]
        self.pairs = list(zip(self.keys, values, strict=True))
        self.reads = random.Random(5).sample(self.keys, self.CALLS)
        self.is_compacted = False

    def close(self) -> None:
        if self.db is not None:
            self.db.close()
            self.db = None

    def _open(self) -> None:
        self.close()
        self.db = self.kind(str(self.folder))

    def _put_each(self, pairs: Sequence[Pair]) -> Result:
        put, done = self.db.put, 0
        parts = [pairs[at : at + BATCH] for at in range(0, len(pairs), BATCH)]
        deadline = time.monotonic() + self.PUT_SECONDS_MAX
        began = clock()
        for part in parts:
            for key, value in part:
                put(key, value)
            done += len(part)
            if time.monotonic() > deadline:
                break
        return Result((clock() - began) * len(pairs) / done, len(pairs))

    def _call_each(self, call: Callable[[Any], object], arguments: Sequence[Any], operations: int) -> Result:
        def work() -> None:
            for argument in arguments:
                call(argument)

        return timed(work, operations)

    def _empty(self) -> None:
        self.close()
        shutil.rmtree(self.folder, ignore_errors=True)
        self._open()
        self.is_compacted = False

    def _fill(self) -> None:
        self._empty()
        self.db.put_many(self.pairs)

    def _compacted(self) -> Any:
        if not self.is_compacted:
            self.compact()
        return self.db

    def put_ascending(self) -> Result:
        self._empty()
        return self._put_each(sorted(self.pairs))

    def put_random(self) -> Result:
        self._empty()
        return self._put_each(self.pairs)

    def put_again(self) -> Result:
        self._fill()
        return self._put_each(self.pairs[::-1])

    def delete(self) -> Result:
        self._fill()
        return self._call_each(self.db.delete, self.reads, self.CALLS)

    def put_many(self) -> Result:
        self._empty()
        batches = [self.pairs[at : at + BATCH] for at in range(0, self.RECORDS, BATCH)]
        return self._call_each(self.db.put_many, batches, self.RECORDS)

    def compact(self) -> Result:
        self._fill()
        result = timed(self.db.settle)
        self._open()
        self.is_compacted = True
        return result

    def get(self) -> Result:
        assert self._compacted().get(self.keys[0]) == self.pairs[0][1]
        return self._call_each(self.db.get, self.reads, self.CALLS)

    def get_missing(self) -> Result:
        return self._call_each(self._compacted().get, [key + b"x" for key in self.reads], self.CALLS)

    def get_many(self) -> Result:
        groups = [self.reads[at : at + 100] for at in range(0, self.CALLS, 100)]
        return self._call_each(self._compacted().get_many, groups, self.CALLS)

    def scan(self) -> Result:
        db = self._compacted()
        return timed(lambda: sum(1 for _ in db.pairs(b"")), self.RECORDS)

    def _seek(self, limit: int) -> Result:
        scan, starts = self._compacted().scan, self.reads[: self.CALLS // limit]
        return self._call_each(lambda start: scan(start, limit), starts, len(starts))

    def seek_10(self) -> Result:
        return self._seek(10)

    def seek_100(self) -> Result:
        return self._seek(100)

    def reopen(self) -> Result:
        self._compacted()
        self.close()
        began = clock()
        self._open()
        assert self.db.get(self.keys[0]) is not None
        return Result(clock() - began)

    def half_get_half_put(self) -> Result:
        get, put, value = self._compacted().get, self.db.put, self.pairs[0][1]
        self.is_compacted = False
        steps = list(zip(random.Random(7).choices((True, False), k=self.CALLS), self.reads, strict=True))

        def work() -> None:
            for reads, key in steps:
                if reads:
                    get(key)
                else:
                    put(key, value)

        return timed(work, self.CALLS)
