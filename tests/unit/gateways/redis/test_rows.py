"""In-process tests of the rows that store Redis data: models, costs, leftovers after a delete, and disk faults."""

import asyncio
import contextlib
import itertools
import threading
from bisect import bisect_left
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec import msgpack

import nokv
from nokv._ext.redis.dispatch import PAUSE, Session
from nokv._ext.redis.heads import Entry, Space
from nokv._ext.redis.ranks import Ranked
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.snapshot import RowsMissing, SnapshotRows
from nokv._ext.redis.unit import UnitOfWork
from nokv.errors import InvariantError, ReadOnly
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.core.state import GatewayState
from nokv.gateways.redis.core.table import COMMANDS, resolve
from nokv.gateways.redis.server.database import DirectoryDatabase, Job
from nokv.gateways.redis.server.gateway import Gateway
from nokv.gateways.redis.server.listener import RedisServer
from nokv.gateways.redis.server.sweeper import HOUR_MS, Sweeper
from nokv.gateways.redis.storage import layout
from tests.support.fakes.files import CrashFiles
from tests.support.waiting import until
from tests.unit.gateways.redis.commands import CountedSteps, command
from tests.unit.gateways.redis.wire import Wire, request


@pytest.fixture
def steps(tmp_path):
    with nokv.open(tmp_path) as db:
        yield CountedSteps(db)


def submitted(database, *lines):
    """Submit the lines at once, as a client's request is. `command` is background work, which may rest first."""
    done = asyncio.get_running_loop().create_future()

    def run(call):
        return [call.run(*line.encode().split()) for line in lines][-1]

    database.submit(Job(run, 0, True, (), lambda reply, _db: done.set_result(reply)))
    return done


async def filled(steps, size):
    database = steps
    database.state.random.seed(1)
    single, double = " ".join(map(str, range(size))), " ".join(f"{number} {number}" for number in range(size))
    await command(database, f"SADD t {single}", f"RPUSH l {single}", f"HSET h {double}", f"ZADD z {double}")
    await command(database, *(f"XADD x {number}-1 a b" for number in range(size)), "XGROUP CREATE x g 0")
    await command(database, "XREADGROUP GROUP g ann STREAMS x >", "SET s " + "s" * 40_000)
    return database


@pytest.mark.parametrize(
    ("seed", "common"), [(0, 0), (1, 0), (2, 0), pytest.param(0, 56_062, marks=pytest.mark.long(ci=True)), (1, 56_063)]
)
def test_a_step_reads_like_a_dict_with_its_own_writes(steps, seed, common):
    """With a common prefix, key lengths are just below, at and above the length from which keys are
    stored by digest.
    """
    random, model = Random(seed), {}

    def new_key():
        if not common:
            return random.randbytes(1)
        return bytes(random.choices(b"\0\xc0") + [1] * common + random.choices(b"\0\xff", k=random.randrange(4)))

    for _ in range(8):
        step, saved = (call := steps.new_call()).unit, (0, dict(model))
        for _ in range(25 if common else 250):
            key, chance = new_key(), random.random()
            model[key] = random.choice([None] * (1 + 4 * seed) + [random.randbytes(2)])
            step.put(key, model[key])
            if chance < 0.1:
                saved = step.savepoint(), dict(model)
            elif chance < 0.13:
                step.roll_back(saved[0])
                model = dict(saved[1])
            elif chance < 0.5:
                end, reverse, limit = new_key(), random.random() < 0.5, random.choice([None, 1, 3, 20])
                if not common:
                    key, end = bytes([key[0] & 0xC0]), bytes([end[0] | 0x3F])  # so that the same bounds recur
                rows = sorted((row for row in model.items() if row[1] and key <= row[0] < end), reverse=reverse)
                assert step.scan(key, end, reverse=reverse, limit=limit) == rows[:limit]
                assert list(step.walk(key, end, reverse=reverse)) == rows
        call.write_to(steps.db)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(3))
def test_ranks_are_those_of_a_sorted_list_in_a_deep_tree(steps, seed):
    random, model = Random(seed), []
    entry = Entry(b"k", layout.SET, b"rows")
    for turn in range(301):
        call, at = steps.new_call(), random.randint(0, len(model))
        removed = model if turn % 100 == 0 else model[at : at + random.choice([0, 1, 2, 12])]
        drawn = {bytes(random.choices(b"\0a\xff", k=random.randrange(8))) for _ in range(12 * (turn < 300))}
        ranked = Ranked(call, entry)
        ranked.run_max = ranked.children_max = 3
        ranked.change(added=drawn - (set(model) - set(removed)), removed=removed)
        ranked.check()
        call.write_to(steps.db)
        model = sorted(set(model) - set(removed) | drawn)
        ranked = Ranked(steps.new_call(), entry)
        assert ranked.slice(at, min(at + 9, len(model))) == model[at : at + 9]
        assert all(ranked.rank(item) == bisect_left(model, item) for item in [*drawn, *removed])
    assert len(steps.db) == 0


@pytest.mark.parametrize(
    ("nodes", "invariant"),
    [
        ({1: None}, "every child exists"),
        ({1: [[b"c"], [2, 1], []]}, "counts add up"),
        ({1: [[b"b"], [2, 2], []]}, "separators divide"),
        ({1: [[], [2, 2], []]}, "one separator between"),
        ({1: [[b"c", b"x"], [2, 2, 0], []]}, "empty child"),
        ({1: [[], [4], []]}, "full run"),
        ({1: [[b"b", b"c", b"d"], [1, 1, 1, 1], []]}, "full node"),
        ({1: [[], [4], [1]]}, "one parent"),
        ({1: [[], [4], [5]], 5: [[b"c"], [2, 2], []]}, "future nodes"),
        ({1: [[b"c"], [2, 2], [2, 3]], 2: [[], [2], []], 3: [[], [2], [4]], 4: [[], [2], []]}, "same depth"),
        ({2: [[], [1], []]}, "reachable"),
    ],
)
def test_the_check_notices_a_damaged_tree(steps, nodes, invariant):
    call, entry = steps.new_call(), Entry(b"k", layout.SET, b"rows")
    ranked = Ranked(call, entry)
    ranked.run_max = ranked.children_max = 3
    ranked.change(added=[b"a", b"b", b"c", b"d"])
    entry.fields = [4]  # the number of the newest node
    ranked.check()
    for number, node in nodes.items():
        call.unit.put(b"rowsn" + number.to_bytes(8), node and msgpack.encode(node))
    with pytest.raises(InvariantError, match=invariant):
        ranked.check()


async def test_one_member_never_costs_the_whole_collection(steps):
    database = await filled(steps, 4000)
    for line in ("ZPOPMIN z", "ZPOPMAX z", "XADD x MAXLEN 4000 * a b"):
        steps.rows = 0
        await command(database, *[line] * 400)
        assert steps.rows < 400 * 50, f"{line}, many times in one transaction"
    lines = """ZRANK z 2000; ZCOUNT z 9 3000; ZRANGE z 2000 2009; ZRANGEBYSCORE z 0 inf LIMIT 2000 5; ZINCRBY z 999 7
    ZPOPMAX z; ZRANDMEMBER z; SPOP t; SADD few 1; SINTER t few; SDIFF few t; SSCAN t 0; HGET h 7; HDEL h 7; HRANDFIELD h
    LINDEX l 2000; LREM l -1 3990; LINSERT l AFTER 5 a; LTRIM l 1 -1; LTRIM l 0 9; XRANGE x 2000 + COUNT 2; XPENDING x g
    XADD x MAXLEN 4000 * a b; XACK x g 9-1; XAUTOCLAIM x g bob 0 0 COUNT 2; XGROUP DESTROY x g; EXPIRE z 9; RENAME z y
    DEL y; SET h 1; DBSIZE; KEYS *; FLUSHALL"""
    for line in lines.replace("\n", ";").split(";"):
        steps.rows = 0
        await command(database, line)
        assert steps.rows < 400, line


async def test_a_few_random_fields_of_uneven_names_do_not_cost_the_whole_hash(steps):
    database = steps
    database.state.random.seed(1)
    await command(database, "HSET h version 1 " + " ".join(f"{number} 1" for number in range(10_000, 13_000)))
    for _ in range(20):
        steps.rows = 0
        assert len(set(await command(database, "HRANDFIELD h 3"))) == 3
        assert steps.rows < 1000


async def test_a_group_does_not_seek_the_first_message_for_each_that_it_reads(steps):
    database = await filled(steps, 200)
    await command(database, "XGROUP CREATE x late 50")
    steps.rows = 0
    assert len((await command(database, "XREADGROUP GROUP late ann COUNT 100 STREAMS x >"))[0][1]) == 100
    assert steps.rows < 400


@pytest.mark.parametrize("line", ["SINTERCARD 2 t t", "ZINTERCARD 2 z t", "ZINTERCARD 2 t z"])
async def test_counting_an_intersection_stops_at_its_limit(steps, line):
    database = await filled(steps, 500)
    assert [await command(database, f"{line} LIMIT {limit}") for limit in (0, 300, 501)] == [500, 300, 500]
    steps.rows = 0
    assert await command(database, f"{line} LIMIT 1") == 1
    assert steps.rows < 400
    await command(database, "ZREMRANGEBYRANK z 0 99", "SREM t " + " ".join(map(str, range(100, 200))))
    assert [await command(database, f"{line} LIMIT {limit}") for limit in (7, 300)] == [7, 300]
    assert await command(database, "ZINTERCARD 2 z t LIMIT 301") == 300


@pytest.mark.parametrize("size", [3, 1100])
@pytest.mark.parametrize("lines", [["DEL {}"], ["EXPIRE {} 9"], ["SET a 1", "RENAME a {}", "DEL {}"], ["FLUSHDB"]])
async def test_no_row_stays_of_what_is_gone(steps, size, lines):
    database = await filled(steps, size)
    steps.db.put(layout.CURSORS + layout.u64(steps.now_ms // HOUR_MS << 32 | 1), b"a cursor of 0.5.0")
    await command(database, *(line.format(key) for key in "tlhzxs" for line in lines))
    sweeper = Sweeper(database)
    for job in (sweeper.remove_expired, sweeper.empty_trash):
        steps.now_ms += HOUR_MS
        while await job():
            pass
    assert set(steps.db) <= {layout.CATALOG, Space(0).counters + b"\0"}
    assert await command(database, "DBSIZE") == 0


async def test_random_choices_reach_every_member(steps):
    database = await filled(steps, 200)
    assert sorted([int(await command(database, "SPOP t")) for _ in range(200)]) == list(range(200))
    await command(database, "FLUSHDB", *(f"SET {number} 1" for number in range(40)))
    assert len({await command(database, "RANDOMKEY") for _ in range(1500)}) == 40


async def test_the_compiled_commands_keep_the_counts_and_the_index_of_expiries(steps):
    database, session, random = DirectoryDatabase(steps.db), Session(), Random(1)
    session.parser.logged_in = True
    fast_path = Gateway(database, Settings(slow_us=-1)).fast_path
    lines = ["SET {} 1", "SET {} 2 EX 900", "set {} 3 px 800000", "SETEX {} 700 4", "INCR {}", "INCRBY {} -9"]
    session.parser.feed("".join(random.choice(lines).format(random.randrange(50)) + "\n" for _ in range(500)).encode())
    space = database.state.spaces[0]
    while (left := fast_path.serve(session)) is not None:
        assert left is PAUSE
    entries = await database.run(lambda call: list(map(call.find, call.keys())))
    index = {space.expiries + layout.u64(entry.expires_ms) + entry.key for entry in entries if entry.expires_ms}
    assert set(steps.db.scan(prefix=space.expiries, values=False)) == index != set()
    assert await database.run(lambda call: call.counts(space)) == (len(entries), len(index))


@pytest.mark.parametrize("item", ["redis.call('mget', 'k')", "cjson.decode('[[],[]]')", "string.rep(i, 9999)"])
async def test_a_script_that_takes_too_much_memory_fails_and_the_next_one_runs(steps, monkeypatch, item):
    monkeypatch.setattr("nokv.gateways.redis.lua.runtime.MEMORY_BYTES_MAX", 1 << 19)
    database = steps
    await command(database, "SETRANGE k 20000 x")
    script = f"local kept = {{}} for i = 1, 1e6 do redis.call('append', 'k', 'x') kept[i] = {item} end".encode()
    with pytest.raises(CommandError, match="memory"):
        await database.run(lambda call: call.run(b"EVAL", script, b"0"))
    assert await command(database, "EVAL return(7) 0") == 7
    assert await command(database, "STRLEN k") == 20_001


async def test_the_writes_of_several_clients_share_one_sync(tmp_path):
    db = nokv.open(tmp_path)
    server = RedisServer(DirectoryDatabase(db), "127.0.0.1:0", Settings(appendfsync="always"))
    await server.start()
    clients = [await asyncio.open_connection("127.0.0.1", server.settings.port) for _ in range(16)]
    try:
        for reader, writer in clients:
            writer.write(request("SET", "k", "0"))
            await reader.readline()
        syncs, sync = [], server._sync
        server._sync = lambda: syncs.append(sync())  # counts the real ones
        for _, writer in clients:
            writer.write(request("SET", "k", "1") * 16)
        assert [await reader.readexactly(80) for reader, _ in clients] == [b"+OK\r\n" * 16] * 16
        assert len(syncs) < len(clients) // 2  # It is usually one. An iteration that ends early needs another.
    finally:
        for _, writer in clients:
            writer.close()
        await server.stop()


@pytest.mark.parametrize(("appendfsync", "survivors"), [("always", 2), ("everysec", 0)])
async def test_with_always_an_answered_write_survives_power_loss(appendfsync, survivors):
    files = CrashFiles()
    db = nokv.open("/data", files=files, durability="process")
    server = RedisServer(DirectoryDatabase(db), "127.0.0.1:0", Settings(appendfsync=appendfsync))
    await server.start()
    try:
        with Wire(server.settings.port) as wire:
            assert [await asyncio.to_thread(wire, line) for line in ("RPUSH l a", "SET k 1")] == [1, "+OK"]
            crashed = files.crash_clone()
    finally:
        await server.stop()
    with nokv.open("/data", files=crashed) as db:
        assert await command(DirectoryDatabase(db), "EXISTS k l") == survivors


class FailsOnce:
    """A directory whose next write fails while `failures` is set. It counts the writes that succeed."""

    failures = writes = 0

    def __init__(self, db):
        self._db = db

    def __getattr__(self, name):
        return getattr(self._db, name)

    def write(self, batch):
        if self.failures:
            self.failures -= 1
            raise OSError("the disk has refused the record")
        self._db.write(batch)
        self.writes += 1


@pytest.mark.parametrize("failures", [0, 1])
async def test_the_clients_of_one_iteration_share_a_commit_and_each_request_runs_once(tmp_path, failures):
    server = RedisServer(DirectoryDatabase(disk := FailsOnce(nokv.open(tmp_path))), "127.0.0.1:0", Settings(slow_us=-1))
    await server.start()
    clients = [await asyncio.open_connection("127.0.0.1", server.settings.port) for _ in range(4)]
    try:
        for reader, writer in clients:
            writer.write(request("PING"))
            await reader.readline()
        disk.failures, disk.writes = failures, 0
        for connection in server.clients.values():  # as if all of this had arrived together
            connection.data_received(request("INCR", "n"))
        assert sorted([await reader.readline() for reader, _ in clients]) == [b":%d\r\n" % n for n in range(1, 5)]
        assert disk.writes == (4 if failures else 1)
        disk.failures = failures
        for number, connection in enumerate(server.clients.values(), 1):
            connection.data_received(b"SELECT %d\nINCR n\nPING\nINCR n\nSELECT 0\nGET n\nQUIT\n" % number)
        replies = [(await reader.read()).split() for reader, _ in clients]
        assert replies == [b"+OK :1 +PONG :2 +OK $1 4 +OK".split()] * 4
    finally:
        for _, writer in clients:
            writer.close()
        await server.stop()


@pytest.mark.parametrize(("line", "writes_max"), [("PFADD counter {}", 1), ("SETBIT bits {} 1", 1), ("SET k{} v", 3)])
async def test_requests_that_rewrite_one_large_row_share_a_commit(tmp_path, line, writes_max):
    database = DirectoryDatabase(disk := FailsOnce(nokv.open(tmp_path)))
    await command(database, "PFADD counter " + " ".join(map(str, range(1000, 6000))), "SETBIT bits 100000 1")
    fast_path, client, disk.writes = Gateway(database, Settings(slow_us=-1)).fast_path, Session(), 0
    client.parser.logged_in = True
    client.parser.feed(b"".join(request(*line.format(number).split()) for number in range(150)))
    turns = 1
    while fast_path.serve(client) is PAUSE:  # A turn is limited in time, and ends with a commit.
        turns += 1
    assert len(client.output.take().splitlines()) == 150 and disk.writes < writes_max + turns
    await database.close()


async def test_a_failure_after_a_prefetch_costs_only_its_own_client(tmp_path, monkeypatch):
    def fail(*_):
        raise MemoryError

    server = RedisServer(DirectoryDatabase(nokv.open(tmp_path)), "127.0.0.1:0", Settings())
    await server.start()
    try:
        monkeypatch.setattr(
            "nokv.gateways.redis.server.connection.Connection._dispatch", fail
        )  # no request causes this
        for data, answer in ((request("ECHO", "k") * 16, b""), (request("GET", "k"), b"$-1\r\n")):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.settings.port)
            writer.write(data)
            assert await asyncio.wait_for(reader.read(5), 10) == answer
            writer.close()
    finally:
        await server.stop()


@pytest.mark.parametrize("seed", range(3))
def test_fetched_rows_read_like_the_snapshot_that_they_come_from(seed):
    random, rows = Random(seed), SnapshotRows()
    stored = {b"\xffR" + random.randbytes(1): random.randbytes(1) for _ in range(80)}

    def expected(start, end, reverse, limit):
        return sorted((row for row in stored.items() if start <= row[0] < end), reverse=reverse)[:limit]

    def fetch(keys, scans):
        rows.add_values(keys, list(map(stored.get, keys)))
        for scan in scans:
            rows.add_range(scan, found := expected(*scan), complete=len(found) < scan.limit)

    for turn in range(400):
        rows = rows if turn % 40 else SnapshotRows()
        rows.fetch, first = fetch if seed else None, random.randrange(240)
        start, end = (b"\xffR" + bytes([each]) for each in (first, min(first + random.randint(1, 60), 255)))
        reverse, limit = random.random() < 0.5, random.choice([1, 2, 9])
        while True:
            with contextlib.suppress(RowsMissing):
                found = rows.get(end), rows.scan(start, end, reverse=reverse, limit=limit)
            if not rows.lacks_rows:
                break
            fetch(*rows.take_missing())
        assert found == (stored.get(end), expected(start, end, reverse, limit))


async def test_data_keeps_format_1_until_it_needs_format_2(steps):
    await steps.start()
    await command(
        steps, "HSET h a 1", f"ZADD {'k' * 56_000} 1 {'m' * 56_000}", "HEXPIRE h 9 FIELDS 1 absent", "FLUSHDB"
    )
    assert steps.db[layout.CATALOG][0] == 1
    for lines in ([f"SADD t {'m' * 57_000}"], ["HSET h a 1", "HEXPIRE h 9 FIELDS 1 a"], ["RPUSH l " + "v" * 8_000_001]):
        steps.db[layout.CATALOG] = b"\1" + steps.db[layout.CATALOG][1:]
        await command(steps, *lines)
        await command(steps, "FLUSHDB")
        assert steps.db[layout.CATALOG][0] == 2


async def test_the_parts_of_a_large_value_are_removed_only_after_the_value(steps):
    value, sweeper = "v" * 8_000_001, Sweeper(steps)
    await command(steps, f"HSET h a {value} b {value}")
    await command(steps, "HSET h a short")
    assert await sweeper.remove_unused_parts() and not await sweeper.remove_unused_parts()
    assert await command(steps, "HGET h b") == value.encode()
    await command(steps, "DEL h")
    await sweeper.remove_unused_parts()
    assert set(steps.db) == {layout.CATALOG, Space(0).counters + b"\0"}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("direct", [True, False], ids=["from a scan", "from a list"])
@pytest.mark.parametrize("size", [1, 32, 33, 256, 257, 700])
async def test_ranges_are_whole_across_chunks_and_beside_an_oversized_row(steps, size, direct):
    database = DirectoryDatabase(steps.db) if direct else steps
    members = [f"{number:04}" for number in range(size)]
    await command(database, "ZADD z " + " ".join(f"0 {m}" for m in members), "RPUSH l " + " ".join(members))
    expected = [member.encode() for member in members]
    assert await command(database, "ZRANGE z 0 -1") == await command(database, "LRANGE l 0 -1") == expected
    assert await command(database, "ZRANGE z 0 -1 REV") == expected[::-1]
    member, value = "m" * 60_000, "v" * 8_000_001
    await command(database, f"ZADD z 0 {member} 0 z", f"RPUSH l {value} z")
    assert await command(database, "ZRANGE z 0 -1") == [*expected, member.encode(), b"z"]
    assert await command(database, "LRANGE l 0 -1") == [*expected, value.encode(), b"z"]


async def test_hash_fields_expire_and_leave_no_rows(steps):
    async def after(ms, *lines):
        steps.now_ms += ms
        return await command(steps, *lines)

    await after(0, "HSET h a 1 b 2 c 3 d 4", "HPEXPIRE h 100 FIELDS 3 a b c", "HSET h b 5", "HINCRBY h c 1")
    assert await after(0, "HPEXPIRE h 300 GT FIELDS 4 a b c none") == [1, 0, 1, -2]
    assert await after(0, "HPEXPIRE h 200 LT FIELDS 1 a", "COPY h copy", "HPTTL h FIELDS 3 a b c") == [200, -1, 300]
    assert await after(150, "HLEN h") == 4
    assert await after(100, "HGETALL h") == {b"b": b"5", b"c": b"4", b"d": b"4"}
    payload = await after(0, "RENAME h renamed", "DUMP renamed")
    await steps.run(lambda call: call.run(b"RESTORE", b"restored", b"0", payload))
    for key in ("copy", "renamed", "restored"):
        assert await after(0, f"HDEL {key} d", f"HGETEX {key} PX 9 FIELDS 1 b", f"HPTTL {key} FIELDS 1 c") == [50]
    steps.now_ms += 100
    await Sweeper(steps).remove_expired()
    assert set(steps.db) == {layout.CATALOG, Space(0).counters + b"\0"}


async def test_on_a_cluster_scans_of_a_queue_skip_its_finished_jobs(steps):
    steps.state, ranges, scan = GatewayState(Random(1), has_peers=True), [], steps.scan
    steps.scan = lambda *bounds, **options: ranges.append(bounds) or scan(*bounds, **options)
    await command(steps, "ZADD z 1 done 5 waits 9 cancelled", "XADD x 1 a b", "XADD x 2 a b", "XADD x 3 a b")
    before = set(steps.db)
    await command(steps, "ZPOPMIN z", "ZREM z cancelled", "EXPIRE z 99", "XTRIM x MAXLEN 2", "XDEL x 2")
    finished = before - set(steps.db)
    ranges.clear()
    assert await command(steps, "ZRANGE z 0 -1") == await command(steps, "ZREVRANGEBYSCORE z inf -inf") == [b"waits"]
    assert await command(steps, "XRANGE x - +") == [(b"3-0", [b"a", b"b"])]
    assert not [row for row in finished for start, end in ranges if start <= row < end]
    rows = SnapshotRows()  # a dry run must not ask for the whole range before it has the bounds
    while True:
        reply = Call(steps.state, UnitOfWork(rows, steps.now_ms * 1000)).attempt(
            COMMANDS[b"zrange"], b"ZRANGE z 0 0".split()
        )
        if not rows.lacks_rows:
            break
        keys, scans = rows.take_missing()
        rows.add_values(keys, steps.get_many(keys))
        for wanted in scans:
            rows.add_range(wanted, steps.scan(wanted.start, wanted.end), complete=True)
    assert reply == [b"waits"] and not [row for row in finished for start, end in ranges if start <= row < end]
    older = DirectoryDatabase(steps.db)  # like release 0.2.0, it does not update the bounds
    older.new_call = lambda: Call(older.state, UnitOfWork(steps.db, steps.now_ms * 1000))
    await command(older, "ZADD z 0 urgent")
    assert await command(steps, "ZRANGE z 0 -1") == [b"urgent", b"waits"]


class FullDisk:
    """A directory whose disk is full while `space` holds its reserve."""

    space = None

    def __init__(self, db):
        self._db = db

    def __getattr__(self, name):
        if name in ("put", "write") and self.space is not None and self.space._reserve is not None:
            raise ReadOnly("no space left on device")
        return getattr(self._db, name)


async def test_on_a_full_disk_a_pipeline_can_delete_but_not_add(tmp_path, monkeypatch):
    free = 4 << 20
    monkeypatch.setattr("shutil.disk_usage", lambda _: namedtuple("Usage", "total used free")(1 << 30, 0, free))
    server = RedisServer(DirectoryDatabase(disk := FullDisk(nokv.open(tmp_path))), "127.0.0.1:0", Settings())
    await server.start()
    try:
        with Wire(server.settings.port) as wire:
            assert await asyncio.to_thread(wire, "MSET a 1 b 1") == "+OK"
            await server.space.keep_reserve()
            disk.space, free = server.space, 0
            replies = await asyncio.to_thread(wire.many, "GET a", "SET c 1", "DEL a", "INCR b", "DBSIZE", "FLUSHALL")
            assert [str(reply)[:8] for reply in replies] == ["b'1'", "-MISCONF", "1", "-MISCONF", "1", "+OK"]
            disk.space, free = None, 8 << 20
            await asyncio.to_thread(until, lambda: wire("SET c 1") == "+OK")
    finally:
        await server.stop()


async def test_an_overwritten_string_of_a_few_chunks_leaves_nothing_to_the_sweeper(steps):
    await command(steps, "SET s " + "s" * 400_000)
    await command(steps, "SET s " + "t" * 40_000)
    await command(steps, "SETRANGE s 200000 u", "DEL s")
    assert set(steps.db) == {Space(0).counters + b"\0"}


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("HLEN h", 1),
        ("HGET h 2999", None),
        ("KEYS *", [b"h"]),
        ("EVAL return(redis.call('hset','h',2999,1)) 0", 1),
        ("", 0),
    ],
)
async def test_fields_that_expire_together_are_removed_in_small_steps(tmp_path, line, reply):
    fields, sizes = " ".join(map(str, range(3000))), []
    database, now_ms = DirectoryDatabase(nokv.open(tmp_path)), 1 << 42
    await command(
        database, f"HSET h kept 1 {fields.replace(' ', ' x ')} x", f"HPEXPIREAT h {now_ms} FIELDS 3000 {fields}"
    )
    database.committed = lambda call: sizes.append(len(call.unit.writes))
    with mock.patch("nokv.gateways.redis.server.database.time", SimpleNamespace(time_ns=lambda: (now_ms + 1) * 10**6)):
        if line:
            first, other = submitted(database, line), submitted(database, "SET other 1", "DEL other")
            assert await asyncio.gather(first, other) == [reply, 1]
            assert sizes[0] < 10  # The other key did not wait.
        while await Sweeper(database).remove_expired():
            pass
    assert sum(sizes) > 9000 and max(sizes) < 2000
    await database.close()


async def test_many_deleted_collections_are_dropped_in_small_steps(steps):
    await command(steps, *(f"RPUSH {key} " + "x " * 900 for key in range(30)), "DEL " + " ".join(map(str, range(30))))
    steps.now_ms += 1
    sweeping, sequences = asyncio.create_task(Sweeper(steps).empty_trash()), [steps.db.sequence]
    while not sweeping.done():
        await asyncio.sleep(0)
        sequences.append(steps.db.sequence)
    assert sequences[-1] - sequences[0] > 27_000
    assert max(after - before for before, after in itertools.pairwise(sequences)) < 10_000


LONG_COMMANDS = [
    "KEYS *",
    "SMEMBERS set",
    "LRANGE list 0 -1",
    "SUNIONSTORE new set set",
    "SINTERSTORE set set",
    "LREM list 0 x",
    "ZUNIONSTORE new 1 set",
    "SORT set BY weight:* STORE new",
    "COPY set new DB 1",
]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("line", LONG_COMMANDS)
@pytest.mark.parametrize(
    ("other", "goes_on"),
    [
        ("SET other 1 EX 100", True),
        ("SCARD set", True),
        ("FLUSHDB", True),
        ("SET weight:7 -1", True),
        ("DEL set list", False),
    ],
)
async def test_other_clients_go_on_beside_a_long_command(monkeypatch, line, other, goes_on):
    """The replies and the data must be those of running the two commands in the order of their replies."""

    async def contents(database):
        lines = "DBSIZE", "LRANGE list 0 9", "SCARD set", "TYPE new", "SORT new BY nosort LIMIT 0 3", "EXISTS new other"
        return [await command(database, each) for each in lines], await database.run(
            lambda call: [call.counts(space) for space in call.spaces]
        )

    def submit(text):
        command, done = resolve(words := text.encode().split()), asyncio.get_running_loop().create_future()
        finish = lambda reply, _db: done.set_result(replies.append((text, reply)))  # noqa: E731
        ours.submit(Job(lambda call: call.run(*words), 0, command.writes, command.keys(words), finish, True))
        return done

    monkeypatch.setattr("nokv.gateways.redis.server.database.LOOP_NS_MAX", 0)
    ours, serial = (DirectoryDatabase(nokv.open("/db", files=CrashFiles())) for _ in range(2))
    numbers, replies = " ".join(map(str, range(2100))), []
    for database in (ours, serial):
        await command(database, f"SADD set {numbers}", f"RPUSH list x {numbers} x")
        if line == "KEYS *":
            await command(database, f"MSET {numbers.replace(' ', ' x ')} x")
    # The only thread is kept busy, because a call that it finishes at once would not suspend its task.
    thread_is_free, executor = threading.Event(), ThreadPoolExecutor(1)
    executor.submit(thread_is_free.wait, 60)
    asyncio.get_running_loop().set_default_executor(executor)
    first = submit(line)
    await asyncio.sleep(0)  # It has its snapshot now.
    second = submit(other)
    await asyncio.sleep(0)  # It runs now, unless it has to wait for the long command.
    thread_is_free.set()
    await asyncio.gather(second, first)
    is_read = not resolve(line.encode().split()).writes
    assert replies[0][0] == (other if goes_on or is_read else line)
    for text, reply in reversed(replies) if is_read else replies:
        assert await command(serial, text) == reply
    assert await contents(ours) == await contents(serial)
    for database in (ours, serial):
        await database.close()


NUMBERED_LINES = """
    XADD x {}-{} a b, XADD x {}-* a b, XADD x MAXLEN ~ {} LIMIT {} * a b, XADD x MINID {} * a b,
    XTRIM x MINID ~ {} LIMIT {}, XDEL x {}-{}, XSETID x {}-{} ENTRIESADDED {}, XSETID x {} MAXDELETEDID {},
    XGROUP CREATE x new {} ENTRIESREAD {}, XGROUP SETID x g {} ENTRIESREAD {},
    XREADGROUP GROUP g ann COUNT {} STREAMS x {}, XREAD BLOCK {} STREAMS x {}-{}, XRANGE x ({}-{} ({}, XACK x g {}-{},
    XPENDING x g {} {} {}, XCLAIM x g bob {} 1-1 IDLE {}, XCLAIM x g bob 0 1-1 TIME {} RETRYCOUNT {},
    XCLAIM x g bob 0 {} FORCE LASTID {}, XAUTOCLAIM x g bob {} {} COUNT {}, XINFO STREAM x FULL COUNT {},
    SCAN {} COUNT {}, HSCAN h 0 COUNT {}, ZSCAN z {}, SPOP t {}, SRANDMEMBER t {}, HRANDFIELD h {} WITHVALUES,
    ZRANDMEMBER z {}, ZMPOP {} z MIN COUNT {}, BLPOP l {}, ZUNION {} z, LPOS l 1 RANK {}, EXPIRE s {}, PEXPIRE s {},
    EXPIREAT s {}, PEXPIREAT s {}, SET s v EX {}, SET s v PXAT {}, GETEX s PX {}, PSETEX s {} v,
    HPEXPIRE h {} FIELDS {} 1, HEXPIREAT h {} FIELDS 1 1, HSETEX h PX {} FIELDS 1 1 1, BITFIELD s INCRBY i64 {} {},
    BITFIELD s GET u8 #{}, BITPOS s 0 {} {} BIT, MEMORY USAGE z SAMPLES {}, MOVE s {}, COPY s c DB {}, SWAPDB {} {},
    ZADD z {} m, GEOADD g {} {} m, EVAL return {}
"""


async def test_no_integer_overflows_in_compiled_code(steps):
    """An OverflowError would escape from `attempt`, or from the commands that then read what was stored."""

    def attempt_all(call):
        for line in NUMBERED_LINES.split(","):
            for chosen in itertools.product(numbers, repeat=line.count("{}")):
                before = call.savepoint()
                for text in (
                    line.format(*chosen),
                    "XINFO STREAM x FULL",
                    "XADD x * a b",
                    "XPENDING x g - + 9",
                    "TTL s",
                ):
                    try:
                        call.attempt(resolve(words := text.encode().split()), words)
                    except OverflowError:
                        failed.append(line.format(*chosen))
                call.roll_back(before)

    numbers, failed = (1, 2**63 - 1, 2**64 - 1, 2**64, -(2**63)), []
    await (await filled(steps, 3)).run(attempt_all)
    assert not failed
