"""Long work on an event loop leaves it idle now and then, because only then do other threads surely get the GIL."""

import asyncio
from itertools import takewhile

import pytest

import nokv
from nokv.gateways.etcd.services import long_reads
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.server.cold_reads import ColdReads

ITERATIONS_MAX = 20_000


@pytest.fixture
async def waits(monkeypatch):
    """Return a list that receives the timeout of each call of the loop's selector, which still does its work."""
    selector, found = asyncio.get_running_loop()._selector, []
    select = selector.select
    monkeypatch.setattr(selector, "select", lambda timeout: (found.append(timeout), select(timeout))[1])
    return found


def until_idle(waits):
    waits.clear()
    return takewhile(lambda _: not any(waits[-4:]), range(ITERATIONS_MAX))


@pytest.mark.parametrize("kind", ["jobs", "reads of a snapshot"])
async def test_redis_background_work(tmp_path, waits, kind):
    database = DirectoryDatabase(nokv.open(tmp_path))
    async with database.snapshot() as read:
        for _ in until_idle(waits):
            await (database.run if kind == "jobs" else read)(lambda call: call.version())
            await asyncio.sleep(0)  # The gateway's loops yield like this, which alone never leaves the loop idle.
    assert any(waits)
    await database.close()


async def test_a_long_read_of_etcd(waits, monkeypatch):
    def steps():
        for _ in until_idle(waits):
            yield long_reads.SLICE_COST
        return []

    monkeypatch.setattr(long_reads, "is_abandoned", lambda _reply: False)  # This read has no connection.
    assert await long_reads.LongReads(ColdReads()).finish(b"header", steps(), steps, None) == b"header"
    assert any(waits)
