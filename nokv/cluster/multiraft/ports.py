"""The interfaces between the Ready loop, the network and the owners of groups. All are used on one thread.

`transport.RaftTransport` and the asyncio loop implement them in production. Tests use `SimNetwork` and `SimLoop` from
`tests.support.fakes.network`.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, BinaryIO, Protocol

from nokv._ext.cluster.cycle import Group
from nokv.cluster.multiraft.raftlog import SaveItem
from nokv.cluster.multiraft.wire import GroupMessage
from nokv.cluster.raft.errors import LogLost
from nokv.cluster.raft.types import Entry, Message, RaftSnapshot, ReadState, SoftState
from nokv.env.ports import Buffer

SNAPSHOT_CHUNK_BYTES_MAX = 1 << 20


class TimerHandle(Protocol):
    def cancel(self) -> None: ...


class Scheduler(Protocol):
    """Schedules the host's callbacks. An asyncio event loop and `tests.support.fakes.network.SimLoop` both qualify."""

    def call_soon(self, callback: Callable[..., Any], /, *args: Any) -> Any: ...
    def call_later(self, delay_s: float, callback: Callable[..., Any], /, *args: Any) -> TimerHandle: ...


@dataclass(slots=True)
class SnapshotPayload:
    """The files of one outgoing snapshot.

    `contents()` is called once per attempt, and yields (base name, data). A file may come in consecutive pieces.
    `manifest` is opaque to the transport. `close` is called once when the attempt ends, successfully or not.
    With `open(name)`, each piece is a whole file that the kernel may send from the disk. The transport then computes no
    checksum, so the receiver must verify the files against the manifest.
    """

    manifest: bytes = b""
    total_bytes: int = 0
    contents: Callable[[], Iterable[tuple[str, Buffer]]] = lambda: ()
    close: Callable[[], None] = lambda: None
    open: Callable[[str], BinaryIO] | None = None


@dataclass(slots=True)
class SnapshotOffer:
    """The header of an incoming snapshot."""

    from_node: int
    group_id: int
    message: Message
    manifest: bytes
    total_bytes: int


class SnapshotStaging(Protocol):
    """Temporary storage for an incoming snapshot. Its data stays invisible until the group installs it."""

    def write(self, file: str, data: Buffer, /) -> bool | None:
        """Append `data`, which is valid only during the call, to `file`. The caller has validated the base name.

        The calls may come from another thread, one at a time. Return True if a log on the same disk has been synced
        since the previous call. The transfer may then leave the disk to it for a while.
        """
        ...

    def verify(self, done: Callable[[BaseException | None], None], /) -> None:
        """Begin the work that grows with the data, off the loop. Call `done` on the loop, with the error if any."""
        ...

    def finish(self) -> None:
        """Complete the staging; the MsgSnap goes to the group next. Raise an exception to refuse the snapshot."""
        ...

    def abort(self) -> None:
        """Delete the staged data, because the stream has failed."""
        ...


class SnapshotReceiver(Protocol):
    def begin(self, offer: SnapshotOffer, /) -> SnapshotStaging:
        """Start receiving a snapshot. To refuse it, raise a NoKVError, whose text is returned to the sender."""
        ...


class MessageSink(Protocol):
    """The recipient of a Network's messages, normally the host."""

    def receive(self, from_node: int, messages: list[GroupMessage], /) -> None: ...
    def undelivered(self, node_id: int, messages: list[GroupMessage], /) -> None:
        """Report messages that were dropped by a full queue or a failed stream. Some may still have arrived."""
        ...


class Network(Protocol):
    """Best-effort message delivery. The methods never block or raise.

    There is no ordering between two calls, and a message is duplicated only in ways that Raft tolerates.
    """

    def send(self, node_id: int, messages: list[GroupMessage], /) -> bool:
        """Send `messages` to a process. The caller must not modify them afterwards.

        Return True if they were sent at once, and False if they wait for the event loop to run.
        """
        ...

    def send_snapshot(
        self,
        node_id: int,
        group_id: int,
        message: Message,
        payload: SnapshotPayload | None,
        done: Callable[[bool], None],
        /,
    ) -> None:
        """Stream a MsgSnap and its files. `done` is called once, later, with True if the receiver accepted it."""
        ...


@dataclass(slots=True, kw_only=True)
class CycleHooks:
    """Everything that a `ReadyLoop` asks of its host."""

    save: Callable[[list[SaveItem], bool], None]
    """Writes the items of a cycle, with a sync if the flag is set, and then calls the loop's `finish` or `fail`.
    Between the write and the sync it may call `apply_early`."""
    unrouted: Callable[[int, int, Message], Group | None]
    """Takes the sending process, the group id and a message for no running group. Returns the group if it now runs."""
    before_quiet_step: Callable[[Group, Message], None]
    """Prepares a quiet group for a message."""
    follow_activity: Callable[[Group], None]
    """Is told that the group may have gone quiet or woken up."""
    leader_changed: Callable[[Group, SoftState], None]
    """Is told that a Ready has a new leader or role."""
    start_fast_ticks: Callable[[], None]
    """Is told that a thrifty leader has become busy while no fast tick is scheduled."""
    log_lost: Callable[[Group, LogLost], None]
    """Must stop a group that has found entries missing from its log."""
    failed: Callable[[BaseException], None]
    """Is told the error that has stopped the loop."""


class GroupCallbacks:
    """The base class for the owner of a group. The methods run on the loop's thread and must not block for long.

    Any exception from `apply` stops the process, because the replicas would diverge if the entry succeeded elsewhere.
    """

    __slots__ = ()

    def apply(self, entries: list[Entry]) -> None:
        """Apply committed entries, which are durable and arrive in order.

        They include empty and configuration entries. For the latter, call `node.apply_conf_change`, and persist the
        resulting ConfState with the applied index.
        """
        raise NotImplementedError

    def apply_early(self, entries: list[Entry]) -> bool:
        """Either apply the entries now and return True, or return False to get them through `apply` as usual.

        A leader calls this while later entries, of this group or others, are saved and not yet synced.
        """
        return False

    def on_snapshot(self, snapshot: RaftSnapshot) -> bool:
        """Install `snapshot`, making its data and applied index durable. Return True if that is complete.

        Return False to finish in the background, and then call `host.snapshot_installed(group_id)`. Until then this
        group's Ready is held back while the other groups continue.
        """
        raise NotImplementedError

    def on_soft_state(self, state: SoftState) -> None:
        """Called when the leader or the role changes, before anything in the same cycle is saved."""

    def on_read_states(self, states: list[ReadState]) -> None:
        """Called with reads that are linearizable once their index has been applied."""

    def defers_read_index(self, message: Message) -> bool:
        """Return True to keep a follower's ReadIndex question from Raft. The owner passes it to `host.step` later."""
        return False

    def on_dropped(self, proposals: list[bytes]) -> None:
        """Called with proposals that no log accepted, so they are safe to retry.

        The causes are a missing leader, a leader transfer in progress, or too much uncommitted data.
        """

    def on_log_lost(self, error: LogLost) -> None:
        """Called if this member's log lacks entries that it acknowledged, or conflicts with the leader's.

        The host has already stopped the group. Raising an exception, as the default does, stops the process.
        """
        raise error

    def snapshot_payload(self, message: Message) -> SnapshotPayload | None:
        """Return the files to send with this MsgSnap, or None if `snapshot.data` is the whole snapshot."""
        return None
