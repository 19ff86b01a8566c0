"""`Sender` delivers commands to the regions that own their keys. It belongs to one event loop.

An attempt that surely changed nothing is repeated until the call's deadline: the region moved, another peer leads, a
queue was full, or there was no connection. A write whose outcome is unknown raises `Indeterminate`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeVar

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
from nokv.client.transport import Overdue, Reply, Silent, StorePool, StreamBroken
from nokv.errors import AmbiguousTimestamp, Busy, Corruption, DeadlineExceeded, Indeterminate, KeyLocked, Unavailable
from nokv.pb import kv_pb2
from nokv.rpc.regions import peer_from_pb, region_from_pb

__all__ = ["ANSWER_BYTES", "SILENCE_S", "LockResolver", "Sender"]

SILENCE_S = 1.0
"""A read is sent to another peer after its stream has been silent for this long."""
ANSWER_BYTES = 2 << 20
"""Maximum size of one answer. The client asks again for the rest."""
READ_MISSES_BEFORE_ROUTE = 2

_T = TypeVar("_T")
_Act = Callable[[Route], Awaitable[_T]]


class LockResolver(Protocol):
    """Deals with the transaction locks that requests run into."""

    def passing(self, read_ts: int) -> Sequence[int]:
        """Return the start timestamps of the transactions that a reader at `read_ts` need not wait for."""

    async def clear(self, errors: Sequence[KeyLocked], deadline: float, read_ts: int) -> bool:
        """Try to get these locks out of the way. Return True if the request should be repeated without a pause."""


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
        self.succession = Succession(pool, self.cache, self.group)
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
    ) -> None:
        """Divide `items` by region, and repeat `act(route, positions)` for each part until it succeeds or cannot.

        An item is a key, and any bytes that are sent with it. A reverse scan passes `before`, and its one item goes to
        the region just below that key. `read_ts` is the timestamp that `act` reads at.
        """
        await self.deadlines.on_loop()
        backoff = self.deadlines.backoff()
        left: Sequence[int] = range(len(items))
        while left:
            groups = await self._locator.partition(items, left, deadline, backoff, before)
            step = Round()
            if len(groups) == 1:
                await step.run(act, *groups[0])
            else:
                await asyncio.gather(*(step.run(act, route, part) for route, part in groups))
            if step.failures:
                raise next((error for error in step.failures if isinstance(error, Indeterminate)), step.failures[0])
            left = step.again
            if step.causes:
                self.stats["retries"] += len(step.causes)
                at_once = all(cause.at_once for cause in step.causes)
                if locks := [cause.cause for cause in step.causes if isinstance(cause.cause, KeyLocked)]:
                    at_once = await self.resolver.clear(locks, deadline, read_ts)
                await self.deadlines.pause(backoff, deadline, step.causes[0].cause, at_once=at_once)

    async def at(
        self, key: bytes, act: _Act[_T], deadline: float, *, before: bytes | None = None, read_ts: int = 0
    ) -> _T:
        """Like `everywhere` for the region of one key. Return the result of `act(route)`."""
        results: list[_T] = []

        async def once(route: Route, _: list[int]) -> None:
            results.append(await act(route))

        await self.everywhere([(key, None)], once, deadline, before=before, read_ts=read_ts)
        return results[0]

    async def read(
        self, replica: Replica | None, route: Route, commands: bytes, *, read_ts: int, deadline: float
    ) -> Reply:
        """Send a read to `replica` if one is given, and to the leader if that does not answer."""
        if replica is not None and not self.resolver.passing(read_ts):
            self.deadlines.check_open()
            self.stats["attempts"] += 1
            found = await self.followers.ask(replica, route, commands, read_ts, deadline, ANSWER_BYTES)
            if found is not None:
                self.stats["follower_reads"] += 1
                return found
        reply = await self.attempt(route, commands, write=False, read_ts=read_ts, deadline=deadline)
        if read_ts:
            self.followers.fixed(route.region.region_id, read_ts)
        return reply

    async def write_group(self, route: Route, writes: Sequence[Write], deadline: float) -> None:
        # Commit after everything that this client has seen, so that its snapshots do not change and its writes keep
        # their order.
        after = self.seen_ts
        answer, packed = await self.attempt(route, pack_writes(writes), write=True, read_ts=after, deadline=deadline)
        self.seen_ts = answer.commit_ts
        (result,) = results_of(packed, 1)
        if result != len(writes):
            raise Corruption(f"{len(writes)} writes were answered with {result!r}")

    # -- one attempt --------------------------------------------------------------------------------------------------
    def group(
        self,
        route: Route,
        store_id: int,
        commands: bytes,
        *,
        write: bool,
        read_ts: int,
        left_s: float,
        key_regions: Sequence[int] = (),
    ) -> RegionCommands:
        """Return the request that carries these commands."""
        group = commands_to(route.region, store_id, commands, left_s)
        if write:
            group.write = True
        else:
            group.answer_bytes_max = ANSWER_BYTES
        if read_ts:
            group.read_ts, group.ts_reached = read_ts, read_ts <= self._seen_ts
        if key_regions:
            group.key_regions = tuple(key_regions)
        return group

    async def attempt(
        self,
        route: Route,
        commands: bytes,
        *,
        write: bool,
        read_ts: int,
        deadline: float,
        key_regions: Sequence[int] = (),
        more: bool = False,
        waits_s: float = 0.0,
        answer_bytes_max: int = 0,
    ) -> Reply:
        """Send the commands once and return the reply. Raise Again if the attempt had no effect.

        kv.proto explains `key_regions`. `more` says that other requests follow, which should share the message.
        `waits_s` is the time for which the store may keep a read waiting on purpose. `answer_bytes_max` replaces
        ANSWER_BYTES unless it is 0.
        """
        self.deadlines.check_open()
        region = route.region
        if route.leader is not None and (address := route.leader_address):
            store_id = route.leader.store_id
        elif candidates := route.candidates():
            tried = 0 if route.leader is not None else self._next_voter.get(region.region_id, 0)
            store_id, address = candidates[tried % len(candidates)]
        else:
            self.cache.invalidate(region.region_id)
            raise Again(Unavailable(f"no address is known for the stores of region {region.region_id}"))
        left_s = self.deadlines.left(deadline)
        group = self.group(
            route, store_id, commands, write=write, read_ts=read_ts, left_s=left_s, key_regions=key_regions
        )
        if answer_bytes_max:
            group.answer_bytes_max = answer_bytes_max
        if read_ts and not write:
            group.passing = tuple(self.resolver.passing(read_ts))
        throttle = self.throttles.get((address, write))
        if throttle is None and self.pool.stream(address).is_stalled(STALLED_S):
            throttle = self._slow_down(address, write=write)
        if throttle is None or waits_s:
            return await self._exchange(route, address, group, deadline, more=more, waits_s=waits_s)
        if is_exempt(commands) if write else group.passing:  # such a read may be the check of a commit
            with throttle.overtaken(len(commands)):
                return await self._exchange(route, address, group, deadline, more=more)
        return await self._exchange_in_turn(throttle, route, address, group, deadline)

    def _slow_down(self, address: str, *, write: bool) -> Throttle:
        if (address, write) not in self.throttles:
            self.throttles[address, write] = Throttle(address, write=write)
        return self.throttles[address, write]

    async def _exchange_in_turn(
        self, throttle: Throttle, route: Route, address: str, group: RegionCommands, deadline: float
    ) -> Reply:
        """Like `_exchange`, for a store that is behind."""
        region, size = route.region, len(group.commands)
        was_held = await throttle.enter(size, deadline)
        try:
            self.deadlines.check_open()
            known = self.cache.find(region.start_key) if was_held else route
            if known is None or known.leader != route.leader:
                for other in route.addresses.values():  # the next leader must not get all held requests at once
                    self._slow_down(other, write=group.write)
                raise Again(Unavailable(f"the route of region {region.region_id} has changed"), at_once=True)
            group.deadline_ms = timeout_ms(self.deadlines.left(deadline))
            return await self._exchange(route, address, group, deadline, more=True, throttle=throttle)
        finally:
            if not throttle.is_needed and self.throttles.get((address, group.write)) is throttle:
                del self.throttles[address, group.write]
            throttle.leave(size)

    async def _exchange(
        self,
        route: Route,
        address: str,
        group: RegionCommands,
        deadline: float,
        *,
        more: bool,
        waits_s: float = 0.0,
        throttle: Throttle | None = None,
    ) -> Reply:
        """Send the request of `attempt` to the store at `address`, and learn from the outcome."""
        region, store_id, write, size = route.region, group.store_id, group.write, len(group.commands)
        self.stats["attempts"] += 1
        stream, sent_s = self.pool.stream(address), 0.0 if throttle is None else self.pool.clock.now()
        try:
            if write:
                future = stream.submit(group, deadline=deadline, doubt_s=WRITE_DOUBT_S, more=more)
            else:
                silence_s = self._silence_s.get(region.region_id, SILENCE_S) + waits_s
                doubt_s = READ_DOUBT_S + waits_s if region.region_id in self._silence_s else math.inf
                future = stream.submit(
                    group, deadline=deadline, silence_s=silence_s, doubt_s=doubt_s, more=more, waits=waits_s > 0
                )
        except Busy as error:
            raise Again(error) from None
        try:
            try:
                reply, results = await future
            except Overdue as overdue:
                if await self.succession.outlasts(overdue.reply, route, store_id):
                    self.cache.avoid_store(store_id)
                    cause = f"{address} is silent, and another store leads region {region.region_id} now"
                    if stream.forget(group.request_id) and write:
                        raise unanswered(f"a write was under way, but {cause}") from None
                    raise Again(Unavailable(cause), at_once=True) from None
                reply, results = await overdue.reply
        except asyncio.CancelledError:
            stream.forget(group.request_id)
            raise
        except StreamBroken as error:
            self._try_elsewhere(route)
            if not stream.connected or stream.lost:
                self.succession.get_around(route, store_id)
                self.cache.avoid_store(store_id, but=region.region_id)
            if write and error.sent:
                raise unanswered(f"the connection broke while a write was under way: {error}") from None
            raise Again(Unavailable(str(error))) from None
        except Silent as error:
            self._try_elsewhere(route)
            if error.store_hangs:
                self.cache.avoid_store(store_id, but=region.region_id)
            if not write:
                self._silence_s[region.region_id] = 2 * self._silence_s.get(region.region_id, SILENCE_S)
                raise Again(DeadlineExceeded(f"{address} did not answer a read")) from None
            if error.sent:
                raise unanswered(f"{address} did not answer a write within the deadline") from None
            raise DeadlineExceeded(f"{address}: a write could not be sent within the deadline") from None
        if not stream.cluster_v3 and not write:
            raise _without_v3(address)
        if throttle is not None and (reply.waited_ms or not reply.error):
            throttle.answered(size, reply.waited_ms / 1000, self.pool.clock.now() - sent_s - stream.fastest_s)
        elif reply.waited_ms >= BEHIND_MS:
            self._slow_down(address, write=True)
        if reply.error and (refusal := error_of(reply)):
            if reply.waited_ms and refusal.kind == kv_pb2.REGION_ERROR_BUSY:
                raise Again(overloaded(address))
            outcome = self._judge(route, refusal, write)
            raise outcome if stream.cluster_v3 or isinstance(outcome, Indeterminate) else _without_v3(address)
        if route.leader is None or route.leader.store_id != store_id:
            self.cache.set_leader(region.region_id, region.peer_on(store_id), address)
        if self._silence_s and not write:
            self._silence_s.pop(region.region_id, None)
        return reply, results

    def _judge(self, route: Route, error: kv_pb2.RegionError, write: bool) -> Exception:
        """Update the routes from a region error, and return the exception to raise."""
        if error.ambiguous:
            return AmbiguousTimestamp(error.message)
        region_id = route.region.region_id
        verdict = judge(error.kind, error.message, write=write)
        if verdict.action is Action.FAIL:
            return verdict.error
        if verdict.action is Action.LEADER:
            named = error.not_leader.leader
            if error.HasField("not_leader") and named.peer_id:
                leader = peer_from_pb(named)
                news = route.leader is None or route.leader.peer_id != leader.peer_id
                self.cache.set_leader(region_id, leader, error.not_leader.address)
                known = self.cache.by_id(region_id)
                if known is not None and not known.addresses.get(leader.store_id):
                    self._doubt_route(known)
                return Again(verdict.error, at_once=news)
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


def _without_v3(address: str) -> Again:
    """Refuse the answer of a store that may have misread the request. In a new cluster of 0.3.0, that soon ends."""
    hint = "stop the cluster and start it with this release, or use the client of the cluster's own release"
    return Again(Unavailable(f"the store at {address} runs an earlier release without cluster-v3", hint=hint))
