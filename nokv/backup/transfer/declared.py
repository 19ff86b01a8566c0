"""Reads the declaration of a family for a transfer, and gives it to the target of a copy.

The hidden family is never transferred. A target gets the *definitions* of the indexes, and derives their entries from
its own records, as after a program's `declare`. So they agree with those records whichever range was copied, whatever
the target had before, and wherever the copy was interrupted.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from nokv._ext.typed.entries import Keeper
from nokv.api.hidden import RECORDS_FAMILY, counter_key, declaration_key
from nokv.api.schema import procedures
from nokv.api.schema.changes import Wanted, declared
from nokv.api.schema.driving import resolved, run
from nokv.api.schema.keepers import keeper_for, keeper_to_read
from nokv.api.schema.model import Phase, State
from nokv.backup.transfer.bulk import BulkRows
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.errors import PreconditionFailed, SchemaMismatch


def keeper_of(rows: BulkRows) -> Keeper | None:
    """Return the keeper that the family has in the snapshot of `rows`, or None if it is not declared.

    Raise the keeper's refusal if the records cannot be trusted to fit, as during an upgrade."""
    data = None if rows.name == PLAIN_NAME else rows.hidden_value(declaration_key(rows.name))
    keeper = None if data is None else keeper_to_read(rows.name, data)
    if keeper is not None and keeper.refusal is not None:
        raise keeper.refusal()
    return keeper


def keeper_of_all_records(rows: BulkRows) -> Keeper | None:
    """Like `keeper_of`, but return None while an adoption has not yet checked the records that were there before."""
    keeper = keeper_of(rows)
    return keeper if keeper is not None and keeper.declaration.phase is Phase.DECLARED else None


class Carried:
    """What a copy takes along from a declared family: its types, its complete indexes, and the counter of `add`."""

    def __init__(self, source: BulkRows, keeper: Keeper) -> None:
        self._declaration = keeper.declaration
        self._counter = int(source.hidden_value(counter_key(source.name)) or 0)

    def _wanted(self, family: str) -> Wanted:
        indexes = tuple(index.definition for index in self._declaration.indexes_in(State.READY))
        return Wanted(family, self._declaration.schema, indexes, self._declaration.version)

    def keeper_after(self, family: str, present: Keeper | None) -> Keeper:
        """Return the keeper that the target will have. Raise PreconditionFailed if the declarations disagree."""
        stored = None if present is None else present.declaration
        try:
            return keeper_for(family, declared(stored, self._wanted(family)))
        except SchemaMismatch as error:
            assert stored is not None
            is_alike = (stored.version, stored.schema) == (self._declaration.version, self._declaration.schema)
            difference = str(error) if is_alike else f"it has {stored}, and the source has {self._declaration}"
            raise PreconditionFailed(
                f"the target's family {family!r} has another declaration: {difference}",
                hint=f"copy into another family with --to-family, or first drop this one: nokv family drop {family}",
            ) from None

    def add_fields(self, target: BulkRows) -> None:
        """Let a target that is declared already take the fields that only the source has."""
        if keeper_of(target) is not None:
            target.call(lambda db: procedures.declare(db, replace(self._wanted(target.name), indexes=())))

    def declare(self, target: BulkRows, progress: Callable[[int], object]) -> None:
        """Declare the target's family, build the indexes that it lacks, and raise its counter."""
        target.call(lambda db: procedures.declare(db, self._wanted(target.name), progress=progress))
        if self._counter:
            target.call(lambda db: _raise_counter(db, counter_key(target.name), self._counter))
        target.sync()


async def _raise_counter(db: Any, key: bytes, least: int) -> None:
    hidden = await resolved(db.family(RECORDS_FAMILY))

    async def step(txn: Any) -> None:
        if int(await resolved(txn.get(key, family=hidden)) or 0) < least:
            txn.put(key, b"%d" % least, family=hidden)

    await run(db, step)
