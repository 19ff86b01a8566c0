"""One suite for every implementation of `BulkRows`."""

from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.admin.promotion.init import init
from nokv.backup.opening import open_directory, require_readable
from nokv.backup.transfer.bulk import PAGE_ROWS, BulkRows
from nokv.backup.transfer.cluster import ClusterRows
from nokv.backup.transfer.directory import DirectoryRows
from nokv.client.loop_thread import LoopThread
from nokv.errors import ModeError, UsageError
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.unit.client.fake_cluster import FakeCluster

LATE = 1 << 45
KEYS = [b"a", b"b:1", b"b:2", b"b\xff", b"c"]


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    """A fake cluster of two regions, served by the event loop of the blocking clients."""
    fake, run = FakeCluster(), LoopThread.shared().run
    run(fake.start(2))
    fake.split(b"b:2")
    fake.leaders[2] = 2
    try:
        yield fake
    finally:
        run(fake.stop())


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A cluster of real processes. Each test leaves it empty."""
    running = LocalCluster.create(tmp_path_factory.mktemp("port") / "c", meta_roots=1, stores=1)
    try:
        first_start(running, [(1, 101)])
        yield running
    finally:
        running.stop_all()


REAL = "cluster of processes"


@pytest.fixture(
    params=["directory", "family", "cluster", pytest.param(REAL, marks=[pytest.mark.e2e, pytest.mark.long(ci=True)])]
)
def bulk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[BulkRows]:
    made: BulkRows
    if request.param == "cluster":
        made = ClusterRows.connect([request.getfixturevalue("cluster").coordinator_address])
    elif request.param == REAL:
        made = ClusterRows.connect(request.getfixturevalue("processes").coordinator_addresses, timeout_s=30.0)
    else:
        db = open_directory(str(tmp_path / "db"), write=True, create=True)
        made = DirectoryRows(db, "f" if request.param == "family" else None, create_family=True)
    with made:
        yield made
        if request.param == REAL:
            made.delete_many(keys(made.pairs()))


def keys(rows: Iterable[Any]) -> list[bytes]:
    return [row[0] for row in rows]


def test_rows_are_stored_and_deleted(bulk: BulkRows) -> None:
    assert list(bulk.pairs()) == []
    bulk.put_many([(b"a", b"", None)])
    bulk.put_many([(key, key * 2, None) for key in KEYS])
    bulk.delete_many([b"c", b"nothing"])
    bulk.sync()
    assert list(bulk.pairs()) == [(key, key * 2) for key in KEYS[:4]] == [row[:2] for row in bulk.rows()]
    assert keys(bulk.pairs(prefix=b"b", limit=2)) == KEYS[1:3]


def test_ranges(bulk: BulkRows) -> None:
    bulk.put_many([(key, b"v", None) for key in KEYS])
    for bounds, expected in (
        ({"start": b"b:2"}, KEYS[2:]),
        ({"end": b"b:2"}, KEYS[:2]),
        ({"prefix": b"b"}, KEYS[1:4]),
        ({"prefix": b"b\xff"}, KEYS[3:4]),
        ({"start": b"x", "end": b"y"}, []),
    ):
        assert keys(bulk.rows(**bounds)) == expected, bounds
    reversed_range = bulk.rows(b"b", b"a")
    with pytest.raises(UsageError):
        next(reversed_range)


def test_values_that_expire(bulk: BulkRows) -> None:
    assert not bulk.expiring()
    bulk.put_many([(b"a", b"1", None), (b"b", b"2", LATE)])
    assert bulk.expiring() and not (isinstance(bulk, ClusterRows) and bulk.expiring(end=b"b"))
    assert list(bulk.rows()) == [(b"a", b"1", None), (b"b", b"2", LATE)]
    assert bulk.has_keys() and bulk.has_keys(prefix=b"b") and not bulk.has_keys(start=b"c")


@pytest.mark.parametrize("expires_at_ms", [None, LATE])
def test_writes_during_a_read_do_not_show_in_it(bulk: BulkRows, expires_at_ms: int | None) -> None:
    """`nokv copy` writes to its target while it reads it."""
    stored = [(key, b"v", expires_at_ms if key == b"a" else None) for key in KEYS]
    bulk.put_many(stored)
    rows = bulk.rows()
    first = next(rows)
    bulk.put_many([(b"b:1", b"new", None), (b"bb", b"new", None)])
    bulk.delete_many([b"c"])
    assert [first, *rows] == stored


@pytest.mark.long(ci=True)
def test_pages_are_bounded(cluster: FakeCluster) -> None:
    async def sizes(pages: AsyncIterator[Any]) -> list[int]:
        return [len(page) async for page in pages]

    run = LoopThread.shared().run
    with ClusterRows.connect([cluster.coordinator_address]) as bulk:
        bulk.put_many([(b"k%04d" % n, b"v", None) for n in range(PAGE_ROWS + 5)])
        assert run(sizes(bulk.inner.pairs(None, None))) == [PAGE_ROWS, 5]
        bulk.put_many([(b"large%d" % n, bytes(600_000), None) for n in range(4)])
        assert run(sizes(bulk.inner.rows(prefix=b"large"))) == [2, 2]


# -- directories ------------------------------------------------------------------------------------------------------
def test_the_families_of_a_store_are_not_listed(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db", families=["f"]) as db:
        db.family("f").put(b"a", b"1")
    init(str(tmp_path / "db"), store_id=1, region_id=1, peer_id=101)
    with nokv.open(tmp_path / "db", read_only=True, mode="seeded") as db:
        assert DirectoryRows(db).families() == ["f"]


def test_a_promoted_directory_is_read_until_it_is_served_and_never_written(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db") as db:
        db.put(b"a", b"1")
    require_readable(str(tmp_path / "db"), write=True)
    init(str(tmp_path / "db"), store_id=1, region_id=1, peer_id=101)
    require_readable(str(tmp_path / "db"), write=False)
    with pytest.raises(ModeError, match="seeded: its data is read through its cluster"):
        require_readable(str(tmp_path / "db"), write=True)


def test_the_last_row_of_a_key_wins_over_an_earlier_one_that_expires(bulk: BulkRows) -> None:
    bulk.put_many([(b"a", b"old", 1 << 45), (b"a", b"new", None)])
    assert list(bulk.rows()) == [(b"a", b"new", None)]


@pytest.mark.parametrize("shared", [False, True])
def test_rows_survive_the_release_of_the_mapped_tables(tmp_path: Path, monkeypatch, shared: bool) -> None:
    monkeypatch.setattr("nokv.backup.transfer.directory.MAPPED_BYTES_MAX", 1)
    stored = [(b"k%04d" % n, b"v" * 50, None) for n in range(PAGE_ROWS + 5)]
    with DirectoryRows(db := nokv.open(tmp_path / "db", shared=shared)) as bulk:
        bulk.put_many(stored[:-1])
        db.flush()
        bulk.put_many(stored[-1:])
        assert list(bulk.rows()) == stored
        with DirectoryRows(nokv.open(tmp_path / "db", read_only=True)) as reader:
            assert list(reader.rows()) == stored
