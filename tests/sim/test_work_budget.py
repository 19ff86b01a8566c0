"""No step on a store's event loop grows with the stored data. The simulator counts the rows of each step."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from nokv.cluster.mvcc import ranges
from nokv.cluster.raftstore.data import scans
from nokv.engine.db import DB
from nokv.engine.handles import Family, Snapshot, SnapshotFamily
from tests.sim.cluster.node import SimTasks
from tests.sim.cluster.stage import Stage, Tap, play
from tests.sim.control.host import VirtualLoop

ROWS = 100
"""The budgets of the product are lowered to this, so that little data is enough."""
KEYS = [b"3-%05d" % number for number in range(20 * ROWS)]


class Meter:
    """Counts the rows of every engine scan, except in work that a real store gives to a thread."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.rows = self.most = self.total = 0
        self.culprit: object = None
        self._in_thread = False
        for owner in (DB, Family, Snapshot, SnapshotFamily):
            monkeypatch.setattr(owner, "scan", self._counted(owner.scan), raising=False)
        run, background = VirtualLoop._run, SimTasks.background

        def step(loop: VirtualLoop, handle: Any) -> None:
            self.rows = 0
            run(loop, handle)
            if self.rows > self.most:
                self.most, self.culprit = self.rows, handle.callback

        def in_thread(work: Any) -> Any:
            self._in_thread = True
            try:
                return work()
            finally:
                self._in_thread = False

        monkeypatch.setattr(VirtualLoop, "_run", step)
        monkeypatch.setattr(
            SimTasks, "background", lambda tasks, work, done, *_: background(tasks, lambda: in_thread(work), done)
        )

    def _counted(self, scan: Any) -> Any:
        def rows(found: Iterator[Any]) -> Iterator[Any]:
            for row in found:
                self.rows += not self._in_thread
                self.total += not self._in_thread
                yield row

        return lambda *arguments, **options: rows(scan(*arguments, **options))


async def first_and_last(reader: Any) -> list[bytes]:
    ends = [reader.scan(b"3-", b"3-a", limit=1), reader.scan(b"3-", b"3-a", limit=1, reverse=True)]
    return [key for scan in ends async for key, _ in scan]


async def load(db: Any, **options: Any) -> None:
    for first in range(0, len(KEYS), ROWS // 2):
        await db.put_many(dict.fromkeys(KEYS[first : first + ROWS // 2], b"v"), **options)


async def range_delete(stage: Stage, db: Any) -> None:
    await db.delete_range(KEYS[0], KEYS[-1])
    assert await first_and_last(db) == [KEYS[-1]] * 2
    await db.clear()
    assert await first_and_last(db) == [] == [key async for key in db.scan()]
    await db.put(KEYS[777], b"again")
    async with db.transaction() as txn:
        assert await first_and_last(txn) == [KEYS[777]] * 2
        txn.put(b"9-elsewhere", b"")


async def point_deletes(stage: Stage, db: Any) -> None:
    for first in range(0, len(KEYS), ROWS // 2):
        await asyncio.gather(*map(db.delete, KEYS[first : first + ROWS // 2]))
    assert await first_and_last(db) == []


async def newer_than_a_snapshot(stage: Stage, db: Any) -> None:
    await db.clear()
    snapshot = await db.snapshot()
    await load(db)
    assert await first_and_last(snapshot) == []


async def many_versions(stage: Stage, db: Any) -> None:
    for _ in range(8):
        await asyncio.gather(*(db.put(b"2-hot", b"%d" % number) for number in range(ROWS)))
    await db.put(b"2-hot", b"last")
    for reverse in (False, True):
        assert [pair async for pair in db.scan(prefix=b"2-h", reverse=reverse)] == [(b"2-hot", b"last")]


async def whole_scans(stage: Stage, db: Any) -> None:
    for reverse in (False, True):
        assert [key async for key, _ in db.scan(b"3-", b"3-a", reverse=reverse)] == sorted(KEYS, reverse=reverse)
    _, version = await db.get_versioned(KEYS[5])
    await db.put(KEYS[5], b"w", expect=version)


async def topology(stage: Stage, db: Any) -> None:
    operator = stage.sim.operator
    store, peer = next(pair for pair in operator.leaders() if pair[1].region.contains(KEYS[0]))
    await operator.split(store, peer.region, KEYS[len(KEYS) // 2])
    for kind in ["merge"] * 3 + ["move"] * 12:
        await operator.change(kind)
        await asyncio.sleep(0.3)
    assert operator.done["move"] >= 3


@pytest.mark.sample(1)
@pytest.mark.parametrize("rewritten", [3, ranges.REWRITES_MAX + 1])
def test_a_scan_jumps_over_a_deleted_range(rewritten: int, monkeypatch: pytest.MonkeyPatch) -> None:
    meter = Meter(monkeypatch)

    async def script(stage: Stage) -> None:
        db = await stage.client()
        await load(db)
        held = await db.snapshot()
        await db.clear()
        again = KEYS[500 : 500 + rewritten]
        await db.put_many(dict.fromkeys(again, b"again"))
        await db.delete(again.pop())
        meter.total = 0
        for reverse in (False, True):
            assert [key async for key, _ in db.scan(reverse=reverse)] == sorted(again, reverse=reverse)
        assert meter.total < ROWS or rewritten > ranges.REWRITES_MAX
        assert [key async for key, _ in held.scan(b"3-", b"3-a")] == KEYS

    play(script)


def test_a_scan_over_invisible_keys_may_take_longer_than_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "ROWS_PER_SLICE", 2)

    def in_slow_steps(step: Any) -> None:
        if step():
            asyncio.get_running_loop().call_later(0.01, in_slow_steps, step)

    async def script(stage: Stage) -> None:
        db, visible = await stage.client(), [KEYS[100], KEYS[117], KEYS[135]]
        await db.put_many(dict.fromkeys(visible, b"old"))
        snapshot = await db.snapshot()
        await db.put_many(dict.fromkeys(KEYS[:240], b"new"))
        monkeypatch.setattr(stage.leader().node.store.runtime, "in_steps", in_slow_steps)
        db.backend.deadlines.timeout_s = 0.3
        tap = Tap(db)
        assert [key async for key, _ in snapshot.scan(prefix=b"3-0", limit=1)] == visible[:1]
        assert len(tap.requests) > 1
        for reverse in (False, True):
            assert [key async for key, _ in snapshot.scan(prefix=b"3-0", reverse=reverse)] == sorted(
                visible, reverse=reverse
            )
        cursor = await snapshot.iterator(prefix=b"3-0")
        assert await cursor.seek_first() and cursor.key == visible[0]
        await asyncio.gather(*map(db.delete, KEYS[:239]))
        assert [key async for key, _ in db.scan(prefix=b"3-0", limit=1)] == [KEYS[239]]

    play(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "script", [range_delete, point_deletes, newer_than_a_snapshot, many_versions, whole_scans, topology]
)
def test_no_step_reads_more_than_its_budget(script: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "ROWS_PER_SLICE", ROWS)
    meter = Meter(monkeypatch)

    async def loaded(stage: Stage) -> None:
        db = await stage.client()
        await load(db)
        held = await db.snapshot()  # It keeps the garbage.
        await script(stage, db)
        await held.close()

    play(loaded)
    assert 0 < meter.most <= 4 * ROWS, meter.culprit
