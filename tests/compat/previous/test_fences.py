"""A client of the previous release reads a declared family and the hidden one, and each of its writes is refused for
certain."""

import subprocess

import pytest

import nokv
from nokv.api.hidden import RECORDS_FAMILY
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.support.declared import assert_sound, fill
from tests.support.releases import PREVIOUS, environment_of

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]

PROGRAM = """
import sys, nokv

with nokv.connect(sys.argv[1]) as db:
    for name in sys.argv[2:]:
        family = db.family(name)
        key = next(iter(family))

        def with_another_family(txn):
            txn.put(b"plain", b"refused")
            txn.put(key, txn.get(key, family=family) + b"0", family=family)

        for write in (
            lambda: family.put(key, b"2"),
            lambda: family.put(key, b"2", ttl_ms=60_000),
            lambda: family.put(key, b"2", expect=family.get_versioned(key)[1]),
            lambda: family.put_many({key: b"2", b"l": b"2"}),
            lambda: family.touch(key, ttl_ms=1),
            lambda: family.delete(key),
            lambda: family.increment(b"k"),
            lambda: family.delete_range(key, None),
            lambda: family.clear(),
            lambda: db.run(with_another_family),
            lambda: db.drop_family(name),
        ):
            try:
                write()
            except nokv.NotFound as error:
                assert "newest declaration" in str(error), error
            else:
                raise AssertionError(f"the write to {name} in line {write.__code__.co_firstlineno} has passed")
    db.put(b"other", b"1")
    db.family("undeclared", create=True).put(b"k", b"1")
    db.drop_family("undeclared")
    assert list(db.scan()) == [(b"other", b"1")]
"""


@pytest.fixture
def address(tmp_path):
    """Yield the coordinator of a cluster of this test, because a shared one would keep the hidden family."""
    cluster = LocalCluster.create(tmp_path / "cluster", meta_roots=1, coordinators=1, stores=1)
    try:
        first_start(cluster, [(1, 101)])
        yield cluster.coordinator_addresses[0]
    finally:
        cluster.stop_all()


def test_an_old_client_cannot_write_to_a_declared_family_or_to_the_hidden_one(address, tmp_path):
    python, names = environment_of(PREVIOUS) / "bin/python", ["people", RECORDS_FAMILY]
    with nokv.connect(address, timeout_s=30) as db:
        fill(db)
        before = [list(db.family(name).scan()) for name in names]
        subprocess.run([python, "-I", "-c", PROGRAM, address, *names], check=True, cwd=tmp_path)
        assert [list(db.family(name).scan()) for name in names] == before
        assert_sound(db)
