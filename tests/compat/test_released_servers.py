"""The Redis server and the etcd server read what an earlier release stored, also after a write and a restart.

expected.json holds a fingerprint of the answers that the release itself gave to the same requests.
"""

import base64
import hashlib
import http.client
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

import nokv
from nokv.engine.tools.inspect import table_properties
from nokv.env.files import OsFiles
from nokv.local.cluster import free_ports
from tests.compat.released_directories import CASES, unpack

pytestmark = pytest.mark.e2e


def cases(shape: str) -> pytest.MarkDecorator:
    first, *others = (case for case in CASES if case.values[2]["shape"] == shape)
    in_gate = [pytest.param(*case.values, id=case.id, marks=pytest.mark.long(ci=True)) for case in others]
    return pytest.mark.parametrize(("release", "name", "want"), [first, *in_gate])


@contextmanager
def serving(kind: str, path: Path) -> Iterator[int]:
    (port,) = free_ports(1)
    words = [sys.executable, "-m", "nokv.cli", kind, "--workdir", path, "--addr", f"127.0.0.1:{port}"]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as server:
        try:
            assert any(line.startswith(b"ready") for line in server.stdout)
            yield port
        finally:
            server.terminate()


def fingerprint(things: list[Any]) -> dict[str, Any]:
    return {"things": len(things), "sha256": hashlib.sha256(repr(things).encode()).hexdigest()}


def as_sent(reply: Any) -> Any:
    """Return the reply with its integers as the digits that were sent."""
    if isinstance(reply, list):
        return [as_sent(part) for part in reply]
    return b"%d" % reply if isinstance(reply, int) else reply


@cases("redis")
def test_every_type_and_command_of_redis(release: Path, name: str, want: dict[str, Any], tmp_path: Path) -> None:
    def ask(*words: object) -> Any:
        connection.send_command(*words)
        return as_sent(connection.read_response())

    whole = {
        b"string": lambda key: ask("GET", key),
        b"list": lambda key: ask("LRANGE", key, 0, -1),
        b"set": lambda key: sorted(ask("SMEMBERS", key)),
        b"hash": lambda key: sorted((field, ask("HGET", key, field)) for field in ask("HKEYS", key)),
        b"zset": lambda key: (
            ask("ZRANGE", key, 0, -1, "WITHSCORES"),
            ask("ZRANK", key, "m1500"),
            ask("ZCOUNT", key, 10, 200),
        ),
        b"stream": lambda key: (ask("XRANGE", key, "-", "+"), ask("XPENDING", key, "g")),
    }
    path = unpack(release, name, tmp_path)
    for _ in range(2):
        with serving("redis", path) as port:
            connection = redis.Connection(host="127.0.0.1", port=port, protocol=2, socket_timeout=60)
            things = []
            for database in (3, 0):
                ask("SELECT", database)
                keys = sorted(ask("KEYS", "*"))
                things += [(database, key, ask("PEXPIRETIME", key), whole[ask("TYPE", key)](key)) for key in keys]
                things.append(ask("DBSIZE"))
            assert fingerprint(things) == want["plain"]
            if "format_2" in want:
                things = [
                    ask("HPEXPIRETIME", "fields", "FIELDS", 2, "a", "b"),
                    ask("PFCOUNT", "visitors"),
                    ask("GEODIST", "places", "berlin", "paris", "km"),
                    ask("ZSCORE", "long", b"n" * 70_000),
                ]
                assert fingerprint(things) == want["format_2"]
            assert set(want["commands"]) <= {command.decode() for command in ask("COMMAND", "LIST")}
            assert f"nokv_version:{nokv.__version__}\r\nnokv_formats:redis-v1".encode() in ask("INFO", "server")
            assert (ask("ZADD", "zset", 1, "zz"), ask("ZREM", "zset", "zz")) == (b"1", b"1")
            connection.disconnect()


@pytest.mark.long(ci=True)
@cases("etcd")
def test_the_revisions_and_leases_of_etcd(release: Path, name: str, want: dict[str, Any], tmp_path: Path) -> None:
    def ask(route: str, **request: object) -> Any:
        client.request("POST", f"/v3/{route}", json.dumps(request, default=lambda raw: base64.b64encode(raw).decode()))
        answer = client.getresponse()
        assert answer.status == 200
        return json.load(answer)

    path = unpack(release, name, tmp_path)
    for _ in range(2):
        with serving("etcd", path) as port, closing(http.client.HTTPConnection("127.0.0.1", port, 60)) as client:
            things = [ask("kv/range", key=b"/", range_end=b"0", revision=number)["kvs"] for number in (200, 300, 402)]
            things.append(sorted(ask("lease/timetolive", ID=77, keys=True)["keys"]))
            assert fingerprint(json.loads(json.dumps(things, sort_keys=True))) == want["plain"]
            ask("kv/put", key=b"zz", value=b"1")
            ask("maintenance/defragment")
        assert table_versions(path) == {4}  # the previous release can still open it


def table_versions(path: Path) -> set[int]:
    versions = {table_properties(OsFiles(), str(table))["format_version"] for table in path.glob("*.sst")}
    assert versions
    return versions
