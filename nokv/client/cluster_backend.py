"""`ClusterBackend` implements `Backend` for a NoKV cluster, with the parts in `routing/` and `txn/`.

A small call takes three steps: route, send and retry. With a cached route it becomes a `Call`. `Batcher.attempt` sends
that once, in a batch with other calls. Without a route or an answer, the call goes to `Sender`, which looks up routes,
clears locks and retries. The modules for transactions are imported on first use, so that a program with only gets and
puts starts faster.
"""

import asyncio
import os
import random
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from nokv._ext.base.batch import expiry_after
from nokv._ext.cluster.calls import TOGETHER_KEYS_MAX, Call, CallKind, read_call
from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv._ext.cluster.transaction import done_ts
from nokv.api.ranges import merged
from nokv.api.types import Timeout, timedelta
from nokv.client.arguments import SMALL_BYTES_MAX, STEP_VALUE_MAX, Write, check_sizes, coordinator_addresses, is_small
from nokv.client.backend import Backend, Commit, Pair, Restarts, Scan
from nokv.client.families import add_family, read_catalog, remove_family
from nokv.client.hold import SNAPSHOT_HOLD_MS, Hold
from nokv.client.routing.batches import Batcher
from nokv.client.routing.coordinators import Coordinators
from nokv.client.routing.deadlines import Deadlines
from nokv.client.routing.pacing import Pacing
from nokv.client.routing.routes import Route, known_parts
from nokv.client.routing.sender import Sender
from nokv.client.transport import StorePool
from nokv.client.txn.finishing import Finishing
from nokv.client.txn.oracle import FOR_LONG, Oracle
from nokv.client.txn.reads import Reader, Tail, scan_flags
from nokv.client.txn.waves import TimeLimit, waves_of
from nokv.cluster.keyspace import (
    PLAIN,
    PLAIN_NAME,
    Catalog,
    KeyRange,
    Keyspace,
    check_family_name,
    disjoint,
    own_ranges,
)
from nokv.cluster.timestamps import compose
from nokv.errors import Claimed, Closed, Conflict, DeadlineExceeded, KeyLocked, NoKVError, NotSupported
from nokv.pb import kv_pb2
from nokv.rpc.cluster import ClusterId, founded_ms
from nokv.rpc.tls import Tls, load_tls

if TYPE_CHECKING:
    from nokv._ext.base.scopes import Scope
    from nokv.api.numeric import Addition
    from nokv.client.txn.adding import Adder
    from nokv.client.txn.claims import ClusterClaim
    from nokv.client.txn.commit import Committer
    from nokv.client.txn.listings import ChangeLister
    from nokv.client.txn.ranges import RangeLocks
    from nokv.client.txn.steps import Steps
    from nokv.cluster.mvcc.changes import ChangePage

TOGETHER_BYTES_MAX = 64 << 10
"""A larger value is not grouped with the writes of other callers."""
LONG_SCANS = 16
"""After a scan has needed several answers, this many long scans get a timestamp before their first request."""
RENEWALS_MAX = 2
"""A commit with several waves gets the whole timeout again after each of its first conflicts, up to this many."""
PLAIN_BYTES_MAX = 64 << 20
"""Maximum size of a plain write."""
PLAIN_PAIRS_MAX = 250_000
"""Maximum number of pairs in a plain write.

A store applies a group without a pause, and must finish well before its followers elect another leader.
"""
PAIR_BYTES = 8
"""Maximum overhead of a pair in a group, beyond its key and value."""
COMPACT_TIMEOUT_S = 3600.0
"""How long a store may take to compact, unless the caller gives a timeout."""
_READ, _FOLLOWER_READ, _WRITE = CallKind.READ, CallKind.FOLLOWER_READ, CallKind.WRITE  # faster to look up


class ClusterBackend(Backend):
    """The backend of a NoKV cluster.

    The arguments are those of `AsyncClusterClient`. `control` replaces the connection to the coordinators.
    """

    compares_values = True
    commits_by_value = True
    has_priority = True
    small_updates_are_atomic = True
    plain = PLAIN

    def __init__(
        self,
        coordinators: str | Sequence[str],
        *,
        timeout_s: float | timedelta = 5.0,
        tls_dir: str | os.PathLike[str] | Tls | None = None,
        randrange: Callable[[int], int] = random.randrange,
        control: Coordinators | None = None,
        cluster: ClusterId | None = None,
    ) -> None:
        addresses = coordinator_addresses(coordinators)
        hint = f"what is wrong with the cluster: nokv regions --db {addresses[0]}"
        super().__init__(Deadlines(timeout_s, randrange, addresses, hint))
        self.tls = tls = load_tls(tls_dir)
        self.cluster = cluster = cluster or ClusterId()  # learnt from the first coordinator that answers, then fixed
        control = control or Coordinators(list(addresses), tls, cluster)
        self.sender = Sender(self.deadlines, control, StorePool(tls, cluster), self.stats)
        self.sender.resolver = self
        self._find = self.sender.cache.find
        self.batcher = Batcher(self.sender)
        self.oracle = Oracle(self.sender)
        self.reader = Reader(self.sender, self.oracle)
        self.finishing = Finishing()
        self._long_scans_to_skip = 0  # counts down from LONG_SCANS; see `scan_newest`
        self._adder: Adder | None = None
        self._lister: ChangeLister | None = None
        self._steps: list[Steps] = []  # empty until the first use of `steps`
        self._new_committer: Callable[[Commit, RangeLocks | None], Committer] | None = None

    @property
    def url(self) -> str:
        return f"nokv://{','.join(self.deadlines.servers)}"

    def _unconnected(self) -> ClusterBackend:
        servers, timeout_s = self.deadlines.servers, self.deadlines.timeout_s
        fresh = ClusterBackend(servers, timeout_s=timeout_s, tls_dir=self.tls, cluster=self.cluster)
        fresh.sender.seen_ts = self.sender.seen_ts  # so the child's writes come after all that its parent has seen
        return fresh

    async def close(self) -> None:
        if self.deadlines.closed:
            return
        for end in list(self.on_close):
            end(Closed("the client is closed"))
        self.batcher.hurry()
        await self.finishing.wait()
        self.deadlines.closed = True
        await self.oracle.close()
        await self.sender.close()

    # -- locks --------------------------------------------------------------------------------------------------------
    @property
    def steps(self) -> Steps:
        """The sender of transaction steps. It is loaded on first use, because most programs never meet a lock."""
        if not self._steps:
            from nokv.client.txn.steps import Steps

            self._steps.append(Steps(self.sender, self.batcher, self.oracle))
        # Two threads may get here together. A commit passes its own locks only if they share one object.
        return self._steps[0]

    def passing(self, read_ts: int) -> Sequence[int]:
        """See `LockResolver`."""
        return self.steps.passing(read_ts) if read_ts and self._steps else ()

    async def clear(self, errors: Sequence[KeyLocked], deadline: float, read_ts: int) -> bool:
        """See `LockResolver`."""
        return await self.steps.clear(errors, deadline, read_ts)

    # -- time ---------------------------------------------------------------------------------------------------------
    async def timestamp(self, deadline: float) -> int:
        return await self.oracle.timestamp(deadline, FOR_LONG)

    async def hold(self, deadline: float) -> Hold:
        return await self.oracle.hold(deadline)

    async def snapshot(self, deadline: float) -> Hold:
        return await self.oracle.hold(deadline, SNAPSHOT_HOLD_MS)

    def keep(self, hold: Hold) -> None:
        self.oracle.keep(hold)

    def has_commit_id(self) -> bool:
        return self.oracle.has_commit_id()

    async def commit_id(self, deadline: float) -> tuple[Hold, float]:
        return await self.oracle.commit_id(deadline)

    # -- reads --------------------------------------------------------------------------------------------------------
    async def get(self, key: bytes, timeout_s: Timeout, follower: bool) -> bytes | None:
        deadline = self.deadlines.deadline(timeout_s)
        keys = [key]
        call = read_call(_FOLLOWER_READ if follower else _READ, self._find, keys, deadline)
        if call is not None and await self.batcher.attempt(call):
            return call.result[0]  # type: ignore[no-any-return]
        return (await self.reader.read_keys(keys, 0, deadline, follower))[0]

    async def read_keys(self, keys: list[bytes], read_ts: int, deadline: float, follower: bool) -> list[bytes | None]:
        if not read_ts:
            call = read_call(_FOLLOWER_READ if follower else _READ, self._find, keys, deadline)
            if call is not None and await self.batcher.attempt(call):
                return call.result  # type: ignore[no-any-return]
        return await self.reader.read_keys(keys, read_ts, deadline, follower)

    def pages(self, scan: Scan, hold: Hold, timeout_s: Timeout) -> AsyncIterator[list[Pair]]:
        return self.reader.pages(scan, hold, timeout_s)

    async def get_versioned(self, key: bytes, deadline: float) -> tuple[bytes | None, int]:
        from nokv.client.txn.versions import get_versioned

        return await get_versioned(self.sender, self.oracle, key, deadline, unique=self.unique_versions)

    async def version_tokens_of(self, keys: list[bytes], hold: Hold, deadline: float) -> dict[bytes, int]:
        from nokv.client.txn.versions import version_tokens_of

        return await version_tokens_of(self.sender, keys, hold.timestamp, deadline)

    async def expiries_of(self, keys: list[bytes], hold: Hold, deadline: float) -> dict[bytes, int]:
        from nokv.client.txn.listings import expiries_of

        return await expiries_of(self.sender, keys, hold.timestamp, deadline)

    async def guess_expiries(self, key: bytes, deadline: float) -> dict[bytes, int | None]:
        from nokv.client.txn.listings import guess_expiries

        return await guess_expiries(self.sender, key, deadline)

    async def expiries(self, low: bytes, high: bytes, hold: Hold, deadline: float) -> dict[bytes, int]:
        from nokv.client.txn.listings import read_expiries

        return await read_expiries(self.sender, low, high, hold.timestamp, deadline)

    # -- watching -----------------------------------------------------------------------------------------------------
    async def begin_watch(self, ranges: list[KeyRange], deadline: float) -> Hold:
        return Hold(await self.oracle.watch_timestamp(ranges, deadline))

    async def renew_watch(self, timestamp: int, ranges: list[KeyRange], timeout_s: float) -> None:
        await self.sender.control.hold_for_watcher(ranges, SNAPSHOT_HOLD_MS, timeout_s, held=timestamp)

    async def changes(self, low: bytes, high: bytes, after_ts: int, until_ts: int, bytes_max: int) -> ChangePage:
        if self._lister is None:
            from nokv.client.txn.listings import ChangeLister

            self._lister = ChangeLister(self.sender)
        return await self._lister.page(low, high, after_ts, until_ts, bytes_max)

    async def founded_ts(self, deadline: float) -> int:
        async def founded(_: Route) -> int:  # the answer that brings a route also has the cluster's id
            return compose(founded_ms(self.cluster.value))

        return await self.sender.at(b"", founded, deadline)

    def known_parts(self, low: bytes, high: bytes) -> list[KeyRange]:
        return known_parts(self._find, low, high)

    def regions_of(self, keys: Iterable[bytes]) -> int:
        return len({route.region.region_id for key in keys if (route := self._find(key)) is not None})

    # -- writes -------------------------------------------------------------------------------------------------------
    async def commit(self, commit: Commit, deadline: float) -> int:
        sender = self.sender
        locks = first = None
        if commit.cleared:
            commit, locks = self._with_ranges(commit)
        elif commit.values is not None and not commit.reads:
            # The usual commit of `run` succeeds in one request. Only if it does not is a `Committer` created.
            after_ts = sender.seen_ts
            if (call := self.steps.call_by_value(commit, after_ts, deadline)) is not None:
                if await self.batcher.attempt(call) and (commit_ts := done_ts(call.result)):
                    sender.seen_ts = commit_ts
                    return commit_ts
                first = (after_ts, call.result)
        if not commit.writes:
            return 0
        sender.seen_ts = commit_ts = await self._committer(commit, locks).commit(deadline, first)
        return commit_ts

    def pace_transactions(self, keys: Iterable[bytes]) -> None:
        if not self.deadlines.calls_begin_off_loop:  # The threads of a blocking client pace themselves.
            self.pacing = self.pacing or Pacing(self.sender)
            self.pacing.commit_failed(keys)

    def new_claim(self, scope: Scope) -> ClusterClaim:
        from nokv.client.txn.claims import ClusterClaim

        return ClusterClaim(self.sender, self.oracle, self.finishing, scope)

    async def wait_for_claims(
        self, error: NoKVError, writes: Sequence[Write], cleared: Sequence[KeyRange], deadline: float
    ) -> Scope | None:
        if not isinstance(error, Claimed) and not isinstance(error.__cause__, Claimed):
            return None
        from nokv.client.txn.claims import ranges_of, wait_for_claims

        keys = merged(ranges_of(writes, cleared))
        self.last_held = self.deadlines.now(), keys
        return await wait_for_claims(self.sender, keys, deadline, error)

    def renews_timeout(self, writes: Sequence[Write], conflicts: int) -> bool:
        """Each wave has the whole timeout, so the first deadline may have passed long before the conflict."""
        return conflicts <= RENEWALS_MAX and len(waves_of(writes)) > 1

    def _committer(self, commit: Commit, locks: RangeLocks | None) -> Committer:
        if self._new_committer is None:
            from nokv.client.txn.commit import Committer

            self._new_committer = partial(Committer, self.sender, self.oracle, self.reader, self.finishing, self.steps)
        return self._new_committer(commit, locks)

    def _with_ranges(self, commit: Commit) -> tuple[Commit, RangeLocks | None]:
        """Return the commit and the range locks that delete `commit.cleared`."""
        from nokv.client.txn.ranges import RangeLocks

        ranges = disjoint([part for bounds in commit.cleared for part in own_ranges(*bounds)])
        if not ranges:
            return commit, None
        locks = RangeLocks(self.sender, self.steps, ranges, drops=commit.drops, declared_ts=commit.declared_ts)
        if not (commit.has_read and commit.writes):  # blind deletes of one range queue at the same primary key
            primary, _ = ranges[0]  # The first write is the primary key, so a delete of this key goes in front.
            writes = {primary: None} | dict(commit.writes)
            commit = commit._replace(writes=list(writes.items()))
        return commit, locks

    async def write_expecting(
        self, key: bytes, value: bytes | None, expected: int, ttl_ms: int | None, deadline: float
    ) -> int:
        from nokv.client.txn.versions import write_expecting

        return await write_expecting(
            self.sender, self.oracle, self.steps, key, value, expected, ttl_ms, deadline, unique=self.unique_versions
        )

    async def add(
        self, key: bytes, additions: Sequence[Addition], ttl_ms: int | None, deadline: float, declared_ts: int = 0
    ) -> bytes | None:
        if self._adder is None:
            from nokv.client.txn.adding import Adder

            self._adder = Adder(self.sender, self.oracle, self.steps)
        return await self._adder.add(key, additions, ttl_ms, deadline, declared_ts)

    async def put_whole(self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float) -> None:
        """Use one plain write if a single region has all keys, and otherwise a transaction."""
        check_sizes(pairs)
        if ttl_ms is None and await self._put_plainly(pairs, deadline):
            return
        if any(len(value) > STEP_VALUE_MAX for _, value in pairs):
            raise NotSupported(
                f"this put_many needs a transaction to be atomic, where a value has at most {STEP_VALUE_MAX >> 20} MiB",
                hint="pass atomic=False, or split the value",
            )
        try:
            await self.put_in_transaction(pairs, ttl_ms, deadline)
        except DeadlineExceeded as error:
            error.add_note("this put_many was a transaction; for a large load pass atomic=False, or a longer timeout_s")
            raise

    async def _put_plainly(self, pairs: Sequence[Pair], deadline: float) -> bool:
        """Apply the pairs as one plain write. Return False if they are too many, or belong to several regions."""
        if len(pairs) > PLAIN_PAIRS_MAX:
            return False
        if sum(len(key) + len(value) + PAIR_BYTES for key, value in pairs) > PLAIN_BYTES_MAX:
            return False
        (first_key, _), (last_key, _) = min(pairs), max(pairs)

        async def write(route: Route) -> bool:
            if has_all := route.region.contains(last_key):
                await self.sender.write_group(route, pairs, deadline)
            return has_all

        return await self.sender.at(first_key, write, deadline, written=pairs)

    async def write(self, writes: Sequence[Write], deadline: float) -> None:
        check_sizes(writes)

        async def write(route: Route, positions: list[int]) -> None:
            await self.sender.write_group(route, [writes[position] for position in positions], deadline)

        await self.sender.everywhere(writes, write, deadline)

    # -- ranges and families ------------------------------------------------------------------------------------------
    async def delete_range(self, low: bytes, high: bytes, timeout_s: Timeout) -> None:
        """Delete a range atomically. The transaction reads nothing, so any recent id serves as its start."""
        deadline = self.deadlines.deadline(timeout_s)

        with Restarts(self) as restarts:
            while True:
                try:
                    hold, began_s = await self.oracle.commit_id(deadline)
                    await self.commit(Commit([], {}, hold, began_s, has_read=False, cleared=[(low, high)]), deadline)
                    return
                except Conflict as error:
                    await restarts.pause(error, (), [(low, high)], deadline)

    async def compact(self, low: bytes, high: bytes, timeout_s: Timeout) -> None:
        """Ask every store with a replica in the range, and raise the first error after all have answered."""
        from nokv.client.txn.ranges import in_each_region

        addresses: set[str] = set()

        async def note(route: Route, _: list[KeyRange]) -> None:
            addresses.update(filter(None, (route.addresses.get(peer.store_id) for peer in route.region.peers)))

        await in_each_region(self.sender, disjoint([(low, high)]), note, self.deadlines.deadline(timeout_s))
        request = kv_pb2.CompactRequest(start_key=low, end_key=high)
        timeout_s = self.deadlines.timeout(timeout_s or COMPACT_TIMEOUT_S)
        calls = [self.sender.pool.call(address, "Compact", request, timeout_s) for address in sorted(addresses)]
        for error in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(error, BaseException):
                raise error

    async def catalog(self, read_ts: int, deadline: float) -> Catalog:
        return await read_catalog(self, read_ts, deadline)

    async def create_family(self, name: str, deadline: float) -> Keyspace:
        check_family_name(name)
        catalog = await self.catalog(0, deadline)
        if name == PLAIN_NAME or name in catalog.ids:
            return catalog.find(name)
        return await add_family(self, name, deadline)

    async def drop_family(self, name: str, deadline: float) -> None:
        await remove_family(self, name, deadline)

    async def fence(self, space: Keyspace, deadline: float) -> None:
        """Make a named family refuse every write whose `Commit.declared_ts` was taken before this call.

        When it returns, no such write can commit any more. The time until `deadline` bounds each wait, not their sum.
        A call that has failed may be repeated. It begins with `check_can_fence`.
        """
        from nokv.client.txn.fences import fence

        await fence(self.sender, self.oracle, self.steps, space.bounds(b"", b""), deadline)

    async def raise_fence(self, space: Keyspace, deadline: float) -> None:
        from nokv.client.txn.fences import raise_fence

        limit = TimeLimit(self.deadlines, deadline)
        await raise_fence(self.sender, self.oracle, self.steps, space.bounds(b"", b""), limit)

    async def check_can_fence(self, deadline: float) -> None:
        """Raise PreconditionFailed unless every store is known to run a release that can read a fence."""
        from nokv.client.txn.fences import check_can_fence

        await check_can_fence(self.sender, deadline)

    # -- calls that share a request -----------------------------------------------------------------------------------
    async def write_one(self, key: bytes, value: bytes | None, timeout_s: Timeout) -> None:
        deadline = self.deadlines.deadline(timeout_s)
        route = self._find(key)
        size = len(key)
        if route is not None and size <= WRITE_KEY_MAX and route.leader_address:
            size += len(value or b"")
            call = Call(_WRITE, route, (key, value), size, deadline)
            if size <= TOGETHER_BYTES_MAX and await self.batcher.attempt(call):
                return
        await self.write([(key, value)], deadline)

    async def put_expiring(self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float) -> None:
        """Write pairs with a time to live. A single small pair commits by value, which needs no new timestamp."""
        if len(pairs) != 1 or not await self.put_one_by_value(pairs[0], ttl_ms, deadline):
            await super().put_expiring(pairs, ttl_ms, deadline)

    async def put_one_by_value(self, pair: Pair, ttl_ms: int | None, deadline: float, declared_ts: int = 0) -> bool:
        """Try once to put a pair without a new timestamp. Return False if it is large, and after a conflict."""
        key, value = pair
        if len(key) + len(value) > SMALL_BYTES_MAX:
            return False
        return await self._put_by_value([pair], 0 if ttl_ms is None else expiry_after(0, ttl_ms), deadline, declared_ts)

    async def put_in_transaction(
        self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float, declared_ts: int = 0
    ) -> None:
        """Write pairs in a transaction. A small write without a time to live commits by value."""
        if ttl_ms is None and is_small(pairs):
            writes = sorted(dict(pairs).items())  # The last value of a repeated key wins.
            if await self._put_by_value(writes, ttl_ms=0, deadline=deadline, declared_ts=declared_ts):
                return
        await super().put_in_transaction(pairs, ttl_ms, deadline, declared_ts)

    async def _put_by_value(self, pairs: Sequence[Pair], ttl_ms: int, deadline: float, declared_ts: int = 0) -> bool:
        """Try once to commit the pairs without a new timestamp. Return False after a conflict."""
        hold, began_s = await self.oracle.commit_id(deadline)
        commit = Commit(pairs, {}, hold, began_s, has_read=False, values={}, ttl_ms=ttl_ms, declared_ts=declared_ts)
        try:
            await self.commit(commit, deadline)
        except Conflict:
            self.stats["retries"] += 1
            return False
        return True

    async def read_newest(self, keys: list[bytes], deadline: float) -> list[bytes | None] | None:
        call = read_call(_READ, self._find, keys, deadline)
        return call.result if call is not None and await self.batcher.attempt(call) else None

    async def scan_newest(self, scan: Scan, deadline: float, rows_max: int = 0) -> list[Pair] | None:
        low, high, reverse, limit, _, follower, _, _ = scan
        # 1. Give up unless one answer of one region is likely to be the whole result. A forward scan with a small limit
        # may try a range that goes beyond its region, because it usually reaches its limit before the border.
        has_small_limit = limit is not None and limit <= TOGETHER_KEYS_MAX
        if follower or not (has_small_limit or high):
            return None
        route = self._find(low)
        size = len(low) + len(high)
        if route is None or size > WRITE_KEY_MAX or not route.leader_address:
            return None
        region_end = route.region.end_key
        in_one_region = not region_end or b"" < high <= region_end  # an empty bound is no bound
        if (reverse or not has_small_limit) and not in_one_region:
            return None
        if not in_one_region and self.reader.crosses(scan):
            return None
        if not has_small_limit and self._long_scans_to_skip:
            self._long_scans_to_skip -= 1
            return None

        # 2. Make one attempt.
        rows = rows_max or min(limit or 0, sys.maxsize)  # 0 means no limit
        command = (low, high, rows, scan_flags(scan))
        call = Call(CallKind.SCAN, route, command, size, deadline)
        if not await self.batcher.attempt(call):
            return None

        # 3. Return a complete result. An incomplete one is dropped, because its continuation would need the same
        # instant. It only teaches later scans not to try.
        pairs, more = call.result
        if more and not has_small_limit and len(pairs) != limit:
            self._long_scans_to_skip = LONG_SCANS
        if len(pairs) == limit or (in_one_region and not more):
            return pairs  # type: ignore[no-any-return]
        if not more:
            self.reader.tail = Tail(low, region_end, len(pairs))
        return None
