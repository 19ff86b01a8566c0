"""StoreLiveness lets quiet groups stay quiet, with one heartbeat per pair of processes instead of one per group.

A *quiet* group is an idle Raft group that gets no ticks and sends no heartbeats of its own.

Pure: it takes ticks and store heartbeats, and returns what the host must send and which groups to wake. It
tracks the quiet groups that this process shares with each other process, and when it last heard from each.

Groups are hashed into 64 buckets. For each bucket, a heartbeat carries two XORs of 64-bit digests of (group, term,
leader, member): one over the quiet groups that the sender leads and the receiver follows, and one for the reverse. The
receiver compares them with its own. A quiet group wakes up in two cases:

- The other process is silent for `silent_ticks`. Followers then wake and hold an election, and a leader wakes if it no
  longer hears a quorum.
- A bucket disagrees for `disagree_ticks`. Both sides then wake their groups in that bucket.

The second case covers a live process whose replica has restarted, was removed without notice, or is awake because it
missed the message to go quiet. The delay is needed because heartbeats in flight while a group changes disagree
briefly. Safety does not depend on any of this, so an accidental XOR match (2**-64) only delays an election.

A heartbeat is the `context` of a MsgHeartbeat for group 0. docs/internals/formats/raft_message.md has the layout.
"""

import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from nokv.errors import Corruption, UsageError

BUCKETS = 64
HEARTBEAT_VERSION = 1
_LAYOUT = struct.Struct(f"<B{2 * BUCKETS}Q")
_MASK = (1 << 64) - 1
_LONG_AGO = -(1 << 30)


@dataclass(slots=True)
class StoreHeartbeat:
    """For each bucket, the digests of the quiet groups that the sender leads and follows.

    Stores send this to each other. It is unrelated to the heartbeat that a store sends to the coordinators.
    """

    leading: Sequence[int]
    following: Sequence[int]


def encode_heartbeat(heartbeat: StoreHeartbeat) -> bytes:
    return _LAYOUT.pack(HEARTBEAT_VERSION, *heartbeat.leading, *heartbeat.following)


def decode_heartbeat(data: bytes) -> StoreHeartbeat:
    """Decode the output of `encode_heartbeat`. Raises Corruption for anything else."""
    if len(data) != _LAYOUT.size:
        raise Corruption(f"store heartbeat: {len(data)} bytes, not {_LAYOUT.size}")
    version, *digests = _LAYOUT.unpack(data)
    if version != HEARTBEAT_VERSION:
        raise Corruption(f"store heartbeat: version {version} at byte 0", expected=HEARTBEAT_VERSION, found=version)
    return StoreHeartbeat(digests[:BUCKETS], digests[BUCKETS:])


def digest(group_id: int, term: int, leader_id: int, member_id: int) -> int:
    """Return a non-zero 64-bit digest that is the same on every machine."""
    # Large odd multipliers and shifts spread each input over all bits. The digests are sent, so these must not change.
    mixed = (
        group_id * 0x9E3779B97F4A7C15
        + term * 0xC2B2AE3D27D4EB4F
        + leader_id * 0x165667B19E3779F9
        + member_id * 0xD6E8FEB86659FD93
    ) & _MASK
    mixed = ((mixed ^ mixed >> 32) * 0xFF51AFD7ED558CCD) & _MASK
    mixed = ((mixed ^ mixed >> 29) * 0xC4CEB9FE1A85EC53) & _MASK
    return (mixed ^ mixed >> 32) or 1


class _Link:
    """The state shared with one other process."""

    __slots__ = (
        "agreed_following",
        "agreed_leading",
        "covered_groups_at",
        "following",
        "groups",
        "heard",
        "leading",
        "silent",
    )

    def __init__(self, now: int) -> None:
        self.heard = now  # the tick of the last message from the other process
        self.covered_groups_at = _LONG_AGO  # the tick of its last heartbeat that covered any group
        self.silent = False  # True once its silence has been reported, so that it is reported only once
        self.leading = [0] * BUCKETS  # for each bucket, the XOR of the digests of the groups led from here
        self.following = [0] * BUCKETS
        self.agreed_leading = [now] * BUCKETS  # for each bucket, the last tick at which both sides agreed
        self.agreed_following = [now] * BUCKETS
        self.groups: dict[int, _QuietGroup] = {}  # the quiet groups that the two processes share, by id


@dataclass(slots=True)
class _QuietGroup:
    group_id: int
    leads: bool
    since: int
    digests: list[tuple[int, _Link, int]] = field(default_factory=list)
    """(process, link, digest) for each follower if this replica leads, and otherwise for the leader."""

    @property
    def bucket(self) -> int:
        return self.group_id % BUCKETS


@dataclass(slots=True)
class Verdict:
    """The result of one tick.

    `heartbeats` has (process, content) for each store heartbeat to send. `wake` lists the groups whose leader's process
    has fallen silent. `doubt` lists the groups led from here that have a follower on such a process.
    """

    heartbeats: list[tuple[int, bytes]] = field(default_factory=list)
    wake: list[int] = field(default_factory=list)
    doubt: list[int] = field(default_factory=list)


class StoreLiveness:
    """The quiet groups of one process, and what it has heard from the processes that share them. Times are ticks."""

    def __init__(
        self, *, silent_ticks: int = 10, store_heartbeat_ticks: int = 2, disagree_ticks: int | None = None
    ) -> None:
        """`silent_ticks` should be an election timeout.

        `disagree_ticks` defaults to three times that, which gives a follower that missed the message to go quiet enough
        time to contact its leader.
        """
        if not 0 < store_heartbeat_ticks < silent_ticks:
            raise UsageError("silent_ticks must be greater than store_heartbeat_ticks, and that greater than 0")
        self.silent_ticks = silent_ticks
        self.store_heartbeat_ticks = store_heartbeat_ticks
        self.disagree_ticks = 3 * silent_ticks if disagree_ticks is None else disagree_ticks
        self.now = 0
        self._links: dict[int, _Link] = {}
        self._quiet_groups: dict[int, _QuietGroup] = {}

    def __len__(self) -> int:
        """Return the number of quiet groups."""
        return len(self._quiet_groups)

    # -- groups -------------------------------------------------------------------------------------------------------
    def add_quiet_leader(self, group_id: int, term: int, leader_id: int, members: dict[int, int]) -> None:
        """Register a quiet group that this process leads. `members` maps the other members to their processes."""
        group = self._add_quiet(group_id, leads=True)
        for member_id, process in members.items():
            self._share(group, process, digest(group_id, term, leader_id, member_id))

    def add_quiet_follower(self, group_id: int, term: int, leader_id: int, own_id: int, process: int) -> None:
        """Register a quiet group whose leader is in `process`."""
        self._share(self._add_quiet(group_id, leads=False), process, digest(group_id, term, leader_id, own_id))

    def _add_quiet(self, group_id: int, *, leads: bool) -> _QuietGroup:
        self.wake(group_id)
        group = self._quiet_groups[group_id] = _QuietGroup(group_id, leads, self.now)
        return group

    def _share(self, group: _QuietGroup, process: int, value: int) -> None:
        """Add the digest `value` of a quiet group to the link with `process`. The same XOR in `wake` removes it."""
        link = self._links.get(process)
        if link is None:
            link = self._links[process] = _Link(self.now)
        if not link.groups:
            # No heartbeats were expected until now, so the silence so far does not count.
            link.heard = self.now
            link.silent = False
        link.groups[group.group_id] = group
        (link.leading if group.leads else link.following)[group.bucket] ^= value
        group.digests.append((process, link, value))

    def wake(self, group_id: int) -> None:
        """Unregister a group that has woken up or was removed."""
        group = self._quiet_groups.pop(group_id, None)
        if group is None:
            return
        for process, link, value in group.digests:
            link.groups.pop(group_id, None)
            (link.leading if group.leads else link.following)[group.bucket] ^= value
            if not link.groups and not self._owes_heartbeat(link):
                self._links.pop(process, None)

    def unheard_ticks(self, group_id: int) -> int:
        """Return the ticks since the leader of a quiet follower was last confirmed, or since it went quiet if later."""
        group = self._quiet_groups.get(group_id)
        if group is None or group.leads:
            return 0
        _, link, _ = group.digests[0]
        return self.now - max(group.since, link.agreed_following[group.bucket])

    def is_silent(self, process: int) -> bool:
        """Return True if this process has a link with `process`, and has not heard from it for `silent_ticks`."""
        link = self._links.get(process)
        return link is not None and self.now - link.heard >= self.silent_ticks

    # -- time and heartbeats -------------------------------------------------------------------------------------------
    def heard(self, process: int) -> None:
        """Note that some message has arrived from `process`."""
        link = self._links.get(process)
        if link is not None:
            link.heard = self.now
            link.silent = False

    def handle_heartbeat(self, process: int, heartbeat: StoreHeartbeat) -> list[int]:
        """Handle a heartbeat, and return the groups to wake because their buckets have disagreed for too long."""
        link = self._links.get(process)
        if link is None:
            link = self._links[process] = _Link(self.now)
        link.heard = self.now
        link.silent = False
        if any(heartbeat.leading) or any(heartbeat.following):
            link.covered_groups_at = self.now
        # What this process leads, the other must follow, and the reverse.
        led = self._disagreeing(link, link.leading, heartbeat.following, link.agreed_leading, leads=True)
        return led + self._disagreeing(link, link.following, heartbeat.leading, link.agreed_following, leads=False)

    def _disagreeing(
        self, link: _Link, ours: list[int], theirs: Sequence[int], agreed: list[int], *, leads: bool
    ) -> list[int]:
        """Note in `agreed` which buckets match now, and return the groups of those that have long differed."""
        if ours == list(theirs):
            agreed[:] = [self.now] * BUCKETS
            return []
        stale: set[int] = set()
        for bucket in range(BUCKETS):
            if ours[bucket] == theirs[bucket]:
                agreed[bucket] = self.now
            elif self.now - agreed[bucket] > self.disagree_ticks:
                stale.add(bucket)
        if not stale:
            return []
        return [
            group.group_id
            for group in link.groups.values()
            if group.leads is leads and group.bucket in stale and self.now - group.since > self.disagree_ticks
        ]

    def _owes_heartbeat(self, link: _Link) -> bool:
        """Return True if the other process recently reported quiet groups, and so must learn that this one has none."""
        return self.now - link.covered_groups_at <= self.silent_ticks

    def is_overdue(self) -> bool:
        """Return True if a process has missed a heartbeat, and has not been reported as silent yet."""
        links = (link for link in self._links.values() if link.groups and not link.silent)
        return any(self.now - link.heard > self.store_heartbeat_ticks + 1 for link in links)

    def skip(self, ticks: int) -> None:
        """Advance the time without any action. What was heard since the last tick counts as heard after these."""
        before, self.now = self.now, self.now + ticks
        for link in self._links.values():
            if link.heard == before:
                link.heard = self.now
                for agreed in (link.agreed_leading, link.agreed_following):
                    agreed[:] = [self.now if tick == before else tick for tick in agreed]

    def tick(self, grace_ticks: Callable[[int], int] = lambda process: 0) -> Verdict:
        """Advance the time. A process may be silent for `grace_ticks(process)` more than `silent_ticks`."""
        self.now += 1
        verdict = Verdict()
        for process, link in list(self._links.items()):
            if link.groups:
                if not link.silent and self.now - link.heard >= self.silent_ticks + grace_ticks(process):
                    link.silent = True
                    for group in link.groups.values():
                        (verdict.doubt if group.leads else verdict.wake).append(group.group_id)
            elif not self._owes_heartbeat(link):
                del self._links[process]
                continue
            if self.now % self.store_heartbeat_ticks == 0:
                verdict.heartbeats.append((process, encode_heartbeat(StoreHeartbeat(link.leading, link.following))))
        return verdict

    def check(self) -> None:
        """Assert the invariants. Tests call this after every step."""
        for link in self._links.values():
            for leads, sums in ((True, link.leading), (False, link.following)):
                expected = [0] * BUCKETS
                for group in link.groups.values():
                    assert self._quiet_groups[group.group_id] is group
                    for _, other, value in group.digests:
                        if other is link and group.leads is leads:
                            expected[group.bucket] ^= value
                assert sums == expected
