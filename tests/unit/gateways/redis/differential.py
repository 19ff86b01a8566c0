"""Sends the same random commands to two servers. Replies, errors, keyspace events and final data must be equal.

A template is a line of words. `a|b` chooses one of them, `[...]` is optional, `{...}` is repeated one to three times,
and a lower-case word is replaced by a random entry of WORDS. Some requests are then damaged to provoke errors.
"""

import contextlib
import re
from random import Random
from typing import Any

from tests.unit.gateways.redis.wire import Wire

TEMPLATES = """
GET s; GET s; SET s value; SET s value [NX|XX] [GET] [EX|PX span] [KEEPTTL]; SET s value PXAT|EXAT moment; MGET {any}
SET s value EX|PX span
SETNX|GETSET|APPEND s value; SETEX|PSETEX s span value; GETDEL|STRLEN|INCR|DECR s; GETEX s [EX|PX span] [PERSIST]
GETEX s PXAT moment|1; MSET|MSETNX {s value}; GETRANGE|SUBSTR s index|offset index|offset; SETRANGE s offset value
INCRBY|DECRBY s integer; INCRBYFLOAT s score; GETBIT s bit; SETBIT s bit 0|1; BITCOUNT s [index index [BIT|BYTE]]
BITPOS s 0|1 [index [index [BIT|BYTE]]]; BITOP AND|OR|XOR|NOT s {s}; BITFIELD_RO s {GET width bit}
BITFIELD s {[OVERFLOW WRAP|SAT|FAIL] SET|INCRBY width bit|#1 index|200|-200|70000 [GET width bit]}
DEL|UNLINK|EXISTS|TOUCH {any}; TYPE|PERSIST|TTL|PTTL|EXPIRETIME|PEXPIRETIME any; TTL|PTTL|EXPIRETIME|PEXPIRETIME any
EXPIRE|PEXPIRE any span|span|-1 [NX|XX|GT|LT] [XX|GT]; EXPIREAT|PEXPIREAT any moment|moment|1 [NX|XX|GT|LT]
RENAME|RENAMENX any other; COPY any other [DB 0|1] [REPLACE]; MOVE any 0|1; KEYS glob; DBSIZE; RANDOMKEY
SCAN 0 COUNT 1000 [MATCH glob] [TYPE string|hash|zset]; SELECT 0|0|0|1; OBJECT REFCOUNT LEX; PING [value]; ECHO value
SORT|SORT_RO l|t|z [LIMIT index index] [GET #|s*|h*->a] [DESC] [ALPHA]; SORT l [BY s*|nosort] STORE l
HSET|HMSET h {name value}; HSET h {name value}; HSETNX h name value; HGET|HEXISTS|HSTRLEN h name; HMGET|HDEL h {name}
HLEN|HGETALL|HKEYS|HVALS h; HINCRBY h name integer; HINCRBYFLOAT h name score; HRANDFIELD h [index [WITHVALUES]]
HSCAN h 0 COUNT 9999 [MATCH glob]; SSCAN t 0 COUNT 9999 [MATCH glob]; ZSCAN z 0 COUNT 9999 [MATCH glob]
SADD t {name}; SADD t {name}; SREM|SMISMEMBER t {name}; SISMEMBER t name; SCARD|SMEMBERS t; SMOVE t t name
SINTER|SUNION|SDIFF {t}; SINTERSTORE|SUNIONSTORE|SDIFFSTORE t {t}; SINTERCARD 2 t t [LIMIT count]
SRANDMEMBER t [index]; !SPOP t 0|-1|9999
LPUSH|RPUSH l {name}; LPUSH|RPUSH l {name name}; LPUSHX|RPUSHX l {name}; LPOP|RPOP l [count]; LLEN l; LINDEX l index
LRANGE|LRANGE|LTRIM l index index; LSET|LREM l index name; LINSERT l BEFORE|AFTER name name; RPOPLPUSH l l
LPOS l name [RANK index] [COUNT count] [MAXLEN count]; LMOVE l l end end; LMPOP 2 l l end [COUNT count]
!BLPOP|BRPOP {l} wait; !BLMOVE l l end end wait; !BRPOPLPUSH l l wait; !BLMPOP wait 2 l l end [COUNT count]
ZADD z {score name}; ZADD z {score name}; ZADD z [NX|XX] [GT|LT] [CH] [INCR] score name [score name]; ZCARD z
ZINCRBY z score name; ZREM|ZMSCORE z {name}; ZSCORE|ZRANK|ZREVRANK z name; ZRANDMEMBER z [index [WITHSCORES]]
ZRANGE|ZREVRANGE z index index [REV] [WITHSCORES]; ZRANGE z bound bound BYSCORE [REV] [LIMIT count index] [WITHSCORES]
ZRANGEBYSCORE|ZREVRANGEBYSCORE z bound bound [WITHSCORES] [LIMIT index index]; ZCOUNT|ZREMRANGEBYSCORE z bound bound
ZREMRANGEBYRANK z index index; ZRANGESTORE z z index index [BYSCORE] [REV]; ZPOPMIN|ZPOPMAX z [count]
ZMPOP 2 z z MIN|MAX [COUNT count]; !BZPOPMIN|BZPOPMAX {z} wait; !BZMPOP wait 1 z MIN|MAX [COUNT count]
ZUNION|ZINTER 2 z z|t [WEIGHTS 1|2.5|inf 1|3] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]; ZDIFF 2 z z|t [WITHSCORES]
ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE z 2 z|t z [AGGREGATE MAX]; ZINTERCARD 2 z z|t [LIMIT count]
!ZADD MIXED {0|1|2 name}; ZRANGEBYLEX|ZREVRANGEBYLEX MIXED edge edge [LIMIT count count]; ZLEXCOUNT MIXED edge edge
PFADD counter {name|value}; PFCOUNT {counter}; PFMERGE counter {counter}; !PFCOUNT|PFADD LEX; WAIT 0 index
GEOADD map [NX|XX] [CH] {east north spot}; GEOADD map {east north spot}; GEOPOS|GEOHASH map {spot}
GEODIST map spot spot [unit]; GEORADIUS|GEORADIUS_RO map east north reach unit [WITHDIST] [WITHHASH] [WITHCOORD]
!GEORADIUSBYMEMBER map spot reach unit STORE map; !GEOSEARCH map FROMMEMBER spot BYRADIUS reach unit WITHDIST COUNT 1
GEOSEARCH map FROMLONLAT east north BYBOX reach reach unit [WITHCOORD] [ASC|DESC]
!GEOSEARCHSTORE map map FROMLONLAT east north BYRADIUS reach unit
!ZADD LEX {0 long}; ZADD z {score long}; ZRANK|ZREM z long; SADD|SREM t {long}; HSET h long long; HDEL|HGET h long
RPUSH l long; !SET long 1 EX span; !DEL|TTL|GET long; !ZADD LEX {0 name}
ZRANGEBYLEX|ZREVRANGEBYLEX LEX edge edge [LIMIT count index]; ZRANGE LEX edge edge BYLEX [REV]
ZLEXCOUNT|ZREMRANGEBYLEX LEX edge edge
XADD x next {name value}; XADD x next name value; XADD x [NOMKSTREAM] [MAXLEN [=] 5|9] next|id name value; XLEN x
XRANGE|XREVRANGE x place place [COUNT count]; XDEL x {id}; XTRIM x MAXLEN 0|4|9 [LIMIT 1]; XTRIM x MINID [=] id
XSETID x next|id [ENTRIESADDED 2|900] [MAXDELETEDID id]; XREAD [COUNT count] STREAMS x1 x2|o1 id|$ id|0
!XREAD BLOCK 1 STREAMS x id|$; XGROUP CREATE x group 0|id|$ [MKSTREAM] [ENTRIESREAD count]; XGROUP CREATE x group 0
XGROUP SETID x group 0|id|$ [ENTRIESREAD count]; XGROUP DESTROY x g2; XGROUP CREATECONSUMER|DELCONSUMER x group reader
XREADGROUP GROUP group reader [COUNT count] [NOACK] STREAMS x >|0|id; XREADGROUP GROUP group reader STREAMS x >
XACK x group {id}; XPENDING x group [place place count [reader]]; !XPENDING x group IDLE 0|9999999 - + 9
!XCLAIM x group reader 0|0|9999999 {id} [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]
!XAUTOCLAIM x group reader 0|0|9999999 place [COUNT count] [JUSTID]; XINFO GROUPS x; XINFO CONSUMERS x group
!XTRIM x|FUTURE MAXLEN ~ 5000; XINFO STREAM x [FULL [COUNT count]]; PUBLISH name value; NOSUCH {name}
"""
"""A request that starts with `!` is never damaged, because its reply could then depend on time or chance."""

FIELD_EXPIRY_TEMPLATES = """
!HSET h {name value}; !HSET h {name value}; !HDEL h name; !HINCRBY h name 1; !HGETALL|HLEN|PERSIST h; !COPY h h REPLACE
!HPEXPIREAT h moment|moment|1 [NX|XX|GT|LT] FIELDS 2 name name; !HEXPIREAT h second [NX|XX|GT|LT] FIELDS 1 name
!HEXPIRE|HPEXPIRE h 0 FIELDS 1 name; !HPERSIST|HGETDEL|HEXPIRETIME|HPEXPIRETIME h FIELDS 2 name name; !RENAME h h
!HGETEX h [PXAT moment] FIELDS 2 name name; !HGETEX h PERSIST FIELDS 1 name; !HSETEX h KEEPTTL FIELDS 1 name value
!HSETEX h [FNX|FXX] [PXAT moment] FIELDS 2 name value name value; !HPEXPIRETIME h FIELDS 3 name name name
"""
"""These commands need Redis 8."""

WORDS = {
    "value": ["", "0", "7", "-12", "3.25", "1e3", " 1", "007", "abc", "\xff\x00\r\n", "9223372036854775807", "y" * 70],
    "name": ["a", "b", "c", "ab", "", "1", "2", "10", "\xff"],
    "index": ["0", "0", "1", "2", "3", "7", "150", "-1", "-1", "-2", "-4", "-150"],
    "count": ["0", "1", "1", "2", "3", "20"],
    "integer": ["1", "-1", "40", "9223372036854775807", "-9223372036854775808", "9223372036854775808"],
    "offset": ["0", "1", "5", "9", "16383", "32767", "50000"],
    "bit": ["0", "1", "7", "8", "13", "100", "262140"],
    "width": ["u1", "u8", "i8", "i5", "u13", "i32", "u63", "i64", "u64"],
    "score": ["0", "1", "2", "-1", "1.5", "0.1", "-2.75", "1e20", "inf", "-inf", "0x10"],
    "bound": ["-inf", "+inf", "-inf", "+inf", "(inf", "0", "(0", "1", "(1", "2", "(1.5", "90"],
    "edge": ["-", "+", "-", "+", "[a", "(a", "[b", "(c", "[", "(1"],
    "glob": ["*", "s*", "?1", "[a-h]*", "[^s]?", "*b", "\\a", "a*b*", "[", "1*"],
    "end": ["LEFT", "RIGHT", "left"],
    "wait": ["0.002", "0.002", "0.002", "-1", "soon"],
    "group": ["g1", "g1", "g1", "g2"],
    "reader": ["ann", "bob"],
    "other": ["o1", "o2"],
    "long": ["b" * size + tail for size in (56_040, 56_070) for tail in ("", "a", "z", "zz")],
    "counter": ["COUNTER1", "COUNTER2", "COUNTER3"],
    "map": ["MAP1", "MAP1", "MAP2"],
    "east": ["13.361389", "13.4", "15.087269", "-179.99", "179.5", "-0.12", "181"],
    "north": ["38.115556", "38.2", "37.502669", "-0.01", "60", "86"],
    "spot": ["p", "q", "r", "s", "t"],
    "reach": ["0", "15", "200", "900", "-1"],
    "unit": ["km", "km", "KM", "m", "mi", "ft", "yd"],
}
DAMAGE = ["", "-1", "0", "wrong", "1.5", "nan", "99999999999999999999", "NX", "COUNT", "LIMIT", "WITHSCORES"]
KINDS = "shtlzx"
UNORDERED = {"KEYS", "HKEYS", "HVALS", "SMEMBERS", "SINTER", "SUNION", "SDIFF", "SPOP"}
RANDOM = {"RANDOMKEY", "HRANDFIELD", "SRANDMEMBER", "ZRANDMEMBER"}
CLOCK_TOLERANCE = {"TTL": 30, "EXPIRETIME": 30, "PTTL": 30_000, "PEXPIRETIME": 30_000}
SCRIPTED = ["EVAL", "return redis.pcall(unpack(ARGV))", "0"]
NOT_SCRIPTED = {"PING", "ECHO", "XREAD"}
READ_WHOLE = ["GET {}", "HGETALL {}", "SMEMBERS {}", "LRANGE {} 0 -1", "ZRANGE {} 0 -1 WITHSCORES"]
READ_WHOLE += ["XINFO STREAM {} FULL COUNT 0", "TYPE {}", "PEXPIRETIME {}"]

Words = list[str]


class Requests:
    def __init__(self, seed: int, templates: str = TEMPLATES) -> None:
        self.random = Random(seed)
        self.templates = [template.strip() for template in re.split(r"[;\n]", templates) if template.strip()]
        self.last_id = 1

    def some(self) -> list[Words]:
        random, chance = self.random, self.random.random()
        if chance < 0.03:
            watch = [["WATCH", self.word("any"), self.word("any")], self.one(), self.one()]
            body = [self.one() for _ in range(random.randrange(5))]
            return [*watch, ["MULTI"], *body, [random.choice(["EXEC"] * 5 + ["DISCARD"])]]
        if chance < 0.034:  # collections that are large enough for a tree of counts and for the trash
            name, kind = random.choice([("ZADD", "z"), ("SADD", "t"), ("RPUSH", "l"), ("HSET", "h")])
            return [[name, self.word(kind), *(str(random.randrange(600)) for _ in range(500))]]
        if 0.035 <= chance < 0.037:  # enough to make a counter dense
            return [["PFADD", self.word("counter"), *(str(random.random()) for _ in range(900))]]
        if chance < 0.035:
            return [random.choice([["FLUSHDB"], ["SWAPDB", "0", "1"]])]
        if chance < 0.042:  # the ids that the server chooses depend on no clock once the last one is in the future
            trim = random.choice([[], ["MAXLEN", "~", "5000"]])
            return [["XADD", "FUTURE", "99999999999999-*", "a", "b"], ["XADD", "FUTURE", *trim, "*", "c", "d"]]
        words = self.one()
        return [[*SCRIPTED, *words] if chance > 0.85 and words[0] not in NOT_SCRIPTED else words]

    def one(self) -> Words:
        random = self.random
        template = random.choice(self.templates)
        text = re.sub(r"\{(.*?)\}", lambda found: " ".join([found[1]] * random.randint(1, 3)), template.lstrip("!"))
        while "[" in text:
            text = re.sub(r"\[([^][]*)\]", lambda found: found[1] * (random.random() < 0.5), text)
        words = [self.word(random.choice(word.split("|"))) for word in text.split()]
        if random.random() < 0.12 and template[0] != "!" and "SCAN" not in template:
            at = random.randint(min(2, len(words)), len(words))
            words[at : at + random.randrange(2)] = random.choices(DAMAGE, k=random.randrange(2))
        return words

    def word(self, name: str) -> str:
        random = self.random
        if name == "any" or name in set(KINDS):
            return (random.choice(KINDS + "o") if name == "any" or random.random() < 0.02 else name) + random.choice(
                "12"
            )
        if name in ("span", "moment"):
            return str(random.randrange(10, 10**6) * 10**5 + (name == "moment") * 4 * 10**12)
        if name == "second":
            return self.word("moment")[:-3]
        if name == "next":
            self.last_id += random.random() < 0.5
            return f"{self.last_id}{random.choice(['-*', '-*', '-*', '-1', ''])}"
        if name == "id":
            return f"{max(self.last_id - random.randrange(6), 0)}{random.choice(['', '-0', '-1'])}"
        if name == "place":
            return random.choice(["-", "+", "-", "+", self.word("id"), "(" + self.word("id")])
        return random.choice(WORDS.get(name, [name]))


def _sorted(reply: Any, width: int) -> Any:
    kind, items = (reply[0], reply[1:]) if isinstance(reply, tuple) else ("*", reply)
    return kind, sorted(items[at : at + width] for at in range(0, len(items), width))


def _shape(reply: Any) -> Any:
    if isinstance(reply, list | tuple):
        return [_shape(item) for item in reply]
    return "$" if isinstance(reply, bytes) else reply[0]


def _timeless(reply: Any) -> Any:
    if not isinstance(reply, list | tuple):
        return "a moment" if isinstance(reply, int) and reply > 10**12 else reply
    hidden = (b"idle", b"radix-tree-keys", b"radix-tree-nodes")
    return [None if at and reply[at - 1] in hidden else _timeless(item) for at, item in enumerate(reply)]


def _defined_part(words: Words, reply: Any) -> Any:
    """Remove from a reply what Redis leaves undefined: the order of hash tables, random choices and times."""
    name = words[0]
    if isinstance(reply, str):
        return reply
    if name in UNORDERED or name == "HGETALL":
        return _sorted(reply, 1 + (name == "HGETALL"))
    if name.startswith(("GEORADIUS", "GEOSEARCH")) and isinstance(reply, list):
        return reply[0][1] if "COUNT" in words and reply and len(reply[0]) > 1 else sorted(reply)  # ties have no order
    if name.endswith("SCAN"):
        return reply[0], _sorted(reply[1], 1 + (name[0] in "HZ"))
    if name == "XPENDING" and len(words) > 3:
        return [row[:2] + row[3:] for row in reply]
    return _shape(reply) if name in RANDOM else _timeless(reply) if name == "XINFO" else reply


def same(words: Words, ours: Any, theirs: Any) -> bool:
    words = words[len(SCRIPTED) :] if words[: len(SCRIPTED)] == SCRIPTED else words
    if words[0] in CLOCK_TOLERANCE and type(ours) is type(theirs) is int and min(ours, theirs) > 0:
        is_absolute = words[0] == "PEXPIRETIME" and theirs % 10**5 == ours % 10**3 == 0
        return abs(ours - theirs) <= (0 if is_absolute else CLOCK_TOLERANCE[words[0]])
    return _defined_part(words, ours) == _defined_part(words, theirs)


def compare(ours: Wire, theirs: Wire, requests: list[Words], context: str = "") -> None:
    for wire in (ours, theirs):
        wire.send(*([word.encode("latin-1") for word in words] for words in requests))
    queued: list[Words] = []
    for words in requests:
        cases = [(words, our := ours.read(), their := theirs.read())]
        if their == "+QUEUED":
            queued.append(words)
        elif words == ["MULTI"]:
            queued = []
        elif words == ["EXEC"] and type(our) is type(their) is list:
            cases = list(zip(queued, our, their, strict=True))
        for case in cases:
            assert same(*case), "{}{!s:.300}\n  ours:  {!r:.900}\n  Redis: {!r:.900}".format(context, *case)


def _events(listener: Wire) -> list[Any]:
    return [message[2:] for message in iter(listener.read, [b"pmessage", b"__key*", b"__key", b"end"])]


def run(our_port: int, their_port: int, seed: int, commands: int, other_port: int | None = None) -> None:
    """Compare the two servers on the random commands of one seed.

    Odd seeds use RESP3, and every second pair of seeds also compares keyspace events. Every second batch goes to
    `other_port`, which is a second gateway for the same data.
    """
    requests, context = Requests(seed), f"seed {seed}: "
    with contextlib.ExitStack() as stack:
        ports = our_port, other_port or our_port, their_port, our_port, their_port
        ours, other, theirs, we_hear, they_hear = (stack.enter_context(Wire(port)) for port in ports)
        other("HELLO", 2 + seed % 2)
        for wire, listener in ((ours, we_hear), (theirs, they_hear)):
            wire.many("SELECT 1", "FLUSHDB", "SELECT 0", "FLUSHDB", ["HELLO", 2 + seed % 2])
            assert wire("CONFIG SET notify-keyspace-events", "KEAn" if seed & 2 else "") == "+OK"
            listener("PSUBSCRIBE __key*")
        for _ in range(commands // 50):
            batch = [words for _ in range(50) for words in requests.some()]
            ours, other = other, ours
            compare(ours, theirs, [["SELECT", "0"], *batch, ["PUBLISH", "__key", "end"]], context)
            our, their = _events(we_hear), _events(they_hear)
            at = next((at for at, event in enumerate(our) if [event] != their[at : at + 1]), len(our))
            assert our == their, f"{context}events\n  ours:  {our[at : at + 5]}\n  Redis: {their[at : at + 5]}"
        counts = [re.findall(rb"db[01]:keys=\d+,expires=\d+", wire("INFO keyspace")) for wire in (ours, theirs)]
        assert counts[0] == counts[1], context
        for db in "01":
            reads = [read.format(kind + n).split() for kind in KINDS + "o" for n in "12" for read in READ_WHOLE]
            compare(ours, theirs, [["SELECT", db], ["KEYS", "*"], *reads], context)
        for key in (kind + "1" for kind in KINDS):  # each side must be able to restore the other's DUMP
            if isinstance(our := ours("DUMP", key), bytes):
                assert [
                    ours("RESTORE COPY 0", theirs("DUMP", key), "REPLACE"),
                    theirs("RESTORE COPY 0", our, "REPLACE"),
                ] == ["+OK"] * 2
                compare(ours, theirs, [read.format("COPY").split() for read in READ_WHOLE], context)
        for wire, listener in ((ours, we_hear), (theirs, they_hear)):
            wire("CONFIG SET notify-keyspace-events", "")
            listener("PUNSUBSCRIBE")
