"""Places on the earth. They are members of a sorted set, whose scores are geohashes of 52 bits. Pure."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from nokv._ext.redis.geohash import EARTH_RADIUS_M, LATITUDE_MAX, decode, distance, within
from nokv._ext.redis.keyspace import Entry
from nokv._ext.redis.ranks import Ranked, item_of, zadd, zset_change
from nokv._ext.redis.replies import NULL_ARRAY, CommandError, Decimal
from nokv.redis.commands.sorted_sets import scores
from nokv.redis.core.arguments import double, integer, options, syntax_error
from nokv.redis.core.call import Call, Reply
from nokv.redis.core.table import Family
from nokv.redis.storage.layout import ZSET

family = Family("geo")

BITS = 26  # the precision of each coordinate
UNITS = {b"m": 1.0, b"km": 1000.0, b"ft": 0.3048, b"mi": 1609.34}
_RADIANS = math.pi / 180
_LETTERS = b"0123456789bcdefghjkmnpqrstuvwxyz"
_SHOWN = "[WITHCOORD] [WITHDIST] [WITHHASH]"
_ORDER = "[COUNT count [ANY]] [ASC|DESC]"
_SHAPE = "FROMMEMBER|FROMLONLAT center [latitude] BYRADIUS|BYBOX size [height] unit"
_STORE = "[STORE destination|STOREDIST destination]"

Point = tuple[float, float]  # longitude and latitude


@family.writes("GEOADD key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]")
def geoadd(call: Call, key: bytes, *words: bytes) -> Reply:
    first = next((at for at, word in enumerate(words) if word.upper() not in (b"NX", b"XX", b"CH")), len(words))
    if (len(words) - first) % 3 or {word.upper() for word in words[:first]} >= {b"NX", b"XX"}:
        raise syntax_error()
    pairs = [(b"%d" % _encode(_point(words[at : at + 2])), words[at + 2]) for at in range(first, len(words), 3)]
    return zadd(call, key, *words[:first], *(word for pair in pairs for word in pair))


@family.reads("GEOPOS key [member ...]")
def geopos(call: Call, key: bytes, *members: bytes) -> Reply:
    return [_coordinates(point) if point else NULL_ARRAY for point in _points(call, call.open(key, ZSET), members)]


@family.reads("GEOHASH key [member ...]")
def geohash(call: Call, key: bytes, *members: bytes) -> Reply:
    codes = (point and _encode(point, 90) for point in _points(call, call.open(key, ZSET), members))
    return [
        None if code is None else bytes(_LETTERS[code >> at & 31] for at in range(47, 0, -5)) + b"0" for code in codes
    ]


@family.reads("GEODIST key member1 member2 [M|KM|FT|MI]")
def geodist(call: Call, key: bytes, one: bytes, other: bytes, *words: bytes) -> Reply:
    if len(words) > 1:
        raise syntax_error()
    unit = _unit(words[0]) if words else 1.0
    first, second = _points(call, call.open(key, ZSET), [one, other])
    return first and second and b"%.4f" % (distance(first, second) / unit)


@dataclass(slots=True)
class _Search:
    """A circle or a box around `center`, and how to present the members in it."""

    center: Point | None = None
    size: tuple[float, ...] = ()
    """The radius, or the width and the height, in meters."""
    unit: float = 1.0
    count: int = 0
    order: bytes = b""
    destination: bytes | None = None
    stores_distance: bool = False

    def set_size(self, words: Sequence[bytes]) -> None:
        names = ["radius"] if len(words) == 2 else ["width", "height"]
        sizes = [double(word, f"ERR need numeric {name}") for word, name in zip(words, names, strict=False)]
        if min(sizes) < 0:
            raise CommandError(f"ERR {' or '.join(reversed(names))} cannot be negative")
        self.unit = _unit(words[-1])
        self.size = tuple(size * self.unit for size in sizes)

    def score_ranges(self) -> Iterator[tuple[int, int]]:
        """Yield the geohash ranges of at most 16 cells that cover the shape."""
        assert self.center is not None
        longitude, latitude = self.center
        half_width, half_height = self.size * 2 if len(self.size) == 1 else (size / 2 for size in self.size)
        height = min(half_height / EARTH_RADIUS_M / _RADIANS, 180) + 1e-5
        south, north = max(latitude - height, -LATITUDE_MAX), min(latitude + height, LATITUDE_MAX)
        sine = math.sin(min(half_width / EARTH_RADIUS_M, math.pi) / 2) / math.cos(max(-south, north) * _RADIANS)
        width = 2 * math.asin(min(sine, 1)) / _RADIANS + 1e-5
        bits = max(min(int(math.log2(1.5 / max(width / 360, height / 2 / LATITUDE_MAX))), BITS), 0)
        west, east = (_cell(each, 180, bits) for each in (longitude - width, longitude + width))
        rows = range(_cell(south, LATITUDE_MAX, bits), _cell(north, LATITUDE_MAX, bits) + 1)
        columns = {column % (1 << bits) for column in range(west, east + 1)}
        columns |= {1 << bits} if 0 in columns else set()  # a longitude of exactly 180 is stored beyond the last cell
        for cell in sorted(_interleave(column, row) for column in columns for row in rows):
            yield cell << 2 * (BITS - bits), cell + 1 << 2 * (BITS - bits)


@family.reads(f"GEOSEARCH key {_SHAPE} {_ORDER} {_SHOWN}", form="search")
@family.writes(f"GEOSEARCHSTORE destination source {_SHAPE} {_ORDER} [STOREDIST]", form="search")
@family.reads(f"GEORADIUS_RO key longitude latitude radius unit {_SHOWN} {_ORDER}", form="point")
@family.writes(f"GEORADIUS key longitude latitude radius unit {_SHOWN} {_ORDER} {_STORE}", form="point")
@family.reads(f"GEORADIUSBYMEMBER_RO key member radius unit {_SHOWN} {_ORDER}", form="member")
@family.writes(f"GEORADIUSBYMEMBER key member radius unit {_SHOWN} {_ORDER} {_STORE}", form="member")
def search(call: Call, *words: bytes, form: str) -> Reply:
    query, command = _Search(), call.command
    if form == "search" and command.writes:
        query.destination, words = words[0], words[1:]
    entry = call.open(words[0], ZSET)
    first = {"search": 1, "member": 4, "point": 5}[form]
    if form != "search":
        query.center = _point(words[1:3]) if form == "point" else _member(call, entry, words[1])
        if entry.size or form == "point":
            query.set_size(words[first - 2 : first])
    given = _parse_options(call, query, entry, words[first:], form)
    found = _find(call, query, entry, stops_early=b"ANY" in given) if entry.size else []
    if query.destination is not None:
        with call.result(
            query.destination, ZSET, b"geosearchstore" if form == "search" else b"georadiusstore"
        ) as result:
            items = [item_of(far / query.unit if query.stores_distance else score, name) for far, name, score in found]
            zset_change(call, result, items, [])
        return len(found)
    rows = [
        [name]
        + [b"%.4f" % (far / query.unit)] * (b"WITHDIST" in given)
        + [int(score)] * (b"WITHHASH" in given)
        + ([_coordinates(decode(score))] if b"WITHCOORD" in given else [])
        for far, name, score in found
    ]
    return [row if len(row) > 1 else row[0] for row in rows]


def _parse_options(call: Call, query: _Search, entry: Entry, words: Sequence[bytes], form: str) -> set[bytes]:
    known = dict.fromkeys((b"WITHDIST", b"WITHHASH", b"WITHCOORD", b"ANY", b"ASC", b"DESC"), 0) | {b"COUNT": 1}
    if form == "search":
        known |= {b"FROMMEMBER": 1, b"FROMLONLAT": 2, b"BYRADIUS": 2, b"BYBOX": 3}
    if call.command.writes:
        known |= {b"STOREDIST": 0} if form == "search" else {b"STORE": 1, b"STOREDIST": 1}
    given = set()
    for name, values in options(words, known):
        given.add(name)
        if name == b"COUNT":
            if (count := integer(values[0])) <= 0:
                raise CommandError("ERR COUNT must be > 0")
            query.count = count
        elif name in (b"ASC", b"DESC"):
            query.order = name
        elif name.startswith(b"STORE"):
            query.destination, query.stores_distance = values[0] if values else query.destination, name != b"STORE"
        elif name.startswith(b"FROM"):
            query.center = _point(values) if name == b"FROMLONLAT" else _member(call, entry, values[0])
            known.pop(b"FROMMEMBER" if name == b"FROMLONLAT" else b"FROMLONLAT", None)
        elif name.startswith(b"BY"):
            query.set_size(values)
            known.pop(b"BYBOX" if name == b"BYRADIUS" else b"BYRADIUS", None)
    if query.destination is not None and given & {b"WITHDIST", b"WITHHASH", b"WITHCOORD"}:
        what = "GEOSEARCHSTORE" if form == "search" else "STORE option in GEORADIUS"
        raise CommandError(f"ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
    for pair, link in (((b"FROMMEMBER", b"FROMLONLAT"), "or"), ((b"BYRADIUS", b"BYBOX"), "and")):
        if form == "search" and not given.intersection(pair):
            names = f" {link} ".join(map(bytes.decode, pair))
            raise CommandError(f"ERR exactly one of {names} can be specified for {call.command.name.upper()}")
    if b"ANY" in given and not query.count:
        raise CommandError("ERR the ANY argument requires COUNT argument")
    return given


def _find(call: Call, query: _Search, entry: Entry, *, stops_early: bool) -> list[tuple[float, bytes, float]]:
    """Return (distance, member, score) of the members that the query selects."""
    assert query.center is not None
    found, ranked = list[tuple[float, bytes, float]](), Ranked(call, entry)
    for low, high in query.score_ranges():
        found += within(ranked.between(item_of(low, b""), item_of(high, b"")), query.center, query.size)
        if stops_early and len(found) >= query.count:
            del found[query.count :]
            break
    if query.order or (query.count and not stops_early):
        return (heapq.nlargest if query.order == b"DESC" else heapq.nsmallest)(query.count or len(found), found)
    return found[: query.count or None]


def _unit(word: bytes) -> float:
    if word.lower() not in UNITS:
        raise CommandError("ERR unsupported unit provided. please use M, KM, FT, MI")
    return UNITS[word.lower()]


def _point(words: Sequence[bytes]) -> Point:
    longitude, latitude = map(double, words)
    if abs(longitude) > 180 or abs(latitude) > LATITUDE_MAX:
        raise CommandError(f"ERR invalid longitude,latitude pair {longitude:f},{latitude:f}")
    return longitude, latitude


def _points(call: Call, entry: Entry, members: Sequence[bytes]) -> list[Point | None]:
    found = scores(call, entry, members)
    return [decode(found[member]) if member in found else None for member in members]


def _member(call: Call, entry: Entry, member: bytes) -> Point | None:
    if (point := _points(call, entry, [member])[0]) is None and entry.size:
        raise CommandError("ERR could not decode requested zset member")
    return point


def _coordinates(point: Point) -> Reply:
    return [Decimal((b"%.17f" % each).rstrip(b"0").rstrip(b".")) for each in point]


def _cell(degrees: float, limit: float, bits: int) -> int:
    return math.floor((degrees + limit) / (2 * limit) * (1 << bits))


def _interleave(column: int, row: int) -> int:
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)  # binary digits read in base 4 have a gap after each bit


def _encode(point: Point, latitude_max: float = LATITUDE_MAX) -> int:
    return _interleave(_cell(point[0], 180, BITS), _cell(point[1], latitude_max, BITS))
