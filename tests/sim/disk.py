"""The storage of a simulated node: the real log formats and recovery code, on a faulty disk.

A node has the Raft log in the engine's write-ahead log, and a state file that represents the engine's data. At each
start, the applied index and origin of that state are compared with the log (`recover_applied`).

The faults are power loss in every mode of CrashFiles, a crash at any operation (`crash_after`), failing writes and
syncs, syncs that falsely report success, and corrupted bytes. A node whose storage raises Corruption does not start.
"""

from collections.abc import Callable
from dataclasses import dataclass

from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster.raftcodec import OP_RESET, RECORD_MARK
from nokv.cluster.multiraft.raftlog import GroupLog, RaftLog
from nokv.cluster.multiraft.wire import CODEC
from nokv.cluster.raft import ConfState, Entry, HardState, RaftSnapshot, SnapshotMetadata
from nokv.engine.wal.log import Wal
from nokv.errors import Corruption
from tests.support.fakes.faults import FaultFiles
from tests.support.fakes.files import CrashFiles, CrashMode

GROUP = 1
HOME = "raft"
STATE = f"{HOME}/state"
WAL = f"{HOME}/wal"
SEGMENT_BYTES = 2048
CRASHES: tuple[CrashMode, ...] = ("process", "drop", "drop", "keep", "names", "torn", "random", "random")


class Violation(AssertionError):
    """An invariant does not hold. The message says which, and what was seen."""


@dataclass(slots=True)
class Stored:
    """The state that a restart would recover."""

    hard_state: HardState
    conf_state: ConfState
    snapshot: SnapshotMetadata
    first: int
    terms: list[int]

    def lacks(self, promised: Stored) -> bool:
        """Return True if this state has lost something that `promised` had."""
        mine, theirs = self.hard_state, promised.hard_state
        if mine.term < theirs.term or (mine.term == theirs.term and mine.vote != theirs.vote and theirs.vote):
            return True
        if self.first + len(self.terms) < promised.first + len(promised.terms):
            return True
        start = max(self.first, promised.first)
        return self.terms[start - self.first :] != promised.terms[start - promised.first :]


class NodeDisk:
    """A node's storage. After `open` has run recovery, the process reads `log` and writes with the methods below."""

    log: GroupLog

    def __init__(self, seed: int) -> None:
        self.disk = CrashFiles(seed=seed)
        self.disk.makedirs(HOME)
        self.files = FaultFiles(self.disk)
        self.lies = False
        """True if a sync has falsely reported success since the last loss of power."""
        self.log_first = False
        """A planted bug: write a snapshot to the log before publishing its state."""

    # -- what the process does -----------------------------------------------------------------------------------------
    def open(self, make_snapshot: Callable[[], RaftSnapshot] | None = None) -> None:
        self._wal = Wal(self.files, WAL, SEGMENT_BYTES, retainers=("raft",))
        self._raftlog = RaftLog.open(self._wal, rewrite_lag_segments=2)
        self.log = self._raftlog.group(GROUP)  # Corruption if it is damaged
        self._snapshot = RaftSnapshot(SnapshotMetadata())
        if self.files.exists(STATE):
            # The previous process may have died between the rename and the directory sync, and the log will rely on
            # this state.
            self.files.sync_dir(HOME)
            self._snapshot, installed = _decode_state(self.files.read_file(STATE))
            metadata = self._snapshot.metadata
            self.log.recover_applied(metadata.index, metadata.term, metadata.conf_state, from_snapshot=installed)
        self.log.snapshot_source = make_snapshot

    def stored_snapshot(self) -> RaftSnapshot:
        return self._snapshot

    def write(self, hard_state: HardState | None, entries: list[Entry], snapshot: RaftSnapshot | None) -> None:
        """Write to the log. Unless there is a snapshot, the write is not durable before `sync`."""
        if snapshot is not None and not self.log_first:
            self._publish(snapshot, installed=True)  # It must be durable before the log drops earlier entries.
        metadata = None if snapshot is None else snapshot.metadata
        if hard_state is not None or entries or metadata is not None:
            self._raftlog.save([(GROUP, hard_state, entries, metadata)], sync=snapshot is not None)
        if snapshot is not None and self.log_first:
            self._publish(snapshot, installed=True)

    def sync(self) -> None:
        self._raftlog.sync()

    def compact(self, snapshot: RaftSnapshot, keep: int) -> None:
        """Make a snapshot of the applied state durable, then drop the log except for `keep` entries before it."""
        self._publish(snapshot, installed=False)
        self.log.compact(max(snapshot.metadata.index - keep, 0), snapshot.metadata.conf_state)

    def _publish(self, snapshot: RaftSnapshot, *, installed: bool) -> None:
        file = self.files.create(f"{STATE}.new")
        file.write(_encode_state(snapshot, installed))
        file.sync()
        file.close()
        self.files.rename(f"{STATE}.new", STATE)
        self.files.sync_dir(HOME)
        self._snapshot = snapshot

    def stored(self) -> Stored:
        state, conf = self.log.initial_state()
        first, last = self.log.first_index(), self.log.last_index()
        terms = [self.log.term(index) for index in range(first, last + 1)]
        return Stored(
            HardState(state.term, state.vote, state.commit), conf, self.stored_snapshot().metadata, first, terms
        )

    # -- what happens to it --------------------------------------------------------------------------------------------
    def crash(self, mode: CrashMode, rng: Callable[[int], int]) -> None:
        """Simulate a crash. `mode` determines which unsynced data survives."""
        self.disk = self.disk.crash_clone(mode, seed=rng(1 << 30))
        self.files = FaultFiles(self.disk)
        if mode != "process":  # Otherwise the data of a false sync is still waiting for a power loss.
            self.lies = False

    def crash_after(self, operations: int) -> None:
        """Raise CrashPoint at the given number of disk operations from now."""
        self.disk.crash_at = self.disk.operation_count + operations

    def fail(self, kind: str, error: int) -> None:
        self.files.fail(kind, error=error)

    def lie(self, times: int) -> None:
        """Make the next `times` syncs report success without doing anything."""
        self.lies = True
        self.files.fail("sync", error="lie", times=times)

    def lie_about(self, kind: str) -> None:
        """Plant a bug: this operation always reports success without effect, and the checks are not told."""
        self.files.fail(kind, error="lie", times=None)

    def heal(self) -> None:
        self.files.heal()
        self.disk.crash_at = None

    def rot(self, rng: Callable[[int], int]) -> bool:
        """Corrupt durable bytes while the node is down. Return True if `open` refuses the result.

        Raise Violation if it opens and its contents have changed.
        """
        self.open()  # Only a later run's writes distinguish the last synced record from a torn tail.
        expected = self.stored()
        self._next_life(rng)
        path, end = self._durable_bytes(rng)
        self._overwrite(path, rng(end), end, rng)
        try:
            self.open()
        except Corruption:
            return True
        if self.stored() != expected:
            raise Violation(f"a changed byte of {path} went unnoticed: {self.stored()} instead of {expected}")
        self._next_life(rng)
        return False

    def _next_life(self, rng: Callable[[int], int]) -> None:
        self.disk.kill()
        self.crash("keep", rng)

    def _durable_bytes(self, rng: Callable[[int], int]) -> tuple[str, int]:
        """Return a file, and the number of its bytes that must survive any crash."""
        # The newest segment is empty. A recovery has read and sealed all earlier ones.
        paths = [f"{WAL}/{name}" for name in self.disk.listdir(WAL) if name.endswith(".wal")][:-1]
        if self.disk.exists(STATE):
            paths.append(STATE)
        path = paths[rng(len(paths))]
        return path, max(len(self.disk.read_file(path).rstrip(b"\0")), 1)

    def _overwrite(self, path: str, offset: int, end: int, rng: Callable[[int], int]) -> None:
        kind = rng(3)
        if kind == 0:
            data = bytes([self.disk.read_file(path)[offset] ^ (1 << rng(8))])
        else:
            size = min(1 + rng(512), end - offset)
            source = rng(max(end - size, 1))
            # Like a misdirected write.
            data = bytes(size) if kind == 1 else self.disk.read_file(path)[source : source + size]
        content = bytearray(self.disk.read_file(path))
        content[offset : offset + len(data)] = data
        self.disk.rot(path, bytes(content))


def _encode_state(snapshot: RaftSnapshot, installed: bool) -> bytes:
    _, mark = CODEC.encode_mark(OP_RESET, GROUP, snapshot.metadata)
    body = bytes([installed]) + len(mark).to_bytes(4, "little") + mark + snapshot.data
    return crc32c(body).to_bytes(4, "little") + body


def _decode_state(data: bytes) -> tuple[RaftSnapshot, bool]:
    if len(data) < 9 or int.from_bytes(data[:4], "little") != crc32c(data[4:]):
        raise Corruption("the state does not match its checksum", path=STATE, offset=0)
    end = 9 + int.from_bytes(data[5:9], "little")
    _, _, metadata, _, _ = CODEC.decode_record(RECORD_MARK, data[9:end])
    return RaftSnapshot(metadata, data[end:]), bool(data[4])
