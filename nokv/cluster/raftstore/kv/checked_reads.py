"""Reads the newest values of keys while a quorum confirms the leader, instead of afterwards.

At the end of an event-loop iteration, the store asks for the confirmation (`nokv/_ext/cluster/checks.pyx`), and reads
at once. Nothing is applied in between, so a confirmation proves that the store led the regions at the instant that it
read. This needs keys that no write in flight touches. Every other read, and every read whose confirmation fails, takes
the queue of its region (replica/reads.py). One thread.

Writes in flight are known only in a store with a *gate*, the object through which its writes get their timestamps
(replica/timestamp_gate.py). A read that misses the page cache has its keys loaded, and then begins once more,
with a new confirmation.
"""

from collections.abc import Callable, Sequence
from typing import Protocol, cast

from nokv._ext.cluster.command import pack_results
from nokv._ext.cluster.mvcc import Lifetimes
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.raft.config import ReadMode
from nokv.cluster.raftstore.data.scans import ANSWER_BYTES_MAX
from nokv.cluster.raftstore.diagnostics import AdmissionKind, AdmissionOutcome, Diagnostics
from nokv.cluster.raftstore.key_loads import KeyLoad
from nokv.cluster.raftstore.locks.cleanup import CommitCleanup
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.replica.reads import NEVER_MS
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.request import ReadRequest
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.timestamps import physical_ms
from nokv.errors import KeyLocked

_READ, _ACCEPTED, _SAFE = AdmissionKind.READ, AdmissionOutcome.ACCEPTED, ReadMode.SAFE
LOAD_WAIT_S = 0.05
"""Maximum time for which a read waits here for the disk. It may carry the gets of other callers, which need no disk."""
OVERDUE_LOADS_MAX = 8
"""While this many loads take longer, misses go straight to the queues of their regions, which limit their number."""
PROBED_KEYS = 3
"""After a miss, this many keys of each request are tried before a check is sent for it."""


class CheckedRead(Protocol):
    """A read in two phases. A flush calls `ask` on all reads, sends their checks together, and then calls `read`."""

    def ask(self, reads: CheckedReads) -> None:
        """Choose the regions to read, and add their leadership checks."""

    def read(self, reads: CheckedReads) -> None:
        """Read the values. The checks have just been sent."""


class CheckedReads:
    """The reads of one store that have arrived in this iteration."""

    def __init__(
        self, host: MultiRaftHost, timestamps: HeardTimestamps, runtime: Runtime, cleanup: CommitCleanup
    ) -> None:
        self.is_cold = False
        """True from a miss until `will_miss` finds its keys in memory."""
        self._host = host
        self._timestamps = timestamps
        self._runtime = runtime
        self._cleanup = cleanup
        self._waiting: list[CheckedRead] = []
        # For each replica, the keys that writes in flight may touch, or None for all. It is valid during one flush.
        self._unsettled: dict[StorePeer, set[bytes] | None] = {}
        self._overdue_loads = 0

    def takes(self, peer: StorePeer) -> bool:
        """Return True if reads of this replica may bypass its queue. They may not while they are traced or sampled.

        Writes in flight are tracked only with a gate, and a leader with a read lease needs no check.
        """
        # The splitter sets `note` while it samples the keys of a busy region.
        observed = self._runtime.tracers or peer.requests.note is not None
        if observed or self._timestamps.gate is None:
            return False
        return peer.is_leader and peer.raw.state.config.read_mode is _SAFE

    def add(self, read: CheckedRead) -> None:
        """Run a read at the end of this event-loop iteration."""
        if not self._waiting:
            self._runtime.schedule(self._flush)
        self._waiting.append(read)

    def will_miss(self, peer: StorePeer, keys: Sequence[bytes]) -> bool:
        """Return True if the first keys need a load. In a cold store, this saves a check that would be dropped."""
        try:
            self.values((peer,), keys[:PROBED_KEYS], ANSWER_BYTES_MAX, may_load=True)
        except NotInMemory:
            return True
        self.is_cold = False
        return False

    def add_after_load(self, read: CheckedRead, peer: StorePeer, keys: Sequence[bytes], deadline_ns: int) -> None:
        """Add a read when its keys are in memory, or after LOAD_WAIT_S. `peer` is one of the replicas that it reads."""
        self.is_cold = True
        is_overdue = False

        def overdue() -> None:
            nonlocal is_overdue
            is_overdue = True
            self._overdue_loads += 1
            self.add(read)

        def loaded() -> None:
            if is_overdue:
                self._overdue_loads -= 1
            else:
                timer.cancel()
                self.add(read)

        timer, applier = self._runtime.call_later(LOAD_WAIT_S, overdue), peer.applier
        load = KeyLoad(applier.view, applier.locked_keys, keys, loaded, deadline_ns, bytes_max=ANSWER_BYTES_MAX)
        self._runtime.key_loads.add(load)

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, []
        for read in waiting:
            read.ask(self)
        self._unsettled.clear()
        self._host.send_checks()
        for read in waiting:
            read.read(self)

    def may_read(self, peer: StorePeer, keys: Sequence[bytes]) -> bool:
        """Return True if `peer` leads, and the newest values of its `keys` cannot depend on anything in flight."""
        if not peer.serves_own_term or self._timestamps.gate is None:  # Without a gate, writes are not tracked.
            return False
        if peer not in self._unsettled:
            self._unsettled[peer] = peer.requests.unsettled_keys()
        unsettled = self._unsettled[peer]
        return unsettled is not None and (not unsettled or unsettled.isdisjoint(keys))

    def values(
        self, peers: Sequence[StorePeer], keys: Sequence[bytes], bytes_max: int, *, may_load: bool
    ) -> list[bytes | KeyLocked | None]:
        """Return the newest values of the first keys, or nothing if they need the ordinary read.

        The keys belong to the regions of `peers`, all of which the reader of the first must be able to read. With
        `may_load`, this raises NotInMemory if the caller should use `add_after_load`.
        """
        # A value counts as expired only if it has by the time of every region that is read.
        oldest_ts = peers[0].applier.state.max_ts
        for peer in peers:
            if peer.applier.state.max_ts < oldest_ts:
                oldest_ts = peer.applier.state.max_ts
        lifetimes = Lifetimes(physical_ms(oldest_ts))
        reader = peers[0].applier.reader
        try:
            values = without_waiting(lambda: reader.get_many(keys, bytes_max=bytes_max, lifetimes=lifetimes))
        except Exception as error:
            if isinstance(error, NotInMemory) and may_load and self._overdue_loads < OVERDUE_LOADS_MAX:
                raise
            return []  # The caller falls back to the ordinary read, which goes to the disk or reports the failure.

        # `next_ms` is now the earliest expiry among the values that were read.
        if lifetimes.next_ms != NEVER_MS:
            newest_ts = max(max(peer.applier.state.max_ts, peer.requests.reads.newest_read_ts) for peer in peers)
            if lifetimes.next_ms <= max(self._timestamps.now_ms(), physical_ms(newest_ts)):
                # A value may have expired. It may be reported as absent only after an entry in the log has advanced the
                # region's time, or the next leader could show it again. The ordinary read proposes that entry.
                return []
        if self._cleanup.commits and not self._cleanup.commits.keys().isdisjoint(keys):
            self._take_from_locks(peers, keys, values)
        return values

    def _take_from_locks(
        self, peers: Sequence[StorePeer], keys: Sequence[bytes], values: list[bytes | KeyLocked | None]
    ) -> None:
        """Replace the locks among `values` whose transactions have committed with the values that they hold."""
        for position, locked in enumerate(values):
            if isinstance(locked, KeyLocked):
                _, record = cast("tuple[bytes, bytes]", locked.lock)
                if committed := self._cleanup.value_in(keys[position], record):
                    values[position], commit_ts = committed
                    for peer in peers:  # A write that depends on this value must commit above it.
                        peer.requests.writes.newest_ts = max(peer.requests.writes.newest_ts, commit_ts)


class RegionRead:
    """An admitted request for keys of one region. `otherwise()` admits it again, into the region's queue.

    `ask` runs first, then `read`, and `_checked` when the quorum has answered. Each of them may give the request up.
    """

    __slots__ = ("_diagnostics", "_has_left", "_keys", "_may_load", "_otherwise", "_peer", "_request", "_results")

    def __init__(
        self, peer: StorePeer, request: ReadRequest, diagnostics: Diagnostics, otherwise: Callable[[], None]
    ) -> None:
        self._diagnostics = diagnostics
        self._peer = peer
        self._request = request
        self._keys: Sequence[bytes] = request.reads  # type: ignore[assignment]  # They are all gets.
        self._otherwise = otherwise
        self._has_left = False  # True once the queue or another object has taken over the request
        self._results = b""  # the packed values; empty unless `read` has succeeded
        self._may_load = True  # False in the second attempt, which follows a load

    def ask(self, reads: CheckedReads) -> None:
        peer, request = self._peer, self._request
        if peer.requests.reads.closed:
            self._give_up()
        elif reads.is_cold and self._may_load and reads.will_miss(peer, self._keys):
            self._begin_again_after_load(reads)
        elif reads.may_read(peer, self._keys) and peer.region.epoch.version == request.range_version:
            is_asked = peer.host.check_leader(peer.region_id, self._checked)
            if not is_asked:
                self._give_up()
        else:
            self._give_up()

    def read(self, reads: CheckedReads) -> None:
        request, stream = self._request, self._request.stream
        if self._has_left or (stream is not None and stream.full):
            self._give_up()
            return
        keys, bytes_max = self._keys, min(request.answer_bytes_max, ANSWER_BYTES_MAX) or ANSWER_BYTES_MAX
        try:
            values = reads.values((self._peer,), keys, bytes_max, may_load=self._may_load)
        except NotInMemory:
            self._begin_again_after_load(reads)
            return
        if len(values) < len(keys):
            self._give_up()
            return
        self._results = pack_results(values)
        if stream is not None:
            stream.unsent_bytes += len(self._results)

    def _begin_again_after_load(self, reads: CheckedReads) -> None:
        """Pass the request to a new object, because a check that is under way proves nothing about a later instant."""
        again = RegionRead(self._peer, self._request, self._diagnostics, self._otherwise)
        again._may_load = False
        self._has_left = True
        reads.add_after_load(again, self._peer, self._keys, self._request.deadline_ns)

    def _checked(self, confirmed: bool) -> None:
        """Send the values that were read beside the check, if the check has succeeded and the read has too."""
        request, results = self._request, self._results
        if request.stream is not None:
            request.stream.unsent_bytes -= len(results)
        if not (confirmed and results):
            self._give_up()
            return
        request.reply(request, None, results, 0)
        self._peer.requests.reads_taken += len(request.reads)
        self._diagnostics.admit(_READ, _ACCEPTED, self._peer.region_id)

    def _give_up(self) -> None:
        """Leave the request to the region's queue, unless it has been passed on already."""
        if not self._has_left:
            self._has_left = True
            self._otherwise()
