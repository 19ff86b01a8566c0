"""The positions at which scans go on, in memory and in a bounded table of rows. Pure.

Each database has ROWS rows with two positions each, and a cursor selects its row. A new position enters at the front
and pushes the last one out. A position moves to the back once its scan has gone on from it. So the many cursors of a
fast scan replace each other, and leave that of a paused scan alone.

A *row* is a key of the store, a *space* is the prefix of one database's rows, and a *unit* of work is one transaction.
"""

from collections.abc import Callable, Sequence
from typing import Annotated, NamedTuple

import msgspec

from nokv._ext.redis.heads import SPACES, Space
from nokv._ext.redis.unit import UnitOfWork
from nokv.gateways.redis.storage.layout import SECTION_AT, pack, unpack

ROWS = 8192
STORED_NAME_BYTES_MAX = 4096
"""A position at a longer name is only kept in memory."""
REMEMBERED_BYTES_MAX = 16 << 20
UNSAVED_MAX = 1024
"""If this many scans wait to be stored, the positions of further ones are only kept in memory."""
DOUBLINGS_MAX = 24
_SECTION = b"p"


class Position(msgspec.Struct, array_like=True, frozen=True):
    """The place in a scan that a cursor stands for."""

    cursor: int
    name: bytes
    """The key or member at which the scan goes on."""
    rows_left: int
    """How many more rows the scan may pass before the size of its pages doubles."""
    doublings: Annotated[int, msgspec.Meta(ge=0, le=DOUBLINGS_MAX)] = 0


class Advance(NamedTuple):
    """One call of a scan. It was given the cursor `used`, and has stopped at `reached`, which is None at the end."""

    space: Space
    used: int
    reached: Position | None


_POSITIONS = msgspec.msgpack.Decoder(list[Position])


def decode_positions(row: bytes | None) -> list[Position]:
    return [] if row is None else unpack(_POSITIONS, row)


def holds_positions(row: bytes) -> bool:
    """Return True if this row belongs to the table of positions of some database."""
    return row.startswith(SPACES) and row.startswith(_SECTION, SECTION_AT)


def stored_position(unit: UnitOfWork, space: Space, cursor: int) -> Position | None:
    """Return the position of a cursor, or None if it was never stored or has been pushed out."""
    positions = decode_positions(unit.get(_row_of(space, cursor)))
    return next((position for position in positions if position.cursor == cursor), None)


def store_advances(unit: UnitOfWork, advances: Sequence[Advance]) -> None:
    """Move each used position to the back of its row, and put each reached one at the front of its own."""
    for space, used, reached in advances:
        if used:  # The cursor 0 begins a scan, and has no position.
            row = _row_of(space, used)
            positions = decode_positions(unit.get(row))
            if len(positions) > 1 and positions[0].cursor == used:
                unit.put(row, pack(positions[::-1]))
        if reached is not None and len(reached.name) <= STORED_NAME_BYTES_MAX:
            row = _row_of(space, reached.cursor)
            positions = decode_positions(unit.get(row))
            if positions[:1] != [reached]:  # It is not at the front yet.
                others = [position for position in positions if position.cursor != reached.cursor]
                unit.put(row, pack([reached, *others[:1]]))


def _row_of(space: Space, cursor: int) -> bytes:
    return space.prefix + _SECTION + (cursor % ROWS).to_bytes(2)


class RecentPositions:
    """The positions of a gateway's recent scans. When they fill REMEMBERED_BYTES_MAX, the older half is forgotten.

    Any thread may call the methods. A race can only forget a position early."""

    def __init__(self) -> None:
        self._newer: dict[int, Position] = {}
        self._older: dict[int, Position] = {}
        self._newer_bytes = 0
        self._unsaved: dict[tuple[int, int], list[Advance]] = {}  # by the space and the latest cursor of each scan
        self.on_unsaved: Callable[[], None] = lambda: None
        """Called whenever an advance has been queued."""

    def get(self, cursor: int) -> Position | None:
        return self._newer.get(cursor, self._older.get(cursor))

    def add(self, position: Position) -> None:
        """Remember a position in memory."""
        if position.cursor not in self._newer:
            if self._newer_bytes >= REMEMBERED_BYTES_MAX // 2:
                self._older = self._newer
                self._newer = {}
                self._newer_bytes = 0
            self._newer_bytes += len(position.name) + 200  # Python needs about this much more for the item.
        self._newer[position.cursor] = position

    def save_later(self, advance: Advance) -> None:
        """Queue the last two positions of a scan that has not ended. A client repeats a call whose reply was lost."""
        earlier = self._unsaved.pop((advance.space.number, advance.used), [])
        if advance.reached is None or len(self._unsaved) >= UNSAVED_MAX:
            return
        if earlier:  # Merge the earlier calls into one, from the first cursor to the last position.
            earlier = [Advance(advance.space, earlier[0].used, earlier[-1].reached)]
        self._unsaved[advance.space.number, advance.reached.cursor] = [*earlier, advance]
        self.on_unsaved()

    def take_unsaved(self) -> list[Advance]:
        """Return all queued advances for `store_advances`, and empty the queue."""
        return [advance for scan in list(self._unsaved) for advance in self._unsaved.pop(scan, ())]
