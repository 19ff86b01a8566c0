"""Combines the calls of an event loop into batches: one message to a store for all its regions.

Each message with writes costs the cluster a round of consensus, however few calls it has. So, as in Nagle's algorithm,
a call is sent at once if nothing is under way to its store, and otherwise gathers with others until the last batch has
been answered. It would only have waited at the store. A timer bounds that wait, because a call of the last batch may be
blocked by a lock. Reads and writes have separate queues, so that reads do not wait for the syncs of writes.

A call gets one attempt in this way. `calls.pyx` packs a batch into requests, and `Sender` delivers them.
"""

import asyncio
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from nokv._ext.cluster.calls import ALONE, CALLS_MAX, Call, CallKind, Request, requests_of
from nokv.client.routing.attempt import Again
from nokv.client.routing.sender import Sender
from nokv.client.routing.throttle import is_exempt
from nokv.client.wait_clock import WaitClock
from nokv.errors import NoKVError, Overloaded

WAIT_S = 0.01
"""A batch holds back the next one for at most this long, because one of its calls may be waiting for a lock."""
WAIT_S_MAX = 0.5
"""That time grows up to this limit while answers are slow or missing, which gives the store fewer requests.

A call that would lose half of its time in this way waits only for WAIT_S."""
SLOW_S = 0.05
"""An answer is slow if it takes this much longer than the network explains."""
NETWORK_S_MAX = 0.2
"""The fastest answer of a queue is taken for the delay of the network, up to this limit."""
THROTTLED_BYTES = 32 << 10
"""The size of a request to a store that is behind. It is small, because every client may have one under way."""
STEP_BYTES = 2048
"""A transaction step costs a store as much as a value of this size."""
LINGER_S = 0.005
"""Maximum time for which an unlocking step waits to join the next batch. It waits only if calls come this often."""
PIGGYBACK_S = 0.1
"""A call that is in no hurry waits this long for another call to its region."""
_FOLLOWER_READ = CallKind.FOLLOWER_READ  # faster to look up


@dataclass(slots=True)
class _StoreQueue:
    """The reads, or the writes, that wait for the next batch to one store, and the timing of the earlier batches."""

    calls: list[Call] = field(default_factory=list)
    under_way: set[asyncio.Task[None]] = field(default_factory=set)  # the unanswered requests of the last batch
    running: int = 0  # the number of unanswered requests of all batches
    sent_s: float = 0.0  # when the last batch left, by the event loop's time
    answered_s: float = 0.0  # when the last request was answered, by the event loop's time
    silent_from_s: float = 0.0  # when the last request was answered, by the `WaitClock`
    busy: bool = False  # the program's last call came within LINGER_S of an answer, so another is likely soon
    due: bool = False  # the next batch leaves at the end of this iteration
    timer: asyncio.TimerHandle | None = None  # sends the next batch if no answer does that first
    fastest_s: float = field(default_factory=lambda: NETWORK_S_MAX)  # the shortest time that an answer has taken
    wait_s: float = field(default_factory=lambda: WAIT_S)  # the time for which a batch holds back the next one

    def ended(self, began_s: float, clock: WaitClock) -> None:
        """Note the end of a request. `wait_s` rises step by step and falls at once, so a lock hardly changes it."""
        self.running -= 1
        self.silent_from_s = now_s = clock.now()
        self.answered_s = now_s + clock.paused_s

        # An answer that took longer than the fastest one has spent the difference waiting at the store.
        took_s = now_s - began_s
        if took_s < self.fastest_s:
            self.fastest_s = took_s
        queued_s = took_s - self.fastest_s
        self.wait_s = min(queued_s, 2 * self.wait_s, WAIT_S_MAX) if queued_s > SLOW_S else WAIT_S

    def is_too_late(self, until_s: float, latest_s: float) -> bool:
        """Return True if a wait longer than WAIT_S would end after `latest_s`. Without a timer it ends at `until_s`."""
        leaves_s = until_s if self.timer is None else self.timer.when()
        return leaves_s > max(latest_s, self.sent_s + WAIT_S)


class Batcher:
    """Keeps the queues of one client, and decides when each is sent. Only `attempt` may begin off the event loop."""

    def __init__(self, sender: Sender) -> None:
        self.direct: Callable[[Call], None] | None = None
        """Makes the attempt on the thread of a blocking caller, or leaves the call unsettled if it cannot."""
        self._sender = sender
        self._deadlines = sender.deadlines
        self._clock = sender.pool.clock
        self._queues: dict[tuple[str, bool], _StoreQueue] = {}  # by `Call.queue_key`
        self._running: dict[asyncio.Task[None], Request] = {}
        self._piggybacked: dict[int, list[Call]] = {}  # by region id
        self._piggyback_timer: asyncio.TimerHandle | None = None
        self._piggyback_s = PIGGYBACK_S

    def check(self) -> None:
        """Assert that every waiting call will be sent, and the invariants of the sender.

        The cost does not depend on the number of calls, because the simulators call this after every step.
        """
        for queue in self._queues.values():
            assert queue.running >= 0
            assert queue.wait_s <= WAIT_S_MAX
            if queue.calls:
                assert queue.due or queue.timer is not None, "a queued call is never sent"
            else:
                assert queue.timer is None
        if self._piggybacked:
            assert self._piggyback_timer is not None, "a piggybacked step is never sent"
        self._sender.check()

    async def attempt(self, call: Call) -> bool:
        """Send the call once. Return True if `call.result` is its answer, and False if the caller must try again."""
        if self._deadlines.calls_begin_off_loop and self._deadlines.off_loop():
            if self.direct is not None and call.kind is not _FOLLOWER_READ:
                self.direct(call)
            if call.is_settled:
                if call.error is not None:
                    raise call.error
                return call.is_answered
            await self._deadlines.on_loop()
        try:
            await self.submit(call)
        except asyncio.CancelledError:
            for task, request in list(self._running.items()):
                # Looking at the last call first is only a shortcut.
                if request.calls[-1].waiter.done() and all(other.waiter.done() for other in request.calls):
                    task.cancel()  # no caller is left, so cancel the request at the store
                    del self._running[task]
            raise
        return call.is_answered

    async def send(self, call: Call) -> Any:
        """Attempt the steps of a transaction, and return their answer, ALONE or UNSURE, as `submit` does."""
        await self.attempt(call)
        return call.result

    def submit(self, call: Call, *, unlocks: bool = False) -> asyncio.Future[Any]:
        """Add a call to the next batch, and return the future of its result. `unlocks` says that it releases locks."""
        waiter: asyncio.Future[Any] = asyncio.Future()
        call.waiter = waiter
        queue = self._queues.get(call.queue_key)
        if queue is None:
            queue = self._queues[call.queue_key] = _StoreQueue()
        queue.calls.append(call)
        if self._piggybacked and call.kind is CallKind.STEP:
            for piggybacked in self._piggybacked.pop(call.route.region.region_id, ()):
                piggybacked.deadline = call.deadline
                queue.calls.append(piggybacked)
        if queue.due:
            return waiter

        # Decide whether the batch waits for more calls, and until when.
        now = self._deadlines.now()
        if unlocks:
            # A busy program's next call can share the message. But a request under way may be waiting for these locks.
            waits = queue.busy and not queue.running
            until_s = now + LINGER_S
        else:
            queue.busy = now - queue.answered_s < LINGER_S
            waits = bool(queue.under_way)
            until_s = queue.sent_s + queue.wait_s

        if not waits or len(queue.calls) >= CALLS_MAX:
            self._flush_soon(queue)
        elif call.deadline - now < 2 * WAIT_S_MAX and queue.is_too_late(until_s, (now + call.deadline) / 2):
            # The call would spend more than half of its remaining time here, so the batch gets the shortest wait.
            if queue.timer is not None:
                queue.timer.cancel()
            queue.timer = waiter.get_loop().call_at(queue.sent_s + WAIT_S, self._flush, queue)
        elif queue.timer is None:
            queue.timer = waiter.get_loop().call_at(until_s, self._flush, queue)
        return waiter

    def unlock_now(self) -> None:
        """Send the steps that release locks without waiting for a batch, because a caller has met such a lock."""
        for queue in self._queues.values():
            queue.busy = False
            if queue.calls:
                self._flush_soon(queue)

    def piggyback(self, call: Call) -> asyncio.Future[Any]:
        """Like `submit`, but delay the step until another one goes to its region, or for at most PIGGYBACK_S."""
        loop = asyncio.get_running_loop()
        waiter = call.waiter = loop.create_future()
        self._piggybacked.setdefault(call.route.region.region_id, []).append(call)
        if self._piggyback_timer is None:
            self._piggyback_timer = loop.call_later(self._piggyback_s, self._send_piggybacked)
        return waiter

    def hurry(self) -> None:
        """Send all waiting calls at once from now on, because the client is closing."""
        self._piggyback_s = 0.0
        self._send_piggybacked()
        self.unlock_now()

    def _send_piggybacked(self) -> None:
        """Send the steps that have waited without meeting another step for their region."""
        if self._piggyback_timer is not None:
            self._piggyback_timer.cancel()
        self._piggyback_timer = None
        piggybacked, self._piggybacked = self._piggybacked, {}
        deadline = self._deadlines.now() + self._deadlines.timeout_s
        for calls in piggybacked.values():
            for call in calls:
                call.deadline = deadline
                queue = self._queues.setdefault(call.queue_key, _StoreQueue())
                queue.calls.append(call)
                self._flush_soon(queue)

    def _flush_soon(self, queue: _StoreQueue) -> None:
        if not queue.due:
            queue.due = True
            asyncio.get_running_loop().call_soon(self._flush, queue)

    def _flush(self, queue: _StoreQueue) -> None:
        """Send the calls of a queue as one batch. Those that were cancelled meanwhile are left out."""
        if queue.timer is not None:
            queue.timer.cancel()
        calls = [call for call in queue.calls if not call.waiter.done()]
        queue.calls = []
        queue.due = False
        queue.timer = None
        if not calls:
            return
        loop = asyncio.get_running_loop()
        began_s = self._clock.now()
        # Requests pile up at a silent store. No answer tells `ended` that it is slow, so the wait grows here.
        if queue.running > 1 and queue.answered_s < queue.sent_s and began_s - queue.silent_from_s > SLOW_S:
            queue.wait_s = min(2 * queue.wait_s, WAIT_S_MAX)
        queue.sent_s = loop.time()
        queue.under_way = set()
        if calls[0].queue_key in self._sender.throttles:
            requests = [request for part in _throttled_parts(calls) for request in requests_of(part, queue.sent_s)]
        else:
            requests = requests_of(calls, queue.sent_s)
        for request in requests:
            task = loop.create_task(self._run(queue, request, began_s, more=len(requests) > 1))
            self._running[task] = request
            queue.under_way.add(task)
            task.add_done_callback(partial(self._release_unsent, queue, request))

    def _release_unsent(self, queue: _StoreQueue, request: Request, task: asyncio.Task[None]) -> None:
        """Let the callers go on alone if the task was cancelled before it began, which skips all of `_run`."""
        if not task.cancelled():
            return
        self._running.pop(task, None)
        queue.under_way.discard(task)
        for call in request.calls:
            if not call.waiter.done():
                call.settle(ALONE)
                call.waiter.set_result(call.result)

    async def _run(self, queue: _StoreQueue, request: Request, began_s: float, *, more: bool) -> None:
        """Send one request of a batch, and give each of its callers a result or an exception."""
        queue.running += 1
        try:
            await self._exchange(request, more)
        except Again as again:
            self._settle_without_effect(request, again)
        except NoKVError as error:
            # A caller that went on alone would only add to the overload. Steps do go on, to finish their commits.
            if isinstance(error, Overloaded) and _is_read_or_write(request):
                for call in request.calls:
                    call.fail(copy(error))
            else:
                request.fail(error)
        except Exception as error:  # a bug must not leave the callers waiting forever
            for call in request.calls:
                call.fail(error)
        finally:
            _wake_tasks(request)
            task = asyncio.current_task()
            assert task is not None
            self._running.pop(task, None)
            queue.under_way.discard(task)
            queue.ended(began_s, self._clock)
            if queue.calls and not queue.under_way:
                self._flush_soon(queue)  # after the callers that were just woken have added their next calls
            elif not self._running:
                self._clock.stop_if_idle()

    async def _exchange(self, request: Request, more: bool) -> None:
        """Send the request, and settle its calls with the reply."""
        sender, route, deadline = self._sender, request.route, request.deadline
        if request.kind is _FOLLOWER_READ:
            replica = sender.followers.choose(route, 0)
            reply, packed = await sender.read(replica, route, request.commands(), read_ts=0, deadline=deadline)
        else:
            reply, packed = await sender.attempt(
                route,
                request.commands(),
                write=request.write,
                seen_ts=sender.seen_ts if request.write else 0,
                deadline=deadline,
                key_regions=request.key_regions(),
                more=more,
                rank=0,  # The request has the calls of several callers.
            )
        if request.write:
            sender.seen_ts = reply.commit_ts
        request.answer(packed, reply.resume_ts != 0)

    def _settle_without_effect(self, request: Request, again: Again) -> None:
        """Let the callers try again. One that has no time for that learns the cause."""
        self._sender.stats["retries"] += 1
        now = self._deadlines.now()
        for call in request.calls:
            if _is_read_or_write(request) and call.deadline <= now:
                call.fail(self._deadlines.too_late(again.cause))
            else:
                call.settle(ALONE)


def _wake_tasks(request: Request) -> None:
    """Complete the futures of the callers that still wait."""
    for call in request.calls:
        waiter = call.waiter
        if waiter.done():
            continue
        if not call.is_settled:  # the task of the request was cancelled
            waiter.cancel()
        elif call.error is not None:
            waiter.set_exception(call.error)
        else:
            waiter.set_result(call.result)


def _is_read_or_write(request: Request) -> bool:
    """Return False for the steps of transactions, which come after WRITE in `CallKind`."""
    return request.kind <= CallKind.WRITE


def _throttled_parts(calls: list[Call]) -> list[list[Call]]:
    """Divide a batch into small parts. The steps that finish transactions get their own, which is not held back."""
    exempt: list[Call] = []
    parts = [exempt]
    room = 0  # the bytes that still fit into the last part
    for call in calls:
        is_step = call.kind is CallKind.STEP
        if is_step and not call.key_regions:
            _key, packed_step = call.command
            if is_exempt(packed_step):
                exempt.append(call)
                continue
        if room <= 0:
            parts.append([])
            room = THROTTLED_BYTES
        parts[-1].append(call)
        room -= call.size + (STEP_BYTES if is_step else 0)
    return parts
