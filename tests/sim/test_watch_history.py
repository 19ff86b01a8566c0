"""A watcher keeps the history of its own keys only, while regions split, merge and move, and stores restart."""

import asyncio

import pytest

from nokv.client.hold import Hold
from nokv.cluster.coordinator import safepoint
from nokv.errors import FellBehind, PreconditionFailed
from tests.sim.cluster.stage import play
from tests.sim.outages import restart

EVENTS = ["split", "merge", "move", "restart"]


async def happen(sim, event):
    if event == "restart":
        for store in sim.stores:
            await restart(sim, store)
        return
    before = sim.operator.done[event]
    while sim.operator.done[event] < before + (8 if event == "move" else 1):
        await sim.operator.change(event)
        await asyncio.sleep(0.3)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("event", EVENTS)
def test_only_the_watched_keys_keep_their_changes(event, monkeypatch):
    monkeypatch.setattr(safepoint, "HOLD_MS_MAX", 2000)
    values = [b"1", b"2", b"3"]

    async def script(stage):
        db, sim = await stage.client(), stage.sim
        users = await db.family("users", create=True)
        watched = [(None, b"%d-watched" % number) for number in range(0, 10, 3)] + [("users", b"watched")]
        for family, key in watched:
            async with db.watch(prefix=key, family=family) as watcher:
                position = watcher.sequence
        for value in values:
            for family, key in watched:
                await (users if family else db).put_many({key: value, key.upper(): value})
        await asyncio.sleep(6)
        await happen(sim, event)
        await asyncio.sleep(4)
        for family, key in watched:
            async with db.watch(prefix=key, family=family, after=position) as watcher:
                changes = [await anext(watcher) for _ in values]
            assert [change.value for change in changes] == values
            for change in changes:
                then = db.at(change.sequence).family(family) if family else db.at(change.sequence)
                assert await then.get(key) == change.value
                assert [pair async for pair in then.scan(prefix=key)] == [(key, change.value)]
            with pytest.raises(PreconditionFailed, match="too old"):
                await db.at(position).get(watched[0][1].upper())
            with pytest.raises(PreconditionFailed, match="too old"):  # only the first key of this range is watched
                await db.backend.expiries(watched[0][1], b"1", Hold(position), db.backend.deadlines.deadline(None))
            with pytest.raises(FellBehind):
                await anext(db.watch(prefix=key.upper(), family=family, after=position))
        swept = [peer for store in sim.stores for peer in store.hosted() if peer.region.contains(watched[0][1])]
        assert all(peer.applier.kept and peer.applier.collected_ts > position for peer in swept)

    play(script)
