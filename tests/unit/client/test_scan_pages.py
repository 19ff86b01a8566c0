"""The requests, the results and the ends of scans and iterators. The stores are a sorted list, in virtual time."""

import pytest

from nokv.client.backend import Scan
from nokv.client.hold import Hold
from nokv.client.readset import ReadSet
from nokv.client.txn import iterator
from nokv.client.txn.pages import FIRST_ROWS, FIRST_ROWS_MIN, REQUEST_ROWS_MAX, Pages, Query, sizing_for
from nokv.client.txn.readpoint import ReadPoint
from nokv.client.txn.scans import AsyncClusterScan
from nokv.client.txn.snapshot import AsyncClusterSnapshot, AsyncReads
from nokv.cluster.keyspace import PLAIN, RESERVED
from nokv.errors import Closed, Forked, Unavailable, UsageError
from tests.unit.client.scanned_stores import Stores, numbered
from tests.unit.client.virtual_time import virtual


def snapshot_of(stores):
    return AsyncClusterSnapshot(stores, False, ReadPoint(stores, hold=Hold(7)))


def scan_of(stores, keys=(b"", None), *, reverse=False, limit=None, grows=False, reads=None):
    """With `grows`, the limit is only the size of the first request."""
    query = Query(PLAIN, keys, Scan(b"", b"", reverse, None if grows else limit), None, sizing_for(limit), reads)
    pages = Pages(stores, query, ReadPoint(stores, hold=Hold(7)))
    return AsyncClusterScan(pages, pages.pairs())


async def keys_of(scan):
    return [key async for key, _ in scan]


# -- scans ------------------------------------------------------------------------------------------------------------
@virtual
async def test_a_scan_goes_on_behind_its_last_key_after_an_error():
    keys = [b"", b"a", b"a\0", b"b", b"c", b"d"]
    for reverse in (False, True):
        for end in (None, b"z"):
            for limit in (None, 5):
                stores = Stores(keys)
                scan = scan_of(stores, (b"", end), reverse=reverse, limit=limit)
                found = await scan.fetch(2)
                stores.errors.append(Unavailable("no leader"))
                with pytest.raises(Unavailable):
                    await scan.fetch(1)
                found += await scan.fetch(9)
                assert [key for key, _ in found] == sorted(keys, reverse=reverse)[:limit] and len(stores.scans) == 2


@virtual
async def test_a_scan_that_has_reached_its_bound_asks_for_no_more():
    """An empty upper bound means the end of all keys, so a scan back from the empty key would start over."""
    for bounds, reverse, expected in (
        ((b"", None), True, [b"b", b"a", b""]),
        ((b"a", b"z"), True, [b"b", b"a"]),
        ((b"", b"b\0"), False, [b"", b"a", b"b"]),
    ):
        stores, reads = Stores([b"", b"a", b"b"], page_size=9), ReadSet()
        scan = scan_of(stores, bounds, reverse=reverse, limit=len(expected), grows=True, reads=reads)
        assert [key for key, _ in await scan.fetch(9)] == expected
        assert len(stores.scans) == 1 and reads.ranges[0].complete


@virtual
async def test_the_requests_of_a_growing_scan_become_larger_until_they_have_no_limit():
    stores = Stores(numbered(6500), page_size=REQUEST_ROWS_MAX)
    assert len(await scan_of(stores, limit=256, grows=True).fetch(9999)) == 6500
    assert [scan.limit for scan in stores.scans] == [256, 2048, REQUEST_ROWS_MAX, None]


@virtual
async def test_scans_begin_small_unless_the_program_reads_on():
    for reverse, limit in ((False, None), (True, None), (False, 10**6)):
        stores = Stores(numbered(600), page_size=REQUEST_ROWS_MAX)
        for count, limits in (
            (5, [FIRST_ROWS]),
            (600, [FIRST_ROWS, REQUEST_ROWS_MAX]),
            (5, [REQUEST_ROWS_MAX]),
            (5, [FIRST_ROWS]),
        ):
            stores.scans.clear()
            found = await scan_of(stores, reverse=reverse, limit=limit).fetch(count)
            assert [key for key, _ in found] == sorted(stores.keys, reverse=reverse)[:count]
            assert [scan.limit for scan in stores.scans] == limits


@virtual
async def test_the_first_page_of_large_rows_has_few_of_them():
    stores = Stores([key + bytes(20_000) for key in numbered(30)], page_size=20)
    for _ in range(2):
        await scan_of(stores).fetch(5)
    assert stores.scans[-1].limit == FIRST_ROWS_MIN


@virtual
async def test_a_scan_records_only_what_its_caller_has_seen():
    for limit, count, recorded in ((None, 1, (1, False)), (3, 9, (3, False)), (None, 9, (5, True)), (6, 9, (5, True))):
        reads = ReadSet()
        await scan_of(Stores(numbered(5)), (b"0", b"1"), limit=limit, reads=reads).fetch(count)
        (read,) = reads.ranges
        assert (read.low, read.high, read.count, read.complete) == (b"0", b"1", *recorded)


@virtual
async def test_a_scan_that_must_be_empty_sends_no_request():
    stores = Stores([b"a"])
    for source in (snapshot_of(stores), AsyncReads(stores, False, PLAIN, None)):
        assert await keys_of(source.scan(limit=0)) == await keys_of(source.scan(b"a", b"a")) == []
    assert not stores.scans


@virtual
async def test_a_short_scan_takes_one_request_and_no_timestamp():
    stores = Stores([])
    users = stores.families.add("users")
    stores.keys, stores.answers_at_once = users.wrap_keys([b"a", b"b", b"c", b"d"]), True
    reads = AsyncReads(stores, False, users, None)
    assert await keys_of(reads.scan(b"b", b"d")) == [b"b", b"c"]
    assert await keys_of(reads.scan(limit=1)) == [b"a"]
    assert (len(stores.scans), stores.holds) == (2, 0)
    assert await keys_of(AsyncReads(stores, False, "users", None).scan()) == [b"a", b"b", b"c", b"d"]
    assert (stores.holds, stores.lookups) == (1, 1)


@virtual
async def test_plain_keys_with_the_reserved_prefix_are_unescaped_at_either_end_of_a_page():
    for keys in ([b"a", b"b", RESERVED], [RESERVED + b"x"]):
        snapshot = snapshot_of(Stores(PLAIN.wrap_keys(keys), page_size=9))
        assert await keys_of(snapshot.scan()) == keys and await keys_of(snapshot.scan(reverse=True)) == keys[::-1]


@virtual
async def test_a_scan_fetches_one_page_at_a_time_and_none_after_it_is_closed():
    stores = Stores(numbered(9))
    async with snapshot_of(stores).scan() as scan:
        for _ in range(4):
            await scan.pages.load()
            assert stores.pages_sent == 0  # the empty first page has not been taken
        assert len(await scan.fetch(3)) == 3 and stores.pages_sent == 2
    await scan.pages.load()
    assert await scan.fetch(9) == list(scan.pages.pairs()) == [] and stores.pages_sent == 2


@virtual
async def test_a_blocking_scan_waits_for_its_pages_instead_of_pausing():
    def run(load):
        with pytest.raises(StopIteration):
            load().send(None)

    async def pages(scan, hold, timeout_s):
        yield [(b"a", b"1")]
        yield [(b"b", b"2")]

    stores = Stores([])
    stores.pages = pages
    scan = scan_of(stores)
    scan.pages.make_blocking(run)
    assert list(scan.items) == [(b"a", b"1"), (b"b", b"2")]


@virtual
async def test_a_scan_that_a_forked_process_inherits_returns_nothing_that_it_had_fetched():
    stores = Stores(numbered(2))
    scan = snapshot_of(stores).scan()
    await anext(scan)
    stores.deadlines.forked = True
    for step in (lambda: anext(scan), lambda: scan.fetch(1)):
        with pytest.raises(Forked):
            await step()


# -- iterators --------------------------------------------------------------------------------------------------------
@virtual
async def test_an_iterator_seeks_within_its_bounds():
    keys = [b"a", b"b", b"d", b"d\0", b"f", b"g"]
    cursor = await snapshot_of(Stores(keys)).iterator(b"b", b"g")

    async def key_after(move):
        found = await move
        assert found is cursor.valid
        return cursor.key if found else None

    assert [await key_after(cursor.seek_first()), await key_after(cursor.seek_last())] == [b"b", b"f"]
    targets = [b"a", b"c", b"d", b"g"]
    assert [await key_after(cursor.seek(key)) for key in targets] == [b"b", b"d", b"d", None]
    assert [await key_after(cursor.seek_for_prev(key)) for key in targets] == [None, b"b", b"d", b"f"]
    moves = [cursor.prev, cursor.prev, cursor.next, cursor.prev, cursor.prev, cursor.next, cursor.prev, cursor.prev]
    assert [await key_after(move()) for move in moves] == [b"d\0", b"d", b"d\0", b"d", b"b", b"d", b"b", None]
    for move in (cursor.next, cursor.prev):
        with pytest.raises(UsageError, match="no entry"):
            await move()


@virtual
async def test_an_iterator_reads_further_ahead_while_it_keeps_its_direction():
    first = iterator.FIRST_ROWS
    for reverse in (False, True):
        stores = Stores(numbered(40), page_size=3)
        cursor = await snapshot_of(stores).iterator()
        seek, onward, back = (
            (cursor.seek_last, cursor.prev, cursor.next) if reverse else (cursor.seek_first, cursor.next, cursor.prev)
        )
        for move in (seek, *[onward] * 15, back, onward, back, back, seek, seek):
            assert await move()
        growing = [first, 4 * first, 16 * first, 64 * first, REQUEST_ROWS_MAX, REQUEST_ROWS_MAX]
        assert [scan.limit for scan in stores.scans] == [*growing, first, first, first]
        assert stores.pages_sent == len(stores.scans)


@virtual
async def test_an_iterator_of_a_family_shows_values_and_expiry_times():
    stores = Stores([], page_size=9)
    users = stores.families.add("users")
    a, b, c = stores.keys = users.wrap_keys([b"a", b"b", b"c"])
    stores.expiring = {a: 5, c: 6}
    cursor = await snapshot_of(stores).family("users").iterator()
    rows = [((users.unwrap(raw), b"=" + raw), b"=" + raw, expiry) for raw, expiry in ((a, 5), (b, None), (c, 6))]
    for seek, step, expected in ((cursor.seek_first, cursor.next, rows), (cursor.seek_last, cursor.prev, rows[::-1])):
        found = []
        await seek()
        while cursor.valid:
            found.append((cursor.item, cursor.value, cursor.expires_at_ms))
            await step()
        assert found == expected
    assert stores.lookups == 1


@virtual
async def test_an_iterator_ends_with_its_block_its_snapshot_and_its_client():
    for ending in ("block", "close", "snapshot", "client"):
        stores = Stores([b"a", b"b"])
        snapshot = snapshot_of(stores)
        cursor = await snapshot.iterator()
        assert not cursor.valid and await cursor.seek_first() and not cursor.closed
        if ending == "client":
            stores.deadlines.closed = True
        elif ending == "close":
            await cursor.close()
        else:
            async with cursor if ending == "block" else snapshot:
                pass
        assert cursor.closed is (ending in ("block", "close"))
        for name in ("valid", "key"):
            with pytest.raises(Closed):
                getattr(cursor, name)
        for move in (cursor.next, cursor.seek_first):
            with pytest.raises(Closed):
                await move()
