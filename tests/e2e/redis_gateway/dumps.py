"""Helpers that start a real Redis, fill it with data in every encoding, and read all of that data back."""

import contextlib
import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bench.harness.redis_servers import RealRedis
from tests.unit.gateways.redis.wire import Wire

LATER_MS = 4_000_000_000_123
NUMBERS = [sign * (1 << bits) + by for bits in (0, 3, 7, 12, 15, 23, 31, 63) for sign in (1, -1) for by in (-1, 0)]


@contextlib.contextmanager
def real_redis(folder: Path, *options: str) -> Iterator[tuple[Wire, str]]:
    """Start Redis, and yield a connection and its address. It loads and fully validates `folder`/dump.rdb, if any."""
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed")
    strict = "--sanitize-dump-payload", "yes", "--repl-diskless-sync-delay", "0"
    with RealRedis(folder, *strict, *options) as server, Wire(server.port) as wire:
        yield wire, f"redis://127.0.0.1:{server.port}"


def fill(wire: Wire) -> None:
    rng = random.Random(1)
    texts = [b"", b"007", b"-0", b"\xff\0\r\n", b"a" * 60]
    long = [*(rng.randbytes(size) for size in (64, 126, 300, 4096, 16377, 16379)), b"abc" * 9000]
    requests: list[Any] = [["SET", f"string:{n}", value] for n, value in enumerate([*NUMBERS, *texts, *long])]
    requests += [["SET", b"", b"no name"], ["SET", b"\xff\0", rng.randbytes(1000) * 3300], "PFADD counted a b c"]
    for name, members in {"small": [*NUMBERS, *texts], "long": long, "many": range(2200)}.items():
        scores = ["inf", "-inf", 0.1, -3, 1e300, 1 << 53]
        requests += [["RPUSH", f"list:{name}", *members], ["SADD", f"set:{name}", *members]]
        requests.append(["HSET", f"hash:{name}", *(word for member in members for word in (member, member))])
        requests.append(["ZADD", f"zset:{name}", *(word for each in members for word in (rng.choice(scores), each))])
        for n, member in enumerate(members, 1):
            requests.append(["XADD", f"stream:{name}", f"{n * n}-{-n % 5}", "a", member, *["b", n] * (n % 7 == 0)])
        requests += [f"XGROUP CREATE stream:{name} all 0", f"XGROUP CREATE stream:{name} late $"]
        requests += [f"XREADGROUP GROUP all {who} COUNT 3 STREAMS stream:{name} >" for who in ("ada", "ken")]
        requests += [f"XACK stream:{name} all 1-4", f"XDEL stream:{name} 9-2", f"XCLAIM stream:{name} all ken 0 4-3"]
    requests.append(["RPUSH", "list:long", bytes(16378), "last"])  # versions differ in how they pack this size
    requests += [["SADD", f"integers:{bits}", -(1 << bits), 5] for bits in (8, 24, 48)]
    requests += ["XGROUP CREATE empty g $ MKSTREAM", "XGROUP CREATECONSUMER empty g idle", "XADD cut MAXLEN 0 5-5 a b"]
    requests += ["XADD far 0-1 a b", f"XADD far {2**64 - 1}-{2**64 - 1} a b", "SELECT 15", "SET string:0 elsewhere"]
    requests += ["SELECT 0", *(f"PEXPIREAT {key} {LATER_MS}" for key in ("string:1", "set:small", "list:many", "far"))]
    assert not [reply for reply in wire.many(*requests) if isinstance(reply, str) and reply.startswith("-")]


def contents(wire: Wire, *, of_6_2: bool = False) -> dict[tuple[int, bytes], Any]:
    """Return all data in a form that is the same for every server. Redis 6.2 reports less about streams and expiry."""
    found = {}
    for db in (15, 0):
        wire("SELECT", db)
        for key in wire("KEYS *"):
            expiry = wire("PTTL", key) > 0 if of_6_2 else wire("PEXPIRETIME", key)
            found[db, key] = expiry, _value(wire, key, of_6_2)
    return found


def _value(wire: Wire, key: bytes, of_6_2: bool) -> Any:
    match wire("TYPE", key):
        case "+string":
            return wire("GET", key)
        case "+list":
            return wire("LRANGE", key, 0, -1)
        case "+set":
            return set(wire("SMEMBERS", key))
        case "+hash":
            return _pairs(wire("HGETALL", key))
        case "+zset":
            return [(name, float(score)) for name, score in _pairs(wire("ZRANGE", key, 0, -1, "WITHSCORES")).items()]
    names = b"length last-generated-id entries name last-delivered-id pel-count pending seen-time".split()
    names += [] if of_6_2 else b"max-deleted-entry-id entries-added recorded-first-entry-id entries-read".split()

    def known(flat: list[Any]) -> dict[bytes, Any]:
        fields = _pairs(flat)
        inner = {name: list(map(known, fields[name])) for name in (b"groups", b"consumers") if name in fields}
        return inner | {name: fields[name] for name in names if name in fields}

    return known(wire("XINFO STREAM", key, "FULL", "COUNT", 0))


def _pairs(flat: list[Any]) -> dict[Any, Any]:
    return dict(zip(flat[::2], flat[1::2], strict=True))
