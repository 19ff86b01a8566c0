"""Streams: adding, trimming and reading. `groups.py` has the other commands of consumer groups. Pure.

A message id is one integer here, with the milliseconds in its upper 64 bits and the sequence in the lower ones. So
`id + 1` is the next possible id. `storage/stream.py` has the rows. On a cluster a stream also stores its *floor*, an
id below which it has no message, so that scans need not step over the trimmed ones.
"""

from collections.abc import Sequence
from itertools import islice

from nokv._ext.redis.containers import TRIM_MULTIPLE, xadd_shortcut, xtrim_shortcut
from nokv._ext.redis.replies import NULL_ARRAY, CommandError
from nokv.gateways.redis.core.arguments import integer, options, syntax_error
from nokv.gateways.redis.core.call import OK, Call, Reply
from nokv.gateways.redis.core.table import Family, quoted, wrong_arity
from nokv.gateways.redis.storage.layout import STREAM
from nokv.gateways.redis.storage.stream import (
    ID_MAX,
    SEQUENCE_MAX,
    OpenGroup,
    Pending,
    Stream,
    parse_bound,
    parse_id,
    show,
    shown,
)

family = Family("stream")

_TRIM_USAGE = "MAXLEN|MINID [=|~] threshold [LIMIT count]"
_STREAMS_USAGE = "STREAMS key [key ...] id [id ...]"
_ROUGH_TRIM_LIMIT = 100 * TRIM_MULTIPLE
"""As in Redis, a trim with `~` and without LIMIT removes at most a hundred nodes' worth of messages."""


def find_stream(call: Call, key: bytes) -> Stream | None:
    entry = call.find(key, STREAM)
    return None if entry is None else Stream(call, entry)


def find_group(call: Call, key: bytes, name: bytes, context: str = "") -> OpenGroup:
    """Return a consumer group, or raise NOGROUP. `context` is added to the end of that error."""
    stream = find_stream(call, key)
    if stream is None or (group := stream.group(name)) is None:
        raise CommandError(f"NOGROUP No such key '{quoted(key)}' or consumer group '{quoted(name)}'{context}")
    return group


class _Trim:
    """The options of XADD and XTRIM. `remaining_words` begins with the first word that is not an option."""

    def __init__(self, words: Sequence[bytes]) -> None:
        self.strategy = b""  # MAXLEN or MINID; empty if nothing is trimmed
        self.threshold = 0  # the length for MAXLEN, or the id for MINID
        self.roughly = False  # the threshold follows a ~
        self.limit: int | None = None  # 0 means no limit
        self.creates = True  # there is no NOMKSTREAM
        at = 0
        while at < len(words):
            name, following = words[at].upper(), len(words) - at - 1
            if name in (b"MAXLEN", b"MINID") and following:
                if self.strategy:
                    raise CommandError("ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
                has_operator = following > 1 and words[at + 1] in (b"~", b"=")
                self.strategy = name
                self.roughly = has_operator and words[at + 1] == b"~"
                at += 2 if has_operator else 1
                self.threshold = parse_id(words[at]) if name == b"MINID" else self._size(name, words[at])
            elif name == b"LIMIT" and following:
                at += 1
                self.limit = self._size(name, words[at])
            elif name == b"NOMKSTREAM":
                self.creates = False
            else:
                break
            at += 1
        self.remaining_words = words[at:]

    @staticmethod
    def _size(name: bytes, word: bytes) -> int:
        if (size := integer(word)) < 0:
            raise CommandError(f"ERR The {name.decode()} argument must be >= 0.")
        return size

    def check(self, *, required: bool) -> None:
        """Raise CommandError if the options do not fit together. `required` says that MAXLEN or MINID must be given."""
        if self.limit and not self.strategy:
            raise CommandError("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
        if required and not self.strategy:
            raise CommandError("ERR syntax error, XTRIM must be called with a trimming strategy")
        if self.limit is not None and not self.roughly:
            raise CommandError("ERR syntax error, LIMIT cannot be used without the special ~ option")

    def apply(self, stream: Stream) -> int:
        """Remove the oldest messages as the options demand, and return their number."""
        # At most `count` messages are removed, and none with an id above `last`.
        size = stream.entry.size
        if self.strategy == b"MAXLEN":
            count, last = max(size - self.threshold, 0), ID_MAX
        else:
            count, last = size, self.threshold - 1
        if self.roughly and self.limit != 0:
            count = min(count, self.limit or _ROUGH_TRIM_LIMIT)
        count = self._rounded(count, size)
        if not count:
            return 0

        ids = list(islice(stream.ids(last), count))
        del ids[self._rounded(len(ids), size) :]  # MINID may have found fewer.
        for id_ in ids:
            stream.remove(id_)
        if ids:
            stream.set_floor(min(ids[-1] + 1, stream.last))
            stream.save(b"xtrim")
        return len(ids)

    def _rounded(self, count: int, size: int) -> int:
        """Round a count down for `~`, as Redis removes only whole nodes. All of a stream's messages may be removed."""
        return count - count % TRIM_MULTIPLE if self.roughly and count < size else count


@family.writes(f"XADD key [NOMKSTREAM] [{_TRIM_USAGE}] *|id field value [field value ...]", shortcut=xadd_shortcut)
def xadd(call: Call, key: bytes, *words: bytes) -> Reply:
    trim = _Trim(words)
    wanted, *fields = trim.remaining_words or [b"*"]

    # The new message gets the first id from `lowest` to `highest` that is above the stream's last one.
    if wanted == b"*":
        lowest, highest = call.now_ms << 64, ID_MAX  # An id has its milliseconds above 64 bits of sequence.
    elif wanted.endswith(b"-*"):
        lowest = parse_id(wanted[:-1] + b"0")
        highest = lowest | SEQUENCE_MAX
    else:
        lowest = highest = parse_id(wanted)

    trim.check(required=False)
    if not fields or len(fields) % 2:
        raise wrong_arity("xadd")
    if not highest:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    if not trim.creates and call.find(key, STREAM) is None:
        return None
    stream = Stream(call, call.open(key, STREAM))
    if stream.last == ID_MAX:
        raise CommandError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if stream.last >= highest:
        raise CommandError("ERR The ID specified in XADD is equal or smaller than the target stream top item")

    stream.add(max(lowest, stream.last + 1), fields)
    stream.save(b"xadd")
    if trim.strategy:
        trim.apply(stream)
    return show(stream.last)


@family.writes(f"XTRIM key {_TRIM_USAGE}", shortcut=xtrim_shortcut)
def xtrim(call: Call, key: bytes, *words: bytes) -> Reply:
    trim = _Trim(words)
    if trim.remaining_words or not trim.creates:
        raise syntax_error()
    trim.check(required=True)
    stream = find_stream(call, key)
    return trim.apply(stream) if stream else 0


@family.writes("XDEL key id [id ...]")
def xdel(call: Call, key: bytes, *words: bytes) -> Reply:
    if (stream := find_stream(call, key)) is None:
        return 0
    deleted = [id_ for id_ in set(map(parse_id, words)) if stream.get(id_)]
    for id_ in deleted:
        stream.remove(id_)
    if deleted:
        stream.last_deleted = max(stream.last_deleted, *deleted)
        if call.state.has_peers:  # Only a cluster keeps a floor, and finding the first message costs a scan.
            stream.set_floor(stream.first() or stream.last)
        stream.save(b"xdel")
    return len(deleted)


@family.writes("XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]")
def xsetid(call: Call, key: bytes, word: bytes, *words: bytes) -> Reply:
    last, added, deleted = parse_id(word), None, 0
    for name, (value,) in options(words, {b"ENTRIESADDED": 1, b"MAXDELETEDID": 1}):
        if name == b"ENTRIESADDED":
            if (added := integer(value)) < 0:
                raise CommandError("ERR entries_added must be positive")
        elif (deleted := parse_id(value)) > last:
            raise CommandError("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id")
    stream = Stream(call, call.existing(key, STREAM))
    if stream.range(last + 1, ID_MAX, limit=1):
        raise CommandError("ERR The ID specified in XSETID is smaller than the target stream top item")
    if added is not None:
        if added < stream.entry.size:
            raise CommandError("ERR The entries_added specified in XSETID is smaller than the target stream length")
        stream.added = added
    if last < stream.last:  # New messages may now get ids below the floor.
        stream.set_floor(0)
    stream.last = last
    stream.last_deleted = deleted or stream.last_deleted
    stream.save(b"xsetid", quietly=True)
    return OK


@family.reads("XLEN key")
def xlen(call: Call, key: bytes) -> Reply:
    return call.size(key, STREAM)


@family.reads("XRANGE key start end [COUNT count]", reverse=False)
@family.reads("XREVRANGE key end start [COUNT count]", reverse=True)
def xrange(call: Call, key: bytes, *words: bytes, reverse: bool) -> Reply:
    start, end = (words[1], words[0]) if reverse else words[:2]
    first, last = parse_bound(start, upper=False), parse_bound(end, upper=True)
    count = None
    for _, (value,) in options(words[2:], {b"COUNT": 1}):
        count = max(integer(value), 0)
    if (stream := find_stream(call, key)) is None:
        return []
    return NULL_ARRAY if count == 0 else shown(stream.range(first, last, count, reverse=reverse))


class _Read:
    """The arguments of XREAD and XREADGROUP."""

    def __init__(self, words: Sequence[bytes], *, grouped: bool) -> None:
        self.count: int | None = None
        self.wait_ms: int | None = None  # None without BLOCK; 0 means to wait forever
        self.group_name = self.consumer = b""
        self.acknowledges = True  # there is no NOACK, so delivered messages become pending
        has_group = False
        at = 0  # the position of the current option
        for name, values in options(words, {b"COUNT": 1, b"BLOCK": 1, b"GROUP": 2, b"NOACK": 0, b"STREAMS": 1}):
            if name == b"STREAMS":
                break
            at += 1 + len(values)
            if name == b"COUNT":
                self.count = max(integer(values[0]), 0) or None
            elif name == b"BLOCK":
                self.wait_ms = integer(values[0], "timeout is not an integer or out of range")
                if self.wait_ms < 0:
                    raise CommandError("ERR timeout is negative")
            elif not grouped:
                raise CommandError(
                    f"ERR The {name.decode()} option is only supported by XREADGROUP. You called XREAD instead."
                )
            elif name == b"GROUP":
                self.group_name, self.consumer = values
                has_group = True
            else:
                self.acknowledges = False
        else:  # STREAMS is missing.
            raise syntax_error()

        keys_and_ids = words[at + 1 :]
        key_count, is_unbalanced = divmod(len(keys_and_ids), 2)
        if is_unbalanced:
            raise CommandError(
                "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified."
            )
        if grouped and not has_group:
            raise CommandError("ERR Missing GROUP option for XREADGROUP")
        self.keys = keys_and_ids[:key_count]
        self.ids = keys_and_ids[key_count:]

    def reply(self, call: Call, found: list[tuple[bytes, Reply]], ids: Sequence[bytes] = ()) -> Reply:
        """Return the messages that were found, by key, or else block. `ids` replace those of a blocked request."""
        if found:
            return dict(found) if call.protocol == 3 else found
        return NULL_ARRAY if self.wait_ms is None else call.block(self.keys, STREAM, self.wait_ms, ids)


@family.reads(f"XREAD [COUNT count] [BLOCK milliseconds] {_STREAMS_USAGE}", "blocking")
def xread(call: Call, *words: bytes) -> Reply:
    read = _Read(words, grouped=False)
    found = []
    ids = []  # `$` is resolved now. Otherwise each later attempt would skip the messages that it is waiting for.
    for key, word in zip(read.keys, read.ids, strict=True):
        # An absent key is read as an empty stream, which is not saved.
        stream = Stream(call, call.first_of([key], STREAM) or call.replace(key, STREAM, None))
        if word == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        after = stream.last if word == b"$" else parse_id(word)
        ids.append(show(after))
        if messages := stream.range(after + 1, ID_MAX, read.count):
            found.append((key, shown(messages)))
    return read.reply(call, found, ids)


@family.writes(
    f"XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] {_STREAMS_USAGE}", "blocking"
)
def xreadgroup(call: Call, *words: bytes) -> Reply:
    read, found = _Read(words, grouped=True), []
    for key, word in zip(read.keys, read.ids, strict=True):
        if call.was_blocked:
            if (entry := call.first_of([key], STREAM)) is None:
                raise CommandError("UNBLOCKED the stream key no longer exists")
            if Stream(call, entry).group(read.group_name) is None:
                raise CommandError("NOGROUP the consumer group this client was blocked on no longer exists")
        group = find_group(call, key, read.group_name, " in XREADGROUP with GROUP option")
        if word == b"$":
            raise CommandError(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this "
                "consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return "
                "an empty result set."
            )
        if word == b">":
            messages = _deliver(call, group, read)
        else:
            messages = _redeliver(call, group, read, after=parse_id(word))
        # As in Redis, a read of the consumer's history lists the stream even if it has no messages.
        if messages or word != b">":
            found.append((key, messages))
            group.seen(read.consumer)
            group.save()
    return read.reply(call, found)


def _deliver(call: Call, group: OpenGroup, read: _Read) -> Reply:
    """Hand the consumer the messages that the group has not delivered yet."""
    messages = group.stream.range(group.delivered + 1, ID_MAX, read.count)
    ids = [id_ for id_, _ in messages]
    # After XGROUP SETID has moved the group back, some of these messages may be pending already.
    earlier = dict(group.all_pending(ids[0], ids[-1])) if ids else {}
    for id_ in ids:
        group.advance(id_)
        if read.acknowledges:
            group.assign(id_, earlier.get(id_), Pending(read.consumer, call.now_ms, deliveries=1))
    return shown(messages)


def _redeliver(call: Call, group: OpenGroup, read: _Read, after: int) -> Reply:
    """Hand the consumer its own pending messages again. One that was deleted is listed without its fields."""
    consumer = group.seen(read.consumer)
    messages = []
    for id_, old in list(islice(group.all_pending(after + 1, ID_MAX, consumer), read.count)):
        if fields := group.stream.get(id_):
            group.assign(id_, old, Pending(old.consumer, call.now_ms, old.deliveries + 1))
        messages.append((show(id_), fields or NULL_ARRAY))
    return messages
