"""The question with which a client asks a store to summarize a page of a scan, and the part that answers it. Pure.

The store reads the page as for any scan, so locks, expiry and the bound on a step are those of scans. It then gives the
rows to the same compiled reader as the client would, without the program's classes. If that cannot read a row, or the
part would not be the client's own result, the store sends the rows instead. docs/internals/formats/summaries.md has the
bytes.
"""

import decimal
import functools
import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, datetime
from typing import Any
from uuid import UUID

from nokv._ext.cluster.command import PackedPairs
from nokv._ext.typed.fields import Summarizer, Summary
from nokv.api.schema.codec import decode_declaration, encode_declaration
from nokv.api.schema.model import Declaration, State, StoredIndex
from nokv.api.schema.reading import FieldReads, SummaryPlan, SummarySource
from nokv.cluster.keyspace import PLAIN, PREFIX_BYTES, RESERVED
from nokv.errors import Corruption, NoKVError, UsageError

VERSION = 1
LAYOUT_BYTES_MAX = 64 << 10
"""A client with a larger layout scans the rows."""
QUESTION_BYTES_MAX = 512 << 10
GROUPS_MIN, ROWS_PER_GROUP_MIN = 64, 4
"""A part with more than GROUPS_MIN groups must have this many rows for each, or else the rows are cheaper."""
UNREADABLE = (ValueError, TypeError, ArithmeticError, RecursionError)

type Pair = tuple[bytes, bytes]


@dataclass(frozen=True, slots=True)
class Question:
    """Says how the raw pairs of a scan become rows, and what to compute from those."""

    family_id: int = 0
    skipped: int = 0
    """The number of bytes with which each key of the family begins, and that do not belong to the row."""
    claims: tuple[bytes, bytes | None] | None = None
    """For a unique index, whose entries are a key followed by its value: the range of the entries that count."""
    layout: bytes = b""
    """A result of `layout_of`. Without one, the rows are only counted."""

    def rows(self, pairs: list[Pair], *, has_values: bool) -> list[Any]:
        """Return the rows for the compiled reader."""
        if not self.family_id:  # Some keys of the plain family are escaped.
            pairs = [(PLAIN.unwrap(key), value) for key, value in pairs]
        start = self._row_start
        if self.claims is not None:
            first, last = self.claims
            entries = [key[start:] + owner for key, owner in pairs]
            return [entry for entry in entries if first <= entry and (last is None or entry < last)]
        return [(key[start:], value) for key, value in pairs] if has_values else [key[start:] for key, _ in pairs]

    def add_to(self, summarizer: Summarizer, pairs: PackedPairs, *, has_values: bool) -> None:
        """Add the rows, without an object for each of them where that is possible."""
        if self.claims is None and (self.family_id or pairs.last < RESERVED):
            pairs.feed(summarizer.add, self._row_start)
        else:
            summarizer.add(self.rows(pairs.unpacked(), has_values=has_values))

    @property
    def _row_start(self) -> int:
        return self.skipped + (PREFIX_BYTES if self.family_id else 0)

    def encode(self) -> bytes:
        claims = self.claims and [None if bound is None else bound.hex() for bound in self.claims]
        return bytes([VERSION]) + json.dumps([self.family_id, self.skipped, claims]).encode() + b"\n" + self.layout


def decode_question(data: bytes) -> Question:
    """Raise UsageError if the question or its layout is malformed, or of another version."""
    try:
        if data[:1] != bytes([VERSION]) or len(data) > QUESTION_BYTES_MAX:
            raise ValueError("its version or its size is unknown")
        header, layout = data[1:].split(b"\n", 1)
        family_id, skipped, claims = json.loads(header.decode())
        if not all(type(number) is int and 0 <= number < 1 << 32 for number in (family_id, skipped)):
            raise ValueError("a number is out of range")
        if claims is not None:
            first, last = claims
            claims = bytes.fromhex(first), None if last is None else bytes.fromhex(last)
        if layout:
            _plan_of(layout)
        return Question(family_id, skipped, claims, layout)
    except (*UNREADABLE, NoKVError) as error:
        raise UsageError(f"the question of a summary is malformed: {error!s:.200}") from None


# -- layouts ----------------------------------------------------------------------------------------------------------
@functools.lru_cache(maxsize=256)
def layout_of(source: SummarySource) -> bytes | None:
    """Return the types and the fields of a summary as data, or None if they are too large."""
    indexes = () if source.index is None else (StoredIndex(source.index, 1, State.READY),)
    try:
        declaration = encode_declaration(Declaration(source.schema, indexes=indexes, next_number=2))
    except UsageError:
        return None
    layout = json.dumps([source.field, source.by]).encode() + b"\n" + declaration
    return layout if len(layout) <= LAYOUT_BYTES_MAX else None


@functools.lru_cache(maxsize=64)
def _plan_of(layout: bytes) -> SummaryPlan:
    if len(layout) > LAYOUT_BYTES_MAX:
        raise ValueError("its layout is too large")
    names, data = layout.split(b"\n", 1)
    field, by = json.loads(names.decode())
    declaration = decode_declaration(data, "of the question")
    index = declaration.indexes[0].definition if declaration.indexes else None
    return FieldReads(declaration.schema, None, index).summary(field, by)


# -- parts ------------------------------------------------------------------------------------------------------------
_TAGS: dict[type, tuple[str, Callable[[Any], str], Callable[[str], Any]]] = {
    bytes: ("bytes", bytes.hex, bytes.fromhex),
    date: ("date", date.isoformat, date.fromisoformat),
    datetime: ("datetime", datetime.isoformat, datetime.fromisoformat),
    UUID: ("uuid", str, UUID),
    decimal.Decimal: ("decimal", str, decimal.Decimal),
}
_UNTAGGED = (type(None), bool, int, float, str)
_PARSERS = {tag: parse for tag, _, parse in _TAGS.values()}


def part_of(question: Question, pairs: PackedPairs, *, has_values: bool) -> bytes | None:
    """Return the answer for a page, or None if the client must get the pairs themselves."""
    if not question.layout:
        return b"%d" % len(pairs if question.claims is None else question.rows(pairs.unpacked(), has_values=True))
    plan = _plan_of(question.layout)
    summarizer = plan.begin()
    try:
        # A sum that had to be rounded would depend on the client's context, and on where the pages end.
        with decimal.localcontext(decimal.Context(traps=[decimal.Rounded, decimal.InvalidOperation])):
            question.add_to(summarizer, pairs, has_values=has_values)
            if len(summarizer.groups) > max(GROUPS_MIN, len(pairs) // ROWS_PER_GROUP_MIN):
                return None
            groups = [
                [*map(_plain, (group,) if plan.group_count == 1 else group), *map(_plain, summary._part())]
                for group, summary in summarizer.groups.items()
            ]
        return json.dumps(groups, allow_nan=False, separators=(",", ":")).encode()
    except UNREADABLE:
        return None


def _plain(value: Any) -> Any:
    """Return a value as JSON has it. Raise ValueError for NaN, whose place among others depends on their order."""
    if type(value) in _UNTAGGED:
        return value
    if type(value) not in _TAGS or value != value:
        raise ValueError("a part cannot have this value")
    tag, as_text, _ = _TAGS[type(value)]
    return [tag, as_text(value)]


def _member(enum: Any, value: Any) -> Any:
    return value if enum is None or value is None else enum(value)


def count_in(part: bytes) -> int:
    """Return the number of rows that answers a question without a layout."""
    if not part.isdigit() or len(part) > 20:
        raise Corruption("a store has answered a count with something else than a number")
    return int(part)


def add_part(summarizer: Summarizer, source: SummarySource, part: bytes) -> bool:
    """Add the part of the next page. Return False, and add nothing, if the program's enum lacks one of its groups."""
    groups = _decode_part(part, len(source.by))
    try:
        keys = [tuple(map(_member, source.enums, items, strict=True)) for items, _ in groups]
    except ValueError:
        return False
    for key, (_, summary) in zip(keys, groups, strict=True):
        summarizer.groups.setdefault(key[0] if len(key) == 1 else key, Summary())._add_part(*summary)
    return True


def _decode_part(part: bytes, group_count: int) -> list[tuple[list[Any], list[Any]]]:
    """Return the fields and the summary of each group."""
    groups = []
    try:
        for stated in json.loads(part):
            items = [item if type(item) in _UNTAGGED else _PARSERS[item[0]](item[1]) for item in stated]
            _check_summary(*items[group_count:])
            groups.append((items[:group_count], items[group_count:]))
    except (*UNREADABLE, LookupError, AttributeError) as error:
        raise Corruption(f"a store's part of a summary is malformed: {error!s:.200}") from None
    return groups


def _check_summary(count: Any, value_count: Any, _min: Any, _max: Any, exact: Any, real_sum: Any, lost: Any) -> None:
    are_counts = type(count) is type(value_count) is int and 0 <= value_count <= count < 1 << 32
    are_sums = isinstance(exact, int | decimal.Decimal | None) and isinstance(real_sum, float | None)
    if not are_counts or not are_sums or type(lost) is not float:
        raise ValueError("a number of a group is impossible")
