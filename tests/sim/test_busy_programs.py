"""A client blames a store only with evidence: not for the program's own time, and not for another store's trouble."""

import asyncio

import pytest

from tests.sim.cluster.stage import A, Z, play


async def block(stage, seconds):
    """Stop the client's event loop, as a program does that computes or calls a blocking function."""
    life = stage.sim.judge
    life.pause()
    stage.sim.loop.world_later(seconds, life.resume)
    await asyncio.sleep(0)


def test_a_program_that_blocks_its_event_loop_is_not_held_back():
    async def script(stage):
        db, calls = await stage.client(), []
        sender, retries = db.backend.sender, db.stats["retries"]
        for pause_s in (0.4, 0.4, 1.2, 0.4):
            for _ in range(30):
                calls.append(asyncio.create_task(db.get_versioned(A, timeout_s=5)))
            calls.append(asyncio.create_task(db.put(Z, b"", timeout_s=5)))
            await block(stage, pause_s)
            assert not sender.throttles
        await asyncio.gather(*calls)
        assert not sender.throttles and db.stats["retries"] == retries
        assert {queue.wait_s for queue in db.backend.batcher._queues.values()} == {0.01}

    play(script)


@pytest.mark.long(ci=True)
def test_a_silent_store_is_noticed_although_the_program_blocks_its_event_loop():
    async def script(stage):
        db, calls = await stage.client(), []
        stage.leader().life.pause()
        for _ in range(4):
            calls.append(asyncio.create_task(db.get_versioned(A, timeout_s=20)))
            await block(stage, 0.1)
            await asyncio.sleep(0.1)
        assert db.backend.sender.throttles
        await asyncio.gather(*calls)

    play(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize("step_s", [0.1, 0.3])
def test_a_busy_program_gets_past_a_leader_that_hangs(step_s):
    async def script(stage):
        db = await stage.client()
        await db.put(A, b"1")
        stage.leader().life.pause()
        read = asyncio.create_task(db.get(A, timeout_s=5))
        while not read.done():
            await block(stage, step_s)
            await asyncio.sleep(0.005)
        assert await read == b"1"

    play(script)


def test_a_call_that_comes_alone_leaves_no_timer_to_wake_the_program():
    async def script(stage):
        db = await stage.client()
        await db.put(A, b"1")
        for _ in range(3):
            await asyncio.sleep(0.5)
            await db.get(A)
            assert db.backend.sender.pool.clock._timer is None

    play(script)


def test_a_scan_outlasts_a_pause_of_the_program_at_any_step_of_its_first_request():
    async def script(stage):
        db = await stage.client()
        for iterations in range(5):
            await db.put(A, b"before")
            scans = [db.scan(timeout_s=0.2), db.snapshot(timeout_s=0.2).scan()]
            for _ in range(iterations):
                await asyncio.sleep(0)
            await block(stage, 0.3)
            await db.put(A, b"after")
            for scan in scans:
                assert (A, b"before") in [pair async for pair in scan]

    play(script)
