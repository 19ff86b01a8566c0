"""VersionSet: the tables that make up a directory, and the operations that change them.

Flushes, compactions and ingests keep replacing files, while readers use them and the process may crash at any time. The
design is that of LevelDB's class of the same name. Files never change. A `Version` is one complete set of them, and a
`VersionEdit` is the difference between two versions. The manifest is the log of those edits, which an open replays.

These invariants hold:

1. A file is durable, with its name, before an edit names it. An edit is durable before readers see its version.
2. A file is removed only when the edit that dropped it is durable, and no Version, cursor or reader holds it.
3. After a failed write or sync of the manifest, every change raises ReadOnly, because the state on disk is unknown.

A crash therefore leaves either the old version or the new one, and at most some files that no edit names. The next open
removes those *leftovers*.

Any thread may read `current` at any time, because it is replaced and never changed. All changes go through `apply`,
which takes the lock. One flush and one compaction may run at the same time, and any thread may ingest tables or add
families meanwhile. That is safe because those only add to level 0, and a compaction removes only its own inputs.

LevelDB counts the references to each version. Here Python does that, and a weak reference shows when a dropped file has
lost its last reader. The file stays mapped until it is removed, so that this reader, which may be an event loop, does
not pay for unmapping and freeing it.

compaction/picker.py chooses compactions, compaction/run.py writes their tables, and background/ decides when they run.
"""

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.base.ranges import Ranges
from nokv._ext.read.version import Version
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.valuefile import ValueFile, ValueSink
from nokv.engine.access import NEEDS_REOPEN
from nokv.engine.compaction.picker import (
    Compaction,
    deepen,
    pick_around,
    pick_compaction,
    pick_everything,
    pick_oversized,
    pick_range,
    pick_sinking,
)
from nokv.engine.compaction.values import ValueFiles, rewrite_of, value_name
from nokv.engine.directory.contents import is_own, refuse_other_store
from nokv.engine.directory.mode import MODE_FILE
from nokv.engine.events import ERROR, report
from nokv.engine.manifest.edit import FAMILIES_MAX, FileMeta, VersionEdit
from nokv.engine.manifest.leftovers import PROGRESS, file_numbers, find_leftovers
from nokv.engine.manifest.log import (
    CURRENT,
    REPAIR,
    DecodedPrefix,
    ManifestWriter,
    manifest_marker,
    manifest_name,
    manifest_number,
    new_database_id,
    read_current,
    read_database_id,
    read_manifest,
    write_current,
)
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.table import join, open_table, table_name, table_number
from nokv.engine.wal.found import NO_SPACE, store_again
from nokv.engine.wal.recovery import is_hard_linked
from nokv.env.locks import interrupt_safe
from nokv.env.ports import Clock, Files
from nokv.errors import Corruption, InvariantError, NotFound, ReadOnly, UsageError

if TYPE_CHECKING:
    from nokv._ext.sst.versionfilter import VersionFilter
    from nokv.api.stats import TableStats, TreeStats
    from nokv.engine.compaction.run import CompactionRunner
    from nokv.engine.sst.encoding import Encoding

RESERVED_FAMILIES = {"plain": 0, "default": 1, "lock": 2, "write": 3, "local": 4}
"""The families that have the same id in every directory, so that tables can be copied between directories."""
FIRST_FREE_FAMILY = 16  # the ids below it are kept for reserved families
FAMILY_NAME_BYTES_MAX = 255
FIRST_MANIFEST = 1  # the number of a new database's manifest, which is written before CURRENT
STEP_LEVELS = 2  # one step of a manual compaction reads about this many times `level_base_bytes`


class VersionSet:
    """The current `Version` of the directory at `path`, with its manifest and its families.

    Call `recover` first. The set is also the log's `Companion`: a sync of the log makes it durable too."""

    def __init__(
        self,
        path: str,
        files: Files,
        options: LsmOptions | None = None,
        *,
        clock: Clock | None = None,
        read_only: bool = False,
        cache: BlockCache | None = None,
        lock: threading.RLock | None = None,
    ) -> None:
        self.path = path
        self.files = files
        self.options = options or LsmOptions()
        self.read_only = read_only
        self._clock = clock
        self.cache = cache if cache is not None else BlockCache(self.options.block_cache_bytes)
        self.table_format: int = self.options.written_format  # of flushes and compactions
        self.values = ValueFiles(path, files, self.options, self.cache)
        self._runner: CompactionRunner | None = None

        # The state that the manifest records.
        self.current = Version([[] for _ in range(self.options.levels_max)])
        self.families: dict[str, int] = {"plain": 0}
        self.current.families = self.families
        self.dropped_families: set[int] = set()  # the ids dropped since the open
        self.drop_log_number = -1  # the last drop that the manifest shows is in this segment of the log, or before it
        self.log_number = 0  # the oldest segment of the log that may have writes which are not in tables
        self.last_sequence = 0  # no table has a higher sequence
        self._next_file_number = 1

        # The manifest itself. This process appends only to one that it has begun, so there is no writer until then.
        self.lock = lock if lock is not None else interrupt_safe(threading.RLock())
        self._manifest: ManifestWriter | None = None
        self._manifest_name = ""
        self.database_id = 0
        self._is_durable = False  # the manifest and the files that it names are known to be on disk
        self.failure = ""  # a failed manifest write, or "closed"; no edit is applied afterwards
        # True once a manifest write has found the disk full. A close resets it, because no file may be removed then.
        self._is_out_of_room = False
        # Called with a marker of the manifest's state whenever that has become durable. The log stores the marker.
        self.on_durable: Callable[[bytes], None] | None = None
        # Runs a write that is safe to repeat. The open replaces it by `Reserve.spend`, which on a full disk frees
        # reserved space and tries again.
        self.with_room: Callable[[Callable[[], None]], None] = lambda step: step()

        # A dropped file is in `_obsolete` while it may have readers, and then in `_unwanted` until it is removed. The
        # keys are paths. `_mappings` and `_unwanted` keep the files mapped, so that no reader has to unmap one.
        # The first two are not one dict of tuples: without the GIL, only the thread that made a tuple could free it.
        self._obsolete: dict[str, weakref.ref[Table | ValueFile]] = {}
        self._mappings: dict[str, object] = {}
        self._unwanted: dict[str, object] = {}
        self._removing = 0  # the number of files that `remove_inputs` has taken from `_unwanted`
        self._leftovers: list[str] = []  # files that an earlier process has left
        self.remove_error = ""

        # Hints for choosing compactions, which are lost at a close.
        #
        # The ingested tables that may move down without a merge, by number. True lets one pass older tables.
        self.sinking: dict[int, bool] = {}
        # For each ingest that has replaced data: its table of range deletes, and its new tables (replaced.py).
        self.replacements: list[tuple[int, list[int]]] = []
        self.avoids_damage = False  # background compactions go around a damaged table, instead of failing
        self._damaged: dict[int, str] = {}  # such tables by number, each with its error

        # Statistics since the open.
        self.compactions = 0
        self.compacted_bytes_read = self.compacted_bytes_written = self.flushed_bytes_written = 0
        self.dropped_entries = self.expired_entries = 0

    @property
    def runner(self) -> CompactionRunner:
        """The writer of tables. It is loaded on first use, because readers and members of a shared directory need none.

        A writable database uses it during its open. Its threads therefore import nothing, which could fail after the
        program has dropped its privileges, and could leave an import lock held in the child of a fork."""
        if self._runner is None:
            from nokv.engine.compaction.run import CompactionRunner

            self._runner = CompactionRunner(self.path, self.files, self.options, self.values)
        return self._runner

    # -- opening ------------------------------------------------------------------------------------------------------
    def recover(
        self, *, create: bool = True, opened: dict[int, Table] | None = None, decoded: DecodedPrefix | None = None
    ) -> bool:
        """Read CURRENT and the manifest, and open the tables. Return True if this created a new database.

        Tables in `opened` are reused, and the others are added to it. `decoded` keeps the edits between calls, for a
        reader. Existing files are not changed: the caller calls `remove_leftovers` afterwards."""
        names = self.files.listdir(self.path)
        try:
            self._manifest_name = read_current(self.files, join(self.path, CURRENT))
        except FileNotFoundError:
            return self._create(names, create)
        except Corruption:
            refuse_other_store(self.files, self.path)
            raise

        number = manifest_number(self._manifest_name)
        manifest_path = join(self.path, self._manifest_name)
        if number is None or self._manifest_name not in names:
            raise Corruption("CURRENT names a manifest that is missing", path=manifest_path, hint=REPAIR)
        data = self.files.read_file(manifest_path)
        edits, torn = read_manifest(data, manifest_path, number, decoded)
        self.database_id = read_database_id(data, manifest_path)

        # Replay the edits, and open the files that remain.
        metas: dict[int, FileMeta] = {}
        for edit in edits:
            self.fold(edit, metas, manifest_path)
        values = self.values.open_all()
        self.current = Version(self._tables(metas.values(), {} if opened is None else opened), values)
        self.current.families = self.families

        # A crash may have left files that the manifest never heard of, and their numbers must not be used again.
        self._next_file_number = max(self._next_file_number, 1 + max([number, *file_numbers(names), *metas, *values]))
        # A torn record may have named some of the other files, so none is removed on a guess.
        if torn is None and not self.read_only:
            kept = self.runner.recover(self.current.files()) if PROGRESS in names else set()
            unnamed = find_leftovers(names, self._manifest_name, metas, self.values.metas)
            self._leftovers = [name for name in unnamed if name not in kept]
        return False

    def _create(self, names: Sequence[str], create: bool) -> bool:
        """Create a database in a directory without CURRENT, unless its files show that it has lost that file."""
        # A table, a later manifest, or a first manifest that has been used proves that a database was here.
        tables = [name for name in names if table_number(name) is not None]
        manifests = [name for name in names if (manifest_number(name) or 0) > FIRST_MANIFEST]
        if tables or manifests:
            raise Corruption(
                f"CURRENT is missing, but {(manifests or tables)[0]} is there",
                path=join(self.path, CURRENT),
                hint=REPAIR,
            )
        unfinished = join(self.path, manifest_name(FIRST_MANIFEST))
        if manifest_name(FIRST_MANIFEST) in names and self._was_used(unfinished):
            raise Corruption(
                "CURRENT is missing, but its manifest is there", path=join(self.path, CURRENT), hint=REPAIR
            )

        # Otherwise at most an interrupted creation has left its manifest, which is written again.
        if not create or self.read_only:
            raise NotFound(f"{self.path}: there is no database here", hint="create it by opening it with create=True")
        if manifest_name(FIRST_MANIFEST) in names:
            self.files.remove(unfinished)
        self.database_id = new_database_id()
        with self.lock:
            self._roll()
            self._note_durable()
        return True

    def _was_used(self, path: str) -> bool:
        """Return True if a durable CURRENT has ever named the first manifest. Only then is a second edit written."""
        try:
            edits, torn = read_manifest(self.files.read_file(path), path, FIRST_MANIFEST)
        except Corruption:
            return False  # a creation that a crash cut short
        return len(edits) > 1 or torn is not None

    def fold(self, edit: VersionEdit, metas: dict[int, FileMeta], path: str) -> None:
        """Replay the next edit of the manifest at `path`. `metas` holds the tables so far, by number."""
        for number in edit.removed:
            if metas.pop(number, None) is None:
                raise Corruption(f"the manifest removes table {number}, which is not there", path=path)
        for meta in edit.added:
            if meta.number in metas:
                raise Corruption(f"the manifest adds table {meta.number} twice", path=path)
            metas[meta.number] = meta
        kept = {name: family for name, family in self.families.items() if family not in edit.families_dropped}
        for name, family in edit.families.items():
            if kept.get(name, family) != family:
                raise Corruption(f"the manifest gives the family {name!r} two ids", path=path)
        self.values.fold(edit, path)
        self._take_numbers(edit)

    def _take_numbers(self, edit: VersionEdit) -> None:
        """Adopt the families and the counters of an edit. `families` is replaced, because older versions share it."""
        if edit.families or edit.families_dropped:
            kept = {name: family for name, family in self.families.items() if family not in edit.families_dropped}
            self.families = {**kept, **edit.families}
        if edit.log_number is not None:
            self.log_number = edit.log_number
        if edit.families_dropped:
            self.drop_log_number = self.log_number
        if edit.last_sequence is not None:
            self.last_sequence = max(self.last_sequence, edit.last_sequence)
        if edit.next_file_number is not None:
            self._next_file_number = max(self._next_file_number, edit.next_file_number)
        for meta in edit.added:
            self.last_sequence = max(self.last_sequence, meta.max_sequence)

    def remove_leftovers(self) -> None:
        """Remove the files that the manifest does not name.

        Call this only after checking that the log begins where the manifest says. A manifest that has lost its last
        edits also ends cleanly, and the tables of those edits must not be removed."""
        leftovers, self._leftovers = self._leftovers, []
        if leftovers:
            self.make_durable()
        for path in (join(self.path, name) for name in leftovers):
            if is_own(self.files, path):
                self.files.remove(path)

    def recognise(self, marker: bytes) -> bool:
        """Return True if `marker` matches the manifest's current state, which proves that this state is on disk."""
        self._is_durable = marker == self._durability_marker()
        return self._is_durable

    def _durability_marker(self) -> bytes:
        return manifest_marker(self.files, self.path, self._manifest_name) if self._manifest_name else b""

    def make_durable(self) -> None:
        """Make CURRENT, the manifest and the files that it names durable.

        An open can find them although they are not: a sync may have failed, their writer may have been killed, or the
        directory may be an unsynced copy. Call this before removing a file or acknowledging a durable write."""
        if self._is_durable:
            return
        # This thread has the lock only if a signal handler or a finalizer has interrupted it inside a change.
        if self.lock._is_owned():  # type: ignore[attr-defined]
            raise UsageError(
                f"{self.path}: a sync inside a change of the manifest",
                hint="in a signal handler or finalizer do not sync: leave that to the code that it interrupts",
            )
        with self.lock:
            if self._is_durable:
                return
            for path in self._files_in_use():
                self.files.sync_file(path)
            try:
                self._roll()  # pages of a failed sync are never written again, so use a new file
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
                # There is no room for a new manifest, so make the pages of the old one dirty again (wal/found.py).
                manifest = join(self.path, self._manifest_name)
                size = self.files.size(manifest)
                self.with_room(partial(store_again, self.files, manifest, size, size))
                self.files.sync_dir(self.path)
            self._note_durable()
        self.remove_obsolete()

    def _files_in_use(self) -> list[str]:
        paths = [table.path for tables in self.current.levels for table in tables]
        paths += [value.path for value in self.current.values.values()]
        mode = join(self.path, MODE_FILE)
        return [*paths, mode] if self.files.exists(mode) else paths

    def _note_durable(self) -> None:
        """Record that the manifest's present state is on disk, and tell the log."""
        self._is_durable = True
        if self.on_durable is not None:
            self.on_durable(self._durability_marker())

    def _tables(self, metas: Iterable[FileMeta], opened: dict[int, Table]) -> list[list[Table]]:
        """Return the tables by level, in the order of a search: level 0 newest first, and the others by key."""
        levels: list[list[FileMeta]] = [[] for _ in range(self.options.levels_max)]
        for meta in metas:
            while meta.level >= len(levels):  # an earlier open had a larger `levels_max`
                levels.append([])
            levels[meta.level].append(meta)
        levels[0].sort(key=lambda f: (f.max_sequence, f.number), reverse=True)
        for level in levels[1:]:
            level.sort(key=lambda f: f.smallest)
        return [[self._table(meta, opened) for meta in level] if level else [] for level in levels]

    def _table(self, meta: FileMeta, opened: dict[int, Table]) -> Table:
        """Return the open table for `meta`. One that has moved to another level is opened again."""
        table = opened.get(meta.number)
        if table is not None and table.meta == meta:
            return table
        opened[meta.number] = open_table(self.files, join(self.path, table_name(meta.number)), self.cache, meta)
        return opened[meta.number]

    # -- changing -----------------------------------------------------------------------------------------------------
    @property
    def next_file_number(self) -> int:
        """No file has this number yet, or a higher one."""
        return self._next_file_number

    def new_file(self) -> tuple[int, str]:
        """Return a file number that has never been used, and the path of the table with that number."""
        with self.lock:
            number = self._next_file_number
            self._next_file_number += 1
        return number, join(self.path, table_name(number))

    def apply(self, edit: VersionEdit, *, removes_files: bool = True) -> None:
        """Write `edit` durably to the manifest and make it visible through `current`.

        The caller has synced the added files, and this method syncs their names. If it raises, the next open may or may
        not find the edit, and every later change raises ReadOnly. A caller for which writers wait passes
        `removes_files=False`, and leaves the obsolete files to the next compaction."""
        with self.lock:
            if self.read_only:
                raise ReadOnly(f"{self.path}: opened read-only", hint="open it without read_only")
            if self._is_out_of_room:  # This step was under way when another one failed.
                self._discard(edit)
            self._check_manifest()

            # 1. Build the new version. This opens the new tables, and so finds damage before the edit is written.
            opened = {t.meta.number: t for tables in self.current.levels for t in tables}
            metas = {number: table.meta for number, table in opened.items()}
            for number in edit.removed:
                if metas.pop(number, None) is None:
                    raise InvariantError(f"an edit removes table {number}, which is not there")
            for meta in edit.added:
                if meta.number in metas:
                    raise InvariantError(f"an edit adds table {meta.number} twice")
                metas[meta.number] = meta
            tables = self._tables(metas.values(), opened)
            values = self.values.settle(edit, (table for level in tables for table in level))
            version = Version(tables, values)

            # 2. Make the names of the new files durable, and then the edit.
            edit.next_file_number = self._next_file_number
            try:
                self._write_or_discard(edit)
                assert self._manifest is not None
                self._manifest.sync()
                self._note_durable()
            except BaseException as error:
                self.failure = f"{type(error).__name__}: {error}"
                del opened, tables, values, version  # The traceback must not keep discarded files mapped.
                if isinstance(error, OSError):
                    error.add_note(NEEDS_REOPEN)
                raise

            # 3. Publish it. A table that the edit both removes and adds has only moved, and keeps its file.
            self._take_numbers(edit)
            self._retire({opened[n].path: opened[n] for n in edit.removed if n not in metas})
            self._retire(self.values.install(edit, values))
            version.families = self.families
            self.current = version
            del opened, tables  # otherwise this frame would count as a reader of the dropped tables
        if removes_files:
            self.remove_obsolete()

    def _check_manifest(self) -> None:
        """Raise ReadOnly if no edit can be applied any more."""
        if self.failure:
            raise ReadOnly(f"{self.path}: a write of the manifest failed", cause=self.failure, hint="close and reopen")

    def _check_room(self) -> None:
        """Refuse a step before it takes the space that the files of a failed edit have just given back."""
        if self._is_out_of_room:
            self._check_manifest()

    def _write_or_discard(self, edit: VersionEdit) -> None:
        """Sync the names of an edit's files, and write it without a sync. If there is no room, discard the files."""
        try:
            if edit.added or edit.values_added:
                self.files.sync_dir(self.path)
            self.with_room(partial(self._write_edit, edit))
        except OSError as error:
            if error.errno in NO_SPACE:
                self._is_out_of_room = True
                self._discard(edit)
            raise

    def _discard(self, edit: VersionEdit) -> None:
        """Remove the new files of a failed edit, unless the manifest has it after all.

        They may hold the space of the reserve, without which the next open might not get far enough to remove them. The
        manifest is read again, because a network file system may report an error for a write that has taken place."""
        # CURRENT may name a successor already, but that gets no edit before the name is durable.
        path = join(self.path, self._manifest_name)
        try:
            stored, _ = read_manifest(self.files.read_file(path), path, manifest_number(self._manifest_name) or 0)
        except OSError, Corruption:
            return  # The files may be needed.
        moved = map(table_name, edit.removed)
        names = _added_files(edit).difference(moved, *map(_added_files, stored))
        self._remove({join(self.path, name): None for name in names})

    def _write_edit(self, edit: VersionEdit) -> None:
        """Write an edit without syncing it. After an error this may be repeated, and then starts a new manifest."""
        if not self._may_append():
            self._roll()
        assert self._manifest is not None
        self._manifest.write(edit)

    def _retire(self, dropped: Mapping[str, Table | ValueFile | None]) -> None:
        """Schedule the removal of files, by path. None stands for one that was never open, and so has no readers."""
        for path, file in dropped.items():
            if file is None:
                self._unwanted[path] = None
            else:
                self._mappings[path] = file.mapping
                self._obsolete[path] = weakref.ref(file)

    def _may_append(self) -> bool:
        """Return False if the manifest is torn or too long, or has a second hard link, which a backup has made."""
        return (
            self._manifest is not None
            and not self._manifest.torn
            and self._manifest.size <= self.options.manifest_bytes_max
            and not is_hard_linked(self.files, join(self.path, self._manifest_name))
        )

    def _roll(self) -> None:
        """Start a new manifest with one edit that holds the full state, and point CURRENT to it."""
        number, _ = self.new_file()
        name = manifest_name(number)
        writer = ManifestWriter(self.files, join(self.path, name), number, self.database_id)
        writer.append(
            VersionEdit(
                log_number=self.log_number,
                next_file_number=self._next_file_number,
                last_sequence=self.last_sequence,
                families=dict(self.families),
                added=[t.meta for tables in self.current.levels for t in tables],
                values_added=list(self.values.metas.values()),
            )
        )
        self.files.sync_dir(self.path)
        write_current(self.files, join(self.path, CURRENT), name)
        old, self._manifest_name = self._manifest_name, name
        if self._manifest is not None:
            self._manifest.close()
        self._manifest = writer
        if old:
            self._unwanted[join(self.path, old)] = None

    def remove_obsolete(self) -> int:
        """Remove the dropped files that have no readers, and return the number that are left.

        If a file cannot be removed, the error goes to `stats()["remove_error"]`, and the next call or open retries."""
        with self.lock:
            self._remove(self._take_unwanted())
            return len(self._obsolete) + len(self._unwanted)

    def remove_inputs(self) -> None:
        """Like `remove_obsolete`, for the thread that has just run a compaction.

        Removing gigabytes takes seconds, so this does not hold the lock meanwhile, which a flush needs."""
        paths = self._take_unwanted()
        self._removing = len(paths)
        try:
            self._remove(paths)
        finally:
            self._removing = 0

    def _take_unwanted(self) -> dict[str, object]:
        """Return the files that may be removed now, with their mappings. The caller must pass them to `_remove`."""
        with self.lock:
            for path in [path for path, file in self._obsolete.items() if file() is None]:
                del self._obsolete[path]
                self._unwanted[path] = self._mappings.pop(path)
            paths, self._unwanted = self._unwanted, {}
            return paths

    def _remove(self, paths: dict[str, object]) -> None:
        for path in list(paths):
            del paths[path]  # this unmaps the file
            try:
                self.files.remove(path)
            except OSError as error:
                with self.lock:
                    self.remove_error = f"{path}: {error}"
                    self._unwanted[path] = None

    def family_id(self, name: str) -> int:
        number = self.families.get(name)
        if number is None:
            raise NotFound(f"family {name!r} does not exist", hint="db.family(name, create=True) makes it")
        return number

    def free_family_ids(self, names: Iterable[str]) -> dict[str, int]:
        """Return a free id for each new name. Raise UsageError if there are too few, or if a name is invalid."""
        taken = set(self.families.values())
        free = [number for number in range(FIRST_FREE_FAMILY, FAMILIES_MAX + 1) if number not in taken]
        # The ids of dropped families are used last, because a caller may still hold one.
        free.sort(key=self.dropped_families.__contains__)
        wanted = [name for name in dict.fromkeys(names) if name not in self.families]
        custom = [name for name in wanted if name not in RESERVED_FAMILIES]
        if len(custom) > len(free):
            raise UsageError(
                f"{len(custom)} new families, and room for {len(free)}: a database has at most "
                f"{FAMILIES_MAX - FIRST_FREE_FAMILY + 1}",
                hint="keep many small keyspaces in one family, each under a prefix; db.drop_family(name) makes room",
            )
        for name in wanted:
            if not name or len(name.encode()) > FAMILY_NAME_BYTES_MAX or "\n" in name:
                raise UsageError(f"a family's name has 1 to {FAMILY_NAME_BYTES_MAX} bytes and no line break")
        return {name: RESERVED_FAMILIES[name] if name in RESERVED_FAMILIES else free.pop(0) for name in wanted}

    def drop_family(self, name: str) -> None:
        """Free the family's name and id durably. The caller has deleted its contents."""
        with self.lock:
            number = self.families[name]
            self.apply(VersionEdit(families_dropped=[number]))
            self.dropped_families.add(number)

    # -- flush and compaction -----------------------------------------------------------------------------------------
    def flush_encoding(self, source: OwnedCursor, on_training: Callable[[], None] = lambda: None) -> Encoding | None:
        """Return the encoding for a flush of `source`, or None for format 2. This may train a dictionary first."""
        return self.runner.flush_encodings.choose(source, on_training) if self.table_format >= 4 else None

    def write_level0(
        self,
        source: OwnedCursor,
        *,
        ranges: Sequence[Ranges] = (),
        snapshots: Sequence[int] = (),
        expired_ms: int = 0,
        edit: VersionEdit | None = None,
        encoding: Encoding | None = None,
    ) -> FileMeta | None:
        """Write the entries of `source` and the range deletes to one synced table. Return None if there are none.

        The caller applies an edit that adds the table. If it passes that `edit` here, large values go to value files,
        which are added to it. `encoding` defaults to that of `flush_encoding`."""
        self._check_room()
        encoding = encoding or self.flush_encoding(source)
        sink = None if edit is None else self.values.sink(self._new_number, self.table_format)
        written, version_filter = self.runner.flush(
            source,
            Ranges.merged(ranges, snapshots) if ranges else None,
            snapshots=snapshots,
            expired_ms=expired_ms,
            next_file=self.new_file,
            created_ms=self.now_ms(),
            sink=sink,
            encoding=encoding,
        )
        self._count(version_filter, sink)
        if edit is not None:
            self.values.describe(sink, edit)
        if not written:
            return None
        table = written[0]  # a flush writes only one
        self.flushed_bytes_written += table.properties["size"]
        return table.meta(level=0)

    def pick(
        self, *, cleanup: Compaction | None = None, first: bool = False, loaded: float | None = None
    ) -> Compaction | None:
        """Return the next step, or None. See `maybe_compact` for the arguments."""
        if self.runner.unfinished is not None:
            return self.runner.unfinished.compaction
        levels = self.current.files()
        # In the order of urgency. Moves come first, because they shrink level 0 without any rewriting.
        compaction = (
            pick_sinking(levels, self.sinking)
            or (cleanup if first else None)
            or pick_compaction(levels, self.options, loaded)
            or cleanup
            or self.values.pick(self.current, self.values.due(self.current))
            or pick_oversized(levels, self.options)
        )
        if compaction is not None and loaded is not None:
            compaction = deepen(levels, compaction, self.options)
        if compaction is not None and any(meta.number in self._damaged for meta in compaction.inputs):
            return pick_around(levels, self.options, self._damaged)
        return compaction

    def maybe_compact(
        self,
        snapshots: Iterable[int] = (),
        expired_ms: int = 0,
        *,
        cleanup: Compaction | None = None,
        first: bool = False,
        loaded: float | None = None,
    ) -> bool:
        """Run one compaction step if a level exceeds its bound, or `cleanup` is given. Return True if one ran.

        `snapshots` yields the sequences of all live snapshots. It is iterated again after the inputs have been chosen,
        so any other reader is newer than everything that is merged. No reader sees values that had expired at
        `expired_ms`, which may be 0. `cleanup` is a step that removes waste, and `first` lets it go before the levels
        that exceed their bounds. While a bulk load has raised the limit of level 0, `loaded` is the number of tables
        that this level counts as, and its merge may go past level 1."""
        compaction = None
        if not self.runner.stopped:
            compaction = self.pick(cleanup=cleanup, first=first, loaded=loaded)
        if compaction is None:
            self.remove_inputs()
            return False
        try:
            self.run(compaction, snapshots, expired_ms, resumable=compaction.output_level > 0)
        except Corruption as error:
            damaged = self._damaged_inputs(compaction, error) if self.avoids_damage else []
            if not damaged:
                raise
            self._damaged = self._damaged | dict.fromkeys(damaged, str(error))
            report(ERROR, self.path, f"compactions avoid a damaged table until `nokv repair` has run: {error}")
        return True

    def _damaged_inputs(self, compaction: Compaction, error: Corruption) -> list[int]:
        """Return the input that `error` names, or those that refer to the value file that it names."""
        values = {number for number, file in self.current.values.items() if file.path == error.path}
        inputs = (table for tables in self.current.levels for table in tables if table.meta in compaction.inputs)
        return [t.meta.number for t in inputs if t.path == error.path or values & t.properties["value_files"].keys()]

    def compact_all(
        self, snapshots: Iterable[int] = (), expired_ms: int = 0, after_step: Callable[[], None] = lambda: None
    ) -> bool:
        """Merge all tables into one level. Return False if there are none. See `compact_range` for `after_step`."""
        compaction = pick_everything(self.current.files())
        if compaction is None:
            return False
        # A single merge of a large database would hold up the compaction of level 0, and so the writers, until its end.
        if sum(f.size for f in compaction.inputs) > STEP_LEVELS * self.options.level_base_bytes:
            self._compact_levels(b"", None, snapshots, expired_ms, after_step)
        else:
            self.run(compaction, snapshots, expired_ms)
        # Then rewrite the value files that have any garbage, or another compression than new ones get.
        while files := [*self.values.garbage(all_of_it=True), *self.values.outdated(self.table_format)]:
            self.collect_values(files, snapshots, expired_ms, after_step)
        return True

    def collect_values(
        self, files: Sequence[int], snapshots: Iterable[int], expired_ms: int, after_step: Callable[[], None]
    ) -> None:
        """Move the live values out of these value files, which are then removed. No other values are moved."""
        while (compaction := self.values.pick(self.current, files)) is not None:
            self.run(compaction, snapshots, expired_ms, frugal=True)
            after_step()

    def purge(self, table: FileMeta, hidden: Ranges, snapshots: Iterable[int], expired_ms: int) -> None:
        """Rewrite one table without the entries that have expired or that `hidden` hides. No values are moved."""
        self.run(rewrite_of(table, "it has hidden entries"), snapshots, expired_ms, frugal=True, hidden=hidden)

    def compact_range(
        self,
        lower: bytes,
        upper: bytes | None,
        snapshots: Iterable[int] = (),
        expired_ms: int = 0,
        after_step: Callable[[], None] = lambda: None,
    ) -> bool:
        """Merge lower <= key < upper (family || user key) into the deepest level that has any of it, and rewrite that.

        Afterwards no value file holds garbage of the range, except what snapshots see. That may rewrite other tables
        too. The work is done in bounded steps, and `after_step` may let other compactions run between them. Return
        False if there was nothing to do."""
        done = self._compact_levels(lower, upper, snapshots, expired_ms, after_step)
        files = self.values.garbage_of(lower, upper)
        self.collect_values(files, snapshots, expired_ms, after_step)
        return done or bool(files)

    def _compact_levels(
        self, lower: bytes, upper: bytes | None, snapshots: Iterable[int], expired_ms: int, after: Callable[[], None]
    ) -> bool:
        """Push the range down one level at a time, and call `after` after each step. Return False if none has run."""
        written: set[int] = set()  # the outputs so far, which need not be rewritten in place again
        bytes_max = STEP_LEVELS * self.options.level_base_bytes
        steps = 0
        for level in range(len(self.current.levels)):
            start = b""
            while step := pick_range(
                self.current.files(), level, lower, upper, start=start, done=written, bytes_max=bytes_max
            ):
                written.update(f.number for f in self.run(step, snapshots, expired_ms).added)
                steps += 1
                after()
                if level == 0:  # newer tables hold writes that came after the call
                    break
                start = max(f.largest for f in step.inputs if f.level == level) + b"\0"
        return steps > 0

    def run(
        self,
        compaction: Compaction,
        snapshots: Iterable[int],
        expired_ms: int = 0,
        *,
        resumable: bool = False,
        frugal: bool = False,
        hidden: Ranges | None = None,
    ) -> VersionEdit:
        """Run a compaction and return the edit that was applied. It is empty if a resumable compaction was stopped.

        A `frugal` one moves only the values of `compaction.rewrite`. Any other also moves those that it meets in files
        that are small or have much garbage.

        `hidden` has range deletes from outside the inputs, whose entries are dropped too. See `maybe_compact` for
        `snapshots` and `expired_ms`."""
        self._check_room()
        rewrite = list(compaction.rewrite)
        if not frugal:
            rewrite += self.values.garbage()
            if compaction.inputs[0].level != compaction.output_level:
                rewrite += self.values.small()
        sink = self.values.sink(self._new_number, self.table_format, rewrite=rewrite)
        edit, version_filter = self.runner.run(
            compaction,
            self.current,
            snapshots=snapshots,
            expired_ms=expired_ms,
            next_file=self.new_file,
            created_ms=self.now_ms(),
            sink=sink,
            resumable=resumable,
            table_format=self.table_format,
            hidden=hidden,
        )
        if edit is None:
            return VersionEdit()
        self.apply(edit)
        self.runner.finish()
        self.compactions += 1
        if version_filter is not None:
            self._count(version_filter, sink)
        if not compaction.move:
            self.compacted_bytes_read += sum(f.size for f in compaction.inputs)
            self.compacted_bytes_written += sum(f.size for f in edit.added)
        return edit

    def drop_tables(self, tables: Sequence[Table]) -> None:
        """Remove tables of which nothing is visible, without writing any. No compaction may be running."""
        self.runner.abandon()
        dead = _referenced_bytes(tables)
        counted = {number: self.values.metas[number].dead_bytes + size for number, size in dead.items()}
        self.apply(VersionEdit(removed=[table.meta.number for table in tables], values_dead=counted))
        self.compactions += 1

    def _count(self, version_filter: VersionFilter, sink: ValueSink | None) -> None:
        """Add the work of a finished flush or compaction to the statistics."""
        self.values.count(sink)
        self.dropped_entries += version_filter.dropped
        self.expired_entries += version_filter.expired

    def _new_number(self) -> int:
        number, _path = self.new_file()
        return number

    # -- inspection ---------------------------------------------------------------------------------------------------
    def stats(self) -> TableStats:
        levels = self.current.files()
        tree: TreeStats = {
            "levels": [
                {"files": len(level), "bytes": sum(f.size for f in level), "entries": sum(f.entries for f in level)}
                for level in levels
            ],
            "l0_files": len(levels[0]),
            "obsolete_files": len(self._obsolete) + len(self._unwanted) + self._removing,
            "remove_error": self.remove_error,
            "damage": "; ".join(sorted(set(self._damaged.values()))),
            "next_file_number": self._next_file_number,
            "log_number": self.log_number,
            "last_sequence": self.last_sequence,
            "manifest_bytes": self._manifest.size if self._manifest else 0,
            "flushed_bytes_written": self.flushed_bytes_written,
        }
        compaction = {
            "count": self.compactions,
            "bytes_read": self.compacted_bytes_read,
            "bytes_written": self.compacted_bytes_written,
            "entries_dropped": self.dropped_entries,
            "entries_expired": self.expired_entries,
        }
        index_bytes = sum(t.properties["hash_block_bytes"] for tables in self.current.levels for t in tables)
        cache = {**self.cache.stats(), "point_index_bytes": index_bytes}
        return {"compaction": compaction, "cache": cache, "values": self.values.stats(), "lsm": tree}

    def check(self) -> None:
        """Assert the invariants. Tests and the simulator call this."""
        numbers = [f.number for level in self.current.files() for f in level]
        assert len(numbers) == len(set(numbers))
        numbers += self.values.metas
        assert all(number < self._next_file_number for number in numbers)
        referenced = _referenced_bytes(table for tables in self.current.levels for table in tables)
        assert referenced == {number: meta.live_bytes for number, meta in self.values.metas.items()}
        assert self.current.values.keys() == self.values.metas.keys()
        assert all(f.max_sequence <= self.last_sequence for level in self.current.files() for f in level)
        newest_first = [f.max_sequence for f in self.current.files()[0]]
        assert newest_first == sorted(newest_first, reverse=True)

    @property
    def expiring(self) -> bool:
        """True if any table holds a value that expires."""
        return any(table.properties["expiring"] for tables in self.current.levels for table in tables)

    def now_ms(self) -> int:
        return self._clock.time_ms() if self._clock is not None else 0

    def close(self) -> None:
        """Release the tables. This is idempotent. The next open removes dropped files that still have readers."""
        with self.lock:
            if not self.failure and not self.read_only:
                self.remove_obsolete()
            if self._manifest is not None:
                self._manifest.close()
                self._manifest = None
            self.failure = self.failure or "closed"
            self._is_out_of_room = False
            self.current = Version([[] for _ in range(self.options.levels_max)])
            self.values.opened = {}
            self._obsolete = {}
            self._mappings = {}
            self._unwanted = dict.fromkeys(self._unwanted)  # without their mappings


def _added_files(edit: VersionEdit) -> set[str]:
    return {table_name(meta.number) for meta in edit.added} | {value_name(meta.number) for meta in edit.values_added}


def _referenced_bytes(tables: Iterable[Table]) -> Counter[int]:
    """Return the size of the values that the tables refer to, by the number of their value file."""
    sizes: Counter[int] = Counter()
    for table in tables:
        sizes.update(table.properties["value_files"])
    return sizes
