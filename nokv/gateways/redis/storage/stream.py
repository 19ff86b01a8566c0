"""The rows of a stream: its messages, its groups, their consumers and their pending messages. Pure.

An id is one integer here: the milliseconds in the upper 64 bits, and the sequence in the lower ones. A *row* is a key
of the store. The stream's main row, its *head*, has the last id and the counters. These rows follow the key's prefix:

    e ID                     the fields of a message
    l                        on a cluster: the *floor*, an id below which there is no message
    g NAME                   a `Group`
    r GROUP c NAME           a `Consumer`
    r GROUP p CONSUMER ID    a `Pending` message. It is stored twice: for its consumer, and for consumer 0, the group

GROUP and CONSUMER are numbers that the stream never gives out again, so the rows of a destroyed group can be left to
the sweeper.
"""

import re
from collections.abc import Iterator, Sequence

import msgspec
from msgspec import msgpack

from nokv._ext.redis.containers import MESSAGES, stream_append
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.keyspace import Keyspace
from nokv._ext.redis.replies import CommandError
from nokv.gateways.redis.storage.layout import pack, span, u64, unpack

SEQUENCE_MAX = (1 << 64) - 1
ID_MAX = (1 << 128) - 1
MESSAGE_ID_BYTES = 16
UNKNOWN = -1
INVALID_ID = "ERR Invalid stream ID specified as stream command argument"
_ID = re.compile(rb"\s*\+?(\d{1,60})(?:-\+?(\d{1,60}))?")
"""Matches MILLISECONDS or MILLISECONDS-SEQUENCE. As in Redis, leading spaces and plus signs are allowed."""

Message = tuple[int, list[bytes]]


class Group(msgspec.Struct, array_like=True):
    name: bytes
    number: int
    delivered: bytes
    """The id of the last message that was delivered."""
    read: int
    """How many messages were added up to that one, or UNKNOWN."""
    pending: int = 0


class Consumer(msgspec.Struct, array_like=True):
    name: bytes
    number: int
    seen_ms: int
    pending: int = 0


class Pending(msgspec.Struct, array_like=True):
    consumer: bytes
    delivered_ms: int
    deliveries: int


MESSAGE_FIELDS = msgpack.Decoder(list[bytes])
_GROUP, _CONSUMER, _PENDING = msgpack.Decoder(Group), msgpack.Decoder(Consumer), msgpack.Decoder(Pending)


def try_id(word: bytes, sequence: int = 0) -> int | None:
    """Return the id, or None if it is invalid. `sequence` completes an id that has only its milliseconds."""
    if (found := _ID.fullmatch(word)) is None:
        return None
    ms, sequence = int(found[1]), int(found[2] or sequence)
    return ms << 64 | sequence if max(ms, sequence) <= SEQUENCE_MAX else None


def parse_id(word: bytes, sequence: int = 0) -> int:
    """Return the id as `try_id` does, but raise CommandError if it is invalid."""
    if (id_ := try_id(word, sequence)) is None:
        raise CommandError(INVALID_ID)
    return id_


def parse_bound(word: bytes, *, upper: bool) -> int:
    """Return the first or the last id that belongs to a range."""
    if word in (b"-", b"+"):
        return 0 if word == b"-" else ID_MAX
    id_ = parse_id(word.removeprefix(b"("), SEQUENCE_MAX if upper else 0)
    if word.startswith(b"("):  # The id itself is excluded.
        id_ += -1 if upper else 1
    if not 0 <= id_ <= ID_MAX:
        raise CommandError(f"ERR invalid {'end' if upper else 'start'} ID for the interval")
    return id_


def show(id_: int) -> bytes:
    """Format an id as MILLISECONDS-SEQUENCE."""
    return b"%d-%d" % divmod(id_, 1 << 64)


def shown(messages: Sequence[Message]) -> list[tuple[bytes, list[bytes]]]:
    return [(show(id_), fields) for id_, fields in messages]


def _bounds(prefix: bytes, first: int, last: int) -> tuple[bytes, bytes]:
    """Return the range of the rows with ids from `first` to `last`. It is empty if `last` is lower, such as -1."""
    if first > last:
        return prefix, prefix
    return prefix + first.to_bytes(MESSAGE_ID_BYTES), prefix + last.to_bytes(MESSAGE_ID_BYTES) + b"\0"


class Stream:
    """One stream, with the numbers of its head unpacked. `save` stores them again.

    `last` is the highest id that was ever added, `last_deleted` the highest that XDEL has removed, and `added` the
    number of all messages that were ever added."""

    def __init__(self, keyspace: Keyspace, entry: Entry) -> None:
        self.keyspace = keyspace
        self.entry = entry
        self._unit = keyspace.unit
        last_ms, last_sequence, deleted_ms, deleted_sequence, self.added, self._numbers = entry.fields
        self.last = last_ms << 64 | last_sequence
        self.last_deleted = deleted_ms << 64 | deleted_sequence
        self._first: int | None = None  # None if it was not looked up since the messages last changed

    def save(self, event: bytes = b"", *, quietly: bool = False) -> None:
        """Save the head. As in Redis, a change of the groups is saved `quietly`, so that WATCH ignores it."""
        ids = *divmod(self.last, 1 << 64), *divmod(self.last_deleted, 1 << 64)
        self.entry.fields = [*ids, self.added, self._numbers]
        self.keyspace.save(self.entry, event, new_version=not quietly)

    def new_number(self) -> int:
        """Return an unused number for a group or a consumer."""
        self._numbers += 1
        return self._numbers

    def add(self, id_: int, fields: Sequence[bytes]) -> None:
        stream_append(self.keyspace, self.entry, id_ >> 64, id_ & SEQUENCE_MAX, fields)
        self._first = None
        self.last = id_
        self.added += 1

    def remove(self, id_: int) -> None:
        self._unit.delete(self._row(id_))
        self.entry.size -= 1
        self._first = None

    def set_floor(self, id_: int) -> None:
        """Note that no message has a lower id, so that scans on a cluster need not step over trimmed messages.

        The id 0 removes the floor.
        """
        if self.keyspace.state.has_peers or not id_:
            self._unit.put(self.entry.rows + b"l", id_.to_bytes(MESSAGE_ID_BYTES) if id_ else None)

    def _message_bounds(self, first: int, last: int) -> tuple[bytes, bytes]:
        """Return the range of the rows of these messages, from the floor on. It is empty for an empty stream."""
        if self.keyspace.state.has_peers and self.entry.size:
            first = max(first, int.from_bytes(self._unit.get(self.entry.rows + b"l") or b""))
        return _bounds(self.entry.rows + MESSAGES, first, last if self.entry.size else -1)

    def get(self, id_: int) -> list[bytes] | None:
        row = self._unit.get(self._row(id_))
        return None if row is None else unpack(MESSAGE_FIELDS, row)

    def ids(self, last: int = ID_MAX) -> Iterator[int]:
        """Return the ids of the messages up to `last`, in order."""
        return (int.from_bytes(row[-MESSAGE_ID_BYTES:]) for row, _ in self._unit.walk(*self._message_bounds(0, last)))

    def first(self) -> int:
        """Return the id of the first message, or 0 if there is none."""
        if self._first is None:
            self._first = next(self.ids(), 0)
        return self._first

    def range(self, first: int, last: int, limit: int | None, *, reverse: bool = False) -> list[Message]:
        bounds = self._message_bounds(first, min(last, self.last))
        rows = self._unit.scan(*bounds, reverse=reverse, limit=limit)
        return [(int.from_bytes(row[-MESSAGE_ID_BYTES:]), unpack(MESSAGE_FIELDS, fields)) for row, fields in rows]

    def has_gap_from(self, id_: int) -> bool:
        """Return True if a message from this id on may have been deleted."""
        if not self.entry.size or not self.last_deleted:
            return False
        return self.last_deleted >= id_ and self.last_deleted >= self.first()

    def added_until(self, id_: int) -> int:
        """Return how many messages were ever added up to this id, or UNKNOWN."""
        # As in Redis, the total is the answer if nothing was added, for the last id, and in an emptied stream.
        if not self.added or id_ == self.last or (not self.entry.size and id_ < self.last):
            return self.added
        first = self.first()
        # The size tells how many messages came before the first one, but only if none has been deleted behind it.
        if id_ > first or self.last_deleted >= first:
            return UNKNOWN
        return self.added - self.entry.size + (id_ == first)  # The first message counts for its own id.

    def group(self, name: bytes) -> OpenGroup | None:
        row = self._unit.get(self.entry.rows + b"g" + name)
        return None if row is None else OpenGroup(self, unpack(_GROUP, row))

    def groups(self) -> list[OpenGroup]:
        return [OpenGroup(self, unpack(_GROUP, row)) for _, row in self._unit.scan(*span(self.entry.rows + b"g"))]

    def _row(self, id_: int) -> bytes:
        return self.entry.rows + MESSAGES + id_.to_bytes(MESSAGE_ID_BYTES)


class OpenGroup:
    """One consumer group. `save` stores the group, and the consumers that were looked up."""

    def __init__(self, stream: Stream, group: Group) -> None:
        self.stream = stream
        self.group = group
        self.delivered = int.from_bytes(group.delivered)
        self._unit = stream.keyspace.unit
        self._row = stream.entry.rows + b"g" + group.name
        self._rows = stream.entry.rows + b"r" + u64(group.number)
        self._consumers: dict[bytes, Consumer] = {}

    def save(self) -> None:
        self.group.delivered = self.delivered.to_bytes(MESSAGE_ID_BYTES)
        self._unit.put(self._row, pack(self.group))
        for name, consumer in self._consumers.items():
            self._unit.put(self._rows + b"c" + name, pack(consumer))

    def destroy(self) -> None:
        self._unit.delete(self._row)
        self.stream.keyspace.discard(self._rows)

    def lag(self) -> int | None:
        """Return how many messages the group has yet to deliver, or None if deletions make that unknown."""
        stream, read = self.stream, self.group.read
        if not stream.added or read == UNKNOWN or stream.has_gap_from(self.delivered):
            read = stream.added_until(self.delivered)
        return None if read == UNKNOWN else stream.added - read

    def advance(self, id_: int) -> None:
        """Note that the message with this id, the next one of the stream, has been delivered."""
        counted = self.group.read != UNKNOWN and not self.stream.has_gap_from(id_)
        self.group.read = self.group.read + 1 if counted else self.stream.added_until(id_)
        self.delivered = id_

    def consumer(self, name: bytes) -> Consumer | None:
        if name not in self._consumers and (row := self._unit.get(self._rows + b"c" + name)):
            self._consumers[name] = unpack(_CONSUMER, row)
        return self._consumers.get(name)

    def consumers(self) -> list[Consumer]:
        return [unpack(_CONSUMER, row) for _, row in self._unit.scan(*span(self._rows + b"c"))]

    def seen(self, name: bytes) -> Consumer:
        """Return the consumer, which is created if it is new, and note that it was seen now."""
        if (consumer := self.consumer(name)) is None:
            consumer = self._consumers[name] = Consumer(name, self.stream.new_number(), seen_ms=0)
            self.stream.save(b"xgroup-createconsumer", quietly=True)
        consumer.seen_ms = self._unit.now_ms
        return consumer

    def remove_consumer(self, consumer: Consumer) -> None:
        for id_, pending in list(self.all_pending(first=0, last=ID_MAX, consumer=consumer)):
            self.release(id_, pending)
        del self._consumers[consumer.name]
        self._unit.delete(self._rows + b"c" + consumer.name)

    def pending(self, id_: int) -> Pending | None:
        row = self._unit.get(self._list(consumer=None) + id_.to_bytes(MESSAGE_ID_BYTES))
        return None if row is None else unpack(_PENDING, row)

    def all_pending(
        self, first: int, last: int, consumer: Consumer | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[int, Pending]]:
        """Return the pending messages with ids from `first` to `last`, of one consumer or of the whole group."""
        last = last if (consumer or self.group).pending else -1  # spares a scan over acknowledged messages
        rows = self._unit.walk(*_bounds(self._list(consumer), first, last), reverse=reverse)
        return ((int.from_bytes(row[-MESSAGE_ID_BYTES:]), unpack(_PENDING, value)) for row, value in rows)

    def assign(self, id_: int, old: Pending | None, new: Pending) -> None:
        """Make a message pending for `new.consumer`. `old` says for whom it has been pending, if at all."""
        if old is not None:
            self.release(id_, old)
        self._write(id_, self.seen(new.consumer), pack(new), change=1)

    def release(self, id_: int, pending: Pending) -> None:
        """Remove a message from the pending ones of its consumer and of the group."""
        consumer = self.consumer(pending.consumer)
        assert consumer is not None, "a consumer is removed together with its pending messages"
        self._write(id_, consumer, value=None, change=-1)

    def _write(self, id_: int, consumer: Consumer, value: bytes | None, change: int) -> None:
        """Store both rows of a pending message, or delete them for None, and add `change` to both counts."""
        for owner in (None, consumer):
            self._unit.put(self._list(owner) + id_.to_bytes(MESSAGE_ID_BYTES), value)
        consumer.pending += change
        self.group.pending += change

    def _list(self, consumer: Consumer | None) -> bytes:
        """Return the prefix of a consumer's pending messages, or for None that of the whole group's."""
        return self._rows + b"p" + u64(consumer.number if consumer else 0)
