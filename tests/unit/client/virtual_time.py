"""Runs the tests of a client in virtual time."""

import asyncio

from tests.sim.cluster.transcript import transcribe
from tests.sim.control.host import VirtualLoop


def virtual(test):
    """Run a coroutine function as a test in virtual time."""
    return lambda: VirtualLoop().run(test(), 600)


def on_a_cluster(script):
    return lambda: transcribe(script) and None


def now():
    return asyncio.get_running_loop().time()


async def results(*calls):
    """Return the result of each call, or the class of its error."""
    found = await asyncio.gather(*calls, return_exceptions=True)
    return [type(one) if isinstance(one, BaseException) else one for one in found]
