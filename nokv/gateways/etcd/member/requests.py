"""The requests that are waiting at one member: writes for their entry, and reads for their read index.

Pure: it does no IO. All writes of one event-loop iteration form one proposal, and all reads share one read index. Both
survive a leader change. A proposal that can no longer take effect (`commands.Proposal`) is made again, and a read index
is requested again.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from operator import itemgetter

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.calls import Reply
from nokv.gateways.etcd.core.commands import Command, Op, Proposal, encode
from nokv.rpc.http2.status import RpcError

TIMEOUT_S = 7.0
RETRY_S = 0.3
"""A proposal or a request for a read index that has had no effect for this long may have been lost."""
READING_NS = 20_000_000
"""How long reads may run in one event-loop iteration."""
ENTRY_BYTES = 1 << 20
ENTRY_COMMANDS_MAX = 1024
"""A proposal takes no further command once it has this many bytes or commands."""
WAITING_MAX = 50_000
WAITING_BYTES_MAX = 128 << 20
"""The limits on waiting requests. Further ones are refused with "too many requests"."""

_Write = tuple[Command, Reply, float]
"""A command, which is (operation, user, encoded request), with its reply and the time of its arrival."""
_arrival_s = itemgetter(2)  # of a _Write
_Read = tuple[Callable[[], bytes | None], Reply]
"""The arguments of `answer`."""


def answer(read: Callable[[], bytes | None], reply: Reply) -> None:
    """Run `read` and pass its result to `reply`. If it returns None, it will reply later by itself."""
    try:
        response = read()
    except RpcError as error:
        reply(error)
    else:
        if response is not None:
            reply(response)


@dataclass(slots=True)
class _Proposed:
    """The writes of one proposal that has not been applied yet."""

    sequence: int
    term: int
    writes: list[_Write]


class Writes:
    """The writes of this member's clients.

    A write waits in `queue` until it is proposed, and then in `_proposed` until it is applied or fails. `waiting`
    counts the writes in both. `session` identifies this run of the process in its proposals, which are numbered by a
    rising `sequence`."""

    def __init__(self, session: int) -> None:
        self.session = session
        self.queue: deque[_Write] = deque()
        self.waiting = 0
        self.failed = 0
        self._waiting_bytes = 0
        self._proposed: deque[_Proposed] = deque()
        self._sequence = 0
        self._proposed_s = 0.0  # the time of the last proposal

    def add(self, command: Command, reply: Reply, now_s: float) -> None:
        """Queue a write, or refuse it through `reply` if too many are waiting."""
        if self.waiting >= WAITING_MAX or self._waiting_bytes >= WAITING_BYTES_MAX:
            return reply(errors.TOO_MANY_REQUESTS())
        _, _, data = command
        self.queue.append((command, reply, now_s))
        self.waiting += 1
        self._waiting_bytes += len(data)

    def proposals(self, term: int, now_s: float) -> list[bytes]:
        """Return the entries to propose now. An overdue proposal is followed by an empty one, which reveals a loss."""
        made = []
        while self.queue or (self._proposed and now_s > self._proposed_s + RETRY_S):
            writes: list[_Write] = []
            size = 0
            while self.queue and size < ENTRY_BYTES and len(writes) < ENTRY_COMMANDS_MAX:
                (_, _, data), _, _ = self.queue[0]
                writes.append(self.queue.popleft())
                size += len(data)
            self._sequence += 1
            self._proposed_s = now_s
            if writes:
                self._proposed.append(_Proposed(self._sequence, term, writes))
            made.append(encode(Proposal(self.session, self._sequence, term, [command for command, _, _ in writes])))
        return made

    def applied(self, proposal: Proposal) -> list[Reply]:
        """Note that a proposal of this session took effect, and return its replies, or none if it had timed out."""
        self.void_before(proposal.term, proposal.sequence)
        if self._proposed and self._proposed[0].sequence == proposal.sequence:
            return self._release(self._proposed.popleft().writes)
        return []

    def void_before(self, term: int, sequence: int = 0) -> None:
        """Requeue the commands of all proposals before (`term`, `sequence`), which can no longer take effect."""
        again: list[_Write] = []
        while self._proposed and (self._proposed[0].term, self._proposed[0].sequence) < (term, sequence):
            again += self._proposed.popleft().writes
        for write in reversed(again):
            (op, _, _), _, _ = write
            if op is Op.EXPIRE:  # Only the current leader may decide which leases have expired.
                self._fail([write], errors.LEADER_CHANGED)
            else:
                self.queue.appendleft(write)

    def fail_proposed(self) -> None:
        """Fail all proposed writes, because a snapshot has skipped entries and their outcome is unknown."""
        while self._proposed:
            self._fail(self._proposed.popleft().writes, errors.TIMEOUT)

    def fail_older(self, arrived_s: float, error: Callable[[], RpcError]) -> None:
        """Fail the writes that arrived before `arrived_s`. A proposal fails as a whole, with its oldest write."""
        while self._proposed and _arrival_s(self._proposed[0].writes[0]) < arrived_s:
            self._fail(self._proposed.popleft().writes, error)
        while self.queue and _arrival_s(self.queue[0]) < arrived_s:
            self._fail([self.queue.popleft()], error)

    def _fail(self, writes: list[_Write], error: Callable[[], RpcError]) -> None:
        self.failed += len(writes)
        for reply in self._release(writes):
            reply(error())

    def _release(self, writes: list[_Write]) -> list[Reply]:
        """Stop counting these writes as waiting, and return their replies."""
        self.waiting -= len(writes)
        replies = []
        for (_, _, data), reply, _ in writes:
            self._waiting_bytes -= len(data)
            replies.append(reply)
        return replies


@dataclass(slots=True)
class _Round:
    """The reads that share one read index. `arrived_s` is the time at which that was first requested."""

    context: bytes  # the session and a rising number, so a later round has a higher context
    reads: deque[_Read]
    arrived_s: float
    index: int | None = None  # the read index, once the leader has confirmed it


class Reads:
    """The waiting linearizable reads, in rounds that each share one read index.

    No read joins a round after its index was first requested. A response is therefore valid for that round and all
    earlier ones, however late it arrives.
    """

    def __init__(self, session: int) -> None:
        self.queue: deque[_Read] = deque()  # the reads that have no round yet
        self._session = session.to_bytes(8)
        self._rounds: deque[_Round] = deque()
        self._count = 0  # the number of the newest round
        self.waiting = 0
        self._asked_s = 0.0  # the time of the last request for a read index

    def add(self, read: Callable[[], bytes | None], reply: Reply) -> None:
        """Queue a read, or refuse it through `reply` if too many are waiting."""
        if self.waiting >= WAITING_MAX:
            return reply(errors.TOO_MANY_REQUESTS())
        self.waiting += 1
        self.queue.append((read, reply))

    def question(self, now_s: float) -> bytes | None:
        """Return the context of the read index to request now, or None if no request is due."""
        if self.queue:
            self._count += 1
            self._rounds.append(_Round(self._session + self._count.to_bytes(8), self.queue, now_s))
            self.queue = deque()
        elif not self._rounds or self._rounds[-1].index is not None:
            return None  # No round is waiting for its index.
        elif now_s < self._asked_s + RETRY_S:
            return None  # The last request may still be answered.
        self._asked_s = now_s
        return self._rounds[-1].context

    def ask_again(self) -> None:
        """Make the next `question` repeat the unanswered request at once."""
        self._asked_s = -RETRY_S

    def confirm(self, context: bytes, index: int) -> None:
        """Give a read index to the round of this context, and to the earlier ones that still lack theirs."""
        if context.startswith(self._session):
            for round_ in self._rounds:
                if round_.context > context:
                    break
                if round_.index is None:
                    round_.index = index

    def run(self, applied_index: int, clock_ns: Callable[[], int]) -> bool:
        """Run the reads whose index is applied. Return False if it stopped early to let heartbeats run."""
        end_ns = clock_ns() + READING_NS
        while self._rounds and (index := self._rounds[0].index) is not None and index <= applied_index:
            reads = self._rounds[0].reads
            while reads:
                if clock_ns() > end_ns:
                    return False
                self.waiting -= 1
                answer(*reads.popleft())
            self._rounds.popleft()
        return True

    def fail_older(self, arrived_s: float, error: Callable[[], RpcError]) -> None:
        """Fail the reads of the rounds that began before `arrived_s`."""
        while self._rounds and self._rounds[0].arrived_s < arrived_s:
            for _, reply in self._rounds.popleft().reads:
                self.waiting -= 1
                reply(error())
