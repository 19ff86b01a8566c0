"""The part of `repair` that concerns declared families. A directory without declarations rarely imports this module.

An index must not answer once a repair has lost some of its entries or records, not even if the repair is interrupted.
So the declarations are changed in a table that becomes current together with the salvaged ones. The indexes are built
afterwards, in the repaired database. In tables, a key begins with one byte that holds the id of its family.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Protocol

from nokv._ext.sst.table import Table
from nokv._ext.sst.valuefile import ValueFile, resolve_reference
from nokv.api.hidden import DECLARATIONS, RECORDS_FAMILY, declaration_key, entries_range, ranges_of
from nokv.api.schema.codec import decode_declaration
from nokv.api.schema.losses import distrusted
from nokv.engine.sst.table import LOWEST_TRAILER
from nokv.errors import Corruption

PUT, REFERENCE = 1, 4  # the kinds of entries that a declaration can have (docs/internals/formats/sst.md)
PROBED_ENTRIES = 1024  # of each table, in the search for a hidden family that has lost its name


class Loss(Protocol):
    """See `LostRange`."""

    @property
    def family(self) -> str: ...
    @property
    def start(self) -> bytes: ...
    @property
    def end(self) -> bytes | None: ...
    @property
    def stale(self) -> bool: ...


@dataclass(slots=True)
class Distrust:
    """The writes to the hidden family that stop the doubtful indexes. None deletes a key."""

    writes: dict[bytes, bytes | None] = field(default_factory=dict)
    deleted_ranges: list[tuple[bytes, bytes]] = field(default_factory=list)
    families: list[str] = field(default_factory=list)
    """Those whose indexes have to be built."""
    notes: list[str] = field(default_factory=list)


class Declarations:
    """Reads the declarations in tables, which need not have an order."""

    def __init__(self, tables: Sequence[Table], values: Mapping[int, ValueFile]) -> None:
        self._tables = tables
        self._values = dict(values)

    def are_in(self, family_id: int) -> bool:
        """Return True if this family has a declaration, whose checksum shows that it is the hidden one."""
        entries = (entry for table in self._tables for entry in islice(self._entries(table, family_id), PROBED_ENTRIES))
        return any(data is not None and _is_intact(data) for _, _, data in entries)

    def distrust(self, family_id: int, losses: Sequence[Loss], *, lost_elsewhere: bool) -> Distrust:
        """Decide what becomes of each declaration in the hidden family, which has this id."""
        found = Distrust()
        hidden_losses = [loss for loss in losses if loss.family == RECORDS_FAMILY]
        for key, data in self._newest(family_id).items():
            family = key.removeprefix(DECLARATIONS).decode(errors="replace")
            # An older declaration could make an upgrade convert the records a second time.
            is_stale = any(loss.stale and _overlaps(loss, key, key + b"\0") for loss in hidden_losses)
            has_lost_rows = any(_overlaps(loss, *keys) for loss in hidden_losses for keys in ranges_of(family))
            if is_stale or not _is_intact(data):
                found.writes[key] = None
                found.notes.append(f"the family {family!r} has lost its declaration; its program declares it again")
            elif lost_elsewhere or has_lost_rows or any(loss.family == family for loss in losses):
                found.writes[key] = distrusted(data, family)
                found.families.append(family)
            else:
                continue
            found.deleted_ranges.append(entries_range(family))
        if any(_overlaps(loss, declaration_key(""), DECLARATIONS + b"\xff") for loss in hidden_losses):
            found.notes.append("declarations may be missing; such a family has no indexes until it is declared again")
        return found

    def _newest(self, family_id: int) -> dict[bytes, bytes]:
        newest: dict[bytes, tuple[int, bytes | None]] = {}
        for table in self._tables:
            for key, sequence, data in self._entries(table, family_id):
                if key not in newest or newest[key][0] < sequence:
                    newest[key] = sequence, data
        range_deletes = [ranges for table in self._tables if (ranges := table.ranges()) is not None]
        return {
            key[1:]: data
            for key, (sequence, data) in sorted(newest.items())
            if data is not None and all(ranges.cover(key) <= sequence for ranges in range_deletes)
        }

    def _entries(self, table: Table, family_id: int) -> Iterator[tuple[bytes, int, bytes | None]]:
        """Yield the keys that would be declarations in this family, with their sequences and their values."""
        prefix = bytes((family_id,)) + DECLARATIONS
        cursor = table.cursor()
        cursor.seek(prefix + LOWEST_TRAILER)
        while cursor.valid and cursor.entry[0].startswith(prefix):
            key, sequence, kind, value = cursor.entry
            if kind == REFERENCE:
                value = resolve_reference(self._values, value)
            yield key, sequence, value if kind in (PUT, REFERENCE) else None
            cursor.next()


def _is_intact(data: bytes) -> bool:
    """Raise NotSupported for a declaration of a later release, whose indexes this one could not stop."""
    try:
        decode_declaration(data, "")
    except Corruption:
        return False
    return True


def _overlaps(loss: Loss, start: bytes, end: bytes) -> bool:
    return loss.start < end and (loss.end is None or start < loss.end)
