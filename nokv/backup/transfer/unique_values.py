"""Finds the rows of an import that a unique index would refuse, before any of them is stored."""

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from typing import Any

import nokv
from nokv._ext.typed.entries import Changes, IndexPlan, Keeper
from nokv._ext.typed.parts import leading_parts
from nokv.api.hidden import RECORDS_FAMILY
from nokv.api.schema.driving import resolved
from nokv.api.types import Row
from nokv.backup.transfer.bulk import BulkRows, pages_of
from nokv.backup.transfer.repeats import RepeatedKeys
from nokv.backup.transfer.spool import Spool
from nokv.errors import Duplicate


def with_unique_values(
    batches: Iterable[list[Row]], keeper: Keeper, name: str, target: BulkRows
) -> Iterator[list[Row]]:
    """Yield batches whose keys are distinct. Raise Duplicate if a row has the unique values of another row, or of a
    record in `target` that is still there when the row is stored. The rows of one page are stored together."""
    plans = [plan for plan in keeper.indexes if plan.is_unique]
    with closing(RepeatedKeys()) as repeats, _scratch_store() if target.has_keys() else nullcontext() as replaced:
        for page in (page for batch in batches for page in pages_of(batch)):
            claims = _claims(page, keeper, plans)
            repeats.add(list(claims))
            if repeats.example is not None:
                break
            if replaced is not None:
                replaced.put_many([(key, b"") for key, _value, _expiry in page])
                owners = target.call(partial(_owners, list(claims)))
                for (entry, key), owner in zip(claims.items(), owners, strict=True):
                    if owner is not None and owner != key and owner not in replaced:
                        who = f"the row {keeper.shown_key(key)} and the stored record {keeper.shown_key(owner)} have"
                        raise _duplicate(f"{name}: {who}", entry, plans, ", or change that record in an earlier row")
            yield page
        repeats.finish()
        if repeats.example is not None:
            raise _duplicate(f"{name}: several rows have", repeats.example, plans)


def last_rows(batches: Iterable[list[Row]]) -> Iterator[list[Row]]:
    """Yield only the last row of each key, in their order. An earlier one may have another key's unique value."""
    with closing(Spool(None, optional=False)) as spool, _scratch_store() as last_places:
        for number, batch in enumerate(batches):
            spool.add(batch)
            last_places.put_many(_places(number, batch))
        for number, batch in enumerate(spool.batches()):
            places = _places(number, batch)
            lasts = last_places.get_many([key for key, _place in places])
            yield [row for row, (_key, place), last in zip(batch, places, lasts, strict=True) if place == last]


def _places(number: int, batch: list[Row]) -> list[tuple[bytes, bytes]]:
    """Return the key of each row of the batch with this number, and a name for the row's place in the import."""
    return [(key, b"%d.%d" % (number, position)) for position, (key, _value, _expiry) in enumerate(batch)]


@contextmanager
def _scratch_store() -> Iterator[nokv.DB]:
    """Provide an empty database in the temporary folder, because the keys of an import may not fit into memory."""
    with tempfile.TemporaryDirectory(prefix="nokv-import-") as folder, nokv.open(folder, durability="process") as db:
        yield db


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


def _duplicate(who: str, entry: bytes, plans: list[IndexPlan], other_way: str = "") -> Duplicate:
    plan = next(plan for plan in plans if entry.startswith(plan.prefix))
    values = ", ".join(repr(part) for part, _end in leading_parts(entry.removeprefix(plan.prefix)))
    problem = f"{who} the same values in the unique index {plan.name!r}: {values:.200}"
    return Duplicate(problem, index=plan.name, hint=f"make them differ in {plan.definition}{other_way}")
