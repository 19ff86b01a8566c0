"""The judgement of a verification, the digest of an original, and waits that depend on progress."""

import itertools
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

import nokv
from nokv.admin.core.admin import Admin
from nokv.admin.promotion import oversize
from nokv.admin.promotion.init import init
from nokv.admin.promotion.original import keep_original, open_original
from nokv.admin.promotion.plan import plan
from nokv.admin.promotion.rollback import rollback
from nokv.backup.transfer.digest import ContentDigest
from nokv.cluster.mvcc import walks
from nokv.cluster.raftstore.data.checksum import Checksum
from nokv.errors import Busy, EpochNotMatch
from nokv.local.promote import verify
from nokv.local.promote.verify import Reading, difference
from tests.support.admin import FakeAdminClock

ALL, FEWER, CHANGED = Checksum(1, 10, 100), Checksum(2, 9, 90), Checksum(3, 10, 100)


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        (Reading(ALL, FEWER), ""),
        (Reading(FEWER, FEWER, collected_ts=5), ""),
        (Reading(FEWER, FEWER), "the 9 promoted keys on store 2 differ"),
        (Reading(CHANGED, FEWER, collected_ts=5), "the 10 promoted keys on store 2 differ"),
        (Reading(ALL, ALL), "the replicas differ"),
    ],
)
def test_only_garbage_collection_excuses_missing_records(second: Reading, expected: str) -> None:
    found = difference({1: Reading(ALL, FEWER), 2: second}, Reading(ALL, ALL))
    assert found.startswith(expected) and bool(found) == bool(expected)


def test_the_original_has_the_directorys_digest_until_a_rollback(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(walks, "PAGE_BYTES", 20)
    pairs = [(b"%02d" % number, b"v" * number**3) for number in range(50)]
    with nokv.open(tmp_path) as db:
        db.put_many(pairs)
        db.family("orders", create=True).put_many(pairs[:5])
        db.family("empty", create=True)
    init(str(tmp_path))
    keep_original(str(tmp_path))
    keep_original(str(tmp_path))
    found, expected = ContentDigest(), ContentDigest()
    expected.add(pairs)
    expected.add(pairs[:5], "orders")
    with open_original(str(tmp_path)) as db:
        assert list(found.add_directory(db, ["plain", "orders", "empty"], 0))[-1] == 55
    assert (found.digest, found.bytes) == (expected.digest, expected.bytes)
    rollback(str(tmp_path))
    assert not list(tmp_path.glob("*original"))


@pytest.mark.parametrize("is_written", [False, True])
def test_the_data_is_read_once_unless_it_changes(tmp_path: Path, monkeypatch, is_written: bool) -> None:
    passes = []
    monkeypatch.setattr(oversize, "walks", lambda *given: passes.append(given) or walks.walks(*given))
    nokv.open(tmp_path).close()
    planned = plan(str(tmp_path))
    if is_written:
        with nokv.open(tmp_path) as db:
            db.put(b"late", b"")
    init(str(tmp_path), planned=planned)
    assert len(passes) == 1 + is_written


def test_a_promotion_rewrites_no_table_of_a_full_level_0(tmp_path: Path) -> None:
    with nokv.open(tmp_path, l0_files_trigger=64, l0_files_slow=64) as db:
        for number in range(33):
            db.put(b"key", b"%d" % number)
            db.flush()
    tables = set(tmp_path.glob("*.sst"))
    init(str(tmp_path))
    keep_original(str(tmp_path))
    assert len(tables) == 33 and tables <= set(tmp_path.glob("*.sst"))


async def test_a_lagging_replica_is_awaited_while_it_advances() -> None:
    verification = verify.Verification(Admin(None, FakeAdminClock(), wait_s=0), None)
    polls = itertools.count()  # Reaching 500 takes twice as long as the timeout.
    status = AsyncMock(side_effect=lambda _: SimpleNamespace(applied_index=min(next(polls), 500), merged_into=0))
    store = SimpleNamespace(address="a:1", region_status=status)
    await verification._await_index(store, 1, 500)
    with pytest.raises(Busy, match="is behind"):
        await verification._await_index(store, 1, 501)
    status.side_effect = lambda _: SimpleNamespace(applied_index=0, merged_into=7)
    with pytest.raises(EpochNotMatch, match="joined"):
        await verification._await_index(store, 1, 501)
