"""Places each backup in a history, and decides which history of a source is the current one. Pure.

A *history* is one line of states of a database, like a timeline of PostgreSQL. A restore, a recovery that loses writes,
a rollback and a copy each begin a new one, whose `Fork` names its parent and the position at which it has left it. A
promotion does not. Positions (nokv/engine/directory/history.py) are compared only within one history, and the times of
backups never decide between two histories.

A history has *gone on* once it has a write of its own. Until then it only repeats a state of its parent. Its newest
state is its *head*, which is named by the history that wrote it. One history *outdates* another if it includes the
other's head, or has knowingly left that head behind, as a restore of an earlier time does. If several heads are not
outdated, they are *rivals*, and only the user can choose. docs/internals/backup_histories.md has examples.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from nokv.backup.listing import EARLIER, HISTORIES_FORMAT, Backup, Fork, Lineage
from nokv.engine.directory.history import Branch, Identity

__all__ = ["CLOCK_STEP_MS", "Histories", "History", "Sighting", "Tip", "by_history"]

CLOCK_STEP_MS = 1000  # a clock that is off by more than this has been stepped
UNSYNCED_MS_MAX = 600_000  # a power cut loses no write that is older than this
FORKS_MAX = 64  # beyond this, a backup forgets the oldest ancestors that have no backup any more
COPY, LOST_WRITES, RESTORE = "copy", "loss of writes", "restore"
_IN_PLACE = (LOST_WRITES, "recovery", "repair", "rollback")  # the reasons after which the parent exists no more


class Tip(NamedTuple):
    """The newest state of a history that the repository has."""

    position: int
    written_ms: int  # its last write was not later than this
    seen_ms: int  # the last time that can be restored
    digest: str = ""  # of a cluster's data, if it is known
    is_damaged: bool = False  # it may have later writes, which cannot be read


class Sighting(NamedTuple):
    """A snapshot of a source that is being stored as a backup."""

    kind: str  # directory, cluster or etcd
    identity: Identity
    data_ms: int
    seed: Identity | None = None  # the directory from which a cluster has grown
    digest: str = ""
    founded_ms: int = 0  # all timestamps of a cluster are later than this
    has_lost_writes: bool = False  # a follower has seen that it lacks writes that it had before
    read_position: int = 0  # that follower has read the source up to here, but may not have stored it all yet
    checksum: int = 0  # as in `Lineage`


@dataclass(slots=True)
class History:
    """The backups of one history, oldest first. `lineage` is the record of the newest one that has a record."""

    backups: list[Backup]
    tip: Tip

    @property
    def lineage(self) -> Lineage:
        return next((backup.history for backup in reversed(self.backups) if backup.history), None) or Lineage(
            EARLIER, location=self.backups[-1].name
        )

    @property
    def id(self) -> str:
        return self.backups[-1].history_id

    @property
    def is_earlier(self) -> bool:
        """True if only releases without histories have made its backups."""
        return not any(backup.history for backup in self.backups)


class _Head(NamedTuple):
    history: str
    position: float
    forks: tuple[Fork, ...]  # those that lead to that history


def by_history(backups: Sequence[Backup]) -> list[list[Backup]]:
    """Group the backups of one source, which are given oldest first."""
    groups: dict[str, list[Backup]] = {}
    for backup in backups:
        groups.setdefault(backup.history_id, []).append(backup)
    for group in groups.values():
        # An earlier release may add a backup of a stale machine, which must not pass for the newest one.
        reached = max((backup.position for backup in group if backup.history), default=0)
        group.sort(key=lambda backup: backup.format >= HISTORIES_FORMAT or backup.position >= reached)
    return list(groups.values())


class Histories:
    """All histories of one source."""

    def __init__(self, histories: Sequence[History]) -> None:
        self.all = sorted(histories, key=lambda history: max(backup.id for backup in history.backups))
        self._by_id = {history.id: history for history in self.all}
        self._heads = {history.id: self._head(history) for history in self.all}

    def get(self, history_id: str) -> History | None:
        return self._by_id.get(history_id)

    def with_backup(self, backup: Backup) -> Histories:
        """Return the histories as they are once this backup has been added."""
        assert backup.history is not None
        own = self.get(backup.history_id)
        tip = Tip(backup.position, backup.history.written_ms, backup.data_ms)
        if own is not None and own.tip.position > tip.position:
            tip = own.tip
        added = History([*(own.backups if own else ()), backup], tip)
        return Histories([*(history for history in self.all if history is not own), added])

    # -- choosing -----------------------------------------------------------------------------------------------------
    def current(self) -> list[History]:
        """Return one history for each head that is not outdated. More than one are rivals."""
        standing = [one for one in self.all if not any(self.outdates(other, one) for other in self.all)]
        by_head = {self._heads[history.id][:2]: history for history in standing or self.all}
        return list(by_head.values())

    def outdates(self, newer: History, older: History) -> bool:
        head = self._heads[older.id]
        return self._includes(newer, older, trust_copies=True) or any(
            self._leaves_behind(fork, head.history, head.position) for fork in self._heads[newer.id].forks
        )

    def line(self, history: History) -> list[tuple[History, int | None]]:
        """Return the histories that lead to this one, oldest first, and then those with the same head.

        Each has the Unix time in milliseconds at which its successor has taken over, if one has."""
        head = self._heads[history.id]
        ends: dict[str, int | None] = {fork.parent: fork.ends_ms for fork in head.forks}
        ends[head.history] = None
        ends |= {other.id: None for other in self.all if self._heads[other.id][:2] == head[:2] and other is not history}
        ends.pop(history.id, None)
        return [*((self._by_id[name], ms) for name, ms in ends.items() if name in self._by_id), (history, None)]

    def in_force(self, history: History, time_ms: int) -> str:
        """Return the id of this history, or of the ancestor that it had not replaced yet at this time."""
        head = self._heads[history.id]
        return next((fork.parent for fork in head.forks if time_ms < fork.ends_ms), head.history)

    def groups(self, *, trust_copies: bool) -> list[list[Backup]]:
        """Return the backups in groups, within which a later one may take the place of an earlier one in a prune.

        A history with writes that no other one has is the last of its own group. That a copy has all writes of its
        parent, or that an older state has taken its parent's place, is only inferred. It counts with `trust_copies`."""
        current = self.current()

        def repeats(one: History, other: History) -> bool:
            forks = (*one.lineage.forks, *other.lineage.forks)
            is_proven = trust_copies or all(fork.reason != COPY or fork in self._heads[one.id].forks for fork in forks)
            return is_proven and other in current and self._heads[other.id][:2] == self._heads[one.id][:2]

        last = [
            one
            for one in self.all
            if one in current
            or not any(
                self._includes(other, one, trust_copies=trust_copies)
                or self._has_lost(other, one, trust_copies=trust_copies)
                or repeats(one, other)
                for other in self.all
            )
        ]
        members: dict[str, list[History]] = {history.id: [] for history in last}
        for one in sorted(self.all, key=lambda one: (len(self._heads[one.id].forks), self._heads[one.id].position)):
            if one not in last:
                successors = [other for other in last if self._includes(other, one, trust_copies=trust_copies)]
                successors = successors or [other for other in last if self.outdates(other, one)] or current
                same_head = [other for other in current if repeats(one, other)]
                members[max(same_head or successors, key=current.__contains__).id].append(one)
        return [[backup for one in (*members[head.id], head) for backup in one.backups] for head in last]

    def left_behind(self, history: History) -> list[History]:
        """Return the histories with writes that this one lacks, although their databases may still exist."""
        return [
            other
            for other in self.all
            if self._heads[other.id].history == other.id != self._heads[history.id].history
            and not any(
                self._includes(one, other, trust_copies=True) or self._has_lost(one, other, trust_copies=False)
                for one in self.all
            )
        ]

    def _head(self, history: History) -> _Head:
        head = _Head(history.id, math.inf if history.tip.is_damaged else history.tip.position, history.lineage.forks)
        while head.forks and head.position <= (fork := head.forks[-1]).start:
            # A database that has taken the place of another counts even without a write, unless that one has gone on.
            parent = self.get(fork.parent)
            if parent is not None and parent.id in fork.replaced and fork.position < parent.tip.position:
                others = (other.lineage.forks for other in self.all if other is not history)
                is_only_child = not any(
                    one.parent == parent.id and one not in history.lineage.forks for forks in others for one in forks
                )
                if is_only_child and self._leaves_behind(fork, parent.id, parent.tip.position):
                    break
            head = _Head(fork.parent, fork.position, head.forks[:-1])
        return head

    def _includes(self, newer: History, older: History, *, trust_copies: bool) -> bool:
        """Return True if `newer` has every write of `older`, and is a later state."""
        head, own = self._heads[older.id], self._heads[newer.id]
        if not trust_copies and any(fork.reason == COPY for fork in older.lineage.forks[len(head.forks) :]):
            return False
        if head.position == 0 and not head.forks:  # a new database that is still empty
            return own.position > 0
        if head.history == own.history:
            return head.position < own.position
        return any(
            fork.parent == head.history and head.position <= fork.position and (trust_copies or fork.reason != COPY)
            for fork in own.forks
        )

    def _has_lost(self, newer: History, older: History, *, trust_copies: bool) -> bool:
        """Return True if the database of `older` has become that of `newer`, and has lost its last writes.

        A stale copy of a directory may look the same, so without `trust_copies` only a cluster's recovery counts."""
        head = self._heads[older.id]
        return any(
            self._leaves_behind(fork, head.history, head.position)
            for fork in self._heads[newer.id].forks
            if fork.reason in _IN_PLACE and (trust_copies or fork.reason == "recovery")
        )

    def _leaves_behind(self, fork: Fork, history_id: str, position: float) -> bool:
        if position <= fork.known.get(history_id, -1):
            return True
        # The follower of a database that was replaced may have stored its last writes after the fork was recorded.
        replaced = self.get(history_id) if history_id in fork.replaced else None
        return replaced is not None and not replaced.tip.is_damaged and replaced.tip.written_ms <= fork.ends_ms

    # -- placing a new backup -----------------------------------------------------------------------------------------
    def place(self, seen: Sighting) -> Lineage:
        """Return the record of a new backup. These histories must have been read before its snapshot was taken."""
        identity = seen.identity
        history_id, forks = self._place_directory(seen) if seen.kind == "directory" else self._place_cluster(seen)
        own = self.get(history_id)
        before = own or (self.get(forks[-1].parent) if forks else None)

        # A cluster's timestamps rise without writes, so only its digest can show that it has had none.
        position = identity.position
        if seen.digest and own is not None and seen.digest == own.tip.digest:
            position = min(position, own.tip.position)
        elif seen.digest and own is None and seen.seed is not None and seen.seed.branches:
            branch = seen.seed.branches[-1]
            position = branch.start if (seen.digest, seen.seed.position) == (branch.digest, branch.start) else position
        written_ms = own.tip.written_ms if own is not None and position == own.tip.position else seen.data_ms

        # A time before one that is stored already may come twice. A cluster's own timestamps never do that.
        after_ms, era = (before.tip.seen_ms, before.lineage.era) if before else (0, 0)
        era += seen.data_ms < after_ms - CLOCK_STEP_MS and not (seen.kind == "cluster" and own)
        kept = tuple(fork for age, fork in enumerate(reversed(forks)) if age < FORKS_MAX or self.get(fork.parent))[::-1]
        place = identity.database, identity.location, identity.incarnation
        return Lineage(history_id, *place, position, written_ms, after_ms, era, kept, seen.checksum)

    def _place_cluster(self, seen: Sighting) -> tuple[str, tuple[Fork, ...]]:
        """Place a cluster or etcd. Its location is its id, and its incarnation rises with a recovery."""
        identity = seen.identity
        same = [
            history
            for history in self.all
            if history.lineage.location == identity.location
            # After a rollback, the same cluster may serve the directory again.
            and (seen.kind == "etcd" or not (identity.database and history.lineage.database != identity.database))
            and not history.is_earlier
        ]
        if same:
            reached = [history for history in same if history.lineage.incarnation <= identity.incarnation]
            if not reached:  # These are the servers that a recovery has given up.
                return self._fork(same[0], seen, COPY, position=0, start=0)
            parent = max(reached, key=lambda history: (history.lineage.incarnation, len(history.lineage.forks)))
            if parent.lineage.incarnation == identity.incarnation and not seen.has_lost_writes:
                return parent.id, parent.lineage.forks
            return self._fork(parent, seen, "recovery", position=parent.backups[-1].position, start=0)
        earlier = self.get(EARLIER)
        if earlier and earlier.is_earlier and _may_have_stored(earlier, seen):
            return EARLIER, ()
        if seen.seed is not None:
            return self._place_directory(seen._replace(identity=seen.seed, has_lost_writes=False))
        return self._place_new(seen)

    def _place_directory(self, seen: Sighting) -> tuple[str, tuple[Fork, ...]]:
        identity = seen.identity
        same = [history for history in self.all if history.lineage.database == identity.database != 0]
        same = same or [history for history in self.all if _may_be_of(history, identity)]
        if not same:
            return self._place_new(seen)

        # 1. Of the histories of this database, take the latest one of this very directory.
        def is_here(history: History) -> bool:
            return history.backups[-1].source == "directory" and history.lineage.incarnation == identity.incarnation

        def has_place(history: History) -> bool:
            # An earlier release has named a directory by its location too, but not since that has branched.
            is_known = not (history.is_earlier and identity.branches)
            is_directory = history.backups[-1].source == "directory"
            return is_here(history) or (is_known and is_directory and history.lineage.location == identity.location)

        current = self.current()
        replaced = {name for history in same for fork in history.lineage.forks for name in fork.replaced}

        def nearness(one: History) -> tuple[int, ...]:
            if not has_place(one):
                return False, False, one in current
            has_location = one.lineage.location == identity.location  # An image of a disk has the same inodes.
            return is_here(one), True, one.id not in replaced, has_location, len(one.lineage.forks), one in current

        parent = max(same, key=nearness)

        # 2. It continues that history, unless it has lost writes or is a copy.
        tip = parent.tip
        position = min(identity.position, tip.position)
        records = (backup.history for backup in parent.backups if backup.position == identity.position)
        if any(seen.checksum and record and record.checksum not in (0, seen.checksum) for record in records):
            position = max(position - 1, 0)  # It has had as many writes, but other ones.
        if position == tip.position and not seen.has_lost_writes and (is_here(parent) or parent.is_earlier):
            return parent.id, parent.lineage.forks
        is_image = not seen.has_lost_writes and _is_image(identity, parent)
        reason = LOST_WRITES if has_place(parent) and not is_image else COPY
        return self._fork(parent, seen, reason, position=position, start=position)

    def _place_new(self, seen: Sighting) -> tuple[str, tuple[Fork, ...]]:
        """Place a database that has no backup in the repository."""
        identity = seen.identity
        for history in reversed(self.all):
            for fork in reversed(history.lineage.forks):
                if fork.database == identity.database != 0:  # Its backups have been pruned, and its successor's remain.
                    return fork.parent, history.lineage.forks[: history.lineage.forks.index(fork)]
        if not identity.branches:
            return _history_id(identity, ""), ()

        # The databases in between may never have been backed up.
        found = ((branch, self._parent(branch, identity)) for branch in reversed(identity.branches))
        branch, parent = next(((branch, parent) for branch, parent in found if parent), (identity.branches[-1], None))
        parent_id = parent.id if parent else branch.parent
        replaced = {one.id for one in self.all if one.lineage.location == identity.location}
        if branch.reason in ("repair", "rollback"):
            replaced = set()  # The directory is not new, so another one may have had its location in the meantime.
            if parent is not None and _is_elsewhere(identity, parent):
                branch = branch._replace(reason=COPY)  # It is a copy, whose original may still exist.
        replaced |= {parent_id} if branch.reason in _IN_PLACE else set()
        position = (
            branch.position if parent is None or branch.reason == RESTORE else min(branch.position, parent.tip.position)
        )
        start = branch.start if branch.reason == RESTORE or parent is None or branch.position <= position else 0
        known = branch.known | {parent_id: max(position, branch.known.get(parent_id, 0))}
        if parent is not None and branch.reason in _IN_PLACE:
            known[parent_id] = max(position, parent.tip.position)
        ends_ms = max(seen.data_ms, parent.tip.seen_ms if parent else 0)
        fork = Fork(branch.reason, parent_id, branch.database, position, start, ends_ms, known, sorted(replaced))
        return _history_id(identity, parent_id), (*(parent.lineage.forks if parent else ()), fork)

    def _parent(self, branch: Branch, identity: Identity) -> History | None:
        if branch.reason == RESTORE:
            return self.get(branch.parent)
        same = [one for one in self.all if one.lineage.location == branch.parent]
        same = same or [one for one in self.all if one.lineage.database == branch.database != 0]
        if not same and branch.reason in _IN_PLACE and not branch.database:
            # A repair may not know the id, and the databases of earlier releases have none.
            same = [one for one in self.all if one.is_earlier or one.lineage.location == identity.location]
        current = self.current()

        def nearness(one: History) -> tuple[bool, ...]:
            is_here = one.backups[-1].source == "directory" and one.lineage.incarnation == identity.incarnation
            return not _is_elsewhere(identity, one), is_here and branch.reason == "repair", one in current

        return max(same, key=nearness, default=None)

    def _fork(
        self, parent: History, seen: Sighting, reason: str, *, position: int, start: int
    ) -> tuple[str, tuple[Fork, ...]]:
        """Begin a history for a database that has left `parent` without recording it."""
        ends_ms = max(seen.data_ms, parent.tip.seen_ms)
        fork = Fork(reason, parent.id, parent.lineage.database, position, start, ends_ms, {parent.id: position}, [])
        if reason in _IN_PLACE:
            fork = replace(fork, known={parent.id: max(parent.tip.position, seen.read_position)}, replaced=[parent.id])
        return _history_id(seen.identity, parent.id), (*parent.lineage.forks, fork)


def _may_be_of(history: History, identity: Identity) -> bool:
    """Return True if a history may be that of this directory, although one of them has no id."""
    first_id = identity.branches[0].database if identity.branches else identity.database
    if first_id:  # It is newer than the releases without histories, and all its backups have recorded its id.
        return False
    if identity.branches:  # Only a follower of an earlier release can have stored it without its id.
        return history.is_earlier and identity.branches[-1].start < history.tip.position <= identity.position
    # A program of an earlier release may have dropped the id from the manifest.
    lineage = history.lineage
    return not lineage.database or (lineage.location, lineage.incarnation) == (identity.location, identity.incarnation)


def _may_have_stored(earlier: History, seen: Sighting) -> bool:
    """Return True if the newest backup of an earlier release may be one of this cluster or etcd.

    Those releases gave a database no id, and recorded no seed. Unlike etcd, a cluster can be read at a past time."""
    newest = earlier.backups[-1]
    if newest.source != seen.kind or seen.identity.database or seen.seed is not None:
        return False
    return seen.founded_ms <= newest.data_ms if seen.kind == "cluster" else newest.position <= seen.identity.position


def _is_elsewhere(identity: Identity, history: History) -> bool:
    """Return True if a history is known to be that of a directory with another location and another inode."""
    lineage = history.lineage
    is_known = history.backups[-1].source == "directory" and not history.is_earlier
    return is_known and lineage.location != identity.location and lineage.incarnation != identity.incarnation


def _is_image(identity: Identity, history: History) -> bool:
    """Return True if a directory that lacks writes of a history is on an image of its disk, despite an equal inode.

    A container has a new host name after a power cut, but it has the same path, and lacks only the last writes."""
    location, tip = history.lineage.location, history.tip
    if location == identity.location:
        return False
    has_other_path = location.partition(":")[2] != identity.location.partition(":")[2]
    missed_ms = (backup.data_ms for backup in history.backups if backup.position > identity.position)
    return has_other_path or min(missed_ms, default=tip.written_ms) < tip.written_ms - UNSYNCED_MS_MAX


def _history_id(identity: Identity, parent_id: str) -> str:
    """Return the id of a new history. Two processes that back up the same database at once compute the same one."""
    cluster = "" if "/" in identity.location else identity.location  # A directory may be mounted under many names.
    return hashlib.sha256(repr((identity.database, identity.incarnation, cluster, parent_id)).encode()).hexdigest()[:12]
