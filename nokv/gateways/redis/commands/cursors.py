"""The cursors of SCAN, HSCAN, SSCAN and ZSCAN, which page through ordered rows. Pure.

Clients expect a cursor to be a number, and a position among ordered rows does not fit into one. So a cursor is a hash
of the name of the next row, and the position is kept in memory and in a bounded table (`storage/positions.py`). If
both have lost it, the gateway searches for the name with that hash. If that row is gone too, the scan begins again.
Redis also allows a scan to return an element twice, and none is left out.

A scan in the order of names would never catch up with a faster writer of rising names. So its pages double each time
that it has passed as many rows as there are. It then ends within about twice the usual number of calls.
"""

import re
from collections.abc import Callable, Sequence
from hashlib import blake2b

from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import matches
from nokv.gateways.redis.core.arguments import integer, options, syntax_error
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.storage.layout import Pair, span
from nokv.gateways.redis.storage.positions import DOUBLINGS_MAX, Advance, Position, store_advances, stored_position

SMALL_COLLECTION = 128
"""A collection with at most this many members is returned in one page."""
PAGE_ROWS_MAX = 10_000
HASHED_CURSORS = range(1 << 32, 1 << 46)
"""The numbers that are given out as cursors. They have at most 14 digits, which is all that Lua prints."""


def literal_prefix(pattern: bytes) -> bytes:
    """Return the beginning of a glob pattern that every match has."""
    # It ends at the first special character: *, ?, [ or a backslash.
    return re.split(rb"[*?[\\]", pattern, maxsplit=1)[0]


def parse_cursor(word: bytes) -> int:
    """Parse a cursor as C's `strtoull` does: an empty word is 0, and a negative number wraps around."""
    # The word must be empty or have up to 20 digits after an optional sign, and its magnitude must fit into 64 bits.
    if not re.fullmatch(rb"([-+]?\d{1,20})?", word) or abs(int(word or 0)) >> 64:
        raise CommandError("ERR invalid cursor")
    return int(word or 0) % (1 << 64)


class Page:
    """One call of SCAN, HSCAN, SSCAN or ZSCAN."""

    def __init__(self, words: Sequence[bytes], *, with_type: bool = False) -> None:
        self.pattern = b"*"
        self.count = 10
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

    def read(self, call: Call, prefix: bytes, cursor: int, size: Callable[[], int]) -> tuple[bytes, list[Pair]]:
        """Return the next cursor, and the matching rows without their prefix. `size` counts all rows of the prefix."""
        start, end = span(prefix + literal_prefix(self.pattern))

        # 1. Find where the scan goes on.
        position, count = None, self.count
        if cursor:
            position = call.state.positions.get(cursor) or stored_position(call.unit, call.space, cursor)
            if position is None:
                position = Position(cursor, _search(call, cursor, prefix, start, end), size())
            start = max(start, prefix + position.name)
            count <<= position.doublings

        # 2. Read the page. One more row shows that the scan is not over, and names its next position.
        rows = [(row[len(prefix) :], value) for row, value in call.unit.scan(start, end, limit=count + 1)]
        reached = None
        if len(rows) > count:
            name, _ = rows.pop()
            rows_left = (size() if position is None else position.rows_left) - count
            doublings = 0 if position is None else position.doublings
            if rows_left < 0:  # The scan has passed as many rows as there were, so its pages double.
                rows_left = size()
                doublings = min(doublings + 1, DOUBLINGS_MAX)
            reached = Position(_cursor_for(call, name), name, rows_left, doublings)

        # 3. Remember where the scan goes on, or that it has ended.
        if cursor or reached:
            _record(call, Advance(call.space, cursor, reached))
        matching = [(name, value) for name, value in rows if matches(self.pattern, name)]
        return b"%d" % (reached.cursor if reached else 0), matching


def _record(call: Call, advance: Advance) -> None:
    """Keep the position that a scan has reached: in memory, and now or later in the store."""
    if call.state.has_other_gateways:  # The client may send its next call to another gateway at once.
        store_advances(call.unit, [advance])
    elif not call.lacks_rows():
        call.state.positions.save_later(advance)
    if advance.reached is not None:
        call.state.positions.add(advance.reached)


def _search(call: Call, cursor: int, prefix: bytes, start: bytes, end: bytes) -> bytes:
    """Return the name of a cursor that has no position. It is empty if the scan has to begin again."""
    if cursor not in HASHED_CURSORS:
        raise CommandError("ERR invalid cursor")
    if call.lacks_rows():  # this dry run is repeated when the cursor's rows have been fetched
        return b""
    names = (row[len(prefix) :] for row, _ in call.unit.walk(start, end))
    return next((name for name in names if _hashed(name) == cursor), b"")


def _hashed(place: bytes) -> int:
    digest = int.from_bytes(blake2b(place, digest_size=8).digest())
    return HASHED_CURSORS[digest % len(HASHED_CURSORS)]


def _cursor_for(call: Call, name: bytes) -> int:
    cursor = _hashed(name)
    while (taken := call.state.positions.get(cursor)) and taken.name != name:  # another name has the same hash
        cursor = _hashed(b"%d" % cursor)
    return cursor


def scan_members(call: Call, key: bytes, kind: int, tag: bytes, words: Sequence[bytes]) -> tuple[bytes, list[Pair]]:
    """Return the next cursor and a page of members. As in Redis, a small collection is returned at once."""
    cursor = parse_cursor(words[0])
    entry = call.find(key, kind)
    if entry is None:
        return b"0", []
    page = Page(words[1:])
    if entry.size <= SMALL_COLLECTION:
        page.count = SMALL_COLLECTION
        cursor = 0
    return page.read(call, entry.rows + tag, cursor, lambda: entry.size)
