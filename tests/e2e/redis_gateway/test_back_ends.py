"""One suite for a directory and a cluster, plus tests of cluster features. The cluster is a promoted directory."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest
import redis
from redis.cache import CacheConfig

import nokv
from bench.harness.redis_servers import Gateway, RealRedis
from nokv._ext.redis.heads import SPACES, Space
from nokv.cli.main import run
from nokv.gateways.redis.core.table import UNSUPPORTED
from nokv.local.cluster import LocalCluster
from nokv.testing.histories import list_append, read_records
from tests.counts import count, sampled
from tests.e2e.redis_gateway import load
from tests.e2e.redis_gateway.programs import PROGRAMS
from tests.support.waiting import until
from tests.unit.gateways.redis import differential
from tests.unit.gateways.redis.wire import Wire

pytestmark = pytest.mark.e2e
IN_GATE = pytest.mark.long(ci=True)
CLUSTER = pytest.param("cluster", marks=IN_GATE)

BEFORE_PROMOTION = [
    "SELECT 7",
    "SET text hello PXAT 9000000000000",
    "SETRANGE long 100000 end",
    "HSET hash a 1 b 2",
    "RPUSH list a b c",
    "ZADD board " + " ".join(f"{number} p{number}" for number in range(300)),
    "XADD stream 1-1 a b",
    "XGROUP CREATE stream g 0",
    "XREADGROUP GROUP g ann STREAMS stream >",
]


def nokv_command(*words):
    assert run(list(map(str, words))) == 0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("redis")
    data, where = folder / "data", ("--dir", folder / "c")
    with Gateway("--workdir", data) as gateway, Wire(gateway.port) as wire:
        wire.many(*BEFORE_PROMOTION)
        assert gateway.stop() == 0
    nokv_command("migrate", "init", "--workdir", data, "--store", 1, "--region", 1, "--peer", 101)
    nokv_command("cluster", "up", *where, "--seed", data, "--no-tls", "--meta-roots", 1, "--detach")
    local = LocalCluster.load(folder / "c")
    try:
        seed, *others = (store.address for store in local.role("store"))
        targets = [f"--target={number}:{number}01@{address}" for number, address in enumerate(others, 2)]
        nokv_command("migrate", "expand", "--workdir", data, "--addr", seed, "--region", 1, *targets)
        for key in (Space(load.DB).heads + b"m", Space(load.DB).members):
            nokv_command("region", "split", *where, "--key", f"hex:{key.hex()}", "--decode")
        yield local
    finally:
        local.stop_all()


@pytest.fixture(scope="module")
def ports(request, tmp_path_factory):
    """Yield a function that returns the port of a named server, and starts the server on first use."""
    running = {}

    def start(name):
        if name == "directory":
            return Gateway("--workdir", tmp_path_factory.mktemp("redis"))
        if name == "real 8":
            if not (program := os.environ.get("REDIS_8_SERVER")):
                pytest.skip("REDIS_8_SERVER does not name a redis-server of release 8")
            return RealRedis(tmp_path_factory.mktemp("redis"), program=program)
        if name != "real":
            return Gateway("--coordinator", request.getfixturevalue("cluster").coordinator_addresses[0])
        if not shutil.which("redis-server") or b"v=7.0." not in subprocess.check_output(["redis-server", "-v"]):
            pytest.skip("redis-server 7.0 is not installed")
        return RealRedis(tmp_path_factory.mktemp("redis"), "--hz", "500")

    def port(name):
        if name not in running:
            running[name] = stack.enter_context(start(name)).port
        with Wire(running[name]) as wire:
            assert wire("FLUSHDB") == "+OK"
        return running[name]

    with contextlib.ExitStack() as stack:
        yield port


@pytest.fixture(params=["directory", CLUSTER])
def port(request, ports):
    return ports(request.param)


@pytest.fixture(params=["real", "directory", CLUSTER, pytest.param("two gateways", marks=IN_GATE)])
def pair(request, ports):
    """Return two ports that serve the same data. The run on a real Redis validates the test's expectations."""
    return ports(request.param), ports("cluster" if request.param == "two gateways" else request.param)


def blocked(port, clients):
    with Wire(port) as wire:
        until(lambda: b"blocked_clients:%d\r" % clients in wire("INFO clients"))


# -- beside Redis -----------------------------------------------------------------------------------------------------
@pytest.mark.counted
@pytest.mark.parametrize("first_seed", sampled(range(4), 4))
@pytest.mark.parametrize(("name", "commands"), [("directory", 2000), pytest.param("cluster", 150, marks=IN_GATE)])
def test_random_commands_get_the_answers_of_redis(ports, name, commands, first_seed):
    for seed in range(first_seed, count(4, 16, 128), 4):
        other = ports("two gateways") if name == "cluster" else None
        differential.run(ports(name), ports("real"), seed, commands * count(1, 2, 2), other)


@pytest.mark.counted
@pytest.mark.parametrize(("name", "batches"), [("directory", 20), pytest.param("cluster", 2, marks=IN_GATE)])
def test_random_commands_on_expiring_fields_get_the_answers_of_redis_8(ports, name, batches):
    theirs, requests = ports("real 8"), differential.Requests(1, differential.FIELD_EXPIRY_TEMPLATES)
    both = ports(name), ports("two gateways" if name == "cluster" else name)
    with Wire(both[0]) as one, Wire(both[1]) as other, Wire(theirs) as real:
        for turn in range(batches * count(1, 10, 100)):
            differential.compare((one, other)[turn % 2], real, [requests.one() for _ in range(100)])


SCRIPTS = [
    "return {1, 2.9, -2.9, 'a', true, false, {KEYS[1], ARGV[1]}, {ok='fine'}, {err='MY fault'}, nil, 4}",
    "redis.call('set', KEYS[1], 1.5) return redis.call('incr', KEYS[1])",
    "return {redis.call('get', KEYS[1]), redis.pcall('lpop', KEYS[1]), redis.call('get', 'none') == false}",
    "return {pcall(redis.call, 'incr', KEYS[1])}",
    "redis.call('zadd', 'z', 1.5, 'a') return {redis.call('zrange', 'z', 0, -1, 'withscores'), redis.call('ping')}",
    "redis.call('select', 1) return redis.call('exists', 'z')",
    "return {redis.pcall('blpop', 'none', 0), redis.error_reply('x'), redis.status_reply('y'), redis.sha1hex('')}",
    "return {redis.pcall('nosuch'), redis.pcall('get'), redis.pcall('multi'), redis.pcall('get', {}), redis.pcall()}",
    """return cjson.encode(cjson.decode('{"a":[1,2.5,null,"\\\\u00e9/",true,{},1234567890123456]}'))""",
    "return {cmsgpack.pack({1, 'a', {b=-300}}), cmsgpack.unpack(cmsgpack.pack({1, {'\\255'}}, 7))}",
    "return cmsgpack.pack(1.5, 0.1, 1e300, 2^53, 2^63, 1/0, {}, nil, true, {[2]=0.25}, {('a'):rep(16):byte(1, 16)})",
    "local t = {} for i, size in ipairs{31, 32, 255, 256} do t[i] = ('\\255'):rep(size) end return cmsgpack.pack(t)",
    "local ok = {} for i, t in ipairs{{type}, {[true]=1}, {[{}]=1}} do ok[i] = pcall(cjson.encode, t) end return ok",
    "return {bit.band(255, 60), bit.bnot(0), bit.lshift(1, 31), bit.arshift(-8, 1), bit.tohex(255), unpack({1, 2})}",
    "return {{double=1.5}, {map={a=1}}, {set={a=true}}}",
    "return {struct.pack('>dLc0i2!4bi', 1, 1, 'a', -2, 3, 4), struct.size('!bdh')}",
    "return {struct.unpack('Bc0sh', '\\2abc\\0\\254\\255')}",
    "redis.set_repl(redis.REPL_ALL) return {redis.call('info', 'server'):match('redis_mode:(%a+)')}",
    "redis.setresp(3) return {redis.call('zscore', 'z', 'a').double, redis.call('hgetall', 'h'), {big_number='12'}}",
    "return {cmsgpack.unpack_one(cmsgpack.pack(-33, 'b', -129, 65536, -2^31 - 1), 2)}",
    "return cmsgpack.pack(-33, -128, -129, 255, 256, 65536, -2^31, -2^31 - 1, 2^32, {[1]=1, [3]=2})",
    """return cjson.encode{cjson.decode('["\\\\ud83d\\\\ude00\\\\n\\\\u0001", -1e3, {"a":[]}]'), {[2]=1}, {[0]=.1}}""",
    "local t = {} for i, s in ipairs{'{', '[1,]', '{1:2}', '1 2', 'x'} do t[i] = {pcall(cjson.decode, s)} end return t",
    "return {bit.rol(0x80000001, 1), bit.ror(1, 0), bit.bswap(1), bit.tohex(-1, -2), bit.bxor(1, 2, 2^32)}",
    "local s = 'k=v, (a(b)c) THE end' return {{s:find('(%w)=()')}, s:match('%b()'), {s:gsub('%f[%a]%u+', '<%0>')}}",
    "local t = {} for k in ('a,b,,c'):gmatch('[^,]*') do t[#t + 1] = k end return {t, {('abc'):gsub('', '-')}}",
    "return {{('a.b'):find('.', 1, true)}, {('abab'):find('(a.)%1$')}, ('  x '):match('^%s*(.-)%s*$'), ('ab'):rep(3)}",
    "return {('a b'):gsub('%w', function(c) return cjson.encode({(c:gsub('.', {a='1'}))}) end)}",
    "return {pcall(string.find, 'a', '[a')}",
    "leak = 1",
    "redis.call = nil",
    "return os",
    "return python",
    "error('mine')",
    "\nreturn 1 + nil",
    "return (",
]
FIELD_EXPIRY = b"hexpire hpexpire hexpireat hpexpireat httl hpttl hexpiretime hpexpiretime hpersist".split()
FIELD_EXPIRY += [b"hgetdel", b"hgetex", b"hsetex"]
SESSION = """
EXEC; DISCARD; MULTI; MULTI; WATCH a; SET a 1; CLIENT SETNAME me; SELECT 1; PING; EXEC; CLIENT GETNAME; SELECT 0; GET a
MULTI; SET a; EXEC; MULTI; EXEC now; EXEC; WATCH a; SET a 1; MULTI; EXEC; WATCH b; SET b 1; DEL b; MULTI; EXEC
WATCH a; FLUSHDB; MULTI; EXEC; SELECT 16; SELECT x; SWAPDB 0 x; AUTH x; AUTH default x; AUTH ann x; HELLO 4; HELLO 2 x
CLIENT; CLIENT NOSUCH; CLIENT KILL 1.2.3.4:5; CLIENT UNBLOCK 99999; ACL WHOAMI; ACL USERS; CONFIG GET databases
CONFIG SET nosuch 1; CONFIG SET databases 3; COMMAND GETKEYS MSET a 1 b 2; COMMAND GETKEYS ZUNIONSTORE a 2 b c; SCAN x
COMMAND GETKEYS SORT a BY store GET b STORE c; COMMAND GETKEYS GEORADIUS a 1 2 3 m STOREDIST b; RESTORE r 0 x; WAIT 1 1
COMMAND GETKEYS XREADGROUP GROUP streams streams STREAMS a >; COMMAND GETKEYS XREAD STREAMS streams b 0 0
SET n 12; OBJECT ENCODING n; SADD t 10 9; OBJECT ENCODING t; SMEMBERS t; SET a 1 EX 0; EXPIRE n 9223372036854775807
SCRIPT LOAD return; SCRIPT EXISTS x; EVALSHA x 0; EVAL return 1; EVAL_RO redis.call('del','n') 0; SCRIPT FLUSH
UNSUBSCRIBE; SUBSCRIBE a; PSUBSCRIBE b*; SSUBSCRIBE c; PING; GET a; PUBSUB NUMSUB a; UNSUBSCRIBE; RESET; PUBSUB NUMPAT
"""


@pytest.mark.parametrize("protocol", [2, 3])
def test_scripts_and_sessions_get_the_answers_of_redis(port, ports, protocol):
    with Wire(port) as ours, Wire(ports("real")) as theirs:
        ours("HELLO", protocol), theirs("HELLO", protocol)
        session = [line.split() for line in SESSION.strip().replace("\n", ";").split(";")]
        requests = [*(["EVAL", script, "1", "k", "v"] for script in SCRIPTS), *session]
        replies = zip(requests, ours.many(*requests), theirs.many(*requests), strict=True)
        wrong = [f"{words}\n  {our}\n  {their}" for words, our, their in replies if our != their]
        assert not wrong, "\n".join(wrong)


LIBRARY_INPUTS = {  # a call, the pieces of its first argument, and those of its second
    "string.find(a, b)": ("a b ( ) 1", "a b . %a %d [ab] [^a] [a-c] [ ] * + - ? ( ) () ^ $ %1 %b() %f[a] %"),
    "string.gsub(a, b, '%1-%0')": ("a b ( ) 1", "a b . %A [%d] * + - ? ( ) () ^ $ %b()"),
    "cjson.encode(cjson.decode(a))": ('[ [ ] ] { } , : "k": " "a" 1 -2.5e1 null true \\u00e9 \\ud83d \\n', "-"),
    "cmsgpack.pack(cmsgpack.unpack(a))": ("\1 \x91 \x81 \xa1 \xc0 \xc3 \xcc \xd0 \xd1 \xda \xdc \xff \xc1 \0", "-"),
    "struct.unpack(b, a)": ("\1 \0 \xff abc", "b B h H i3 I2 > < !2 x s c2 Bc0 z"),
}


@pytest.mark.counted
@pytest.mark.parametrize("expression", LIBRARY_INPUTS)
def test_the_libraries_of_scripts_treat_random_input_as_redis_does(ports, expression):
    script = f"local a, b = unpack(ARGV) local r = {{pcall(function() return {expression} end)}} return r[1] and r"
    random, pieces = Random(1), [text.encode("latin-1").split(b" ") for text in LIBRARY_INPUTS[expression]]
    with Wire(ports("directory")) as ours, Wire(ports("real")) as theirs:
        for _ in range(count(3, 30, 300)):
            inputs = [[b"".join(random.choices(each, k=random.randrange(6))) for each in pieces] for _ in range(100)]
            requests = [["EVAL", script, 0, *arguments] for arguments in inputs]
            replies = zip(inputs, ours.many(*requests), theirs.many(*requests), strict=True)
            assert not [case for case in replies if case[1] != case[2]]


EXTREME_LINES = """
    ZRANGEBYSCORE z 5 200 LIMIT N N, ZREVRANGEBYSCORE z 200 5 LIMIT N N, ZREVRANGEBYSCORE z 5 200 LIMIT N N,
    ZRANGEBYLEX same [m2 + LIMIT N N, ZREVRANGEBYLEX same + [m2 LIMIT N N, ZRANGE z N N, ZRANGE z N N REV,
    ZRANGESTORE to z 5 200 BYSCORE LIMIT N N, ZINTERCARD 1 z LIMIT N, SINTERCARD 1 t LIMIT N, LRANGE l N N, LINDEX l N,
    LSET l N x, LPOS l 7 RANK 2 COUNT N MAXLEN N, SORT l LIMIT N N, GETRANGE s N N, GETRANGE long N N, BITCOUNT s N N,
    BITCOUNT s N N BIT, BITPOS s 1 N N, GETBIT s N, SETRANGE s N x, BITFIELD s GET u8 N, XRANGE x - + COUNT N,
    XREAD COUNT N STREAMS x 0, XPENDING x g IDLE N - + N, GEOSEARCH z FROMMEMBER m1 BYRADIUS 0 m COUNT N,
    LTRIM l N N, LREM l N 7, LPOP l N, LMPOP 1 l LEFT COUNT N, ZPOPMIN z N, ZREMRANGEBYRANK z N N, XTRIM x MAXLEN N,
    INCRBY n N, DECRBY n N, HINCRBY h f N, SELECT N, SETBIT s N 1
"""


@pytest.mark.long(ci=True)
def test_extreme_integers_get_the_answers_of_redis(ports):
    numbers, different = (2**63 - 1, 2**63 - 100, 2**40, 3, 100 - 2**63), []
    setup = [f"ZADD {key} " + " ".join(f"{n * step} m{n}" for n in range(300)) for key, step in (("z", 1), ("same", 0))]
    setup += [
        "RPUSH l 5 7 6 7 8",
        "SADD t a",
        "MSET s hello n 5",
        "SETRANGE long 40000 x",
        "HSET h f 5",
        "XADD x 1 a b",
    ]
    with Wire(ports("directory")) as ours, Wire(ports("real")) as theirs:
        for line in EXTREME_LINES.split(","):
            for chosen in itertools.product(numbers, repeat=line.split().count("N")):
                left = iter(chosen)
                words = [next(left) if word == "N" else word for word in line.split()]
                replies = [
                    wire.many("SELECT 0", "FLUSHDB", *setup, "XGROUP CREATE x g 0", words)[-1]
                    for wire in (ours, theirs)
                ]
                different += [(words, *replies)] * (replies[0] != replies[1])
    assert not different


@pytest.mark.long(ci=True)
def test_counters_and_places_get_the_answers_of_redis(ports):
    random = Random(3)
    requests = [["PFADD", "p", *range(at, at + size)] for at, size in enumerate([1] * 300 + [6000] + [1, 3000] * 200)]
    requests = [each for request in requests for each in (request, "PFCOUNT p")]
    requests.append(
        ["GEOADD", "g", *(x for n in range(500) for x in (random.uniform(13, 14), random.uniform(52, 53), n))]
    )
    for shape in ("BYRADIUS 20 km", "BYBOX 30 10 km"):
        requests += [
            f"GEOSEARCH g FROMMEMBER {n} {shape} {order} WITHDIST" for n in range(9) for order in ("DESC", "COUNT 5")
        ]
    with Wire(ports("directory")) as ours, Wire(ports("real")) as theirs:
        assert ours.many(*requests) == theirs.many(*requests)
        assert ours("GET p")[16:] == theirs("GET p")[16:]


@pytest.mark.parametrize("size", [0, 1, 5, 1500, 2500])
def test_a_sparse_counter_has_the_bytes_that_it_has_in_redis(ports, size):
    requests = [["PFADD", "p"], *(["PFADD", "p", *range(at, at + 1 + at % 3)] for at in range(size)), ["PFADD", "p"]]
    with Wire(ports("directory")) as ours, Wire(ports("real")) as theirs:
        assert ours.many("DEL p", *requests)[1:] == theirs.many("DEL p", *requests)[1:]
        assert ours("GET p") == theirs("GET p") and ours("STRLEN p") == theirs("STRLEN p")


@pytest.mark.long(ci=True)
def test_a_cluster_drops_the_rows_of_deleted_keys_and_expired_fields(cluster, ports):
    def rows():
        return len(list(db.scan(prefix=SPACES, values=False)))

    with Wire(ports("cluster")) as wire, nokv.connect(cluster.coordinator_addresses[0]) as db:
        before, fields = rows(), range(1500)
        wire.many(*(["SADD", key, *range(300 if key < 2 else 40)] for key in range(100)), ["SET", "s", bytes(600_000)])
        wire("HSET h", *(word for field in fields for word in (field, "x")))
        assert wire("HPEXPIRE h 1 FIELDS 1500", *fields) == [1] * 1500 and wire("DEL s", *range(100)) == 101
        until(lambda: not wire("HLEN h"))
        until(lambda: rows() <= before + 2)  # the counts of two workers


def test_each_command_of_redis_has_its_arity_and_keys_or_is_refused_by_name(ports):
    with Wire(ports("directory")) as ours, Wire(ports("real")) as theirs:
        our, their = (
            {each[0]: (each[1], *each[3:6]) for top in wire("COMMAND") for each in (top, *top[9])}
            for wire in (ours, theirs)
        )
        assert {name for name in their.keys() - our.keys() if b"|" not in name} == UNSUPPORTED
        different = {name for name in our if our[name] != their.get(name) and not name.startswith(b"sentinel")}
        assert different - set(FIELD_EXPIRY) == {
            b"client|setinfo",
            b"spublish",
            b"ssubscribe",
            b"sunsubscribe",
        }  # Channels are not keys.
        for name in UNSUPPORTED:
            assert ours(name.decode()) == f"-ERR unknown command '{name.decode()}': NoKV does not support it"
        assert ours("CLIENT PAUSE 1") == "-ERR unknown subcommand 'PAUSE': NoKV does not support it"


# -- clients ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("program", PROGRAMS)
def test_programs_of_redis_py(port, program, protocol):
    with redis.Redis("127.0.0.1", port, protocol=protocol, decode_responses=True, socket_timeout=90) as client:
        program(client)


@pytest.mark.long(ci=True)
def test_programs_of_ioredis(port):
    if not shutil.which("node") or subprocess.run(["node", "-e", "require.resolve('ioredis')"]).returncode:
        pytest.skip("node does not find ioredis: npm install ioredis, and set NODE_PATH")
    done = subprocess.check_output(["node", Path(__file__).with_name("programs.js"), str(port)], timeout=100)
    assert done.split() == b"sessions rateLimiter leaderboard workQueue lock".split()


def test_blocked_clients_are_served_in_order_and_one_that_left_takes_nothing(pair):
    with contextlib.ExitStack() as stack, Wire(pair[1]) as writer:
        requests = ["BZPOPMIN q 0", "BLPOP q 0", "BLMOVE q moved LEFT LEFT 0", "BLPOP other q 0", "BLPOP moved 0"]
        wires = other_type, gone, mover, second, chained = [stack.enter_context(Wire(pair[0])) for _ in requests]
        for number, (wire, words) in enumerate(zip(wires, requests, strict=True), 1):
            wire.send(words, "PING")
            blocked(pair[0], number)
        gone.close()
        blocked(pair[0], 4)
        assert writer("RPUSH q a b") == 2
        assert [mover.read(), second.read(), chained.read()] == [b"a", [b"q", b"b"], [b"moved", b"a"]]
        assert writer("ZADD q 1 z") == 1
        assert [other_type.read(), other_type.read()] == [[b"q", b"z", b"1"], "+PONG"]


def test_blocked_readers_of_a_stream(pair):
    with Wire(pair[0]) as reader, Wire(pair[0]) as member, Wire(pair[1]) as writer:
        writer.many("XADD s 1-0 old 1", "XGROUP CREATE s g $")
        reader.send("XREAD BLOCK 0 STREAMS s $")
        member.send(*["XREADGROUP GROUP g ann BLOCK 0 STREAMS s >"] * 2)
        blocked(pair[0], 2)
        writer("XADD s 2-0 new 1")
        assert reader.read() == member.read() == [[b"s", [[b"2-0", [b"new", b"1"]]]]]
        blocked(pair[0], 1)
        writer("XGROUP DESTROY s g")
        assert member.read() == "-NOGROUP the consumer group this client was blocked on no longer exists"


def test_messages_arrive_in_order_and_are_counted(pair):
    with Wire(pair[0]) as one, Wire(pair[0]) as every, Wire(pair[1]) as writer:
        one("SUBSCRIBE news"), every("PSUBSCRIBE n*")
        assert writer.many("PUBSUB CHANNELS n*", "PUBSUB NUMSUB news") == [[b"news"], [b"news", 1]]
        assert writer.many(*(f"PUBLISH news {number}" for number in range(150))) == [2] * 150
        for wire in (one, every):
            assert [int(wire.read()[-1]) for _ in range(150)] == list(range(150))
        one("UNSUBSCRIBE")
        assert writer("PUBLISH news x") == 1
        every.close()
        until(lambda: writer("PUBLISH news x") == 0)


def test_a_key_that_nobody_reads_expires_with_one_event(pair):
    with Wire(pair[0]) as listener, Wire(pair[1]) as writer:
        listener("CONFIG SET notify-keyspace-events Ex")
        assert writer("CONFIG GET notify-keyspace-events")[1] == b"xE"
        listener("SUBSCRIBE __keyevent@0__:expired")
        writer.many("MULTI", "SADD brief a", "PEXPIRE brief 20", "SET kept 1 PX 20", "PERSIST kept", "EXEC")
        assert listener.read()[-1] == b"brief" and writer.many("DBSIZE", "KEYS *") == [1, [b"kept"]]
        writer("PUBLISH __keyevent@0__:expired end")
        assert listener.read()[-1] == b"end"


def test_watch_sees_a_write_of_the_same_value(pair):
    with Wire(pair[0]) as watcher, Wire(pair[1]) as writer:
        for write in ("SET k 1", "SET k 1", "HSET h a 1", "HSET h a 1"):
            watcher("WATCH k h"), writer(write)
            assert watcher.many("MULTI", "SET out 1", "EXEC", "EXISTS out")[2:] == ["*-1", 0]


@pytest.mark.parametrize("writes", [["SET k 1", "DEL k"], ["SET k 1", "FLUSHDB"], ["SWAPDB 0 9", "SWAPDB 0 9"]])
def test_watch_sees_a_key_that_came_and_went(pair, writes):
    with Wire(pair[0]) as watcher, Wire(pair[1]) as writer:
        writer.many("SELECT 9", "SET k 1", "SELECT 0")
        for others, expected in ((writes, "*-1"), (["SET other 1"], [])):
            watcher("WATCH k"), writer.many(*others)
            assert watcher.many("MULTI", "EXEC")[1] == expected


def test_pipelined_subscriptions_take_effect_at_once_and_before_later_commands(pair):
    rooms = [b"room:%d" % number for number in range(50)]
    with Wire(pair[0]) as listener, Wire(pair[0]) as near, Wire(pair[1]) as far:
        listener("HELLO 3")
        listener.send(*(["SUBSCRIBE", room] for room in rooms[:-1]), "PING", ["SUBSCRIBE", rooms[-1]], "SET ready 1")
        replies = [listener.read()]
        assert near("PUBLISH", rooms[-1], "near") == 1
        until(lambda: far("GET ready") == b"1")
        assert far("PUBLISH", rooms[-1], "far") == 1
        replies += [listener.read() for _ in range(53)]
    confirmations = [(">", b"subscribe", room, number) for number, room in enumerate(rooms, 1)]
    assert replies[:51] == [*confirmations[:-1], "+PONG", confirmations[-1]]
    assert [reply[3] for reply in replies[51:] if reply != "+OK"] == [b"near", b"far"]


def test_messages_and_events_of_both_gateways_arrive_in_the_order_of_their_replies(pair):
    with Wire(pair[0]) as one, Wire(pair[1]) as other, Wire(pair[1]) as listener:
        listener.many("CONFIG SET notify-keyspace-events KA", "SUBSCRIBE __keyspace@0__:k")
        for _ in range(5):
            one("SET k 1"), other("DEL k"), one("PUBLISH __keyspace@0__:k a"), other("PUBLISH __keyspace@0__:k b")
        assert [listener.read()[2] for _ in range(20)] == [b"set", b"del", b"a", b"b"] * 5
        one("CONFIG SET notify-keyspace-events", "")


def test_scripts_and_clients_are_known_everywhere(pair):
    with Wire(pair[0]) as worker, Wire(pair[1]) as admin:
        loaded, _, number = worker.many(["SCRIPT", "LOAD", "return 7"], "CLIENT SETNAME worker", "CLIENT ID")
        evaluated = worker("EVAL", "return redis.sha1hex(ARGV[1])", 0, "return redis.sha1hex(ARGV[1])")
        assert admin("EVALSHA", loaded, 0) == 7 and admin("SCRIPT EXISTS", evaluated) == [1]
        assert worker("SCRIPT FLUSH") == "+OK" and admin("SCRIPT EXISTS", loaded, evaluated) == [0, 0]
        worker.send("BLPOP q 0")
        until(lambda: admin("CLIENT UNBLOCK", number))
        assert worker.read() == "*-1" and b" name=worker " in admin.many("MULTI", "CLIENT LIST", "EXEC")[2][0]
        assert admin("CLIENT ID") != number and admin("CLIENT KILL ID", number) == 1
        assert worker.file.read() == b""


def test_users_hold_at_every_gateway_and_in_transactions_and_scripts(pair):
    def codes(*lines):
        return [str(reply).split()[0] for reply in ann.many(*lines)]

    with Wire(pair[0]) as admin, Wire(pair[1]) as ann:
        assert admin("ACL SETUSER ann on >secret ~* +@read +@transaction +eval -strlen") == "+OK"
        assert codes("AUTH ann wrong", "AUTH ann secret", "GET k") == ["-WRONGPASS", "+OK", "$-1"]
        assert set(codes("SET k 1", "STRLEN k", "FLUSHALL", "CONFIG GET port", "ACL LIST", "SYNC")) == {"-NOPERM"}
        assert codes("MULTI", "SET k 1", "EXEC") == ["+OK", "-NOPERM", "-EXECABORT"]
        assert ann("EVAL return(redis.call('set','k',1)) 0").startswith("-") and admin("EXISTS k") == 0
        admin("ACL SETUSER ann +@write")
        assert codes("EVAL return(redis.call('set','k',1)) 0", "MULTI", "INCR k") == ["+OK", "+OK", "+QUEUED"]
        admin("ACL SETUSER ann resetkeys off")
        assert "NOPERM" in str(answer := ann("EXEC")) or answer.startswith("-EXECABORT")  # Redis fails each command.
        assert codes("GET k", "AUTH ann secret") == ["-NOPERM", "-WRONGPASS"]
        assert admin.many("GET k", "ACL USERS", "ACL DELUSER ann nobody") == [b"1", [b"ann", b"default"], 1]
        with pytest.raises(ConnectionError):
            ann("GET k")


@pytest.mark.long(ci=True)
def test_rules_and_tracking_that_cannot_be_enforced_are_refused(ports):
    with Wire(ports("cluster")) as wire:
        for line in ("bob ~app:*", "bob &news", "bob (+get)", "bob +@all -@dangerous", "bob <none", "default off"):
            assert wire(f"ACL SETUSER {line}").startswith("-ERR")
        assert wire("ACL USERS") == [b"default"]
        assert "needs a directory" in wire.many("HELLO 3", "CLIENT TRACKING ON")[1]


@pytest.mark.parametrize("name", ["real", "directory"])
def test_a_tracking_client_is_told_of_each_kind_of_change(ports, name):
    port, stale = ports(name), (">", b"invalidate", [b"k"])
    with Wire(port) as reader, Wire(port) as writer, Wire(port) as listener:
        reader.many("HELLO 3", "CLIENT TRACKING ON")
        for line in ("SET k 1", "EVAL return(redis.call('incr','k')) 0", "RENAME k other", "SET k 1", "DEL k"):
            reader("GET k")
            writer(line)
            assert reader.read() == stale
        writer.many("SET k 1", "SET k 2")  # The key was not read again.
        assert reader.many("MULTI", "GET k", "SET k 3", "EXEC")[3] == [b"2", "+OK"] and reader.read() == stale
        writer("PEXPIRE k 300")
        assert reader("EVAL return(redis.call('get','k')) 1 k") == "_" or reader.read() == stale
        writer("FLUSHDB")
        assert reader.read() == (">", b"invalidate", "_")
        number = listener.many("CLIENT ID", "SUBSCRIBE __redis__:invalidate")[0]
        assert writer(f"CLIENT TRACKING ON REDIRECT {number} BCAST PREFIX a NOLOOP") == writer("SET a1 1") == "+OK"
        reader("MSET b 1 a2 1")
        assert listener.read() == [b"message", b"__redis__:invalidate", [b"a2"]]
        if name == "directory":  # Redis leaves a client of RESP2 with its stale values.
            listener.close()
            with pytest.raises(ConnectionError):
                writer.read()


def test_the_client_cache_of_redis_py(ports):
    port = ports("directory")
    with redis.Redis("127.0.0.1", port, protocol=3, cache_config=CacheConfig()) as client, Wire(port) as writer:
        for value in (b"1", b"2"):
            writer("SET k", value)
            until(lambda value=value: client.get("k") == value)
            writer("CONFIG RESETSTAT")
            assert client.get("k") == value and b"cmdstat_get" not in writer("INFO commandstats")


def test_time_never_repeats_and_cursors_survive_being_a_lua_number(port):
    count = """local cursor, count = 0, 0
        repeat local page = redis.call('scan', tostring(cursor)) cursor, count = tonumber(page[1]), count + #page[2]
        until cursor == 0 return count"""
    with Wire(port) as wire:
        times = [tuple(map(int, time)) for time in wire.many(*["TIME"] * 50)]
        assert times == sorted(set(times))
        wire("MSET", *range(80))
        assert wire("EVAL", count, 0) == 40


@pytest.mark.long(ci=True)
def test_a_slow_script_holds_up_no_other_write_and_cannot_revive_a_key_that_was_seen_expired(ports):
    """The script extends the key and then waits, by reading the clock, until a reader has had time to see it gone."""
    script = """local extended = redis.call('pexpire', KEYS[1], 600000)
        repeat local now = redis.call('time') until extended == 0 or now[1] * 1e3 + now[2] / 1e3 > tonumber(ARGV[1])
        return extended"""
    with Wire(ports("cluster")) as holder, Wire(ports("cluster")) as reader:
        holder.send(["EVAL", script, 1, "lease", holder.many("SET lease 1 PX 300", "PEXPIRETIME lease")[1] + 300])
        until(lambda: not 0 <= reader("PTTL lease") <= 500)
        exists = reader("EXISTS lease")
        assert holder.read() == exists == reader("EXISTS lease") and holder("PING")
        with Wire(ports("two gateways")) as other:
            assert holder("CONFIG SET lua-time-limit 600000") == "+OK"  # Only the kill may end the next script.
            holder.send(["EVAL", "while true do end", 0])
            until(lambda: b" cmd=eval " in other("CLIENT LIST"))
            until(lambda: reader("SET unrelated 1") == "+OK" and other("SCRIPT KILL") == "+OK")
        assert "killed" in holder.read()
        assert holder("CONFIG SET lua-time-limit 5000") == "+OK"


def test_a_scan_returns_every_key_that_stays(pair):
    with Wire(pair[0]) as one, Wire(pair[1]) as other:
        names = {b"k%d" % number for number in range(200)}
        one.many(*(["SET", name, 1] for name in names), ["SADD", "set", *names])
        for scan, remove in (("SCAN", "DEL"), ("SSCAN set", "SREM set")):
            cursor, found = 0, set()
            while cursor != b"0":
                cursor, page = one(scan, cursor, "MATCH", "k*", "COUNT", 40)
                found.update(page)
                one(remove, "none", *page[::2])
                one, other = other, one
            assert found == names


def test_requests_of_a_client_that_has_stopped_sending_still_run(port):
    with Wire(port) as wire:
        wire.send(*["INCR n"] * 600)
        wire.socket.shutdown(socket.SHUT_WR)
        assert wire.file.read().endswith(b":599\r\n:600\r\n")


def test_names_and_elements_may_be_longer_than_a_row(port):
    name, value = b"n" * 100_000, Random(1).randbytes(8_400_000)
    with Wire(port) as wire:
        assert wire.many(["ZADD", name, 1, name], ["EXPIRE", name, 99], ["HSET", "h", name, value]) == [1, 1, 1]
        assert wire("HGETALL h") == [name, value] and wire("KEYS *") == [b"h", name]
        assert wire("ZPOPMIN", name) == [name, b"1"] and wire("DBSIZE") == 1
        assert wire.many("SETBIT bits 4294967295 1", "STRLEN bits", "BITCOUNT bits -9 -1") == [0, 512 << 20, 1]


# -- crashes and clusters ---------------------------------------------------------------------------------------------
@pytest.mark.counted
@pytest.mark.parametrize("name", ["directory", "cluster"])
@pytest.mark.long(ci=True)
def test_kill_9_of_the_gateway_loses_nothing_and_tears_nothing(request, tmp_path, name):
    options = ["--workdir", tmp_path]
    if name == "cluster":
        options = ["--coordinator", request.getfixturevalue("cluster").coordinator_addresses[0]]
    loads = [load.Load(f"kill{number}") for number in range(count(2, 12, 100))]
    for each in loads:
        with Gateway(*options) as gateway:
            each.run(gateway.port, gateway.kill)
    with Gateway(*options) as gateway:
        for each in loads:
            each.check(gateway.port)


@pytest.mark.long(ci=True)
def test_kill_9_of_each_store_and_of_the_coordinator_loses_nothing_and_tears_nothing(cluster, ports):
    port, writers = ports("cluster"), load.Load("stores")

    def faults():
        for name in ("store-1", "store-2", "store-3", "coordinator-1"):
            cluster.kill(name)
            if name.startswith("store"):
                writers.progress()
            cluster.start(name)
            writers.progress()

    with Wire(ports("two gateways")) as waiter, Wire(port) as wire:
        waiter.send("BLPOP afterwards 0")
        writers.run(port, faults)
        wire("RPUSH afterwards x")
        assert waiter.read() == [b"afterwards", b"x"]
    writers.check(port)


@pytest.mark.long(ci=True)
def test_the_time_spent_waiting_for_the_coordinator_does_not_make_keys_expire_early(cluster, ports):
    coordinator = cluster.get("coordinator-1").pid
    with Wire(ports("cluster")) as wire:
        os.kill(coordinator, signal.SIGSTOP)
        try:
            wire.send(["EVAL", "return redis.call('time')", 0])
            time.sleep(0.5)  # the duration of the fault
        finally:
            os.kill(coordinator, signal.SIGCONT)
        assert list(map(int, wire.read())) <= list(map(int, wire("TIME")))


@IN_GATE
def test_a_promoted_directory_keeps_all_its_types(ports):
    expected = {
        "SELECT 7": "+OK",
        "PEXPIRETIME text": 9000000000000,
        "GETRANGE long -4 -1": b"\0end",
        "HDEL hash a": 1,
        "HGETALL hash": [b"b", b"2"],
        "RPOP list 3": [b"c", b"b", b"a"],
        "ZREM board p0": 1,
        "ZRANK board p200": 199,
        "XACK stream g 1-1": 1,
        "DBSIZE": 5,
    }
    with Wire(ports("cluster")) as wire:
        assert wire.many(*expected) == list(expected.values())


@pytest.mark.long(ci=True)
@pytest.mark.counted
def test_transactions_of_two_gateways_are_strictly_serializable(ports):
    """Each gateway appends to its own list and reads the other's, which snapshot isolation alone would get wrong."""
    both, lists = [ports("cluster"), ports("two gateways")], ["a-skew", "z-skew"]

    def client(process):
        lines, mine, other = [], lists[process % 2], lists[1 - process % 2]
        with Wire(both[process % 2]) as wire:
            wire("SELECT", load.DB)
            for value in range(process, 4 * count(12, 100, 500), 4):
                called = time.monotonic()
                seen, _ = wire.many("MULTI", f"LRANGE {other} 0 -1", f"RPUSH {mine} {value}", "EXEC")[-1]
                steps = [["r", other, list(map(int, seen))], ["append", mine, value]]
                lines.append(json.dumps({"process": process, "call": called, "return": time.monotonic(), "txn": steps}))
        return lines

    with ThreadPoolExecutor(4) as pool:
        history = read_records(line for lines in pool.map(client, range(4)) for line in lines)
    assert list_append.check(history, serializable=True) is None
