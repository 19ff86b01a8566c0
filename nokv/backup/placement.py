"""Finds the history to which a new backup belongs (history.py). Pure.

A directory records its stretches of writing (nokv/engine/directory/ancestry.py), and each backup stores the last ones.
These prove how much of a history the directory has. It continues a history whose newest state it has, and otherwise
begins a new one at the last state that they share. A cluster and etcd cannot be copied by hand, so their ids suffice.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from nokv.backup.history import (
    CLOCK_STEP_MS,
    COPY,
    IN_PLACE,
    LOST_WRITES,
    RESTORE,
    Histories,
    History,
    have_parted,
    last_shared,
)
from nokv.backup.listing import EARLIER, Fork, Lineage
from nokv.engine.directory.ancestry import Stretch, clipped
from nokv.engine.directory.history import RESTORED_MS, Branch, Identity

FORKS_MAX = 64  # beyond this, a backup forgets the oldest ancestors that have no backup any more
STORED_STRETCHES = 64  # a backup stores this many of the newest stretches
FIRST_STRETCHES = 4  # and this many after the previous state, where two copies that are stored at once differ

type _Place = tuple[str, tuple[Fork, ...]]  # the id of a history, and its forks


class Sighting(NamedTuple):
    """A snapshot of a source that is being stored as a backup."""

    kind: str  # directory, cluster or etcd
    identity: Identity
    data_ms: int
    seed: Identity | None = None  # the directory from which a cluster has grown
    digest: str = ""
    founded_ms: int = 0  # all timestamps of a cluster are later than this
    stretches: Sequence[Stretch] = ()  # all records of a directory
    changed_ms: int = 0  # about the time of a directory's last write
    is_followed: bool = False  # a chain will follow this backup
    lost_from: str = ""  # the history whose writes its follower has seen it lose
    read_position: int = 0  # that follower has read the source up to here, but may not have stored it all yet
    checksum: int = 0  # this and the next are as in `Lineage`
    clock_ahead_ms: int = 0


def place(histories: Histories, seen: Sighting) -> Lineage:
    """Return the record of a new backup. The histories must have been read before its snapshot was taken."""
    identity = seen.identity
    history_id, forks = (_place_directory if seen.kind == "directory" else _place_cluster)(histories, seen)
    own = histories.get(history_id)
    before = own or (histories.get(forks[-1].parent) if forks else None)

    # 1. A cluster's timestamps rise without writes, so only its digest can show that it has had none.
    position = identity.position
    if seen.digest and own is not None and seen.digest == own.tip.digest:
        position = min(position, own.tip.position)
    elif seen.digest and own is None and seen.seed is not None and seen.seed.branches:
        branch = seen.seed.branches[-1]
        position = branch.start if (seen.digest, seen.seed.position) == (branch.digest, branch.start) else position

    # 2. Date the last write. The time of the snapshot is only a bound.
    stretches = clipped(seen.stretches, identity.position)
    written_ms, dated_ms = seen.data_ms, 0
    if stretches and stretches[-1].end == position:
        written_ms = stretches[-1].written_ms or seen.data_ms
        dated_ms = stretches[-1].written_ms or seen.changed_ms
    if own is not None and position == own.tip.position:
        written_ms, dated_ms = own.tip.written_ms, own.tip.dated_ms or dated_ms

    # 3. A time before one that is stored already may come twice. A cluster's own timestamps never do that.
    after_ms, era = (before.tip.seen_ms, before.lineage.era) if before else (0, 0)
    era += seen.data_ms < after_ms - CLOCK_STEP_MS and not (seen.kind == "cluster" and own)

    kept_forks = [fork for age, fork in enumerate(reversed(forks)) if age < FORKS_MAX or histories.get(fork.parent)]
    first = [one for one in stretches[:-STORED_STRETCHES] if before and one.end >= before.tip.position]
    return Lineage(
        history_id,
        identity.database,
        identity.location,
        identity.incarnation,
        position,
        written_ms,
        after_ms,
        era,
        forks=tuple(reversed(kept_forks)),
        checksum=seen.checksum,
        stretches=(*first[:FIRST_STRETCHES], *stretches[-STORED_STRETCHES:]),
        dated_ms=dated_ms,
        clock_ahead_ms=seen.clock_ahead_ms,
    )


def is_successor(histories: Histories, identity: Identity, stretches: Sequence[Stretch]) -> bool:
    """Return True if a directory is the one that these histories were stored from, or has been restored in its place.

    This only chooses a default source, so a copy that has every stored write does not count."""

    def has_tip(history: History) -> bool:
        last = history.tip.stretch
        return last is None or last_shared([last], stretches) == last.end

    def is_stored_in(database: int) -> bool:
        return any(
            (one.lineage.database, one.lineage.incarnation) == (database, identity.incarnation) and has_tip(one)
            for one in histories.all
        )

    if not identity.branches or any(one.lineage.database == identity.database for one in histories.all):
        return is_stored_in(identity.database)
    branch = identity.branches[-1]
    if branch.reason == RESTORE:
        return all(one.tip.position <= branch.known.get(one.id, -1) for one in histories.current())
    return is_stored_in(branch.database)


def _place_cluster(histories: Histories, seen: Sighting) -> _Place:
    """Place a cluster or etcd. Its location is its id, and its incarnation rises with a recovery."""
    identity = seen.identity
    same = [
        history
        for history in histories.all
        if history.lineage.location == identity.location
        # After a rollback, the same cluster may serve the directory again.
        and (seen.kind == "etcd" or not (identity.database and history.lineage.database != identity.database))
        and not history.is_earlier
    ]
    if same:
        reached = [history for history in same if history.lineage.incarnation <= identity.incarnation]
        if not reached:  # These are the servers that a recovery has given up.
            return _fork(histories, same[0], seen, COPY, position=0, start=0)
        parent = max(reached, key=lambda history: (history.lineage.incarnation, len(history.lineage.forks)))
        if parent.lineage.incarnation == identity.incarnation and not seen.lost_from:
            return parent.id, parent.lineage.forks
        return _fork(histories, parent, seen, "recovery", position=parent.backups[-1].position, start=0)
    earlier = histories.get(EARLIER)
    if earlier and earlier.is_earlier and _may_have_stored(earlier, seen):
        return EARLIER, ()
    if seen.seed is not None:
        return _place_directory(histories, seen._replace(identity=seen.seed, lost_from="", is_followed=False))
    return _place_new(histories, seen)


def _may_have_stored(earlier: History, seen: Sighting) -> bool:
    """Return True if the newest backup of a release without histories may be one of this cluster or etcd.

    Those releases gave a database no id, and recorded no seed. Unlike etcd, a cluster can be read at a past time."""
    newest = earlier.backups[-1]
    if newest.source != seen.kind or seen.identity.database or seen.seed is not None:
        return False
    return seen.founded_ms <= newest.data_ms if seen.kind == "cluster" else newest.position <= seen.identity.position


def _place_directory(histories: Histories, seen: Sighting) -> _Place:
    identity = seen.identity
    same = [history for history in histories.all if history.lineage.database == identity.database]
    if not same:
        return _place_new(histories, seen)
    stretches, current = clipped(seen.stretches, identity.position), histories.current()
    shared = {history.id: _shared_position(history, seen, stretches) for history in same}

    # 1. If its follower has seen it lose writes, it takes the place of what it was.
    if seen.lost_from in shared and (followed := histories.get(seen.lost_from)) is not None:
        position = shared[followed.id]
        return _fork(histories, followed, seen, LOST_WRITES, position=position, start=position)

    # 2. Otherwise it belongs to the history of which it has most.
    def has_all(history: History) -> bool:
        return shared[history.id] >= history.tip.position

    def is_elsewhere(history: History) -> bool:
        lineage = history.lineage
        has_moved = seen.is_followed and lineage.location != identity.location
        return not history.is_earlier and (has_moved or lineage.incarnation != identity.incarnation)

    def nearness(one: History) -> tuple[int, ...]:
        return has_all(one) and not is_elsewhere(one), shared[one.id], has_all(one), one in current

    parent = max(reversed(same), key=nearness)
    position = shared[parent.id]
    # A follower elsewhere may still add to that history, so a copy gets its own even before they differ.
    if has_all(parent) and not (parent.tip.is_open and is_elsewhere(parent)):
        return parent.id, parent.lineage.forks
    history_id, (*forks, fork) = _fork(histories, parent, seen, COPY, position=position, start=position)
    return history_id, (*forks, replace(fork, ends_ms=min(fork.ends_ms, _parted_ms(parent, stretches, fork))))


def _shared_position(history: History, seen: Sighting, stretches: Sequence[Stretch]) -> int:
    """Return the last position of a history of the same database that a directory is known to have."""
    identity, tip = seen.identity, history.tip

    # 1. They share the state in which the database began, their common stretches, and any state with the same rows.
    shared = max(identity.branches[-1].start if identity.branches else 0, last_shared(stretches, history.stretches))
    records = (backup.history for backup in history.backups if backup.position == identity.position)
    checksums = {record.checksum for record in records if record and record.checksum and seen.checksum}
    if checksums == {seen.checksum} and not have_parted(stretches, history.stretches):
        shared = identity.position

    # 2. A VM that was cloned with its memory goes on in the same stretch, which only other rows can reveal.
    if checksums - {seen.checksum}:
        return max(min(shared, identity.position - 1), 0)
    if shared < tip.position <= identity.position and _is_same_unrecorded(history, seen, stretches):
        return tip.position
    return min(shared, tip.position, identity.position)


def _is_same_unrecorded(history: History, seen: Sighting, stretches: Sequence[Stretch]) -> bool:
    """Return True if records are missing, and this is the very directory that the history was last stored from.

    Earlier releases record nothing, the oldest records are forgotten, and a promotion does not pass them on."""
    lineage, identity = history.lineage, seen.identity
    if history.backups[-1].source != "directory" or have_parted(stretches, history.stretches):
        return False
    if history.is_earlier:  # Its backups say nothing about their directory.
        return True
    needs_location = history.tip.stretch is not None and seen.kind == "directory"
    return lineage.incarnation == identity.incarnation and (lineage.location == identity.location or not needs_location)


def _parted_ms(parent: History, stretches: Sequence[Stretch], fork: Fork) -> int:
    """Return a time up to which the parent had no write that a copy lacks, or the fork's time if that is unknown."""
    if not any(one.start <= fork.position < one.end for one in parent.stretches):
        return fork.ends_ms
    known_ms = [one.written_ms for one in stretches if one.end <= fork.position]
    known_ms += [backup.data_ms for backup in parent.backups if backup.position <= fork.position]
    later_ms = [backup.data_ms - 1 for backup in parent.backups if backup.position > fork.position]
    return max(min([max(known_ms, default=0) + 1, *later_ms]), 0)


def _place_new(histories: Histories, seen: Sighting) -> _Place:
    """Place a database that has no backup in the repository."""
    identity = seen.identity
    for history in reversed(histories.all):
        for fork in reversed(history.lineage.forks):
            if fork.database == identity.database != 0:  # Its backups have been pruned, and its successor's remain.
                return fork.parent, history.lineage.forks[: history.lineage.forks.index(fork)]
    if not identity.branches:
        return _new_id(histories, identity, ""), ()

    # 1. Find the nearest ancestor with a backup.
    found = ((branch, _parent(histories, branch, seen)) for branch in reversed(identity.branches))
    branch, parent = next(((branch, parent) for branch, parent in found if parent), (identity.branches[-1], None))
    parent_id = parent.id if parent else branch.parent
    reason, position, start = branch.reason, branch.position, branch.start
    if parent is not None and reason != RESTORE:
        position = min(position, parent.tip.position)
        if reason in ("repair", "rollback") and (shared := _shared_before(parent, seen)) < parent.tip.position:
            reason, position = COPY, min(position, shared)  # It has not had all writes, so it may be a stale copy.
        start = start if branch.position <= position else 0

    # 2. Record what it has left behind. A database that is built in the place of another one has replaced that.
    replaced = {parent_id} if reason in IN_PLACE else set()
    if branch.reason not in ("repair", "rollback"):
        replaced |= {one.id for one in histories.all if one.lineage.location == identity.location}
    known = branch.known | {parent_id: max(position, branch.known.get(parent_id, 0))}
    restored_ms = known.pop(RESTORED_MS, 0)
    if parent is not None and reason in IN_PLACE:
        known[parent_id] = max(position, parent.tip.position)
    ends_ms = max(seen.data_ms, parent.tip.seen_ms if parent else 0)
    fork = Fork(reason, parent_id, branch.database, position, start, ends_ms, known, sorted(replaced), is_proven=True)
    if parent is not None and restored_ms:
        # The restore is dated by the parent's clock, if that is behind.
        restored_ms -= max(seen.clock_ahead_ms - parent.lineage.clock_ahead_ms, 0)
        since_ms = max(parent.tip.written_ms - CLOCK_STEP_MS, 0)
        fork = replace(fork, unstored_since_ms=since_ms, unstored_until_ms=max(restored_ms, 0))
    return _new_id(histories, identity, parent_id), (*(parent.lineage.forks if parent else ()), fork)


def _shared_before(parent: History, seen: Sighting) -> int:
    """Return the last position of a history that a directory has had before its repair or rollback."""
    if parent.backups[-1].source != "directory" or _is_same_unrecorded(parent, seen, seen.stretches):
        is_known = parent.tip.stretch is not None and any(one.id == parent.tip.stretch.id for one in seen.stretches)
        if not is_known:
            return parent.tip.position
    return last_shared(seen.stretches, parent.stretches)


def _parent(histories: Histories, branch: Branch, seen: Sighting) -> History | None:
    if branch.reason == RESTORE:
        return histories.get(branch.parent)
    same = [one for one in histories.all if one.lineage.location == branch.parent]
    same = same or [one for one in histories.all if one.lineage.database == branch.database != 0]
    if not same and branch.reason in IN_PLACE and not branch.database:
        # A repair may not know the id, and the databases of earlier releases have none.
        same = [one for one in histories.all if last_shared(seen.stretches, one.stretches)]
        same = same or [
            one for one in histories.all if one.is_earlier or one.lineage.location == seen.identity.location
        ]
    current = histories.current()

    def nearness(one: History) -> tuple[int, ...]:
        shared = last_shared(seen.stretches, one.stretches)
        return shared, shared >= one.tip.position, one.lineage.incarnation == seen.identity.incarnation, one in current

    return max(same, key=nearness, default=None)


def _fork(histories: Histories, parent: History, seen: Sighting, reason: str, *, position: int, start: int) -> _Place:
    """Begin a history for a database that has left `parent` without a new id."""
    ends_ms, known = max(seen.data_ms, parent.tip.seen_ms), {parent.id: position}
    fork = Fork(reason, parent.id, parent.lineage.database, position, start, ends_ms, known, [], is_proven=True)
    if reason in IN_PLACE:
        fork = replace(fork, known={parent.id: max(parent.tip.position, seen.read_position)}, replaced=[parent.id])
    return _new_id(histories, seen.identity, parent.id), (*parent.lineage.forks, fork)


def _new_id(histories: Histories, identity: Identity, parent_id: str) -> str:
    """Return the id of a new history. Two processes that back up the same database at once compute the same one."""
    cluster = "" if "/" in identity.location else identity.location  # A directory may be mounted under many names.
    taken = {one.id for one in histories.all} | {
        name for one in histories.all for fork in one.lineage.forks for name in fork.known
    }
    texts = (repr((identity.database, identity.incarnation, cluster, parent_id)) + "+" * attempt for attempt in count())
    return next(name for text in texts if (name := hashlib.sha256(text.encode()).hexdigest()[:12]) not in taken)
