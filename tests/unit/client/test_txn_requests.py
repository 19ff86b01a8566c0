"""The reads and the commits that a transaction asks of its backend, which is a dict here. Time is virtual."""

import asyncio

import pytest

from nokv.client.txn.oracle import IDS_S
from nokv.client.txn.transaction import REREAD_BYTES_MAX, REREAD_KEYS_MAX, RESTARTS_MAX, AsyncClusterTransaction
from nokv.errors import Conflict, NotFound, Unavailable
from tests.unit.client.backend import Backend
from tests.unit.client.scanned_stores import numbered
from tests.unit.client.virtual_time import now, results, virtual


async def begun(backend, isolation=None, *, lazy=False):
    txn = AsyncClusterTransaction(backend, None, isolation, lazy=lazy)
    await txn.begin()
    return txn


# -- reading without a timestamp --------------------------------------------------------------------------------------
@virtual
async def test_a_lazy_transaction_takes_a_timestamp_rather_than_read_much_again():
    few, many = dict.fromkeys(numbered(REREAD_KEYS_MAX), b""), dict.fromkeys(numbered(REREAD_KEYS_MAX + 1), b"")
    small, large = {b"a": bytes(REREAD_BYTES_MAX)}, {b"a": bytes(REREAD_BYTES_MAX), b"b": b"1"}
    at_a_timestamp = ["begin", "read", "read"]  # a transaction reads from leaders only
    for data, calls in ((few, ["newest"]), (small, ["newest"]), (many, at_a_timestamp), (large, at_a_timestamp)):
        backend = Backend({**data, b"next": b"value"})
        txn = await begun(backend, lazy=True)
        assert await txn.get_many(data) == await txn.get_many(data) == list(data.values())
        assert await txn.get_many([min(data), b"next"]) == [data[min(data)], b"value"]
        assert backend.calls == ["id", "newest", *calls]


@virtual
async def test_concurrent_reads_of_a_lazy_transaction_share_one_timestamp():
    backend = Backend({b"a": b"1", b"b": b"2"})
    txn = await begun(backend, lazy=True)
    backend.errors.append(Unavailable("no leader"))
    assert await results(txn.get(b"a")) == [Unavailable]
    assert await results(txn.get(b"a"), txn.get(b"b")) == [b"1", b"2"]
    assert backend.calls == ["id", "newest", "newest", "begin", "read", "read"]


@virtual
async def test_an_outdated_transaction_refuses_all_further_calls_and_keeps_no_versions():
    for read_more in (lambda txn: txn.get(b"b"), lambda txn: txn.scan().fetch(1)):
        backend = Backend({b"a": b"old"})
        txn = await begun(backend, lazy=True)
        await txn.get(b"a")
        backend.data[b"a"] = b"new"
        assert await results(read_more(txn)) == [Conflict]
        with pytest.raises(Conflict, match="has changed"):
            txn.put(b"a", b"")
        assert await results(txn.commit()) == [Conflict] and not backend.commits
        assert all(hold.released for hold in backend.given[1:])


@virtual
async def test_a_commit_by_value_needs_only_a_recent_id_unless_it_is_large_or_depends_on_the_time():
    for waits_s, write, calls in (
        (IDS_S - 0.125, lambda txn: txn.put(b"a", b""), ["id"]),
        (IDS_S, lambda txn: txn.put(b"a", b""), ["id", "id"]),
        (0, lambda txn: txn.put(b"a", b"", ttl_ms=5), ["id", "begin"]),
        (0, lambda txn: txn.delete_range(b"a", b"b"), ["id", "begin"]),
        (0, lambda txn: txn.put_many(dict.fromkeys(numbered(300), b"")), ["id", "begin"]),
    ):
        backend = Backend()
        txn = await begun(backend, lazy=True)
        await asyncio.sleep(waits_s)
        write(txn)
        await txn.commit()
        (commit,) = backend.commits
        assert (backend.calls, commit.hold, commit.values) == (calls, backend.given[-1], {})
        assert commit.began_s == commit.hold.time_ms / 1000


# -- time -------------------------------------------------------------------------------------------------------------
@virtual
async def test_the_clock_of_a_transaction_counts_from_its_snapshot_and_errs_late():
    for lazy in (False, True):
        created_ms = round(now() * 1000)
        txn = AsyncClusterTransaction(Backend(), None, lazy=lazy)
        await asyncio.sleep(2)
        await txn.begin()
        await asyncio.sleep(4)
        assert (txn.snapshot_ms(), txn.now_ms()) == (created_ms + (0 if lazy else 2000), created_ms + 6001)


@virtual
async def test_a_transaction_tells_the_time_to_live_of_stored_keys_and_of_its_own_writes():
    backend, began_ms = Backend(dict.fromkeys([b"stored", b"lasting", b"replaced"], b"")), round(now() * 1000)
    backend.expiring = {b"stored": began_ms + 9000, b"replaced": began_ms + 9000}
    txn = await begun(backend)
    await asyncio.sleep(2)
    txn.put(b"relative", b"", ttl_ms=5000)
    txn.put(b"absolute", b"", expires_at_ms=began_ms + 8000)
    txn.put(b"overdue", b"", ttl_ms=10)
    txn.put(b"replaced", b"")
    await asyncio.sleep(2)
    expected = {b"stored": 4999, b"lasting": None, b"replaced": None, b"relative": 3001, b"absolute": 3999}
    assert {key: await txn.ttl(key) for key in expected} == expected and await txn.ttl(b"overdue") == 1
    with pytest.raises(NotFound):
        await txn.ttl(b"missing")
    assert await txn.contains(b"stored") and not await txn.contains(b"missing")
    await txn.commit()
    assert backend.commits[0].reads.expiries == {b"stored": began_ms + 9000, b"lasting": None}


@virtual
async def test_a_commit_carries_expiry_times_that_are_never_early():
    for lazy in (False, True):
        backend = Backend()
        txn = AsyncClusterTransaction(backend, None, lazy=lazy)
        await asyncio.sleep(2)
        put_ms = round(now() * 1000)
        txn.put(b"relative", b"", ttl_ms=5000)
        txn.put(b"past", b"", expires_at_ms=1)
        await asyncio.sleep(4)
        await txn.commit()
        assert backend.commits[0].expiries == {b"relative": put_ms + 5002, b"past": 1}


# -- committing -------------------------------------------------------------------------------------------------------
@virtual
async def test_a_commit_begins_again_only_after_a_conflict_on_a_key_that_was_not_read():
    many = RESTARTS_MAX + 3
    for isolation, reads, conflicts, attempts, lost_on in (
        (None, [], [b"b"] * many, many + 1, None),
        (None, [b"a"], [b"b"] * RESTARTS_MAX, RESTARTS_MAX + 1, None),
        (None, [b"a"], [b"b"] * many, RESTARTS_MAX + 1, b"b"),
        (None, [b"a"], [b"a"], 1, b"a"),
        ("snapshot", [], [b"b"], 2, None),
        ("snapshot", [b"a"], [b"b"], 1, b"b"),
    ):
        backend = Backend()
        txn, backend.conflicts = await begun(backend, isolation), conflicts
        await txn.get_many(reads)
        txn.put_many({b"a": b"", b"b": b""})
        assert await results(txn.commit()) == [Conflict if lost_on else None] and txn.closed
        assert (len(backend.commits), txn.lost_on) == (attempts, lost_on)
        first, *later = backend.commits
        assert [commit.hold for commit in backend.commits] == backend.given and first.reads is None
        # The writes of a later attempt do not notice what has changed since the snapshot, so it checks the reads.
        assert all(list(commit.reads.values if commit.reads else []) == reads for commit in later)
        assert all(commit.began_s > first.began_s for commit in later)


@virtual
async def test_a_commit_checks_only_the_reads_that_its_writes_do_not_cover():
    for reads, checked in (([b"a", b"b"], None), ([b"a", b"c"], {b"c": None})):
        backend = Backend()
        async with await begun(backend) as txn:
            await txn.get_many(reads)
            txn.put_many({b"a": b"", b"b": b""})
        (commit,) = backend.commits
        assert (commit.reads is None) if checked is None else (commit.reads.values == checked)


@virtual
async def test_a_scan_counts_as_a_read_under_snapshot_isolation():
    backend = Backend({b"a": b""})
    async with await begun(backend, "snapshot") as txn:
        await txn.scan().fetch(1)
        txn.put(b"a", b"")
    assert backend.commits[0].has_read


@virtual
async def test_a_range_delete_that_has_read_nothing_begins_at_its_commit():
    for reads, holds in (([], 2), ([b"x"], 1)):
        backend = Backend()
        async with await begun(backend) as txn:
            await txn.get_many(reads)
            txn.delete_range(b"a", b"c")
        (commit,) = backend.commits
        assert (commit.cleared, commit.hold.timestamp, commit.writes) == ([(b"a", b"c")], holds, [])


@virtual
async def test_a_transaction_that_writes_nothing_or_raises_sends_no_commit():
    backend = Backend()
    async with await begun(backend) as txn:
        await txn.get(b"a")
        txn.put_many({})
        txn.delete_range(b"a", b"a")
    with pytest.raises(ZeroDivisionError):
        async with await begun(backend) as txn:
            txn.put(b"a", b"")
            raise ZeroDivisionError
    assert txn.closed and not backend.commits and [hold.released for hold in backend.given] == [True, True]
