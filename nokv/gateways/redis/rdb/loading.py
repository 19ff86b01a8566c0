"""Stores the keys of an RDB file, in units, each of which is one atomic write. Pure.

A file is read twice. `survey` finds damage and what cannot be stored, before anything is written. `units` then cuts the
keys into units of a bounded size. A key that needs several units grows under another name and is renamed by the last
one, so that every key is replaced as a whole. What an interrupted import leaves under that name expires.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from nokv._ext.redis import strings
from nokv._ext.redis.containers import hash_put, list_extend
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.ranks import ITEMS, SCORES, Ranked, item_of, zset_change
from nokv.errors import Unavailable
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.rdb.keys import ConsumerGroup, Key, Totals
from nokv.gateways.redis.storage import layout
from nokv.gateways.redis.storage.field_expiry import set_expiry
from nokv.gateways.redis.storage.layout import DATABASES, HASH, LIST, SET, STREAM, STRING, TYPE_NAMES, ZSET
from nokv.gateways.redis.storage.stream import MESSAGE_ID_BYTES, Group, OpenGroup, Stream

UNIT_BYTES = 1 << 20
ITEM_BYTES = 1 << 10
"""Each item counts this much more than its size, so that a unit has at most about a thousand items."""
GROWING = b"nokv-import:"
"""The prefix of the name under which a large key grows."""
GROWING_MS = 3_600_000
"""An incomplete key expires this long after its latest part was stored."""


@dataclass(slots=True)
class Survey:
    """The result of the first reading of a file: the number of keys of each type, and those that are not stored."""

    types: Counter[str] = field(default_factory=Counter)
    expired: int = 0
    left_out: dict[tuple[int, bytes], str] = field(default_factory=dict)
    """The keys that cannot be stored, each with its database and the reason."""


@dataclass(slots=True)
class Part:
    """The items of one key that one unit stores. A small key has one part, which is its `first` and its `last`."""

    key: Key
    items: list[Any]
    first: bool
    last: bool


def survey(keys: Iterable[Key], now_ms: int) -> Survey:
    """Read all keys, and sort them into those that have expired, cannot be stored, or will be stored."""
    found = Survey()
    for key in keys:
        if 0 < key.expires_ms <= now_ms:
            found.expired += 1
        elif obstacle := _obstacle(key):
            found.left_out[key.db, key.name] = obstacle
        else:
            found.types[TYPE_NAMES[key.kind]] += 1
    return found


def _obstacle(key: Key) -> str:
    """Return why a key cannot be stored, or "". The reader knows that only when it has read the key's items."""
    if key.db >= DATABASES:
        return f"a database above {DATABASES - 1}"
    deque(key.items, maxlen=0)  # Read the items and discard them.
    return key.obstacle


def _item_bytes(kind: int, item: Any) -> int:
    """Return the size of the strings in an item. `Key.items` describes the items of each kind."""
    if kind in (STRING, LIST, SET):
        return len(item)
    if kind == HASH:
        name, value = item[:2]
        return len(name) + len(value)
    if kind == ZSET:
        member, _score = item
        return len(member)
    if isinstance(item, tuple):  # a message of a stream
        _id, fields = item
        return sum(map(len, fields))
    return 0  # the totals or a group of a stream


def units(keys: Iterable[Key], found: Survey, now_ms: int, unit_bytes: int = UNIT_BYTES) -> Iterator[list[Part]]:
    """Yield the parts for each call of `store`. `now_ms` is the time that the survey used."""
    unit: list[Part] = []
    size = 0
    for key in keys:
        if 0 < key.expires_ms <= now_ms or (key.db, key.name) in found.left_out:
            continue

        # Begin the key, in a new unit if this one is full.
        if size >= unit_bytes:
            yield unit
            unit, size = [], 0
        part = Part(key, [], first=True, last=True)
        unit.append(part)
        size += len(key.name) + ITEM_BYTES

        # Add its items. If they overflow the unit, the key continues as a new part in the next one.
        for item in _small_items(key.items) if key.kind == STREAM else key.items:
            if size >= 2 * unit_bytes and part.items:  # With this much room, a key of up to one unit is never cut.
                part.last = False
                yield unit
                part = Part(key, [], first=False, last=True)
                unit, size = [part], 0
            part.items.append(item)
            size += _item_bytes(key.kind, item) + ITEM_BYTES
    if unit:
        yield unit


def _small_items(items: Iterable[Any]) -> Iterator[Any]:
    """Yield a stream's items, with one for each pending message and consumer, because a group may have millions."""
    for item in items:
        if not isinstance(item, ConsumerGroup):
            yield item
            continue
        bare = replace(item, consumers={}, pending={})
        yield bare
        yield from (replace(bare, pending={id_: pending}) for id_, pending in item.pending.items())
        yield from (replace(bare, consumers={name: seen_ms}) for name, seen_ms in item.consumers.items())


def store(parts: list[Part], call: Call) -> None:
    """Store the parts of one unit."""
    growing = GROWING + call.state.name.hex().encode()
    call.unit.prefetch([call.spaces[part.key.db].heads + part.key.name for part in parts])
    for part in parts:
        key = part.key
        call.unit.moved_bytes = 0  # The limit for one command applies to each part by itself.

        # 1. Create the key, or find what its earlier parts have stored.
        name = key.name if part.first and part.last else growing
        call.select(key.db)
        entry = call.find(name)
        if part.first:
            entry = call.replace(name, key.kind, entry)
        elif entry is None:
            raise Unavailable(f"the first part of {key.name[:64]!r} was deleted meanwhile", hint="import again")

        # 2. Add the items, and save the key.
        add_items(call, entry, part.items)
        if part.last and not part.first:  # The key is complete, so it gets its real name.
            call.remove_head(entry)
            if old := call.find(key.name):
                call.remove(old)
            entry.key = key.name
        entry.expires_ms = key.expires_ms if part.last else call.now_ms + GROWING_MS
        call.save(entry)


def add_items(call: Call, entry: Entry, items: list[Any]) -> None:
    """Add items, as `Key.items` describes them, to a key. The caller saves the entry."""
    if entry.kind == STRING:
        strings.write(call, entry, entry.size, b"".join(items))
    elif entry.kind == LIST:
        at_right_end = True
        list_extend(call, entry, items, at_right_end)
    elif entry.kind == SET:
        Ranked(call, entry).change(set(items).difference(call.present(entry, ITEMS, items)))
    elif entry.kind == ZSET:
        scores = dict(items)
        # A member that exists already loses the item of its old score.
        old = [score + member for member, score in call.present(entry, SCORES, list(scores)).items()]
        zset_change(call, entry, [item_of(score, member) for member, score in scores.items()], old)
    elif entry.kind == HASH:
        # An item is (field, value), with an expiry time as a third element if the field has one.
        hash_put(call, entry, tuple(word for item in items for word in item[:2]))
        for name, _, at_ms in (item for item in items if len(item) == 3):
            call.require_version(layout.EXPIRING_FIELDS_VERSION)
            set_expiry(call, entry, name, at_ms)
    else:
        stream = Stream(call, entry)
        for item in items:
            if isinstance(item, Totals):
                stream.last = item.last
                stream.last_deleted = item.last_deleted
                stream.added = item.added
            elif isinstance(item, ConsumerGroup):
                _add_to_group(stream, item)
            else:
                stream.add(*item)
        stream.save()


def _add_to_group(stream: Stream, group: ConsumerGroup) -> None:
    """Add consumers and pending messages. XCLAIM would not do, because a deleted message can be pending."""
    if (readers := stream.group(group.name)) is None:
        read = stream.added_until(group.delivered) if group.read is None else group.read
        delivered = group.delivered.to_bytes(MESSAGE_ID_BYTES)
        readers = OpenGroup(stream, Group(group.name, stream.new_number(), delivered, read))
    for id_, pending in group.pending.items():
        readers.assign(id_, old=None, new=pending)
    for name, seen_ms in group.consumers.items():
        readers.seen(name).seen_ms = seen_ms
    readers.save()
