"""Finds the backups in a repository and their states, and chooses one to restore (docs/internals/formats/backup.md).

A repository has no index and no lock, because it may be a bucket that several machines write to, or a copy that is
still arriving. Each backup has a folder, and the marker files in that folder give its state. One listing therefore
shows the state of all backups. A backup's *list* names its files, some of which belong to earlier backups. A *run*
holds the rows that differ from an earlier backup, the *parent*, and a *link* is the entry that names the parent's list.
A *follower* is a process that keeps storing the changes after a backup, as a `Chain`.

A restore must never silently fall back to older data. If a backup that cannot be read might be the newest one, `choose`
refuses, and the user has to name the backup to restore.
"""

import contextlib
import hashlib
import heapq
import os
import re
import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, NamedTuple

from nokv.backup.background import in_parallel
from nokv.backup.chain import CHAINS_WATCHED, SILENCE_S_MAX, Chain, Ending, last_changes, read_chain, read_tip
from nokv.backup.history import Histories, History, by_history, separated
from nokv.backup.listing import BACKUP_FILE, RUN_FILE, RUNS_FORMAT, SIZE_MAX, Backup, BackupFile, decode_backup, id_ms
from nokv.backup.repository import Repository, open_storage
from nokv.backup.storage import Archived, Storage, Stored, list_backups
from nokv.backup.times import format_time
from nokv.cluster.timestamps import compose, physical_ms
from nokv.errors import Corruption, NotFound, UsageError

STARTED = "STARTED"  # a backup writes it first
COMMITTED = "COMMITTED"  # a backup writes it last
RUNNING = "RUNNING"  # release 0.3.0 wrote it first, and committed by deleting it
ABANDONED = "ABANDONED"  # the backup has failed, or a prune believes that its process has died
PRUNED = "PRUNED"  # the backup is removed, but its files stay as long as other backups use them
MARKERS = frozenset({STARTED, COMMITTED, RUNNING, ABANDONED, PRUNED})
FOLLOWED = "FOLLOWED-"  # a chain follows this backup. The name ends with the seconds that its follower keeps, or 0
_FOLLOWED = re.compile(rf"{FOLLOWED}([0-9]{{1,12}})", re.ASCII)
DISMISSED = "DISMISSED-"  # its history is kept only as the past of others. The name ends with its position then
_DISMISSED = re.compile(rf"{DISMISSED}([0-9]{{1,20}})", re.ASCII)
# An id is a time, a hyphen, the hexadecimal digits of the source's tag, and random ones.
CHAINS_COMPARED = 64  # this many of a history's newest chains are read to find those of a copy, which is ten days
_TAG_DIGITS = 4
_RANDOM_DIGITS = 4


@dataclass(slots=True)
class Catalog:
    """The contents of a repository.

    `read_catalog` gives each folder one of five states, and enters it in the field for that state:

    - complete (`backups`): committed, and every file that it needs is there. The one with the oldest data is first.
    - `damaged`: committed, but a file is invalid or missing, even if only because a copy has not received it yet.
    - `unfinished`: not committed.
    - `archived`: its list cannot be read now.
    - `pruned`: removed, though other backups may still use its files.

    The other fields cache what was read from the repository, whatever the state.
    """

    # The states. Each dictionary maps an id to the reason why that backup is not complete.
    backups: list[Backup] = field(default_factory=list)
    damaged: dict[str, str] = field(default_factory=dict)
    unfinished: dict[str, str] = field(default_factory=dict)
    archived: dict[str, str] = field(default_factory=dict)
    pruned: set[str] = field(default_factory=set)

    # The caches, by backup id.
    folders: dict[str, dict[str, Stored]] = field(default_factory=dict)  # the files in the listing, by name
    known: dict[str, Backup] = field(default_factory=dict)  # the decoded lists, even if files that they name are lost
    lists: dict[str, BackupFile] = field(default_factory=dict)  # the path, size and checksum of each decoded list

    @property
    def running(self) -> set[str]:
        """The ids of the backups that have not committed."""
        return set(self.unfinished)

    def not_whole(self) -> dict[str, str]:
        """Return the reason for each backup that is not complete."""
        return self.damaged | self.unfinished | self.archived

    def is_committed(self, backup_id: str) -> bool:
        """Return True if the backup has committed, is not pruned, and has a valid list. It may lack some files."""
        return backup_id in self.known and backup_id not in self.unfinished and backup_id not in self.pruned

    def committed(self) -> list[Backup]:
        """Return the committed backups in the current listing, including those that lack some files."""
        return [backup for folder, backup in self.known.items() if folder in self.folders and self.is_committed(folder)]

    def keep_s(self, backup_id: str) -> int | None:
        """Return the time for which the follower of this backup keeps changes, or 0. Return None without a follower."""
        matches = map(_FOLLOWED.fullmatch, self.folders.get(backup_id, ()))
        return next((int(match[1]) for match in matches if match), None)

    def followed(self, backups: Iterable[Backup]) -> list[Backup]:
        """Return those of the backups that are the bases of a follower."""
        return [backup for backup in backups if self.keep_s(backup.id) is not None]

    def dismissed_position(self, backups: Iterable[Backup]) -> int:
        """Return the position up to which the user has given up the history of these backups, or -1."""
        matches = (_DISMISSED.fullmatch(name) for backup in backups for name in self.folders.get(backup.id, ()))
        return max((int(match[1]) for match in matches if match), default=-1)

    def chain(self, backup: Backup) -> list[Backup]:
        """Return the backups that wrote the runs of this one, oldest first."""
        ancestors = [self.known[_folder_of(link.path)] for link in backup.links]
        return [*ancestors, backup][: backup.runs]  # The slice leaves out a backup that has added no run.

    def sources(self, backups: Iterable[Backup] | None = None) -> dict[str, list[Backup]]:
        """Return the complete backups, or these, by the name of their source. Each list has the oldest data first."""
        by_name: dict[str, list[Backup]] = {}
        for backup in sorted(self.backups if backups is None else backups, key=lambda backup: backup.order):
            by_name.setdefault(backup.name or f"unknown {backup.source}", []).append(backup)
        return by_name

    def find_source(self, text: str) -> str:
        """Return the source with this name, this path or this last part of its path."""
        names = list(self.sources(self.committed()))
        # The first kind of match that has a result decides. The path of a source is the part of its name after a colon.
        for matches in (
            [name for name in names if name == text],
            [name for name in names if name.partition(":")[2] in (text, os.path.realpath(text))],
            [name for name in names if name.endswith(f"/{text.rstrip('/')}")],
        ):
            if len(matches) == 1:
                return matches[0]
            if matches:
                raise UsageError(f"{text} fits several sources: {', '.join(matches)}", hint="give its full name")
        raise NotFound(f"there is no backup of {text}", hint=f"the sources are: {', '.join(names) or 'none'}")

    def may_have(self, source: str) -> bool:
        """Return True if a backup that was committed, even an unreadable one, may be of this source."""
        try:
            self.find_source(source)
        except NotFound:
            unknown = (self.damaged | self.archived).keys() - self.known.keys()
            # A source that is given by a part of its name has another tag.
            named = {source_tag(name) for name in self.sources(self.committed())}
            return any(_tag_of(backup_id) not in named for backup_id in unknown)
        return True


def _folder_of(path: str) -> str:
    """Return the folder, which is the id of a backup, of a path such as ID/NAME."""
    return path.partition("/")[0]


def is_marker(name: str) -> bool:
    return name in MARKERS or bool(_FOLLOWED.fullmatch(name) or _DISMISSED.fullmatch(name))


def source_tag(name: str) -> str:
    """Return the part of an id that identifies the source, even if the backup's list is lost."""
    return hashlib.sha256(name.encode(errors="backslashreplace")).hexdigest()[:_TAG_DIGITS]


def _tag_of(backup_id: str) -> str:
    """Return the source's tag in an id, which is TIME-TAG and random digits. It is "" for release 0.2.0."""
    return backup_id.partition("-")[2][:-_RANDOM_DIGITS]


def next_id_ms(storage: Storage, name: str, now_ms: int) -> int:
    """Return the time for the id of a new backup of the source `name`: `now_ms`, unless an earlier id is ahead of it.

    The ids of a source therefore record the order of its backups, even of those whose lists cannot be read."""
    try:
        folders = {_folder_of(stored.path) for stored in list_backups(storage)}
    except NotFound:  # the first backup creates the repository
        return now_ms
    tags = ("", source_tag(name))
    return max([now_ms, *(id_ms(folder) + 1 for folder in folders if _tag_of(folder) in tags)])


def read_catalog(storage: Storage, earlier: Catalog | None = None) -> Catalog:
    """List the repository, and read the lists of its backups. Those that `earlier` knows are not read again."""
    catalog = Catalog()
    for stored in list_backups(storage):
        folder, _, name = stored.path.partition("/")
        catalog.folders.setdefault(folder, {})[name] = stored
    if earlier is not None:
        for folder, backup in earlier.known.items():
            # A list never changes, but it may have been lost or overwritten.
            listed = catalog.folders.get(folder, {}).get(BACKUP_FILE)
            if listed is not None and listed == earlier.folders.get(folder, {}).get(BACKUP_FILE):
                catalog.known[folder], catalog.lists[folder] = backup, earlier.lists[folder]
    for folder in sorted(catalog.folders):
        try:
            try:
                _add(catalog, storage, folder)
            except Corruption:
                # A listing is not atomic, so a backup or a prune may have changed the folders meanwhile.
                _list_again(catalog, storage, folder)
                _add(catalog, storage, folder)
        except Archived as error:
            catalog.archived[folder] = str(error)
        except Corruption as error:
            catalog.damaged[folder] = str(error)
    catalog.backups = _interleaved(catalog.sources().values())
    return catalog


def _interleaved(sources: Iterable[list[Backup]]) -> list[Backup]:
    """Merge the backups of several sources by the time of their data. Those of one source keep their order."""
    return list(heapq.merge(*sources, key=lambda backup: backup.data_ms))


def read_histories(storage: Storage, catalog: Catalog, backups: list[Backup]) -> Histories:
    """Return the histories of these backups of one source, which are given oldest first."""
    chain_of = cache(partial(read_chain, storage))
    return _with_tips(storage, catalog, _group(storage, catalog, backups, chain_of, CHAINS_COMPARED), chain_of)


def _watched(catalog: Catalog, backups: list[Backup], chain_of: Callable[[Backup], Chain]) -> list[Chain]:
    return [replace(chain_of(base), base=base) for base in catalog.followed(backups)[-CHAINS_WATCHED:]]


def _older_chains(storage: Storage, bases: list[Backup]) -> list[Chain]:
    """Return the chains that no new base of their own follower has replaced, each with only its last link."""

    def end_of(base: Backup) -> Chain:
        chain = read_chain(storage, base)
        return replace(chain, links=chain.links[-1:])

    return [chain for chain in in_parallel(end_of, bases) if chain.ending is not Ending.CONTINUED]


def _group(
    storage: Storage, catalog: Catalog, backups: list[Backup], chain_of: Callable[[Backup], Chain], compared: int
) -> list[list[Backup]]:
    """Group the backups of one source by their history, and tell apart the copies that have continued the same one.

    `compared` is the number of each history's newest chains that are read for this."""
    result: list[Backup] = []
    for group in by_history(backups):
        later = {}
        chains: list[Chain] = []
        if len(group) > 1 and group[-1].source == "directory":
            older = catalog.followed(group)[-compared:-CHAINS_WATCHED]
            chains = [*_older_chains(storage, older), *_watched(catalog, group, chain_of)]
        # A chain that its own follower has replaced by a new base cannot have parted from that.
        if any(chain.base is not group[-1] and chain.ending is not Ending.CONTINUED for chain in chains):
            for chain in chains:
                with contextlib.suppress(Corruption, Archived):  # A restore that needs the object reports that.
                    later[chain.base.id] = last_changes(storage, chain).stretches if chain.links else ()
        result += separated(group, later)
    places = {backup.id: place for place, backup in enumerate(backups)}
    return by_history(sorted(result, key=lambda backup: places[backup.id]))


def _with_tips(
    storage: Storage, catalog: Catalog, groups: list[list[Backup]], chain_of: Callable[[Backup], Chain]
) -> Histories:
    def history(group: list[Backup]) -> History:
        tip = read_tip(storage, group[-1], _watched(catalog, group, chain_of))
        return History(group, tip, catalog.dismissed_position(group))

    return Histories([history(group) for group in groups])


def describe(history: History) -> str:
    """Return the words by which a user can tell a history from the others."""
    lineage = history.lineage
    begun = f", begun by a {lineage.forks[-1].reason}" if lineage.forks else ""
    written = f"last write by {format_time(history.tip.dated_ms)}" if history.tip.dated_ms else "last write unknown"
    written = "a damaged end" if history.tip.is_damaged else written
    return f"history {history.id} ({lineage.location}{begun}, {written})"


def newest(place: Repository) -> dict[str, int]:
    """Return the Unix time in milliseconds of the newest backed-up data of each source."""
    return freshness(place).newest_ms


class Freshness(NamedTuple):
    """How recent the backups are, by the name of their source."""

    newest_ms: dict[str, int]
    chains: dict[str, Chain]
    """For each source that a follower keeps, the chain that it has written last."""
    rivals: dict[str, str]
    """For each source in which several histories have gone on, a sentence that names them."""

    def followers(self, now_s: float) -> dict[str, dict[str, Any]]:
        """Return the lag and the state of each source's follower. An idle one reports only with its heartbeat."""
        followers = {}
        for name, chain in self.chains.items():
            lag_s = max(int(now_s - physical_ms(chain.until) / 1000), 0)
            if name in self.rivals:
                followers[name] = {"lag_s": lag_s, "state": "branched", "why": self.rivals[name]}
            elif chain.ending is not None and chain.ending is not Ending.CONTINUED:
                followers[name] = {"lag_s": lag_s, "state": "ended", "why": chain.ending.value}
            elif lag_s > SILENCE_S_MAX:
                followers[name] = {"lag_s": lag_s, "state": "stalled", "why": "the follower has stalled or died"}
            else:
                followers[name] = {"lag_s": lag_s, "state": "following", "why": ""}
        return followers


def freshness(place: Repository) -> Freshness:
    storage = open_storage(place)
    catalog = read_catalog(storage)
    result = Freshness({}, {}, {})
    for name, backups in catalog.sources().items():
        chain_of = cache(partial(read_chain, storage))
        groups = _group(storage, catalog, backups, chain_of, CHAINS_WATCHED)
        if len(groups) > 1:  # The backups of a stale machine must not hide that the others are old.
            histories = _with_tips(storage, catalog, groups, chain_of)
            *rivals, current = histories.current()
            if rivals:
                result.rivals[name] = f"{' and '.join(map(describe, [*rivals, current]))} have all gone on"
            latest = [one for one, ends_ms in histories.line(current) if ends_ms is None]
            backups = sorted((backup for one in latest for backup in one.backups), key=lambda backup: backup.id)
        result.newest_ms[name] = backups[-1].data_ms
        if chains := _watched(catalog, backups, chain_of):
            # An older chain counts only while it is open, as that of a second follower is.
            open_chains = [chain for chain in chains if chain.ending is None]
            furthest = max([chains[-1], *open_chains], key=lambda chain: chain.until)
            result.newest_ms[name] = max(result.newest_ms[name], physical_ms(furthest.until))
            result.chains[name] = furthest
    return result


class _Missing(Corruption):
    """A file is not there, or has another size."""


def _has_runs(names: Iterable[str]) -> bool:
    """Return True if a folder has a file of a run, or a marker that only the format with runs (3) writes."""
    return any(name in (STARTED, COMMITTED) or RUN_FILE.fullmatch(name) for name in names)


def _list_again(catalog: Catalog, storage: Storage, folder: str) -> None:
    """List a backup's folder again, after the other folders in which it has missed a file."""
    missing = _missing_files(catalog, catalog.known[folder]) if folder in catalog.known else []
    others = {_folder_of(file.path) for file in missing} - {folder}
    for listed in [*others, folder]:
        catalog.folders[listed] = {stored.path.partition("/")[2]: stored for stored in storage.list(listed)}


def _add(catalog: Catalog, storage: Storage, folder: str) -> None:
    """Enter a folder as pruned, unfinished or complete. Raises Corruption if it is damaged, and Archived."""
    names = catalog.folders[folder]
    if PRUNED in names or not names:
        catalog.pruned.add(folder)
    elif names.keys() == {COMMITTED, ABANDONED}:  # A prune deleted its files just before it committed.
        catalog.unfinished[folder] = "it was pruned while it was being made"
    elif not _has_committed(catalog, storage, folder):
        catalog.unfinished[folder] = "it was interrupted, or is still running"
    else:
        backup = _load(catalog, storage, folder)
        if missing := _missing_files(catalog, backup):
            first = missing[0]
            raise _Missing(f"{first.name} of a backup is missing or cut off", path=f"{storage.name}/{first.path}")
        catalog.backups.append(backup)


def _has_committed(catalog: Catalog, storage: Storage, folder: str) -> bool:
    """Return True if the backup in a folder has committed. Raises Corruption if it may have, but its list is bad.

    Each format commits in its own way:

    - Format 3 writes COMMITTED last.
    - Format 2 writes RUNNING first, and deletes it after writing its list. A valid list counts even beside RUNNING.
    - Format 1 has no markers, and no source's tag in its id. Its list is the only sign of a commit.
    """
    # 1. The names of the files decide most cases.
    names = catalog.folders[folder]
    if COMMITTED in names:
        return True
    is_format_3 = _has_runs(names)
    if is_format_3:
        return False
    has_marker_or_list = not names.keys().isdisjoint({*MARKERS, BACKUP_FILE})
    if not has_marker_or_list and not _tag_of(folder):  # format 1, before it wrote its list
        return False

    # 2. Otherwise the list shows whether the format is one that needs no COMMITTED.
    try:
        return _load(catalog, storage, folder).format < RUNS_FORMAT
    except Corruption as error:
        # A bad list is damage, unless there is a sign that the backup never finished.
        lacks_parent = isinstance(error, _Missing) and BACKUP_FILE in names  # only a list of format 3 has a parent
        if RUNNING in names or lacks_parent or names.keys() == {ABANDONED}:
            return False
        raise


def _missing_files(catalog: Catalog, backup: Backup) -> list[BackupFile]:
    """Return the files of the backup that the listing lacks, or has with another size."""

    def size(path: str) -> int | None:
        folder, _, name = path.partition("/")
        stored = catalog.folders.get(folder, {}).get(name)
        return None if stored is None else stored.size

    return [file for file in backup.files if size(file.path) != file.size]


def _load(catalog: Catalog, storage: Storage, folder: str, link: BackupFile | None = None) -> Backup:
    """Return a backup with the files of its ancestors. `link` is the entry by which its child names its list."""
    path = f"{storage.name}/{folder}/{BACKUP_FILE}"

    # 1. Read the list, unless it is cached, and add the runs of the parent, of which there is at most one.
    if folder not in catalog.known:
        data = _read_list(storage, folder, path)
        backup = decode_backup(data, path)
        if backup.id != folder or len(backup.links) > 1:
            raise Corruption(f"its list is that of {backup.id}", path=path)
        for parent in backup.links:
            # A link carries the number of the newest run of the backup that it names. The numbers must fall by one
            # from child to parent, which also ends the recursion if the lists form a cycle.
            if link is not None and parent.run != (link.run or 0) - 1:
                raise Corruption("the runs of a backup are not consecutive", path=path)
            inherited = _load(catalog, storage, _folder_of(parent.path), parent).files
            backup = replace(backup, files=(*(file for file in inherited if file.run is not None), *backup.files))
        catalog.known[folder] = backup
        catalog.lists[folder] = BackupFile("", f"{folder}/{BACKUP_FILE}", len(data), hashlib.sha256(data).hexdigest())

    # 2. A parent must still be the backup that its child was built on.
    backup = catalog.known[folder]
    if link is not None:
        is_same_list = link.sha256 == catalog.lists[folder].sha256
        newest_run = backup.runs - 1  # runs are numbered from 0
        if not is_same_list or link.run != newest_run:
            raise Corruption("the list of an earlier backup has changed", path=path)
    return backup


def _read_list(storage: Storage, folder: str, path: str) -> bytes:
    data = bytearray()
    try:
        for piece in storage.read(f"{folder}/{BACKUP_FILE}"):
            data += piece
            if len(data) > SIZE_MAX:
                break
    except FileNotFoundError:
        raise _Missing("the list of a backup is missing", path=path) from None
    return bytes(data)


def _is_at_most(backup: Backup, at: int | None) -> bool:
    """Return True if the backup's data is not later than the timestamp `at`, or if there is no such limit."""
    return at is None or (backup.timestamp or compose(backup.created_ms)) <= at


def _may_be_newer(other: Backup | None, other_id: str, chosen: Backup, at: int | None) -> bool:
    """Return True if a backup that is not complete may have newer data. `other` is None if its list is unknown."""
    if other is not None and other.name == chosen.name:
        ancestors = [fork.parent for fork in chosen.history.forks] if chosen.history else []
        if other.history_id not in (chosen.history_id, *ancestors):
            return _is_at_most(other, at)  # It may show that its own history has gone on.
        return other.order > chosen.order and _is_at_most(other, at)

    # Only the ids can be compared, and an id gives the time at which its backup began.
    began_later = other_id > chosen.id
    # A cluster's backup with --at holds data from before it began, so an earlier backup may have newer data.
    began_after_chosen_data = chosen.data_ms < id_ms(other_id) <= chosen.created_ms
    return began_later or began_after_chosen_data


def choose_by_id(catalog: Catalog, place: str, backup_id: str) -> Backup:
    """Return the backup with this id. Raises Corruption if it is not committed, and NotFound."""
    if catalog.is_committed(backup_id):
        return catalog.known[backup_id]  # a restore does not need every file
    if why := catalog.not_whole().get(backup_id):
        raise Corruption(f"backup {backup_id} cannot be restored: {why}", path=f"{place}/{backup_id}")
    raise NotFound(f"{place} holds no backup {backup_id}", hint=f"nokv backup list {shlex.quote(place)}")


def choose_source(catalog: Catalog, place: str, source: str | None) -> list[Backup]:
    """Return the complete backups of this source, or of the only one. Raises UsageError if there are several."""
    sources = catalog.sources()
    if source is not None and sources:
        return sources.get(catalog.find_source(source), [])
    # Backups of release 0.2.0 have no name, and count as those of any source of their kind.
    named = [backups for backups in sources.values() if backups[0].name]
    unnamed = [backups for backups in sources.values() if not backups[0].name]
    kinds = {backups[0].source for backups in sources.values()}
    if len(named) > 1 or len(kinds) > 1:
        newest_first = sorted(sources.items(), key=lambda item: -item[1][-1].data_ms)
        listed = (f"{name} (newest backup: {format_time(backups[-1].data_ms)})" for name, backups in newest_first)
        raise UsageError(f"{place} holds backups of {', '.join(listed)}", hint="choose one with --source NAME")
    return [backup for backups in (*unnamed, *named) for backup in backups]


def choose(catalog: Catalog, place: str, backups: list[Backup], at: int | None, *, is_named: bool) -> Backup:
    """Return the one of `backups` with the newest data up to the timestamp `at`. They are given oldest first.

    `is_named` is True if the user has named their source. Raises Corruption if the right one might be a backup that is
    not complete.
    """
    listing = f"nokv backup list {shlex.quote(place)}"
    fitting = [backup for backup in backups if _is_at_most(backup, at)]
    chosen = fitting[-1] if fitting else None
    if chosen is not None and backups[: len(fitting)] != fitting:
        # It was made after a backup of a later time, so a clock was wrong, and the nearest time is the better guess.
        chosen = max(reversed(fitting), key=lambda backup: backup.data_ms)

    # Make sure that no unreadable backup is the better choice.
    tags = {"", *(source_tag(name) for name in {backup.name for backup in backups} if name)}
    for other, why in sorted((catalog.damaged | catalog.archived).items(), reverse=True):
        if chosen is None:
            may_be_meant = True
        elif _tag_of(other) in tags:
            may_be_meant = _may_be_newer(catalog.known.get(other), other, chosen, at)
        else:  # It is of another source, which the user may mean unless --source was given.
            may_be_meant = not is_named
        if may_be_meant:
            older = f"--backup {chosen.id} restores the newest complete one" if chosen else f"see {listing}"
            hint = f"if the repository is still being copied, wait for that; otherwise {older}"
            raise Corruption(
                f"backup {other} may be the one to restore, but cannot be read: {why}", path=place, hint=hint
            )
    if chosen is None:
        raise NotFound(f"{place} holds no complete backup" + (" that is old enough" if backups else ""), hint=listing)
    return chosen
