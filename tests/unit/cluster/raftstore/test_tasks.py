"""A client's call never queues behind a store's maintenance."""

import asyncio
import threading

import pytest

from nokv.cluster.raftstore.runtime import ThreadPool
from nokv.cluster.raftstore.tasks import StoreTasks


@pytest.mark.parametrize("pool", ThreadPool)
async def test_a_pool_works_while_all_others_are_busy(pool: ThreadPool) -> None:
    tasks, released = StoreTasks("test", pytest.fail), threading.Event()
    try:
        for other in set(ThreadPool) - {pool}:
            tasks.background(released.wait, lambda *_: None, other)
        assert await asyncio.wait_for(tasks.in_thread(lambda: "done", pool), 60) == "done"
    finally:
        await tasks.stop()
        released.set()
        await tasks.join_thread()
