"""Scripted worst cases for parallel commits, reads without a timestamp, and `expect`.

Each script fails only with its planted bug.
"""

import asyncio
import contextlib
from functools import partial

import pytest

from nokv.client.txn.oracle import IDS_S
from nokv.cluster.mvcc.requests import StepKind
from nokv.errors import Conflict, Indeterminate
from tests.sim.cluster.mutants import COMMIT_MUTANTS
from tests.sim.cluster.ordered import OrderedLoad, as_json
from tests.sim.cluster.stage import A, Tap, Z, play
from tests.sim.control.mutants import planted
from tests.sim.late import Late

TTL_OVER_S = 5.5


class Script:
    def __init__(self, stage, reader, writer):
        self.stage, self.reader, self.writer, self.tap = stage, reader, writer, Tap(writer)
        self.load = OrderedLoad(lambda: stage.sim.loop.now_ns)

    async def write(self, pairs, db=None):
        with self.load.recorded("put_many", pairs):
            await (db or self.writer).put_many(pairs, timeout_s=20)

    async def read(self):
        with self.load.recorded("get_many") as record:
            values = await self.reader.get_many([A, Z], timeout_s=20)
            record["reads"] = as_json(dict(zip((A, Z), values, strict=True)))
        return values

    async def scan(self, *keys):
        """Run a scan from the first to the last of the keys that is short enough to need no timestamp."""
        with self.load.recorded("scan") as record:
            scan = self.reader.scan(keys[0], keys[-1] + b"\0", limit=100, timeout_s=20)
            found = {key: value async for key, value in scan}
            record["reads"] = as_json({key: found.get(key) for key in keys})

    async def expect(self, db, seen, value):
        """Replace A if it is still as `get_versioned` has `seen` it."""
        with contextlib.suppress(Conflict), self.load.recorded("expect", {A: value}) as record:
            record["reads"] = as_json({A: seen[0]})
            await db.put(A, value, expect=seen[1], timeout_s=20)

    async def take_snapshot(self):
        with self.load.recorded("snapshot") as self.taken:
            self.snapshot = await self.reader.snapshot()

    async def read_snapshot(self):
        self.load.add_reads(self.taken, dict(zip((A, Z), await self.snapshot.get_many([A, Z]), strict=True)))

    def hold_back(self, wanted, *, apart=True):
        """Keep the writer's steps that are `wanted` from being sent until the returned event is set."""
        released = asyncio.Event()

        async def intercept(steps, send):
            if any(map(wanted, steps)):
                await released.wait()
            return await send()

        (self.tap.apart() if apart else self.tap).intercept = intercept
        return released

    async def half_done_parallel_commit(self):
        self.hold_back(lambda step: step.kind is not StepKind.PREWRITE or Z in step.keys)
        self.writing = asyncio.create_task(self.write({A: b"new", Z: b"new"}))
        await asyncio.sleep(0.1)
        await self.take_snapshot()
        await self.read_snapshot()  # it passes the lock of a client that may be alive
        assert asyncio.get_running_loop().time() - self.taken["return"] / 1e9 < 0.5
        await asyncio.sleep(TTL_OVER_S)
        assert not self.stage.locks()  # the store has finished it by itself
        await self.read()

    async def acknowledged_commit_expires(self):
        self.hold_back(lambda step: step.kind is not StepKind.PREWRITE)
        await self.write({A: b"new", Z: b"new"})
        await asyncio.sleep(TTL_OVER_S)
        assert not self.stage.locks()
        await self.read()

    async def missing_lock_may_come(self):
        released = self.hold_back(lambda step: step.kind is not StepKind.PREWRITE or Z in step.keys)
        writing = asyncio.create_task(self.write({A: b"new", Z: b"new"}))
        await asyncio.sleep(TTL_OVER_S)
        released.set()
        self.hold_back(lambda step: step.kind is StepKind.COMMIT and step.start_ts < limit_ts)
        limit_ts = self.writer.seen_ts
        await writing
        await self.read()

    async def committed_key_counts_as_missing(self):
        """The store commits the second key, and loses the step for the primary key."""
        cleanup = self.stage.leader().node.store.cleanup
        take = cleanup.take
        cleanup.take = lambda region_id: [piggyback for piggyback in take(region_id) if A not in piggyback[0].keys]
        await self.write({A: b"new", Z: b"new"})
        cleanup.commits.clear()
        await asyncio.sleep(1)
        assert self.stage.locks() == [A]
        await asyncio.sleep(TTL_OVER_S)
        assert not self.stage.locks()
        await self.read()

    async def store_finishes_half_a_commit(self):
        async with self.writer.transaction() as txn:
            await txn.get_many([A, Z])
            with txn.outside():
                await self.write({Z: b"other"}, self.reader)
            txn.put_many({A: b"mine", Z: b"mine"})
            self.hold_back(lambda step: step.kind is StepKind.ROLL_BACK, apart=False)
            with pytest.raises(Conflict), self.load.recorded("transaction", {A: b"mine", Z: b"mine"}):
                await txn.commit()
        await asyncio.sleep(TTL_OVER_S)
        await self.read()

    async def locks_undated(self):
        for number in range(3):  # a heartbeat may bring the store a newer timestamp in one round
            await self.writer.backend.commit_id(self.writer.backend.deadlines.deadline(None))
            await self.take_snapshot()
            await self.write({A: b"%d" % number, Z: b"%d" % number})
            await self.read_snapshot()

    async def regions_unconfirmed(self, read=None):
        sim, old = self.stage.sim, self.stage.leader()
        others = [store for store in sim.stores if store is not old]
        sim.links.blocked.update(
            pair for other in others for pair in ((old.node_id, other.node_id), (other.node_id, old.node_id))
        )
        old.life.pause()
        await asyncio.sleep(3)
        self.writer.backend.sender.cache.avoid_store(old.node_id)
        await self.write({A: b"new"})
        reading = asyncio.create_task((read or self.read)())
        await asyncio.sleep(0.01)
        old.life.held.sort(key=lambda handle: getattr(handle.callback, "__name__", "") != "_received")
        old.life.resume()  # the read comes before the ticks that would depose it
        await asyncio.sleep(0.01)
        sim.links.blocked.clear()
        await reading

    async def reads_beside_writes(self, read=None):
        gate = self.stage.leader().node.store.timestamps.gate
        gate._oracle = Late(gate._oracle)
        for number in range(3):
            await self.reader.timestamp()  # ends the write leases
            writing = asyncio.create_task(self.write({A: b"%d" % number}))
            await asyncio.sleep(0.02)
            await self.take_snapshot()
            await (read or self.read)()
            await writing
            await self.read_snapshot()

    async def late_commit_not_fenced(self):
        """The first commit is delayed. Its repetition conflicts, and it arrives when the old value is back."""
        late = []

        async def intercept(steps, send):
            if steps and not late:
                late.append(send)
                await self.write({A: b"other"}, self.reader)
                raise Indeterminate("the connection broke")
            return await send()

        async def function(txn):
            if late:
                raise Conflict("one attempt is enough")
            await txn.get(A)
            txn.put(A, b"mine")

        self.tap.intercept = intercept
        with pytest.raises(Conflict), self.load.recorded("transaction", {A: b"mine"}):
            await self.writer.run(function)
        await self.write({A: b"old"}, self.reader)
        await late[0]()
        await self.read()

    async def scans_end_with_their_region(self):
        await self.scan(A, Z)

    async def scans_skip_locks(self):
        self.hold_back(lambda step: step.kind is not StepKind.PREWRITE)
        await self.write({A: b"new", Z: b"new"})
        await self.scan(A)

    async def scans_pass_writes(self):
        await self.reads_beside_writes(partial(self.scan, A))

    async def scans_unconfirmed(self):
        await self.regions_unconfirmed(partial(self.scan, A))

    async def expect_ignores_version(self):
        seen = await self.writer.get_versioned(A)
        await self.write({A: b"other"}, self.reader)
        await self.expect(self.writer, seen, b"mine")

    async def expect_matches_a_later_life(self):
        self.writer.backend.unique_versions = False  # Only a counted version can come back.
        seen = await self.writer.get_versioned(A)
        with self.load.recorded("delete", {A: None}):
            await self.reader.delete(A)
        await self.write({A: b"other"}, self.reader)
        await self.expect(self.writer, seen, b"mine")

    async def expect_skips_locks(self):
        seen = await self.reader.get_versioned(A)
        self.hold_back(lambda step: step.kind is not StepKind.PREWRITE)
        await self.write({A: b"new", Z: b"new"})
        await self.expect(self.reader, seen, b"mine")

    async def expect_undated(self):
        for number in range(3):  # a heartbeat may bring the store a newer timestamp in one round
            # This passes virtual time. The next ids are then newer than the key, so the write takes no timestamp.
            await asyncio.sleep(IDS_S)
            await self.writer.backend.commit_id(self.writer.backend.deadlines.deadline(None))
            seen = await self.writer.get_versioned(A)
            await self.take_snapshot()
            await self.expect(self.writer, seen, b"%d" % number)
            await self.read_snapshot()

    async def expect_passes_writes(self):
        seen = await self.writer.get_versioned(A)
        await asyncio.gather(self.expect(self.writer, seen, b"one"), self.expect(self.writer, seen, b"two"))

    async def repeated_expect_conflicts(self):
        answered = []

        async def intercept(steps, send):
            answered.append(await send())
            if len(answered) == 1:
                raise Indeterminate("the connection broke")
            return answered[-1]

        seen = await self.writer.get_versioned(A)
        self.tap.intercept = intercept
        await self.expect(self.writer, seen, b"mine")
        await self.read()


async def violation(name, stage):
    script = Script(stage, await stage.client(), await stage.client())
    await script.write({A: b"old", Z: b"old"})
    await stage.cleaned_up(script.writer)
    await getattr(script, name)()
    return script.load.violation()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("name", COMMIT_MUTANTS)
def test_the_history_is_wrong_only_with_the_bug(name):
    assert play(partial(violation, name)) == ""
    with planted(name, COMMIT_MUTANTS):
        assert "not strictly serializable" in play(partial(violation, name))
