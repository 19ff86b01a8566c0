"""Confirms the leaders of many groups with one message per pair of processes. Pure.

A linearizable read needs a quorum that was still in the leader's term after the read had arrived (thesis, section 6.4).
Raft learns that from a round of heartbeats in each group. Here a *check* lists (group, member, term) for all reads of a
cycle, and the other process returns the items whose member is in exactly that term. Neither side steps a state machine,
so a quiet group stays quiet.

A check is only a shortcut. If a member refuses or a process is silent, the read is handed back for Raft's own round.
Only processes that have answered an empty check, a *probe*, are asked, in the order of their answers. That picks the
nearest quorum. docs/formats/raft_message.md has the layout.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from nokv.errors import Corruption
from nokv.raft.quorum import Configuration
from nokv.raft.state import MemberState

__all__ = ["ANSWER", "QUESTION", "LeaderChecks", "answer_check", "decode_check"]

QUESTION, ANSWER = b"\x02", b"\x03"
"""The first byte of a check. A store heartbeat begins with 1."""
ITEMS_MAX = 2048
"""Maximum number of items in one check. Further reads go into another one."""
PROBE_TICKS = 20
"""The processes are ranked again after this many ticks, if there are reads."""
OVERDUE_TICKS = 2
"""A check is given up at its second tick, so that it has had at least one whole tick."""

_HEAD = struct.Struct("<cQ")
_ITEM = struct.Struct("<QQQ")
_PROBE = _HEAD.pack(QUESTION, 0)

Read = TypeVar("Read")


def decode_check(data: bytes) -> tuple[int, bytes]:
    """Return the number and the packed items of a question or an answer. Raises Corruption."""
    count, rest = divmod(len(data) - _HEAD.size, _ITEM.size)
    if rest or not 0 <= count <= ITEMS_MAX or data[:1] not in (QUESTION, ANSWER):
        raise Corruption(f"leadership check: {len(data)} bytes that begin with {data[:1]!r}")
    return _HEAD.unpack_from(data)[1], data[_HEAD.size :]


def answer_check(question: bytes, is_in_term: Callable[[int, int, int], bool]) -> bytes:
    """Return the answer that lists the items for which `is_in_term(group, member, term)` holds. Raises Corruption."""
    number, items = decode_check(question)
    kept = [item for item in _ITEM.iter_unpack(items) if is_in_term(*item)]
    if len(kept) * _ITEM.size != len(items):
        items = b"".join([_ITEM.pack(*item) for item in kept])
    return _HEAD.pack(ANSWER, number) + items


@dataclass(slots=True)
class _Plan:
    """The processes that complete a quorum of one group, and the item for each. Both are empty if there are too few."""

    membership: Configuration
    term: int
    processes: tuple[int, ...] = ()
    items: tuple[bytes, ...] = ()


@dataclass(slots=True)
class _Check(Generic[Read]):
    """The reads of one cycle that ask the same processes."""

    processes: tuple[int, ...]
    tick: int
    reads: list[Read] = field(default_factory=list)
    items: list[tuple[bytes, ...]] = field(default_factory=list)
    unanswered: dict[int, bytes] = field(default_factory=dict)
    """The packed items that were sent to each process that has not answered yet."""


class LeaderChecks(Generic[Read]):
    """The checks that one process asks. A `Read` is opaque, and is returned exactly once, as confirmed or not.

    `process_of(group_id, member_id)` returns the process that hosts a member, or None if it is unknown.
    """

    def __init__(self, process_of: Callable[[int, int], int | None]) -> None:
        self.has_questions = False
        self._process_of = process_of
        self._now = 0
        self._number = 0
        self._ranked: list[int] = []  # the processes that answer, the fastest first
        self._probed: set[int] = set()
        self._probes: list[int] = []  # the processes whose probe is not sent yet
        self._probes_answered = 0
        self._plans: dict[int, _Plan] = {}
        self._open: dict[tuple[int, ...], _Check[Read]] = {}
        self._unsent: list[_Check[Read]] = []
        self._sent: dict[int, _Check[Read]] = {}

    def add(self, group_id: int, leader: MemberState, read: Read) -> bool:
        """Add a read to the next check. Return False if it needs Raft's own round."""
        plan = self._plans.get(group_id)
        if plan is None or plan.term != leader.term or plan.membership is not leader.membership:
            plan = self._plans[group_id] = self._plan(group_id, leader)
        if not plan.processes:
            return False
        check = self._open.get(plan.processes)
        if check is None or len(check.reads) == ITEMS_MAX:
            check = self._open[plan.processes] = _Check(plan.processes, self._now)
            self._unsent.append(check)
            self.has_questions = True
        check.reads.append(read)
        check.items.append(plan.items)
        return True

    def _plan(self, group_id: int, leader: MemberState) -> _Plan:
        membership, term = leader.membership, leader.term
        if membership.is_joint or leader.id not in membership.incoming:
            return _Plan(membership, term)
        members = {self._process_of(group_id, voter): voter for voter in sorted(membership.incoming - {leader.id})}
        for process in members:
            if process is not None and process not in self._probed:
                self._probed.add(process)
                self._probes.append(process)
                self.has_questions = True
        needed = len(membership.incoming) // 2
        asked = sorted([process for process in self._ranked if process in members][:needed])
        if len(asked) < needed:
            return _Plan(membership, term)
        return _Plan(membership, term, tuple(asked), tuple(_ITEM.pack(group_id, members[one], term) for one in asked))

    def take_questions(self) -> list[tuple[int, bytes]]:
        """Return (process, question) for everything that must be sent now. Later reads go into new checks."""
        questions = [(process, _PROBE) for process in self._probes]
        for check in self._unsent:
            self._number += 1
            self._sent[self._number] = check
            for process, column in zip(check.processes, zip(*check.items, strict=True), strict=True):
                items = check.unanswered[process] = b"".join(column)
                questions.append((process, _HEAD.pack(QUESTION, self._number) + items))
        self.has_questions, self._probes, self._unsent, self._open = False, [], [], {}
        return questions

    def answered(self, process: int, answer: bytes) -> tuple[list[Read], list[Read]]:
        """Handle an answer, and return the reads that are now confirmed and those that are refused.

        Numbers begin again after a restart. An answer from before confirms nothing, because its terms are older.
        """
        number, items = decode_check(answer)
        if not number:
            self._rank(process)
        check = self._sent.get(number)
        if check is None or process not in check.unanswered:
            return [], []
        refused = [] if check.unanswered.pop(process) == items else self._take_refused(check, process, items)
        if check.unanswered:
            return [], refused
        del self._sent[number]
        return check.reads, refused

    def _take_refused(self, check: _Check[Read], process: int, items: bytes) -> list[Read]:
        agreed = {items[at : at + _ITEM.size] for at in range(0, len(items), _ITEM.size)}
        column, pairs = check.processes.index(process), list(zip(check.reads, check.items, strict=True))
        check.reads = [read for read, asked in pairs if asked[column] in agreed]
        check.items = [asked for _, asked in pairs if asked[column] in agreed]
        return [read for read, asked in pairs if asked[column] not in agreed]

    def _rank(self, process: int) -> None:
        ranked = [other for other in self._ranked if other != process]
        ranked.insert(self._probes_answered, process)
        self._probes_answered += 1
        if ranked != self._ranked:
            self._ranked = ranked
            self._plans.clear()

    def give_up(self, process: int) -> list[Read]:
        """Stop asking a process until it answers a probe, and return the reads that were waiting for it."""
        if process in self._ranked:
            self._ranked.remove(process)
            self._plans.clear()
        numbers = [number for number, check in self._sent.items() if process in check.unanswered]
        return [read for number in numbers for read in self._sent.pop(number).reads]

    def give_up_all(self) -> list[Read]:
        """Return the reads of all checks, whether or not these were sent."""
        checks = [*self._sent.values(), *self._unsent]
        self._sent, self._unsent, self._open = {}, [], {}
        return [read for check in checks for read in check.reads]

    def tick(self) -> list[Read]:
        """Advance the time, and return the reads whose check is overdue."""
        self._now += 1
        if self._now % PROBE_TICKS == 0:
            self._plans.clear()
            self._probed.clear()
            self._probes_answered = 0
        overdue = [check for check in self._sent.values() if self._now - check.tick >= OVERDUE_TICKS]
        return [read for check in overdue for process in check.unanswered for read in self.give_up(process)]
