"""Transactions and write batches of a client. They read one snapshot, buffer their writes, and commit atomically.

An ordinary transaction gets a timestamp from a coordinator, reads at it, and records its reads so that the commit can
check them. A *lazy* transaction, which `run` begins, saves that request. It reads the newest values, and repeats its
earlier reads in each later request, so that all values come from one instant. It then commits by value: the store
checks that the keys still have those values. A lazy transaction becomes an ordinary one as soon as it needs a
timestamp, for example for a scan.

A *hold* is a timestamp whose versions the cluster keeps. A *raw* key has the prefix of its family. A commit by value
needs only a *commit id*: a recent timestamp that no other transaction has, and at which nothing is read.

`commit.py` has the protocol. The methods that are not coroutines touch no connection, so a blocking caller runs them on
its own thread.
"""

from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, Self, cast, overload

from nokv._ext.base.batch import WriteBatch, checked_pairs, expiry_after
from nokv._ext.base.pending import ABSENT, PendingWrites
from nokv._ext.base.scopes import Outside, Scope, check_write
from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv._ext.typed.within import TransactionFamily
from nokv.api.arguments import (
    as_bytes,
    check_isolation,
    deleted_range,
    is_empty,
    missing_key,
    range_after,
    scan_range,
    several,
)
from nokv.api.derived import DONE, AsyncTransactionMethods, Done
from nokv.api.ttl import milliseconds
from nokv.api.typed_method import async_transaction_typed
from nokv.api.types import Buffer, BytesLike, Completer, FamilyLike, Isolation, Pairs, Timeout, Ttl
from nokv.client.arguments import SMALL_KEYS_MAX, check_step_sizes, is_small
from nokv.client.backend import RUN_AGAIN, Backend, Commit, Pair, Restarts, Scan, conflict_on, is_too_old
from nokv.client.hold import Hold
from nokv.client.keyspaces import Family, family_of, raw_range, resolve, unwrap_conflict
from nokv.client.readset import ReadSet
from nokv.client.together import together
from nokv.client.txn.expiries import ExpiresAt, ExpiresAtAge, Expiry
from nokv.client.txn.oracle import IDS_S
from nokv.client.txn.overlay import OverlaidPages
from nokv.client.txn.pages import PAUSE, Pages, Query, sizing_for
from nokv.client.txn.readpoint import ReadPoint, fix_read_points
from nokv.client.txn.scans import AsyncClusterScan, selected
from nokv.cluster.keyspace import PLAIN_NAME, KeyRange, Keyspace
from nokv.errors import Claimed, Closed, Conflict, Indeterminate, NotFound, Overloaded, UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.kinds import Kind
    from nokv._ext.typed.queries import IndexQuery
    from nokv.api.encodings import Notes
    from nokv.api.zones import ZoneCheck
    from nokv.client.txn.keeping import Kept, Written

RESTARTS_MAX = 2
"""Maximum number of restarts of a commit after conflicts that do not show the transaction's reads to be outdated."""
KEPT_CONFLICTS_MAX, LONG_RENEWALS_MAX = 4, 4
"""A commit that has read only for its indexes takes priority after this many conflicts, or after one if it is long. A
long one gets the whole timeout again after each of its first conflicts."""
REREAD_KEYS_MAX, REREAD_BYTES_MAX = 16, 16 << 10
"""A lazy transaction repeats its earlier reads in each request. Beyond these limits it takes a timestamp instead."""


class AsyncClusterTransaction(AsyncTransactionMethods):
    """A transaction that `async with` commits, or rolls back if the block raises.

    Writes are only collected, so they are plain methods. `family` is a handle, a name or an id. `timeout_s` bounds each
    read, and the commit as a whole."""

    outdated: Conflict | None = None
    """Set if a value that a lazy transaction had read was different at a later read."""
    lost_on: bytes | None = None
    """The raw key on which the commit has raised Conflict."""
    gives_way_on: Container[bytes] = ()
    """The raw keys for which earlier calls of `run` are queued.

    The commit raises Conflict, without asking a store, if the transaction has read and written one of them.
    """
    lost_writes: Iterable[bytes] = ()
    """The raw keys that the transaction would have written, once its commit has raised Conflict."""
    lost_ranges: Sequence[KeyRange] = ()
    """The raw ranges that it would have deleted, if its commit has read them for the entries of their records."""
    commit_ts: int = 0
    """The timestamp of the commit. It stays 0 if nothing was written, or if the servers have no such timestamps."""
    _kind = "transaction"
    _can_summarize = False
    _versions: Mapping[str, int] = {}  # those that the handles of its families have declared; it is replaced as a whole
    _as_is = False  # the writes are not held to the declarations, because they carry one out
    _lasting: dict[Keyspace, set[bytes]] | None = None  # the keys whose expiry was not read, as their family had none
    _block: Scope | None = None  # the scope of `with` or `async with`
    _assumed: list[bytes] | None = None  # the raw key of `_assume_missing`
    _rewritten: list[bytes] | None = None  # the raw key of `_expect_rewrite`, until it is read
    _unconfirmed: bytes | None = None  # that key, if only the commit will show that it has its handle's version
    _reading = False  # a read without a timestamp is under way
    _commit_id: tuple[Hold, float] | None = None  # while lazy: the id, and when it was requested
    _read_ahead: Mapping[bytes, bytes | None] = {}  # old values that the commit has read for its indexes, by raw key
    _has_read = False  # a get or a scan has gone to the stores; this is known even if `_reads` is None

    def __init__(
        self,
        backend: Backend,
        timeout_s: Timeout,
        isolation: Isolation = None,
        *,
        lazy: bool = False,
        tells_time: bool = True,
    ) -> None:
        """A `lazy` transaction takes no timestamp until it needs one. Its caller must repeat it if it is `outdated`.

        Unless it `tells_time`, by `snapshot_ms` and `now_ms`, it also begins without a commit id."""
        backend.deadlines.timeout(timeout_s)  # raises now for a bad timeout or a closed client
        if isolation is not None:
            check_isolation(isolation)
        self.backend = backend
        self._timeout_s = timeout_s
        self._lazy = lazy  # `_take_snapshot` clears this, and it is never set again
        self._tells_time = tells_time
        take = self._take_snapshot if lazy else backend.begin
        self._point: ReadPoint | None = ReadPoint(backend, timeout_s, take=take)  # None once it has ended
        self.clock = self._point.clock
        self.created_s = self.clock()
        # The reads that the commit checks, or None under snapshot isolation.
        self._reads = None if isolation == "snapshot" else ReadSet()
        self._spaces: dict[str, Family] = {PLAIN_NAME: backend.plain}  # by name; a string is not looked up yet
        self._writes: dict[str, PendingWrites[Expiry]] = {}  # by family name

    @property
    def _home(self) -> frozenset[str]:
        """See `check_same_database`."""
        return self.backend._home

    def start(self) -> Self:
        """Request the snapshot in the background."""
        self._check().start()
        return self

    async def begin(self) -> None:
        """Wait for the snapshot. `async with` and the first read do this."""
        point = self._check()
        if not self._lazy:
            await point.hold()
        elif self._tells_time:
            self._commit_id = await self.backend.commit_id(self._deadline())

    # -- reading without a timestamp ----------------------------------------------------------------------------------
    def _assume_missing(self, key: bytes) -> None:
        """Let a lazy transaction take this raw key for missing, which saves its read.

        Only the commit checks that, so the caller must write, and must repeat the transaction after a conflict.
        """
        if self._lazy and self._reads is not None:
            self._reads.values[key] = None
            self._assumed = [key]

    def _expect_rewrite(self, space: Keyspace, key: bytes) -> None:
        """Say that a lazy transaction will only read this record and replace it. If its family is declared, the commit
        can then check its expiry and its version. The caller must call `_doubt_unless_written` before the commit."""
        declarations = self.backend.declarations
        if self._lazy and self._reads is not None and declarations is not None and declarations.governs(space):
            self._rewritten = [space.wrap(key)]

    async def _read_to_rewrite(self, space: Keyspace, raw: list[bytes]) -> list[bytes | None] | None:
        """Like `_read_lazily` for the key of `_expect_rewrite`. Read its expiry meanwhile, if it may have one."""
        backend, (key,) = self.backend, raw
        declarations, self._rewritten = backend.declarations, None
        assert declarations is not None
        expiries: dict[bytes, int | None] = {}
        if is_lasting := declarations.never_expires(space):
            values = await self._read_lazily(raw)
        else:
            await backend.deadlines.on_loop()
            values, expiries = await together(self._read_lazily(raw), backend.guess_expiries(key, self._deadline()))
        if values is not None and values != [None] and self._reads is not None:
            self._reads.expiries.update(expiries)
            if (is_lasting or expiries) and not declarations.are_recent():
                self._unconfirmed = key
        return values

    def _doubt_unless_written(self, *, has_failed: bool) -> None:
        """Set `outdated` if no commit will check the `_unconfirmed` record, which an upgrade may have converted."""
        assert self._unconfirmed is not None
        if has_failed or not any(own.values for own in self._writes.values()):
            self.outdated = conflict_on(self._unconfirmed, "{} may have been upgraded")
            unwrap_conflict(self.backend, self.outdated)

    async def _read_lazily(self, keys: list[bytes]) -> list[bytes | None] | None:
        """Return the values of these raw keys at an instant at which the earlier reads still hold.

        Return None if the transaction needs a timestamp for that.
        """
        assert self._reads is not None
        known = self._reads.values
        if known:
            if all(key in known for key in keys):
                return [known[key] for key in keys]
            if len(known) > REREAD_KEYS_MAX or sum(len(value or b"") for value in known.values()) > REREAD_BYTES_MAX:
                return None
        if self._reading:  # Two concurrent reads would not repeat each other's keys, and could see two instants.
            return None
        backend, deadline = self.backend, self._deadline()
        self._reading = True
        try:
            if self._commit_id is not None or backend.has_commit_id():
                values = await backend.read_newest([*known, *keys], deadline)
            else:
                await backend.deadlines.on_loop()
                reading = backend.read_newest([*known, *keys], deadline)
                values, self._commit_id = await together(reading, backend.commit_id(deadline))
        finally:
            self._reading = False
        if values is None or not self._lazy:  # a concurrent read may have taken a timestamp meanwhile
            return None
        if known:
            self._check_unchanged(known, values)
        return values[len(known) :]

    async def _take_snapshot(self, deadline: float) -> Hold:
        """Go on as an ordinary transaction, at a timestamp at which the reads so far still hold."""
        self._lazy = False
        known = dict(self._reads.values) if self._reads is not None else {}
        hold = await self.backend.begin(deadline)
        try:
            if known:
                values = await self.backend.read_keys(list(known), hold.timestamp, deadline, follower=False)
                self._check_unchanged(known, values)
        except BaseException:
            hold.released = True
            raise
        return hold

    def _check_unchanged(self, known: dict[bytes, bytes | None], values: list[bytes | None]) -> None:
        """Set `outdated` and raise it unless `values` begins with the values that were read before."""
        for (key, old), new in zip(known.items(), values, strict=False):
            if old != new:
                error = conflict_on(key, "{} has changed since it was read")
                unwrap_conflict(self.backend, error)
                self.outdated = error
                raise error

    # -- reads --------------------------------------------------------------------------------------------------------
    @overload
    async def get(self, key: Buffer, *, family: FamilyLike = None) -> bytes | None: ...
    @overload
    async def get[D](self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    async def get(self, key: Buffer, default: Any = None, *, family: FamilyLike = None) -> Any:
        """Return the value of `key` as this transaction sees it, or `default`."""
        (value,) = await self.get_many([key], family=family)
        return default if value is None else value

    async def get_many(self, keys: Iterable[Buffer], *, family: FamilyLike = None) -> list[bytes | None]:
        """Return the values of `keys` in their order, with None for a missing key."""
        point = self._check()
        space = self.backend.plain if family is None else await self.keyspace(family)

        # 1. The transaction's own writes answer first.
        missing = wanted = list(map(as_bytes, keys))
        by_key: dict[bytes, bytes | None] = {}
        complete = None
        if (pending := self._writes.get(space.name)) is not None:
            by_key = {key: pending.get(key) for key in wanted}
            complete = self._completer(space.name)
            missing = [key for key, value in by_key.items() if value is ABSENT or (complete and value is not None)]

        # 2. Read the other keys from the stores, and record what was read for the commit.
        if missing:
            raw = space.wrap_keys(missing)
            # While a store is overloaded, a transaction waits before its first read, where waiting wastes no work.
            paced = None if self.backend.pacing is None or self._has_read else self.backend.pacing.store_of(raw[0])
            self._has_read = True
            if paced is not None:
                await paced.admit(self._deadline())
            try:
                if raw == self._rewritten:
                    values = await self._read_to_rewrite(space, raw)
                else:
                    values = await self._read_lazily(raw) if self._lazy and self._reads is not None else None
                if values is None:
                    hold = await point.hold()
                    values = await self.backend.read_keys(raw, hold.timestamp, self._deadline(), follower=False)
            finally:
                if paced is not None:
                    paced.has_read()
            if self._reads is not None:
                self._reads.values.update(zip(raw, values, strict=True))
            # An assumption has no version to confirm.
            if space.name in self._versions and raw != self._assumed and self._unconfirmed is None:
                await self._confirm(space)
            if pending is None:
                return values
            if complete is not None:
                values = [_completed(pending, complete, *row) for row in zip(missing, values, strict=True)]
            by_key.update(zip(missing, values, strict=True))
        return [by_key[key] for key in wanted]

    def _completer(self, name: str) -> Completer | None:
        """See `PendingWrites.completer`."""
        pending, space, declarations = self._writes[name], self._spaces[name], self.backend.declarations
        if pending.classes is None:
            return None
        if declarations is None or not isinstance(space, Keyspace):
            return pending.completer(None)
        return pending.completer(declarations.keeper_of(space))

    async def _confirm(self, space: Keyspace) -> None:
        """Raise SchemaMismatch if a family has been upgraded beyond the version that its handle has declared."""
        from nokv.client.declarations import Declarations

        await Declarations.of(self.backend).confirm(space, self._versions[space.name], self._deadline())

    async def contains(self, key: Buffer, *, family: FamilyLike = None) -> bool:
        """Return True if `key` has a value."""
        return await self.get(key, family=family) is not None

    async def ttl(self, key: Buffer, *, family: FamilyLike = None) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        if await self.get(key, family=family) is None:
            raise missing_key(key)
        point = self._check()
        expiry = await self._read_expiry(as_bytes(key), family)
        if expiry is None:
            return None
        if isinstance(expiry, ExpiresAt):
            return max(expiry.unix_ms - self.now_ms(), 1)
        return max(expiry.age_ms - self._age_ms(point), 1)

    async def _expiry_of(self, key: bytes, family: FamilyLike) -> Expiry | None:
        """Return the expiry that a key keeps when its value is replaced."""
        if self._lazy and self._reads is not None and self._reads.expiries:  # `_read_to_rewrite` has read it.
            unix_ms = self._reads.expiries[(await self.keyspace(family)).wrap(key)]
            return None if unix_ms is None else ExpiresAt(unix_ms)
        declarations = self.backend.declarations
        if declarations is not None and declarations.never_expires(space := await self.keyspace(family)):
            own = self._writes.get(space.name)
            if own is not None and key in own.values:
                return own.expiries.get(key)
            # The commit checks this against the declarations with which it passes the fence.
            self._lasting = self._lasting or {}
            self._lasting.setdefault(space, set()).add(key)
            return None
        return await self._read_expiry(key, family)

    async def _read_expiry(self, key: bytes, family: FamilyLike) -> Expiry | None:
        """Return the expiry of a key that has been read or written."""
        point, space = self._check(), await self.keyspace(family)
        await point.hold()
        own = self._writes.get(space.name)
        if own is not None and key in own.values:
            return own.expiries.get(key)
        (unix_ms,) = await self.stored_expiries([key], family)
        return None if unix_ms is None else ExpiresAt(unix_ms)

    async def stored_expiries(self, keys: list[bytes], family: FamilyLike = None) -> list[int | None]:
        """Return the Unix times in milliseconds at which values that have been read expire. The commit checks them."""
        hold = await self._check().hold()
        raw = (await self.keyspace(family)).wrap_keys(keys)
        expiries = await self.backend.expiries_of(raw, hold, self._deadline())
        if self._reads is not None:
            self._reads.expiries.update((key, expiries.get(key)) for key in raw)
        return list(map(expiries.get, raw))

    async def stored_versions(self, keys: list[bytes], family: FamilyLike = None) -> list[int]:
        """Return the unique versions of keys that have been read. The commit checks them."""
        hold = await self._check().hold()
        raw = (await self.keyspace(family)).wrap_keys(keys)
        tokens = await self.backend.version_tokens_of(raw, hold, self._deadline())
        if self._reads is not None:
            self._reads.version_tokens.update(tokens)
        return [tokens[key] for key in raw]

    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        after: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        family: FamilyLike = None,
    ) -> AsyncClusterScan:
        """Iterate over pairs in key order, including this transaction's writes so far.

        The commit checks the part of the range that was read, including the gaps between its keys."""
        point, name, reverse = self._check(), self._name(family), bool(reverse)
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        wanted = scan_range(start, end, prefix, limit, keys=keys, values=values)
        own = self._writes[name].walk(*wanted, reverse) if name in self._writes else None
        self._has_read = True
        # The transaction's own deletes may hide any number of stored pairs. `Pages` sets the bounds.
        options = Scan(low=b"", high=b"", reverse=reverse, limit=limit if own is None else None, values=bool(values))
        space = self._spaces[name]
        lookup = partial(self.keyspace, space)
        confirm = partial(self._confirm, cast(Keyspace, space)) if name in self._versions else None
        query = Query(space, wanted, options, self._timeout_s, sizing_for(limit), self._reads, lookup, confirm)
        pages: Pages | OverlaidPages
        if own is None:
            pages = Pages(self.backend, query, point)
        else:
            pages = OverlaidPages(self.backend, query, point, own, self._completer(name))
        pairs = iter(()) if limit == 0 or is_empty(*wanted) else self._walk(pages.pairs(), limit)
        return AsyncClusterScan(pages, selected(pairs, keys=keys, values=values))

    def _walk(self, pairs: Iterator[Pair], limit: int | None) -> Iterator[Any]:
        """Yield at most `limit` pairs. PAUSE stands for a page that the consumer must fetch before it goes on."""
        count = 0
        self._check()
        for pair in pairs:
            yield pair
            self._check()  # the transaction may have ended between two rows
            if pair is not PAUSE:
                count += 1
            if count == limit:
                return

    typed = async_transaction_typed

    def family(self, name: FamilyLike) -> TransactionFamily:
        """Return a handle that reads and writes the family `name` in this transaction."""
        return TransactionFamily(self, name)

    # -- for typed views (nokv/api/view.py) and declarations ----------------------------------------------------------
    def _for_class(self, known: Kind) -> TransactionFamily:
        return TransactionFamily(self, None, known)

    def _written_by(self, known: Kind, family: FamilyLike) -> None:
        self._check()
        self._pending(self._name(family), operations=0).written_by(known)

    def _write_as_is(self) -> None:
        self._as_is = True

    _stored_expiries = stored_expiries

    def _scan_index(self, query: IndexQuery, *, family: FamilyLike) -> AsyncClusterScan:
        from nokv.client.txn.index_pages import IndexPages, IndexRead
        from nokv.engine.own_entries import OwnEntries

        point, name = self._check(), self._name(family)
        pending = self._writes.get(name)
        own = None
        if pending is not None and (pending.values or pending.erased):
            own = [OwnEntries(pending, query, self._completer(name)) for _ in range(2)].pop
        self._has_read = True
        space, version = cast(Keyspace, self._spaces[name]), self._versions.get(name, 0)
        pages = IndexPages(
            self.backend, IndexRead(space, version, query, self._timeout_s, False, self._reads, own), point
        )
        return AsyncClusterScan(pages, self._walk(pages.rows(), None))

    def _notes(self, family: FamilyLike = None, wait: Any = None) -> Notes | None:
        from nokv.client.encodings import notes_of

        return notes_of(self.backend, family_of(self.backend, family), wait)

    def _checked_scan[T](self, begin: Callable[[Any], T]) -> T:
        return begin(self)

    def _check_zones(
        self, begin: Callable[[Any], ZoneCheck | None], _writer: object, family: FamilyLike = None
    ) -> Done:
        return self._commit_after(begin(self.family(family)))

    def _commit_after(self, check: ZoneCheck | None) -> Done:
        """Make the commit depend on a check, which runs earlier if the result is awaited."""
        if check is None:
            return DONE
        self._check_at_commit(check.run_async)
        return _Checked(check)

    def snapshot_ms(self) -> int:
        """Return the Unix time of the snapshot, by the coordinator's clock. On etcd it is this machine's clock."""
        hold = self._check().known
        if hold is None and self._commit_id is not None:  # a lazy transaction counts from its creation
            commit_id, requested_s = self._commit_id
            return commit_id.time_ms + int((self.created_s - requested_s) * 1000)
        if hold is None:
            raise UsageError("the transaction has not begun", hint="async with db.transaction() as txn: ...")
        return hold.time_ms

    def now_ms(self) -> int:
        """Return the present time on the cluster's clock. It errs late, so that no value expires early."""
        point = self._check()
        since_s = self.created_s if point.known is None else point.requested_s
        return self.snapshot_ms() + int((point.clock() - since_s) * 1000) + 1  # + 1 rounds up

    # -- writes -------------------------------------------------------------------------------------------------------
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        family: FamilyLike = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
    ) -> None:
        """Store `value` under `key` at the commit. The transaction itself sees it at once.

        `ttl` (a `timedelta`) or `ttl_ms` counts from this call. `expires_at_ms` gives a Unix time instead."""
        self._check()
        expiry: Expiry | None = None
        if expires_at_ms is not None:
            # A put into a throwaway batch validates these arguments, with the engine's error messages.
            WriteBatch().put(b"", b"", ttl=ttl, ttl_ms=ttl_ms, expires_at_ms=expires_at_ms)
            if expires_at_ms:
                expiry = ExpiresAt(expires_at_ms)
        elif ttl is not None or ttl_ms is not None:
            expiry = self._expiry(milliseconds(ttl, ttl_ms))
        if type(key) is not bytes or type(value) is not bytes:
            key, value = as_bytes(key), as_bytes(value, "value")
        if len(key) + len(value) > WRITE_KEY_MAX:  # A smaller pair is below every limit, which saves the call.
            check_step_sizes([(key, value)])
        pending = self._pending(self._name(family), 1)  # one operation
        pending.write(key, value, expiry)

    def put_many(self, pairs: Pairs, family: FamilyLike = None, *, ttl: Ttl = None, ttl_ms: int | None = None) -> None:
        """Store all pairs at the commit. If one is malformed, raise UsageError and store none."""
        expiry = self._expiry(milliseconds(ttl, ttl_ms))
        self._write(checked_pairs(pairs.items() if isinstance(pairs, Mapping) else pairs), family, expiry)

    def delete(self, key: Buffer, family: FamilyLike = None) -> None:
        """Delete `key` at the commit. It need not exist."""
        self._check()
        self._write([(as_bytes(key), None)], family, expiry=None)

    def delete_many(self, keys: Iterable[Buffer], family: FamilyLike = None) -> None:
        """Delete these keys at the commit. If one is malformed, raise UsageError and delete none."""
        self._write([(as_bytes(key), None) for key in several(keys)], family, expiry=None)

    def _latest(self, key: Buffer, value: bytes | None, family: FamilyLike) -> Any:
        """Return the `value` that was read for `key`, or the one that another task has written in the meantime."""
        own = self._writes.get(self._name(family))
        written = ABSENT if own is None else own.get(as_bytes(key))
        return value if written is ABSENT else written

    def _replace(self, key: bytes, value: bytes, family: FamilyLike, expiry: Expiry | None) -> None:
        """Give a key a new value. It keeps the `expiry` that was read, or the one that has been written since."""
        own = self._writes.get(self._name(family))
        if own is not None and key in own.values:
            expiry = own.expiries.get(key)
        self._write([(key, value)], family, expiry)

    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        family: FamilyLike = None,
        *,
        prefix: Buffer | None = None,
    ) -> Done:
        """Delete every key with start <= key < end, or with this prefix, that exists at the commit.

        Keys that the transaction puts after this call stay. The result may be awaited, but need not be."""
        self._check()
        first, last = deleted_range(start, end, prefix)
        name = self._name(family)
        if not is_empty(first, last):
            self._pending(name, operations=1).erase(first, last)
        return DONE

    def clear(self, family: FamilyLike = None) -> Done:
        """Delete every key at the commit."""
        return self.delete_range(prefix=b"", family=family)

    def outside(self) -> AbstractContextManager[None]:
        """Return a `with` block for deliberate writes outside this transaction, which stay after a rollback."""
        return Outside(self)

    def _expiry(self, ttl_ms: int | None) -> Expiry | None:
        """Return the expiry of a value that is written now with this time to live."""
        point = self._check()
        if ttl_ms is None:
            return None
        # The transaction's age is rounded up (+ 1), so that the value does not expire early.
        return ExpiresAtAge(expiry_after(self._age_ms(point) + 1, ttl_ms))

    def _age_ms(self, point: ReadPoint) -> int:
        return int((point.clock() - self.created_s) * 1000)

    def _write(self, writes: list[Any], family: FamilyLike, expiry: Expiry | None) -> None:
        """Buffer (key, value) pairs, in which a value of None is a delete."""
        self._check()
        check_step_sizes(writes)
        pending = self._pending(self._name(family), len(writes))
        for key, value in writes:
            pending.write(key, value, expiry)

    def _pending(self, name: str, operations: int) -> PendingWrites[Expiry]:
        """Return the buffer of a family, to which the caller adds this many operations. A batch counts them."""
        pending = self._writes.get(name)
        if pending is None:
            pending = self._writes[name] = PendingWrites()
        return pending

    # -- families -----------------------------------------------------------------------------------------------------
    def _name(self, family: FamilyLike) -> str:
        """Return the name of `family`, and remember which keyspace the name stands for in this transaction."""
        if family is None:
            return PLAIN_NAME
        space = family_of(self.backend, family)
        # `space` is an id, a name that has yet to be looked up, or a Keyspace, which has both.
        if isinstance(space, int):
            if space not in self.backend.family_names:
                raise NotFound(f"this client knows no family with id {space}", hint="pass db.family(name), or the name")
            space = Keyspace(self.backend.family_names[space], space)
        if isinstance(space, str):
            self._spaces.setdefault(space, space)
            return space
        known = self._spaces.get(space.name)
        if isinstance(known, Keyspace) and known.id != space.id:
            raise NotFound(f"the family {space.name!r} was dropped")
        self._spaces[space.name] = space
        if space is not family:  # A handle may be the twin of a typed view.
            self._note_twin(space.name, getattr(family, "_known", None), getattr(family, "_version", 0))
        return space.name

    def _note_twin(self, name: str, known: Kind | None, version: int) -> None:
        if known is not None:
            self._pending(name, operations=0).written_by(known)
        if version and version != self._versions.get(name):  # Of two versions, the older one has to be refused.
            self._versions = {**self._versions, name: min(version, self._versions.get(name, version))}

    def knows(self, family: str | int) -> bool:
        """Return True if this name or id needs no lookup."""
        if isinstance(family, int):
            return family in self.backend.family_names
        return isinstance(self._spaces.get(family), Keyspace)

    async def keyspace(self, family: FamilyLike) -> Keyspace:
        """Return the keyspace of `family`. A name or id is looked up once. Raise NotFound."""
        space = family_of(self.backend, family)
        if not isinstance(space, Keyspace):
            known = self._spaces.get(space, space) if isinstance(space, str) else space
            space = await resolve(self.backend, known, self._deadline())
            family = space
        self._name(family)
        return space

    # -- commit and rollback ------------------------------------------------------------------------------------------
    async def commit(self) -> None:
        """Apply the writes atomically. Raise Conflict, and write nothing, if anything that was read has changed.

        Raise Indeterminate if the outcome is unknown. Any error ends the transaction."""
        if self._checks:
            await self._run_checks()
        point, deadline = self._check(), self._deadline()
        pending, reads = self._writes, self._reads
        self.forget()

        # 1. Look up the families. A transaction without writes is done, because all its reads were of one instant.
        spaces = {}
        written: Written = []
        for name, own in pending.items():
            space = self._spaces[name]
            spaces[name] = space if isinstance(space, Keyspace) else await resolve(self.backend, space, deadline)
            if own.values or own.erased:
                written.append((spaces[name], own))
        if not written:
            return
        check_write(self.backend)

        # 2. Get the start of the commit, and turn the writes into raw keys and absolute expiry times.
        if self.backend.unfixed:
            await fix_read_points(self.backend)
        values = reads.values if self._lazy and reads is not None else None
        read_expiries = reads.expiries if self._lazy and reads is not None else None  # those of `_read_to_rewrite`
        if values is None:
            hold, began_s = await point.hold(), point.requested_s
        else:
            hold, began_s = await self._start_by_value(
                point, written, values, deadline, keeps_expiry=bool(read_expiries)
            )
        created_ms = hold.time_ms + int((self.created_s - began_s) * 1000) + 1  # + 1 rounds up
        writes, expiries, cleared = _raw_writes(pending, spaces, created_ms)

        # 3. Choose the reads that the commit must check.
        has_read = self._has_read if reads is None else bool(reads)
        checked = reads
        if reads is not None and self.backend.compares_values:  # In a cluster, a write detects its key's conflicts.
            only_written_keys = not reads.ranges and reads.values.keys() <= writes.keys()
            checked = None if only_written_keys else reads.without(writes)

        # 4. Commit.
        commit = Commit(sorted(writes.items()), expiries, hold, began_s, has_read, checked, cleared, values=values)
        if read_expiries:
            commit = commit._replace(read_expiries=read_expiries)
        if len(writes) > SMALL_KEYS_MAX:  # The timeout is for the servers, and the time so far grows with the writes.
            deadline = self._deadline()
        pacing = self.backend.pacing
        try:
            if self.gives_way_on and has_read:
                self._give_way(writes, reads)
            committing = self._commit_with_restarts(commit, written, reads, deadline)
            await (committing if pacing is None else pacing.commit(writes, committing))
        except Overloaded, Indeterminate:
            self.backend.pace_transactions(writes)
            raise
        except Conflict:
            self.lost_writes = list(writes)
            raise

    async def _start_by_value(
        self, point: ReadPoint, written: Written, known: Container[bytes], deadline: float, *, keeps_expiry: bool
    ) -> tuple[Hold, float]:
        """Return the `hold` and `began_s` of a commit by value, which has read the raw keys `known`.

        If that takes a request, read the old values that the indexes need meanwhile."""
        backend = self.backend
        # New expiries, range deletes and large writes need a real timestamp.
        has_expiries = False
        for _, own in written:
            if own.erased or not is_small(own.values.items()):
                return await self._new_start(point, deadline)
            if own.expiries and not keeps_expiry:
                has_expiries = True

        # Otherwise the transaction's id will do, while it is recent.
        if not has_expiries and self._commit_id is not None:
            _, requested_s = self._commit_id
            if point.clock() - requested_s < IDS_S:
                return self._commit_id

        start = partial(self._new_start, point) if has_expiries else backend.commit_id
        if (not has_expiries and backend.has_commit_id()) or self._as_is or not self._must_keep(written):
            return await start(deadline)
        from nokv.client.txn.keeping import read_ahead

        await backend.deadlines.on_loop()
        started, self._read_ahead = await together(start(deadline), read_ahead(backend, written, known, deadline))
        return started

    async def _new_start(self, point: ReadPoint, deadline: float) -> tuple[Hold, float]:
        """Return a new timestamp, and the time at which it was requested."""
        began_s = point.clock()
        return await self.backend.begin(deadline), began_s

    async def _commit_with_restarts(
        self, commit: Commit, written: Written, reads: ReadSet | None, deadline: float
    ) -> None:
        """Commit, and retry with a later start timestamp after a conflict that an embedded database would not report.

        That is a conflict on a key that was not read, or a region's refusal of a start timestamp as too old. A commit
        that has given up its locks for a transaction with priority waits for that in the same way."""
        backend = self.backend
        pauses: Restarts | None = None  # created after the first conflict
        # Range deletes cover the keys that exist at the commit, so start as late as possible if nothing was read.
        if commit.cleared and not commit.has_read and commit.values is None:
            commit = await self._begun_now(commit, deadline)

        conflicts = restarts = 0
        try:
            while True:
                sent, is_long = commit, False
                try:
                    if self._must_keep(written):
                        sent, is_long = await self._kept(commit, written, deadline, may_assume=not conflicts)
                        deadline = self._deadline() if is_long else deadline
                    if sent.writes or sent.cleared:
                        self.commit_ts = await backend.commit(sent, deadline)
                    return
                except NotFound:
                    deadline = self._deadline() if is_long else deadline
                    if not await self._explains_refusal(written, deadline):
                        raise
                    if commit.has_read and reads is None:
                        raise Conflict("a declaration has changed meanwhile", hint=RUN_AGAIN) from None
                except Conflict as error:
                    # If the key in conflict was not read, the program would have made the same writes later.
                    is_waiting = isinstance(error.__cause__, Claimed)
                    conflicts += 1
                    restarts += not is_waiting
                    may_be_outdated = (
                        reads is None
                        or not backend.compares_values
                        or (not is_waiting and reads.covers(error.first) and not is_too_old(error))
                    )
                    if commit.has_read and (may_be_outdated or restarts > RESTARTS_MAX):
                        self.lost_on, self.lost_ranges = error.first, () if sent is commit else commit.cleared
                        unwrap_conflict(backend, error)
                        raise
                    if backend.renews_timeout(sent.writes, conflicts) or (is_long and conflicts <= LONG_RENEWALS_MAX):
                        deadline = self._deadline()
                    pauses = pauses or Restarts(backend)
                    await pauses.pause(error, sent.writes, sent.cleared, deadline)
                    # The program's writes would wait for others, but the reads for their entries can lose to them.
                    if sent.has_read and not commit.has_read and restarts >= (1 if is_long else KEPT_CONFLICTS_MAX):
                        await pauses.take_priority(commit, error, deadline)
                commit = await self._begun_now(commit, deadline)
                if commit.values is None:  # the writes no longer detect what has changed since the snapshot
                    commit = commit._replace(reads=reads)
        finally:
            if pauses is not None:
                pauses.close()

    def _must_keep(self, written: Written) -> bool:
        """Return True if a family is declared, or is written by a class that lacks stored fields."""
        declarations = self.backend.declarations
        for space, own in written:
            if declarations is not None and declarations.governs(space):
                return True
            if own.classes is not None and any(known.is_behind for known in own.classes):
                return True
        return False

    async def _kept(self, commit: Commit, written: Written, deadline: float, *, may_assume: bool) -> Kept:
        from nokv.client.declarations import Declarations
        from nokv.client.txn.keeping import Kept, kept

        backend = self.backend
        if self._as_is:
            return Kept(commit._replace(declared_ts=Declarations.of(backend).known.timestamp))
        lasting = self._lasting or {}
        return await kept(
            backend, commit, written, self._versions, lasting, self._read_ahead, deadline, may_assume=may_assume
        )

    async def _explains_refusal(self, written: Written, deadline: float) -> bool:
        from nokv.client.declarations import Declarations

        return await Declarations.of(self.backend).explains_refusal([space for space, _ in written], deadline)

    async def _begun_now(self, commit: Commit, deadline: float) -> Commit:
        """Return the same commit with a new start timestamp."""
        began_s = self.backend.deadlines.now()
        return commit._replace(hold=await self.backend.begin(deadline), began_s=began_s)

    def _give_way(self, writes: Iterable[bytes], reads: ReadSet | None) -> None:
        """Raise Conflict if the transaction has read and written a key for which earlier calls of `run` queue."""
        for key in writes:
            if key in self.gives_way_on and (reads is None or key in reads.values):
                error = conflict_on(key, "earlier calls wait to write {}")
                self.lost_on = key
                unwrap_conflict(self.backend, error)
                raise error

    async def rollback(self) -> None:
        """Discard the writes and end the transaction. This does nothing if it has ended already."""
        self.forget()

    def forget(self) -> None:
        """Roll back, from any thread."""
        if self._point is not None and self._point.known is not None:
            self._point.known.released = True  # a commit takes the hold up again
        if self._block is not None:
            self._block.close()
        self._point = None
        self._writes = {}
        self._reads = None

    @property
    def reads(self) -> ReadSet | None:
        """The reads so far. It is None under snapshot isolation, and after the end of the transaction."""
        return self._reads

    @property
    def closed(self) -> bool:
        """True after a commit, a rollback or a failed commit."""
        return self._point is None

    def _check(self) -> ReadPoint:
        """Return the read point. Raise if the transaction has ended or is outdated, or if the client is closed."""
        if self._point is None:
            raise Closed("the transaction has ended", hint="begin another: db.transaction()")
        if self.outdated is not None:
            raise self.outdated
        if self.backend.deadlines.closed:
            self.backend.deadlines.check_open()
        return self._point

    def _deadline(self) -> float:
        return self.backend.deadlines.deadline(self._timeout_s)

    def _enter_block(self) -> None:
        """Refuse the caller's writes outside this transaction, until it ends."""
        if self._block is None and not self.closed:
            self._block = Scope(self.backend, self).__enter__()

    async def __aenter__(self) -> Self:
        await self.begin()
        self._enter_block()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is None and not self.closed:
            await self.commit()
        else:
            self.forget()


class AsyncClusterBatch(AsyncClusterTransaction):
    """The result of `write_batch`: a transaction with the `clear` and `len` of a `WriteBatch`."""

    _kind = "batch"
    _operations = 0

    def _pending(self, name: str, operations: int) -> PendingWrites[Expiry]:
        self._operations += operations
        return super()._pending(name, operations)

    def __len__(self) -> int:
        return self._operations

    def clear(self) -> Done:  # type: ignore[override]
        """Discard the writes that have been collected."""
        self._writes = {}
        self._operations = 0
        self._checks = ()
        return DONE

    def _enter_block(self) -> None:
        """Do nothing, because other writes may be made while a batch is collected."""

    async def __aenter__(self) -> Self:
        return self  # the snapshot can wait for the commit


class _Checked(Done):
    """The result of a call whose check runs at the commit, or earlier if the result is awaited."""

    def __init__(self, check: ZoneCheck) -> None:
        self._check = check

    def __await__(self) -> Generator[Any]:
        return self._check.run_async().__await__()


def _raw_writes(
    pending: dict[str, PendingWrites[Expiry]], spaces: dict[str, Keyspace], created_ms: int
) -> tuple[dict[bytes, bytes | None], dict[bytes, int], list[KeyRange]]:
    """Return the writes, expiry times and deleted ranges of all families, in raw keys."""
    writes: dict[bytes, bytes | None] = {}
    expiries: dict[bytes, int] = {}
    cleared: list[KeyRange] = []
    has_prefixes = False
    for name, own in pending.items():
        space = spaces[name]
        if space.id:
            has_prefixes = True
        for key, value in own.values.items():
            writes[space.wrap(key)] = value
        for key, expiry in own.expiries.items():
            expiries[space.wrap(key)] = expiry.to_unix_ms(created_ms)
        if own.erased:
            cleared += filter(None, (raw_range(space, keys) for keys in own.erased))
    if has_prefixes:
        check_step_sizes(list(writes.items()))  # a family's prefix makes its keys longer
    return writes, expiries, cleared


def _completed(pending: PendingWrites[Expiry], complete: Completer, key: bytes, stored: bytes | None) -> bytes | None:
    """Return the value that a transaction sees. A pending one is completed in place, where `_latest` finds it."""
    value = pending.get(key)
    if value is ABSENT:
        return stored
    if value is not None and (whole := complete(key, value, stored)) != value:
        pending.write(key, whole, pending.expiries.get(key))
    return pending.get(key)
