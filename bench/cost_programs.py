"""The programs whose costs `bench.costs` compares. Each runs in a new process and an empty folder.

They use only public interfaces, because they also run on earlier releases. Only the part inside `measured` counts.
"""

import contextlib
import ctypes
import gc
import itertools
import json
import os
import re
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import nokv
from bench.harness.instructions import InstructionClock, counting

LIBRARY = "SYNC_LIBRARY"  # the preloaded library that reports syncs; without it, the process runs under valgrind
RESULT = "costs.json"
PROGRAMS: dict[str, Callable[[], None]] = {}
NO_TIMER = {"durability": "process"}  # The number of the timer's syncs would depend on the speed of the machine.
rng = Random(0)


def main(name: str) -> None:
    PROGRAMS[name]()


def program(function: Callable[[], None]) -> Callable[[], None]:
    PROGRAMS[function.__name__] = function
    return function


@contextlib.contextmanager
def measured() -> Iterator[None]:
    gc.freeze()  # A full collection would otherwise fall into the measurement by chance.
    costs: dict[str, int] = {}
    with (resources if LIBRARY in os.environ else instructions)(costs):
        yield
    Path(RESULT).write_text(json.dumps(costs))


@contextlib.contextmanager
def instructions(costs: dict[str, int]) -> Iterator[None]:
    with counting():
        clock = InstructionClock()
        before = clock()
        yield
        costs["instructions"] = int(clock() - before)


@contextlib.contextmanager
def resources(costs: dict[str, int]) -> Iterator[None]:
    def counter(file: str, name: str) -> int:
        return int(re.search(rf"\n{name}:\s*(\d+)", Path("/proc/self", file).read_text())[1])

    @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_char_p, ctypes.c_int, ctypes.c_size_t, ctypes.c_size_t)
    def on_sync(*_arguments: object) -> int:
        costs["syncs"] += 1
        return 0

    for file in filter(Path.is_file, Path().rglob("*.wal")):  # A page that is dirty already would not count.
        with contextlib.suppress(FileNotFoundError), file.open("rb") as opened:
            os.fsync(opened.fileno())
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    costs["syncs"], written = 0, counter("io", "write_bytes")
    hook = ctypes.c_void_p.in_dll(ctypes.CDLL(os.environ[LIBRARY]), "on_sync")
    hook.value = ctypes.cast(on_sync, ctypes.c_void_p).value
    try:
        yield
    finally:
        hook.value = None
    costs["bytes written"] = counter("io", "write_bytes") - written
    costs["peak memory"] = counter("status", "VmHWM") << 10


# -- a directory ------------------------------------------------------------------------------------------------------
def pairs(count: int, size: int = 100) -> dict[bytes, bytes]:
    return {b"%012x" % rng.getrandbits(48): rng.randbytes(size // 2).hex().encode() for _ in range(count)}


def fill(count: int = 10_000) -> list[bytes]:
    with nokv.open("db") as db:
        db.put_many(data := pairs(count))
    return list(data)


def put_each(data: dict[bytes, bytes], **options: Any) -> None:
    with measured(), nokv.open("db", **options) as db:
        for key, value in data.items():
            db.put(key, value)


@program
def small_puts() -> None:
    put_each(pairs(30_000), **NO_TIMER)


@program
def large_puts() -> None:
    put_each(pairs(50, 200_000), **NO_TIMER)


@program
def synced_puts() -> None:
    put_each(pairs(100), durability="sync")


@program
def shared_puts() -> None:
    put_each(pairs(1000), shared=True, **NO_TIMER)


@program
def gets() -> None:
    keys = fill()
    with nokv.open("db") as db, measured():
        for key in keys:
            assert db.get(key) and not db.get(key + b"?")


@program
def scans() -> None:
    keys = fill()
    with nokv.open("db", read_only=True) as db, measured():
        assert sum(1 for _ in db.scan()) == len(keys)
        for key in keys[:1000]:
            assert list(db.scan(key, limit=10))


@program
def transactions() -> None:
    keys = fill(2000)
    with nokv.open("db", **NO_TIMER) as db, measured():
        for key in keys:
            with db.transaction() as txn:
                txn.put(key, txn.get(key)[::-1])


@program
def watching() -> None:
    data = pairs(2000)
    with nokv.open("db", **NO_TIMER) as db, measured(), db.watch() as changes:
        for key, value in data.items():
            db.put(key, value)
            assert next(changes).key == key


@program
def compaction() -> None:
    keys = fill()
    with nokv.open("db", **NO_TIMER) as db, measured():
        for key in keys[::2]:
            db.delete(key)
        db.compact()


def brief_jobs(change: Callable[[Any, bytes], object]) -> None:
    keys = fill(30_000)
    with nokv.open("db") as db:
        db.put(b"archive", rng.randbytes(1_000_000))
    with measured():
        for key in keys[:5]:
            with nokv.open("db", **NO_TIMER) as db:
                change(db, key)


@program
def open_put_close() -> None:
    brief_jobs(lambda db, key: db.put(key, b"1"))


@program
def open_delete_close() -> None:
    brief_jobs(lambda db, key: db.delete(key))


# -- records and the cache --------------------------------------------------------------------------------------------
def order(*, as_model: bool = False) -> Any:
    base = import_module("pydantic").BaseModel if as_model else import_module("msgspec").Struct

    class Line(base):
        article: str
        price: float
        count: int = 1

    class Order(base):
        lines: list[Line]

    return Order(lines=[Line(article=f"article-{number}", price=1.5) for number in range(200)])


def open_cache() -> Any:
    """Open a cache whose clock advances by 10 us with each reading, as it does in a loop of calls at full speed.

    A cache records its reads every 20 ms. Under valgrind, that work would otherwise grow with the machine's load. The
    clock begins a day ahead, so that compiled code, which reads the real one, finds no work overdue."""
    time.monotonic = itertools.count(time.monotonic() + 86_400, 10e-6).__next__
    return nokv.Cache("cache", **NO_TIMER)


def store_and_read(mapping: Any, value: object, count: int) -> None:
    mapping["first"] = value
    with measured():
        for key in map(str, range(count)):
            mapping[key] = value
            assert mapping[key] == value


def memoized_hits(argument: object, count: int) -> None:
    with open_cache() as cache:
        function = cache.memoize(name="function")(lambda _: rng.random())
        first = function(argument)
        with measured():
            assert all(function(argument) == first for _ in range(count))


@program
def typed_structs() -> None:
    value = order()
    with nokv.open("db", **NO_TIMER) as db:
        store_and_read(db.typed(key=str, value=type(value)), value, 50)


@program
def cached_dicts() -> None:
    with open_cache() as cache:
        store_and_read(cache, {"user": "ada", "roles": ["reader", "writer"]}, 500)


@program
def cached_structs() -> None:
    with open_cache() as cache:
        store_and_read(cache, order(), 10)


@program
def cached_models() -> None:
    with open_cache() as cache:
        store_and_read(cache, order(as_model=True), 10)


@program
def memoized_numbers() -> None:
    memoized_hits(7, 2000)


@program
def memoized_structs() -> None:
    memoized_hits(order(), 10)


# -- commands ---------------------------------------------------------------------------------------------------------
def command(line: str) -> None:
    from nokv.cli.main import run

    assert run(line.split()) == 0, line


@program
def csv_import() -> None:
    Path("rows.csv").write_text("id,city,total\n" + "".join(f"{number},Oslo,10\n" for number in range(5000)))
    with measured():
        command("import rows.csv --key-column id --db db")


@program
def jsonl_export() -> None:
    fill()
    with measured():
        command("export rows.jsonl --db db")


@program
def backup() -> None:
    fill()
    with measured():
        command("backup create repository --db db")


# -- the Redis server -------------------------------------------------------------------------------------------------
def serve_redis(use: Callable[[Any], None]) -> None:
    """Run the server on this thread, and a client on another. Both count, so the client is a minimal one."""
    from tests.unit.gateways.redis.wire import Wire

    def connect() -> Wire:
        while not has_ended.wait(0.1):
            with contextlib.suppress(ConnectionRefusedError):
                return Wire(port)
        raise ConnectionError("the server has not started")

    def client() -> None:
        with connect() as wire:
            try:
                wire("PING")
                use(wire)
            finally:
                os.kill(os.getpid(), signal.SIGTERM)

    has_ended = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(client)
        try:
            command(f"redis --db db --addr 127.0.0.1:{port}")
        finally:
            has_ended.set()
        running.result()


@program
def redis_commands() -> None:
    def use(wire: Any) -> None:
        with measured():
            for number in range(300):
                wire.many(f"SET {number} 1 EX 999", f"GET {number}", f"HSET hash {number} 1", "RPUSH queue 1")

    serve_redis(use)


@program
def redis_scan() -> None:
    def load(wire: Any) -> None:
        assert wire("MSET", *(word for pair in pairs(4000, 20).items() for word in pair)) == "+OK"

    def scan(wire: Any) -> None:
        with measured():
            cursor = None
            while cursor != b"0":
                cursor, _ = wire("SCAN", cursor or 0, "COUNT", 2)

    serve_redis(load)  # The background work that follows a write would otherwise fall into the measurement by chance.
    serve_redis(scan)
