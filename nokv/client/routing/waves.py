"""Sends the calls of an event loop in waves: one message to a store for all its regions, and one at a time.

Calls that begin while a wave is under way gather for the next one. They would otherwise wait at the store, and each
message costs the cluster a round of consensus. Reads and writes have separate lanes. `calls.pyx` packs a wave.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from copy import copy
from typing import Any

from nokv._ext.cluster.calls import ALONE, CALLS_MAX, Call, CallKind, Request, requests_of
from nokv.client.routing.attempt import Again
from nokv.client.routing.sender import Sender
from nokv.client.routing.throttle import is_exempt
from nokv.client.wait_clock import WaitClock
from nokv.errors import NoKVError, Overloaded

__all__ = ["NOT_SENT", "Waves"]

WAIT_S = 0.01
"""A wave holds back the next one for at most this long, because one of its calls may be waiting for a lock."""
WAIT_S_MAX = 0.5
"""That time grows up to this limit while answers are slow or missing, which gives the store fewer requests.

A call that would lose half of its time in this way waits only for WAIT_S."""
SLOW_S = 0.05
"""An answer is slow if it takes this much longer than the network explains."""
NETWORK_S_MAX = 0.2
"""The fastest answer of a lane is taken for the delay of the network, up to this limit."""
THROTTLED_BYTES = 32 << 10
"""The size of a request to a store that is behind. It is small, because every client may have one under way."""
STEP_BYTES = 2048
"""A transaction step costs a store as much as a value of this size."""
LINGER_S = 0.005
"""Maximum time for which an unlocking step waits to join the next wave. It waits only if calls come this often."""
RIDE_S = 0.1
"""A call that is in no hurry waits this long for another call to its region."""
NOT_SENT: Any = object()
"""The result of a call that a blocking caller leaves to the event loop."""
_FOLLOWER_READ = CallKind.FOLLOWER_READ  # faster to look up


class _Lane:
    __slots__ = (
        "answered_s",
        "busy",
        "due",
        "fastest_s",
        "queue",
        "running",
        "sent_s",
        "silent_from_s",
        "timer",
        "under_way",
        "wait_s",
    )

    def __init__(self) -> None:
        self.queue: list[Call] = []
        self.under_way: set[asyncio.Task[None]] = set()  # the requests of the last wave
        self.running = 0  # the requests of all waves
        self.sent_s = 0.0
        self.answered_s = 0.0  # when the last request was answered
        self.silent_from_s = 0.0  # the same by the `WaitClock`
        self.busy = False  # the last call of a caller began less than LINGER_S after an answer
        self.due = False  # the next wave leaves at the end of this iteration
        self.timer: asyncio.TimerHandle | None = None
        self.fastest_s = NETWORK_S_MAX
        self.wait_s = WAIT_S

    def ended(self, began_s: float, clock: WaitClock) -> None:
        """Note the end of a request. `wait_s` rises step by step and falls at once, so a lock hardly changes it."""
        self.silent_from_s = now_s = clock.now()
        self.running, self.answered_s, took_s = self.running - 1, now_s + clock.paused_s, now_s - began_s
        if took_s < self.fastest_s:
            self.fastest_s = took_s
        queued_s = took_s - self.fastest_s
        self.wait_s = min(queued_s, 2 * self.wait_s, WAIT_S_MAX) if queued_s > SLOW_S else WAIT_S

    def is_too_late(self, until_s: float, latest_s: float) -> bool:
        """Return True if a wait longer than WAIT_S would end after `latest_s`. Without a timer it ends at `until_s`."""
        leaves_s = until_s if self.timer is None else self.timer.when()
        return leaves_s > max(latest_s, self.sent_s + WAIT_S)


class Waves:
    """The lanes of one client. Only `send` may be called off the event loop."""

    def __init__(self, sender: Sender) -> None:
        self.direct: Callable[[Call], Any] = lambda call: NOT_SENT
        """Sends a call on the thread of a blocking caller, and returns its result."""
        self._sender = sender
        self._deadlines = sender.deadlines
        self._clock = sender.pool.clock
        self._lanes: dict[tuple[str, bool], _Lane] = {}
        self._running: dict[asyncio.Task[None], Request] = {}
        self._riders: dict[int, list[Call]] = {}  # by region id
        self._ride_timer: asyncio.TimerHandle | None = None
        self._ride_s = RIDE_S

    async def send(self, call: Call) -> Any:
        """Make one attempt, and return the result of the call, ALONE or UNSURE."""
        if self._deadlines.loop_thread and self._deadlines.off_loop():
            result = NOT_SENT if call.kind is _FOLLOWER_READ else self.direct(call)
            if isinstance(result, Exception):
                raise result
            if result is not NOT_SENT:
                return result
            await self._deadlines.on_loop()
        try:
            return await self.submit(call)
        except asyncio.CancelledError:
            for task, request in list(self._running.items()):
                if request.calls[-1].waiter.done() and all(one.waiter.done() for one in request.calls):
                    task.cancel()  # no caller is left, so cancel the request at the store
                    del self._running[task]
            raise

    def submit(self, call: Call, *, unlocks: bool = False) -> asyncio.Future[Any]:
        """Add a call to the next wave, and return the future of its result. `unlocks` says that it releases locks."""
        waiter: asyncio.Future[Any] = asyncio.Future()
        call.waiter, lane = waiter, self._lanes.get(call.lane)
        if lane is None:
            lane = self._lanes[call.lane] = _Lane()
        lane.queue.append(call)
        if self._riders and call.kind is CallKind.STEP:
            for rider in self._riders.pop(call.route.region.region_id, ()):
                rider.deadline = call.deadline
                lane.queue.append(rider)
        if not lane.due:
            now = self._deadlines.now()
            if unlocks:  # a request that is under way may be waiting for these locks
                waits, until_s = lane.busy and not lane.running, now + LINGER_S
            else:
                lane.busy = now - lane.answered_s < LINGER_S
                waits, until_s = bool(lane.under_way), lane.sent_s + lane.wait_s
            if not waits or len(lane.queue) >= CALLS_MAX:
                self._flush_soon(lane)
            elif call.deadline - now < 2 * WAIT_S_MAX and lane.is_too_late(until_s, (now + call.deadline) / 2):
                if lane.timer is not None:
                    lane.timer.cancel()
                lane.timer = waiter.get_loop().call_at(lane.sent_s + WAIT_S, self._flush, lane)
            elif lane.timer is None:
                lane.timer = waiter.get_loop().call_at(until_s, self._flush, lane)
        return waiter

    def unlock_now(self) -> None:
        """Send the steps that release locks without waiting for a wave, because a caller has met such a lock."""
        for lane in self._lanes.values():
            lane.busy = False
            if lane.queue:
                self._flush_soon(lane)

    def ride(self, call: Call) -> asyncio.Future[Any]:
        """Like `submit`, but delay the step until another one goes to its region, or for at most RIDE_S."""
        loop = asyncio.get_running_loop()
        waiter = call.waiter = loop.create_future()
        self._riders.setdefault(call.route.region.region_id, []).append(call)
        if self._ride_timer is None:
            self._ride_timer = loop.call_later(self._ride_s, self._send_riders)
        return waiter

    def hurry(self) -> None:
        """Send all waiting calls at once from now on, because the client is closing."""
        self._ride_s = 0.0
        self._send_riders()
        self.unlock_now()

    def _send_riders(self) -> None:
        if self._ride_timer is not None:
            self._ride_timer.cancel()
        riders, self._riders, self._ride_timer = self._riders, {}, None
        deadline = self._deadlines.now() + self._deadlines.timeout_s
        for calls in riders.values():
            for call in calls:
                call.deadline = deadline
                lane = self._lanes.setdefault(call.lane, _Lane())
                lane.queue.append(call)
                self._flush_soon(lane)

    def _flush_soon(self, lane: _Lane) -> None:
        if not lane.due:
            lane.due = True
            asyncio.get_running_loop().call_soon(self._flush, lane)

    def _flush(self, lane: _Lane) -> None:
        if lane.timer is not None:
            lane.timer.cancel()
        calls = [call for call in lane.queue if not call.waiter.done()]
        lane.queue, lane.due, lane.timer = [], False, None
        if not calls:
            return
        loop, began_s = asyncio.get_running_loop(), self._clock.now()
        if lane.running > 1 and lane.answered_s < lane.sent_s and began_s - lane.silent_from_s > SLOW_S:
            lane.wait_s = min(2 * lane.wait_s, WAIT_S_MAX)
        lane.sent_s, lane.under_way = loop.time(), set()
        if calls[0].lane in self._sender.throttles:
            requests = [request for part in _throttled_parts(calls) for request in requests_of(part, lane.sent_s)]
        else:
            requests = requests_of(calls, lane.sent_s)
        for request in requests:
            task = loop.create_task(self._run(lane, request, began_s, more=len(requests) > 1))
            self._running[task] = request
            lane.under_way.add(task)

    async def _run(self, lane: _Lane, request: Request, began_s: float, *, more: bool) -> None:
        results: list[Any] = []
        lane.running += 1
        try:
            results = await self._attempt(request, more)
        except Again as again:
            results = self._after(request, again)
        except NoKVError as error:
            is_final = isinstance(error, Overloaded) and request.kind <= CallKind.WRITE
            results = [copy(error) for _ in request.calls] if is_final else request.failed(error)
        except Exception as error:  # a bug must not leave the callers waiting forever
            results = [error] * len(request.calls)
        finally:
            for at, call in enumerate(request.calls):
                if call.waiter.done():
                    continue
                if not results:
                    call.waiter.cancel()
                elif isinstance(results[at], Exception):
                    call.waiter.set_exception(results[at])
                else:
                    call.waiter.set_result(results[at])
            task = asyncio.current_task()
            assert task is not None
            self._running.pop(task, None)
            lane.under_way.discard(task)
            lane.ended(began_s, self._clock)
            if lane.queue and not lane.under_way:
                self._flush_soon(lane)  # after the callers that were just woken have added their next calls
            elif not self._running:
                self._clock.rest()

    async def _attempt(self, request: Request, more: bool) -> list[Any]:
        sender, route, deadline = self._sender, request.route, request.deadline
        if request.kind is _FOLLOWER_READ:
            replica = sender.followers.choose(route, 0)
            reply, packed = await sender.read(replica, route, request.commands(), read_ts=0, deadline=deadline)
        else:
            reply, packed = await sender.attempt(
                route,
                request.commands(),
                write=request.write,
                read_ts=sender.seen_ts if request.write else 0,
                deadline=deadline,
                key_regions=request.key_regions(),
                more=more,
            )
        if request.write:
            sender.seen_ts = reply.commit_ts
        return request.results(packed, reply.read_ts != 0)

    def _after(self, request: Request, again: Again) -> list[Any]:
        """Return the results after an attempt without effect. A caller without time for another learns the cause."""
        self._sender.stats["retries"] += 1
        now, plain = self._deadlines.now(), request.kind <= CallKind.WRITE
        return [
            self._deadlines.too_late(again.cause) if plain and call.deadline <= now else ALONE for call in request.calls
        ]


def _throttled_parts(calls: list[Call]) -> list[list[Call]]:
    """Divide a wave into small parts. The steps that finish transactions get their own, which is not held back."""
    exempt: list[Call] = []
    parts, room = [exempt], 0
    for call in calls:
        is_step = call.kind is CallKind.STEP
        if is_step and not call.key_regions and is_exempt(call.command[1]):
            exempt.append(call)
            continue
        if room <= 0:
            parts.append([])
            room = THROTTLED_BYTES
        parts[-1].append(call)
        room -= call.size + (STEP_BYTES if is_step else 0)
    return parts
