"""Loads a meta-root's directory: the newest valid checkpoint, and the log entries after it.

`restore` is used by the server. `read_stopped` does the same without writing, for `nokv root audit` and `nokv root
verify`. Both raise Corruption if there is a gap between the checkpoint and the log.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from nokv.cluster.metaroot.checkpoints import CheckpointFiles, FoundCheckpoint
from nokv.cluster.metaroot.events import RootRecord
from nokv.cluster.metaroot.machine import RootMachine
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.multiraft.membership.decide import node_of
from nokv.cluster.multiraft.raftlog import GroupLog, RaftLog
from nokv.cluster.raft.confchange import decode_conf_change, next_conf_state
from nokv.cluster.raft.types import ConfState, Entry, EntryKind
from nokv.engine.directory.mode import read_mode
from nokv.engine.wal import LogPosition, ReadOnlyWal
from nokv.env.ports import Files
from nokv.errors import Corruption, Locked, ModeError, NotFound, PreconditionFailed

ROOT_GROUP_ID = 1
INITIAL_INDEX = 1
INITIAL_TERM = 1
EVERYTHING = 1 << 62  # a limit that is never reached


@dataclass(slots=True)
class Restored:
    """The result of `restore`. `found` is the loaded checkpoint, and `damage` has the errors of the skipped ones."""

    group: GroupLog
    found: FoundCheckpoint | None
    damage: list[Corruption]
    membership: ConfState


def restore(workdir: str, checkpoints: CheckpointFiles, raftlog: RaftLog, machine: RootMachine) -> Restored:
    """Load the newest valid checkpoint into `machine`, then apply the entries that are known to be committed.

    Raises NotFound for an empty directory, and Corruption if data is missing.
    """
    found, damage = checkpoints.load()
    group = raftlog.group(ROOT_GROUP_ID)
    if not raftlog.has_group(ROOT_GROUP_ID):
        if found is not None or damage:
            raise Corruption("there are checkpoints but no log", path=workdir)
        raise NotFound(f"{workdir} holds no rooted log")
    if found is not None:
        checkpoint = found.checkpoint
        group.recover_applied(checkpoint.index, checkpoint.term, checkpoint.membership, from_snapshot=found.installed)
        machine.restore(checkpoint)
    elif group.first_index() > INITIAL_INDEX + 1:
        raise Corruption(
            f"the log starts at {group.first_index()} and no good checkpoint leads up to it",
            path=workdir,
            hint="replace this meta-root by a copy of a healthy one",
        )
    else:
        start = group.first_index() - 1
        machine.applied_index, machine.applied_term = start, group.term(start)
    hard_state, membership = group.initial_state()
    membership = advance(group, machine, membership, max(hard_state.commit, machine.applied_index))
    group.set_conf_state(membership)
    return Restored(group, found, damage, membership)


def advance(group: GroupLog, machine: RootMachine, membership: ConfState, committed: int) -> ConfState:
    """Apply the log to `machine` up to and including index `committed`, and return the membership at that index."""
    first = max(machine.applied_index + 1, group.first_index())
    if first > committed:
        return membership
    for entry in group.entries(first, committed + 1, EVERYTHING):
        membership = _after(membership, entry)
        machine.apply_entry(entry.term, entry.index, entry.data if entry.kind is EntryKind.NORMAL else b"")
    return membership


def membership_at_end(group: GroupLog, machine: RootMachine, membership: ConfState) -> ConfState:
    """Return the membership that would result if every entry not yet applied were committed."""
    for entry in group.entries(machine.applied_index + 1, group.last_index() + 1, EVERYTHING):
        membership = _after(membership, entry)
    return membership


def _after(membership: ConfState, entry: Entry) -> ConfState:
    if entry.kind is EntryKind.NORMAL:
        return membership
    return next_conf_state(membership, decode_conf_change(entry.kind, entry.data).as_v2())


@dataclass(slots=True)
class StoppedRoot:
    """The contents of a stopped meta-root's directory.

    `undecided` counts the entries after the last one that is known to be committed. A quorum may or may not have them.
    """

    node_id: int
    members: tuple[int, ...]
    state: RootState
    records: list[RootRecord]
    undecided: int
    damage: list[Corruption]


class _DiscardingWal:
    """A WalPort over a read-only log. It discards the records that recovery would write."""

    def __init__(self, wal: ReadOnlyWal) -> None:
        self._wal = wal
        self.active_segment = 0

    def append(self, record_type: int, payload: bytes, /) -> LogPosition:
        return LogPosition(0, 0)

    def append_many(self, records: Sequence[tuple[int, bytes]], /) -> list[LogPosition]:
        return [LogPosition(0, 0)] * len(records)

    def sync(self) -> None: ...

    def retain(self, name: str, oldest_segment_needed: int | None, /) -> None: ...

    def replay(self, types: set[int], /) -> Iterator[tuple[LogPosition, int, bytes]]:
        return self._wal.replay(types)


def read_stopped(workdir: str, files: Files) -> StoppedRoot:
    """Read the committed state of a stopped meta-root, or of a coordinator with its own work directory.

    Raises Locked if the process is running, and Corruption if the directory is damaged.
    """
    if not files.exists(workdir) or not files.exists(f"{workdir}/wal"):
        raise NotFound(f"{workdir} holds no rooted log", hint="name the data directory of a stopped meta-root")
    record = read_mode(workdir, files)
    if record.role != "meta-root":
        raise ModeError(f"{workdir} does not belong to a meta-root", mode=record.mode)
    try:
        lock = files.lock(f"{workdir}/LOCK")
    except BlockingIOError:
        raise Locked(f"{workdir}: its meta-root is running", hint="ask it: --addr HOST:PORT") from None
    try:
        raftlog = RaftLog.open(_DiscardingWal(ReadOnlyWal(files, f"{workdir}/wal")), rewrite_lag_segments=EVERYTHING)
        machine = RootMachine()
        checkpoints = CheckpointFiles(f"{workdir}/root", files, create=False)
        restored = restore(workdir, checkpoints, raftlog, machine)
        group = restored.group
        hard_state, conf_state = group.initial_state()
        members = tuple(sorted(node_of(peer_id) for peer_id in conf_state.voters))
        last = group.last_index()
        # A sole voter is its own quorum, so everything that it wrote is committed.
        committed = last if members == (record.store_id,) else max(hard_state.commit, machine.applied_index)
        if committed > last:
            raise PreconditionFailed(f"{workdir}: entry {committed} was committed, the log ends at {last}")
        advance(group, machine, conf_state, committed)
        return StoppedRoot(
            record.store_id, members, machine.state, list(machine.records), last - committed, restored.damage
        )
    finally:
        lock.release()
