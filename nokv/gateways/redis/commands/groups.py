"""Consumer groups of streams, and XINFO. Pure.

A group remembers the last message that it has delivered. A delivered message is *pending* for its consumer until XACK
releases it, or XCLAIM or XAUTOCLAIM gives it to another consumer. `storage/stream.py` has the rows. A group that a
command has opened is called `readers` here, because `group` is its name or its stored record.
"""

from collections.abc import Sequence
from itertools import islice, takewhile

from nokv._ext.redis.replies import NULL_ARRAY, CommandError
from nokv.gateways.redis.commands.streams import find_group, find_stream
from nokv.gateways.redis.core.arguments import INT_MAX, integer, options, syntax_error
from nokv.gateways.redis.core.call import OK, Call, Reply
from nokv.gateways.redis.core.table import Family, quoted
from nokv.gateways.redis.storage.layout import STREAM
from nokv.gateways.redis.storage.stream import (
    ID_MAX,
    MESSAGE_ID_BYTES,
    UNKNOWN,
    Group,
    OpenGroup,
    Pending,
    Stream,
    parse_bound,
    parse_id,
    show,
    shown,
    try_id,
)

family = Family("stream")

# These are the defaults and limits of Redis.
AUTOCLAIM_COUNT = 100
AUTOCLAIM_COUNT_MAX = INT_MAX // 16
AUTOCLAIM_ATTEMPTS_FACTOR = 10  # XAUTOCLAIM looks at this many pending messages for each one that it may claim.
FULL_INFO_COUNT = 10


@family.writes("XGROUP|CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]")
def create(call: Call, key: bytes, name: bytes, word: bytes, *words: bytes) -> Reply:
    creates, read = _group_options(call, words, {b"MKSTREAM": 0, b"ENTRIESREAD": 1})
    stream = Stream(call, call.open(key, STREAM)) if creates else _stream(call, key)
    if len(words) > 3:
        raise _misused(call)
    delivered = stream.last if word == b"$" else parse_id(word)
    if stream.group(name):
        raise CommandError("BUSYGROUP Consumer Group name already exists")
    OpenGroup(stream, Group(name, stream.new_number(), delivered.to_bytes(MESSAGE_ID_BYTES), read)).save()
    stream.save(b"xgroup-create", quietly=call.find(key) is not None)  # WATCH must notice a new stream.
    return OK


@family.writes("XGROUP|SETID key group id|$ [ENTRIESREAD count]")
def setid(call: Call, key: bytes, name: bytes, word: bytes, *words: bytes) -> Reply:
    _, read = _group_options(call, words, {b"ENTRIESREAD": 1})
    readers = _group(_stream(call, key), name)
    named = {b"$": readers.stream.last, b"-": 0, b"+": ID_MAX}
    readers.delivered = named[word] if word in named else parse_id(word)
    readers.group.read = read
    readers.save()
    call.notify("t", b"xgroup-setid", key)
    return OK


@family.writes("XGROUP|DESTROY key group")
def destroy(call: Call, key: bytes, name: bytes) -> Reply:
    if readers := _stream(call, key).group(name):
        readers.destroy()
        readers.stream.new_number()  # the head changes, which wakes the group's readers at other gateways
        readers.stream.save(b"xgroup-destroy", quietly=True)
    return readers is not None


@family.writes("XGROUP|CREATECONSUMER key group consumer")
def createconsumer(call: Call, key: bytes, group: bytes, name: bytes) -> Reply:
    readers = _group(_stream(call, key), group)
    if readers.consumer(name):
        return 0
    readers.seen(name)
    readers.save()
    return 1


@family.writes("XGROUP|DELCONSUMER key group consumer")
def delconsumer(call: Call, key: bytes, group: bytes, name: bytes) -> Reply:
    readers = _group(_stream(call, key), group)
    if (consumer := readers.consumer(name)) is None:
        return 0
    pending = consumer.pending
    readers.remove_consumer(consumer)
    readers.save()
    call.notify("t", b"xgroup-delconsumer", key)
    return pending


@family.writes("XACK key group id [id ...]")
def xack(call: Call, key: bytes, group: bytes, *words: bytes) -> Reply:
    stream = find_stream(call, key)
    if stream is None or (readers := stream.group(group)) is None:
        return 0
    acknowledged = {id_: pending for id_ in map(parse_id, words) if (pending := readers.pending(id_))}
    for id_, pending in acknowledged.items():
        readers.release(id_, pending)
    if acknowledged:
        readers.save()
    return len(acknowledged)


@family.reads("XPENDING key group [[IDLE milliseconds] start end count [consumer]]")
def xpending(call: Call, key: bytes, group: bytes, *words: bytes) -> Reply:
    if not words:
        return _pending_summary(find_group(call, key, group))
    idle_ms = 0
    # Like Redis, accept three to six words and ignore those that are left over.
    if 3 <= len(words) <= 6 and words[0].upper() == b"IDLE":
        idle_ms, words = integer(words[1]), words[2:]
    if not 3 <= len(words) <= 6:
        raise syntax_error()
    count = integer(words[2])
    first, last = parse_bound(words[0], upper=False), parse_bound(words[1], upper=True)

    readers = find_group(call, key, group)
    consumer = None
    if len(words) > 3 and (consumer := readers.consumer(words[3])) is None:
        return []
    rows = (
        (show(id_), pending.consumer, _idle_ms(call, pending), pending.deliveries)
        for id_, pending in readers.all_pending(first, last, consumer)
        if _idle_ms(call, pending) >= idle_ms
    )
    return list(islice(rows, max(count, 0)))


def _pending_summary(readers: OpenGroup) -> Reply:
    if not readers.group.pending:
        return 0, None, None, NULL_ARRAY  # The reply is the count, the first and the last id, and the consumers.
    first, _ = next(readers.all_pending(0, ID_MAX))
    last, _ = next(readers.all_pending(0, ID_MAX, reverse=True))
    consumers = [(consumer.name, b"%d" % consumer.pending) for consumer in readers.consumers() if consumer.pending]
    return readers.group.pending, show(first), show(last), consumers


@family.writes(
    "XCLAIM key group consumer min-idle id [id ...] [IDLE milliseconds] [TIME unix-milliseconds] [RETRYCOUNT count]"
    " [FORCE] [JUSTID] [LASTID id]"
)
def xclaim(call: Call, key: bytes, group: bytes, consumer: bytes, min_idle: bytes, *words: bytes) -> Reply:
    readers = find_group(call, key, group)
    idle_ms = integer(min_idle, "Invalid min-idle-time argument for XCLAIM")
    ids = [parse_id(word) for word in takewhile(lambda word: try_id(word) is not None, words)]
    given = _claim_options(call, words[len(ids) :])
    delivered_ms = given.get(b"TIME", call.now_ms)
    if not 0 <= delivered_ms <= call.now_ms:  # As in Redis, an impossible time is no error, because clocks differ.
        delivered_ms = call.now_ms
    readers.delivered = max(readers.delivered, given.get(b"LASTID", 0))

    claimed = []
    for id_ in ids:
        old, fields = readers.pending(id_), readers.stream.get(id_)
        if fields is None:  # The message was deleted, so it can no longer be pending.
            if old:
                readers.release(id_, old)
            continue
        may_claim = _idle_ms(call, old) >= idle_ms if old else b"FORCE" in given
        if may_claim:
            deliveries = given.get(b"RETRYCOUNT", -1)
            if deliveries < 0:  # The claim counts as one more delivery, unless it returns only the id.
                deliveries = old.deliveries if old else 1
                if b"JUSTID" not in given:
                    deliveries += 1
            readers.assign(id_, old, Pending(consumer, delivered_ms, deliveries))
            claimed.append((id_, fields))
    readers.save()
    return [show(id_) for id_, _ in claimed] if b"JUSTID" in given else shown(claimed)


def _claim_options(call: Call, words: Sequence[bytes]) -> dict[bytes, int]:
    """Return the options of XCLAIM with their values. A flag has the value 1, and IDLE is also returned as TIME."""
    known = {b"IDLE": 1, b"TIME": 1, b"RETRYCOUNT": 1, b"LASTID": 1, b"FORCE": 0, b"JUSTID": 0}
    given = {}
    for name, values in options(words, known, lambda word: f"ERR Unrecognized XCLAIM option '{quoted(word)}'"):
        if name == b"LASTID":
            given[name] = parse_id(values[0])
        else:
            given[name] = integer(values[0], f"Invalid {name.decode()} option argument for XCLAIM") if values else 1
        if name == b"IDLE":
            given[b"TIME"] = call.now_ms - given[name]
    return given


@family.writes("XAUTOCLAIM key group consumer min-idle start [COUNT count] [JUSTID]")
def xautoclaim(call: Call, key: bytes, group: bytes, consumer: bytes, min_idle: bytes, *words: bytes) -> Reply:
    idle_ms = integer(min_idle, "Invalid min-idle-time argument for XAUTOCLAIM")
    first = parse_bound(words[0], upper=False)
    count, only_ids = AUTOCLAIM_COUNT, False
    for name, values in options(words[1:], {b"COUNT": 1, b"JUSTID": 0}):
        if name == b"COUNT":
            count = integer(values[0], "COUNT must be > 0", low=1, high=AUTOCLAIM_COUNT_MAX)
        else:
            only_ids = True

    readers = find_group(call, key, group)
    claimed: list[Reply] = []
    deleted: list[bytes] = []
    cursor = 0  # where the next call goes on; 0 means that this one has reached the end
    for looked_at, (id_, old) in enumerate(readers.all_pending(first, ID_MAX)):
        if looked_at == count * AUTOCLAIM_ATTEMPTS_FACTOR or len(claimed) + len(deleted) == count:
            cursor = id_
            break
        if (fields := readers.stream.get(id_)) is None:
            readers.release(id_, old)
            deleted.append(show(id_))
        elif _idle_ms(call, old) >= idle_ms:
            deliveries = old.deliveries if only_ids else old.deliveries + 1
            readers.assign(id_, old, Pending(consumer, call.now_ms, deliveries))
            claimed.append(show(id_) if only_ids else (show(id_), fields))
    if claimed or deleted:
        readers.save()
    return show(cursor), claimed, deleted


@family.reads("XINFO|CONSUMERS key group")
def consumers(call: Call, key: bytes, group: bytes) -> Reply:
    return [
        {b"name": consumer.name, b"pending": consumer.pending, b"idle": max(call.now_ms - consumer.seen_ms, 0)}
        for consumer in _group(Stream(call, call.existing(key, STREAM)), group).consumers()
    ]


@family.reads("XINFO|GROUPS key")
def groups(call: Call, key: bytes) -> Reply:
    return [
        {b"name": readers.group.name, b"consumers": len(readers.consumers()), b"pending": readers.group.pending}
        | _progress(readers)
        for readers in Stream(call, call.existing(key, STREAM)).groups()
    ]


@family.reads("XINFO|STREAM key [FULL [COUNT count]]")
def stream_info(call: Call, key: bytes, *words: bytes) -> Reply:
    stream = Stream(call, call.existing(key, STREAM))
    # The options are nothing, FULL, or FULL COUNT and a number.
    if len(words) not in (0, 1, 3) or [word.upper() for word in words[:2]] != [b"FULL", b"COUNT"][: len(words)]:
        raise _misused(call)
    facts = {
        b"length": stream.entry.size,
        b"radix-tree-keys": 0,  # clients expect these two, and there is no such tree
        b"radix-tree-nodes": 0,
        b"last-generated-id": show(stream.last),
        b"max-deleted-entry-id": show(stream.last_deleted),
        b"entries-added": stream.added,
        b"recorded-first-entry-id": show(stream.first()),
    }
    if not words:
        first = next(iter(shown(stream.range(0, ID_MAX, limit=1))), None)
        last = next(iter(shown(stream.range(0, ID_MAX, limit=1, reverse=True))), None)
        return facts | {b"groups": len(stream.groups()), b"first-entry": first, b"last-entry": last}

    count = integer(words[2]) if len(words) == 3 else FULL_INFO_COUNT
    limit = FULL_INFO_COUNT if count < 0 else (count or None)  # COUNT 0 asks for everything.
    details = [_details(readers, limit) for readers in stream.groups()]
    return facts | {b"entries": shown(stream.range(0, ID_MAX, limit)), b"groups": details}


def _progress(readers: OpenGroup) -> dict[bytes, Reply]:
    read = None if readers.group.read == UNKNOWN else readers.group.read
    return {b"last-delivered-id": show(readers.delivered), b"entries-read": read, b"lag": readers.lag()}


def _details(readers: OpenGroup, limit: int | None) -> Reply:
    return {
        b"name": readers.group.name,
        **_progress(readers),
        b"pel-count": readers.group.pending,
        b"pending": [
            (show(id_), pending.consumer, pending.delivered_ms, pending.deliveries)
            for id_, pending in islice(readers.all_pending(0, ID_MAX), limit)
        ],
        b"consumers": [
            {
                b"name": consumer.name,
                b"seen-time": consumer.seen_ms,
                b"pel-count": consumer.pending,
                b"pending": [
                    (show(id_), pending.delivered_ms, pending.deliveries)
                    for id_, pending in islice(readers.all_pending(0, ID_MAX, consumer), limit)
                ],
            }
            for consumer in readers.consumers()
        ],
    }


def _idle_ms(call: Call, pending: Pending) -> int:
    return max(call.now_ms - pending.delivered_ms, 0)


def _stream(call: Call, key: bytes) -> Stream:
    if (stream := find_stream(call, key)) is None:
        raise CommandError(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the "
            "MKSTREAM option to create an empty stream automatically."
        )
    return stream


def _group(stream: Stream, name: bytes) -> OpenGroup:
    if (readers := stream.group(name)) is None:
        raise CommandError(f"NOGROUP No such consumer group '{quoted(name)}' for key name '{quoted(stream.entry.key)}'")
    return readers


def _group_options(call: Call, words: Sequence[bytes], known: dict[bytes, int]) -> tuple[bool, int]:
    """Return whether MKSTREAM is given, and the value of ENTRIESREAD or UNKNOWN."""
    creates, read = False, UNKNOWN
    for name, values in options(words, known, lambda _: str(_misused(call))):
        if name == b"MKSTREAM":
            creates = True
        elif (read := integer(values[0])) < UNKNOWN:
            raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
    return creates, read


def _misused(call: Call) -> CommandError:
    parent, child = call.command.name.upper().split("|")
    return CommandError(f"ERR unknown subcommand or wrong number of arguments for '{child}'. Try {parent} HELP.")
