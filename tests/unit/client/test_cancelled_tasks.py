"""A client keeps working after its program has cancelled all tasks, including those that the client has started."""

import asyncio
import contextvars

import pytest

import nokv
from tests.sim.cluster.stage import A, Z, play

BELONGS_TO_PROGRAM = contextvars.ContextVar("belongs_to_program", default=False)


async def transfer(db):
    async def move(txn):
        txn.put(Z, await txn.get(A, b""))
        txn.put(A, b"1")

    await db.run(move)


async def scan(db):
    return [pair async for pair in db.scan(limit=3)]


CALLS = {
    "increment": lambda db: db.increment(b"1-counter"),
    "gets": lambda db: asyncio.gather(db.get(A), db.get(A), db.put(Z, b"")),
    "transaction": transfer,
    "scan": scan,
}


def cancel_the_others():
    """Cancel the tasks that the script or its client has started. The simulated servers share their event loop."""
    tasks = [task for task in asyncio.all_tasks() if task.get_context().get(BELONGS_TO_PROGRAM)]
    tasks.remove(asyncio.current_task())
    for task in tasks:
        task.cancel()
    return tasks


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", CALLS)
def test_the_next_call_succeeds(name):
    async def script(stage):
        db = await stage.client()
        BELONGS_TO_PROGRAM.set(True)
        for iterations in range(1, 6):
            first = asyncio.ensure_future(CALLS[name](db))
            for _ in range(iterations):
                await asyncio.sleep(0)
            cancel_the_others()
            async with asyncio.timeout(8):
                await CALLS[name](db)
            await asyncio.gather(first, return_exceptions=True)
        return True

    assert play(script)


def test_a_watcher_raises_instead_of_waiting_forever():
    async def script(stage):
        db = await stage.client()
        BELONGS_TO_PROGRAM.set(True)
        async with db.watch() as watcher:
            await watcher.poll(0.1)
            cancel_the_others()
            with pytest.raises(nokv.Closed, match="cancelled"):
                await asyncio.wait_for(anext(watcher), 8)

    play(script)
