"""Every kind of operation on the same few keys, recorded for the `strict` model of `nokv check-history`.

The simulator and the test with real processes share this workload.
"""

import asyncio
import json
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from nokv.errors import Busy, Conflict, DeadlineExceeded, Indeterminate, KeyLocked, NotLeader, Unavailable
from nokv.testing import histories

KEYS = [b"%d-ordered" % number for number in (0, 3, 6, 9)]
NOT_NOW = (Unavailable, DeadlineExceeded, Busy, NotLeader, KeyLocked, Conflict)
LONG_TTL_MS = 10 * 365 * 86_400_000
SHORT_SCAN_MAX = 500


def as_json(pairs: Mapping[bytes, bytes | None]) -> dict[str, str | None]:
    return {key.decode(): None if value is None else value.decode() for key, value in pairs.items()}


class OrderedLoad:
    """The history that all clients write together. `now` is their common clock."""

    def __init__(self, now: Callable[[], int]) -> None:
        self._clock = now
        self._last = 0
        self.records: list[dict[str, Any]] = []
        self.done: Counter[str] = Counter()
        self._values = 0
        self._unrepeatable = ""
        self._table: dict[Callable[[Any, random.Random], Awaitable[None]], int] = {
            self.put: 6,
            self.delete: 1,
            self.get: 4,
            self.get_many: 2,
            self.snapshot: 3,
            self.scan: 1,
            self.put_many: 1,
            self.compare_and_set: 1,
            self.transaction: 2,
            self.run: 2,
            self.short_scan: 1,
        }

    def now(self) -> int:
        """Return a strictly rising time. In virtual time a return and the next call would otherwise overlap."""
        self._last = max(self._last + 1, self._clock())
        return self._last

    async def one(self, db: Any, rng: random.Random) -> None:
        """Run one random operation. It raises one of NOT_NOW if it failed."""
        (act,) = rng.choices(list(self._table), list(self._table.values()))
        await act(db, rng)
        self.done[act.__name__] += 1

    def lines(self) -> list[str]:
        return [json.dumps(record) for record in self.records]

    def violation(self) -> str:
        """Describe why the history is not strictly serializable, or return an empty string."""
        _, finding = histories.check(self.lines(), "strict")
        if finding is None:
            return self._unrepeatable
        return "\n".join([f"line {finding.line}: {finding.what}", *(f"{line}: {text}" for line, text in finding.near)])

    @contextmanager
    def recorded(self, kind: str, writes: Mapping[bytes, bytes | None] | None = None) -> Iterator[dict[str, Any]]:
        """Record the block as one operation. Its outcome stays unknown if the client is killed meanwhile."""
        record = {"op": kind, "call": self.now(), "return": None, "reads": {}, "writes": as_json(writes or {})}
        self.records.append(record)
        try:
            yield record
        except Indeterminate:
            raise
        except NOT_NOW:
            record["failed"] = True
            raise
        record["return"] = self.now()

    def add_reads(self, record: dict[str, Any], pairs: Mapping[bytes, bytes | None]) -> None:
        """Add what was read from a snapshot to the record of its opening."""
        for key, value in as_json(pairs).items():
            if record["reads"].setdefault(key, value) != value:
                self._unrepeatable = f"not strictly serializable: {record} later reads {key} as {value}"

    def _value(self) -> bytes:
        self._values += 1
        return b"%d" % self._values

    async def put(self, db: Any, rng: random.Random) -> None:
        key, value = rng.choice(KEYS), self._value()
        with self.recorded("put", {key: value}):
            await db.put(key, value, ttl_ms=rng.choice((None, None, LONG_TTL_MS)))

    async def delete(self, db: Any, rng: random.Random) -> None:
        key = rng.choice(KEYS)
        with self.recorded("delete", {key: None}):
            await db.delete(key)

    async def put_many(self, db: Any, rng: random.Random) -> None:
        pairs = {key: self._value() for key in rng.sample(KEYS, 2)}
        with self.recorded("put_many", pairs):
            await db.put_many(pairs)

    async def get(self, db: Any, rng: random.Random) -> None:
        key = rng.choice(KEYS)
        with self.recorded("get") as record:
            record["reads"] = as_json({key: await db.get(key, read=rng.choice(("leader", "follower")))})

    async def get_many(self, db: Any, rng: random.Random) -> None:
        keys = rng.sample(KEYS, rng.randrange(2, len(KEYS) + 1))
        with self.recorded("get_many") as record:
            record["reads"] = as_json(dict(zip(keys, await db.get_many(keys), strict=True)))

    async def scan(self, db: Any, rng: random.Random) -> None:
        with self.recorded("scan") as record:
            found = {key: value async for key, value in db.scan(reverse=rng.random() < 0.3)}
            record["reads"] = as_json({key: found.get(key) for key in KEYS})

    async def short_scan(self, db: Any, rng: random.Random) -> None:
        first = rng.randrange(len(KEYS))
        keys = KEYS[first : first + 2]
        with self.recorded("scan") as record:
            found = {key: value async for key, value in db.scan(keys[0], keys[-1] + b"\0", limit=SHORT_SCAN_MAX)}
            if len(found) < SHORT_SCAN_MAX:
                record["reads"] = as_json({key: found.get(key) for key in keys})

    async def snapshot(self, db: Any, rng: random.Random) -> None:
        """Read from a snapshot. It must show a state from within the call that opened it, even when read much later."""
        with self.recorded("snapshot") as taken:
            snapshot = await db.snapshot()
        if rng.random() < 0.5:
            await self.get(db, rng)
        for _ in range(2):
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.01, 0.01, 0.1, 1.5)) * rng.random())
            values = await snapshot.get_many(KEYS, read=rng.choice(("leader", "follower")))
            self.add_reads(taken, dict(zip(KEYS, values, strict=True)))

    async def compare_and_set(self, db: Any, rng: random.Random) -> None:
        key, value = rng.choice(KEYS), self._value()
        with self.recorded("get_versioned") as record:
            old, version = await db.get_versioned(key)
            record["reads"] = as_json({key: old})
        with self.recorded("expect", {key: value}) as record:
            record["reads"] = as_json({key: old})
            await db.put(key, value, expect=version)

    async def run(self, db: Any, rng: random.Random) -> None:
        """The first attempts of `run` read without a timestamp, in one call or in several."""
        keys, apart = rng.sample(KEYS, rng.choice((1, 2))), rng.random() < 0.5
        written = keys if rng.random() < 0.6 else rng.sample(KEYS, rng.randrange(3))
        writes = {key: self._value() for key in written}

        async def function(txn: Any) -> None:
            values = [await txn.get(key) for key in keys] if apart else await txn.get_many(keys)
            record["reads"] = as_json(dict(zip(keys, values, strict=True)))
            txn.put_many(writes)

        with self.recorded("transaction", writes) as record:
            await db.run(function, attempts_max=3)

    async def transaction(self, db: Any, rng: random.Random) -> None:
        keys, writes = rng.sample(KEYS, 2), {key: self._value() for key in rng.sample(KEYS, rng.choice((1, 2)))}
        with self.recorded("transaction", writes) as record:
            async with db.transaction() as txn:
                record["reads"] = as_json(dict(zip(keys, await txn.get_many(keys), strict=True)))
                for key, value in writes.items():
                    txn.put(key, value)
