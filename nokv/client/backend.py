"""`Backend` is the interface between the client's API and a kind of server: a NoKV cluster, etcd or TiKV.

It deals in raw keys that have been checked already. Transactions, snapshots, typed views and the blocking client are
built on it, so they behave alike on every kind of server.

A raw key is a key as the servers store it, which in a named family begins with the family's id
(nokv/cluster/keyspace.py). A `Hold` is a timestamp to read at, whose versions the servers keep. A commit by value has
no snapshot: it succeeds if the keys that were read still have the same values. A `ReadPoint` is the timestamp of a scan
or snapshot, which may still be on its way.
"""

import sys
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from itertools import count
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

from nokv._ext.base.batch import expiry_after
from nokv._ext.base.scopes import Scope, current_rank
from nokv.api.types import Isolation, Range, Timeout
from nokv.client.arguments import Write, check_step_sizes
from nokv.client.forks import register
from nokv.client.hold import Hold
from nokv.client.readset import ReadSet
from nokv.client.routing.deadlines import Deadlines
from nokv.client.routing.retry import Backoff
from nokv.cluster.keyspace import UNESCAPED, Catalog, KeyRange, Keyspace
from nokv.env.waiting import WaitingQueue
from nokv.errors import Conflict, NoKVError, NotSupported

if TYPE_CHECKING:
    from nokv._ext.typed.entries import Keeper
    from nokv.api.numeric import Addition
    from nokv.client.counters import Counters
    from nokv.client.routing.pacing import Pacing
    from nokv.cluster.mvcc.changes import ChangePage
    from nokv.rpc.tls import Tls

RUN_AGAIN = "run it again: db.run(function) does"
"""The hint of a Conflict."""
EXPIRING_AT_ONCE = 1024
EXPIRING_BYTES = 1 << 20
"""One transaction of `put_expiring` ends at this many pairs, or once it has this size."""

Pair = tuple[bytes, bytes]


class Scan(NamedTuple):
    """The keys of [low, high). An empty `high` means to the last key."""

    low: bytes
    high: bytes
    reverse: bool = False
    limit: int | None = None
    values: bool = True
    follower: bool = False
    notes_expiry: bool = False
    """If True, a page is a `LastingPairs` if the server has said that none of its values expires."""
    question: bytes | None = None
    """If set, a server may answer with a `SummarizedPage` (nokv/cluster/mvcc/summaries.py)."""


class LastingPairs(list[Pair]):
    """A page in which no value has a time to live."""


class SummarizedPage(list[Pair]):
    """A page without pairs, for which a store has sent a `part` of a summary. They are those of the scan `covered`."""

    def __init__(self, part: bytes, covered: Scan) -> None:
        self.part = part
        self.covered = covered


class Commit(NamedTuple):
    """The writes of a transaction, in key order, with the facts needed to commit them.

    `expiries` holds Unix times in milliseconds. `began_s` is a time of the event loop's clock.
    """

    writes: Sequence[Write]
    expiries: Mapping[bytes, int]
    hold: Hold
    began_s: float
    has_read: bool
    reads: ReadSet | None = None
    """The reads that the commit must check, or None under snapshot isolation."""
    cleared: Sequence[KeyRange] = ()
    """Ranges to delete before `writes`, as `Keyspace.bounds` returns them."""
    drops: bool = False
    """True if `cleared` is a family that is being dropped."""
    values: Mapping[bytes, bytes | None] | None = None
    """For a commit by value, everything that was read. It conflicts only if one of these keys has another value now.

    `hold` then merely identifies the commit, and `reads` has those of the keys that it does not write.
    """
    ttl_ms: int = 0
    """For a commit by value of one key, a time to live that counts from the commit."""
    declared_ts: int = 0
    """The timestamp at which the client has read the declarations, or 0. A family that is fenced above it refuses the
    commit with NotFound."""
    read_expiries: Mapping[bytes, int | None] | None = None
    """For a commit by value, the expiries that some written keys of `values` must still have. Only the stores that know
    declarations can compare them."""


class Claim(Protocol):
    """The priority of one call of `run` (nokv/api/losses.py)."""

    async def take(self, keys: list[Range], hold_s: float, timeout_s: Timeout) -> None:
        """Wait for the earlier claims of these raw keys, and claim them for `hold_s`."""

    async def take_for(self, commit: Commit, cause: Conflict, deadline: float) -> None:
        """Like `take`, for the next attempt of a commit that has lost with `cause`. Raise if the deadline passes."""

    async def release(self) -> None:
        """End the claim in the background."""

    def release_soon(self) -> None:
        """Like `release`, for a caller on the client's event loop."""


class KnownDeclarations(Protocol):
    """The questions that `Declarations` (declarations.py) answers without a request."""

    def keeper_of(self, space: Keyspace) -> Keeper | None: ...
    def governs(self, space: Keyspace) -> bool: ...
    def are_recent(self) -> bool: ...
    def never_expires(self, space: Keyspace) -> bool: ...
    def check_known(self, space: Keyspace, version: int) -> None: ...


class Restarts:
    """The pauses of a commit that begins again after a Conflict. A `with` block or `close` ends them."""

    _backoff: Backoff | None = None
    _passing: Scope | None = None  # open once the commit has waited for claims
    _priority: tuple[Scope, Claim] | None = None

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    async def pause(
        self, error: Conflict, writes: Sequence[Write], cleared: Sequence[KeyRange], deadline: float
    ) -> None:
        """Wait for the claims that have caused `error`, or else back off. Raise if no time is left."""
        if self._passing is None:
            self._passing = await self._backend.wait_for_claims(error, writes, cleared, deadline)
            if self._passing is not None:
                return
        self._backoff = self._backoff or self._backend.deadlines.backoff()
        await self._backend.deadlines.pause(self._backoff, deadline, error)

    async def take_priority(self, commit: Commit, error: Conflict, deadline: float) -> None:
        """Make other writers of the commit's keys wait for its next attempt, unless its caller has priority already."""
        backend = self._backend
        if self._priority is None:
            if not backend.has_priority or (self._passing is None and current_rank(backend)):
                return
            scope = Scope(backend).__enter__()
            self._priority = scope, backend.new_claim(scope)
        _, claim = self._priority
        await claim.take_for(commit, error, deadline)

    def close(self) -> None:
        if self._priority is not None:
            scope, claim = self._priority
            if not isinstance(sys.exception(), GeneratorExit):  # Without its event loop, the claim is left to expire.
                claim.release_soon()
            scope.close()
        if self._passing is not None:
            self._passing.close()

    def __enter__(self) -> Restarts:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class Backend(ABC):
    """One client's connection to its servers. It belongs to one event loop."""

    mode: ClassVar[str] = "cluster"
    keeps_ttl: ClassVar[bool] = True
    compares_values: ClassVar[bool] = False
    """True if `commit` checks reads by their values, so that `Commit.hold` may be later than the snapshot.

    Otherwise it checks that nothing that was read has been written since `Commit.hold`.
    """
    one_key_isolation: ClassVar[Isolation] = None
    """The isolation of methods such as `popitem`. They write the one key that they read, so each level is right."""
    commits_by_value: ClassVar[bool] = False
    """True if `commit` takes `Commit.values`."""
    small_updates_are_atomic: ClassVar[bool] = False
    """True if `update` sends pairs that fit into one batch as an atomic `put_many`, and not in slices."""
    has_priority: ClassVar[bool] = False
    """True if the servers take the claims of `new_claim`."""
    plain: ClassVar[Keyspace] = UNESCAPED
    """Translates the keys of the plain family to raw keys."""

    tls: Tls | None = None
    pacing: Pacing | None = None
    last_held: tuple[float, Sequence[Range]] = (0.0, ())
    """The time at which a write has last had to wait for claims, and the set of its raw keys."""
    declarations: KnownDeclarations | None = None
    """None until the client first declares a family, or is refused by a declared one."""

    def __init__(self, deadlines: Deadlines) -> None:
        self.deadlines = deadlines
        self.stats = {"attempts": 0, "retries": 0}
        self.unfixed: dict[Callable[[], Awaitable[None]], None] = {}
        """For each `ReadPoint` that still waits for its timestamp in the background, the function that awaits it.

        Every write calls these first. The commit of a cancelled increment is listed too."""
        self.orders_calls = True
        """If False, no write waits for such a `ReadPoint`. A gateway sets this, because its calls are independent."""
        self.on_close: set[Callable[[NoKVError], None]] = set()
        """The functions that end the background tasks of watchers."""
        self.family_names: dict[int, str] = {}
        """The names of the families that this client has looked up, by id."""
        self.notes: dict[str | int, Any] = {}
        """The objects of `encodings.py`, by the id or the name of their family."""
        self.first_rows: dict[tuple[int, bool], int] = {}
        """The number of rows that a scan asks for at first, by family id and `Scan.values`. See `txn/pages.py`."""
        self.task_turns, self.thread_turns = WaitingQueue(partial(_loop_time, deadlines)), WaitingQueue(time.monotonic)
        """The queues in which calls of `run` wait after a conflict: one set for tasks, and one for blocking callers."""
        self.counters: Counters | None = None
        """The increments that wait for a commit. The first increment creates this object."""
        self.unique_versions = True
        """True if versions are numbers that never come back, instead of counts that begin again after a delete."""
        self._successors: list[Backend] = []  # see `successor`; a list, so that threads can add one without a lock
        register(self)

    @abstractmethod
    async def close(self) -> None:
        """Close the connections. Closing twice is harmless."""

    # -- other processes ----------------------------------------------------------------------------------------------
    @property
    @abstractmethod
    def url(self) -> str:
        """The address at which another process finds these servers. It may contain a password."""

    @cached_property
    def _location(self) -> frozenset[str]:
        """Clients that share one of these addresses use the same database (_ext/base/scopes.pyx)."""
        return frozenset(self.deadlines.servers)

    @property
    def _home(self) -> frozenset[str]:
        """See `check_same_database`."""
        return self._location

    @abstractmethod
    def _unconnected(self) -> Backend:
        """Return a new backend of the same servers, with the same certificate and timeout."""

    def left_behind(self) -> None:
        """Refuse all calls from now on, because this is the child of a fork. A closed backend just stays closed."""
        if self.tls is not None:
            self.tls.forked()
        if not self.deadlines.closed:
            self.deadlines.forked = self.deadlines.closed = True

    def successor(self) -> Backend:
        """Return the backend that takes the place of this one in the child of a fork. Any thread may call this."""
        if not self._successors:
            fresh = self._unconnected()
            fresh.unique_versions, fresh.family_names = self.unique_versions, self.family_names
            self._successors.append(fresh)
        successor = self._successors[0]  # the first one, if two threads got here together
        return successor.successor() if successor.deadlines.forked else successor

    # -- time ---------------------------------------------------------------------------------------------------------
    @abstractmethod
    async def timestamp(self, deadline: float) -> int:
        """Return a timestamp of the present that the caller may read at later."""

    @abstractmethod
    async def hold(self, deadline: float) -> Hold:
        """Return a new timestamp to read at."""

    async def snapshot(self, deadline: float) -> Hold:
        """Return the timestamp of a new snapshot, which the program may keep while it is busy with other work."""
        return await self.hold(deadline)

    async def begin(self, deadline: float) -> Hold:
        """Return the timestamp that a new transaction reads at."""
        return await self.hold(deadline)

    def keep(self, hold: Hold) -> None:  # noqa: B027
        """Keep the versions of this timestamp while `hold` is referenced, if the server can."""

    # -- calls without a timestamp ------------------------------------------------------------------------------------
    def has_commit_id(self) -> bool:
        """Return False if `commit_id` would now wait for a request, beside which the caller may want to read."""
        return True

    async def commit_id(self, deadline: float) -> tuple[Hold, float]:
        """Return the `hold` and `began_s` for a small commit by value. This rarely needs a request."""
        began_s = self.deadlines.now()
        return await self.begin(deadline), began_s

    async def read_newest(self, keys: list[bytes], deadline: float) -> list[bytes | None] | None:
        """Return the newest values, all from one instant, or None if a single request cannot get them."""
        return None

    async def scan_newest(self, scan: Scan, deadline: float, rows_max: int = 0) -> list[Pair] | None:
        """Return the whole result of a scan of the newest data, or None if a single request cannot get it.

        Unless `rows_max` is 0, it is at most the scan's limit, and the request asks for no more rows."""
        return None

    # -- families -----------------------------------------------------------------------------------------------------
    async def catalog(self, read_ts: int, deadline: float) -> Catalog:
        """Return the named families at `read_ts`, or the present ones if that is 0."""
        raise self._no_families()

    async def create_family(self, name: str, deadline: float) -> Keyspace:
        """Return the family with this name, after creating it if it does not exist."""
        raise self._no_families()

    async def drop_family(self, name: str, deadline: float) -> None:
        """Delete a family and its keys atomically. Raise NotFound if it does not exist."""
        raise self._no_families()

    async def fence(self, space: Keyspace, deadline: float) -> None:
        """Make a named family refuse every write whose `Commit.declared_ts` was taken before this call."""
        raise self._no_families()

    async def raise_fence(self, space: Keyspace, deadline: float) -> None:
        """Like `fence` for a family that has one already, but do not wait for the writes that hold their locks."""
        raise self._no_families()

    async def check_can_fence(self, deadline: float) -> None:
        """Raise unless `fence` is possible."""
        raise self._no_families()

    def _no_families(self) -> NotSupported:
        return NotSupported(
            f"family() is not supported on {self.mode}", hint="begin the keys of each kind with a prefix"
        )

    # -- reads --------------------------------------------------------------------------------------------------------
    async def get(self, key: bytes, timeout_s: Timeout, follower: bool) -> bytes | None:
        """Return the newest value of one key."""
        return (await self.read_keys([key], 0, self.deadlines.deadline(timeout_s), follower))[0]

    @abstractmethod
    async def read_keys(self, keys: list[bytes], read_ts: int, deadline: float, follower: bool) -> list[bytes | None]:
        """Return the values at `read_ts`, or the newest values if that is 0."""

    @abstractmethod
    def pages(self, scan: Scan, hold: Hold, timeout_s: Timeout) -> AsyncIterator[list[Pair]]:
        """Yield the pairs of a range. The caller stops at `scan.limit` pairs. `timeout_s` bounds each request."""

    @abstractmethod
    async def get_versioned(self, key: bytes, deadline: float) -> tuple[bytes | None, int]:
        """Return the newest value of a key and its version, or (None, 0) if it is missing."""

    async def version_tokens_of(self, keys: list[bytes], hold: Hold, deadline: float) -> dict[bytes, int]:
        """Return the unique version that each key has at `hold`, or 0 if it is missing."""
        raise NotSupported(f"transactions on {self.mode} cannot read versions")

    @abstractmethod
    async def expiries(self, low: bytes, high: bytes, hold: Hold, deadline: float) -> dict[bytes, int]:
        """Return the Unix time in milliseconds at which each expiring key of [low, high) expires."""

    async def expiries_of(self, keys: list[bytes], hold: Hold, deadline: float) -> dict[bytes, int]:
        """Like `expiries`, for single keys."""
        expiries: dict[bytes, int] = {}
        for key in keys:
            expiries |= await self.expiries(key, key + b"\0", hold, deadline)
        return expiries

    async def guess_expiries(self, key: bytes, deadline: float) -> dict[bytes, int | None]:
        """Return the probable expiry of a raw key, if one request can tell it. Only a commit can confirm that."""
        return {}

    # -- watching -----------------------------------------------------------------------------------------------------
    async def begin_watch(self, ranges: list[KeyRange], deadline: float) -> Hold:
        """Return a new timestamp. For a while, later changes of `ranges` are kept, and dated in real-time order."""
        raise self._no_watch()

    async def renew_watch(self, timestamp: int, ranges: list[KeyRange], timeout_s: float) -> None:
        """Prolong what `begin_watch` promises, for the changes after `timestamp`."""
        raise self._no_watch()

    async def changes(self, low: bytes, high: bytes, after_ts: int, until_ts: int, bytes_max: int) -> ChangePage:
        """Return changes after `after_ts` for the first keys of [low, high). See `txn/listings.py`."""
        raise self._no_watch()

    async def founded_ts(self, deadline: float) -> int:
        """Return a timestamp below every one that the cluster has handed out, or 0 if it has not recorded one."""
        raise self._no_watch()

    def known_parts(self, low: bytes, high: bytes) -> list[KeyRange]:
        """Divide [low, high) at the borders of regions, as far as they are known without a request."""
        raise self._no_watch()

    def _no_watch(self) -> NotSupported:
        return NotSupported(f"watch() is not supported on {self.mode}", hint="read the keys again from time to time")

    # -- writes -------------------------------------------------------------------------------------------------------
    async def write_one(self, key: bytes, value: bytes | None, timeout_s: Timeout) -> None:
        """Put one key, or delete it if `value` is None."""
        await self.write([(key, value)], self.deadlines.deadline(timeout_s))

    @abstractmethod
    async def write(self, writes: Sequence[Write], deadline: float) -> None:
        """Write in groups, each of which is atomic."""

    @abstractmethod
    async def commit(self, commit: Commit, deadline: float) -> int:
        """Write atomically. Raise Conflict if `commit.reads`, or without those a written key, may be out of date.

        Return the commit timestamp, or 0 if the servers have none."""

    @abstractmethod
    async def write_expecting(
        self, key: bytes, value: bytes | None, expected: int, ttl_ms: int | None, deadline: float
    ) -> int:
        """Write a key if it has the expected version, and return its new version."""

    async def add(
        self, key: bytes, additions: Sequence[Addition], ttl_ms: int | None, deadline: float, declared_ts: int = 0
    ) -> bytes | None:
        """Let the server make these additions to a counter atomically. `ttl_ms` applies only to a new one.

        Return its former value, which is empty if it is new. Return None, and write nothing, if the server cannot add.
        `declared_ts` is that of a `Commit`.
        """
        return None

    @abstractmethod
    async def put_whole(self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float) -> None:
        """Write all pairs atomically. Raise NotSupported, and write nothing, if the server cannot do that."""

    @abstractmethod
    async def delete_range(self, low: bytes, high: bytes, timeout_s: Timeout) -> None:
        """Delete the keys of [low, high) atomically."""

    def pace_transactions(self, keys: Iterable[bytes]) -> None:  # noqa: B027  (only a cluster reports overload)
        """Set `pacing` for the overloaded servers of these keys, whose commit has failed."""

    def new_claim(self, scope: Scope) -> Claim:
        """Return the claim by which the call of `run` with this scope gets priority."""
        raise NotSupported(f"transactions have no priority on {self.mode}")

    async def wait_for_claims(
        self, error: NoKVError, writes: Sequence[Write], cleared: Sequence[KeyRange], deadline: float
    ) -> Scope | None:
        """Wait for the claims that hold keys of these writes and range deletes, if `error` is the refusal of one.

        Return an open scope, in which the caller's writes pass all claims, and which it must close. Return None if the
        caller has to pause instead."""
        return None

    def renews_timeout(self, writes: Sequence[Write], conflicts: int) -> bool:
        """Return True if a commit of these writes gets the whole timeout again after this many conflicts."""
        return False

    def regions_of(self, keys: Iterable[bytes]) -> int:
        """Return the number of regions that these keys are known to be in."""
        return 1

    async def put_expiring(self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float) -> None:
        """Write values with a time to live in groups, each of which is atomic."""
        check_step_sizes(pairs)
        start = 0
        while start < len(pairs):
            # A group has at least one pair, and ends at EXPIRING_AT_ONCE pairs or at EXPIRING_BYTES.
            size, end = 0, start
            while end < min(len(pairs), start + EXPIRING_AT_ONCE) and (end == start or size < EXPIRING_BYTES):
                key, value = pairs[end]
                size += len(key) + len(value)
                end += 1
            await self.put_in_transaction(pairs[start:end], ttl_ms, deadline)
            start = end

    async def put_in_transaction(
        self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float, declared_ts: int = 0
    ) -> None:
        """Commit the pairs as a transaction that reads nothing. After a conflict it begins again."""
        clock = self.deadlines.now
        sorting_from_s = clock()
        timeout_s = deadline - sorting_from_s
        writes = sorted(dict(pairs).items())
        deadline += clock() - sorting_from_s  # The timeout is for the servers, and this time grows with the pairs.

        with Restarts(self) as restarts:
            for attempt in count(1):
                began_s = clock()
                hold = await self.begin(deadline)
                expiries = {}
                if ttl_ms is not None:
                    # This estimate of the cluster's time errs late, so that no value expires early.
                    now_ms = hold.time_ms + int((clock() - began_s) * 1000) + 1
                    expiries = dict.fromkeys(dict(writes), expiry_after(now_ms, ttl_ms))
                commit = Commit(writes, expiries, hold, began_s, has_read=False, declared_ts=declared_ts)
                try:
                    await self.commit(commit, deadline)
                    return
                except Conflict as error:
                    if self.renews_timeout(writes, conflicts=attempt):
                        deadline = clock() + timeout_s
                    await restarts.pause(error, writes, (), deadline)

    async def compact(self, low: bytes, high: bytes, timeout_s: Timeout) -> None:
        """Ask the servers to compact [low, high)."""
        raise NotSupported(f"compact() is not supported on {self.mode}", hint="the servers compact by themselves")

    async def scan(self, scan: Scan, hold: Hold | None, timeout_s: Timeout) -> AsyncIterator[Pair]:
        """Yield at most `scan.limit` pairs, at the timestamp of `hold` or else at a new one."""
        left = scan.limit
        if left == 0 or (scan.high and scan.low >= scan.high):
            return
        if hold is None:
            hold = await self.hold(self.deadlines.deadline(timeout_s))
        else:
            self.keep(hold)
        async for pairs in self.pages(scan, hold, timeout_s):
            if left is not None:
                del pairs[left:]
                left -= len(pairs)
            for pair in pairs:
                yield pair
            if left == 0:
                return


def conflict_on(key: bytes, message: str) -> Conflict:
    """Return the error of a transaction that has lost on one raw key. `message` has {} in place of the key."""
    return Conflict(message.format(repr(key[:64])), first=key, end=key + b"\0", hint=RUN_AGAIN)


def too_old(key: bytes) -> Conflict:
    """Return the error of a commit whose start the region of `key` has refused. No key has changed: its range is empty.

    The region has removed versions since that time, or was written without a coordinator around it.
    """
    return Conflict("the transaction began too long ago", first=key, end=key, hint=RUN_AGAIN)


def is_too_old(error: Conflict) -> bool:
    """Return True if the error comes from `too_old`."""
    return error.first == error.end


def _loop_time(deadlines: Deadlines) -> float:
    try:
        return deadlines.now()
    except RuntimeError:  # The garbage collector ends a call whose event loop has gone.
        return time.monotonic()
