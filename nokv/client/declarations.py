"""What a client knows about the declared families of its cluster.

A client derives the entries of indexes itself, so it must know the newest declarations. It does not ask for them at
each write. Instead each commit says when its client has read them, and the stores refuse it if the family has been
*fenced* since (txn/fences.py). The client then reads them again. One that never writes to a declared family never reads
them.

Reads are not fenced. So a handle that has declared a version trusts what the client knows only for `LEASE_S`, and an
upgrade waits longer than that before it converts a record.
"""

import asyncio
import contextlib
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, cast

from nokv._ext.typed.entries import Keeper
from nokv.api.hidden import DECLARATIONS, EXPIRY_MARKS, OWN_ROWS, RECORDS_FAMILY, declaration_key, expiry_mark_key
from nokv.api.schema.keepers import check_version, keeper_to_read, load_keepers
from nokv.client.backend import Backend, Scan
from nokv.cluster.keyspace import Keyspace
from nokv.errors import AmbiguousTimestamp, NotFound, SchemaMismatch, UsageError

LEASE_S = 2.0
LEASES_WAITED = 1.25
"""An upgrade waits for this many times LEASE_S, because the clock of a reader may run more slowly than its own."""
FENCED_MARK = b"fenced"
"""The value of an expiry mark that all writers know of. Only then may a record of the family get a time to live."""


@dataclass(frozen=True, slots=True)
class Known:
    """The declarations at one timestamp, by the ids of their families. None stands for a family that has only a fence:
    the hidden one, and one whose declaration was withdrawn."""

    timestamp: int = 0
    requested_s: float = -math.inf
    hidden: Keyspace | None = None
    ids: frozenset[int] = frozenset()
    """Those of all named families."""
    keepers: dict[int, Keeper | None] = field(default_factory=dict)
    may_expire: frozenset[int] = frozenset()
    """The families whose expiry mark has the value FENCED_MARK."""

    def never_expires(self, space: Keyspace) -> bool:
        """Return True if no record of the family has a time to live."""
        keeper = self.keepers.get(space.id)
        return keeper is not None and not keeper.notes_expiry and any(plan.is_ready for plan in keeper.indexes)

    def needs_expiry_mark(self, space: Keyspace) -> bool:
        """Return True if `allow_expiry` must come before a record of the family gets a time to live.

        A dropped index counts too, because `never_expires` is true for a client that does not know of the drop."""
        keeper = self.keepers.get(space.id)
        declaration: Any = None if keeper is None else keeper.declaration
        return declaration is not None and bool(declaration.indexes) and space.id not in self.may_expire


class Declarations:
    """The declarations of one backend. Any thread may read `known`, which is replaced as a whole."""

    def __init__(self, backend: Backend) -> None:
        self.known = Known()
        self._backend = backend
        self._loading = asyncio.Lock()

    @classmethod
    def of(cls, backend: Backend) -> Declarations:
        if backend.declarations is None:
            backend.declarations = cls(backend)
        return cast(Declarations, backend.declarations)

    def keeper_of(self, space: Keyspace) -> Keeper | None:
        """Return the keeper of a family, if this client knows it to be declared."""
        return self.known.keepers.get(space.id)

    def governs(self, space: Keyspace) -> bool:
        """Return True if the stores take writes to this family only from a commit that knows its declaration."""
        return space.id in self.known.keepers

    def never_expires(self, space: Keyspace) -> bool:
        """Return True if no record of the family has a time to live, as far as this client knows."""
        return self.known.never_expires(space)

    async def reload(self, deadline: float) -> Known:
        """Read the declarations as they are at this call or later. Concurrent calls share one reading."""
        deadlines = self._backend.deadlines
        await deadlines.on_loop()
        called_s = deadlines.now()
        async with self._loading:
            if self.known.requested_s <= called_s:
                self.known = await deadlines.repeat(lambda: self._read(deadline), AmbiguousTimestamp, deadline)
        return self.known

    async def _read(self, deadline: float) -> Known:
        backend = self._backend
        requested_s = backend.deadlines.now()
        hold = await backend.hold(deadline)
        ids = (await backend.catalog(hold.timestamp, deadline)).ids
        if RECORDS_FAMILY not in ids:
            return Known(hold.timestamp, requested_s, None, frozenset(ids.values()))
        hidden = Keyspace(RECORDS_FAMILY, ids[RECORDS_FAMILY])
        stored = backend.scan(Scan(*hidden.bounds(DECLARATIONS, OWN_ROWS)), hold, backend.deadlines.left(deadline))
        rows = {hidden.unwrap(key): value async for key, value in stored}
        keepers = {ids[name]: keeper for name, keeper in load_keepers(rows.items()).items() if name in ids}
        keepers[hidden.id] = None
        may_expire = frozenset(ids[name] for name in ids if rows.get(EXPIRY_MARKS + name.encode()) == FENCED_MARK)
        return Known(hold.timestamp, requested_s, hidden, frozenset(ids.values()), keepers, may_expire)

    async def explains_refusal(self, spaces: Iterable[Keyspace], deadline: float) -> bool:
        """Reload after a write to these families has raised NotFound. Return False if a fence cannot be the reason."""
        named = [space for space in spaces if space.id]
        if not named:
            return False
        known = await self.reload(deadline)
        return all(space.id in known.ids for space in named) and any(map(self.governs, named))

    async def were_outdated(self, known: Known, spaces: Iterable[Keyspace], deadline: float) -> bool:
        """Return True, after reloading, if one of these families has a newer declaration than `known` has.

        A write that the client refuses reaches no fence, so this is how the client finds out."""
        keepers = [keeper for space in spaces if (keeper := known.keepers.get(space.id)) is not None]
        if known.hidden is None or not keepers:
            return False
        rows = known.hidden.wrap_keys([declaration_key(keeper.name) for keeper in keepers])
        stored = await self._backend.read_keys(rows, 0, deadline, follower=False)
        for keeper, data in zip(keepers, stored, strict=True):
            if _revision(keeper) != _revision(None if data is None else keeper_to_read(keeper.name, data)):
                await self.reload(deadline)
                return True
        return False

    async def confirm(self, space: Keyspace, version: int, deadline: float) -> None:
        """Raise SchemaMismatch unless the newest records that were read before this call have this version."""
        if not self.are_recent():
            await self.reload(deadline)
        self.check_known(space, version)

    def are_recent(self) -> bool:
        """Return True if a read may still rely on what the client knows."""
        return self._backend.deadlines.now() - self.known.requested_s < LEASE_S

    def check_known(self, space: Keyspace, version: int) -> None:
        """Raise SchemaMismatch if the family is known to have another version."""
        check_version(self.known.keepers.get(space.id), space.name, version)

    def has_int_values(self, space: Keyspace) -> bool:
        """Return True if the family is known to be declared with `value=int`."""
        keeper = self.keeper_of(space)
        declaration: Any = None if keeper is None else keeper.declaration
        return declaration is not None and declaration.schema.value.form == "int"

    def admit(self, handle: Any, key: bytes, value: bytes, ttl_ms: int | None) -> int:
        """Return the `declared_ts` with which `handle` may write this record as it is, without the stored one.

        Return 0 if anything stands against that. A transaction then finds the reason."""
        known = self.known
        if ttl_ms is not None and known.needs_expiry_mark(handle._space):
            return 0
        keeper = known.keepers.get(handle._space.id)
        with contextlib.suppress(NotFound, SchemaMismatch, UsageError):
            check_version(keeper, handle._space.name, handle._version)
            if keeper is not None and keeper.admits(key, value, handle._known):
                return known.timestamp
        return 0

    async def hidden(self, deadline: float) -> Keyspace | None:
        """Return the family that has the declarations and the entries, if the cluster has it."""
        return self.known.hidden or (await self.reload(deadline)).hidden

    async def confirm_at(self, space: Keyspace, version: int, read_ts: int, deadline: float) -> None:
        """Raise SchemaMismatch unless all records have this version at `read_ts`."""
        if (hidden := await self.hidden(deadline)) is not None:
            row = hidden.wrap(declaration_key(space.name))
            (data,) = await self._backend.read_keys([row], read_ts, deadline, follower=False)
            keeper = None if data is None else keeper_to_read(space.name, data)
            check_version(keeper, space.name, version)
            if keeper is not None and keeper.refusal is not None:
                raise keeper.refusal()

    async def announce(self, space: Keyspace, *, outlasts_readers: bool) -> None:
        """See to it that no write commits any more that was made under an earlier declaration of the family."""
        deadlines = self._backend.deadlines
        await self._backend.fence(space, deadlines.deadline(None))
        await self.reload(deadlines.deadline(None))
        if outlasts_readers:
            await asyncio.sleep(LEASES_WAITED * LEASE_S)

    async def allow_expiry(self, space: Keyspace, deadline: float) -> Known:
        """Make all writers rewrite the entries of each record that they put, because those may expire from now on."""
        backend, hidden = self._backend, await self.hidden(deadline)
        assert hidden is not None  # The family is declared.
        mark = hidden.wrap(expiry_mark_key(space.name))
        await backend.put_in_transaction([(mark, b"")], None, deadline, self.known.timestamp)
        await backend.fence(space, deadline)
        await backend.put_in_transaction([(mark, FENCED_MARK)], None, deadline, self.known.timestamp)
        return await self.reload(deadline)


def _revision(keeper: Keeper | None) -> int:
    """Return the revision of a keeper's declaration, or 0 if there is none that can be read."""
    declaration: Any = None if keeper is None else keeper.declaration
    return 0 if declaration is None else int(declaration.revision)
