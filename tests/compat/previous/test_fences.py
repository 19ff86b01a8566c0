"""A client of the previous release reads a fenced family, and each of its writes is refused for certain."""

import asyncio
import subprocess

import pytest

import nokv
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.support.releases import PREVIOUS, environment_of

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]

PROGRAM = """
import sys, nokv

with nokv.connect(sys.argv[1]) as db:
    family = db.family("declared")

    def with_another_family(txn):
        txn.put(b"plain", b"refused")
        txn.put(b"k", txn.get(b"k", family=family) + b"0", family=family)

    for write in (
        lambda: family.put(b"k", b"2"),
        lambda: family.put(b"k", b"2", ttl_ms=60_000),
        lambda: family.put(b"k", b"2", expect=family.get_versioned(b"k")[1]),
        lambda: family.put_many({b"k": b"2", b"l": b"2"}),
        lambda: family.delete(b"k"),
        lambda: family.increment(b"k"),
        lambda: family.delete_range(b"a", b"z"),
        lambda: db.run(with_another_family),
        lambda: db.drop_family("declared"),
    ):
        try:
            write()
        except nokv.NotFound as error:
            assert "newest declaration" in str(error), error
        else:
            raise AssertionError(f"the write in line {write.__code__.co_firstlineno} has passed")
    db.put(b"other", b"1")
    assert list(family.scan()) == [(b"k", b"1")] and list(db.scan()) == [(b"other", b"1")]
"""


@pytest.fixture
def address(tmp_path):
    """Yield the coordinator of a cluster of this test, because a shared one could not drop the fenced family."""
    cluster = LocalCluster.create(tmp_path / "cluster", meta_roots=1, coordinators=1, stores=1)
    try:
        first_start(cluster, [(1, 101)])
        yield cluster.coordinator_addresses[0]
    finally:
        cluster.stop_all()


def test_an_old_client_cannot_write_to_a_fenced_family(address, tmp_path):
    python = environment_of(PREVIOUS) / "bin/python"

    async def fence():
        async with nokv.connect_async(address) as db:
            backend, deadline = db.backend, db.backend.deadlines.deadline
            space = await backend.create_family("declared", deadline(30))
            await backend.write([(space.wrap(b"k"), b"1")], deadline(30))
            await backend.fence(space, deadline(30))

    asyncio.run(fence())
    subprocess.run([python, "-I", "-c", PROGRAM, address], check=True, cwd=tmp_path)
