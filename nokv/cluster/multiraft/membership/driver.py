"""Tracks the identity of one member, and takes it through rejoining when its log can no longer be trusted.

A member that has lost data gives up its directory id and asks the leader for a new peer id. It then discards its log,
saves the new identity and starts again as an empty learner. The order matters: if the new peer id were saved first, a
crash could leave the old log under the new identity.

The meta-root and the etcd server have different protocols between members, so each supplies these calls as a `Member`.

An *incarnation* is a number that a member raises at each start and once a minute. The other members remember it, so a
directory with a lower number is an old copy (decide.py).
"""

import logging
import random
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Protocol

from nokv.cluster.multiraft.membership.decide import (
    NO_FLOOR,
    Judgement,
    LocalMember,
    Report,
    Verdict,
    judge,
    newest_incarnation,
)
from nokv.cluster.multiraft.membership.directory import (
    Incarnations,
    MemberRecord,
    read_incarnations,
    read_member,
    write_incarnations,
    write_member,
)
from nokv.env.ports import Files
from nokv.errors import MemberRefused

log = logging.getLogger("nokv.multiraft")

ASK_S = 1.0
"""The initial timeout for asking another member. After timeouts it grows, by at most the factor ASK_GROWTH_MAX."""
ASK_GROWTH_MAX = 4
ANNOUNCE_S = 0.2
"""The interval at which a server calls `uninformed`."""
RENEW_S = 60.0
"""A running member takes a new incarnation at this interval, so that a copy of its directory soon counts as old."""
REMIND_S = 1.0
"""The interval at which a member that does not know this incarnation is asked again."""
REMEMBERED_MAX = 64
"""Maximum number of other members whose incarnations are stored. The one that changed longest ago is dropped."""
DIRECTORY_ID_MAX = 64
"""A longer directory id from another member is ignored."""


def random_id(rng: random.Random) -> str:
    """Return a new id for a directory or a cluster."""
    return f"{rng.getrandbits(64):016x}"


class Member(Protocol):
    """The steps of rejoining that differ between servers."""

    async def request_peer_id(self) -> int:
        """Ask the leader for a peer id for the current directory id.

        Return 0 to be called again later. Raise MemberRefused if the refusal is final.
        """
        ...

    def discard_log(self) -> None:
        """Durably remove the Raft log of the old peer."""
        ...

    def start_empty(self, peer_id: int) -> None:
        """Join the Raft group as `peer_id` with an empty log, which the leader's snapshot will fill."""
        ...


class MembershipDriver:
    """The identity of the member in `workdir`. Not thread-safe.

    `noun` is the word for a member in messages, and `scale` is its `timeout_scale`.

    A member begins with `takes_part` and `must_rejoin` both False, while it asks the others and calls `decide`. Then
    either `begin` sets the first or `abandon_identity` sets the second. A successful `rejoin` leads back to taking
    part.
    """

    def __init__(self, node_id: int, noun: str, workdir: str, files: Files, scale: float = 1.0) -> None:
        self.record = MemberRecord("")
        self.must_rejoin = False
        """True from `abandon_identity` until `rejoin` succeeds."""
        self.takes_part = False
        """True from `begin` until `abandon_identity`, which is while this member may vote or acknowledge entries."""
        self.scale = scale
        self.ask_s = ASK_S * scale
        """The timeout for asking another member for its report, which includes opening a connection."""
        self._node_id = node_id
        self._noun = noun
        self._workdir = workdir
        self._files = files
        self._floor = NO_FLOOR  # how far a copied directory must catch up, according to the last judgement
        self._known = Incarnations()  # the contents of INCARNATIONS.json
        self._newest = 0  # the newest incarnation of this directory that any member has reported
        self._informed: set[int] = set()  # the members that know this incarnation
        self._renew_at_s: float | None = None  # when to take a new incarnation; None until `uninformed` sets it
        self._remind_at_s = 0.0  # when `uninformed` may name members again

    def load(self) -> bool:
        """Read `record` from the directory. Return False if the directory has none. Raises Corruption."""
        record = read_member(self._workdir, self._files)
        if record is not None:
            self._known = read_incarnations(self._workdir, self._files)
            self.record = replace(record, copied=self._known.behind)
        return record is not None

    def save(self, record: MemberRecord) -> None:
        """Durably replace `record`. From then on the directory no longer counts as a copy."""
        self.record = write_member(self._workdir, record, self._files)
        if self._known.behind:
            self._store(replace(self._known, behind=False))

    def identity(self) -> LocalMember:
        """Describe this member as if it had no log. The caller adds the position of its log."""
        record = self.record
        me = LocalMember(self._node_id, record.peer_id, record.directory, copied=record.copied, noun=self._noun)
        return replace(me, incarnation=self._known.own)

    def decide(self, me: LocalMember, reports: Sequence[Report], others: Collection[int]) -> Judgement:
        """Decide how this member starts, and remember how far a copied directory must catch up."""
        self._newest = max(self._newest, newest_incarnation(me, reports))
        if self._newest > me.incarnation:  # This stays true if the member that remembers it stops answering.
            self.record = replace(self.record, copied=True)
            me = replace(me, copied=True)
        judgement = judge(me, reports, others)
        self._floor = judgement.floor
        return judgement

    def note_round(self, judgement: Judgement, seconds: float) -> None:
        """Allow more time after a round of questions that timed out, because the others may be distant or busy."""
        # A round that has used nearly all of its time counts as timed out.
        if judgement.verdict is Verdict.WAIT and seconds >= 0.9 * self.ask_s:
            self.ask_s = min(2 * self.ask_s, ASK_GROWTH_MAX * ASK_S * self.scale)

    def confirm_copy(self, applied_index: int) -> None:
        """Stop treating the directory as a copy once it has caught up with the longest log seen at the start.

        Call this only while the member leads or follows a leader.
        """
        if self.record.copied and applied_index >= self._floor.index:
            self.save(self.record)

    # -- incarnations -------------------------------------------------------------------------------------------------
    def begin(self) -> None:
        """Durably take a new incarnation. Call this before the member takes part in Raft."""
        # The number must exceed all that this directory has had, including those that only other members remember.
        self._store(replace(self._known, own=max(self._known.own, self._newest) + 1, behind=self.record.copied))
        self.takes_part = True
        self._informed = set()
        self._remind_at_s = 0.0

    @property
    def may_have_original(self) -> bool:
        """True until a member with a log takes part. Its directory may be a copy whose original is still running."""
        return bool(self.record.peer_id) and not (self.takes_part or self.must_rejoin)

    @property
    def incarnation(self) -> int:
        """The incarnation to announce to the other members, or 0 while this member does not take part."""
        return self._known.own if self.takes_part else 0

    def incarnations(self) -> dict[str, int]:
        """Return the value for `Report.incarnations`."""
        own = {self.record.directory: self._known.own} if self.takes_part else {}
        return dict(self._known.others.values()) | own

    def met(self, node_id: int, directory: str, incarnation: int) -> None:
        """Remember that another member runs as this incarnation, unless that is 0."""
        if not incarnation or node_id == self._node_id or not 0 < len(directory) <= DIRECTORY_ID_MAX:
            return
        known_directory, known_incarnation = self._known.others.get(node_id, ("", 0))
        if directory != known_directory or incarnation > known_incarnation:
            # The member moves to the end of the list, of which only the end is kept.
            others = [(other, seen) for other, seen in self._known.others.items() if other != node_id]
            others.append((node_id, (directory, incarnation)))
            self._store_if_possible(replace(self._known, others=dict(others[-REMEMBERED_MAX:])))

    def answered(self, report: Report, directory: str, announced: int) -> None:
        """Learn from the report of the member in `directory`, to which this one has `announced` an incarnation."""
        self.met(report.node_id, directory, report.incarnations.get(directory, 0))
        if announced == self._known.own:  # Otherwise this member has taken a newer one while it waited for the answer.
            self._informed.add(report.node_id)

    def uninformed(self, others: Collection[int], now_s: float) -> list[int]:
        """Return the members to ask now, because they do not know this incarnation yet."""
        if not self.takes_part or now_s < self._remind_at_s:
            return []
        # The first call only starts the timer, because `begin` has just taken an incarnation.
        if self._renew_at_s is None or now_s >= self._renew_at_s:
            if self._renew_at_s is not None and others:
                self._store_if_possible(replace(self._known, own=self._known.own + 1))
                self._informed = set()
            self._renew_at_s = now_s + RENEW_S
        self._remind_at_s = now_s + REMIND_S
        return sorted(set(others) - self._informed)

    def announcement_pause_s(self, now_s: float) -> float:
        """Return how long `uninformed` need not be called."""
        return max(ANNOUNCE_S, self._remind_at_s - now_s + 0.001)  # A timer may end a little early.

    def _store(self, known: Incarnations) -> None:
        write_incarnations(self._workdir, known, self._files)
        self._known = known

    def _store_if_possible(self, known: Incarnations) -> None:
        """Store `known`, or keep the old state if the disk is full. That only makes a copy harder to recognise."""
        try:
            self._store(known)
        except OSError as error:
            log.warning("%s %d cannot record the incarnations of the members: %s", self._noun, self._node_id, error)

    # -- rejoining ----------------------------------------------------------------------------------------------------
    def was_replaced(self, reports: Sequence[Report], hint: str = "") -> bool:
        """Return True if the others know this member under a newer peer id, so that it must rejoin.

        Raises MemberRefused, with `hint`, if they have removed it and every member that answers has applied that. A
        leader sends nothing to a peer that is no longer in the group, so a member that hears from no leader has to ask.
        """
        # A member that has not applied the removal yet needs this one's vote if the leader fails.
        unaware = {report.node_id for report in reports if not report.empty and not report.has_removed(self._node_id)}
        for report in reports:
            entry = report.roots.get(self._node_id)
            if entry is None:
                continue
            if not entry.address and report.knows_leader and unaware.isdisjoint(report.members):
                message = f"{self._noun} {self._node_id} was removed from cluster {report.cluster_id}"
                raise MemberRefused(message, hint=hint)
            if entry.address and entry.peer_id > self.record.peer_id:
                return True
        return False

    def abandon_identity(self, rng: random.Random) -> None:
        """Take a new directory id, so that no member mistakes this one for the peer that had the lost data.

        Nothing is written until `rejoin` succeeds.
        """
        self.must_rejoin = True
        self.takes_part = False
        self.record = MemberRecord(random_id(rng), self.record.peer_id)

    async def rejoin(self, member: Member) -> bool:
        """Make one attempt to rejoin after `abandon_identity`. Return True if the member is in the group again."""
        assert self.must_rejoin
        directory = self.record.directory
        peer_id = await member.request_peer_id()
        if not peer_id:
            return False

        # After a crash, this mark tells a log that was discarded from one that has gone missing.
        self._store(replace(self._known, behind=True))
        member.discard_log()
        self.save(MemberRecord(directory, peer_id))
        self.begin()
        member.start_empty(peer_id)
        self.must_rejoin = False
        return True
