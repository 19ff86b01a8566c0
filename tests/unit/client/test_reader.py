"""How a read is divided among regions, and which requests a scan sends ahead. Time is virtual."""

import asyncio
from types import SimpleNamespace

from nokv._ext.cluster.command import PackedPairs, pack_results, unpack_reads
from nokv.client.backend import Scan
from nokv.client.hold import Hold
from nokv.client.txn.reads import Reader, Tail
from nokv.cluster.keyspace import AREA_END, Keyspace, in_area
from nokv.errors import Corruption, KeyLocked
from tests.unit.client.lock_records import lock_record
from tests.unit.client.scripted_regions import ScriptedRegions
from tests.unit.client.virtual_time import now, results, virtual

KEYS = [b"a", b"b", b"c", b"g", b"h", b"n", b"x"]
REVERSE, KEYS_ONLY, FAMILIES = 1, 2, 16  # flags of a scan


class Regions(ScriptedRegions):
    """An answer has at most `rows_max` results. Each request takes a second, and `asked` has its time and its read."""

    def __init__(self, *splits, keys=KEYS, rows_max=9):
        super().__init__(*splits)
        self.keys, self.rows_max, self.locks, self.asked, self.replicas = keys, rows_max, [], [], []
        self.reader, self.broken, self._began_s = Reader(self, self), None, now()

    def choose(self, route, read_ts):
        return "follower"

    async def read(self, replica, route, commands, *, read_ts, deadline):
        reads, all_gets = unpack_reads(commands, b"", b"")
        self.asked.append((int(now() - self._began_s), *((reads, read_ts) if all_gets else reads[0][:2])))
        self.replicas.append(replica)
        await asyncio.sleep(1)
        if route is self.broken:
            raise Corruption("the region is damaged")
        if self.locks:
            found = [KeyLocked("locked", lock=(b"a", lock_record(self.locks.pop(0))))] * len(reads)
        elif all_gets:
            found = [key.upper() for key in reads[: self.rows_max]]
        else:
            low, high, limit, flags = reads[0]
            visible = [key for key in self.keys if flags & FAMILIES or not in_area(key)]
            keys = [key for key in visible if low <= key and (not high or key < high)]
            shown = keys[:: -1 if flags & REVERSE else 1][: min(limit or self.rows_max, self.rows_max)]
            found = [
                (
                    PackedPairs([(key, b"value") for key in shown], keys_only=bool(flags & KEYS_ONLY)),
                    len(shown) < len(keys),
                )
            ]
        return SimpleNamespace(resume_ts=(read_ts or 77) * (len(found) < len(reads))), pack_results(found)

    async def scan(self, *arguments, **options):
        pages = self.reader.pages(Scan(*arguments, **options), Hold(7), None)
        return [key async for page in pages for key, _ in page]


@virtual
async def test_a_scan_returns_each_key_once_however_the_answers_are_cut():
    bounds = [(b"", b""), (b"b", b"h"), (b"f", b"m"), (b"b", b"f"), (b"g", b"z"), (b"c", b"c"), (b"b", b"b\0")]
    for rows_max in (1, 9):
        for low, high in bounds:
            for reverse, limit in ((False, None), (True, None), (False, 3), (True, 3)):
                regions = Regions(b"f", b"m", rows_max=rows_max)
                expected = [key for key in KEYS if low <= key and (not high or key < high)]
                assert await regions.scan(low, high, reverse, limit) == sorted(expected, reverse=reverse)[:limit]
                assert all(not last or first < last for _, first, last in regions.asked)


@virtual
async def test_a_scan_of_keys_does_not_fetch_their_values():
    regions = Regions()
    for values, value in ((True, b"value"), (False, b"")):
        pages = regions.reader.pages(Scan(b"a", b"b", values=values), Hold(7), None)
        assert [pair[1] or b"" async for page in pages for pair in page] == [value]


@virtual
async def test_a_scan_of_exactly_two_regions_asks_both_at_once():
    for low, high, times in (
        (b"a", b"f", [0]),
        (b"a", b"g", [0, 0]),
        (b"a", b"m", [0, 0]),
        (b"a", b"n", [0, 1, 2]),
        (b"g", b"z", [0, 0]),
        (b"g", b"", [0, 1]),
    ):
        for reverse in (False, True):
            regions = Regions(b"f", b"m")
            await regions.scan(low, high, reverse)
            assert [sent_s for sent_s, _, _ in regions.asked] == times


@virtual
async def test_a_scan_with_a_limit_asks_ahead_only_where_the_last_one_ran_over_its_region():
    for low, limit, reverse, asks_ahead in (
        (b"b", 3, False, True),
        (b"b", 2, False, False),
        (b"a", 4, False, False),
        (b"f", 3, False, False),
        (b"b", 3, True, False),
    ):
        regions = Regions(b"f", b"m")
        assert not regions.reader.crosses(Scan(b"", b"", limit=limit))
        regions.reader.tail = Tail(b"b", b"f", 2)
        await regions.scan(low, b"", reverse, limit)
        assert [sent_s for sent_s, _, _ in regions.asked].count(0) == 1 + asks_ahead


@virtual
async def test_a_request_that_was_sent_ahead_needlessly_neither_delays_nor_fails_the_scan():
    regions = Regions(b"f")
    regions.reader.tail, regions.broken = Tail(b"a", b"f", 1), regions.routes[1]
    assert await regions.scan(b"a", b"", limit=2) == [b"a", b"b"] and len(regions.asked) == 2
    assert not regions.reader.crosses(Scan(b"a", b"", limit=2))


@virtual
async def test_a_plain_scan_skips_the_regions_of_named_families():
    users, last = Keyspace("users", 300), AREA_END + b"z"
    own = [users.wrap(b"a"), users.wrap(b"n")]
    for reverse in (False, True):
        regions = Regions(users.wrap(b""), users.wrap(b"m"), users.wrap(b"t"), keys=[b"a", *own, last])
        assert await regions.scan(b"", b"", reverse) == sorted([b"a", last], reverse=reverse)
        assert len(regions.asked) == 2
        assert await regions.scan(*users.bounds(b"", b""), reverse) == sorted(own, reverse=reverse)


@virtual
async def test_the_answers_to_a_read_of_several_keys_are_from_one_timestamp():
    for splits, keys, asked in (
        ([], [b"a", b"b"], [([b"a", b"b"], 0)]),
        ([], [b"a", b"b", b"c"], [([b"a", b"b", b"c"], 0), ([b"c"], 77)]),
        ([b"f"], [b"x", b"a"], [([b"x"], 101), ([b"a"], 101)]),
    ):
        regions = Regions(*splits, rows_max=2)
        assert await regions.reader.read_keys(keys, 0, now() + 9, False) == [key.upper() for key in keys]
        assert [request[1:] for request in regions.asked] == asked and set(regions.replicas) == {None}


@virtual
async def test_a_read_that_meets_locks_turns_to_the_leader_and_takes_a_timestamp_if_it_is_overtaken():
    for read_ts, locks, last_ts in ((0, [20, 20], 0), (0, [20, 21], 101), (7, [20, 21], 7)):
        regions = Regions()
        regions.locks = locks
        assert await results(regions.reader.read_keys([b"a"], read_ts, now() + 9, True)) == [[b"A"]]
        assert (regions.replicas, regions.asked[-1][2]) == (["follower", None, None], last_ts)
    regions = Regions()
    regions.locks = [20]
    assert await regions.scan(b"a", b"b", follower=True) == [b"a"] and regions.replicas == ["follower", None]
