"""The messages from this process to one other: a bounded queue, and the gRPC stream that drains it.

The stream connects when the first message is queued. If a write fails or times out, it backs off and retries the batch
a few times, then drops it and reports it as undelivered. Messages that arrive during a write are sent as one batch
afterwards. If the queue is full, the newest messages are dropped and counted, and Raft resends what it needs.

Everything runs on the event loop on which the stream was created.
"""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

from nokv._ext.cluster.protowire import encode_raft_batch
from nokv._ext.cluster.raftcodec import BATCH_ENTRIES_MAX, BATCH_MESSAGES_MAX
from nokv.cluster.multiraft.endpoint import FAILURES, Endpoint, reason_of
from nokv.cluster.multiraft.wire import CODEC, GroupMessage, encode_messages, message_bytes
from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.status import Connectivity, StatusCode
from nokv.rpc.latencies import PEER_ROUND_TRIPS

log = logging.getLogger("nokv.multiraft")

STEP = "/nokv.v1.RaftTransport/Step"
DIRECT_MESSAGES_MAX = 256
DIRECT_BYTES_MAX = 256 << 10
"""The limits for sending without queueing. Anything larger is split into batches and obeys flow control."""
SLOW_BYTES_PER_S = 256 << 10
"""A link that is slower than this is treated as broken."""
DOUBLINGS_MAX = 16
"""The backoff has reached its maximum long before this. The limit only keeps the number from growing forever."""
_REFUSED = f"{StatusCode.FAILED_PRECONDITION.name}: "
"""The beginning of a failure's reason if the other process has refused this one."""


class PeerStream:
    """The queue of messages for one process, and the stream that delivers them."""

    def __init__(
        self,
        endpoint: Endpoint,
        node_id: int,
        report_undelivered: Callable[[int, list[GroupMessage]], None],
        rng: Random,
        *,
        urgent: bool = False,
    ) -> None:
        """`rng` adds jitter to retries. `urgent` marks the second stream to a process, which does not log timeouts."""
        self._endpoint = endpoint
        self.node_id = node_id
        self.urgent = urgent
        self._report_undelivered = report_undelivered
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self.queue: deque[tuple[GroupMessage, int]] = deque()  # each message with its size
        self.queued_bytes = 0
        self.sending_bytes = 0  # the size of the batch that is being written or retried
        self.address: str | None = None
        self.channel: Channel | None = None
        self.call: Any = None  # the open Step call, or None until the next batch dials
        self.consecutive_failures = 0
        self.last_failure = ""
        self.logged_refusal = ""  # the refusal that was logged last
        self.silent = False  # True after logging that the process does not answer
        self.dropped = 0
        self.last_batch: list[GroupMessage] = []  # reported as undelivered if the other process ends the stream
        self.writing = False  # True while `_send` dials or writes, and so handles a failure of the stream itself
        self.wake = asyncio.Event()  # tells `_run` that messages are queued
        self.end_backoff = asyncio.Event()  # ends a backoff early
        self._endings: set[asyncio.Task[None]] = set()  # the running calls of `_note_stream_end`
        self._task = self._loop.create_task(self._run(), name=f"raft-transport-{node_id}")

    # -- queue --------------------------------------------------------------------------------------------------------
    def put(self, messages: list[GroupMessage]) -> bool:
        """Send or queue `messages`. Return True if they were sent at once, which needs an empty queue."""
        if self.call is not None and not (self.queue or self.sending_bytes) and self._send_now(messages):
            return True

        options, refused = self._endpoint.options, []
        for item in messages:
            _, message = item
            size = message_bytes(message)
            # An empty queue takes a message of any size, or a large one could never be sent.
            is_too_large = self.queue and self.queued_bytes + size > options.queue_bytes_max
            if is_too_large or len(self.queue) >= options.queue_messages_max:
                refused.append(item)
            else:
                self.queue.append((item, size))
                self.queued_bytes += size
        if refused:
            self.dropped += len(refused)
            self._endpoint.counters["dropped_messages"] += len(refused)
            # Report this later, so that the host is not called back in the middle of a cycle.
            self._loop.call_soon(self._report_undelivered, self.node_id, refused)
        self.wake.set()
        return False

    def _send_now(self, messages: list[GroupMessage]) -> bool:
        """Write a small batch to the open stream without waking the task. Return False if it must be queued."""
        if len(messages) > DIRECT_MESSAGES_MAX:
            return False
        try:
            payload = CODEC.encode_messages(messages, DIRECT_BYTES_MAX)
        except ValueError:
            return False  # The queued path cuts a large batch, and reports any other error.
        if not self.call.write_now(encode_raft_batch(self._endpoint.node_id, self.node_id, payload)):
            return False
        self._endpoint.counters["sends"] += 1
        self._sent(messages)
        return True

    def _sent(self, batch: list[GroupMessage]) -> None:
        """Record that a batch has been written, which ends a series of failures."""
        self._endpoint.counters["successes"] += 1
        self._endpoint.counters["sent_messages"] += len(batch)
        self.consecutive_failures = 0
        if self.silent:
            self.silent = False
            log.info("node %d at %s answers again", self.node_id, self.address)
        self.last_batch = batch

    def _take(self) -> list[GroupMessage]:
        """Remove the next batch from the queue: as many messages as the limits allow, but at least one."""
        batch: list[GroupMessage] = []
        size = entries = 0
        while self.queue and len(batch) < BATCH_MESSAGES_MAX:
            item, item_size = self.queue[0]
            _, message = item
            if batch and (
                size + item_size > self._endpoint.options.batch_bytes_max
                or entries + len(message.entries) > BATCH_ENTRIES_MAX
            ):
                break
            self.queue.popleft()
            self.queued_bytes -= item_size
            size += item_size
            entries += len(message.entries)
            batch.append(item)
        return batch

    def drop_all(self) -> list[GroupMessage]:
        """Empty the queue, and return its messages."""
        dropped = [item for item, _ in self.queue]
        self.queue.clear()
        self.queued_bytes = 0
        return dropped

    # -- stream -------------------------------------------------------------------------------------------------------
    async def _run(self) -> None:
        """Send the queued messages in batches, until `close` cancels this task."""
        while True:
            await self.wake.wait()
            self.wake.clear()
            while self.queue:
                batch = self._take()
                try:
                    payload = encode_messages(batch)
                except ValueError as error:
                    self._count_failure(f"cannot be encoded: {error}")
                    self._give_up(batch)
                    continue
                self.sending_bytes = len(payload)
                try:
                    await self._send(batch, payload)
                finally:
                    self.sending_bytes = 0

    async def _send(self, batch: list[GroupMessage], payload: bytes) -> None:
        """Write one batch, connecting first if necessary. After the last retry, drop it and the whole queue."""
        endpoint, options, counters = self._endpoint, self._endpoint.options, self._endpoint.counters
        message = encode_raft_batch(endpoint.node_id, self.node_id, payload)
        for attempt in range(options.retries_max + 1):
            if self.node_id in endpoint.blocked:
                counters["blocked_messages"] += len(batch)
                self._report_undelivered(self.node_id, batch)
                return
            if attempt:
                counters["retries"] += 1
            counters["sends"] += 1

            # A large batch gets more time, because the link may be slow.
            must_dial = self.call is None
            self.writing = True
            try:
                async with asyncio.timeout(options.send_timeout_s + len(payload) / SLOW_BYTES_PER_S):
                    if must_dial:
                        await self._dial()
                    await self.call.write(message)
            except FAILURES as error:
                if must_dial:
                    counters["dial_failures"] += 1
                self._count_failure(reason_of(error))
                # A failed channel would apply its own backoff. Using a new channel leaves the delay to `_back_off`.
                await self._close_channel()
                await self._back_off()
                continue
            finally:
                self.writing = False
            self._sent(batch)
            return

        counters["retry_exhausted"] += 1
        self._give_up(batch)

    async def _dial(self) -> None:
        """Open the Step call, on a new channel if there is none or the address has changed."""
        self._endpoint.counters["dials"] += 1
        address = self._endpoint.address_of(self.node_id)
        if address is None:
            raise OSError(f"no address for node {self.node_id}")
        if address != self.address or self.channel is None:
            await self._close_channel()
            self.address = address
            self.channel = self._endpoint.open_channel(address)
            self.channel.on_round_trip = PEER_ROUND_TRIPS.observe
        # A write to a stream that is not connected yet would succeed, so the connection is checked first.
        await self._connected(self.channel)
        call = self.call = self.channel.stream_unary(STEP)(metadata=self._endpoint.introduction())
        call.add_done_callback(lambda ended: self._on_stream_end(call))

    def _on_stream_end(self, call: Any) -> None:
        """Handle the peer ending the stream between writes, which probably lost the last batch."""
        if call is self.call and not self.writing and not self._endpoint.closed:
            self.call = None
            ending = self._loop.create_task(self._note_stream_end(call))
            self._endings.add(ending)
            ending.add_done_callback(self._endings.discard)

    async def _note_stream_end(self, call: Any) -> None:
        self._count_failure(f"{(await call.code()).name}: {await call.details()}")
        last, self.last_batch = self.last_batch, []
        self._report_undelivered(self.node_id, last)

    async def _connected(self, channel: Channel) -> None:
        """Wait until the channel is ready. Raises OSError if it cannot connect."""
        state = channel.get_state(try_to_connect=True)
        while state is not Connectivity.READY:
            if state in (Connectivity.TRANSIENT_FAILURE, Connectivity.SHUTDOWN):
                raise OSError(f"cannot connect to {self.address}")
            await channel.wait_for_state_change(state)
            state = channel.get_state(try_to_connect=True)

    def hang_up(self) -> None:
        """Close the stream. The next message opens a new one."""
        call, self.call = self.call, None  # Otherwise `_on_stream_end` would count this as a failure.
        if call is not None:
            call.cancel()

    async def _close_channel(self) -> None:
        self.hang_up()
        if self.channel is not None:
            channel, self.channel = self.channel, None
            await channel.close(None)

    async def _back_off(self) -> None:
        """Wait before the next attempt, twice as long after each consecutive failure."""
        options = self._endpoint.options
        doublings = min(self.consecutive_failures - 1, DOUBLINGS_MAX)
        delay = min(options.backoff_max_s, options.backoff_initial_s * (1 << max(doublings, 0)))
        delay *= 0.5 + self._rng.random() / 2  # The jitter keeps the processes from retrying in step.
        self.end_backoff.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay):
                await self.end_backoff.wait()

    def _count_failure(self, reason: str) -> None:
        """Record a failure. Log a refusal unless it was logged last, and a silence once it reaches the threshold."""
        self.consecutive_failures += 1
        self.last_failure = reason
        self._endpoint.counters["failures"] += 1
        self._endpoint.last_failure = f"node {self.node_id}: {reason}"
        if reason.startswith(_REFUSED):
            self._endpoint.on_refused(self.node_id)
        if reason.startswith(_REFUSED) and reason != self.logged_refusal:
            log.warning("node %d at %s refuses to talk to us: %s", self.node_id, self.address, reason[len(_REFUSED) :])
            self.logged_refusal = reason
        elif self.consecutive_failures == self._endpoint.options.watchdog_threshold and not self.urgent:
            self.silent = True
            log.warning("node %d at %s does not answer: %s", self.node_id, self.address, reason)

    def _give_up(self, batch: list[GroupMessage]) -> None:
        """Drop the batch and everything queued after it. Raft resends what it still needs."""
        dropped = batch + self.drop_all()
        self.dropped += len(dropped)
        self._endpoint.counters["dropped_messages"] += len(dropped)
        self._report_undelivered(self.node_id, dropped)

    async def close(self) -> None:
        for ending in self._endings:
            ending.cancel()
        await asyncio.gather(*self._endings, return_exceptions=True)
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        await self._close_channel()
