"""Sends the calls of a blocking client on the callers' own threads, which saves two thread switches for each.

This works like a group commit. A thread that finds its store's connection free sends its call together with those that
other threads have queued, and hands out the replies. One such batch is under way on a connection at a time. Reads and
writes have separate connections.

There are no retries here: a call that cannot be sent soon stays unsettled, and the event loop sends it. Any thread may
use this module, also in a signal handler, so no thread ever blocks on the lock of a connection.
"""

import asyncio
import contextlib
import os
import threading
import time
from collections import deque
from queue import Empty, SimpleQueue

from nokv._ext.cluster.calls import ALONE, Call, CallBatch, Request, may_share_deadline
from nokv._ext.cluster.protowire import RegionReply
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.loop_thread import LoopThread
from nokv.client.routing.attempt import error_of, unanswered
from nokv.client.routing.retry import judge
from nokv.client.routing.sender import ANSWER_BYTES, SILENCE_S
from nokv.client.routing.succession import WRITE_DOUBT_S
from nokv.client.transport import (
    BATCH_HEADERS,
    BATCH_PATH,
    CONNECT_TIMEOUT_S,
    HANGS_S,
    IDLE_S,
    LAST_READ,
    MESSAGE_BYTES_MAX,
)
from nokv.errors import Closed
from nokv.rpc.cluster import CLUSTER_KEY
from nokv.rpc.http2.blocking_stream import BlockingStream, StreamBroken
from nokv.rpc.http2.metadata import Metadata
from nokv.rpc.tls import split_address, tls_for

CALLS_BEFORE = 16
"""Number of calls before the first direct connection is opened. A program that makes only a few does not need one."""
COOLDOWN_S, COOLDOWN_S_MAX = 1.0, 60.0
"""The pause after a connection has failed. Each further failure doubles it."""
WAIT_S = 0.025
"""A call waits this long for another thread's batch, one of whose calls may be waiting for a lock."""
LOOK_S = 0.01
"""An overdue write alternates between asking who leads its region, and waiting this long for its answer."""
BATCH_BYTES_MAX = 1 << 20
"""No further call joins a batch of this size."""


class _Connection:
    """One direct connection, and the calls that wait for it. Only the thread that holds `lock` uses `stream`."""

    __slots__ = ("last_id", "lock", "queue", "stream", "used_s")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.queue: deque[Call] = deque()
        self.stream: BlockingStream | None = None
        self.last_id = 0
        self.used_s = 0.0  # when the last batch began

    def take(self, call: Call) -> bool:
        """Remove the call from the queue. Return False if another thread has taken it."""
        try:
            self.queue.remove(call)
        except ValueError:
            return False
        return True

    def hang_up(self) -> None:
        stream, self.stream = self.stream, None
        if stream is not None:
            stream.close()


class DirectCalls:
    """The direct connections of one client. `thread` runs its event loop."""

    def __init__(self, backend: ClusterBackend, thread: LoopThread) -> None:
        self.done = 0
        """The number of requests that were answered without an error."""
        self._backend = backend
        self._sender = backend.sender
        self._thread = thread
        self._pid = os.getpid()
        self._connections: dict[tuple[str, bool], _Connection] = {}  # by the address, and whether it is for writes
        self._early_calls = 0  # counts up to CALLS_BEFORE
        self._cooldown_s = COOLDOWN_S
        self._cooldown_until_s = 0.0
        self._closed = False

    def send(self, call: Call) -> None:
        """Make one attempt, which settles the call. If the call stays unsettled, nothing was sent."""
        connection = self._connections.get(call.queue_key)
        if connection is None:
            if self._early_calls < CALLS_BEFORE:
                self._early_calls += 1
                return
            connection = self._connections.setdefault(call.queue_key, _Connection())
        if not connection.lock.acquire(False):  # non-blocking; the keyword would cost time on every call
            self._wait(connection, call)
            return
        try:
            self._send_batch(connection, call)
        finally:
            self._leave(connection)

    def _wait(self, connection: _Connection, call: Call) -> None:
        """Queue the call until another thread has sent it, or the connection is free."""
        # The batch under way is slow already, so the event loop is the faster way.
        if time.monotonic() - connection.used_s > WAIT_S:
            return
        inbox: SimpleQueue[None] = SimpleQueue()
        call.waiter = inbox
        timeout_s = WAIT_S
        try:
            connection.queue.append(call)
            while not call.is_settled:
                # 1. If the connection is free and the call is still queued, this thread sends the next batch.
                if connection.lock.acquire(blocking=False):
                    try:
                        if connection.take(call):
                            self._send_batch(connection, call)
                            return
                    finally:
                        self._leave(connection)

                # 2. Otherwise wait to be woken, because the call is settled or the connection is free.
                try:
                    inbox.get(timeout=timeout_s)
                except Empty:
                    if connection.take(call):
                        return
                    timeout_s = 1.0  # the thread that has taken it answers by the deadline
        except BaseException:  # After an interrupt, no other thread should send the call.
            connection.take(call)
            raise

    def _leave(self, connection: _Connection) -> None:
        """Release the connection, and wake the first waiting thread so that it sends the next batch."""
        if self._closed:
            connection.hang_up()
        connection.lock.release()
        if connection.queue:
            with contextlib.suppress(IndexError):  # another thread has taken the calls meanwhile
                connection.queue[0].waiter.put(None)

    def _send_batch(self, connection: _Connection, own: Call) -> None:
        """Send `own` and other waiting calls in one message. Settle them all, unless `own` cannot be sent."""
        now = time.monotonic()
        stream = connection.stream
        sender = self._sender
        address, write = own.queue_key
        idle_s = now - connection.used_s
        connection.used_s = now

        # 1. Connect. A write on a dead connection would end in doubt, so a doubtful connection is replaced first.
        if stream is None or idle_s > IDLE_S or (write and not stream.is_usable()):
            connection.hang_up()
            stream = connection.stream = self._dial(address, own.deadline - now)
            now = time.monotonic()
        if stream is None or self._closed or own.deadline <= now:
            return

        # 2. Send the batch, and deliver replies until no request is waiting.
        calls = self._with_queued(connection, own, now) if connection.queue else [own]
        batch = CallBatch(calls, connection.last_id, now)
        connection.last_id = batch.last_id
        deadline, waiting = batch.deadline, batch.waiting
        try:
            stream.send(batch.message(now, sender.seen_ts if write else 0, ANSWER_BYTES), deadline)
            while waiting:
                until = time.monotonic() + (WRITE_DOUBT_S if write else SILENCE_S)
                try:
                    message = stream.receive(until if until < deadline else deadline)
                except TimeoutError:
                    if not write:
                        raise
                    message = self._receive_overdue(stream, list(waiting.values()), deadline)
                batch.take(message, sender, _refusal_of)
        except BaseException as error:
            # Even an interrupt ends the connection, because it may leave a partial message there. The other threads
            # of the batch must get a result in any case.
            connection.hang_up()
            try:
                # A store that was silent for this long probably hangs.
                if isinstance(error, TimeoutError) and time.monotonic() - now >= HANGS_S and not self._closed:
                    self._thread.run(self._avoid(own))
            finally:
                for number, request in waiting.items():
                    self._settle_unanswered(request, error, number)
                    request.wake_threads()
            # A failure of the connection is in the calls now. Anything else, such as Ctrl-C, is for the caller.
            if not isinstance(error, (OSError, StreamBroken)):
                raise
        self.done += batch.done

    def _with_queued(self, connection: _Connection, own: Call, now: float) -> list[Call]:
        """Return `own`, and the waiting calls that can share its deadline. These leave the queue."""
        calls = [own]
        size = own.size
        if threading.current_thread() is threading.main_thread():
            return calls  # a signal may interrupt this thread, which must not leave the writes of others in doubt
        for call in connection.queue.copy():
            fits = size < BATCH_BYTES_MAX and may_share_deadline(own.deadline, call.deadline, now)
            if fits and connection.take(call):
                calls.append(call)
                size += call.size
        return calls

    def _receive_overdue(self, stream: BlockingStream, requests: list[Request], deadline: float) -> bytes:
        """Go on waiting for a silent store. Raise TimeoutError at the deadline, or when it has lost these regions."""
        while (left_s := deadline - time.monotonic()) > 0 and not self._closed:
            replaced = self._thread.run(self._replaced(requests, left_s))
            with contextlib.suppress(TimeoutError):
                return stream.receive(time.monotonic() + LOOK_S)
            if replaced:
                break
        raise TimeoutError

    async def _replaced(self, requests: list[Request], left_s: float) -> bool:
        """Return True if other stores now lead the regions of all these requests."""
        ask = self._sender.succession.ask
        asked = {
            ask(request.route, request.route.leader.store_id)
            for request in requests
            if request.route.leader is not None
        }
        await asyncio.wait(asked, timeout=left_s)
        return all(task.done() and not task.cancelled() and task.result() for task in asked)

    def _settle_unanswered(self, request: Request, error: BaseException, number: int) -> None:
        """Settle the calls of request `number`, whose connection has failed before the reply."""
        if self._closed:
            for call in request.calls:
                call.fail(Closed("the client was closed during this call; a write may have happened"))
        elif _was_unread(error, number):
            for call in request.calls:
                call.settle(ALONE)
        elif isinstance(error, TimeoutError):
            request.fail(unanswered("the store did not answer a write within the deadline, or while it led the region"))
        else:
            request.fail(unanswered(f"the connection broke while a write was under way: {error}"))

    # -- connections --------------------------------------------------------------------------------------------------
    async def _avoid(self, call: Call) -> None:
        """Keep the other regions of a store that hangs from costing a timeout each."""
        assert call.route.leader is not None
        self._sender.cache.avoid_store(call.route.leader.store_id)

    def _dial(self, address: str, left_s: float) -> BlockingStream | None:
        """Open a stream to a store. Return None if that fails, or during the cooldown after a failure."""
        if self._closed or left_s <= 0 or time.monotonic() < self._cooldown_until_s:
            return None
        cluster, tls = self._backend.cluster.value, tls_for(address, self._backend.tls)
        try:
            stream = BlockingStream(
                split_address(address),
                BATCH_PATH,
                (*BATCH_HEADERS, (CLUSTER_KEY, cluster)) if cluster else BATCH_HEADERS,
                message_bytes_max=MESSAGE_BYTES_MAX,
                context=None if tls is None else tls.client_context,
                timeout_s=min(CONNECT_TIMEOUT_S, left_s),
            )
        except OSError, StreamBroken:  # the event loop's attempt reports the cause if it fails too
            self._cooldown_until_s = time.monotonic() + self._cooldown_s
            self._cooldown_s = min(2 * self._cooldown_s, COOLDOWN_S_MAX)
            return None
        self._cooldown_s = COOLDOWN_S
        return stream

    def close(self) -> None:
        """Close the connections, from any thread or a signal handler. A call in progress raises Closed."""
        self._closed = True
        if os.getpid() != self._pid:
            return  # the connections are the parent's
        for connection in list(self._connections.values()):
            if (stream := connection.stream) is not None:
                stream.hang_up()
            if connection.lock.acquire(blocking=False):  # otherwise the thread that holds the lock closes it
                self._leave(connection)


def _refusal_of(request: Request, reply: RegionReply) -> Exception | None:
    """Return the error of a reply, if it has one. The next attempt of each caller corrects the route."""
    refusal = error_of(reply)
    return None if refusal is None else judge(refusal.kind, refusal.message, write=request.write).error


def _was_unread(error: BaseException, number: int) -> bool:
    """Return True if the store has not read request `number`. A store that shuts down reports the last one it read."""
    if isinstance(error, StreamBroken) and error.unprocessed:
        return True
    trailers: Metadata = error.trailers if isinstance(error, StreamBroken) else ()
    last = dict(trailers).get(LAST_READ, "")
    return isinstance(last, str) and last.isdecimal() and number > int(last)
