"""The throttles of an overloaded store, in virtual time."""

import asyncio

import pytest

from nokv.client.routing.pacing import CALM_S, PacedStore
from nokv.client.routing.throttle import Throttle
from nokv.client.wait_clock import WaitClock
from nokv.errors import Overloaded
from tests.sim.control.host import VirtualLoop


def after(seconds):
    return asyncio.get_running_loop().time() + seconds


def test_the_pacing_lasts_while_it_refuses_every_transaction():
    async def script():
        store = PacedStore("store", WaitClock(lambda: True))
        await asyncio.gather(*(store.admit(after(0.1)) for _ in range(20)), return_exceptions=True)
        with pytest.raises(Overloaded):
            await store.admit(after(2 * CALM_S))
        assert store.is_needed

    VirtualLoop().run(script(), 60)


def test_the_window_grows_if_commits_are_slow_at_any_load():
    async def script():
        store = PacedStore("store", WaitClock(lambda: True))

        async def transact():
            await store.admit(after(15))
            store.has_read()
            with store.committing():
                await asyncio.sleep(1)
            return True

        assert all(await asyncio.gather(*(transact() for _ in range(200))))

    VirtualLoop().run(script(), 60)


def test_a_write_is_refused_only_while_the_queue_is_known_to_outlast_its_deadline():
    async def script():
        throttle = Throttle("store", write=True)
        throttle.answered(0, waited_s=0, delay_s=2)  # The store was paused, and has no queue.
        assert not await throttle.enter(0, after(1))
        throttle.answered(0, waited_s=1.5, delay_s=2)
        with pytest.raises(Overloaded):
            await throttle.enter(0, after(1))
        assert not await throttle.enter(0, after(3))
        await asyncio.sleep(2.1)
        assert not await throttle.enter(0, after(1))

    VirtualLoop().run(script(), 60)
