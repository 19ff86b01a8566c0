"""The model `strict`: checks that operations which read and write several keys at once are strictly serializable.

    {"process": 1, "call": 10, "return": 14, "writes": {"x": 1}}
    {"process": 2, "call": 12, "return": 19, "reads": {"x": 1, "y": null}}
    {"process": 1, "call": 20, "return": null, "reads": {"x": 1}, "writes": {"x": null, "y": 2}}

An operation first reads and then writes, at one instant between its call and its return. `null` is an absent key, and
all keys are absent at first. A put, a delete, a compare-and-set, a scan and a transaction are all such operations.

The check is an exact search for an order. It is fast if values are rarely repeated, because it never overwrites a value
that is still needed, and places operations without effect as early as possible instead of trying every place.
"""

import json
from collections import Counter
from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple

from nokv.errors import UsageError
from nokv.testing.histories.records import Finding, Record, around, malformed

NEVER = float("inf")
DEAD_ENDS_MAX = 2_000_000
"""The search gives up after this many wrong choices."""

Cell = tuple[str, str]
"""A key and one of its values, as JSON."""
ABSENT = "null"


@dataclass(slots=True, eq=False)
class _Operation:
    record: Record
    reads: list[Cell]
    writes: list[Cell]
    deadline: float
    """The time by which the operation must have happened, or NEVER if it need not happen at all."""
    token: int
    """Its share in the identity of a search state (see `_token`)."""


class _Placement(NamedTuple):
    """A placed operation, and the state of the search before it, which `_undo` restores."""

    operation: _Operation
    values: list[tuple[str, Cell | None]]
    pending: list[_Operation]
    called: int
    identity: int


class _Choice(NamedTuple):
    """A point to which the search can go back, and the operations that have not been tried there."""

    trail_length: int
    untried: list[_Operation]


def check(records: list[Record]) -> Finding | None:
    """Return the operation at which the history stops being strictly serializable, or None if it is."""
    operations = [
        _Operation(
            record,
            _cells(record, "reads"),
            _cells(record, "writes"),
            NEVER if record.ret is None else record.ret,
            _token(record.line),
        )
        for record in records
    ]
    stuck = _Search(_relevant([each for each in operations if not each.record.failed])).run()
    if stuck is None:
        return None
    what = "not strictly serializable: no order of the operations until this one explains what they have read"
    return Finding(stuck.line, what, around(records, stuck))


def _cells(record: Record, name: str) -> list[Cell]:
    if "reads" not in record.fields and "writes" not in record.fields:
        malformed(record, '"reads" or "writes" is missing')
    pairs = record.fields.get(name, {})
    if not isinstance(pairs, dict):
        malformed(record, f'"{name}" is an object of keys and values')
    return [(key, json.dumps(value, sort_keys=True)) for key, value in pairs.items()]


def _token(thing: object) -> int:
    """Return a 128-bit hash. A state of the search is identified by the XOR of such hashes."""
    return int.from_bytes(blake2b(repr(thing).encode(), digest_size=16).digest())


def _relevant(operations: list[_Operation]) -> list[_Operation]:
    """Drop the unanswered operations that were never observed, and give a deadline to those that surely were."""
    writers: dict[Cell, list[_Operation]] = {}
    for operation in operations:
        for cell in operation.writes:
            writers.setdefault(cell, []).append(operation)
    certain = [each for each in operations if each.deadline < NEVER]
    for reader in certain:  # the list grows
        for cell in reader.reads:
            _, value = cell
            if value == ABSENT or len(writers.get(cell, ())) != 1:
                continue  # The read does not prove which operation has written the value.
            (writer,) = writers[cell]
            deadline = max(reader.deadline, writer.record.call)
            if writer.record.ret is None and deadline < writer.deadline:
                writer.deadline = deadline
                certain.append(writer)
    read = {cell for each in operations for cell in each.reads}
    kept = [each for each in operations if each.deadline < NEVER or not read.isdisjoint(each.writes)]
    return sorted(kept, key=lambda each: each.record.call)


class _Search:
    """A depth-first search over the order of `operations`, which are sorted by their calls."""

    def __init__(self, operations: list[_Operation]) -> None:
        self._operations = operations
        self._called = 0  # this many operations are placed or pending
        self._pending: list[_Operation] = []  # any of these may be placed next
        # These count the operations that are not placed yet. `_left` is the number that must happen. For each cell,
        # `_wanted` counts its readers, `_needed` those readers that must happen, and `_writers` its writers.
        self._left = sum(each.deadline < NEVER for each in operations)
        self._wanted = Counter(cell for each in operations for cell in each.reads)
        self._needed = Counter(cell for each in operations if each.deadline < NEVER for cell in each.reads)
        self._writers = Counter(cell for each in operations for cell in each.writes)
        self._tokens = {cell: _token(cell) for cell in self._wanted}
        # The value of each key, or None if no remaining operation reads that value.
        self._values: dict[str, Cell | None] = {key: (key, value) for key, value in self._wanted if value == ABSENT}
        self._identity = 0  # a hash of the placed operations and of `_values`
        self._trail: list[_Placement] = []

    def run(self) -> Record | None:
        """Return None if there is an order, and otherwise the operation beyond which no order gets."""
        self._admit()
        seen: set[int] = set()
        choices: list[_Choice] = []
        furthest: _Operation | None = None
        dead_ends = 0
        while True:
            self._place_harmless()
            if not self._left:
                return None
            due = min(self._pending, key=lambda each: each.deadline)
            if furthest is None or due.deadline > furthest.deadline:
                furthest = due
            if self._identity not in seen:
                seen.add(self._identity)
                choices.append(_Choice(len(self._trail), self._candidates()))
            while choices and not choices[-1].untried:
                choices.pop()
                dead_ends += 1
            if not choices:
                return furthest.record
            if dead_ends > DEAD_ENDS_MAX:
                raise UsageError(
                    f"too many writes overlap around line {furthest.record.line} to decide the history",
                    hint="record fewer processes at once, or write every value only once",
                )
            while len(self._trail) > choices[-1].trail_length:
                self._undo()
            self._place(choices[-1].untried.pop())

    def _admit(self) -> None:
        """Make the operations pending that were called before the earliest deadline among the pending ones."""
        operations = self._operations
        limit = min((each.deadline for each in self._pending), default=NEVER)
        while self._called < len(operations) and operations[self._called].record.call <= limit:
            self._pending.append(operations[self._called])
            limit = min(limit, operations[self._called].deadline)
            self._called += 1

    def _matches(self, operation: _Operation) -> bool:
        """Return True if the keys have the values that the operation has read."""
        return all(self._values.get(key) == (key, value) for key, value in operation.reads)

    def _place_harmless(self) -> None:
        """Place the operations that change nothing that is read later. Waiting could not help them."""
        while True:
            for operation in self._pending:
                if self._matches(operation) and not any(
                    self._wanted[key, value] or self._values.get(key) for key, value in operation.writes
                ):
                    self._place(operation)
                    break
            else:
                return

    def _candidates(self) -> list[_Operation]:
        """Return the operations that may be placed next, the most urgent one last."""
        reads = (cell for each in self._pending for cell in each.reads)
        missing = {(key, value) for key, value in reads if self._values.get(key) != (key, value)}
        candidates = []
        for operation in self._pending:
            if not self._matches(operation) or self._loses_a_value(operation):
                continue
            if operation.deadline == NEVER and not operation.reads and len(operation.writes) == 1:
                if operation.writes[0] not in missing:
                    continue  # it can just as well happen later
                missing.remove(operation.writes[0])  # operations like it are interchangeable
            candidates.append(operation)
        return sorted(candidates, key=lambda each: -each.deadline)

    def _loses_a_value(self, operation: _Operation) -> bool:
        """Return True if the operation overwrites a value that must still be read and is never written again."""
        for key, _ in operation.writes:
            old = self._values.get(key)
            own_reads = 1 if operation.deadline < NEVER and old in operation.reads else 0
            if old is not None and not self._writers[old] and self._needed[old] > own_reads:
                return True
        return False

    def _place(self, operation: _Operation) -> None:
        cells = (*operation.reads, *operation.writes)
        before = [(key, self._values.get(key)) for key, _ in cells]
        self._trail.append(_Placement(operation, before, self._pending, self._called, self._identity))
        self._count(operation, -1)
        self._identity ^= operation.token
        for cell in cells:
            key, _ = cell
            old = self._values.get(key)
            new = cell if self._wanted[cell] else None
            if old != new:
                self._values[key] = new
                self._identity ^= (self._tokens[old] if old else 0) ^ (self._tokens[new] if new else 0)
        self._pending = [each for each in self._pending if each is not operation]
        self._admit()

    def _undo(self) -> None:
        last = self._trail.pop()
        self._pending = last.pending
        self._called = last.called
        self._identity = last.identity
        self._values.update(last.values)
        self._count(last.operation, 1)

    def _count(self, operation: _Operation, change: int) -> None:
        """Add the operation to the counts of those that are not placed, or remove it if `change` is -1."""
        required = change if operation.deadline < NEVER else 0
        self._left += required
        for cell in operation.reads:
            self._wanted[cell] += change
            self._needed[cell] += required
        for cell in operation.writes:
            self._writers[cell] += change
