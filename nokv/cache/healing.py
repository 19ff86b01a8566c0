"""Replaces the damaged database of a cache by the next generation.

Other processes may have the database open, and may be idle for days. It is therefore not repaired in place:

    1. take the lock of the next generation, so that one process does the work and the others wait
    2. retire the database: every call of every process fails from now on, and makes it look for the next generation
    3. link and copy its files into a new folder, repair that, and delete the keys that might show an older value
    4. rename the folder, which makes it the current generation
    5. remove the old files, if it is recorded that only caches have written them (engine/directory/cache_only.py)

A crash at any point leaves the old generation, which the next process replaces, or the new one.

A database is not replaced if it shows a program's data. Damage can also hide such data, which is why step 5 needs the
record. Without it, the files stay, and the program gets the same error and the same repair as without a cache.

A *generation* is one database of a cache's directory, and the *label* is a file with a copy of the caches' size limits
(layout.py). The *control page* is the shared memory of the processes that have the database open.
"""

import contextlib
import fcntl
import os
import shutil
import time
from collections.abc import Iterator

import nokv
from nokv._ext.shared.controlpage import Descriptor
from nokv.api.arguments import successor
from nokv.cache.keyspace import MARK
from nokv.cache.layout import Label, generation_path, generations, is_entry, survey
from nokv.cache.placement import FAMILY
from nokv.cache.settings import limit_of
from nokv.engine.compaction.values import value_number
from nokv.engine.directory.cache_only import is_cache_only, record_cache_only
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY, is_own
from nokv.engine.directory.mode import STANDALONE, check_open, read_mode
from nokv.engine.manifest.log import CURRENT, manifest_number
from nokv.engine.opening import open_frozen
from nokv.engine.shared.folder import Folder, retire, try_lock
from nokv.engine.shared.log import check_end
from nokv.engine.sst.table import table_number
from nokv.engine.tools.destroy import remove_database
from nokv.engine.tools.repair import LostRange, RepairReport
from nokv.engine.wal.recovery import segment_number
from nokv.env.files import OsFiles
from nokv.env.whole import write_synced
from nokv.errors import Busy, Corruption, NoKVError, NotFound

LOCK_S = 60.0  # how long to wait for another process that replaces the database
PAUSE_S = 0.01  # between the attempts to take its lock
NOTICE_S = 0.05  # a process whose control page has been removed notices that before it writes after this time


def replace_generation(location: str, number: int, namespace: str, label: Label) -> str | None:
    """Replace the generation `number`, unless another process has done so. Return a few words on the outcome, or None
    if the database holds more than caches that evict. Its files are unchanged then."""
    old, new, files = generation_path(location, number), generation_path(location, number + 1), OsFiles()
    with typed_os_errors(location, "written"), _workshop(f"{new}.new", location) as copy:
        if generations(location)[-1] != number:
            return "another process has replaced its database"
        # If nothing says that this is a cache, look at it before any process is disturbed.
        if not label.limits and not _is_disposable(old, copy, _repair_copy(old, copy, files), namespace, label):
            return None

        with _retired(old, files) as lost_last_writes:
            # Repair a copy. If any of its entries might be outdated, begin with an empty database instead.
            report = _repair_copy(old, copy, files)
            if not _is_disposable(old, copy, report, namespace, label):
                return None
            kept = False
            if report is not None and not lost_last_writes:
                kept = _delete_doubtful(old, copy, report)
            if not kept:
                _make_folder(copy, location, files)
                nokv.open(copy, durability="sync", single_machine=True, families=[FAMILY]).close()

            # Make it the current generation.
            label.save()
            record_cache_only(copy, lambda: True)
            files.rename(copy, new)
            files.sync_dir(location)

            # Generation 0 is the user's directory. Files that an earlier replacement has left there stay.
            if number == 0:
                _remove_top(location, files, report)
            for earlier in generations(location):
                if 0 < earlier <= number and is_cache_only(path := generation_path(location, earlier)):
                    _remove(path, files, ours=True)
            label.save()  # it has gone with the files of generation 0
    outcome = "it keeps the entries that are intact" if kept else "it is empty now"
    if os.path.exists(f"{old}/{WAL_DIRECTORY}"):
        outcome += f", and files stay in {old}, because they may hold other data"
    return outcome


def _remove_top(location: str, files: OsFiles, report: RepairReport | None) -> None:
    """Remove generation 0, as far as it is certain that it holds nothing but caches."""
    if report is None or not is_cache_only(location):
        return
    if not report.lost_elsewhere:
        _remove(location, files, ours=False)
        return
    # A program of release 0.10.0 does not remove the record, and the damage may hide its writes in the log. So only the
    # tables go, whose keys were seen. The log and the manifest stay, and make an open fail until a repair.
    with contextlib.suppress(OSError):  # what stays only takes space
        for name in _data_files(location):
            if is_own(files, f"{location}/{name}"):
                files.remove(f"{location}/{name}")


@contextlib.contextmanager
def _workshop(path: str, location: str) -> Iterator[str]:
    """Lock the folder in which the next generation is prepared, and yield the path for that generation."""
    for _ in range(int(LOCK_S / PAUSE_S)):
        if not os.path.lexists(path):
            _make_folder(path, location, OsFiles(), fresh=False)
        with contextlib.ExitStack() as stack:
            try:
                # -1 means that `path` is not relative to an open directory. The lock counts only if the folder is still
                # there, because its previous owner removes it.
                lock = Descriptor(-1, path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                stack.callback(lock.close)
                locked = try_lock(lock, fcntl.LOCK_EX) and os.path.samestat(os.fstat(lock.fileno()), os.stat(path))
            except FileNotFoundError:  # another process has finished
                continue
            if locked:
                stack.callback(shutil.rmtree, path, ignore_errors=True)
                yield f"{path}/copy"
                return
        time.sleep(PAUSE_S)
    raise Busy(f"another process has been repairing the cache {location} for {LOCK_S:g} s", hint="try again")


def _make_folder(path: str, location: str, files: OsFiles, *, fresh: bool = True) -> None:
    """Create a folder with the permissions of `location`. With `fresh`, an existing one is removed first."""
    if fresh:
        shutil.rmtree(path, ignore_errors=True)
    files.makedirs(path)
    with contextlib.suppress(PermissionError, FileNotFoundError):  # another process has made it, or removed it again
        os.chmod(path, os.stat(location).st_mode & 0o7777)


@contextlib.contextmanager
def _retired(path: str, files: OsFiles) -> Iterator[bool]:
    """Stop all processes that have the database open, and keep new ones from using it during the block.

    Yield True if the newest segment of the log is missing, which only the control page shows."""
    lost_last_writes = False
    with contextlib.ExitStack() as stack:
        try:
            held = files.hold(path)
            stack.callback(held.let_go)
            folder = Folder(held, path)
        except NoKVError, OSError:  # the control page is gone or damaged
            time.sleep(NOTICE_S)
        else:
            stack.callback(folder.leave, bool)  # `bool` serves as a callback that does nothing
            retire(folder.page)
            try:
                check_end(held, path, folder.page)
            except Corruption, OSError:
                lost_last_writes = True
        yield lost_last_writes


def _repair_copy(old: str, copy: str, files: OsFiles) -> RepairReport | None:
    """Make a repaired copy of a database. Return None if too little is left for that."""
    check_open(old, STANDALONE, read_mode(old, files))
    _make_folder(copy, os.path.dirname(copy), files)
    try:
        _copy_files(old, copy, files)
        report = nokv.repair(copy, single_machine=True)  # the open of the cache has checked the mount
    except NoKVError, OSError:
        return None
    shutil.rmtree(f"{copy}/lost", ignore_errors=True)
    return report


def _delete_doubtful(old: str, copy: str, report: RepairReport) -> bool:
    """Delete the entries of the copy that might show an older value. Return False if any entry might.

    If the damaged database can still be opened, it confirms each entry that it can read."""
    doubtful = [(lost.family, lost.start, lost.end) for lost in report.lost_ranges if lost.stale]
    if not doubtful and not report.lost_elsewhere:
        return True
    try:
        with contextlib.ExitStack() as stack:
            try:
                damaged = stack.enter_context(open_frozen(old))
            except NoKVError:
                if report.lost_elsewhere:
                    return False
                damaged = None
            repaired = stack.enter_context(nokv.open(copy, single_machine=True))
            if report.lost_elsewhere:  # The keys of that loss are unknown, so all are doubtful.
                doubtful = [(name, b"", None) for name in repaired.families()]
            for name, start, end in doubtful:
                family = repaired.family(name)
                for key, value in family.scan(start, end):
                    if is_entry(key) and not _confirms(damaged, name, key, value):
                        family.delete(key)
    except NoKVError:  # the copy has been damaged too
        return False
    return True


def _confirms(damaged: nokv.DB | None, family: str, key: bytes, value: bytes) -> bool:
    """Return True if the damaged database can read `key`, and has this value for it."""
    try:
        return damaged is not None and damaged.family(family).get(key) == value
    except Corruption, NotFound:
        return False


def _copy_files(old: str, copy: str, files: OsFiles) -> None:
    """Link the files that never change, and copy the others. The log comes first, as for a read-only open."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        segments = [name for name in os.listdir(f"{old}/{WAL_DIRECTORY}") if segment_number(name) is not None]
        files.makedirs(f"{copy}/{WAL_DIRECTORY}")
        for name in sorted(segments):
            _copy_file(f"{old}/{WAL_DIRECTORY}/{name}", f"{copy}/{WAL_DIRECTORY}/{name}", files)
    for name in os.listdir(old):
        if name == CURRENT or manifest_number(name) is not None:
            _copy_file(f"{old}/{name}", f"{copy}/{name}", files)
    for name in _data_files(old):
        try:
            os.link(f"{old}/{name}", f"{copy}/{name}", follow_symlinks=False)
        except OSError:
            _copy_file(f"{old}/{name}", f"{copy}/{name}", files)


def _copy_file(source: str, target: str, files: OsFiles) -> None:
    with contextlib.suppress(FileNotFoundError, IsADirectoryError):  # then the repair finds it missing
        write_synced(target, files.read_file(source), files)


def _data_files(path: str) -> list[str]:
    return [name for name in os.listdir(path) if table_number(name) is not None or value_number(name) is not None]


def _is_disposable(old: str, copy: str, report: RepairReport | None, namespace: str, label: Label) -> bool:
    """Return False if the repaired copy holds anything but caches that evict, or if nothing says what the old database
    holds. Otherwise add its caches to the label."""
    try:
        with open_frozen(copy) as db:
            caches, other_data = survey(db)
    except NoKVError:
        caches, other_data = {}, False
    unknown = {name for name, settings in caches.items() if settings is None and name not in label.limits}
    known = {name: settings for name, settings in caches.items() if settings is not None}

    # The database must stay if it holds a program's data, or a cache that may not lose entries.
    if other_data or unknown - {namespace} or any(limit_of(settings) is None for settings in known.values()):
        return False
    prefixes = sorted(f"{name}/".encode() for name in {namespace, *label.limits, *known})
    # It must also stay if some of the lost keys were a program's.
    if report is not None and any(_reaches_beyond(lost, prefixes) for lost in report.lost_ranges):
        return False

    # Nothing says that the user's directory ever was a cache. Tables without any cache may be a program's database.
    if not label.limits and not caches and old == label.location and _data_files(old):
        return False
    for name, settings in known.items():
        label.note(name, settings)
    return True


def _reaches_beyond(lost: LostRange, prefixes: list[bytes]) -> bool:
    """Return True if the bounds of lost keys show that some of them belonged to no cache."""
    first, last = prefixes[0], successor(prefixes[-1]) or b""
    bounds = [bound.removeprefix(MARK) for bound in (lost.start, lost.end) if bound]
    return not all(first <= bound <= last for bound in bounds)


def _remove(path: str, files: OsFiles, *, ours: bool) -> None:
    """Remove a retired generation. If its folder is `ours`, the names of files suffice, however damaged they are."""
    with contextlib.suppress(OSError):  # what stays only takes space
        remove_database(files, path, by_name=ours)
        if ours:
            os.rmdir(path)
