"""A method that takes its own timestamp takes another one if a region refuses the first as ambiguous."""

import asyncio

import pytest

from nokv.errors import AmbiguousTimestamp, Conflict
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim


class RefusedReads:
    """Refuses every read at the first timestamp that is read after `arm`."""

    def __init__(self, db):
        self.timestamp = 0
        read = db.backend.sender.read

        async def refusing(*args, read_ts, **options):
            if self.timestamp is None and read_ts:
                self.timestamp = read_ts
            if read_ts and read_ts == self.timestamp:
                raise AmbiguousTimestamp("the region was written without a coordinator")
            return await read(*args, read_ts=read_ts, **options)

        db.backend.sender.read = refusing

    def arm(self):
        self.timestamp = None


async def reads(db):
    async def move(txn):
        txn.put(b"job:half done", b"")
        value = await txn.get(b"job:1")
        assert await txn.count(prefix=b"job:1") == 1  # a scan needs a timestamp
        txn.delete(b"job:half done")
        return value

    async def give_up(txn):
        raise Conflict("the function's own")

    await db.put(b"job:1", b"work")
    refused = RefusedReads(db)
    for call, expected in (
        (lambda: db.run(move), b"work"),
        (lambda: db.count(b"job:"), 1),  # without an end it needs a timestamp
        (lambda: db.run(lambda txn: txn.ttl(b"job:1")), None),
        (lambda: db.ttl(b"job:1"), None),
    ):
        refused.arm()
        assert await call() == expected and refused.timestamp
    refused.arm()
    assert (await db.family("new", create=True)).name == "new" and refused.timestamp
    refused.arm()
    with pytest.raises(AmbiguousTimestamp):
        await db.snapshot().count()
    with pytest.raises(Conflict, match="own"):
        await db.run(give_up)


def test_on_a_cluster():
    sim = ClusterSim(1)
    with sim.founded():
        sim.finish("reads", reads(connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())), 30)


async def run_beside_refusals(db):
    """Refuse every snapshot for as long as a leader may take to hand its region over."""
    await db.put(b"job:1", b"work")
    clock, read = asyncio.get_running_loop().time, db.backend.sender.read
    until_s = clock() + 3

    async def refusing(*args, read_ts, **options):
        if read_ts and clock() < until_s:
            raise AmbiguousTimestamp("the region was written without a coordinator")
        return await read(*args, read_ts=read_ts, **options)

    db.backend.sender.read = refusing
    assert await db.run(lambda txn: txn.count(prefix=b"job:"), attempts_max=10) == 1
    assert clock() >= until_s


def test_ten_attempts_outlast_the_refusals_of_a_leader_that_is_cut_off():
    sim = ClusterSim(1)
    with sim.founded():
        sim.finish("run", run_beside_refusals(connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())), 30)
