"""Places on the earth. They are members of a sorted set, whose scores are geohashes of 52 bits. Pure.

A geohash interleaves the bits of a column (the longitude) and a row (the latitude) in a grid. So the places in one cell
of any coarser grid have consecutive scores. A search chooses a grid whose cells are about as large as its shape, reads
the score range of each cell that the shape touches, and keeps the places that are really inside.
"""

import heapq
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from nokv._ext.redis.geohash import EARTH_RADIUS_M, LATITUDE_MAX, decode, distance, within
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.ranks import Ranked, item_of, zadd, zset_change
from nokv._ext.redis.replies import NULL_ARRAY, CommandError, Decimal
from nokv.gateways.redis.commands.sorted_sets import scores
from nokv.gateways.redis.core.arguments import double, integer, options, syntax_error
from nokv.gateways.redis.core.call import Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.layout import ZSET

family = Family("geo")

BITS = 26  # the precision of each coordinate
UNITS = {b"m": 1.0, b"km": 1000.0, b"ft": 0.3048, b"mi": 1609.34}
_RADIANS = math.pi / 180
_MARGIN_DEGREES = 1e-5  # more than the error of a stored position
_LETTERS = b"0123456789bcdefghjkmnpqrstuvwxyz"
_SHOWN = "[WITHCOORD] [WITHDIST] [WITHHASH]"
_ORDER = "[COUNT count [ANY]] [ASC|DESC]"
_SHAPE = "FROMMEMBER|FROMLONLAT center [latitude] BYRADIUS|BYBOX size [height] unit"
_STORE = "[STORE destination|STOREDIST destination]"

Point = tuple[float, float]  # longitude and latitude


@family.writes("GEOADD key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]")
def geoadd(call: Call, key: bytes, *words: bytes) -> Reply:
    # The flags end at `first`. Each place after them has three words, which become a score and a member for ZADD.
    first = next((at for at, word in enumerate(words) if word.upper() not in (b"NX", b"XX", b"CH")), len(words))
    flags = {word.upper() for word in words[:first]}
    if (len(words) - first) % 3 or flags >= {b"NX", b"XX"}:
        raise syntax_error()
    zadd_words = list(words[:first])
    for at in range(first, len(words), 3):
        longitude, latitude, member = words[at : at + 3]
        zadd_words += b"%d" % _encode(_point((longitude, latitude))), member
    return zadd(call, key, *zadd_words)


@family.reads("GEOPOS key [member ...]")
def geopos(call: Call, key: bytes, *members: bytes) -> Reply:
    return [_coordinates(point) if point else NULL_ARRAY for point in _points(call, call.open(key, ZSET), members)]


@family.reads("GEOHASH key [member ...]")
def geohash(call: Call, key: bytes, *members: bytes) -> Reply:
    return [_standard_geohash(point) if point else None for point in _points(call, call.open(key, ZSET), members)]


@family.reads("GEODIST key member1 member2 [M|KM|FT|MI]")
def geodist(call: Call, key: bytes, one: bytes, other: bytes, *words: bytes) -> Reply:
    if len(words) > 1:
        raise syntax_error()
    unit = _unit(words[0]) if words else 1.0
    first, second = _points(call, call.open(key, ZSET), [one, other])
    return b"%.4f" % (distance(first, second) / unit) if first and second else None


@dataclass(slots=True)
class _Search:
    """A circle or a box around `center`, and how to present the members in it."""

    center: Point | None = None
    size: tuple[float, ...] = ()
    """The radius, or the width and the height, in meters."""
    unit: float = 1.0  # in meters
    count: int = 0  # 0 means all
    order: bytes = b""  # ASC, DESC, or empty
    destination: bytes | None = None
    stores_distance: bool = False

    def set_size(self, words: Sequence[bytes]) -> None:
        """Parse `radius unit` or `width height unit`."""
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
        if len(self.size) == 1:
            half_width = half_height = self.size[0]
        else:
            half_width, half_height = (size / 2 for size in self.size)

        # 1. Find how many degrees the shape reaches from its center. A distance spans the most degrees of longitude at
        # the latitude that is nearest to a pole. The haversine formula, solved for the longitude, gives them.
        latitude_reach = min(half_height / EARTH_RADIUS_M / _RADIANS, 180) + _MARGIN_DEGREES
        south, north = max(latitude - latitude_reach, -LATITUDE_MAX), min(latitude + latitude_reach, LATITUDE_MAX)
        sine = math.sin(min(half_width / EARTH_RADIUS_M, math.pi) / 2) / math.cos(max(-south, north) * _RADIANS)
        longitude_reach = 2 * math.asin(min(sine, 1)) / _RADIANS + _MARGIN_DEGREES

        # 2. Choose the finest grid in which that reach is at most 1.5 cells. The shape then touches at most 4 by 4.
        share_of_map = max(longitude_reach / 360, latitude_reach / 2 / LATITUDE_MAX)
        bits = max(min(int(math.log2(1.5 / share_of_map)), BITS), 0)

        # 3. List these cells. The columns wrap around the earth.
        west, east = _cell(longitude - longitude_reach, 180, bits), _cell(longitude + longitude_reach, 180, bits)
        rows = range(_cell(south, LATITUDE_MAX, bits), _cell(north, LATITUDE_MAX, bits) + 1)
        columns = {column % (1 << bits) for column in range(west, east + 1)}
        if 0 in columns:  # A longitude of exactly 180 is stored beyond the last cell.
            columns.add(1 << bits)
        shift = 2 * (BITS - bits)
        for cell in sorted(_interleave(column, row) for column in columns for row in rows):
            yield cell << shift, (cell + 1) << shift


@family.reads(f"GEOSEARCH key {_SHAPE} {_ORDER} {_SHOWN}", form="search")
@family.writes(f"GEOSEARCHSTORE destination source {_SHAPE} {_ORDER} [STOREDIST]", form="search")
@family.reads(f"GEORADIUS_RO key longitude latitude radius unit {_SHOWN} {_ORDER}", form="point")
@family.writes(f"GEORADIUS key longitude latitude radius unit {_SHOWN} {_ORDER} {_STORE}", form="point")
@family.reads(f"GEORADIUSBYMEMBER_RO key member radius unit {_SHOWN} {_ORDER}", form="member")
@family.writes(f"GEORADIUSBYMEMBER key member radius unit {_SHOWN} {_ORDER} {_STORE}", form="member")
def search(call: Call, *words: bytes, form: str) -> Reply:
    """Run any of the searches. The older forms have a `point` or a `member` and a radius before their options."""
    # 1. Parse the request. As in Redis, the radius around a member of an absent key is not checked.
    query = _Search()
    if form == "search" and call.command.writes:
        query.destination = words[0]
        words = words[1:]
    entry = call.open(words[0], ZSET)
    options_at = {"search": 1, "member": 4, "point": 5}[form]  # after the key, and any center, radius and unit
    if form != "search":
        query.center = _point(words[1:3]) if form == "point" else _member(call, entry, words[1])
        if entry.size or form == "point":
            query.set_size(words[options_at - 2 : options_at])
    given = _parse_options(call, query, entry, words[options_at:], form)

    # 2. Find the places, and store them or return them.
    places = _find(call, query, entry, stops_early=b"ANY" in given) if entry.size else []
    if query.destination is not None:
        event = b"geosearchstore" if form == "search" else b"georadiusstore"
        items = [
            item_of(meters / query.unit if query.stores_distance else score, name) for meters, name, score in places
        ]
        with call.result(query.destination, ZSET, event) as result:
            zset_change(call, result, items, [])
        return len(places)
    replies: list[Reply] = []
    for meters, name, score in places:
        details: list[Reply] = []
        if b"WITHDIST" in given:
            details.append(b"%.4f" % (meters / query.unit))
        if b"WITHHASH" in given:
            details.append(int(score))
        if b"WITHCOORD" in given:
            details.append(_coordinates(decode(score)))
        replies.append([name, *details] if details else name)
    return replies


def _parse_options(call: Call, query: _Search, entry: Entry, words: Sequence[bytes], form: str) -> set[bytes]:
    """Apply the options to `query`, and return their names. A center or a shape makes its alternative an error."""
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
            query.stores_distance = name == b"STOREDIST"
            if values:  # GEOSEARCHSTORE has named its destination already.
                query.destination = values[0]
        elif name.startswith(b"FROM"):
            query.center = _point(values) if name == b"FROMLONLAT" else _member(call, entry, values[0])
            known.pop(b"FROMMEMBER" if name == b"FROMLONLAT" else b"FROMLONLAT", None)
        elif name.startswith(b"BY"):
            query.set_size(values)
            known.pop(b"BYBOX" if name == b"BYRADIUS" else b"BYRADIUS", None)

    # Check the combination of the options. The errors have the texts of Redis.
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
    ranked = Ranked(call, entry)
    found: list[tuple[float, bytes, float]] = []
    for low, high in query.score_ranges():
        found += within(ranked.between(item_of(low, b""), item_of(high, b"")), query.center, query.size)
        if stops_early and len(found) >= query.count:
            del found[query.count :]
            break
    if query.order or (query.count and not stops_early):  # COUNT without ANY asks for the nearest places.
        select = heapq.nlargest if query.order == b"DESC" else heapq.nsmallest
        return select(query.count or len(found), found)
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
    """Return the position of a search's center. It is None only if the set is empty."""
    (point,) = _points(call, entry, [member])
    if point is None and entry.size:
        raise CommandError("ERR could not decode requested zset member")
    return point


def _coordinates(point: Point) -> Reply:
    """Format a position as Redis does, with 17 decimals and without trailing zeros."""
    return [Decimal((b"%.17f" % each).rstrip(b"0").rstrip(b".")) for each in point]


def _cell(degrees: float, limit: float, bits: int) -> int:
    """Return the cell of a coordinate, when the range from `-limit` to `limit` is divided into 2 ** `bits` cells."""
    return math.floor((degrees + limit) / (2 * limit) * (1 << bits))


def _interleave(column: int, row: int) -> int:
    """Return the number whose odd bits are those of `column`, and whose even bits are those of `row`."""
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)  # binary digits read in base 4 have a gap after each bit


def _encode(point: Point, latitude_max: float = LATITUDE_MAX) -> int:
    longitude, latitude = point
    return _interleave(_cell(longitude, 180, BITS), _cell(latitude, latitude_max, BITS))


def _standard_geohash(point: Point) -> bytes:
    """Return the geohash that other systems use, whose latitudes reach to the poles.

    It has eleven letters of five bits each. There are bits for only ten, so as in Redis the last one is 0."""
    code = _encode(point, latitude_max=90)
    return bytes(_LETTERS[(code >> shift) & 31] for shift in range(2 * BITS - 5, 0, -5)) + b"0"
