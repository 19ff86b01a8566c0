"""Removes old backups and the files that only they used.

Backups share files, and a new backup may begin at any time, on another machine and without a lock. A prune therefore
has two phases. It first marks backups as PRUNED, so that no later backup builds on them. `_sweep` then deletes the
files that no other backup names, but only if no backup is running that could have seen them unmarked.
docs/internals/formats/backup.md says why each step is safe.

The marks are empty files in a backup's folder (catalog.py), and a backup's *list* names the files that it needs. A
*follower* is a running `backup follow`. It stores a backup, its *base*, and then a *chain* of changes (chain.py).
"""

import contextlib
import re
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial

from nokv.backup.catalog import (
    ABANDONED,
    DISMISSED,
    PRUNED,
    RUNNING,
    STARTED,
    Catalog,
    is_marker,
    read_catalog,
    read_histories,
)
from nokv.backup.chain import SILENCE_S_MAX, Chain, delete_chain, read_chain
from nokv.backup.listing import BACKUP_FILE, RUN_FILE, Backup
from nokv.backup.repository import Repository, open_storage
from nokv.backup.storage import CHANGES, Archived, Storage, holds, write_once
from nokv.backup.upload import has_exited, read_owner
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Corruption, NotFound, UsageError

__all__ = ["Pruned", "discard", "expire", "prune", "retained"]

IDLE_MS_MAX = 6 * 3600 * 1000  # an unfinished backup that stored nothing for this long is abandoned
GAP_MS_MIN = 60_000  # a shorter gap between backups is never taken for a jump of the clock
# The files of a database, of which a backup of format 1 or 2 consists.
_DATABASE_FILE = re.compile(r"[0-9]{6,}\.(sst|val)|MANIFEST-[0-9]+|CURRENT|MODE\.json|ORIGIN-[0-9]+|wal/[0-9]+\.wal")


@dataclass(slots=True, frozen=True)
class Pruned:
    """The result of `prune`.

    `deferred` is True if no file was deleted because a backup was running or arriving. The next prune deletes them.
    `shared` has the backups of a removed history that stay, because they are the past of another one.
    """

    kept: list[str]
    removed: list[str]
    freed_bytes: int
    deferred: bool
    shared: list[str] = field(default_factory=list)


def retained(backups: Sequence[Backup], *, last: int, daily: int, weekly: int, monthly: int = 0) -> set[str]:
    """Return the ids to keep of one source's backups, which are given oldest first.

    Days, ISO weeks and months are local, and count only if they have a backup.
    """
    kept: set[str] = set()
    for count, pattern in ((last, ""), (daily, "%Y-%m-%d"), (weekly, "%G-%V"), (monthly, "%Y-%m")):
        newest: dict[str, str] = {}
        for backup in reversed(backups):
            # For `last`, each backup is a period of its own.
            period = datetime.fromtimestamp(backup.data_ms / 1000).strftime(pattern) or backup.id
            newest.setdefault(period, backup.id)
        kept.update(list(newest.values())[:count])
    return kept


def prune(
    place: Repository,
    *,
    keep_last: int = 0,
    keep_daily: int = 0,
    keep_weekly: int = 0,
    keep_monthly: int = 0,
    remove: Collection[str] = (),
    source: str | None = None,
    history: str | None = None,
    dry_run: bool = False,
) -> Pruned:
    """Remove the backups in `remove` or in `history`, those that no rule keeps, and those whose process has died.

    The backups of `history` that are the past of another one stay, but no longer compete with it. The rules apply
    separately to each source, and to each history with writes that no other one has. They never apply to what a
    follower keeps. Raises Corruption, and changes nothing, if a list or the newest kept backup is damaged.
    """
    # 1. Check the arguments, and that it is known which files each remaining backup needs.
    policy = (keep_last, keep_daily, keep_weekly, keep_monthly)
    if min(policy) < 0 or not (any(policy) or remove or history):
        hint = "--keep-last N, --keep-daily N, --keep-weekly N or --keep-monthly N"
        raise UsageError("say which backups to keep", hint=hint)
    keep = partial(retained, last=keep_last, daily=keep_daily, weekly=keep_weekly, monthly=keep_monthly)
    storage = open_storage(place)
    catalog = read_catalog(storage)
    only = None if source is None else catalog.find_source(source)
    unneeded, shared, position = (set(), [], 0) if history is None else _of_history(storage, catalog, history, only)
    removed = set(remove) | unneeded
    complete = {backup.id for backup in catalog.backups}
    if unknown := sorted(removed - complete - catalog.not_whole().keys()):
        raise NotFound(f"{storage.name} holds no backup {unknown[0]}")
    if not catalog.folders:
        raise NotFound(f"{storage.name} holds no backup", hint="check the path; is it mounted?")
    if lost := sorted(catalog.damaged.keys() - catalog.known.keys() - removed):
        options = " ".join(f"--backup {other}" for other in lost)
        hint = f"restore that file, or remove what needs it: nokv backup prune REPOSITORY {options}"
        raise Corruption(f"backup {lost[0]} is damaged: {catalog.damaged[lost[0]]}", path=storage.name, hint=hint)

    # 2. Apply the rules to each group.
    for name, all_backups in catalog.sources(_listed(catalog, removed)).items():
        if not any(policy) or only not in (None, name):
            continue
        for backups in read_histories(storage, catalog, all_backups).groups(trust_copies=False):
            # A backup that lacks a file, or that another prune may be removing, never takes the place of a good one.
            good = [b for b in backups if b.id in complete and ABANDONED not in catalog.folders[b.id]]
            surplus = {backup.id for backup in backups} - keep(backups) - keep(good)
            # No file may have been stored for a long time, so only this machine's clock can tell the present.
            now_ms = int(time.time() * 1000)
            surplus -= _kept_by_followers(storage, catalog, good, surplus, now_ms, file_now_ms=now_ms)
            if surplus:  # Older backups may go only if the newest one can be restored.
                newest = backups[-1] if backups[-1].id in catalog.damaged or not good else good[-1]
                _check_intact(storage, newest)
            removed |= surplus

    # 3. Mark the backups, and delete their files.
    shared = [folder for folder in shared if folder not in removed]
    for folder in () if dry_run else shared:
        _mark(storage, folder, f"{DISMISSED}{position}")
    return replace(_remove(storage, catalog, removed, dry_run=dry_run), shared=shared)


def _of_history(
    storage: Storage, catalog: Catalog, history_id: str, source: str | None
) -> tuple[set[str], list[str], int]:
    """Return the ids of a history's backups that may go, those that another history needs, and its position.

    Raises UsageError if several sources have a history with this id."""
    found = {}
    for name, backups in catalog.sources(catalog.committed()).items():
        if source in (None, name) and (histories := read_histories(storage, catalog, backups)).get(history_id):
            found[name] = histories
    if not found:
        raise NotFound(f"there is no backup of history {history_id}", hint="nokv backup list shows the histories")
    if len(found) > 1:
        raise UsageError(f"{', '.join(found)} all have a history {history_id}", hint="choose one with --source NAME")
    (histories,) = found.values()
    history = histories.get(history_id)
    assert history is not None
    shared = [backup.id for backup in histories.needed_by_others(history)]
    return {backup.id for backup in history.backups}.difference(shared), shared, history.tip.position


def expire(storage: Storage, source: str, now_ms: int, earlier: Catalog | None = None) -> Pruned:
    """Remove the bases and changes of a source that are older than its follower keeps. Other backups stay."""
    catalog = read_catalog(storage, earlier)
    removed: set[str] = set()
    # The caller has just stored a base, so the newest file has the present time of the repository's clock.
    file_now_ms = max((file.modified_ms for files in catalog.folders.values() for file in files.values()), default=0)
    # `--keep` promises nothing beyond its period, not even for writes that the directory has lost.
    for backups in read_histories(storage, catalog, catalog.sources().get(source, [])).groups(trust_copies=True):
        followed = catalog.followed(backups)
        # Another follower, which keeps everything, may have made the newest base just now.
        has_period = bool(followed and catalog.keep_s(followed[-1].id))
        older = {base.id for base in followed[:-1]} if has_period else set()
        removed |= older - _kept_by_followers(storage, catalog, backups, older, now_ms, file_now_ms)
    return _remove(storage, catalog, removed)


def discard(storage: Storage, backup_id: str) -> None:
    """Delete a base that has failed before it could commit, and its chain. No other backup can use its files."""
    names = {stored.path.partition("/")[2] for stored in storage.list(backup_id)}
    if names and ABANDONED not in names:
        _mark(storage, backup_id, ABANDONED)
        names.add(ABANDONED)
    delete_chain(storage, backup_id)
    # The markers go last, so that a prune finishes the work if this is interrupted.
    for name in sorted(filter(_is_ours, names), key=lambda name: (name == ABANDONED, is_marker(name))):
        storage.delete(f"{backup_id}/{name}")


def _kept_by_followers(
    storage: Storage, catalog: Catalog, backups: list[Backup], ids: set[str], now_ms: int, file_now_ms: int
) -> set[str]:
    """Return those of `ids` that must stay for the sake of a follower. `backups` are one group, oldest first.

    The period is that of the newest follower, or the longest of those that are running. The last backup from before the
    period stays too, because after a long pause it is the only copy of the data as it was. A follower without a period
    has its chain kept only while it runs, or while that has the newest data. `file_now_ms` is the present on the clock
    that dates the repository's files."""

    def may_run(chain: Chain) -> bool:
        if chain.ending is not None:
            return False
        silence_ms = SILENCE_S_MAX * 1000
        if physical_ms(chain.until) > now_ms - silence_ms:
            return True
        # Another history may be on a machine whose clock differs, so the times of its files count too.
        is_elsewhere = chain.base.history_id != backups[-1].history_id
        return is_elsewhere and _last_stored_ms(storage, catalog, chain.base) > file_now_ms - silence_ms

    followed = catalog.followed(backups)
    if not ids & {base.id for base in followed}:
        return set()

    # 1. Find the period.
    newest_by_period = {catalog.keep_s(base.id) or 0: base for base in followed}
    keep_s = max(
        period_s
        for period_s, base in newest_by_period.items()
        if base is followed[-1] or may_run(read_chain(storage, base))
    )

    # 2. Keep the bases within it, beginning with the last backup before it. A clock that is ahead shows as a gap, so
    # the longest gap does not count towards the period.
    newest_ms = physical_ms(read_chain(storage, backups[-1]).until)
    cutoff_ms = now_ms - keep_s * 1000
    gaps_ms = [now_ms - newest_ms]
    for backup in backups:
        if backup.history and backup.history.after_ms and cutoff_ms < backup.data_ms <= now_ms + GAP_MS_MIN:
            gaps_ms.append(backup.data_ms - backup.history.after_ms)
    if keep_s and max(gaps_ms) > GAP_MS_MIN:
        cutoff_ms -= max(gaps_ms)
    first = max((index for index, backup in enumerate(backups) if backup.data_ms <= cutoff_ms), default=0)
    kept = {base.id for base in catalog.followed(backups[first:] if keep_s else ())}

    # 3. Keep an older base whose chain may still grow, reaches into the period, or is ahead of the newest backup.
    for chain in (read_chain(storage, base) for base in followed if base.id in ids - kept):
        if may_run(chain) or physical_ms(chain.until) > min(cutoff_ms, newest_ms):
            kept.add(chain.base.id)
    return kept


def _last_stored_ms(storage: Storage, catalog: Catalog, backup: Backup) -> int:
    """Return the time at which the repository has last received a file of a backup or of its chain."""
    files = [*catalog.folders[backup.id].values(), *storage.list(f"{CHANGES}/{backup.id}")]
    return max(file.modified_ms for file in files)


def _remove(storage: Storage, catalog: Catalog, removed: set[str], *, dry_run: bool = False) -> Pruned:
    """Prune the backups in `removed` and the dead ones. A dry run only computes the result."""
    dead = {folder for folder in catalog.unfinished if _is_dead(storage, catalog, folder)} - removed
    # An unfinished backup that the user has named may still commit, so it is treated like one that seems dead.
    dead |= removed & catalog.running
    removed = removed - catalog.running
    kept_ids = [backup.id for backup in catalog.backups if backup.id not in removed]
    if dry_run:
        gone = catalog.pruned | removed | dead
        chains = (storage.list(f"{CHANGES}/{folder}") for folder in gone if catalog.keep_s(folder) is not None)
        size = sum(_garbage(catalog, gone).values()) + sum(stored.size for chain in chains for stored in chain)
        return Pruned(kept_ids, sorted(removed | dead), freed_bytes=size, deferred=_is_busy(catalog, gone))

    removed |= _abandon(storage, catalog, dead)
    for folder in sorted(removed):
        _mark(storage, folder, PRUNED)
    freed_bytes, deferred = _sweep(storage, catalog) if removed or catalog.pruned else (0, False)
    return Pruned(kept_ids, sorted(removed), freed_bytes, deferred)


def _listed(catalog: Catalog, without: set[str]) -> list[Backup]:
    """Return the committed backups, except those with an id in `without`."""
    return [backup for backup in catalog.committed() if backup.id not in without]


def _check_intact(storage: Storage, backup: Backup) -> None:
    """Raise Corruption if a file is damaged. The links are left out, because the catalog has checked them."""
    for file in sorted(set(backup.files) - set(backup.links), key=lambda file: file.name):
        with contextlib.suppress(Archived):  # it is there, and cannot be checked
            if not holds(storage, file):
                hint = f"make a new backup with --full, or remove this one with --backup {backup.id}"
                raise Corruption(
                    f"the newest backup is damaged: {file.name}", path=f"{storage.name}/{file.path}", hint=hint
                )


def _is_idle(catalog: Catalog, folder: str) -> bool:
    """Return True if nothing was stored in a folder for IDLE_MS_MAX."""
    return time.time() * 1000 - max(file.modified_ms for file in catalog.folders[folder].values()) > IDLE_MS_MAX


def _is_marked(catalog: Catalog, folder: str) -> bool:
    """Return True if a folder has a file that only a backup can have made. Release 0.2.0 wrote none until its end."""
    return any(is_marker(name) or name == BACKUP_FILE or RUN_FILE.fullmatch(name) for name in catalog.folders[folder])


def _is_dead(storage: Storage, catalog: Catalog, folder: str) -> bool:
    """Return True if the process that makes an unfinished backup seems to have died.

    If this guess is wrong, that backup fails and nothing else is lost.
    """
    names = catalog.folders[folder]
    if not _is_marked(catalog, folder):  # it may not be a backup at all
        return False
    if ABANDONED in names or _is_idle(catalog, folder):
        return True

    return has_exited(storage, read_owner(storage, f"{folder}/{RUNNING if RUNNING in names else STARTED}"))


def _abandon(storage: Storage, catalog: Catalog, folders: set[str]) -> set[str]:
    """Mark unfinished backups as abandoned, and return those that can no longer succeed.

    Each backup looks for that marker after it has committed. One that has committed before is left as it was.
    """
    if not folders:
        return set()
    for folder in sorted(folders):
        _mark(storage, folder, ABANDONED)
    failed = folders & read_catalog(storage, catalog).unfinished.keys()
    for folder in sorted(folders - failed):
        storage.delete(f"{folder}/{ABANDONED}")
    return failed


def _mark(storage: Storage, folder: str, marker: str) -> None:
    with contextlib.suppress(FileExistsError):  # another prune was faster
        write_once(storage, f"{folder}/{marker}", b"", private=False)


def _is_busy(catalog: Catalog, pruned: set[str]) -> bool:
    """Return True if a backup may need files that no list in the catalog names."""
    unknown = (catalog.damaged.keys() - catalog.known.keys()) | catalog.running
    return any(_is_marked(catalog, folder) or not _is_idle(catalog, folder) for folder in unknown - pruned)


def _is_ours(name: str) -> bool:
    """Return True for a name that a backup of some release gives to a file. No other file is ever deleted."""
    return is_marker(name) or name == BACKUP_FILE or bool(RUN_FILE.fullmatch(name) or _DATABASE_FILE.fullmatch(name))


def _garbage(catalog: Catalog, pruned: set[str]) -> dict[str, int]:
    """Return the size of each file in the `pruned` folders that no other backup needs, by its path."""
    used = {file.path for backup in _listed(catalog, pruned) for file in backup.files}
    # A backup whose list is archived may use the files of those that began before it, and any stored before its end.
    archived = catalog.archived.keys() - pruned
    after_id = max(archived, default="")
    after_ms = max((file.modified_ms for folder in archived for file in catalog.folders[folder].values()), default=-1)
    return {
        file.path: file.size
        for folder in sorted(pruned)
        if folder > after_id
        for name, file in catalog.folders[folder].items()
        if name != PRUNED and _is_ours(name) and file.path not in used and file.modified_ms > after_ms
    }


def _sweep(storage: Storage, earlier: Catalog) -> tuple[int, bool]:
    """Delete the files that only pruned backups use. Return the bytes freed, and True if this had to be deferred.

    It is deferred while a backup runs. A backup that could have seen a pruned list wrote STARTED before that, so the
    second listing shows it.
    """
    catalog = read_catalog(storage, earlier)
    garbage = _garbage(catalog, catalog.pruned)
    if not garbage and not _emptied(catalog, garbage):
        return 0, False
    again = read_catalog(storage, catalog)
    same = catalog.committed() == again.committed() and catalog.pruned == again.pruned
    if not same or _is_busy(again, pruned=set()) or catalog.archived.keys() != again.archived.keys():
        return 0, True

    # A chain goes before the marker of its base, because nothing else leads to it.
    freed = 0
    for folder in catalog.pruned:
        if catalog.keep_s(folder) is not None:
            freed += delete_chain(storage, folder)
    for path in garbage:
        storage.delete(path)
    for folder in _emptied(catalog, garbage):
        storage.delete(f"{folder}/{PRUNED}")
    return freed + sum(garbage.values()), False


def _emptied(catalog: Catalog, garbage: Collection[str]) -> list[str]:
    """Return the pruned folders that hold nothing but garbage. One with a user's file keeps its marker."""
    return [
        folder
        for folder in sorted(catalog.pruned)
        if all(name == PRUNED or file.path in garbage for name, file in catalog.folders[folder].items())
    ]
