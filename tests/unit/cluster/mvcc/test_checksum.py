"""Range checksums agree with what a reader sees, in pages of any size, and notice each kind of damage."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv._ext.cluster.mvcc import encode_write, versioned_key
from nokv.cluster.keyspace import AREA_END, RESERVED
from nokv.cluster.mvcc import MVCC_FAMILIES, MvccReader
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.data import checksum
from nokv.cluster.raftstore.data.checksum import Checksum, ChecksumReader

LATE_MS = 1 << 45
PUT, DELETE, ROLLBACK = 1, 2, 3
KEYS = [b"", b"\0", RESERVED, RESERVED + b"x", AREA_END, *(b"key %d" % number for number in range(30))]


@pytest.fixture
def db(tmp_path: Path) -> Iterator[nokv.DB]:
    with nokv.open(tmp_path / "db") as opened:
        for name in (*MVCC_FAMILIES, "orders"):
            opened.family(name, create=True)
        yield opened


def checksums(db: nokv.DB, ts: int = 1, expired_ms: int = 0) -> tuple[Checksum, Checksum]:
    reader = ChecksumReader(db, db.sequence, RegionView(db, promoted=["orders"]), ts, expired_ms)
    pages = [reader.page(b"", b"")]
    while pages[-1].next_key:
        pages.append(reader.page(pages[-1].next_key, b""))
    return sum((page.promoted for page in pages), Checksum()), sum((page.visible for page in pages), Checksum())


@pytest.mark.parametrize("seed", range(3))
def test_pages_of_any_size_count_what_a_reader_sees(db: nokv.DB, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng, view = random.Random(seed), RegionView(db, promoted=["orders"])
    places = [(family, key) for family in ("plain", "orders") for key in KEYS]
    for family, key in rng.sample(places, 50):
        db.family(family).put(key, rng.randbytes(rng.choice([0, 20, 100_000])))
    db.flush()
    original, _ = checksums(db)
    assert original.keys == 50
    for ts in range(2, 100):
        place = versioned_key(view.promoted.raw_key(*rng.choice(places)), ts)
        kind, value = rng.choice([(PUT, b"short"), (PUT, None), (DELETE, None), (ROLLBACK, None)])
        db.family("write").put(place, encode_write(kind, ts, value))
        db.family("default").put(place, b"long" * 300)
    for ts in (1, 50, 100):
        found = set()
        for page_bytes in (1, 300, 1 << 30):
            monkeypatch.setattr(checksum, "PAGE_BYTES", page_bytes)
            found.add(checksums(db, ts))
        ((promoted, visible),) = found
        assert promoted == original
        assert visible.keys == len(MvccReader(view).scan(ts=ts, families=True)[0])


def test_keys_values_families_and_expiry_times_all_count(db: nokv.DB) -> None:
    found = set()
    records = [
        (b"a", b"bc", "plain", LATE_MS),
        (b"ab", b"c", "plain", LATE_MS),
        (b"a", b"bd", "plain", LATE_MS),
        (b"a", b"bc", "orders", LATE_MS),
        (b"a", b"bc", "plain", LATE_MS - 1),
    ]
    for key, value, family, expires_ms in records:
        with db.write_batch() as batch:
            batch.put(key, value, db.family(family), expires_at_ms=expires_ms)
        found.add(checksums(db))
        assert checksums(db, expired_ms=LATE_MS) == (Checksum(), Checksum())
        db.family(family).delete(key)
    assert len(found) == len(records)
