"""Cursors and random choices over ordered rows, for keys and for the members of collections. Pure.

Clients expect a cursor to be a number, and a position among ordered rows does not fit into one. So a cursor is a hash
of the name of the next row, and each gateway remembers the names of its recent cursors. If it does not know a cursor,
as after a restart, it searches for the name with that hash. If that row is gone too, the scan begins again. Redis also
allows a scan to return an element twice, and none is left out.

While a cluster has several gateways, a client may send each call to another one, which would have to search each time.
The name is then stored in a row, and the cursor is the number of that row. Scans that stop at the same name share it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from hashlib import blake2b

from nokv._ext.redis.ranks import shared_length
from nokv._ext.redis.replies import CommandError, LimitError
from nokv._ext.redis.text import matches
from nokv.redis.core.arguments import INT_MAX, integer, options, syntax_error
from nokv.redis.core.call import Call
from nokv.redis.storage.layout import CURSORS, Pair, span, u64

SMALL_COLLECTION = 128
PAGE_ROWS_MAX = 10_000
DRAWS_MAX = 1 << 20
CURSOR_PERIOD_MS = 3_600_000
"""The upper half of a row's number is the period in which it was stored. It is kept until the next one has ended."""
PERIODS = 1 << 14
"""Clients get the period modulo this. A cursor then has at most 14 digits, which is all that Lua prints."""
HASHED_CURSORS = range(1 << 32, PERIODS << 32)


def literal_prefix(pattern: bytes) -> bytes:
    return re.split(rb"[*?[\\]", pattern, maxsplit=1)[0]


def parse_cursor(word: bytes) -> int:
    if not re.fullmatch(rb"([-+]?\d{1,20})?", word) or abs(int(word or 0)) >> 64:
        raise CommandError("ERR invalid cursor")
    return int(word or 0) % (1 << 64)


class Page:
    """One call of SCAN, HSCAN, SSCAN or ZSCAN."""

    def __init__(self, words: Sequence[bytes], *, with_type: bool = False) -> None:
        self.pattern, self.count = b"*", 10
        self.type: bytes | None = None
        for name, (value,) in options(words, {b"MATCH": 1, b"COUNT": 1} | ({b"TYPE": 1} if with_type else {})):
            if name == b"MATCH":
                self.pattern = value
            elif name == b"TYPE":
                self.type = value.lower()
            else:
                self.count = min(integer(value), PAGE_ROWS_MAX)
                if self.count < 1:
                    raise syntax_error()

    def read(self, call: Call, prefix: bytes, cursor: int) -> tuple[bytes, list[Pair]]:
        """Return the next cursor, and the matching rows without their prefix."""
        start, end = span(prefix + literal_prefix(self.pattern))
        if cursor:
            start = max(start, prefix + _place_of(call, cursor, prefix, start, end))
        rows = [(row[len(prefix) :], value) for row, value in call.step.scan(start, end, limit=self.count + 1)]
        cursor = 0
        if len(rows) > self.count:
            place, _ = rows.pop()
            cursor = _stored_cursor(call, place) if call.state.has_other_gateways else _remembered_cursor(call, place)
        return b"%d" % cursor, [row for row in rows if matches(self.pattern, row[0])]


def _place_of(call: Call, cursor: int, prefix: bytes, start: bytes, end: bytes) -> bytes:
    """Return the name at which a scan of this range continues. It is empty if the scan has to begin again."""
    place = call.state.cursors.get(cursor)
    if place is None:
        place = call.step.get(_cursor_row(call, cursor))
    if place is not None:
        return place
    if cursor not in HASHED_CURSORS:
        raise CommandError("ERR invalid cursor")
    if call.lacks_rows():  # this dry run is repeated when the cursor's row has been fetched
        return b""
    names = (row[len(prefix) :] for row, _ in call.step.walk(start, end))
    return next((name for name in names if _hashed(name) == cursor), b"")


def _hashed(place: bytes) -> int:
    digest = int.from_bytes(blake2b(place, digest_size=8).digest())
    return HASHED_CURSORS[digest % len(HASHED_CURSORS)]


def _remembered_cursor(call: Call, place: bytes) -> int:
    cursor = _hashed(place)
    while call.state.cursors.get(cursor) not in (None, place):  # another name has the same hash
        cursor = _hashed(b"%d" % cursor)
    call.state.cursors.add(cursor, place)
    return cursor


def _stored_cursor(call: Call, place: bytes) -> int:
    period = call.now_ms // CURSOR_PERIOD_MS % PERIODS
    digest = _hashed(place)
    while True:
        cursor = period << 32 | digest & 0xFFFFFFFF | 1  # never 0, which ends a scan
        row = _cursor_row(call, cursor)
        stored = call.step.get(row)
        if stored is None:
            call.step.put(row, place)
        if stored in (None, place):
            return cursor
        digest += 2  # another name has the same hash


def _cursor_row(call: Call, cursor: int) -> bytes:
    """Return the row in which a cursor would be stored. Its number has the whole period."""
    period = cursor >> 32
    if period < PERIODS:  # no larger one is given out, so it finds no row
        latest = call.now_ms // CURSOR_PERIOD_MS + 1
        period += (latest - period) // PERIODS * PERIODS
    return CURSORS + u64(period << 32 | cursor & 0xFFFFFFFF)


def scan_members(call: Call, key: bytes, kind: int, tag: bytes, words: Sequence[bytes]) -> tuple[bytes, list[Pair]]:
    """Return the next cursor and a page of members. As in Redis, a small collection is returned at once."""
    cursor = parse_cursor(words[0])
    entry = call.find(key, kind)
    if entry is None:
        return b"0", []
    page = Page(words[1:])
    if entry.size <= SMALL_COLLECTION:
        page.count, cursor = SMALL_COLLECTION, 0
    return page.read(call, entry.rows + tag, cursor)


def random_row(call: Call, prefix: bytes) -> Pair | None:
    """Return a random row with this prefix. Among many rows the chances are not equal, because none are counted."""
    step, random = call.step, call.state.random
    start, end = span(prefix)
    while len(rows := step.scan(start, end, limit=33)) > 32:
        first, last = rows[0][0], step.scan(start, end, reverse=True, limit=1)[0][0]
        shared = shared_length(first, last)
        byte = random.randint(first[shared] if shared < len(first) else -1, last[shared])
        if byte < 0:
            rows = rows[:1]
            break
        start, end = span(step.scan(last[:shared] + bytes([byte]), end, limit=1)[0][0][: shared + 1])
    if not rows:
        return None
    row, value = random.choice(rows)
    return row[len(prefix) :], value


def parse_draws(words: Sequence[bytes], option: bytes) -> int:
    """Parse `count [OPTION]` and return the count."""
    count = integer(words[0], low=-INT_MAX)
    if len(words) > 2 or (len(words) == 2 and words[1].upper() != option):
        raise syntax_error()
    if count < -DRAWS_MAX:
        raise LimitError("ERR value is out of range")
    if len(words) == 2 and count > INT_MAX // 2:
        raise CommandError("ERR value is out of range")
    return count


def draw(call: Call, size: int, count: int) -> list[int]:
    """Return random ranks. With a negative count they may repeat."""
    if count >= size or not size:
        return list(range(size))
    random = call.state.random
    return random.sample(range(size), count) if count >= 0 else random.choices(range(size), k=-count)
