"""A method that takes its own timestamp takes another one if a region refuses the first as ambiguous."""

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
