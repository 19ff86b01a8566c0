"""The declared families of a directory: loading their keepers, and scanning their indexes in snapshots and
transactions.

A directory without declarations never imports this module. _ext/db/keeping.pyx has the writes.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

from nokv._ext.base.batch import StaleBatch, WriteBatch
from nokv._ext.db import keeping
from nokv._ext.db.handles import Family, Snapshot, SnapshotFamily
from nokv._ext.typed.entries import IndexPlan, Keeper
from nokv._ext.typed.queries import IndexQuery, IndexRange
from nokv._ext.typed.scans import WrappedScan
from nokv.api.hidden import DECLARATIONS, OWN_ROWS, RECORDS_FAMILY, declaration_key
from nokv.api.schema.keepers import check_version, keeper_to_read, load_keepers, other_version, plan_to_read
from nokv.api.schema.model import State
from nokv.engine.own_entries import OwnEntries, missing_keys, page_rows, page_size
from nokv.errors import Conflict, NotFound, PreconditionFailed


def install_keepers(
    db: Any, store: Any, families: dict[str, int], announce_drops: Callable[[object], None] | None = None
) -> None:
    """Give `db` the keepers of the declarations that `store` has now, and end the handles of earlier versions.

    Before that, `announce_drops` gets those that have dropped an index from which other processes may still answer."""
    hidden = families[RECORDS_FAMILY]
    with Snapshot(store) as snapshot:
        keepers = load_keepers(SnapshotFamily(snapshot, RECORDS_FAMILY, hidden).scan(DECLARATIONS, OWN_ROWS))
    if announce_drops is not None:
        stored = {name: keeper.declaration for name, keeper in keepers.items() if keeper and keeper.declaration}
        unannounced = {name: each for name, each in stored.items() if each.announced < each.revision}
        if drops := {name: each for name, each in unannounced.items() if each.indexes_in(State.DROPPED)}:
            announce_drops(drops)
    by_id = {families[name]: keeper for name, keeper in keepers.items() if keeper is not None and name in families}
    for handle in list(db._family_handles.values()):  # first, so that none of them writes under the new keepers
        _end_if_upgraded(handle, keepers.get(handle.name))
    db._set_keepers(by_id, hidden, snapshot.sequence)


def end_upgraded_handles(db: Any) -> None:
    """End the handles of earlier versions in a read-only database, which needs no keepers."""
    for handle in list(db._family_handles.values()):
        if handle._version:
            with Snapshot(db) as snapshot:
                _, keeper = _keeper_in(snapshot, handle.name)
            _end_if_upgraded(handle, keeper)


def _end_if_upgraded(handle: Any, keeper: Keeper | None) -> None:
    if keeper is not None and keeper.declaration is not None and 0 < handle._version < keeper.declaration.version:
        handle._refusal = partial(other_version, handle.name, keeper.declaration.version, handle._version)
        handle._dropped = True


def check_undeclared(db: Any, families: dict[str, int], ranges: list[tuple[bytes, bytes]]) -> None:
    """Raise PreconditionFailed if tables with these smallest and largest keys may write to a declared family."""
    hidden = families[RECORDS_FAMILY]
    declared = {
        key[len(DECLARATIONS) :].decode() for key in Family(db, "", hidden).scan(prefix=DECLARATIONS, values=False)
    }
    for name in sorted(declared & families.keys()) + [RECORDS_FAMILY] * bool(declared):
        if any(smallest[0] <= families[name] <= largest[0] for smallest, largest in ranges):
            raise PreconditionFailed(
                f"tables cannot be ingested into the family {name!r}, because they would bypass the declarations",
                hint="write the records with put_many or nokv import, or export the other families by themselves",
            )


def write_if(db: Any, batch: WriteBatch, check: Callable[[], None], sync: bool | None) -> None:
    """Make one attempt of `DB.write_if` for a batch that must be kept. Raise StaleBatch if it has to be repeated."""
    txn = db._transaction_type(db, sync)

    def check_both() -> None:
        check()
        try:
            db._validator.check(txn)
        except Conflict as error:
            raise StaleBatch(str(error)) from None

    try:
        keeping.load(txn, batch)
        db._write_if(keeping.batch_of(txn), check_both, sync)
    finally:
        txn.rollback()


def _keeper_in(snapshot: Snapshot, family: str) -> tuple[int, Keeper | None]:
    """Return the id of the hidden family, and the keeper for the declaration that a snapshot has."""
    try:
        hidden = Snapshot.family(snapshot, RECORDS_FAMILY)
    except NotFound:
        return 0, None
    data = hidden.get(declaration_key(family))
    return hidden.id, None if data is None else keeper_to_read(family, data)


def _plan_in(snapshot: Snapshot, family: str, query: IndexQuery) -> tuple[int, IndexPlan]:
    """Return the id of the hidden family, and the index as a snapshot has it. Raise NotFound unless it is complete
    there."""
    hidden, keeper = _keeper_in(snapshot, family)
    return hidden, plan_to_read(keeper, family, query.plan)


def check_snapshot(snapshot: Snapshot, family: Family) -> None:
    """Raise SchemaMismatch unless all records of a snapshot have the version that a handle has declared."""
    _, keeper = _keeper_in(snapshot, family.name)
    check_version(keeper, family.name, family._version)
    if keeper is not None and keeper.refusal is not None:
        raise keeper.refusal()


scan_index = keeping.scan_index


def scan_followed(db: Any, family: Any, query: IndexQuery) -> Any:
    """Begin the scan of an index in the present state of a read-only database, which has no keepers."""
    snapshot = db.snapshot()  # The scan keeps it until it is garbage.
    family._check()
    return scan_snapshot(snapshot, snapshot.family(family.name), query)


def scan_snapshot(snapshot: Snapshot, family: Any, query: IndexQuery) -> Any:
    """Begin the scan of an index in a snapshot. `family` is the snapshot's view of the family."""
    hidden, plan = _plan_in(snapshot, family.name, query)
    return keeping.scan_index_at(snapshot, hidden, family.id, plan, query)


def scan_transaction(txn: Any, family: Family, query: IndexQuery) -> WrappedScan[Any]:
    """Begin the scan of an index in a transaction. The commit checks the entries and the records that were read."""
    pending = txn._use(family)
    _, plan = _plan_in(txn._snapshot, family.name, query)
    own = OwnEntries(pending, query, txn._completer(family)) if pending.values or pending.erased else None
    pages = _pages(txn, family, IndexRange(plan, query), own)
    return WrappedScan(chain.from_iterable(pages), pages)


def _pages(txn: Any, family: Family, wanted: IndexRange, own: OwnEntries | None) -> Iterator[list[Any]]:
    if wanted.low >= wanted.high:
        return
    stored = keeping.stored_entries(txn, wanted)
    complete = None if own is None else own.complete
    size, is_last = 0, False
    while not is_last and wanted.left:
        size = page_size(wanted, size)
        page = list(islice(stored, size))
        entries, is_last = wanted.entries(page), len(page) < size
        entries, records = (
            (wanted.limited(entries), None) if own is None else own.merged(wanted, entries, is_last=is_last)
        )
        values = keeping.stored_values(txn, family, missing_keys(wanted, entries, records, complete))
        yield page_rows(wanted, entries, records, complete, values)
