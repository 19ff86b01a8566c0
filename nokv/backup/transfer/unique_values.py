"""Finds the rows of an import that a unique index would refuse, before any of them is stored."""

from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

from nokv._ext.typed.entries import Changes, IndexPlan, Keeper
from nokv._ext.typed.parts import leading_parts
from nokv.api.hidden import RECORDS_FAMILY
from nokv.api.schema.driving import resolved
from nokv.api.types import Row
from nokv.backup.transfer.bulk import BulkRows
from nokv.backup.transfer.repeats import RepeatedKeys
from nokv.backup.transfer.spool import Spool
from nokv.errors import Duplicate

OWNERS_MAX = 10_000
"""Beyond this many stored records whose unique values the file has, only the commit finds a further duplicate."""


def with_unique_values(
    batches: Iterable[list[Row]], keeper: Keeper, name: str, target: BulkRows
) -> Iterator[list[Row]]:
    """Yield batches whose keys are distinct. Raise Duplicate if a row has the unique values of another row, or of a
    record in `target` that the file does not replace."""
    plans = [plan for plan in keeper.indexes if plan.is_unique]
    if not plans:
        yield from batches
        return
    has_records = target.has_keys()
    taken: dict[bytes, tuple[bytes, bytes]] = {}  # for a stored record, an entry of it and the key of the row with that
    with closing(RepeatedKeys()) as repeats, closing(Spool(None, optional=False)) as keys:
        for batch in batches:
            claims = _claims(batch, keeper, plans)
            repeats.add(list(claims))
            if repeats.example is not None:
                break
            if has_records:
                keys.add([(key, b"", None) for key, _value, _expiry in batch])
                owners = target.call(partial(_owners, list(claims)))
                for (entry, key), owner in zip(claims.items(), owners, strict=True):
                    if owner not in (None, key) and len(taken) < OWNERS_MAX:
                        taken.setdefault(owner, (entry, key))
            yield batch
        repeats.finish()
        if repeats.example is not None:
            raise _duplicate(f"{name}: several rows have", repeats.example, plans)
        for batch in keys.batches() if taken else ():
            for key, _value, _expiry in batch:
                taken.pop(key, None)
    for owner, (entry, key) in taken.items():
        who = f"{name}: the row {keeper.shown_key(key)} and the stored record {keeper.shown_key(owner)} have"
        raise _duplicate(who, entry, plans)


def _claims(batch: list[Row], keeper: Keeper, plans: list[IndexPlan]) -> dict[bytes, bytes]:
    """Return the key of the row that has each unique entry. Raise Duplicate if two rows of the batch have one."""
    changes = Changes(keeper, indexes=plans)
    for key, value, _expiry in batch:
        changes.write(key, None, value, None, True, False)
    entries = dict.fromkeys(changes.unique_entries())
    changes.finish([None] * len(entries))
    return {entry: key for entry, key, _expiry in changes.writes if entry in entries and key is not None}


async def _owners(entries: list[bytes], db: Any) -> Any:
    hidden = await resolved(db.family(RECORDS_FAMILY))
    return await resolved(hidden.get_many(entries))


def _duplicate(who: str, entry: bytes, plans: list[IndexPlan]) -> Duplicate:
    plan = next(plan for plan in plans if entry.startswith(plan.prefix))
    values = ", ".join(repr(part) for part, _end in leading_parts(entry.removeprefix(plan.prefix)))
    problem = f"{who} the same values in the unique index {plan.name!r}: {values:.200}"
    return Duplicate(problem, index=plan.name, hint=f"make them differ in {plan.definition}")
