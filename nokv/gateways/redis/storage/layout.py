"""The prefixes of the rows in which Redis data is stored, and the catalog. Pure.

docs/internals/formats/redis.md describes the rows. The heads of keys are encoded in `nokv/_ext/redis/heads.pyx`.

A *row* is a key of the store. A *head* is the row that describes one Redis key. A *space* is the prefix of all rows of
one database, and the *catalog* is the row that says which space each database has.
"""

import struct
from functools import lru_cache

from msgspec import DecodeError, msgpack

from nokv._ext.redis.heads import Space
from nokv.api.arguments import successor
from nokv.errors import Corruption, NotSupported

Pair = tuple[bytes, bytes]

VERSION = 2
"""The newest format. Data stays at version 1 until it gets an oversized row or a hash field that expires."""
EXPIRING_FIELDS_VERSION = 2
DATABASES = 16
ID_BYTES = 12
TIME_BYTES = 8
"""The length of the time that precedes the key in a row of an expiry index."""
SCORE_BYTES = 8
"""The length of the score that precedes the member in an item of a sorted set."""
SECTION_AT = 7
"""The length of a space's prefix. The next byte of a row names its section, such as the heads."""
EXPIRIES, HEADS, MEMBERS = b"e", b"k", b"m"
KEY_ROWS_BYTES = SECTION_AT + 1 + ID_BYTES
"""The length of the prefix that the rows of one collection or long string share."""

# Every row of Redis data begins with ROOT. These are the rows and prefixes that belong to no database.
ROOT = b"\xffR"
CATALOG = ROOT + b"!"
CURSORS = ROOT + b"c"
"""Releases up to 0.5.0 stored a row for each cursor: the hour of its creation, and a hash. The sweeper deletes them."""
EVENTS = ROOT + b"e"
GATEWAYS = ROOT + b"g"
GATEWAY_COUNT = ROOT + b"G"
MAIL = ROOT + b"p"
QUOTA = ROOT + b"q"
SCRIPTS = ROOT + b"s"
SCRIPT_GENERATION = ROOT + b"S"
USERS = ROOT + b"u"
SWAPS = ROOT + b"v"
WATCHED_UNTIL = ROOT + b"W"
PRIORITY = ROOT + b"y"

SHORT_STRING = 0  # the first byte of a head that contains its value; any other head begins with its kind
STRING, HASH, SET, ZSET, LIST, STREAM = range(1, 7)
TYPE_NAMES = ("string", "string", "hash", "set", "zset", "list", "stream")
"""The name of each kind, by its number. The first is that of SHORT_STRING."""

COUNTS = struct.Struct(">qq")  # the number of keys, and of those that expire
_CATALOG = struct.Struct(f">B{DATABASES}I")  # the format version, and the number of each database's space
u64 = struct.Struct(">Q").pack
pack = msgpack.encode


def span(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the start and the end of the range of rows with this prefix."""
    end = successor(prefix)
    assert end is not None, "every row begins with ROOT"
    return prefix, end


def encode_catalog(version: int, numbers: list[int]) -> bytes:
    """Return the value of the catalog. `numbers` has the number of each database's space."""
    return _CATALOG.pack(version, *numbers)


@lru_cache(maxsize=4)
def decode_catalog(row: bytes | None) -> tuple[Space, ...]:
    """Return the space of each database. A row of None stands for a store without Redis data."""
    if row is None:
        return tuple(map(Space, range(DATABASES)))
    # The first byte is the version. It is checked before the size, which a newer format may have changed.
    if row and row[0] > VERSION:
        raise NotSupported(f"the Redis data has format {row[0]}, and this release knows {VERSION}", hint="update nokv")
    if len(row) != _CATALOG.size or not row[0]:
        raise Corruption(f"the key {CATALOG!r} does not hold the catalog of Redis databases")
    _version, *numbers = _CATALOG.unpack(row)
    return tuple(map(Space, numbers))


def unpack[T](decoder: msgpack.Decoder[T], row: bytes | None) -> T:
    """Decode the value of a row that must exist. Raise Corruption if it is None or damaged."""
    try:
        return decoder.decode(row or b"")
    except DecodeError as error:
        raise Corruption(f"a row of a Redis key is missing or damaged: {error}") from None
