import asyncio
from collections.abc import AsyncIterator

import pytest

from tests.support.steady_clock import steady_clock, steady_clock_for_coroutines  # noqa: F401
from tests.unit.client.fake_cluster import FakeCluster


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    fake = FakeCluster()
    await fake.start(3)
    try:
        yield fake
    finally:
        await fake.stop()
        await asyncio.sleep(0)
