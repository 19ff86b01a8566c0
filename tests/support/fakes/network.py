"""A deterministic simulated network and event loop, with one thread and virtual time.

`SimLoop` is a `multiraft.Scheduler` whose time advances only on request. Each endpoint of a `SimNetwork` is a
`multiraft.Network` with loss, duplication, delay, reordering, one-way blocks, partitions and dead nodes. Every message
passes through the real codec, so one that cannot be encoded fails here too, and nodes share no objects. The same seed
and calls give the same deliveries, which `trace_hash` can verify.
"""

import heapq
import itertools
import random
import zlib
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from nokv.cluster.multiraft.ports import MessageSink, SnapshotOffer, SnapshotPayload, SnapshotReceiver
from nokv.cluster.multiraft.wire import GroupMessage, decode_messages, encode_messages
from nokv.cluster.raft.types import Message
from nokv.errors import NoKVError
from tests.support.fakes.clock import FakeClock


class SimHandle:
    __slots__ = ("args", "callback", "cancelled")

    def __init__(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.callback = callback
        self.args = args
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class SimLoop:
    """Runs callbacks in order of virtual time, and advances `clock`. Equal times run in order of scheduling."""

    def __init__(self, clock: FakeClock | None = None) -> None:
        self.clock = clock if clock is not None else FakeClock()
        self._queue: list[tuple[int, int, SimHandle]] = []  # a heap of (due time in ns, order, handle)
        self._order = itertools.count()
        self.events = 0

    def call_soon(self, callback: Callable[..., Any], /, *args: Any) -> SimHandle:
        return self.call_later(0.0, callback, *args)

    def call_later(self, delay_s: float, callback: Callable[..., Any], /, *args: Any) -> SimHandle:
        handle = SimHandle(callback, args)
        when = self.clock.monotonic_ns() + max(0, round(delay_s * 1e9))
        heapq.heappush(self._queue, (when, next(self._order), handle))
        return handle

    def run_for(self, duration_s: float) -> None:
        """Run everything that is due within `duration_s` of virtual time."""
        end_ns = self.clock.monotonic_ns() + round(duration_s * 1e9)
        while self.step(until_ns=end_ns):
            pass
        self.clock.advance_ns(max(0, end_ns - self.clock.monotonic_ns()))

    def run_until(self, condition: Callable[[], bool], *, timeout_s: float = 60.0) -> None:
        """Run until `condition()` is true. Raises AssertionError after `timeout_s` of virtual time."""
        end_ns = self.clock.monotonic_ns() + round(timeout_s * 1e9)
        while not condition():
            if not self.step(until_ns=end_ns):
                raise AssertionError(f"still false after {timeout_s} s of virtual time")

    def step(self, *, until_ns: int | None = None) -> bool:
        """Advance to the next callback and run it. Return False if there is none, or if it is due after `until_ns`."""
        while self._queue:
            due_ns, _, handle = self._queue[0]
            if until_ns is not None and due_ns > until_ns:
                return False
            heapq.heappop(self._queue)
            if handle.cancelled:
                continue
            self.clock.advance_ns(max(0, due_ns - self.clock.monotonic_ns()))
            self.events += 1
            handle.callback(*handle.args)
            return True
        return False


class SimEndpoint:
    """The `multiraft.Network` of one simulated process."""

    def __init__(self, network: SimNetwork, node_id: int) -> None:
        self._network = network
        self.node_id = node_id
        self.sink: MessageSink | None = None
        self.receiver: SnapshotReceiver | None = None
        self.alive = True

    def attach(self, sink: MessageSink, receiver: SnapshotReceiver | None = None) -> None:
        self.sink = sink
        self.receiver = receiver

    def send(self, node_id: int, messages: list[GroupMessage]) -> bool:
        self._network.carry(self, node_id, messages)
        return False

    def send_snapshot(
        self,
        node_id: int,
        group_id: int,
        message: Message,
        payload: SnapshotPayload | None,
        done: Callable[[bool], None],
    ) -> None:
        self._network.carry_snapshot(self, node_id, (group_id, message), payload, done)


class _Snapshot(NamedTuple):
    """A snapshot on its way."""

    message: bytes  # encoded
    manifest: bytes
    total_bytes: int
    chunks: list[tuple[str, bytes]]  # each with the name of its file
    is_lost: bool  # the stream breaks after half of the chunks


class SimNetwork:
    """A simulated network.

    `loss` and `duplication` are probabilities per batch. Delays are uniform within `delay_s`.
    """

    def __init__(
        self,
        loop: SimLoop,
        *,
        seed: int = 0,
        loss: float = 0.0,
        duplication: float = 0.0,
        delay_s: tuple[float, float] = (0.0005, 0.002),
    ) -> None:
        self._loop = loop
        self._rng = random.Random(seed)
        self.seed = seed
        self.loss = loss
        self.duplication = duplication
        self.delay_s = delay_s
        self._endpoints: dict[int, SimEndpoint] = {}
        self._blocked: set[tuple[int, int]] = set()
        self.trace_hash = 0
        self.sent = 0
        self.delivered = 0
        self.lost = 0
        self.blocked = 0

    def endpoint(self, node_id: int) -> SimEndpoint:
        """Return a new endpoint for a process that has started or restarted. Any previous endpoint of it is dead."""
        old = self._endpoints.get(node_id)
        if old is not None:
            old.alive = False
        fresh = self._endpoints[node_id] = SimEndpoint(self, node_id)
        return fresh

    def kill(self, node_id: int) -> None:
        self._endpoints[node_id].alive = False

    # -- faults -------------------------------------------------------------------------------------------------------
    def block(self, sender: int, receiver: int) -> None:
        """Block messages in one direction, which creates an asymmetric partition."""
        self._blocked.add((sender, receiver))

    def unblock(self, sender: int, receiver: int) -> None:
        self._blocked.discard((sender, receiver))

    def partition(self, *sides: Iterable[int]) -> None:
        """Block all messages between the `sides`. A node that is on no side is isolated completely."""
        side_of = {node_id: number for number, side in enumerate(sides) for node_id in side}
        for a, b in itertools.permutations(self._endpoints, 2):
            if a not in side_of or side_of[a] != side_of.get(b):
                self._blocked.add((a, b))

    def heal(self) -> None:
        self._blocked.clear()

    # -- delivery ------------------------------------------------------------------------------------------------------
    def _delay(self) -> float:
        return self._rng.uniform(*self.delay_s)

    def _passes(self, sender: SimEndpoint, node_id: int) -> SimEndpoint | None:
        """Return the endpoint of a node, or None if a message from `sender` cannot reach it now."""
        target = self._endpoints.get(node_id)
        if target is None or not target.alive or not sender.alive or (sender.node_id, node_id) in self._blocked:
            return None
        return target

    def carry(self, sender: SimEndpoint, node_id: int, messages: list[GroupMessage]) -> None:
        """Deliver a batch after a delay, or lose or duplicate it. The sender is told only if the way is blocked."""
        payload = encode_messages(messages)
        self.sent += 1
        if self._passes(sender, node_id) is None:
            self.blocked += 1
            self._loop.call_later(self._delay(), self._report, sender, node_id, messages)
            return
        if self._rng.random() < self.loss:
            self.lost += 1
            return
        copies = 2 if self._rng.random() < self.duplication else 1
        for _ in range(copies):
            self._loop.call_later(self._delay(), self._deliver, sender, node_id, payload)

    def _deliver(self, sender: SimEndpoint, node_id: int, payload: bytes) -> None:
        target = self._passes(sender, node_id)
        if target is None or target.sink is None:
            self.blocked += 1
            return
        self.delivered += 1
        self._trace(sender.node_id, node_id, payload)
        target.sink.receive(sender.node_id, decode_messages(payload))

    def _report(self, sender: SimEndpoint, node_id: int, messages: list[GroupMessage]) -> None:
        """Tell a sender that its messages were not delivered."""
        if sender.alive and sender.sink is not None:
            sender.sink.undelivered(node_id, messages)

    def carry_snapshot(
        self,
        sender: SimEndpoint,
        node_id: int,
        message: GroupMessage,
        payload: SnapshotPayload | None,
        done: Callable[[bool], None],
    ) -> None:
        """Deliver a snapshot after a delay. `done` is then told whether the target has accepted all of it."""
        # Read the chunks now, while the sender is alive. A real stream would read them over time.
        chunks = [(name, bytes(data)) for name, data in payload.contents()] if payload is not None else []
        encoded = encode_messages([message])
        manifest, total = (payload.manifest, payload.total_bytes) if payload is not None else (b"", 0)
        if payload is not None:
            payload.close()
        snapshot = _Snapshot(encoded, manifest, total, chunks, is_lost=self._rng.random() < self.loss)
        self._loop.call_later(self._delay(), self._deliver_snapshot, sender, node_id, snapshot, done)

    def _deliver_snapshot(
        self, sender: SimEndpoint, node_id: int, snapshot: _Snapshot, done: Callable[[bool], None]
    ) -> None:
        target = self._passes(sender, node_id)
        accepted = target is not None and self._stage(target, sender.node_id, snapshot)
        if sender.alive:
            self._loop.call_later(self._delay(), done, accepted)

    def _stage(self, target: SimEndpoint, from_node: int, snapshot: _Snapshot) -> bool:
        """Hand the files of a snapshot to the target, and then its message. Return True if all of it has arrived."""
        if target.sink is None:
            return False
        ((group_id, message),) = decode_messages(snapshot.message)
        if target.receiver is not None:
            offer = SnapshotOffer(from_node, group_id, message, snapshot.manifest, snapshot.total_bytes)
            chunks = snapshot.chunks[: len(snapshot.chunks) // 2] if snapshot.is_lost else snapshot.chunks
            try:
                staging = target.receiver.begin(offer)
                for file, data in chunks:
                    staging.write(file, data)
                if snapshot.is_lost:
                    staging.abort()
                else:
                    staging.finish()
            except NoKVError:
                return False
        if snapshot.is_lost:
            return False
        self._trace(from_node, target.node_id, snapshot.message)
        target.sink.receive(from_node, [(group_id, message)])
        return True

    def _trace(self, sender: int, receiver: int, payload: bytes) -> None:
        """Add a delivery to `trace_hash`."""
        head = b"%d %d %d " % (self._loop.clock.monotonic_ns(), sender, receiver)
        self.trace_hash = zlib.crc32(payload, zlib.crc32(head, self.trace_hash))
