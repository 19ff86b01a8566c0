"""How families share the one ordered key space of a cluster (docs/internals/formats/families.md). Pure.

Regions, locks and transactions know only *raw* keys. The raw key of a plain key is the key itself. The raw key of a key
in a family is `RESERVED`, the family's id, and then the key. Ids are never reused, so a handle of a dropped family
cannot reach the keys of a later family with the same name.

    ... plain keys | escaped plain keys | catalog | family 16 | family 17 | ... | plain keys ...
                   ^ RESERVED           ^ AREA_START                            ^ AREA_END

A plain key that begins with `RESERVED` is escaped, which keeps its order, so every byte string is a valid plain key.
The *area* [AREA_START, AREA_END) holds the catalog and the families, and stores leave it out of ordinary scans. In
every range here, an empty upper bound means "no bound".
"""

import struct
from dataclasses import dataclass, field
from operator import itemgetter

from nokv._ext.base.crc32c import crc32c
from nokv.errors import Corruption, NotFound, UsageError

KeyRange = tuple[bytes, bytes]

RESERVED = b"\xff\xffnokv\x9d\x4b\xe1\xc7\xa3\x5f"
PREFIX_BYTES = len(RESERVED) + 4  # with the four bytes of a family's id
PLAIN_NAME = "plain"
FIRST_PROMOTED_ID = 16
FIRST_CREATED_ID = 256
"""The first id of a family that is created in a cluster.

A family that came with a promoted directory keeps the id that it has there, between FIRST_PROMOTED_ID and this.
"""
ID_MAX = 0xFFFFFFFE
FAMILIES_MAX = 240
"""The limit of a directory, so that every cluster can be collapsed into one."""
NAME_BYTES_MAX = 255


def family_prefix(family_id: int) -> bytes:
    """Return the bytes with which every raw key of this family begins."""
    return RESERVED + family_id.to_bytes(4, "big")


_ESCAPED = family_prefix(0)
AREA_START = CATALOG_KEY = family_prefix(1)
HISTORY_KEY = CATALOG_KEY + b"history"  # identifies the promoted directory (docs/internals/formats/history.md)
NOTES_PREFIX = CATALOG_KEY + b"types-"  # the encodings that views have written (docs/internals/formats/typed.md)
AREA_END = RESERVED[:-1] + bytes((RESERVED[-1] + 1,))  # the first key above all that begin with RESERVED


def in_area(raw: bytes) -> bool:
    """Return True if this raw key is not a plain key."""
    return AREA_START <= raw < AREA_END


def family_around(raw: bytes) -> KeyRange:
    """Return the longest range around a raw key that has keys of its family only."""
    if not in_area(raw):
        return (b"", AREA_START) if raw < AREA_START else (AREA_END, b"")
    family_id = int.from_bytes(raw[len(RESERVED) : PREFIX_BYTES], "big")
    return family_prefix(family_id), family_prefix(family_id + 1)


def intersection(low: bytes, high: bytes, start: bytes, end: bytes) -> KeyRange | None:
    """Return the keys that [low, high) and [start, end) have in common, or None if there are none."""
    low = max(low, start)
    high = min(high, end) if high and end else high or end  # An empty bound is the larger one.
    return (low, high) if not high or low < high else None


def outside_area(low: bytes, high: bytes) -> list[KeyRange]:
    """Return the parts of the raw range [low, high) that hold plain keys, in order. There are at most two."""
    if low < high <= AREA_START:
        return [(low, high)]
    parts = intersection(low, high, b"", AREA_START), intersection(low, high, AREA_END, b"")
    return [part for part in parts if part is not None]


def own_ranges(low: bytes, high: bytes) -> list[KeyRange]:
    """Return the parts of `Keyspace.bounds` that belong to its family. The plain family's may enclose the others."""
    return disjoint([(low, high)]) if in_area(low) else outside_area(low, high)


def disjoint(ranges: list[KeyRange]) -> list[KeyRange]:
    """Return the same keys as sorted ranges that do not touch each other."""
    merged: list[KeyRange] = []
    for low, high in sorted(ranges):
        if high and high <= low:
            continue  # an empty range
        if merged:
            last_low, last_high = merged[-1]
            if not last_high or low <= last_high:  # It overlaps or touches the last one, and so extends it.
                merged[-1] = last_low, (max(last_high, high) if last_high and high else b"")
                continue
        merged.append((low, high))
    return merged


def complement(ranges: list[KeyRange]) -> list[KeyRange]:
    """Return the keys that are in none of `ranges`, as sorted ranges."""
    gaps = []
    reached = b""  # the end of the last range
    for low, high in disjoint(ranges):
        if reached < low:
            gaps.append((reached, low))
        if not high:
            return gaps
        reached = high
    return [*gaps, (reached, b"")]


class Keyspace:
    """Translates between the keys of one family and raw keys. Id 0 is the plain family."""

    __slots__ = ("id", "name", "prefix")

    def __init__(self, name: str, family_id: int) -> None:
        self.name = name
        self.id = family_id
        self.prefix = family_prefix(family_id)

    def wrap(self, key: bytes) -> bytes:
        """Return the raw key of `key`."""
        if self.id:
            return self.prefix + key
        return _ESCAPED + key[len(RESERVED) :] if key.startswith(RESERVED) else key

    def wrap_keys(self, keys: list[bytes]) -> list[bytes]:
        """Return the raw keys. That may be the same list."""
        return keys if not self.id and keys and max(keys) < RESERVED else list(map(self.wrap, keys))

    def wrap_pairs(self, pairs: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        """Return the pairs with raw keys. That may be the same list."""
        if not self.id and max(map(itemgetter(0), pairs), default=b"") < RESERVED:
            return pairs
        return [(self.wrap(key), value) for key, value in pairs]

    def unwrap(self, raw: bytes) -> bytes:
        """Return the key of which `raw` is the raw key."""
        if self.id:
            return raw[PREFIX_BYTES:]
        return RESERVED + raw[PREFIX_BYTES:] if raw.startswith(_ESCAPED) else raw

    def bounds(self, low: bytes, high: bytes) -> KeyRange:
        """Return the raw bounds for a scan of [low, high). Those of the plain family may enclose the reserved area."""
        if high:
            return self.wrap(low), self.wrap(high)
        return self.wrap(low), family_prefix(self.id + 1) if self.id else b""


class _Unescaped(Keyspace):
    __slots__ = ()

    def wrap(self, key: bytes) -> bytes:
        return key

    def unwrap(self, raw: bytes) -> bytes:
        return raw


PLAIN = Keyspace(PLAIN_NAME, 0)
UNESCAPED: Keyspace = _Unescaped(PLAIN_NAME, 0)
"""The keys of a server that has no families, such as etcd. They are stored as they are."""


# -- the catalog ------------------------------------------------------------------------------------------------------
_VERSION = 1
_HEAD = struct.Struct("<BIH")  # the version, the next id, and the number of families
_ENTRY = struct.Struct("<IB")  # the id of a family, and the length of the name that follows
_CRC = struct.Struct("<I")


def check_family_name(name: object) -> None:
    """Raise UsageError unless a directory would accept `name` for a family."""
    if not isinstance(name, str) or not name or len(name.encode()) > NAME_BYTES_MAX:
        raise UsageError(f"bad family name {name!r}", hint=f"a text of 1 to {NAME_BYTES_MAX} bytes")


@dataclass(slots=True)
class Catalog:
    """The value of `CATALOG_KEY`: the id of each family except the plain one, and the next unused id."""

    ids: dict[str, int] = field(default_factory=dict)
    next_id: int = FIRST_CREATED_ID

    def find(self, family: str | int) -> Keyspace:
        """Return the keyspace with this name or id. Raises NotFound."""
        if family in (PLAIN_NAME, 0):
            return PLAIN
        for name, family_id in self.ids.items():
            if family in (name, family_id):
                return Keyspace(name, family_id)
        raise NotFound(f"there is no family {family!r}", hint="db.family(name, create=True) creates one")

    def add(self, name: str) -> Keyspace:
        """Give a new family the next id. Raises UsageError if there is no room for it."""
        if "\n" in name:
            raise UsageError(f"a family's name has 1 to {NAME_BYTES_MAX} bytes and no line break")
        if len(self.ids) >= FAMILIES_MAX or self.next_id >= ID_MAX:
            raise UsageError(
                f"a database has at most {FAMILIES_MAX} families",
                hint="keep many small keyspaces in one family, each under a prefix; db.drop_family(name) makes room",
            )
        self.ids[name] = self.next_id
        self.next_id += 1
        return Keyspace(name, self.ids[name])


def encode_catalog(catalog: Catalog) -> bytes:
    body = _HEAD.pack(_VERSION, catalog.next_id, len(catalog.ids))
    for name, family_id in catalog.ids.items():
        body += _ENTRY.pack(family_id, len(name.encode())) + name.encode()
    return body + _CRC.pack(crc32c(body))


def decode_catalog(data: bytes | None) -> Catalog:
    """Decode the value of `CATALOG_KEY`. None means that no family was ever created. Raises Corruption."""
    if data is None:
        return Catalog()
    try:
        return _parse_catalog(data)
    except (ValueError, struct.error) as error:
        message = f"the catalog of families is malformed: {error} (docs/internals/formats/families.md)"
        raise Corruption(message) from None


def _parse_catalog(data: bytes) -> Catalog:
    """Parse a header, an entry with a name for each family, and a checksum. Raises ValueError or struct.error."""
    body = data[: -_CRC.size]
    version, next_id, count = _HEAD.unpack_from(body)
    (checksum,) = _CRC.unpack(data[-_CRC.size :])
    if checksum != crc32c(body):
        raise ValueError("wrong checksum")
    if version != _VERSION:
        raise ValueError(f"unknown version {version}")
    if count > FAMILIES_MAX or not FIRST_CREATED_ID <= next_id <= ID_MAX:
        raise ValueError("too many families, or an impossible next id")

    catalog = Catalog(next_id=next_id)
    offset = _HEAD.size
    for _ in range(count):
        family_id, size = _ENTRY.unpack_from(body, offset)
        offset += _ENTRY.size + size
        name = body[offset - size : offset].decode()
        if name in ("", PLAIN_NAME) or not FIRST_PROMOTED_ID <= family_id < next_id:
            raise ValueError("an impossible name or id")
        catalog.ids[name] = family_id
    if offset != len(body) or len(set(catalog.ids.values())) != count:
        raise ValueError("a wrong length, or a name or id twice")
    return catalog
