"""`nokv redis import` and `export`, with the redis-server that is first on the PATH at both ends."""

import gzip
import io
import itertools
import json
import os
import socket
import struct
import subprocess
import threading
from types import SimpleNamespace

import pytest

from bench.harness.redis_servers import Gateway, RealRedis
from nokv._ext.redis.packed import read_listpack
from nokv.cli.main import run
from nokv.errors import NoKVError
from nokv.gateways.redis.rdb import loading
from nokv.gateways.redis.rdb.keys import Key, Totals
from nokv.gateways.redis.rdb.reader import RdbReader
from nokv.gateways.redis.rdb.writer import write_rdb
from nokv.gateways.redis.storage.layout import HASH, LIST, STREAM, STRING
from nokv.local.cluster import LocalCluster
from tests.e2e.redis_gateway.dumps import LATER_MS, contents, fill, real_redis
from tests.fuzz.rdb_parser import ENCODED, PACKED, parse, written
from tests.support.umask import umask_of
from tests.unit.gateways.redis.wire import Wire

DATA = "--workdir", "data"


@pytest.fixture
def nokv(capsys, tmp_path, monkeypatch):
    """Runs a command in an empty folder, and returns all that it has printed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin", io.StringIO())

    def command(*words, code=0):
        ended = run(list(map(str, words)))
        said = "".join(capsys.readouterr())
        assert ended == code, said
        return said

    return command


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    folder = tmp_path_factory.mktemp("source")
    with real_redis(folder) as (wire, url):
        fill(wire)
        wire("SAVE")
        is_6_2 = b"redis_version:6." in wire("INFO server")
        yield SimpleNamespace(url=url, dump=folder / "dump.rdb", is_6_2=is_6_2, contents=contents(wire, of_6_2=is_6_2))


def assert_same(wire, source):
    found = contents(wire, of_6_2=source.is_6_2)
    assert found.keys() == source.contents.keys()
    for key, value in source.contents.items():
        assert found[key] == value, key


def stored(nokv):
    nokv("redis", "export", "stored.rdb", "--force", *DATA)
    with open("stored.rdb", "rb") as file:
        return {key.name: (list(key.items), key.expires_ms) for key in RdbReader(file.read, "")}


def save(*keys):
    with open("in.rdb", "wb") as file:
        write_rdb(keys, file.write)


@pytest.mark.long(ci=True)
def test_a_dump_goes_in_and_out(nokv, source, tmp_path):
    assert json.loads(nokv("redis", "import", source.dump, *DATA, "--output", "json"))["keys"] == len(source.contents)
    with Gateway(*DATA) as gateway, Wire(gateway.port) as wire:
        assert_same(wire, source)
        assert wire("DBSIZE") == len(source.contents) - 1
        assert "stop the gateway" in nokv("redis", "import", source.dump, *DATA, code=4)
        nokv("redis", "export", "dump.rdb", *DATA)
        subprocess.run(["redis-cli", "-p", str(gateway.port), "--rdb", "cli.rdb"], check=True, timeout=60)
        with Wire(gateway.port) as older:  # it does not know the mark at the end, and gets the size first
            older.send("SYNC")
            sent = older.file.read(int(older.file.readline()[1:]))
        assert sent == (tmp_path / "cli.rdb").read_bytes() == (tmp_path / "dump.rdb").read_bytes()
    if source.is_6_2:
        assert "format of 7.0" in nokv("redis", "export", "--to", source.url, *DATA, code=4)
        return
    with real_redis(tmp_path) as (wire, url):
        assert_same(wire, source)
        assert wire("XREVRANGE stream:long + -") == wire("XRANGE stream:long - +")[::-1]
        assert "--force" in nokv("redis", "export", "--to", url, *DATA, code=4)
        wire.many("FLUSHALL", "SET list:many old")
        nokv("redis", "export", "--to", url, "--force", *DATA)
        assert_same(wire, source)
        wire("CONFIG SET maxmemory 1")
        assert "OOM" in nokv("redis", "export", "--to", url, "--force", *DATA, code=4)


@pytest.mark.long
def test_through_a_cluster(nokv, source, tmp_path):
    nokv("cluster", "up", "--dir", "c", "--meta-roots", 1, "--detach")
    try:
        nokv("redis", "import", "--from", source.url, "--dir", "c")
        with real_redis(tmp_path) as (wire, url):
            nokv("redis", "export", "--to", url, "--dir", "c")
            assert_same(wire, source)
    finally:
        LocalCluster.load(tmp_path / "c").stop_all()


@pytest.mark.parametrize("diskless", ["yes", "no"])
def test_from_a_running_redis_with_a_password(nokv, tmp_path, monkeypatch, diskless):
    options = "--repl-diskless-sync", diskless, "--rdbcompression", "no", "--maxmemory-policy", "allkeys-lfu"
    with real_redis(tmp_path, *options) as (wire, url):
        wire.many(["SET", "a", bytes(500_000)], "CONFIG SET requirepass se/cret", "ACL SETUSER mover on >pw +sync")
        said = nokv("redis", "import", "--from", url.replace("//", "//:mistaken@"), *DATA, code=4)
        assert "REDISCLI_AUTH" in said and "mistaken" not in said
        assert "would import 1 key" in nokv(
            "redis", "import", "--from", url.replace("//", "//mover:pw@"), "--dry-run", *DATA
        )
        assert not (tmp_path / "data").exists()
        monkeypatch.setenv("REDISCLI_AUTH", "se/cret")
        nokv("redis", "import", "--from", url, *DATA)
    assert stored(nokv) == {b"a": ([bytes(500_000)], 0)}


@pytest.mark.parametrize(
    "answer", [b"HTTP/1.1 400 Bad Request\r\n", b"$0\r\n\r\n+OK\r\n+OK\r\n+OK\r\n\n$900\r\nREDIS0010"]
)
def test_a_server_that_is_none_or_breaks_off(nokv, tmp_path, answer):
    def serve():
        with listener.accept()[0] as connection:
            connection.sendall(answer)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(1000):
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=serve)).start()
        nokv("redis", "import", "--from", f"redis://127.0.0.1:{listener.getsockname()[1]}", *DATA, code=5)
        thread.join()
    assert not (tmp_path / "data").exists()


def test_what_cannot_be_stored_is_named(nokv, tmp_path):
    with real_redis(tmp_path, "--databases", "20") as (wire, _):
        library = "#!lua name=l\nredis.register_function('f', function() return 1 end)"
        has_functions = wire("FUNCTION LOAD", library) == b"l"
        wire.many("SET fine 1", ["SADD", "wide", bytes(60_000)], "HSET small a 1", ["HSET", "large", "a", bytes(99)])
        wire.many("SELECT 17", "SET high 1", "SAVE")
    said = nokv("redis", "import", "dump.rdb", *DATA, code=4)
    assert "'high'" in said and ("FUNCTION LOAD" in said) == has_functions
    assert "left out: 1 key with a database above 15" in nokv(
        "redis", "import", "dump.rdb", "--skip-unsupported", *DATA
    )
    assert stored(nokv).keys() == {b"fine", b"wide", b"small", b"large"}


def test_encodings_that_no_redis_of_today_writes():
    found = [(list(key.items), key.name[0]) for key in RdbReader(io.BytesIO(PACKED).read, "")]
    assert found == [(items, code) for code, _, items in ENCODED]
    assert list(parse(PACKED).left_out.values()) == ["the module type AAAAAAAAA", "the type array of Redis 8.8"]


def test_the_size_that_versions_pack_differently(nokv):
    value = bytes(16378)
    for back_length in (b"\0\xff\xff", b"\x7f\xff"):
        packed = struct.pack("<IHBI", 0, 2, 0xF0, len(value)) + value + back_length + b"\7\1\xff"
        assert read_listpack(packed) == [value, b"7"]
    save(Key(0, b"s", STREAM, 0, [(5, [b"a", value]), Totals(5, 0, 1)], 1))
    nokv("redis", "import", "in.rdb", *DATA)
    assert "warning: message 0-5 of 's'" in nokv("redis", "export", "out.rdb", *DATA)


def test_every_cut_and_every_flipped_bit_is_noticed():
    whole = written()
    for at in range(len(whole)):
        for data in [whole[:at], *(whole[:at] + bytes([whole[at] ^ 1 << bit]) + whole[at + 1 :] for bit in range(8))]:
            with pytest.raises(NoKVError):
                parse(data)


BAD_FILES = {
    "checksum is wrong": (written()[:-1] + b"?", 6),
    "is not an RDB file": (b"*2\r\n$6\r\nSELECT\r\n", 2),
    "append-only": (written() + b"*1\r\n", 4),
    "version 99": (b"REDIS0099", 4),
    "gzip": (gzip.compress(written())[:-9], 6),
    "the limit is": (b"REDIS0010\0\x81" + struct.pack(">Q", 1 << 60), 6),
}


@pytest.mark.parametrize("message", BAD_FILES)
def test_a_bad_file_changes_nothing(nokv, tmp_path, message):
    data, code = BAD_FILES[message]
    (tmp_path / "in.rdb").write_bytes(data)
    assert message in nokv("redis", "import", "in.rdb", *DATA, code=code)
    assert not (tmp_path / "data").exists()


def test_an_interrupted_import_leaves_whole_keys(nokv, monkeypatch):
    save(Key(0, b"big", STRING, 1 << 50, [b"old"], 3), Key(0, b"gone", STRING, 5, [b"x"], 1))
    assert "1 key had expired" in nokv("redis", "import", "in.rdb", *DATA)
    members, steps = [b"%d" % n for n in range(5000)], loading.units
    save(Key(0, b"big", LIST, 0, members, 5000))
    assert "--confirm data" in nokv("redis", "import", "in.rdb", *DATA, code=4)

    def interrupted(*arguments):
        yield from itertools.islice(steps(*arguments), 2)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(loading, "units", interrupted)
        assert "can be repeated" in nokv("redis", "import", "in.rdb", "--confirm", "data", *DATA, code=130)
    found = stored(nokv)
    assert found.pop(b"big") == ([b"old"], 1 << 50) and [expiry > 0 for _, expiry in found.values()] == [True]
    nokv("redis", "import", "in.rdb", "--confirm", "data", *DATA)
    assert stored(nokv)[b"big"] == (members, 0)


def test_an_export_fails_only_if_the_receiver_evicts_its_keys(nokv, tmp_path):
    save(*(Key(number // 30, b"%d" % number, STRING, 0, [bytes(100_000)], 100_000) for number in range(60)))
    nokv("redis", "import", "in.rdb", *DATA)
    with real_redis(tmp_path, "--maxmemory", "4mb", "--maxmemory-policy", "allkeys-lru") as (wire, url):
        said = nokv("redis", "export", "--to", url, *DATA, code=4)
        assert "has evicted" in said and "exported 60" not in said
        wire.many("FLUSHALL", "CONFIG SET maxmemory 12mb maxmemory-policy volatile-lru")
        wire.many(*(["SETEX", f"other{number}", 1000, bytes(100_000)] for number in range(60)))
        said = nokv("redis", "export", "--to", url, "--force", *DATA)
        assert "evicted other keys" in said and "exported 60" in said


def import_an_expiring_field(nokv):
    fields = [(b"code", b"1", LATER_MS), (b"user", b"ada")]
    save(Key(0, b"a", STRING, 0, [b"1"], 1), Key(0, b"login", HASH, 0, fields, 2, LATER_MS))
    nokv("redis", "import", "in.rdb", *DATA)


def test_a_receiver_gets_expiring_fields_or_nothing(nokv, tmp_path):
    import_an_expiring_field(nokv)
    with real_redis(tmp_path) as (wire, url):
        supports_them = "unknown command" not in wire("HEXPIRE")
        nokv("redis", "export", "--to", url, *DATA, code=0 if supports_them else 4)
        assert wire("DBSIZE") == (2 if supports_them else 0)


@pytest.mark.long(ci=True)
def test_expiring_fields_go_to_valkey_and_back(nokv, tmp_path):
    if not (program := os.environ.get("VALKEY_9_SERVER")):
        pytest.skip("VALKEY_9_SERVER does not name a valkey-server of release 9")
    import_an_expiring_field(nokv)
    before = stored(nokv)
    with RealRedis(tmp_path, "--repl-diskless-sync-delay", "0", program=program) as valkey, Wire(valkey.port) as wire:
        url = f"redis://127.0.0.1:{valkey.port}"
        nokv("redis", "export", "--to", url, *DATA)
        assert wire("HPEXPIRETIME login FIELDS 2 code user") == [LATER_MS, -1]
        (tmp_path / "data").rename(tmp_path / "old")
        nokv("redis", "import", "--from", url, *DATA)
    assert stored(nokv) == before


def test_an_import_creates_its_directory_as_privately_as_a_gateway(nokv):
    save()
    with umask_of(0o022):
        nokv("redis", "import", "in.rdb", *DATA)
    assert not os.stat("data").st_mode & 0o077
