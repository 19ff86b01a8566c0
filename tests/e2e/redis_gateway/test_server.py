"""The gateway as a process: its options, login, TLS, and limits on the resources that a client can use."""

import contextlib
import re
import shutil
import urllib.request
from pathlib import Path
from random import Random

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import nokv
from bench.harness.redis_servers import Gateway
from nokv.cli.commands.servers.redis import _target
from nokv.cli.main import run
from nokv.env.platform import LINUX
from nokv.gateways.redis.core.table import COMMANDS, UNSUPPORTED
from nokv.gateways.redis.storage import layout
from tests.counts import sampled
from tests.support.waiting import until
from tests.unit.gateways.redis.wire import Wire, request

pytestmark = pytest.mark.e2e
needs_proc = pytest.mark.skipif(not LINUX, reason="reads /proc")


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    options = "--requirepass", "sesame", "--metrics-addr", "127.0.0.1:0"
    with Gateway("--workdir", tmp_path_factory.mktemp("redis"), *options) as running:
        yield running


def login(gateway):
    wire = Wire(gateway.port)
    assert wire("AUTH sesame") == "+OK"
    return wire


@pytest.fixture
def wire(gateway):
    with login(gateway) as wire:
        assert wire("FLUSHALL") == "+OK"
        until(lambda: clients(wire) == 1)
        yield wire


def clients(wire):
    return wire("CLIENT LIST").count(b"\n")


def test_nothing_runs_before_the_login(gateway):
    with Wire(gateway.port) as wire:
        replies = wire.many("GET k", "SET k 1", "MULTI", "HELLO 3", "AUTH wrong", "AUTH ann sesame", "GET k")
        assert [reply.split()[0] for reply in replies] == ["-NOAUTH"] * 4 + ["-WRONGPASS"] * 2 + ["-NOAUTH"]
        replies = wire.many("HELLO 3 AUTH default sesame", ["ECHO", bytes(20_000)], "RESET", "GET k")
        assert replies[1:] == [bytes(20_000), "+RESET", "-NOAUTH Authentication required."]


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        (b"*11\r\n", b"unauthenticated multibulk length"),
        (b"*1\r\n$16385\r\n", b"unauthenticated bulk length"),
        pytest.param(b"x" * 65537, b"too big inline request", id="endless line"),
        (b"auth 'sesame\n", b"unbalanced quotes in request"),
        (b'auth "ses\\x61me"\n*11\r\n:1\r\n', b"expected '$', got ':'"),
        (b"auth sesame\n*1048577\r\n", b"invalid multibulk length"),
        (b"auth sesame\n*1\r\n$67108865\r\n", b"invalid bulk length"),
    ],
)
def test_a_request_past_a_limit_ends_the_connection(gateway, sent, error):
    with Wire(gateway.port) as wire:
        wire.socket.sendall(sent)
        assert wire.file.read().endswith(b"-ERR Protocol error: %b\r\n" % error)


def test_the_body_of_an_http_request_does_not_run(gateway, wire):
    with login(gateway) as browser, contextlib.suppress(ConnectionError):
        browser.socket.sendall(b"POST / HTTP/1.1\r\n\r\nSET k 1\r\n")
        browser.file.read()
    assert wire("EXISTS k") == 0


@needs_proc
def test_half_sent_requests_and_unread_replies_take_little_memory(gateway, wire):
    wire.many(["SET", "short", bytes(30_000)], ["SET", "long", bytes(300_000)])
    before = gateway.memory_bytes()
    with contextlib.ExitStack() as stack:
        short, long, *halves = [stack.enter_context(login(gateway)) for _ in range(100)]
        for half in halves:
            half.socket.sendall(b"*1000000\r\n$60000000\r\nabc")
        short.send(*["GET short"] * 2000)
        long.send(*["GET long"] * 200)
        until(lambda: len(re.findall(rb"omem=[1-9]", wire("CLIENT LIST"))) == 2)
        for _ in range(1000):  # enough loop iterations to answer everything
            wire("PING")
        assert gateway.memory_bytes() - before < 8 << 20
        assert all(len(short.read()) == 30_000 for _ in range(2000))


def test_a_stranger_or_a_subscriber_that_does_not_read_is_closed(gateway, wire):
    with Wire(gateway.port) as stranger, pytest.raises(ConnectionError):
        for _ in range(2000):
            stranger.socket.sendall(request("x" * 128, "y" * 128) * 200)
    with login(gateway) as subscriber:
        subscriber("SUBSCRIBE news")
        assert 32 <= sum(wire("PUBLISH news", bytes(1 << 20)) for _ in range(60)) < 60


@pytest.mark.parametrize(
    "loop",
    [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local function f() while true do end end xpcall(f, f)",
        "local s = ('x'):rep(1e6) while true do s:upper() end",
        "return ('a'):rep(1e5):find('.-.-.-b')",
        "local s, t = ('x'):rep(1e7), {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
    ],
)
def test_an_endless_script_is_stopped_and_undone(wire, loop):
    wire("CONFIG SET lua-time-limit 20")
    assert "ran longer" in wire("EVAL", f"redis.call('set', 'k', 1) {loop}", 0)
    wire("CONFIG SET lua-time-limit 5000")
    assert wire("EVAL", "return redis.call('exists', 'k')", 0) == 0


def test_a_slow_script_makes_the_server_busy_until_it_is_killed(gateway, wire):
    assert wire("SCRIPT KILL").startswith("-NOTBUSY")
    wire("CONFIG SET lua-time-limit 600000 busy-reply-threshold 1")
    with login(gateway) as scripter:
        scripter.send(["EVAL", "redis.call('set', 'k', 1) while true do end", 0])
        until(lambda: str(wire("EXISTS k")).startswith("-BUSY"))
        with login(gateway) as operator:
            until(lambda: operator("SCRIPT KILL") == "+OK")
        assert "killed" in scripter.read()
    assert wire.many("CONFIG SET lua-time-limit 5000 busy-reply-threshold 5000", "EXISTS k") == ["+OK", 0]


def test_info_client_list_and_the_slow_log_count_what_has_run(wire):
    wire.many("CONFIG RESETSTAT", "SLOWLOG RESET", "CONFIG SET slowlog-log-slower-than 0", "AUTH sesame")
    wire.many(
        "SET k v", "SET old v PXAT 1", "GET k", "GET old", "INCR k", "GET", "CONFIG SET slowlog-log-slower-than -1"
    )
    logged = [entry[3] for entry in wire("SLOWLOG GET -1")]
    assert (
        [b"INCR", b"k"] in logged and [b"AUTH", b"(redacted)"] in logged and b" cmd=client|list " in wire("CLIENT LIST")
    )
    info = dict(line.split(":", 1) for line in wire("INFO all").decode().split() if ":" in line)
    assert [info[name] for name in ("keyspace_hits", "keyspace_misses", "expired_keys")] == ["1"] * 3
    assert re.fullmatch(r"calls=2,usec=\d+,usec_per_call=\S+,rejected_calls=1,failed_calls=0", info["cmdstat_get"])
    assert info["errorstat_ERR"] == "count=2" and 200 < int(info["total_net_input_bytes"]) < 1000


@pytest.mark.parametrize("policy", sampled(["allkeys-lru", "allkeys-lfu", "volatile-ttl", "noeviction"], 3))
def test_maxmemory_evicts_by_the_policy_or_refuses(wire, policy):
    random, limit = Random(1), 4 << 20
    wire.many("CONFIG RESETSTAT", f"CONFIG SET maxmemory {limit} maxmemory-policy {policy}", "SET kept 1")
    try:
        replies = []
        for number in range(400):
            replies += wire.many(["SET", number, random.randbytes(20_000), "EX", 1000], "GET kept")
        until(lambda: int(re.search(rb"used_memory:(\d+)", wire("INFO memory"))[1]) < limit or policy == "noeviction")
        assert set(replies[1::2]) == {b"1"}
        if policy != "noeviction":
            assert set(replies[::2]) == {"+OK"} and 60 < wire("DBSIZE") < 220
            assert b"evicted_keys:0" not in wire("INFO stats")
            return
        until(lambda: wire("SET more 1").startswith("-OOM"))
        assert wire.many("MULTI", "DEL kept", "SET more 1", "EXEC")[3].startswith("-EXECABORT")
        assert wire("DEL", *range(400)) > 180
        until(lambda: wire("SET more 1") == "+OK")
    finally:
        wire("CONFIG SET maxmemory 0")


def test_scripts_reach_nothing_outside_and_fail_cleanly(wire):
    for name in ("io", "debug", "require", "loadstring", "dofile", "getfenv", "newproxy", "package"):
        assert "nonexistent global" in wire("EVAL", f"return {name}", 0)
    assert wire("EVAL", "local _, e = pcall(cjson.decode, '{') return type(e)", 0) == b"string"
    for script in ("\x1bLua", "rawset(_G, 'a', 1)", "local t = {} t[1] = t return t", "local function f() f() end f()"):
        reply = wire("EVAL", script, 0)
        assert reply.startswith("-ERR") and "bug" not in reply


def test_an_operator_sees_limits_and_ends_clients(gateway, wire):
    with login(gateway) as other:
        number = other("CLIENT ID")
        other.send("BLPOP q 0")
        until(lambda: wire("CLIENT UNBLOCK", number, "ERROR"))
        assert other.read().startswith("-UNBLOCKED") and wire("CONFIG SET maxclients 2") == "+OK"
        with Wire(gateway.port) as third:
            assert third.read() == "-ERR max number of clients reached"
        assert wire.many("CONFIG SET maxclients 1000", f"CLIENT KILL ID {number}") == ["+OK", 1]
        until(lambda: clients(wire) == 1)
    wire.many("CONFIG RESETSTAT", "SET k a", "GET k", "INCR k")
    with urllib.request.urlopen(f"http://{gateway.facts['metrics']}/metrics") as page:
        lines = set(page.read().decode().splitlines())
    assert {"nokv_redis_errors_total 1.0", "nokv_redis_commands_per_operation_get_total 1.0"} <= lines
    with redis.Redis("127.0.0.1", gateway.port, password="sesame", client_name="me") as client:
        assert client.client_info()["name"] == "me" and client.acl_getuser("default")["enabled"]
        assert client.command()["get"]["arity"] == 2 and client.lastsave() and client.save()
    assert wire("COMMAND DOCS get")[1][:2] == [b"summary", b"GET key"] and len(wire("COMMAND DOCS")) > 300


@pytest.mark.long(ci=True)
def test_tls_takes_writers_of_its_authority_or_a_password(tmp_path):
    ca = tmp_path / "ca"
    assert run(["cert", "init", str(ca)]) == 0
    for role in ("node", "writer", "reader"):
        assert run(["cert", "issue", str(ca), role, "--host", "127.0.0.1", "--role", role]) == 0

    def ping(role=None, **options):
        if role:
            options |= {"ssl_certfile": ca / role / "tls.crt", "ssl_keyfile": ca / role / "tls.key"}
        options |= {"ssl": True, "ssl_ca_certs": ca / "ca.crt", "retry": Retry(NoBackoff(), 0)}
        with contextlib.suppress(redis.RedisError), redis.Redis("127.0.0.1", gateway.port, **options) as client:
            return client.ping()

    options = "--workdir", tmp_path / "data", "--tls-dir", ca / "node"
    with Gateway(*options) as gateway:
        assert [ping("writer"), ping("reader"), ping()] == [True, None, None]
    with Gateway(*options, "--no-client-certificates", "--requirepass", "sesame") as gateway:
        assert [ping(password="sesame"), ping()] == [True, None]


@pytest.mark.long(ci=True)
def test_what_cannot_be_served_is_refused_with_the_reason(tmp_path, capfd):
    with nokv.open(tmp_path) as db:
        db.put(layout.CATALOG, b"\x03")
    for words, reason in [
        (["--addr", "0.0.0.0:0"], "plain text"),
        (["--raft-config", "file"], "exclude each other"),
        (["--notify-keyspace-events", "Q"], "unknown letter"),
    ]:
        assert run(["redis", "--addr", "127.0.0.1:0", "--workdir", str(tmp_path), *words]) == 2
        assert reason in capfd.readouterr().err
    with pytest.raises(RuntimeError):
        Gateway("--workdir", tmp_path)
    assert "has format 3" in capfd.readouterr().err


def test_when_the_directory_is_removed_writes_are_refused_and_reads_go_on(tmp_path):
    with Gateway("--workdir", tmp_path / "data", "--appendfsync", "always") as gateway:
        with Wire(gateway.port) as wire:
            assert wire("SET k 1") == "+OK"
            shutil.rmtree(tmp_path / "data")
            with pytest.raises(ConnectionError):
                wire("SET lost 1")
        with Wire(gateway.port) as wire:
            *refused, value = wire.many("SET k 2", "RPUSH l a", "GET k")
            assert [reply.split()[0] for reply in refused] == ["-MISCONF"] * 2 and value == b"1"


def test_the_manual_and_the_printed_list_name_every_command(capsys):
    assert run(["redis", "commands"]) == 0
    manual = (
        (Path(__file__).parents[3] / "docs/reference/redis.md")
        .read_text()
        .partition("| group |")[2]
        .partition("\n\n")[0]
    )
    for text, name in ((capsys.readouterr().out, rb"(?m)^  (\S+)"), (manual, rb"[A-Z][A-Z_-]+")):
        listed = [set(map(bytes.lower, re.findall(name, part))) for part in text.encode().split(b"refused")]
        assert listed == [COMMANDS.keys(), UNSUPPORTED]


def test_a_coordinator_on_the_command_line_wins_over_the_topology_file():
    example = str(Path(__file__).parents[3] / "raft_config.example.json")
    assert _target(None, ("127.0.0.1:7",), None, example, "host").coordinators == ["127.0.0.1:7"]
