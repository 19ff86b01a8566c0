"""A Redis key on its way between a file and the store, and the numbers of the RDB format. Pure."""

import enum
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any

from nokv.gateways.redis.storage.stream import Pending

DELETED, SAME_FIELDS = 1, 2
"""The flags of a message in a stream's listpack."""


def crc64(data: bytes, before: int) -> int:
    """Return the checksum of RDB files. `before` is that of the preceding bytes, or 0 at the start."""
    return _crc64()(data, before)


@cache
def _crc64() -> Callable[[bytes, int], int]:
    """Import anycrc late, because help and completion load this file even without the extra `redis`."""
    import anycrc  # type: ignore[import-untyped]

    function: Callable[[bytes, int], int] = anycrc.Model("CRC64-REDIS").calc
    return function


@dataclass(slots=True)
class Key:
    """One Redis key of any type, whose contents are read lazily."""

    db: int
    name: bytes
    kind: int
    """The type of the key, with the numbers of layout.py."""
    expires_ms: int
    """The expiry time, or 0 if the key never expires."""
    items: Iterable[Any]
    """The contents of the key. They can be iterated once, and only before the next key is requested.

    A string has pieces of its bytes. A list and a set have their members, and a sorted set (member, score). A hash has
    (field, value), or (field, value, expiry time) for a field that expires.

    A stream has its messages as (id, fields), then one `Totals`, then each `ConsumerGroup`.
    """
    size: int = 0
    """For a stored key: the bytes of a string, or the members or messages of a collection."""
    field_expiry_ms: int = 0
    """For a stored hash: a time before which no field expires, or 0 if none does."""
    obstacle: str = ""
    """Why the key cannot be imported. It is known when `items` have been walked."""


@dataclass(slots=True)
class Totals:
    """The counters of a stream: its highest id, its highest deleted id, and how many messages were ever added."""

    last: int
    last_deleted: int
    added: int


@dataclass(slots=True)
class ConsumerGroup:
    """One consumer group of a stream. Ids are integers, as in `storage/stream.py`."""

    name: bytes
    delivered: int
    """The id of the last message that the group has delivered."""
    read: int | None
    """The number of messages that the group has read, or None if the file's version does not have this count."""
    consumers: dict[bytes, int]
    """The time at which each consumer was last seen."""
    pending: dict[int, Pending]
    """The messages that were delivered and not acknowledged, by their ids."""


class Code(enum.IntEnum):
    """The first byte of a record."""

    # These begin a key. They name its type and its encoding.
    STRING = 0
    LIST = 1
    SET = 2
    ZSET_TEXT = 3
    HASH = 4
    ZSET = 5
    MODULE = 7
    HASH_ZIPMAP = 9
    LIST_ZIPLIST = 10
    SET_INTSET = 11
    ZSET_ZIPLIST = 12
    HASH_ZIPLIST = 13
    LIST_ZIPLISTS = 14
    STREAM_1 = 15
    HASH_LISTPACK = 16
    ZSET_LISTPACK = 17
    LIST_LISTPACKS = 18
    STREAM_2 = 19
    SET_LISTPACK = 20
    STREAM_3 = 21
    HASH_EXPIRING_VALKEY = 22
    HASH_EXPIRING = 24
    HASH_EXPIRING_LISTPACK = 25
    STREAM_4 = 26
    STREAM_5 = 27
    ARRAY = 28

    # These begin the other records, which Redis calls opcodes.
    SLOT_SIZES = 244
    FUNCTIONS = 245
    MODULE_DATA = 247
    IDLE = 248
    FREQUENCY = 249
    NOTE = 250
    SIZES = 251
    EXPIRY_MS = 252
    EXPIRY_S = 253
    SELECT = 254
    END = 255
