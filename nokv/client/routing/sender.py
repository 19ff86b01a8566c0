"""`Sender` delivers commands to the regions that own their keys. It belongs to one event loop.

A client knows the cluster only from its cache of routes, and that cache is always somewhat out of date: regions split,
merge and move, leaders change, and stores fail. Asking a coordinator before each call would double its cost. So, as
with the region cache of TiKV's clients, the sender acts on what it has cached, and relies on the store to check the
region's epoch and its own leadership. A stale route can cost an attempt, but it never gives a wrong answer. The refusal
usually names the new leader or the new regions, which corrects the cache.

The hard question is when an attempt may be repeated. Three rules answer it:

- An attempt that surely changed nothing is repeated until the call's deadline. That is so for every read, and for a
  write that was refused or never left the client. Such an attempt ends in `Again`.
- A write that may have reached a store is never repeated here, because a second copy could overwrite a later write of
  another client. It ends in `Indeterminate`. Only the steps of transactions, which a store recognises when they come
  twice, are sent again after that (`txn/steps.py`).
- Every write carries `seen_ts`, and commits above it. The client's snapshots therefore never change, and its writes
  keep their order across regions.

The code has two levels. `attempt` sends one request to one region, and learns from the outcome. `everywhere` is the
loop around it: it divides the keys by region, runs the attempts concurrently, has locks cleared, pauses, and divides
the remaining keys again, because their regions may have changed. Most small calls never enter that loop. Their first
attempt shares a request with other calls (`batches.py`), and they come here alone only if that had no effect.

A store that says nothing needs more care than one that refuses. A read simply turns to another voter. A write must not
give up early, because its outcome would be unknown, so it waits until the other voters have a new leader
(`succession.py`). A store that is merely behind gets fewer requests (`throttle.py`).
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from nokv._ext.base.scopes import Scope, current_rank
from nokv._ext.cluster.calls import commands_to, timeout_ms
from nokv._ext.cluster.command import pack_writes
from nokv._ext.cluster.protowire import RegionCommands
from nokv.client.arguments import Write
from nokv.client.routing.attempt import Again, Round, error_of, results_of, unanswered
from nokv.client.routing.coordinators import Coordinators
from nokv.client.routing.deadlines import Deadlines
from nokv.client.routing.followers import FollowerReads, Replica
from nokv.client.routing.locator import Locator
from nokv.client.routing.retry import Action, judge
from nokv.client.routing.routes import Route, RouteCache
from nokv.client.routing.succession import READ_DOUBT_S, WRITE_DOUBT_S, Succession
from nokv.client.routing.throttle import BEHIND_MS, STALLED_S, Throttle, is_exempt, overloaded
from nokv.client.transport import Overdue, Reply, Silent, StorePool, StoreStream, StreamBroken
from nokv.cluster.keyspace import KeyRange
from nokv.errors import (
    AmbiguousTimestamp,
    Busy,
    Claimed,
    Corruption,
    DeadlineExceeded,
    Indeterminate,
    KeyLocked,
    NoKVError,
    Overloaded,
    Unavailable,
)
from nokv.pb import kv_pb2
from nokv.rpc.region_wire import peer_from_pb, region_from_pb

SILENCE_S = 1.0
"""A read is sent to another peer after its stream has been silent for this long."""
ANSWER_BYTES = 2 << 20
"""Maximum size of one answer. The client asks again for the rest."""
READ_MISSES_BEFORE_ROUTE = 2
"""Minimum number of attempts that find no leader before a coordinator is asked for the route again."""

type _Act[T] = Callable[[Route], Awaitable[T]]


class LockResolver(Protocol):
    """Deals with the transaction locks that requests run into. It is the backend, which scopes of `run` name."""

    def passing(self, read_ts: int) -> Sequence[int]:
        """Return the start timestamps of the transactions that a reader at `read_ts` need not wait for."""

    async def clear(self, errors: Sequence[KeyLocked], deadline: float, read_ts: int) -> bool:
        """Try to get these locks out of the way. Return True if the request should be repeated without a pause."""

    async def wait_for_claims(
        self, error: NoKVError, writes: Sequence[Write], cleared: Sequence[KeyRange], deadline: float
    ) -> Scope | None:
        """See `Backend.wait_for_claims`."""


class Sender:
    """Owns the connections and routes of one client. The owner must set `resolver` before the first request."""

    resolver: LockResolver

    def __init__(self, deadlines: Deadlines, control: Coordinators, pool: StorePool, stats: dict[str, int]) -> None:
        self.deadlines = deadlines
        self.control = control
        self.pool = pool
        self.stats = stats
        stats |= {"route_lookups": 0, "follower_reads": 0}
        self.cache = RouteCache()
        self.followers = FollowerReads(pool, deadlines.randrange)
        self.succession = Succession(pool, self.cache, self.new_request)
        self.throttles: dict[tuple[str, bool], Throttle] = {}
        """The throttles of the stores that are behind, by the address and by whether they are for writes."""
        self._seen_ts = 0
        self._locator = Locator(self.cache, control, deadlines, stats)
        self._next_voter: dict[int, int] = {}  # region id -> the candidate to try next while no leader is known
        self._silence_s: dict[int, float] = {}  # region id -> a longer silence timeout, after one was too short

    @property
    def seen_ts(self) -> int:
        """The newest timestamp this client has read at, or committed at. Any thread may set it; it never falls."""
        return self._seen_ts

    @seen_ts.setter
    def seen_ts(self, timestamp: int) -> None:
        if timestamp > self._seen_ts:
            self._seen_ts = timestamp

    def check(self) -> None:
        """Assert the invariants of the routes, streams and throttles. The simulators call this after every event."""
        self.cache.check()
        self.pool.check()
        for throttle in self.throttles.values():
            throttle.check()

    async def close(self) -> None:
        self.succession.close()
        await self.pool.close()
        await self.control.close()

    async def everywhere(
        self,
        items: Sequence[Write],
        act: Callable[[Route, list[int]], Awaitable[None]],
        deadline: float,
        *,
        before: bytes | None = None,
        read_ts: int = 0,
        positions: Sequence[int] | None = None,
        group_max: int = 0,
        written: Sequence[Write] = (),
    ) -> None:
        """Divide `items` by region, and repeat `act(route, positions)` for each part until it succeeds or cannot.

        An item is a key, and any bytes that are sent with it. A reverse scan passes `before`, and its one item goes to
        the region just below that key. `read_ts` is the timestamp that `act` reads at. `positions` selects some of the
        items. Unless `group_max` is 0, a part has at most that many. `written` has the keys that `act` writes, if they
        are not those of the items.
        """
        await self.deadlines.on_loop()
        backoff = self.deadlines.backoff()
        remaining = range(len(items)) if positions is None else positions
        passing: Scope | None = None  # open once the writes have waited for claims
        try:
            while remaining:
                parts = await self._locator.partition(items, remaining, deadline, backoff, before, group_max)
                outcomes = Round()
                if len(parts) == 1:
                    route, part = parts[0]
                    await outcomes.run(act, route, part)
                else:
                    await asyncio.gather(*(outcomes.run(act, route, part) for route, part in parts))

                if outcomes.failures:
                    # Indeterminate comes first, because any other error would tell the caller that nothing was written.
                    in_doubt = [error for error in outcomes.failures if isinstance(error, Indeterminate)]
                    raise (in_doubt or outcomes.failures)[0]

                remaining = outcomes.again
                if outcomes.causes:
                    self.stats["retries"] += len(outcomes.causes)
                    at_once = all(again.at_once for again in outcomes.causes)
                    locks = [again.cause for again in outcomes.causes if isinstance(again.cause, KeyLocked)]
                    if locks:
                        at_once = await self.resolver.clear(locks, deadline, read_ts)
                    claimed = [again.cause for again in outcomes.causes if isinstance(again.cause, Claimed)]
                    if claimed and passing is None:
                        writes = written or [items[position] for position in remaining]
                        passing = await self.resolver.wait_for_claims(claimed[0], writes, (), deadline)
                        if passing is not None:
                            continue
                    await self.deadlines.pause(backoff, deadline, outcomes.causes[0].cause, at_once=at_once)
        finally:
            if passing is not None:
                passing.close()

    async def at[T](
        self,
        key: bytes,
        act: _Act[T],
        deadline: float,
        *,
        before: bytes | None = None,
        read_ts: int = 0,
        written: Sequence[Write] = (),
    ) -> T:
        """Like `everywhere` for the region of one key. Return the result of `act(route)`."""
        results: list[T] = []

        async def once(route: Route, _: list[int]) -> None:
            results.append(await act(route))

        await self.everywhere([(key, None)], once, deadline, before=before, read_ts=read_ts, written=written)
        return results[0]

    async def read(
        self, replica: Replica | None, route: Route, commands: bytes, *, read_ts: int, deadline: float
    ) -> Reply:
        """Send a read to `replica` if one is given, and to the leader if that does not answer."""
        if replica is not None and not self.resolver.passing(read_ts):
            self.deadlines.check_open()
            self.stats["attempts"] += 1
            follower_reply = await self.followers.ask(replica, route, commands, read_ts, deadline, ANSWER_BYTES)
            if follower_reply is not None:
                self.stats["follower_reads"] += 1
                return follower_reply
        reply = await self.attempt(route, commands, write=False, read_ts=read_ts, deadline=deadline)
        if read_ts:
            self.followers.fixed(route.region.region_id, read_ts)
        return reply

    async def write_group(self, route: Route, writes: Sequence[Write], deadline: float) -> None:
        """Make one attempt to apply plain writes atomically in one region, above everything this client has seen."""
        seen_ts = self.seen_ts
        reply, packed = await self.attempt(route, pack_writes(writes), write=True, seen_ts=seen_ts, deadline=deadline)
        self.seen_ts = reply.commit_ts
        (result,) = results_of(packed, 1)
        if result != len(writes):
            raise Corruption(f"{len(writes)} writes were answered with {result!r}")

    # -- one attempt --------------------------------------------------------------------------------------------------
    def new_request(
        self,
        route: Route,
        store_id: int,
        commands: bytes,
        *,
        write: bool,
        read_ts: int = 0,
        seen_ts: int = 0,
        left_s: float,
        key_regions: Sequence[int] = (),
    ) -> RegionCommands:
        """Return the request for these commands. A read is at `read_ts`, and a write commits above `seen_ts`."""
        request = commands_to(route.region, store_id, commands, left_s)
        if write:
            request.write = True
        else:
            request.answer_bytes_max = ANSWER_BYTES
        if read_ts:
            request.read_ts = read_ts
            # The store need not ask a coordinator whether a timestamp that the client has seen is in the future.
            request.ts_reached = read_ts <= self._seen_ts
        elif seen_ts:
            request.seen_ts = seen_ts
            request.ts_reached = seen_ts <= self._seen_ts
        if key_regions:
            request.key_regions = tuple(key_regions)
        return request

    async def attempt(
        self,
        route: Route,
        commands: bytes,
        *,
        write: bool,
        read_ts: int = 0,
        seen_ts: int = 0,
        deadline: float,
        key_regions: Sequence[int] = (),
        more: bool = False,
        waits_s: float = 0.0,
        answer_bytes_max: int = 0,
        rank: int | None = None,
    ) -> Reply:
        """Send the commands once and return the reply. Raise Again if the attempt had no effect.

        kv.proto explains `key_regions`. `more` says that other requests follow, which should share the message.
        `waits_s` is the time for which the store may keep the request waiting on purpose. `answer_bytes_max` replaces
        ANSWER_BYTES unless it is 0. The `rank` of a write is by default that of its caller's priority, and 0 is none.
        """
        self.deadlines.check_open()

        # 1. Choose the store: the leader if it is known, and otherwise each voter in turn.
        region = route.region
        if route.leader is not None and (address := route.leader_address):
            store_id = route.leader.store_id
        elif candidates := route.candidates():
            tried = 0 if route.leader is not None else self._next_voter.get(region.region_id, 0)
            store_id, address = candidates[tried % len(candidates)]
        else:
            self.cache.invalidate(region.region_id)
            raise Again(Unavailable(f"no address is known for the stores of region {region.region_id}"))

        # 2. Build the request.
        left_s = self.deadlines.left(deadline)
        request = self.new_request(
            route,
            store_id,
            commands,
            write=write,
            read_ts=read_ts,
            seen_ts=seen_ts,
            left_s=left_s,
            key_regions=key_regions,
        )
        if answer_bytes_max:
            request.answer_bytes_max = answer_bytes_max
        if read_ts:
            request.passing = tuple(self.resolver.passing(read_ts))
        elif write:
            request.rank = current_rank(self.resolver) if rank is None else rank

        # 3. Send it, through the store's throttle if the store is behind. A request that waits on purpose bypasses
        # the throttle, because its delay says nothing about the store's load.
        throttle = self.throttles.get((address, write))
        if throttle is None and self.pool.stream(address).is_stalled(STALLED_S):
            throttle = self._slow_down(address, write=write)
        if throttle is None or waits_s:
            return await self._exchange(route, address, request, deadline, more=more, waits_s=waits_s)
        # Holding back a transaction that has locks or priority would only prolong the waits for it. A read that passes
        # locks may be the check of such a commit.
        may_finish_commit = request.passing or request.rank or (write and is_exempt(commands))
        if may_finish_commit:
            with throttle.overtaken(len(commands)):
                return await self._exchange(route, address, request, deadline, more=more)
        return await self._exchange_in_turn(throttle, route, address, request, deadline)

    def _slow_down(self, address: str, *, write: bool) -> Throttle:
        """Return the throttle for the reads or the writes of a store, after creating it if there is none."""
        if (address, write) not in self.throttles:
            self.throttles[address, write] = Throttle(address, write=write)
        return self.throttles[address, write]

    async def _exchange_in_turn(
        self, throttle: Throttle, route: Route, address: str, request: RegionCommands, deadline: float
    ) -> Reply:
        """Wait until the throttle of a store that is behind admits the request, and then `_exchange` it."""
        region, size = route.region, len(request.commands)
        had_s = deadline - self.deadlines.now()
        was_held = await throttle.enter(size, deadline)
        try:
            self.deadlines.check_open()
            # The region may have got another leader while the request was held.
            known = self.cache.find(region.start_key) if was_held else route
            if known is None or known.leader != route.leader:
                for other in route.addresses.values():  # the next leader must not get all held requests at once
                    self._slow_down(other, write=request.write)
                raise Again(Unavailable(f"the route of region {region.region_id} has changed"), at_once=True)
            request.deadline_ms = timeout_ms(self.deadlines.left(deadline))
            return await self._exchange(route, address, request, deadline, more=True, throttle=throttle)
        except Again as again:
            if isinstance(again.cause, Overloaded):
                throttle.ran_out(had_s)
            raise
        finally:
            if not throttle.is_needed and self.throttles.get((address, request.write)) is throttle:
                del self.throttles[address, request.write]
            throttle.leave(size)

    async def _exchange(
        self,
        route: Route,
        address: str,
        request: RegionCommands,
        deadline: float,
        *,
        more: bool,
        waits_s: float = 0.0,
        throttle: Throttle | None = None,
    ) -> Reply:
        """Send the request of `attempt` to the store at `address`, and learn from the outcome."""
        region = route.region
        store_id = request.store_id
        write = request.write
        size = len(request.commands)  # taken now, because a request that is sent in pieces loses its commands
        self.stats["attempts"] += 1

        # 1. Submit the request. After `doubt_s` of silence the other voters are asked whether they have a new leader,
        # and after `silence_s` a read gives this store up. A write has no such limit but its deadline.
        stream = self.pool.stream(address)
        sent_s = 0.0 if throttle is None else self.pool.clock.now()
        try:
            if write:
                doubt_s = WRITE_DOUBT_S + waits_s
                future = stream.submit(request, deadline=deadline, doubt_s=doubt_s, more=more, waits=waits_s > 0)
            else:
                silence_s = self._silence_s.get(region.region_id, SILENCE_S) + waits_s
                was_silent_before = region.region_id in self._silence_s
                doubt_s = READ_DOUBT_S + waits_s if was_silent_before else math.inf
                future = stream.submit(
                    request, deadline=deadline, silence_s=silence_s, doubt_s=doubt_s, more=more, waits=waits_s > 0
                )
        except Busy as error:
            raise Again(error) from None

        # 2. Wait for the reply.
        try:
            try:
                reply, results = await future
            except Overdue as overdue:
                if await self.succession.outlasts(overdue.reply, route, store_id):
                    self.cache.avoid_store(store_id)
                    cause = f"{address} is silent, and another store leads region {region.region_id} now"
                    may_have_arrived = stream.forget(request.request_id)
                    if may_have_arrived and write:
                        raise unanswered(f"a write was under way, but {cause}") from None
                    raise Again(Unavailable(cause), at_once=True) from None
                reply, results = await overdue.reply
        except asyncio.CancelledError:
            stream.forget(request.request_id)
            raise
        except StreamBroken as error:
            raise self._after_broken_stream(error, route, stream, request) from None
        except Silent as error:
            raise self._after_silence(error, route, address, request) from None

        # 3. Learn how far the store is behind. Other refusals come back at once, and so say nothing about that.
        if throttle is not None and (reply.waited_ms or not reply.error):
            beyond_fastest_s = self.pool.clock.now() - sent_s - stream.fastest_s
            throttle.answered(size, reply.waited_ms / 1000, beyond_fastest_s)
        elif reply.waited_ms >= BEHIND_MS:
            self._slow_down(address, write=True)

        # 4. Correct the route: from the refusal, or else because the store that has answered is the leader.
        if reply.error and (refusal := error_of(reply)):
            if reply.waited_ms and refusal.kind == kv_pb2.REGION_ERROR_BUSY:
                raise Again(overloaded(address))
            raise self._judge(route, refusal, write)
        if route.leader is None or route.leader.store_id != store_id:
            self.cache.set_leader(region.region_id, region.peer_on(store_id), address)
        if self._silence_s and not write:
            self._silence_s.pop(region.region_id, None)
        return reply, results

    def _after_broken_stream(
        self, error: StreamBroken, route: Route, stream: StoreStream, request: RegionCommands
    ) -> Exception:
        """Update the routes after the stream of a request has failed, and return the exception to raise."""
        self._try_elsewhere(route)
        is_unreachable = not stream.connected or stream.lost
        if is_unreachable:  # Its other regions would each cost a connection attempt too.
            self.succession.get_around(route, request.store_id)
            self.cache.avoid_store(request.store_id, but=route.region.region_id)
        if request.write and error.sent:
            return unanswered(f"the connection broke while a write was under way: {error}")
        return Again(Unavailable(str(error)))

    def _after_silence(self, error: Silent, route: Route, address: str, request: RegionCommands) -> Exception:
        """Update the routes after a store has not answered in time, and return the exception to raise."""
        region_id = route.region.region_id
        self._try_elsewhere(route)
        if error.store_hangs:
            self.cache.avoid_store(request.store_id, but=region_id)
        if not request.write:
            # The store may only be slow. Without a longer timeout, every further attempt could fail in the same way.
            self._silence_s[region_id] = 2 * self._silence_s.get(region_id, SILENCE_S)
            return Again(DeadlineExceeded(f"{address} did not answer a read"))
        if error.sent:
            return unanswered(f"{address} did not answer a write within the deadline")
        return DeadlineExceeded(f"{address}: a write could not be sent within the deadline")

    # -- correcting the routes ----------------------------------------------------------------------------------------
    def _judge(self, route: Route, error: kv_pb2.RegionError, write: bool) -> Exception:
        """Update the routes from a region error, and return the exception to raise."""
        if error.ambiguous:
            return AmbiguousTimestamp(error.message)
        if error.claimed:
            return Again(Claimed(error.message, hint="allow the call more time"))
        region_id = route.region.region_id
        verdict = judge(error.kind, error.message, write=write)
        if verdict.action is Action.FAIL:
            return verdict.error
        # The remaining actions all repeat the attempt, and differ in what they learn for the next one.
        if verdict.action is Action.LEADER:
            named = error.not_leader.leader
            if error.HasField("not_leader") and named.peer_id:
                leader = peer_from_pb(named)
                is_new_leader = route.leader is None or route.leader.peer_id != leader.peer_id
                self.cache.set_leader(region_id, leader, error.not_leader.address)
                known = self.cache.by_id(region_id)
                if known is not None and not known.addresses.get(leader.store_id):
                    self._doubt_route(known)  # A coordinator has the address that the store did not name.
                # If the store names the leader that was just tried, only a pause can change the answer.
                return Again(verdict.error, at_once=is_new_leader)
            self._try_elsewhere(route)
        elif verdict.action is Action.REGIONS and error.current_regions:
            self.cache.update_regions([region_from_pb(message) for message in error.current_regions])
            known = self.cache.by_id(region_id)
            if known is not None and known.region.epoch == route.region.epoch:
                self._doubt_route(route)  # The store is behind our cache.
                return Again(verdict.error)
            return Again(verdict.error, at_once=True)
        elif verdict.action in (Action.ROUTE, Action.REGIONS):
            self._doubt_route(route)
        return Again(verdict.error)

    def _doubt_route(self, route: Route) -> None:
        """Look up a refused route again. If no coordinator answers, the call goes to the route's next voter."""
        if self.cache.by_id(route.region.region_id) is not None:  # Concurrent refusals must count only once.
            self._try_elsewhere(route)
            self.cache.set_aside(route.region.region_id)

    def _try_elsewhere(self, route: Route) -> None:
        """Try the next voter of a region whose leader is unknown. After a full round, look up the route again."""
        region_id = route.region.region_id
        known = self.cache.by_id(region_id)
        if route.leader is not None and known is not None and known.leader != route.leader:
            return  # A concurrent call has given this leader up already, and one store must count only once.
        tried = self._next_voter.get(region_id, 0) + 1
        if tried >= max(READ_MISSES_BEFORE_ROUTE, len(route.candidates())):
            self._next_voter.pop(region_id, None)
            self.cache.set_aside(region_id)
            return
        self._next_voter[region_id] = tried
        self.cache.set_leader(region_id, None)
