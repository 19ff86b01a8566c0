"""A read of the newest values in several regions that one store leads. It is atomic, and needs no timestamp.

The store reads all regions at one instant, and has its leadership of each confirmed, which proves that it led them at
that instant (checked_reads.py). A region in which one of the keys is being written contributes nothing, and neither
does a region that cannot answer for any other reason. The client reads those keys in the ordinary way.
docs/internals/transactions.md has the argument. One thread.

A *part* is the keys of one region. `CheckedReads` drives a read through these stages, the first two of them in one
event-loop iteration:

1. `ask` makes the parts, and adds their regions to the *shared check*, which confirms many leaderships at once.
2. `read` reads the values, just after that check has been sent.
3. Each part is *settled*: its values are kept if its leadership is confirmed, and dropped if not. A part that the
   shared check has not confirmed gets a second chance, a ReadIndex round of its region.
4. The answer is sent when the last part is settled.

If stage 1 or 2 needs the disk, another thread loads the keys, and a new object begins again at stage 1. This happens at
most once for a request.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

from nokv._ext.cluster.command import pack_results
from nokv._ext.sst.residency import NotInMemory
from nokv.cluster.raftstore.data.scans import ANSWER_BYTES_MAX
from nokv.cluster.raftstore.diagnostics import AdmissionKind, AdmissionOutcome, Diagnostics
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.kv.checked_reads import CheckedReads
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.request import KvRequest, ReadRequest, ReplyStream
from nokv.errors import NoKVError

if TYPE_CHECKING:
    from nokv._ext.cluster.command import PackedResult

NOT_READ = 0
"""The result for a key that the client must read again."""
_KNOWN = b"known"
"""A placeholder for `KvRequest.results`. A region does not read for a request whose results are not empty, and answers
it as soon as its leadership is confirmed (replica/reads.py)."""


class _Part:
    """The keys of one region, and their positions in the request."""

    __slots__ = ("checked", "keys", "peer", "positions", "term")

    def __init__(self, peer: StorePeer, keys: list[bytes], positions: list[int]) -> None:
        self.peer = peer
        self.keys = keys
        self.positions = positions
        self.term = peer.raw.state.term
        """The term in which the values are read. A confirmation in another term proves nothing about them."""
        self.checked = False
        """True if the shared check includes this region, and so will report a result for it."""


class SpanningRead:
    """One such read, from its arrival to its answer. Its values count as unsent bytes of `stream` meanwhile."""

    __slots__ = (
        "_diagnostics",
        "_has_left",
        "_key_regions",
        "_may_load",
        "_request",
        "_results",
        "_router",
        "_size",
        "_stream",
        "_unconfirmed",
    )

    def __init__(
        self,
        router: Router,
        diagnostics: Diagnostics,
        request: ReadRequest,
        stream: ReplyStream,
        key_regions: Sequence[int],
    ) -> None:
        """`key_regions` has the region of each key of the checked `request`."""
        self._router = router
        self._diagnostics = diagnostics
        self._request = request
        self._stream = stream
        self._key_regions = key_regions
        self._results: list[PackedResult] = [NOT_READ] * len(key_regions)
        self._unconfirmed: dict[_Part, None] = {}
        """The parts that are not settled yet, as an ordered set. `ask` fills it, and `_settle` empties it."""
        self._size = 0
        """The total size of the values that have been read."""
        self._may_load = True
        """True in the first attempt. In the second, a part that needs the disk is left to the client."""
        self._has_left = False
        """True once this first attempt has passed the request to the second. This object then does nothing more."""

    def ask(self, reads: CheckedReads) -> None:
        """Group the keys by region, and ask for a check in each region that can answer for all of its keys."""
        all_keys = cast("list[bytes]", self._request.reads)
        if self._stream.full or self._router.closed:
            return  # Without parts, `read` answers NOT_READ for every key.

        # If recent reads have needed the disk, try a few keys first, so that no check is sent needlessly.
        if reads.is_cold and self._may_load and all_keys:
            peer = self._router.find(self._key_regions[0])
            if peer is not None and peer.serves_own_term and reads.will_miss(peer, all_keys):
                self._begin_again_after_load(reads, peer, all_keys)
                return

        by_region: defaultdict[int, list[int]] = defaultdict(list)
        for position, region_id in enumerate(self._key_regions):
            by_region[region_id].append(position)
        find, key_at = self._router.find, all_keys.__getitem__
        for region_id, positions in by_region.items():
            peer, keys = find(region_id), list(map(key_at, positions))
            if peer is None or not reads.may_read(peer, keys):
                continue
            region = peer.region
            for key in keys:
                if key < region.start_key or (region.end_key and key >= region.end_key):
                    break  # The client's route is outdated, so this region contributes nothing.
            else:
                part = _Part(peer, keys, positions)
                self._unconfirmed[part] = None
                # The splitter sets `note` while it samples the keys in the region's queue. The part then skips the
                # shared check, so that its confirmation goes through that queue and its keys are counted.
                is_sampled = peer.requests.note is not None
                if not is_sampled:
                    part.checked = peer.host.check_leader(region_id, partial(self._checked, part))

    def read(self, reads: CheckedReads) -> None:
        """Read the values of all chosen regions now. The answer is sent when the last of them is settled."""
        if self._has_left:
            return
        parts = list(self._unconfirmed)
        if not parts or self._stream.full:
            self._unconfirmed.clear()
            self._answer()
            return

        # One read for all regions is cheapest. If that is impossible or finds no values, each region is tried alone.
        unread: list[_Part] = []
        try:
            is_read_together = False
            if _share_a_reader(parts):
                is_read_together = self._read(reads, parts)
            if not is_read_together:
                for part in parts:
                    is_read = self._read(reads, [part])
                    if not is_read:
                        unread.append(part)
        except NotInMemory:
            self._begin_again_after_load(reads, parts[0].peer, [key for part in parts for key in part.keys])
            return
        self._diagnostics.admit(AdmissionKind.READ, AdmissionOutcome.ACCEPTED, self._key_regions[0])
        self._stream.unsent_bytes += self._size

        # A part without values needs no confirmation. One that is not in the shared check asks its region at once.
        for part in unread:
            self._settle(part, confirmed=False)
        for part in parts:
            if not part.checked:
                self._checked(part, confirmed=False)

    def _begin_again_after_load(self, reads: CheckedReads, peer: StorePeer, keys: list[bytes]) -> None:
        """Pass the request to a new object, because all its values and checks must belong to the same instant."""
        again = SpanningRead(self._router, self._diagnostics, self._request, self._stream, self._key_regions)
        again._may_load = False
        self._has_left = True
        self._unconfirmed.clear()
        reads.add_after_load(again, peer, keys, self._request.deadline_ns)

    def _read(self, reads: CheckedReads, parts: list[_Part]) -> bool:
        """Read the first keys of these parts with one cursor, and return True if there were any."""
        if self._size >= ANSWER_BYTES_MAX:
            return False
        peers: list[StorePeer] = []
        keys: list[bytes] = []
        positions: list[int] = []
        for part in parts:
            peers.append(part.peer)
            keys += part.keys
            positions += part.positions
        values = reads.values(peers, keys, ANSWER_BYTES_MAX - self._size, may_load=self._may_load)
        for position, value in zip(positions, values, strict=False):
            self._results[position] = value
            if type(value) is bytes:
                self._size += len(value)
        return bool(values)

    def _checked(self, part: _Part, confirmed: bool) -> None:
        """Take the result of the shared check. Without its confirmation, the region's queue asks in the same term."""
        if part not in self._unconfirmed:
            return  # The part has been settled or given up since its check was sent.
        peer = part.peer
        if confirmed:
            peer.requests.reads_taken += len(part.keys)
        elif peer.is_leader and peer.term == part.term:
            is_queued = False
            if not self._router.closed:
                is_queued = self._queue_proof(part)
            if not is_queued:
                self._settle(part, confirmed=False)
            return
        self._settle(part, confirmed=confirmed)

    def _queue_proof(self, part: _Part) -> bool:
        """Have the leadership confirmed by a ReadIndex round of the region. Return False if it takes no requests."""

        def reply(_proof: KvRequest, error: NoKVError | None, _results: bytes, _commit_ts: int) -> None:
            self._settle(part, confirmed=error is None)

        # This request is the store's own, so it has neither a request id nor packed commands.
        proof = ReadRequest(0, b"", reply, self._request.deadline_ns, part.peer.region_id, reads=part.keys)
        proof.results = _KNOWN  # The values have been read already, so only the confirmation is wanted.
        try:
            part.peer.submit(proof)
        except NoKVError:
            return False  # The ordinary read of these keys reports it.
        return True

    def _settle(self, part: _Part, *, confirmed: bool) -> None:
        """Keep or drop the values of one region, and answer the request if it was the last."""
        if part not in self._unconfirmed:
            return
        del self._unconfirmed[part]
        if not confirmed:
            for position in part.positions:
                self._results[position] = NOT_READ
        if not self._unconfirmed:
            self._answer()

    def _answer(self) -> None:
        self._stream.unsent_bytes -= self._size
        self._request.reply(self._request, None, pack_results(self._results), 0)


def _share_a_reader(parts: list[_Part]) -> bool:
    """Return True if there are several parts, and their regions have no range records and the same promoted data."""
    promoted = parts[0].peer.applier.view.promoted.families
    for part in parts:
        view = part.peer.applier.view
        if view.ranges.records or view.promoted.families != promoted:
            return False
    return len(parts) > 1
