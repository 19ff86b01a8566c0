"""`AsyncClusterClient`: the verbs of the embedded engine over a cluster. One event loop; `sync.py` is the blocking one.

    async with AsyncClusterClient(["127.0.0.1:2379"]) as db:
        await db.put(b"k", b"v")
        assert await db.get(b"k") == b"v"
        async for key, value in db.scan(prefix=b"user:"): ...

A call ends by its deadline (`timeout_s`). Within it, an attempt that surely changed nothing is repeated: the region
moved, another peer leads, a queue was full, no connection. A write whose fate is unknown raises `Indeterminate`, at
once or at the deadline.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

from nokv._ext.cluster.command import WRITE_KEY_MAX, pack_gets, pack_scan, pack_writes
from nokv.client.arguments import (
    ReadFrom,
    Ttl,
    Write,
    as_bytes,
    check_sizes,
    coordinator_addresses,
    from_follower,
)
from nokv.client.attempt import Again, Round, results_of, unpacked
from nokv.client.base import AsyncClient, Commit, Pair, Scan
from nokv.client.coalesce import Alone, Coalescer
from nokv.client.finishing import Finishing
from nokv.client.followers import FollowerReads, Replica
from nokv.client.locator import Locator
from nokv.client.retry import Action, Backoff, judge
from nokv.client.routes import Route, RouteCache
from nokv.client.snapshot import HOLD_MS, Hold, Holds
from nokv.client.timestamps import FOR_LONG, Timestamps
from nokv.client.transport import Coordinators, Reply, Silent, StorePool, StreamBroken
from nokv.client.whole import put_whole
from nokv.errors import (
    Busy,
    Corruption,
    DeadlineExceeded,
    Indeterminate,
    KeyLocked,
    NoKVError,
    NotTrusted,
    Unavailable,
)
from nokv.pb import kv_pb2
from nokv.rpc.cluster import ClusterId
from nokv.rpc.regions import epoch_to_pb, peer_from_pb, region_from_pb
from nokv.rpc.tls import Tls, load_tls

if TYPE_CHECKING:
    from nokv.client.steps import Steps

__all__ = ["AsyncClusterClient"]

SILENCE_S = 1.0  # a read on whose stream nothing has moved for so long: another peer may know better
ANSWER_BYTES = 2 << 20  # of one answer; the rest is asked for
READ_MISSES_BEFORE_ROUTE = 2
TOGETHER_BYTES_MAX = 16 << 10  # a larger value travels by itself

_D = TypeVar("_D")


class AsyncClusterClient(AsyncClient):
    """`coordinators`: one address or several ("host:port"). `timeout_s`: how long one call may take in all. `tls_dir`:
    a directory with ca.crt, tls.crt and tls.key. `read`: who answers reads that do not say it themselves.

    If no coordinator is trusted, or none trusts us, that is NotTrusted at once; a store like that is tried again, as
    one that moves would be, and the error at the deadline says why."""

    checks_reads = True

    def __init__(
        self,
        coordinators: str | Sequence[str],
        *,
        timeout_s: float = 5.0,
        tls_dir: str | os.PathLike[str] | Tls | None = None,
        read: ReadFrom = "leader",
        randrange: Callable[[int], int] = random.randrange,
    ) -> None:
        super().__init__(coordinator_addresses(coordinators), timeout_s, read, randrange)
        self.stats |= {"route_lookups": 0, "follower_reads": 0}
        self._cache = RouteCache()
        self.tls = tls = load_tls(tls_dir)
        self.cluster = cluster = ClusterId()  # of the first coordinator that answers; only its cluster is asked
        self._control = Coordinators(list(self.coordinators), tls, cluster)
        self._pool = StorePool(tls, cluster)
        self._followers = FollowerReads(self._pool, randrange)
        self._locator = Locator(self)
        self._seen_here_ts = 0
        self.seen_beside_ts: Callable[[], int] = lambda: 0  # by calls that do not use this loop (`direct.py`)
        self._turn: dict[int, int] = {}  # region id -> which candidate to try when nobody is known to lead
        self._patience_s: dict[int, float] = {}  # region id -> how long to bear silence, if that was too short before
        self._holds = Holds(self._control)
        self._timestamps = Timestamps(self._control)
        self._finishing = Finishing()
        self._under_way = 0
        self._gets = Coalescer(self._get_together)
        self._follower_gets = Coalescer(self._get_together_from_follower)
        self._writes = Coalescer(self._write_together)

    # -- verbs --------------------------------------------------------------------------------------------------------
    async def get(
        self, key: bytes, default: _D | None = None, *, timeout_s: float | None = None, read: ReadFrom | None = None
    ) -> bytes | _D | None:
        follower = self.reads_from_follower if read is None else from_follower(read)
        deadline = None
        gets = self._follower_gets if follower else self._gets
        if (gets.crowded or self._under_way) and (route := self._known(key)) is not None:
            try:
                value = await gets.call(route, key, len(key), self._timeout(timeout_s))
                return default if value is None else value
            except Alone as alone:
                deadline = alone.deadline
        values = await self._read_keys([as_bytes(key)], 0, deadline or self._deadline(timeout_s), follower)
        return default if values[0] is None else values[0]

    async def timestamp(self, *, timeout_s: float | None = None) -> int:
        """physical milliseconds << 18 | logical, from the coordinator that holds the lease."""
        return await self._timestamp(self._deadline(timeout_s), FOR_LONG)

    async def close(self) -> None:
        """Idempotent. Calls under way end with Closed, Unavailable or Indeterminate."""
        if self._closed:
            return
        await self._finishing.wait()
        self._closed = True
        await self._holds.close()
        await self._timestamps.close()
        await self._pool.close()
        await self._control.close()

    @cached_property
    def _steps(self) -> Steps:
        """Made when it is needed: most programs meet no lock, and start faster without."""
        from nokv.client.steps import Steps

        return Steps(self)

    @property
    def seen_ts(self) -> int:
        """The newest timestamp this client has read at, or committed at."""
        return max(self._seen_here_ts, self.seen_beside_ts())

    @seen_ts.setter
    def seen_ts(self, timestamp: int) -> None:
        self._seen_here_ts = timestamp

    def _passing(self, read_ts: int) -> Sequence[int]:
        """Transactions that a reader at this timestamp need not wait for."""
        steps = self.__dict__.get("_steps")
        return steps.passing(read_ts) if read_ts and steps is not None else ()

    # -- reads --------------------------------------------------------------------------------------------------------
    async def _read_keys(self, keys: list[bytes], read_ts: int, deadline: float, follower: bool) -> list[bytes | None]:
        values: list[bytes | None] = [None] * len(keys)
        divided = False

        async def read(route: Route, positions: list[int]) -> None:
            nonlocal divided
            if not read_ts and len(positions) < len(keys):  # several answers are of one moment only at a timestamp
                divided = True
                return
            ts, done = read_ts, 0
            replica = self._followers.choose(route, ts) if follower else None  # one for all: it keeps what we read
            while done < len(positions):  # large values come a few at a time, all of one moment
                wanted = positions[done:]
                commands = pack_gets([keys[at] for at in wanted])
                reply, packed = await self._read(replica, route, commands, read_ts=ts, deadline=deadline)
                results = results_of(packed, len(wanted), partial=reply.read_ts != 0)
                for at, result in zip(wanted, results, strict=False):
                    if result is not None and not isinstance(result, bytes):
                        raise Corruption(f"a point read was answered with {type(result).__name__}")
                    values[at] = result
                ts = reply.read_ts
                done += len(results)

        await self._everywhere(
            list(range(len(keys))), lambda at: keys[at], lambda _: 0, read, deadline, read_ts=read_ts
        )
        if divided:
            hold = await self._hold(deadline)
            return await self._read_keys(keys, hold.timestamp, deadline, follower)
        return values

    async def _pages(self, scan: Scan, hold: Hold, timeout_s: float | None) -> AsyncIterator[list[Pair]]:
        low, high, reverse, left, values, follower = scan
        done = False
        while not done:
            pairs, low, high, done = await self._scan_step(
                low, high, reverse, left or 0, values, hold.timestamp, self._deadline(timeout_s), follower
            )
            left = None if left is None else left - len(pairs)
            done = done or bool(high and low >= high)
            yield pairs

    async def _scan_step(
        self,
        low: bytes,
        high: bytes,
        reverse: bool,
        limit: int,
        values: bool,
        read_ts: int,
        deadline: float,
        follower: bool,
    ) -> tuple[list[Pair], bytes, bytes, bool]:
        """One answer of one region: (pairs, what is left of the range: low, high, whether nothing is)."""
        found: list[tuple[list[Pair], bool, Route]] = []

        async def read(route: Route, _: list[int]) -> None:
            region = route.region
            first = max(low, region.start_key)
            last = min(high, region.end_key) if high and region.end_key else high or region.end_key
            commands = pack_scan(first, last, limit, reverse=reverse, keys_only=not values)
            replica = self._followers.choose(route, read_ts) if follower else None
            answer = await self._read(replica, route, commands, read_ts=read_ts, deadline=deadline)
            (result,) = results_of(answer[1], 1)
            if not isinstance(result, tuple):
                raise Corruption(f"a scan was answered with {type(result).__name__}")
            found.append((result[0], result[1], route))

        before = high if reverse else None
        await self._everywhere([0], lambda _: low, lambda _: 0, read, deadline, before=before, read_ts=read_ts)
        pairs, more, route = found[0]
        if more and not pairs:
            raise Corruption("a scan stopped early without a pair")
        if reverse:
            new_high = pairs[-1][0] if more else route.region.start_key
            return pairs, low, new_high, not new_high or new_high <= low
        new_low = pairs[-1][0] + b"\0" if more else route.region.end_key
        return pairs, new_low, high, not new_low or bool(high and new_low >= high)

    async def _read(
        self, replica: Replica | None, route: Route, commands: bytes, *, read_ts: int, deadline: float
    ) -> Reply:
        """One attempt, at this follower if there is one, and at the leader if it does not answer."""
        if replica is not None and not self._passing(read_ts):
            self._check_open()
            self.stats["attempts"] += 1
            self._under_way += 1
            try:
                found = await self._followers.ask(replica, route, commands, read_ts, deadline, ANSWER_BYTES)
            finally:
                self._under_way -= 1
            if found is not None:
                self.stats["follower_reads"] += 1
                return found
        reply = await self._attempt(route, commands, write=False, read_ts=read_ts, deadline=deadline)
        if read_ts:
            self._followers.fixed(route.region.region_id, read_ts)
        return reply

    # -- writes -------------------------------------------------------------------------------------------------------
    async def _write(self, writes: Sequence[Write], deadline: float) -> None:
        check_sizes(writes)
        done = 0

        async def write(route: Route, positions: list[int]) -> None:
            nonlocal done
            await self._write_group(route, [writes[at] for at in positions], deadline)
            done += len(positions)

        def size(at: int) -> int:
            key, value = writes[at]
            return len(key) + len(value or b"")

        try:
            await self._everywhere(list(range(len(writes))), lambda at: writes[at][0], size, write, deadline)
        except NoKVError as error:
            if len(writes) > 1:
                error.args = (f"{error} ({done} of {len(writes)} writes are certain)", *error.args[1:])
            raise

    async def _put_whole(self, pairs: Sequence[Pair], ttl: Ttl, deadline: float) -> bool:
        return await put_whole(self, pairs, ttl, deadline)

    async def _commit(self, commit: Commit, deadline: float) -> None:
        from nokv.client.commit import Committer

        writes, expiries, hold, began_s, has_read, reads = commit
        committer = Committer(self, self._steps, writes, expiries, hold.timestamp, began_s, has_read, reads)
        self.seen_ts = max(self.seen_ts, await committer.commit(deadline))

    async def _get_versioned(self, key: bytes, deadline: float) -> tuple[bytes | None, int]:
        from nokv.client.versions import get_versioned

        return await get_versioned(self, key, deadline)

    async def _write_expecting(self, key: bytes, value: bytes | None, expected: int, ttl: Ttl, deadline: float) -> int:
        from nokv.client.versions import write_expecting

        return await write_expecting(self, key, value, expected, ttl, deadline)

    # -- one call, all its regions ------------------------------------------------------------------------------------
    async def _everywhere(
        self,
        items: list[int],
        key_of: Callable[[int], bytes],
        size_of: Callable[[int], int],
        act: Callable[[Route, list[int]], Awaitable[None]],
        deadline: float,
        *,
        before: bytes | None = None,
        read_ts: int = 0,
    ) -> None:
        """Run `act(route, items of that route)` for all items, each part until it succeeds or fails for good.

        `before` (a reverse scan): the one item goes to the region with the keys just below it. `read_ts`: `act` reads
        at it.
        """
        backoff = Backoff(self._randrange)
        while items:
            groups = await self._locator.partition(items, key_of, size_of, deadline, backoff, before)
            step = Round()
            if len(groups) == 1:
                await step.run(act, *groups[0])
            else:
                await asyncio.gather(*(step.run(act, route, part) for route, part in groups))
            if step.failures:
                raise next((error for error in step.failures if isinstance(error, Indeterminate)), step.failures[0])
            items = step.again
            if step.causes:
                self.stats["retries"] += len(step.causes)
                at_once = all(cause.at_once for cause in step.causes)
                if locks := [cause.cause for cause in step.causes if isinstance(cause.cause, KeyLocked)]:
                    at_once = await self._steps.clear(locks, deadline, read_ts)
                await self._pause(backoff, deadline, step.causes[0].cause, at_once=at_once)

    async def known_route(self, key: bytes) -> Route | None:
        """Nobody is asked."""
        return self._cache.find(key)

    # -- calls that go together ---------------------------------------------------------------------------------------
    def _known(self, key: bytes) -> Route | None:
        """Where a call for this key may go together with others. None: it has to find its way alone. A call that has
        nobody beside it goes alone too, because it would only wait for the end of the turn."""
        if type(key) is not bytes or len(key) > WRITE_KEY_MAX:
            return None
        route = self._cache.find(key)
        return route if route is not None and route.leader is not None else None

    async def _write_one(self, key: bytes, value: bytes | None, timeout_s: float | None) -> None:
        deadline = None
        size = len(value or b"")
        others = self._writes.crowded or self._under_way
        if others and size <= TOGETHER_BYTES_MAX and (route := self._known(key)) is not None:
            try:
                await self._writes.call(route, (key, value), size + len(key), self._timeout(timeout_s))
                return
            except Alone as alone:
                deadline = alone.deadline
        await self._write([(as_bytes(key), value)], deadline or self._deadline(timeout_s))

    async def _get_together_from_follower(self, route: Route, keys: list[bytes], deadline: float) -> list[Any]:
        return await self._get_together(route, keys, deadline, self._followers.choose(route, 0))

    async def _get_together(
        self, route: Route, keys: list[bytes], deadline: float, replica: Replica | None = None
    ) -> list[Any]:
        try:
            answer, packed = await self._read(replica, route, pack_gets(keys), read_ts=0, deadline=deadline)
        except Again as again:
            raise Alone(deadline) from again
        found = unpacked(packed, len(keys), partial=answer.read_ts != 0)
        results = [Alone(deadline) if isinstance(result, KeyLocked) else result for result in found]
        return results + [Alone(deadline) for _ in range(len(keys) - len(found))]

    async def _write_together(self, route: Route, writes: list[Write], deadline: float) -> list[Any]:
        try:
            await self._write_group(route, writes, deadline)
        except Again as again:
            raise Alone(deadline) from again
        return [None] * len(writes)

    async def _write_group(self, route: Route, writes: Sequence[Write], deadline: float) -> None:
        # after what this client has seen: its own snapshots stay as they are, and its writes keep their order
        after = self.seen_ts
        answer, packed = await self._attempt(route, pack_writes(writes), write=True, read_ts=after, deadline=deadline)
        self.seen_ts = max(self.seen_ts, answer.commit_ts)
        (result,) = results_of(packed, 1)
        if result != len(writes):
            raise Corruption(f"{len(writes)} writes were answered with {result!r}")

    # -- one attempt --------------------------------------------------------------------------------------------------
    async def _attempt(self, route: Route, commands: bytes, *, write: bool, read_ts: int, deadline: float) -> Reply:
        """Returns the reply of a success. Raises Again if nothing was done, else the error the caller shall see."""
        self._check_open()
        region = route.region
        candidates = route.candidates()
        if not candidates:
            self._cache.invalidate(region.region_id)
            raise Again(Unavailable(f"no address is known for the stores of region {region.region_id}"))
        turn = 0 if route.leader is not None else self._turn.get(region.region_id, 0)
        store_id, address = candidates[turn % len(candidates)]
        left = self._left(deadline)
        group = kv_pb2.RegionCommands(
            context=kv_pb2.RegionContext(
                region_id=region.region_id,
                epoch=epoch_to_pb(region.epoch),
                store_id=store_id,
            ),
            write=write,
            deadline_ms=max(1, int(left * 1000)),
            read_ts=read_ts,
            ts_reached=0 < read_ts <= self.seen_ts,
            commands=commands,
            answer_bytes_max=0 if write else ANSWER_BYTES,
            passing=() if write else self._passing(read_ts),
        )
        self.stats["attempts"] += 1
        stream = self._pool.stream(address)
        try:
            if write:
                future = stream.submit(group, deadline=deadline)
            else:
                patience_s = self._patience_s.get(region.region_id, SILENCE_S)
                future = stream.submit(group, deadline=deadline, patience_s=patience_s)
        except Busy as error:
            raise Again(error) from None
        self._under_way += 1
        try:
            reply, results = await future
        except asyncio.CancelledError:
            stream.forget(group.request_id)
            raise
        except StreamBroken as error:
            self._try_elsewhere(route)
            if write and error.sent:
                raise Indeterminate(
                    f"the connection broke while a write was under way: {error}",
                    hint="read the key to learn whether it happened",
                ) from None
            raise Again(Unavailable(str(error))) from None
        except Silent as error:
            self._try_elsewhere(route)
            if not write:
                self._patience_s[region.region_id] = 2 * self._patience_s.get(region.region_id, SILENCE_S)
                raise Again(DeadlineExceeded(f"{address} did not answer a read")) from None
            if error.sent:
                raise Indeterminate(
                    f"{address} did not answer a write within the deadline",
                    hint="read the key to learn whether it happened",
                ) from None
            raise DeadlineExceeded(f"{address}: a write could not be sent within the deadline") from None
        finally:
            self._under_way -= 1
        if reply.HasField("error") and reply.error.kind:
            raise self._judge(route, reply.error, write)
        if route.leader is None or route.leader.store_id != store_id:
            self._cache.set_leader(region.region_id, region.peer_on(store_id), address)
        if self._patience_s and not write:
            self._patience_s.pop(region.region_id, None)
        return reply, results

    def _judge(self, route: Route, error: kv_pb2.RegionError, write: bool) -> Exception:
        """Learn from a region error; the exception to raise."""
        region_id = route.region.region_id
        verdict = judge(error.kind, error.message, write=write)
        if verdict.action is Action.FAIL:
            return verdict.error
        if verdict.action is Action.LEADER:
            named = error.not_leader.leader
            if error.HasField("not_leader") and named.peer_id:
                leader = peer_from_pb(named)
                news = route.leader is None or route.leader.peer_id != leader.peer_id
                self._cache.set_leader(region_id, leader, error.not_leader.address)
                known = self._cache.by_id(region_id)
                if known is not None and not known.addresses.get(leader.store_id):
                    self._cache.invalidate(region_id)
                return Again(verdict.error, at_once=news)
            self._try_elsewhere(route)
        elif verdict.action is Action.REGIONS and error.current_regions:
            self._cache.update_regions([region_from_pb(message) for message in error.current_regions])
            known = self._cache.by_id(region_id)
            if known is not None and known.region.epoch == route.region.epoch:
                self._cache.invalidate(region_id)  # the store is behind us: the coordinator decides
                return Again(verdict.error)
            return Again(verdict.error, at_once=True)
        elif verdict.action in (Action.ROUTE, Action.REGIONS):
            self._cache.invalidate(region_id)
        return Again(verdict.error)

    def _try_elsewhere(self, route: Route) -> None:
        """Nobody is known to lead: the voters in turn, and after a round of them a new route."""
        region_id = route.region.region_id
        turn = self._turn.get(region_id, 0) + 1
        if turn >= max(READ_MISSES_BEFORE_ROUTE, len(route.candidates())):
            self._turn.pop(region_id, None)
            self._cache.invalidate(region_id)
            return
        self._turn[region_id] = turn
        self._cache.set_leader(region_id, None)

    # -- time ---------------------------------------------------------------------------------------------------------
    def _too_late(self, cause: NoKVError) -> DeadlineExceeded:
        hint = cause.hint or f"what is wrong with the cluster: nokv regions --coordinator {self.coordinators[0]}"
        return DeadlineExceeded(f"the deadline passed; the last attempt said: {cause}", hint=hint)

    async def _hold(self, deadline: float) -> Hold:
        """A new timestamp to read at."""
        hold = Hold(await self._timestamp(deadline, HOLD_MS))
        self._holds.keep(hold)
        return hold

    async def _timestamp(self, deadline: float, hold_ms: int) -> int:
        """Stores keep what is visible at it for so long."""
        backoff = Backoff(self._randrange)
        while True:
            try:
                timestamp = await self._timestamps.take(self._left(deadline), hold_ms)
                self.seen_ts = max(self.seen_ts, timestamp)
                return timestamp
            except (DeadlineExceeded, NotTrusted):
                raise
            except Unavailable as error:
                await self._pause(backoff, deadline, error)

    def _keep(self, hold: Hold) -> None:
        self._holds.keep(hold)

    def _release(self, hold: Hold) -> None:
        self._holds.end(hold)
