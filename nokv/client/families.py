"""The catalog of a cluster's families. It is one ordinary value, which transactions change."""

import contextlib
from collections.abc import Callable

from nokv.api.hidden import RECORDS_FAMILY, check_not_hidden, declaration_key, expiry_mark_key, own_prefix
from nokv.client.backend import Backend, Commit, Restarts, Scan, too_old
from nokv.client.hold import Hold
from nokv.cluster.keyspace import CATALOG_KEY, PLAIN_NAME, Catalog, KeyRange, Keyspace, decode_catalog, encode_catalog
from nokv.errors import Conflict, NotFound, PreconditionFailed, UsageError


async def read_catalog(backend: Backend, read_ts: int, deadline: float) -> Catalog:
    """Return the catalog at `read_ts`, or the newest one if that is 0."""
    (encoded,) = await backend.read_keys([CATALOG_KEY], read_ts, deadline, follower=False)
    return decode_catalog(encoded)


async def add_family(backend: Backend, name: str, deadline: float) -> Keyspace:
    """Create a family, unless another client has just done so, and return its keyspace."""

    def add(catalog: Catalog) -> None:
        if name not in catalog.ids:
            catalog.add(name)

    return (await _change(backend, add, deadline)).find(name)


async def remove_family(backend: Backend, name: str, deadline: float) -> None:
    """Remove a family from the catalog and delete its keys, in one transaction. Raises NotFound."""
    if name == PLAIN_NAME:
        raise UsageError(f"the family {name!r} belongs to every database", hint="clear() empties the plain one")

    def remove(catalog: Catalog) -> Keyspace:
        space = catalog.find(name)
        del catalog.ids[space.name]
        return space

    check_not_hidden(name)
    catalog = await _change(backend, remove, deadline)
    if RECORDS_FAMILY in catalog.ids:
        await _remove_entries(backend, name, catalog.find(RECORDS_FAMILY))


async def _remove_entries(backend: Backend, name: str, hidden: Keyspace) -> None:
    """Delete the entries of a family that has been dropped, unless its name has been declared again."""
    from nokv.client.txn.transaction import AsyncClusterTransaction

    with contextlib.suppress(Conflict):  # A new declaration deletes them itself.
        async with AsyncClusterTransaction(backend, None) as txn:
            has_rows = await txn.scan(prefix=own_prefix(name), limit=1, values=False, family=hidden)
            if has_rows and await txn.get(declaration_key(name), family=hidden) is None:
                txn.delete_range(prefix=own_prefix(name), family=hidden)


async def _check_unused(backend: Backend, space: Keyspace, hold: Hold) -> None:
    """Raise PreconditionFailed if a stored key is in the range of this new family, as release 0.2.0 allowed."""
    low, high = space.bounds(b"", b"")  # the whole family
    async for key, _ in backend.scan(Scan(low, high, limit=1, values=False), hold, timeout_s=None):
        raise PreconditionFailed(
            f"the key {key[:64]!r} begins with the prefix that families reserve",
            hint="before the upgrade, move each such key to another name with a client of release 0.2.0",
        )


async def _change(backend: Backend, edit: Callable[[Catalog], Keyspace | None], deadline: float) -> Catalog:
    """Commit an edit of the catalog, and return the result. `edit` returns the family to drop with it, if any."""
    cleared: list[KeyRange] = []  # the keys that the latest attempt has tried to drop

    async def attempt() -> Catalog:
        nonlocal cleared
        # 1. Read the catalog in a new transaction.
        began_s = backend.deadlines.now()
        hold = await backend.begin(deadline)
        catalog = await read_catalog(backend, hold.timestamp, deadline)

        # 2. Edit it in place. The key range of each new family must be empty.
        known = set(catalog.ids)
        dropped = edit(catalog)
        for name in catalog.ids.keys() - known:
            await _check_unused(backend, catalog.find(name), hold)

        # 3. Write it back, and delete the keys of a dropped family in the same commit.
        writes: list[tuple[bytes, bytes | None]] = [(CATALOG_KEY, encode_catalog(catalog))]
        commit = Commit(writes, expiries={}, hold=hold, began_s=began_s, has_read=True)
        if dropped is not None:
            cleared = [dropped.bounds(b"", b"")]
            commit = commit._replace(cleared=cleared, drops=True)
        if dropped is None or RECORDS_FAMILY not in catalog.ids:
            await backend.commit(commit, deadline)
            return catalog

        # The family may be declared, and then its declaration goes with it.
        hidden = catalog.find(RECORDS_FAMILY)
        row = hidden.wrap(declaration_key(dropped.name))
        (declaration,) = await backend.read_keys([row], hold.timestamp, deadline, follower=False)
        writes += [(hidden.wrap(key(dropped.name)), None) for key in (declaration_key, expiry_mark_key)]
        try:
            await backend.commit(commit._replace(writes=sorted(writes), declared_ts=hold.timestamp), deadline)
        except NotFound as error:  # It has been fenced since this attempt began.
            raise too_old(CATALOG_KEY) from error
        if declaration is not None:  # Its handles could otherwise raise the counter of a later family of this name.
            await backend.raise_fence(hidden, backend.deadlines.deadline(None))
        return catalog

    with Restarts(backend) as restarts:
        while True:
            try:
                return await attempt()
            except Conflict as error:
                await restarts.pause(error, [(CATALOG_KEY, None)], cleared, deadline)
