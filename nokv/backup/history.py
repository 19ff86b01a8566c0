"""Decides which history of a source is the current one. Pure. placement.py finds the history of a new backup.

A *history* is one line of states of a database, like a timeline of PostgreSQL. A restore, a recovery that loses writes,
a rollback and a copy that has parted from its original each begin a new one, whose `Fork` names its parent and the
position at which it has left it. A promotion and a move do not. Positions (nokv/engine/directory/history.py) are
compared only within one history, or within one stretch (nokv/engine/directory/ancestry.py).

A history has *gone on* once it has a write of its own. Until then it only repeats a state of its parent. Its newest
state is its *head*, which is named by the history that wrote it. One history *outdates* another if it includes the
other's head, or has knowingly left that head behind, as a restore of an earlier time does. If several heads are not
outdated, they are *rivals*, and only the user can choose. docs/internals/backup_histories.md has examples.
"""

import hashlib
import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from operator import attrgetter
from typing import NamedTuple

from nokv.backup.listing import EARLIER, HISTORIES_FORMAT, Backup, Fork, Lineage
from nokv.engine.directory.ancestry import Stretch

CLOCK_STEP_MS = 1000  # a clock that is off by more than this has been stepped
COMPARED_STRETCHES = 256  # a backup is compared with this many stretches of the earlier ones
COPY, LOST_WRITES, RESTORE = "copy", "loss of writes", "restore"
IN_PLACE = (LOST_WRITES, "recovery", "repair", "rollback")  # the reasons after which the parent exists no more


class Tip(NamedTuple):
    """The newest state of a history that the repository has."""

    position: int
    written_ms: int  # its last write was not later than this
    seen_ms: int  # the last time that can be restored
    digest: str = ""  # of a cluster's data, if it is known
    is_damaged: bool = False  # it may have later writes, which cannot be read
    dated_ms: int = 0  # about the time of its last write, or 0 if that is unknown
    stretches: tuple[Stretch, ...] = ()  # the last ones of a directory
    is_open: bool = False  # a follower may still add to it

    @property
    def stretch(self) -> Stretch | None:
        """The stretch of its last write, unless that is unrecorded."""
        return next((stretch for stretch in self.stretches if stretch.end == self.position), None)


def tip_of(backup: Backup) -> Tip:
    """Return the state of a backup, without its chain."""
    lineage = backup.history or Lineage(EARLIER, written_ms=backup.data_ms)
    tip = Tip(backup.position, lineage.written_ms, backup.data_ms, backup.digest)
    return tip._replace(dated_ms=lineage.dated_ms, stretches=lineage.stretches)


@dataclass(eq=False)
class History:
    """The backups of one history, oldest first. `lineage` is the record of the newest one that has a record."""

    backups: list[Backup]
    tip: Tip
    dismissed_position: int = -1  # the user has given it up as of this position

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

    @property
    def is_dismissed(self) -> bool:
        """True if it is kept only as the past of other histories."""
        return self.tip.position <= self.dismissed_position

    @cached_property
    def stretches(self) -> list[Stretch]:
        """The known stretches that lead to its tip, in order."""
        stored = (stretch for backup in self.backups if backup.history for stretch in backup.history.stretches)
        return _joined([*stored, *self.tip.stretches])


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
        own, tip = self.get(backup.history_id), tip_of(backup)
        added = History([backup], tip)
        if own is not None:
            added = History(
                [*own.backups, backup], max(tip, own.tip, key=attrgetter("position")), own.dismissed_position
            )
        return Histories([*(history for history in self.all if history is not own), added])

    def current(self) -> list[History]:
        """Return one history for each head that is not outdated. More than one are rivals."""
        standing = [one for one in self.all if not any(self.outdates(other, one) for other in self.all)]
        by_head = {self._heads[history.id][:2]: history for history in standing or self.all}
        return list(by_head.values())

    def outdates(self, newer: History, older: History) -> bool:
        if newer.is_dismissed or older.is_dismissed:
            return not newer.is_dismissed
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

    def needed_by_others(self, history: History) -> list[Backup]:
        """Return the backups of a history that are the past of another one, which has not been dismissed."""
        ends_ms: list[float] = []
        for other in self.all:
            if other is not history and not other.is_dismissed:
                # A history that `separated` has found would fall back into its parent without the writes that differ.
                is_child = bool(other.lineage.forks) and other.lineage.forks[-1].parent == history.id
                if is_child and other.id == _separated_id(other.backups[0]):
                    return history.backups
                ends_ms += [fork.ends_ms for fork in other.lineage.forks if fork.parent == history.id]
                ends_ms += [math.inf if ms is None else ms for one, ms in self.line(other) if one is history]
        return [backup for backup in history.backups if backup.data_ms <= max(ends_ms, default=-1)]

    def in_force(self, history: History, time_ms: int) -> str:
        """Return the id of this history, or of the ancestor that it had not replaced yet at this time."""
        head = self._heads[history.id]
        return next((fork.parent for fork in head.forks if time_ms < fork.ends_ms), head.history)

    def groups(self, *, trust_copies: bool) -> list[list[Backup]]:
        """Return the backups in groups, within which a later one may take the place of an earlier one in a prune.

        A history with writes that no other one has is the last of its own group. With `trust_copies`, the copies
        that release 0.10.0 has inferred count as proven, and the writes that a directory has lost as given up."""
        current = self.current()

        def repeats(one: History, other: History) -> bool:
            forks = (*one.lineage.forks, *other.lineage.forks)
            is_proven = trust_copies or all(not _is_guess(fork) or fork in self._heads[one.id].forks for fork in forks)
            return is_proven and other in current and self._heads[other.id][:2] == self._heads[one.id][:2]

        last = [
            one
            for one in self.all
            if one in current
            or not any(
                one.is_dismissed
                or self._includes(other, one, trust_copies=trust_copies)
                or self._has_lost(other, one, trust_copies=trust_copies)
                or repeats(one, other)
                for other in self.all
                if not other.is_dismissed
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
        """Return the histories with writes that this one lacks, unless the user has chosen to go on without them."""
        own = self._heads[history.id]
        chosen = [fork for fork in own.forks if fork.reason == RESTORE]
        if chosen and own.history == history.id and history.tip.position <= chosen[-1].start == own.forks[-1].start:
            chosen.pop()  # It has not gone on yet, so it may be a drill.
        return [
            other
            for other in self.all
            if self._heads[other.id].history == other.id != own.history
            and not other.is_dismissed
            and not any(self._heads[other.id].position <= fork.known.get(other.id, -1) for fork in chosen)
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
        if not trust_copies and any(map(_is_guess, older.lineage.forks[len(head.forks) :])):
            return False
        if head.position == 0 and not head.forks:  # a new database that is still empty
            return own.position > 0
        if head.history == own.history:
            return head.position < own.position
        return any(
            fork.parent == head.history and head.position <= fork.position and (trust_copies or not _is_guess(fork))
            for fork in own.forks
        ) or self._shares_stretch(newer, older)

    def _shares_stretch(self, newer: History, older: History) -> bool:
        """Like `_includes`, for histories of one database. Their fork may be older than the last shared write."""
        last = older.tip.stretch
        if last is None or older.tip.is_damaged or newer.lineage.database != older.lineage.database:
            return False
        if any(newer.id in fork.replaced for fork in older.lineage.forks):  # It has gone back on purpose.
            return False
        is_later = (newer.tip.position, self.all.index(newer)) > (older.tip.position, self.all.index(older))
        return is_later and last_shared([last], newer.stretches) == last.end

    def _has_lost(self, newer: History, older: History, *, trust_copies: bool) -> bool:
        """Return True if the database of `older` has become that of `newer`, and has lost its last writes.

        A directory may have lost them by mistake, so without `trust_copies` only a cluster's recovery counts."""
        head = self._heads[older.id]
        return any(
            self._leaves_behind(fork, head.history, head.position)
            for fork in self._heads[newer.id].forks
            if fork.reason in IN_PLACE and (trust_copies or fork.reason == "recovery")
        )

    def _leaves_behind(self, fork: Fork, history_id: str, position: float) -> bool:
        if position <= fork.known.get(history_id, -1):
            return True
        if (other := self.get(history_id)) is None or other.tip.is_damaged:
            return False
        # A database may have had writes before the fork that were stored only afterwards, as a lost machine has.
        written_ms = other.tip.written_ms
        if history_id == fork.parent and fork.unstored_since_ms < written_ms <= fork.unstored_until_ms:
            return True
        return history_id in fork.replaced and written_ms <= fork.ends_ms


def _is_guess(fork: Fork) -> bool:
    """Return True if only positions suggest that a copy has its parent's writes up to the fork."""
    return fork.reason == COPY and not fork.is_proven


def last_shared(ours: Iterable[Stretch], theirs: Iterable[Stretch]) -> int:
    """Return the last position that two lists of stretches have in common, or 0."""
    ends = {stretch.id: stretch.end for stretch in theirs}
    return max((min(stretch.end, ends[stretch.id]) for stretch in ours if stretch.id in ends), default=0)


def have_parted(ours: Iterable[Stretch], theirs: Sequence[Stretch]) -> bool:
    """Return True if two lists give some position to different stretches. `theirs` is in order."""
    for one in ours:
        first = bisect_right(theirs, one.start, key=attrgetter("end"))
        if any(other.start < one.end and other.id != one.id for other in theirs[first : first + 2]):
            return True
    return False


def _joined(stretches: Iterable[Stretch]) -> list[Stretch]:
    """Return each of these stretches once, as far as it is known to reach, and in order."""
    by_id = {stretch.id: stretch for stretch in sorted(stretches, key=attrgetter("end"))}
    return sorted(by_id.values(), key=attrgetter("end"))


def _separated_id(first: Backup) -> str:
    return hashlib.sha256(first.id.encode()).hexdigest()[:12]


def separated(backups: Sequence[Backup], later: Mapping[str, Sequence[Stretch]]) -> list[Backup]:
    """Return the backups of one history, of which those that have parted from the earlier ones get another history.

    Two copies of a directory may both continue a history, if neither could see the other's writes yet. `later` has the
    last stretches of chains, by the id of their base."""
    lines: list[tuple[list[Stretch], Lineage | None]] = []  # each with the record of its first backup, if it is new
    result = []
    for backup in backups:
        if (lineage := backup.history) is None or not (lineage.stretches or later.get(backup.id)):
            result.append(backup)
            continue
        own = _joined([*lineage.stretches, *later.get(backup.id, ())])
        line = next((line for line in lines if not have_parted(own, line[0])), None)
        if line is None and lines:
            position = last_shared(own, lines[0][0])
            ends_ms, known = backup.data_ms - 1, {lineage.id: position}
            fork = Fork(COPY, lineage.id, lineage.database, position, position, ends_ms, known, [], is_proven=True)
            history_id = _separated_id(backup)
            lines.append(line := ([], replace(lineage, id=history_id, forks=(*lineage.forks, fork))))
        elif line is None:
            lines.append(line := ([], None))
        stretches, first = line
        stretches[:] = _joined([*stretches[-COMPARED_STRETCHES:], *own])
        if first is not None:
            backup = replace(backup, history=replace(lineage, id=first.id, forks=first.forks))
        result.append(backup)
    return result
