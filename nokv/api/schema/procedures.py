"""Changes the declaration of a family, and does the work on its records that follows from that.

Each change takes the same steps, as the online schema changes of F1 and of FoundationDB's Record Layer do:

1. A transaction stores the new revision of the declaration.
2. The store *announces* it. From then on no write can commit that was made under an earlier revision.
3. Short transactions work through the records: they check them for an adoption, build indexes, or convert them for an
   upgrade. Each reads the declaration and moves its cursor, so no record is passed twice, however many processes take
   part.
4. The last of them stores the next revision, in which the work is complete.

The declaration alone says which step is next. So a procedure may be killed anywhere, and any later one continues it.
All functions here work with any store, blocking or not (driving.py).
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import accumulate
from operator import itemgetter
from typing import Any

from nokv._ext.typed.entries import Changes, IndexPlan, Keeper
from nokv._ext.typed.fields import row_bytes
from nokv.api.encodings import Note
from nokv.api.hidden import RECORDS_FAMILY, declaration_key, expiry_mark_key, index_prefix, own_prefix
from nokv.api.schema.changes import (
    Wanted,
    completed,
    declared,
    given_up,
    revised,
    serves,
    with_index,
    with_successors,
    without_index,
)
from nokv.api.schema.codec import decode_declaration, encode_declaration
from nokv.api.schema.driving import listed, resolved, run
from nokv.api.schema.keepers import keeper_for, keeper_to_read
from nokv.api.schema.model import Declaration, Definition, Layout, Outdated, Phase, Schema, State, StoredIndex, Type
from nokv.api.schema.upgrades import Upgrade
from nokv.errors import Duplicate, NotFound, SchemaMismatch, UsageError

STEP_ROWS_MAX = 2048
STEP_BYTES_MAX = 1 << 20
"""One transaction ends after this many records, or once they have this size."""
FETCHED_ROWS = 32
DUPLICATES_SHOWN = 5

type Row = tuple[bytes, bytes]
type Progress = Callable[[int], object]
"""Gets the number of records that an adoption, a build or an upgrade has passed so far."""


async def read_declaration(db: Any, family: str) -> Declaration | None:
    """Return the declaration of a family, or None if it has none."""
    data = await _stored_data(db, family)
    found = None if data is None else decode_declaration(data, family)
    return None if found is None or found.phase is Phase.WITHDRAWN else found


async def declare(
    db: Any, wanted: Wanted, convert: Upgrade | None = None, progress: Progress | None = None
) -> Declaration:
    """Make the family serve `wanted`, and return its declaration. Nothing is written if it does so already.

    The caller lets `db` see the declarations before it relies on this one."""
    while True:
        data = await _stored_data(db, wanted.family)
        stored = None if data is None else decode_declaration(data, wanted.family)
        following = declared(stored, wanted)
        if data is not None and following is stored and serves(following, wanted):
            _check_writable(wanted.family, data)
            return following

        # Whatever can fail without a write comes first, so that such a failure leaves the database as it is.
        adopts_former = False
        if stored is None or stored.phase is not Phase.DECLARED:
            adopts_former = not following.outdated and await _check_adoption(db, wanted, following, convert)
        if adopts_former:
            former = (Outdated(None, wanted.version - 1, Layout(following.schema.value.form, Type("any"))),)
            following = replace(following, outdated=former, phase=Phase.DECLARED)
        work = await _Work.begin(db, wanted.family, convert, progress, create=True)
        if following.outdated and following is not stored:
            await work.try_upgrade(following)
        if not await work.store(stored, following):
            continue  # Another declaration has this revision now, and `work` must not mistake it for the tried one.
        work.note_encodings(following.schema)
        with _ignoring_other_duplicates([definition.name for definition in wanted.indexes]):
            await work.settle()


async def add_index(db: Any, family: str, definition: Definition, progress: Progress | None = None) -> None:
    """Build a further index, or finish the build of the same one."""

    def change(stored: Declaration) -> Declaration:
        present = stored.index_named(definition.name)
        if present is not None and present.definition != definition:
            raise UsageError(
                f"{family!r} has an index {definition.name!r} on {present.definition}", hint="drop it first"
            )
        return stored if present is not None else revised(with_index(stored, definition))

    while True:  # The failure of another process's index ends this build too.
        with _ignoring_other_duplicates([definition.name]):
            if _is_ready(await _change(db, family, change, progress), definition.name):
                return


async def drop_index(db: Any, family: str, name: str) -> None:
    """Remove an index with all its entries. Raise NotFound if there is none of this name."""

    def change(stored: Declaration) -> Declaration:
        return revised(without_index(stored, _index(stored, family, name).definition))

    with _ignoring_other_duplicates([]):
        await _change(db, family, change)


async def rebuild_index(db: Any, family: str, name: str, progress: Progress | None = None) -> None:
    """Build a successor of an index from the records, or finish one. The index stays until that is complete."""
    replaced: set[StoredIndex] = set()

    def change(stored: Declaration) -> Declaration:
        replaced.update(stored.indexes_in(State.READY))
        following = with_successors(stored, [_index(stored, family, name).definition])
        return stored if following is stored else revised(following)

    while True:  # The failure of another process's index ends this build too.
        with _ignoring_other_duplicates([name]):
            if _index(await _change(db, family, change, progress), family, name) not in replaced:
                return


@contextmanager
def _ignoring_other_duplicates(own_indexes: Collection[str]) -> Iterator[None]:
    """A procedure also continues the builds of other processes. Their duplicates are no error of its caller."""
    try:
        yield
    except Duplicate as error:
        if error.index is None or error.index in own_indexes:
            raise


async def finish_work(db: Any, family: str) -> None:
    """Continue whatever the declaration has left unfinished."""
    await _change(db, family, lambda stored: stored)


def _is_ready(declaration: Declaration, name: str) -> bool:
    index = declaration.index_named(name)
    return index is not None and index.state is State.READY


def _index(declaration: Declaration, family: str, name: str) -> StoredIndex:
    index = declaration.index_named(name)
    if index is None:
        raise no_such_index(declaration, family, name)
    return index


def no_such_index(declaration: Declaration, family: str, name: str) -> NotFound:
    names = [definition.name for definition in declaration.definitions()]
    return NotFound(
        f"the family {family!r} has no index {name!r}", hint=f"its indexes are: {', '.join(names) or 'none'}"
    )


async def _change(
    db: Any, family: str, change: Callable[[Declaration], Declaration], progress: Progress | None = None
) -> Declaration:
    """Store a change of an existing declaration, do all work that is left, and return the result."""
    while True:
        stored = await read_declaration(db, family)
        if stored is None:
            raise NotFound(f"the family {family!r} is not declared", hint="a program's db.declare(...) does that")
        _check_writable(family, encode_declaration(stored))
        work = await _Work.begin(db, family, None, progress, create=False)
        if await work.store(stored, change(stored)):
            return await work.settle()


def _check_writable(family: str, declaration: bytes) -> None:
    """Raise if this release cannot keep the declaration, or if only a program with the upgrade can go on with it."""
    keeper = keeper_to_read(family, declaration)
    if keeper is not None and keeper.refusal is not None:
        raise keeper.refusal()


async def _stored_data(db: Any, family: str) -> bytes | None:
    await resolved(db.refresh())  # A read-only handle may be a moment behind.
    try:
        hidden = await resolved(db.family(RECORDS_FAMILY))
    except NotFound:
        return None
    data: bytes | None = await resolved(hidden.get(declaration_key(family)))
    return data


async def _check_adoption(db: Any, wanted: Wanted, declaration: Declaration, convert: Upgrade | None) -> bool:
    """Raise SchemaMismatch unless the records of an undeclared family fit. Return True if they need the upgrade
    instead."""
    try:
        family = await resolved(db.family(wanted.family))
    except NotFound:
        return False
    keeper = keeper_for(wanted.family, declaration)
    scan = family.scan()
    try:
        rows = await _next_rows(scan)
        if rows and convert is not None and wanted.upgrades:
            # Nothing records their version. If none can be of the second, they are of the first.
            if wanted.version == 2 and wanted.schema.value.form == "json":
                while rows and not any(_fits(keeper, row) for row in rows):
                    rows = await _next_rows(scan)
                if not rows:
                    return True
            raise SchemaMismatch(
                f"the family {wanted.family!r} has records, but no declaration that says which version they have",
                hint="declare it once with their class and their version, and without upgrade=",
            )
        while rows:
            try:
                for key, value in rows:
                    keeper.check(key, value)
            except UsageError as error:
                raise _not_adopted(error) from None
            rows = await _next_rows(scan)
    finally:
        await resolved(scan.close())
    return False


def _fits(keeper: Keeper, row: Row) -> bool:
    try:
        keeper.check(*row)
    except UsageError:
        return False
    return True


def _not_adopted(error: UsageError) -> SchemaMismatch:
    return SchemaMismatch(
        str(error), hint="correct or delete that record, or change the class; the family is as before"
    )


async def _next_rows(scan: Any) -> list[Row]:
    """Return the rows of one step. There are none at the end of the scan."""
    rows: list[Row] = []
    size, count = 0, 1
    while len(rows) < STEP_ROWS_MAX and size < STEP_BYTES_MAX and (more := await resolved(scan.fetch(count))):
        rows += more
        size += row_bytes(more)
        # Ask for no more rows than fit if they are like the earlier ones.
        count = min(FETCHED_ROWS, STEP_ROWS_MAX - len(rows), 1 + (STEP_BYTES_MAX - size) * len(rows) // (size + 1))
    return rows


def _one_step_of(rows: list[Row]) -> list[Row]:
    """Return the first rows, up to the one that reaches STEP_BYTES_MAX. A fetch may bring more than expected."""
    if len(rows) <= STEP_ROWS_MAX and row_bytes(rows) < STEP_BYTES_MAX:
        return rows
    sizes = list(accumulate([len(value) for _, value in rows]))
    return rows[: min(bisect_left(sizes, STEP_BYTES_MAX) + 1, STEP_ROWS_MAX)]


@dataclass(slots=True)
class _Failure:
    """The stored records do not allow an adoption or a build, which has been given up."""

    error: Exception


class _Work:
    """The steps on one family. `hidden` and `family` are handles of `db`."""

    def __init__(self, db: Any, hidden: Any, family: Any, convert: Upgrade | None, progress: Progress | None) -> None:
        self._db = db
        self._hidden = hidden
        self._family = family
        self._name: str = family.name
        self._convert = convert
        self._progress = progress
        self._keeper: Keeper | None = None  # of the revision that was worked on last
        self._converted: list[tuple[Row, bytes]] = []  # the results of the last attempt, which may not have committed
        self._has_marked = False  # the latest attempt has found or written the expiry mark, and has stopped there
        self._is_mark_announced = False
        self._duplicates_seen: dict[int, _Failure] = {}  # by the number of the index, even if the attempt has lost

    @classmethod
    async def begin(
        cls, db: Any, family: str, convert: Upgrade | None, progress: Progress | None, *, create: bool
    ) -> _Work:
        hidden = await resolved(db._hidden_family())
        return cls(db, hidden, await resolved(db.family(family, create=create)), convert, progress)

    def note_encodings(self, schema: Schema) -> None:
        """The writers of a declared family note nothing, but views of other types must not misread its rows."""
        forms = schema.key.form, schema.value.form
        self._family._notes().add(Note(*({"bytes": "any", "opaque": "other"}.get(form, form) for form in forms)))

    async def try_upgrade(self, declaration: Declaration) -> None:
        """Convert the first records without writing them, so that a function with an evident fault locks nobody out."""
        outdated = next(each for each in declaration.outdated if each.end != b"")
        rows = await listed(self._family.scan(end=outdated.end, limit=FETCHED_ROWS))
        self._upgraded(declaration, outdated, rows)

    async def store(self, expected: Declaration | None, following: Declaration) -> bool:
        """Store a declaration. Return False, and store nothing, if another process has changed the one that it is based
        on."""

        async def replace_it(txn: Any) -> bool:
            stored = await self._read(txn)
            if stored is None or expected is None:
                is_unchanged = stored is expected
            else:  # A build may have gone on meanwhile. It begins again, but an upgrade must not.
                is_unchanged = stored == expected if stored.outdated else stored.revision == expected.revision
            if is_unchanged:
                # This read makes the commit fail if the family is dropped, so that no declaration outlives its family.
                await resolved(txn.get(b"", family=self._family))
                # A drop on a cluster may have been interrupted before it deleted these rows. A needless deletion of
                # their range would slow down all scans of the indexes until the next compaction.
                own = own_prefix(self._name)
                if stored is None and await listed(txn.scan(prefix=own, limit=1, values=False, family=self._hidden)):
                    txn.delete_range(prefix=own, family=self._hidden)
                self._write(txn, following)
            return is_unchanged

        return following is expected or await run(self._db, replace_it)

    async def settle(self) -> Declaration:
        """Do all steps that are left, and return the declaration. Raise the error of a failed adoption or build once
        its entries are gone."""
        failure: _Failure | None = None
        while True:
            found, is_settled, failed = await run(self._db, self._step)
            failure = failure or failed or self._given_up_by_another(found)
            if failure is not None and found.announced == found.revision and not found.indexes_in(State.DROPPED):
                raise failure.error
            if is_settled:
                return found
            if self._has_marked:
                await resolved(self._db._announce(self._family, outlasts_readers=False))
                self._is_mark_announced = True
            elif found.announced < found.revision:
                await self._announce(found)
            elif self._progress is not None and found.done:
                self._progress(found.done)

    def _given_up_by_another(self, declaration: Declaration) -> _Failure | None:
        """Return the duplicates that an attempt has seen in an index which is gone. Otherwise a program that keeps
        losing this race would add its index again and again, and end the builds of the others each time."""
        live = {index.number for index in declaration.indexes_in(State.BUILDING, State.READY)}
        return next((failure for number, failure in self._duplicates_seen.items() if number not in live), None)

    async def _announce(self, declaration: Declaration) -> None:
        await resolved(self._db._announce(self._family, outlasts_readers=bool(declaration.outdated)))

        async def note(txn: Any) -> None:
            stored = await self._read(txn)
            if stored is not None and stored.announced < declaration.revision <= stored.revision:
                # This read fails if the family was dropped. The declaration is then that of another one of its name.
                await resolved(txn.get(b"", family=self._family))
                self._write(txn, replace(stored, announced=declaration.revision))

        await run(self._db, note)

    async def _read(self, txn: Any) -> Declaration | None:
        data = await resolved(txn.get(declaration_key(self._name), family=self._hidden))
        return None if data is None else decode_declaration(data, self._name)

    def _write(self, txn: Any, declaration: Declaration) -> None:
        txn.put(declaration_key(self._name), encode_declaration(declaration), family=self._hidden)

    async def _step(self, txn: Any) -> tuple[Declaration, bool, _Failure | None]:
        """Do one transaction's worth of work. Return the declaration after it, and whether nothing was left to do."""
        stored = await self._read(txn)
        if stored is None:
            raise NotFound(f"the family {self._name!r} was dropped")
        failure, self._has_marked = None, False
        if stored.announced < stored.revision:
            return stored, False, None
        if dropped := stored.indexes_in(State.DROPPED):
            for index in dropped:
                txn.delete_range(prefix=index_prefix(self._name, index.number), family=self._hidden)
            found = replace(stored, indexes=tuple(stored.indexes_in(State.BUILDING, State.READY)))
        elif stored.outdated:
            found = await self._upgrade(txn, stored)
        elif stored.phase is Phase.ADOPTING or stored.indexes_in(State.BUILDING):
            try:
                found = await self._build(txn, stored)
            except (Duplicate, UsageError) as error:
                if type(error) not in (Duplicate, UsageError):  # such as Closed
                    raise
                found = given_up(stored)
                failure = _Failure(_not_adopted(error) if type(error) is UsageError else error)
                for index in stored.indexes_in(State.BUILDING):
                    if isinstance(error, Duplicate) and index.definition.name == error.index:
                        self._duplicates_seen[index.number] = failure
        else:
            return stored, True, None
        self._write(txn, found)
        return found, False, failure

    def _keeper_of(self, declaration: Declaration) -> Keeper:
        if self._keeper is None or self._keeper.declaration.revision != declaration.revision:
            self._keeper = keeper_for(self._name, declaration)
        return self._keeper

    async def _rows(self, txn: Any, start: bytes, end: bytes | None) -> tuple[list[Row], list[int | None]]:
        """Return the next records, and the time at which each expires."""
        scan = txn.scan(start, end, limit=STEP_ROWS_MAX, family=self._family)
        rows = _one_step_of(await _next_rows(scan))
        await resolved(scan.close())
        return rows, await resolved(txn._stored_expiries([key for key, _ in rows], self._family)) if rows else []

    # -- adoptions and builds -----------------------------------------------------------------------------------------
    async def _build(self, txn: Any, declaration: Declaration) -> Declaration:
        """Check the next records, and write their entries. The writers keep those of the records that change
        meanwhile."""
        if not declaration.cursor:
            await self._remove_early_entries(txn, declaration)
        rows, expiries = await self._rows(txn, declaration.cursor, None)
        if not rows:
            return completed(declaration)
        keeper = self._keeper_of(declaration)
        plans = [plan for plan in keeper.indexes if not plan.is_ready]
        if plans and any(expiries) and not self._is_mark_announced:
            # Writers must know of the mark first. One that exists may be that of a process that was killed since.
            if await resolved(txn.get(expiry_mark_key(self._name), family=self._hidden)) is None:
                txn.put(expiry_mark_key(self._name), b"", family=self._hidden)
            self._has_marked = True
            return declaration
        if declaration.phase is Phase.ADOPTING:  # Otherwise their writers have checked them.
            for key, value in rows:
                keeper.check(key, value)
        changes = Changes(keeper, indexes=plans)
        try:
            changes.enter(rows, expiries)
            changes.finish(await resolved(txn.get_many(changes.unique_entries(), family=self._hidden)))
        except Duplicate as error:
            raise await self._duplicates(txn, keeper, plans, rows, error) from None
        entries = changes.writes
        self._put(txn, map(itemgetter(0, 1), entries), list(map(itemgetter(2), entries)), self._hidden)
        return replace(declaration, cursor=rows[-1][0] + b"\0", done=declaration.done + len(rows))

    async def _remove_early_entries(self, txn: Any, declaration: Declaration) -> None:
        """Empty the indexes whose build begins. Until the announcement, some writers have made entries for them, and
        others may have changed the same records without knowing of those."""
        for index in declaration.indexes_in(State.BUILDING):
            prefix = index_prefix(self._name, index.number)
            if await listed(txn.scan(prefix=prefix, limit=1, values=False, family=self._hidden)):
                txn.delete_range(prefix=prefix, family=self._hidden)

    async def _duplicates(
        self, txn: Any, keeper: Keeper, plans: list[IndexPlan], rows: list[Row], first: Duplicate
    ) -> Duplicate:
        """Return an error that lists some of the duplicates among these records and the earlier ones."""
        problems: list[str] = []
        owners: dict[bytes, bytes | None] = {}
        for key, value in rows:
            changes = Changes(keeper, indexes=plans)
            changes.enter([(key, value)], [None])
            for entry in changes.unique_entries():
                if entry not in owners:
                    owner = await resolved(txn.get(entry, family=self._hidden))
                    owners[entry] = key if owner is None else owner
            try:
                changes.finish([owners[entry] for entry in changes.unique_entries()])
            except Duplicate as error:
                problems.append(str(error))
            if len(problems) == DUPLICATES_SHOWN:
                break
        hint = "correct those records, and declare the index again; until then the family does not have it"
        return Duplicate("; ".join(problems) or str(first), index=first.index, hint=hint)

    @staticmethod
    def _put(txn: Any, rows: Iterable[Row], expiries: list[int | None], family: Any) -> None:
        if not any(expiries):
            txn.put_many(rows, family=family)
            return
        for (key, value), expiry in zip(rows, expiries, strict=True):
            txn.put(key, value, expires_at_ms=expiry, family=family)

    # -- upgrades -----------------------------------------------------------------------------------------------------
    async def _upgrade(self, txn: Any, declaration: Declaration) -> Declaration:
        """Convert the next records. No other writer can put meanwhile."""
        outdated, *later = declaration.outdated
        is_passed = outdated.end is not None and outdated.end <= declaration.cursor
        rows, expiries = ([], []) if is_passed else await self._rows(txn, declaration.cursor, outdated.end)
        if not rows:
            rest = replace(declaration, outdated=tuple(later), cursor=max(declaration.cursor, outdated.end or b""))
            return rest if later else revised(rest)
        rows = _one_step_of(self._upgraded(declaration, outdated, rows))  # They may have grown.
        txn._write_as_is()
        self._put(txn, rows, expiries[: len(rows)], self._family)
        return replace(declaration, cursor=rows[-1][0] + b"\0", done=declaration.done + len(rows))

    def _upgraded(self, declaration: Declaration, outdated: Outdated, rows: list[Row]) -> list[Row]:
        """Return the new rows. The program's function is not called again for a record that an earlier attempt has
        converted, but not stored."""
        keeper, convert = self._keeper_of(declaration), self._convert
        if convert is None or convert.version != declaration.version:
            assert keeper.refusal is not None
            raise keeper.refusal()
        is_repeated = rows and self._converted and self._converted[-1][0][0] >= rows[0][0]
        earlier = dict(self._converted) if is_repeated else {}
        convert_row, upgraded = convert.function_for(outdated), []
        for row in rows:
            key, value = row
            if not earlier or (new := earlier.get(row)) is None:
                new = convert_row(key, value)
                keeper.check(key, new)
            upgraded.append((key, new))
        self._converted = list(zip(rows, map(itemgetter(1), upgraded), strict=True))
        return upgraded
