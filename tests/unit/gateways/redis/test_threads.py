"""A command has the same reply and the same effects, whether it runs on the event loop or moves to a thread."""

import asyncio
import contextlib
import threading

import pytest

import nokv
from nokv._ext.redis.unit import LongCommand
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.core.table import every_command
from nokv.gateways.redis.server import database
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.gateways.redis.server.listener import RedisServer
from tests.support.fakes.files import CrashFiles
from tests.unit.gateways.redis import differential
from tests.unit.gateways.redis.wire import Wire


class Threaded(DirectoryDatabase):
    """Takes every command for a long one."""

    def submit(self, job):
        if job.may_run_beside and self.slow_job is None:
            self._leave_loop(job, LongCommand())
        else:
            super().submit(job)


@contextlib.asynccontextmanager
async def serving(kind):
    """Yield the port and the store of a server that has no fast path and no background jobs."""
    settings, db = Settings(), nokv.open("/db", files=CrashFiles())
    server = RedisServer(kind(db), "127.0.0.1:0", settings)
    await server.start()
    await asyncio.sleep(0)
    for task in server._tasks:
        task.cancel()
    server.fast_path = None
    try:
        yield settings.port, db
    finally:
        await server.stop()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", [2, 3])
async def test_replies_events_and_data_are_those_of_the_loop(seed):
    async with serving(Threaded) as (threaded, _), serving(DirectoryDatabase) as (direct, _):
        await asyncio.to_thread(differential.run, threaded, direct, seed, 500)


NUMBERS = " ".join(map(str, range(300)))
FILL = [f"{name} {NUMBERS}" for name in ("HSET h", "SADD t", "ZADD z", "RPUSH l")] + ["SET s 1", "XADD x 1 a b"]


@pytest.mark.long(ci=True)
async def test_no_read_but_a_scan_stores_a_row():
    """Each read is tried with every type of key, and with the shapes of arguments that reach stored data."""

    def compare():
        with Wire(threaded) as ours, Wire(direct) as theirs:
            for wire in (ours, theirs):
                wire.many(*FILL)
            for command in reads:
                lines = [[*command.name.split("|"), *shape.format(key).split()] for key in "htzlsx" for shape in shapes]
                lines = [words for words in lines if command.arity == len(words) or 0 < -command.arity <= len(words)]
                before = our_db.sequence, their_db.sequence
                ours.many(*lines), theirs.many(*lines)
                assert (our_db.sequence, their_db.sequence) == before, command.name

    shapes = ["", "{}", "{} 0", "{} 0 -1", "1 {}", "0 COUNT 1"]
    reads = [command for command in every_command() if command.reads and not command.name.endswith("scan")]
    async with serving(Threaded) as (threaded, our_db), serving(DirectoryDatabase) as (direct, their_db):
        await asyncio.to_thread(compare)


@pytest.mark.parametrize(("scan", "found"), [("SCAN", 6), ("HSCAN h", 300), ("SSCAN t", 300), ("ZSCAN z", 300)])
async def test_a_cursor_from_a_thread_is_valid(scan, found):
    def walk():
        with Wire(port) as wire:
            wire.many(*FILL)
            cursor, items = wire(scan, 0, "COUNT", found // 6)
            while cursor != b"0":
                cursor, more = wire(scan, cursor, "COUNT", found // 6)
                items += more
            return items

    async with serving(Threaded) as (port, _):
        assert len(await asyncio.to_thread(walk)) == found


@pytest.mark.parametrize(
    ("long_read", "meanwhile", "afterwards", "expected"),
    [
        ("XREAD BLOCK 0 STREAMS x $", "XADD x 2 c d", "PING", [[[b"x", [[b"2-0", [b"c", b"d"]]]]], "+PONG"]),
        ("EXISTS s", "FLUSHDB", "EXISTS s", [1, 0]),
    ],
)
async def test_a_long_read_loses_no_change_that_happened_meanwhile(
    monkeypatch, long_read, meanwhile, afterwards, expected
):
    def held_up(job, call):
        if not job.writes and not has_snapshot.is_set():
            has_snapshot.set()
            assert changed.wait(60)
        return run_into_batch(job, call)

    def clients():
        with Wire(port) as reader, Wire(port) as writer:
            writer.many(*FILL)
            reader.send(long_read, afterwards)
            assert has_snapshot.wait(60)
            writer(meanwhile)
            changed.set()
            return [reader.read(), reader.read()]

    has_snapshot, changed, run_into_batch = threading.Event(), threading.Event(), database._run_into_batch
    monkeypatch.setattr(database, "_run_into_batch", held_up)
    async with serving(Threaded) as (port, _):
        assert await asyncio.to_thread(clients) == expected
