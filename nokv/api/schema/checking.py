"""Compares the indexes of a family with its records, in one snapshot and in bounded memory.

Looking up each record's entries, and each entry's record, would be two random reads for each entry. Instead, one scan
adds the hashes of the rows that the records call for to a fixed number of sums, and another subtracts those of the rows
that are stored. A healthy index leaves only zeros. Otherwise both scans are repeated, and keep the rows that belong to
some of the other sums. The function works with any store, blocking or not (driving.py).
"""

import contextlib
import shlex
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import partial
from itertools import islice
from typing import Any

from nokv._ext.typed.entries import IndexPlan, Keeper
from nokv.api.hidden import RECORDS_FAMILY, declaration_key
from nokv.api.schema.driving import resolved
from nokv.api.schema.keepers import keeper_to_read
from nokv.api.schema.procedures import Progress
from nokv.errors import NotFound, UsageError

FAULTS_MAX = 100
"""At most this many faults are reported for each index, and this many records that do not fit."""
SUMS = 1 << 16
PROGRESS_ROWS = 4096

type Expiry = int | None
type Visitor = Callable[[IndexPlan, bytes, bytes, Expiry], object]
"""Gets an index, the key and the value of one of its rows in the hidden family, and the expiry of that row."""


class FaultKind(StrEnum):
    MISSING = "missing"
    """A record lacks one of its entries."""
    DANGLING = "dangling"
    """An entry has no record, or its record has other values."""
    EXPIRY = "expiry"
    """An entry does not expire with its record."""
    DUPLICATE = "duplicate"
    """Two records have the same value of a unique index."""
    MISFIT = "misfit"
    """A record does not fit the declaration."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One disagreement. `key` is the stored key of the record, and is None for a malformed entry."""

    kind: FaultKind
    family: str
    index: str | None
    key: bytes | None
    problem: str

    @property
    def remedy(self) -> str:
        """What repairs this fault."""
        if self.index is None:
            return f"correct that record of {self.family} with nokv patch or put, or delete it with nokv del"
        rebuild = shlex.join(["nokv", "index", "rebuild", self.family, self.index])
        return f"change or delete one of the two, and then: {rebuild}" if self.kind is FaultKind.DUPLICATE else rebuild

    def __str__(self) -> str:
        return f"{self.problem} ({self.remedy})"


async def check_indexes(db: Any, family: str, progress: Progress | None = None) -> list[Fault]:
    """Return the faults of a family's records and of its complete indexes. Nothing is written.

    A family has none if it is not declared, or is being adopted or upgraded. Raise the error that a writer would get if
    its declaration cannot be read. `progress` gets the number of records and entries that have been read."""
    snapshot = await resolved(db.snapshot())
    try:
        try:
            hidden = snapshot.family(RECORDS_FAMILY)
            data = await resolved(hidden.get(declaration_key(family)))
        except NotFound:
            return []
        keeper = None if data is None else keeper_to_read(family, data)
        if keeper is None:
            return []
        if keeper.declaration is None:
            assert keeper.refusal is not None
            raise keeper.refusal()
        if not keeper.declaration.can_be_checked:
            return []
        return await _Comparison(keeper, snapshot.family(family), hidden, progress).faults()
    finally:
        await resolved(snapshot.close())


class _Comparison:
    """The scans of one family. `records` and `hidden` are views of the same snapshot."""

    def __init__(self, keeper: Keeper, records: Any, hidden: Any, progress: Progress | None) -> None:
        self._keeper = keeper
        self._plans = [plan for plan in keeper.indexes if plan.is_ready]
        self._records = records
        self._hidden = hidden
        self._progress = progress
        self._rows_read = 0
        self._misfits: dict[bytes, Fault] = {}

    async def faults(self) -> list[Fault]:
        suspects = await self._unequal_sums()
        wanted: dict[tuple[IndexPlan, bytes], list[tuple[bytes, Expiry]]] = {}
        stored: dict[tuple[IndexPlan, bytes], tuple[bytes, Expiry]] = {}

        def want(plan: IndexPlan, entry: bytes, value: bytes, expiry: Expiry) -> None:
            if hash(entry) % SUMS in suspects[plan]:
                rows = wanted.setdefault((plan, entry), [])
                if len(rows) < 2:  # Two owners are enough to show a duplicate.
                    rows.append((value, expiry))

        def find(plan: IndexPlan, entry: bytes, value: bytes, expiry: Expiry) -> None:
            if hash(entry) % SUMS in suspects[plan]:
                stored[plan, entry] = value, expiry

        if any(suspects.values()):
            await self._visit(want, find)
        faults = list(self._misfits.values())
        for plan in self._plans:
            entries = sorted(entry for its_plan, entry in wanted.keys() | stored.keys() if its_plan is plan)
            found = (
                fault
                for entry in entries
                for fault in self._faults_of(plan, entry, wanted.get((plan, entry), []), stored.get((plan, entry)))
            )
            faults += islice(found, FAULTS_MAX)
        return faults

    async def _unequal_sums(self) -> dict[IndexPlan, set[int]]:
        """Return the numbers of some sums of each index, each of which has at least one fault."""
        sums: dict[IndexPlan, Counter[int]] = {plan: Counter() for plan in self._plans}

        def add(plan: IndexPlan, entry: bytes, value: bytes, expiry: Expiry) -> None:
            sums[plan][hash(entry) % SUMS] += hash(b"%b %b %a" % (entry, value, expiry))

        def subtract(plan: IndexPlan, entry: bytes, value: bytes, expiry: Expiry) -> None:
            sums[plan][hash(entry) % SUMS] -= hash(b"%b %b %a" % (entry, value, expiry))

        await self._visit(add, subtract)
        return {
            plan: set(islice((number for number, total in totals.items() if total), FAULTS_MAX))
            for plan, totals in sums.items()
        }

    async def _visit(self, wanted: Visitor, stored: Visitor) -> None:
        """Pass the rows that the records call for to `wanted`, and those that the indexes have to `stored`."""

        def derive(key: bytes, value: bytes, expiry: Expiry) -> None:
            try:
                self._keeper.check(key, value)
            except UsageError as error:
                self._note_misfit(key, str(error))
            for plan in self._plans:
                try:
                    entries = plan.entries_of(key, value, is_stored=True)
                except UsageError as error:
                    self._note_misfit(key, f"{error} (its key is {self._keeper.shown_key(key)})")
                    continue
                for entry in set(entries):
                    is_claim = plan.is_unique and plan.owner_of(entry, key) == key
                    wanted(plan, entry, key if is_claim else b"", expiry)

        await self._scan(self._records, b"", derive)
        for plan in self._plans:
            await self._scan(self._hidden, plan.prefix, partial(stored, plan))

    async def _scan(self, family: Any, prefix: bytes, visit: Callable[[bytes, bytes, Expiry], object]) -> None:
        cursor = await resolved(family.iterator(prefix=prefix))
        try:
            moved = cursor.seek_first()
            while moved is True or await resolved(moved):
                key, value = cursor.item
                visit(key, value, cursor.expires_at_ms)
                self._rows_read += 1
                if self._progress is not None and self._rows_read % PROGRESS_ROWS == 0:
                    self._progress(self._rows_read)
                moved = cursor.next()
        finally:
            await resolved(cursor.close())

    def _note_misfit(self, key: bytes, problem: str) -> None:
        if len(self._misfits) < FAULTS_MAX:
            self._misfits.setdefault(key, Fault(FaultKind.MISFIT, self._keeper.name, None, key, problem))

    def _faults_of(
        self, plan: IndexPlan, entry: bytes, wanted: list[tuple[bytes, Expiry]], stored: tuple[bytes, Expiry] | None
    ) -> list[Fault]:
        """Compare the values and expiries that records want under the key `entry` with the stored ones."""
        family, shown = self._keeper.name, self._keeper.shown_key

        def fault(kind: FaultKind, key: bytes | None, problem: str) -> Fault:
            return Fault(kind, family, plan.name, key, f"the index {plan.name!r} of {family!r} {problem}")

        owners = [plan.owner_of(entry, value) or b"" for value, _ in wanted]
        if len(owners) > 1:
            problem = f"is unique, but the records {shown(owners[0])} and {shown(owners[1])} have the same value"
            return [fault(FaultKind.DUPLICATE, owners[1], problem)]
        if wanted and stored is not None and wanted[0][0] == stored[0]:
            if wanted[0] == stored:
                return []
            problem = f"has an entry that expires {_when(stored[1])}, but its record {shown(owners[0])} expires"
            return [fault(FaultKind.EXPIRY, owners[0], f"{problem} {_when(wanted[0][1])}")]
        faults = [fault(FaultKind.MISSING, key, f"lacks an entry of the record {shown(key)}") for key in owners]
        if stored is not None:
            key = plan.owner_of(entry, stored[0])
            problem = "has a malformed entry"
            if key is not None:
                problem = f"has an entry for the record {shown(key)}, which is gone or has other values"
            faults.append(fault(FaultKind.DANGLING, key, problem))
        return faults


def _when(expiry: Expiry) -> str:
    if expiry is None:
        return "never"
    with contextlib.suppress(OverflowError):
        moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=expiry)
        return f"at {moment.isoformat(timespec='milliseconds')}"
    return "after the year 9999"
