"""Tracks the heartbeat rounds that confirm leadership for linearizable reads (Ongaro's thesis, section 6.4).

A read records the commit index when it arrives. Once a quorum has responded to a heartbeat sent after that, no other
leader can have committed a later entry before the read arrived. Reads that arrive before a round's heartbeats are sent
share that round. Round numbers are never reused within a term, so an old response cannot confirm a new read, even if
the caller reuses a context.
"""

from collections import deque
from collections.abc import Callable

from nokv.cluster.raft.types import Message


class _Round:
    """One broadcast of heartbeats, the members that have answered it, and each waiting read with its read index."""

    __slots__ = ("acks", "number", "reads")

    def __init__(self, number: int, own_id: int) -> None:
        self.number = number
        self.acks = {own_id: True}
        self.reads: list[tuple[Message, int]] = []


class ReadRounds:
    """The pending read rounds of one leader in one term."""

    __slots__ = ("_next_number", "_own_id", "_rounds", "open")

    ROUNDS_MAX = 1024
    """Maximum number of unconfirmed rounds.

    At the limit, the oldest round is discarded if it has no reads. Otherwise no new round starts, and a read that needs
    one is dropped and retried by its caller.
    """

    def __init__(self, own_id: int) -> None:
        self._own_id = own_id
        self._rounds: deque[_Round] = deque()
        self._next_number = 1
        self.open = False
        """True while the newest round's heartbeats have not been handed out, so that reads may still join it."""

    def __len__(self) -> int:
        return len(self._rounds)

    def begin(self) -> bytes | None:
        """Start a round and return the context for its heartbeats, or None if there are too many rounds."""
        rounds = self._rounds
        if len(rounds) >= self.ROUNDS_MAX:
            if rounds[0].reads:
                return None
            rounds.popleft()
        rounds.append(_Round(self._next_number, self._own_id))
        self._next_number += 1
        self.open = True
        return self.newest_context()

    @property
    def waiting(self) -> bool:
        """True if any round has a pending read."""
        return any(pending.reads for pending in self._rounds)

    def add(self, request: Message, commit: int) -> None:
        """Let a read join the newest round, which must be `open`. `commit` is its read index."""
        self._rounds[-1].reads.append((request, commit))

    def newest_context(self) -> bytes:
        """Return the context of the newest round. Periodic heartbeats repeat it, in case its own were lost."""
        return self._rounds[-1].number.to_bytes(8, "big") if self._rounds else b""

    def acknowledge(
        self, node_id: int, context: bytes, has_quorum: Callable[[dict[int, bool]], bool]
    ) -> list[tuple[Message, int]]:
        """Record a response. If it completes a quorum, return the reads of its round and of all earlier rounds."""
        number = int.from_bytes(context[:8], "big")
        for pending in self._rounds:
            if pending.number == number:
                pending.acks[node_id] = True
                return self._release(number) if has_quorum(pending.acks) else []
        return []

    def recheck(self, has_quorum: Callable[[dict[int, bool]], bool]) -> list[tuple[Message, int]]:
        """After a membership change, return the reads whose acknowledgements now form a quorum."""
        done = 0
        for pending in self._rounds:
            if has_quorum(pending.acks):
                done = pending.number
        return self._release(done) if done else []

    def _release(self, number: int) -> list[tuple[Message, int]]:
        """End the rounds up to `number`. Its heartbeats left after all their reads had arrived, so it confirms all."""
        reads: list[tuple[Message, int]] = []
        while self._rounds and self._rounds[0].number <= number:
            reads += self._rounds.popleft().reads
        if not self._rounds:
            self.open = False
        return reads
