"""Applies committed entries in log order, in slices that let Raft and readers run in between.

An ordinary batch of entries is applied at once. But a range deletion or a lease expiry can change any number of keys.
Such an entry is paused after each slice, and later entries wait for it. Until it finishes, readers and watchers see the
state before it (`Directory.keyspace`). An entry that needs the disk is paused too, and that command runs on a thread.

A *slice* is a bounded amount of work, whose cost is counted in units of about one key.
"""

from collections import deque
from collections.abc import Callable

from nokv._ext.sst.residency import without_waiting
from nokv.cluster.raft.types import ConfState, Entry
from nokv.gateways.etcd.calls import Reply
from nokv.gateways.etcd.core.commands import Proposal, decode
from nokv.gateways.etcd.core.machine import Outcome
from nokv.gateways.etcd.core.steps import Steps, advance
from nokv.gateways.etcd.member.directory import Directory
from nokv.gateways.etcd.member.requests import Writes

WAITING_BYTES_MAX = 64 << 20
"""If more than this is waiting, the member applies entries without pausing, which slows down the leader."""


class Applier:
    """Applies entries in slices that cost about `slice_cost` (`core.steps`).

    `written(done)` is called whenever complete entries have been written, with the outcomes for this member's clients.
    """

    def __init__(
        self,
        directory: Directory,
        writes: Writes,
        slice_cost: int,
        written: Callable[[list[tuple[Reply, Outcome]]], None],
    ) -> None:
        self.waiting: deque[tuple[Entry, ConfState | None]] = deque()
        """The entries that have not been applied completely, each with the membership that it establishes."""
        self._waiting_bytes = 0
        self._directory = directory
        self._writes = writes
        self._slice_cost = slice_cost
        self._written = written
        self._paused: Steps[bool] | None = None  # the generator of the first waiting entry, if that has begun
        self._done: list[tuple[Reply, Outcome]] = []  # the outcomes for the next call of `written`

    @property
    def paused(self) -> bool:
        """True while an entry is applied only in part."""
        return self._paused is not None

    def add(self, entry: Entry, membership: ConfState | None) -> None:
        """Queue a committed entry. `membership` is the one that it establishes, or None for an ordinary entry."""
        self.waiting.append((entry, membership))
        self._waiting_bytes += len(entry.data)

    def run(self) -> None:
        """Apply one slice of the waiting entries."""
        self._run_slice()
        while self._waiting_bytes > WAITING_BYTES_MAX:
            self._run_slice()

    def run_beside(self) -> None:
        """Advance the paused entry by a slice, on a thread that may wait for the disk. It never finishes it."""
        assert self._paused is not None
        advance(self._paused, self._slice_cost)

    def _run_slice(self) -> None:
        """Apply entries until one has to pause or many rows have gathered, and write the rows."""
        directory, rows = self._directory, self._directory.machine.rows
        while self.waiting:
            # 1. Begin or continue the first entry. `without_waiting` makes a read that needs the disk raise instead,
            # and the machine then pauses and sets `needs_disk`. `finished` is None while the entry is incomplete.
            steps = self._paused or self._apply(*self.waiting[0])
            if not directory.machine.needs_disk:
                finished = without_waiting(advance, steps, self._slice_cost)
            else:  # The loop waits for the disk only if too many entries are waiting.
                finished = advance(steps, self._slice_cost) if self._waiting_bytes > WAITING_BYTES_MAX else None
            if finished is None:
                self._paused = steps
                directory.write_part()
                return

            # 2. The entry is complete.
            resumed = self._paused is not None
            self._paused = None
            entry, _ = self.waiting.popleft()
            self._waiting_bytes -= len(entry.data)
            # The last part of a paused entry is written at once, which makes the entry visible. Other entries are
            # written together, up to a bound on their rows. One key changes several rows, hence the factor.
            if resumed or len(rows.pending) > 4 * self._slice_cost:
                break

        # 3. Write the complete entries, and report their outcomes.
        directory.write()
        done, self._done = self._done, []
        self._written(done)

    def _apply(self, entry: Entry, membership: ConfState | None) -> Steps[bool]:
        """Apply one entry, and return True, because `advance` returns None only for work that has not finished."""
        machine, writes = self._directory.machine, self._writes
        machine.advance(entry.index, entry.term)
        if membership is not None:
            machine.applied.membership = membership
        elif entry.data:  # The first entry of a new leader is empty.
            proposal = decode(entry.data, Proposal)
            mine = proposal.session == writes.session
            outcomes = yield from machine.apply_in_steps(proposal, answers=mine)
            if mine and outcomes is not None:
                self._done += zip(writes.applied(proposal), outcomes, strict=False)
        return True
