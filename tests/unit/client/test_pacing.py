"""The pacing of transactions at an overloaded store, in virtual time."""

import asyncio

import pytest

from nokv.client.routing.pacing import CALM_S, PacedStore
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


def test_one_slow_transaction_holds_up_no_other():
    async def script():
        store = PacedStore("store", WaitClock(lambda: True))
        with store.committing():
            assert not any(await asyncio.gather(*(store.admit(after(1)) for _ in range(7))))

    VirtualLoop().run(script(), 60)
