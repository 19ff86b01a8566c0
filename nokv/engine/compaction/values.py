"""Tracks a directory's value files and their garbage, and picks the next to rewrite.

A value of `value_file_threshold` bytes or more moves to a value file at its flush, and tables hold a reference to it.
Until then it is in the write-ahead log, so value files need no log of their own.

- A flush writes large values to NNNNNN.val and syncs it, and writes references to the table. One manifest edit names
  both files.
- A compaction moves references, not values. The values that it drops are counted as garbage of their file, in the same
  edit.
- Files are *collected* by rewriting the tables that refer to them, which moves their live values to a new file. Any
  table may refer to any file, so the files that are due are collected together, and each table is rewritten once.
- A compaction that meets a file with too much garbage, or a very small one, also moves its values.
- A file is dropped by the edit that drops the last table that refers to it, and removed when no reader holds it.

The files that a table refers to are among its properties, so removal never depends on the counters.
`_ext/sst/valuefile.pyx` handles the bytes. The rules for threads are those of VersionSet.

See docs/internals/formats/value_file.md.
"""

from collections.abc import Callable, Iterable, Iterator

from nokv._ext.read.version import Version
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.valuefile import ValueFile, ValueSink, check_references
from nokv.engine.compaction.picker import COMPRESSED_LEVEL_MIN, Compaction
from nokv.engine.manifest.edit import FileMeta, ValueFileMeta, VersionEdit
from nokv.engine.sst.options import LsmOptions, codec_for
from nokv.env.ports import Files, WritableFile
from nokv.errors import Corruption

SUFFIX = ".val"
SMALL_PART = 256  # a file that is smaller than 1/SMALL_PART of value_file_bytes is not worth keeping separate


def value_name(number: int) -> str:
    return f"{number:06d}{SUFFIX}"


def value_number(name: str) -> int | None:
    """Return the number in the name of a value file, or None if it is not six or more digits and the suffix."""
    stem = name.removesuffix(SUFFIX)
    return int(stem) if stem != name and len(stem) >= 6 and stem.isascii() and stem.isdigit() else None


def open_value_file(files: Files, path: str, meta: ValueFileMeta, cache: BlockCache) -> ValueFile:
    """Open a value file and check its header. Raise Corruption if it is missing or does not match `meta`."""
    try:
        data = files.map_file(path)
    except FileNotFoundError:
        raise Corruption(
            "a value file that the manifest names is missing", path=path, hint="restore the file; nothing was changed"
        ) from None
    return ValueFile(data, path, meta.number, meta.size, cache)


def rewrite_of(table: FileMeta, reason: str, value_files: tuple[int, ...] = ()) -> Compaction:
    """Return the rewrite of one table within its level, which keeps its deletes and moves the values of these files."""
    compress = table.level >= COMPRESSED_LEVEL_MIN
    return Compaction(
        (table,), table.level, bottom=False, move=False, compress=compress, reason=reason, rewrite=value_files
    )


def _referring(version: Version, files: set[int]) -> Iterator[Table]:
    """Yield the tables that refer to one of these value files."""
    tables = (table for level in version.levels for table in level) if files else ()
    return (table for table in tables if not files.isdisjoint(table.properties["value_files"]))


def _table_bytes(version: Version, files: Iterable[int]) -> int:
    """Return the size of the tables that a collection of these value files has to rewrite."""
    return sum(int(table.meta.size) for table in _referring(version, set(files)))


class ValueFiles:
    """The value files that the manifest names. `metas` describes them, and `opened` has them mapped, by number."""

    def __init__(self, path: str, files: Files, options: LsmOptions, cache: BlockCache) -> None:
        self.path = path
        self.files = files
        self.options = options
        self.cache = cache
        self.metas: dict[int, ValueFileMeta] = {}
        self.opened: dict[int, ValueFile] = {}
        # Statistics since the open.
        self.written_bytes = 0
        self.rewritten_bytes = 0  # of the values that have moved from one file to another
        self.removed = 0  # files

    def _path(self, number: int) -> str:
        return f"{self.path}/{value_name(number)}" if self.path else value_name(number)

    # -- opening and changing -----------------------------------------------------------------------------------------
    def fold(self, edit: VersionEdit, manifest: str) -> None:
        """Replay the next edit of the manifest. `metas` is replaced, because another thread may be iterating it."""
        if not (edit.values_added or edit.values_dead or edit.values_removed):
            return
        metas = dict(self.metas)
        for meta in edit.values_added:
            if meta.number in metas:
                raise Corruption(f"the manifest adds value file {meta.number} twice", path=manifest)
            metas[meta.number] = meta
        for number, dead in edit.values_dead.items():
            if number not in metas:
                raise Corruption(
                    f"the manifest counts garbage of value file {number}, which is not there", path=manifest
                )
            metas[number] = metas[number]._replace(dead_bytes=dead)
        for number in edit.values_removed:
            if metas.pop(number, None) is None:
                raise Corruption(f"the manifest removes value file {number}, which is not there", path=manifest)
        self.metas = metas

    def open_all(self) -> dict[int, ValueFile]:
        """Open and return every file that the manifest names, reusing those that are open."""
        self.opened = {number: self._open(meta) for number, meta in self.metas.items()}
        return self.opened

    def _open(self, meta: ValueFileMeta) -> ValueFile:
        """Return the file that `meta` describes, and open it unless it is open with that size."""
        known = self.opened.get(meta.number)
        if known is not None and known.size == meta.size:
            return known
        return open_value_file(self.files, self._path(meta.number), meta, self.cache)

    def settle(self, edit: VersionEdit, tables: Iterable[Table]) -> dict[int, ValueFile]:
        """Return the open files after `edit`, and add to it the removal of files that none of `tables` refers to.

        This object does not change until `install` is called."""
        if not self.metas and not edit.values_added:
            return self.opened

        # 1. Complete the edit. It counts garbage only for the files that the manifest already names.
        added = {meta.number: meta for meta in edit.values_added}
        referenced = {number for table in tables for number in table.properties["value_files"]}
        edit.values_removed = sorted(number for number in {**self.metas, **added} if number not in referenced)
        edit.values_dead = {n: dead for n, dead in edit.values_dead.items() if n in self.metas}

        # 2. Keep the old files that stay, and open the new ones.
        gone = set(edit.values_removed)
        opened = {number: file for number, file in self.opened.items() if number not in gone}
        for number, meta in added.items():
            if number not in gone:
                opened[number] = self._open(meta)
        return opened

    def install(self, edit: VersionEdit, opened: dict[int, ValueFile]) -> dict[str, ValueFile | None]:
        """Apply an edit that has become durable. Return the dropped files by path, with None if one was never open."""
        self.fold(edit, self.path)
        before, self.opened = self.opened, opened
        self.removed += len(edit.values_removed)
        return {self._path(number): before.get(number) for number in edit.values_removed}

    # -- writing ------------------------------------------------------------------------------------------------------
    def _compression(self, table_format: int) -> str:
        """Return the codec for new files. Releases before table format 4 cannot read compressed values."""
        return codec_for(self.options.compression, table_format) if table_format >= 4 else "none"

    def sink(
        self, new_number: Callable[[], int], table_format: int, *, rewrite: Iterable[int] = ()
    ) -> ValueSink | None:
        """Return the sink for the large values of a flush or compaction, or None if it needs none.

        A sink writes values to new files, which `new_number()` numbers. It also moves those of the files `rewrite`."""
        if not self.options.value_file_threshold and not self.metas:
            return None

        def create() -> tuple[int, str, WritableFile]:
            number = new_number()
            return number, self._path(number), self.files.create(self._path(number))

        return ValueSink(
            self.opened,
            threshold=self.options.value_file_threshold,
            compression=self._compression(table_format),
            level=self.options.zstd_level,
            rewrite=frozenset(rewrite),
            file_bytes_max=self.options.value_file_bytes,
            sync_bytes=self.options.file_sync_bytes,
            create=create,
            remove=self.files.remove,
        )

    def describe(self, sink: ValueSink | None, edit: VersionEdit) -> None:
        """Add the sink's work so far to `edit`. Its files are synced when this returns."""
        if sink is None:
            return
        edit.values_added = edit.values_added + [
            ValueFileMeta(number=number, size=size, records=records, value_bytes=value_bytes)
            for number, _path, size, records, value_bytes in sink.finish()
        ]
        edit.values_dead = edit.values_dead | {
            number: edit.values_dead.get(number, self.metas[number].dead_bytes) + dead
            for number, dead in sink.dead_bytes().items()
            if number in self.metas
        }

    def count(self, sink: ValueSink | None) -> None:
        """Add the work of a finished flush or compaction to the statistics."""
        if sink is not None:
            self.written_bytes += sum(value_bytes for *_, value_bytes in sink.finish())
            self.rewritten_bytes += sink.rewritten_bytes

    # -- garbage ------------------------------------------------------------------------------------------------------
    def garbage(self, *, all_of_it: bool = False) -> list[int]:
        """Return the files with enough garbage to be rewritten, or with any garbage if `all_of_it` is true."""
        percent = 0 if all_of_it else self.options.value_garbage_percent
        return [n for n, m in self.metas.items() if m.dead_bytes * 100 > m.value_bytes * percent]

    def outdated(self, table_format: int) -> list[int]:
        """Return the files whose compression is not that of new files."""
        return [n for n, file in self.opened.items() if file.compression != self._compression(table_format)]

    def small(self) -> list[int]:
        """Return the files that are too small to be worth keeping separate."""
        bound = self.options.value_file_bytes // SMALL_PART
        return [number for number, meta in self.metas.items() if meta.size < bound]

    def garbage_of(self, lower: bytes, upper: bytes | None) -> list[int]:
        """Return the files with any garbage and any key in lower <= key < upper. Garbage is not counted by key."""
        return [
            number
            for number in self.garbage(all_of_it=True)
            if any(lower <= key and (upper is None or key < upper) for _, key, *_ in self.opened[number].records())
        ]

    def dead_bytes(self) -> dict[int, int]:
        """Return the garbage of the files that may be collected, by file."""
        if self.options.value_garbage_percent == 100:  # this turns collection off
            return {}
        return {number: meta.dead_bytes for number, meta in self.metas.items() if meta.dead_bytes}

    def due(self, version: Version) -> list[int]:
        """Return the files with too much garbage, once that garbage outweighs the tables that refer to them."""
        files = self.garbage()
        return files if sum(self.metas[number].dead_bytes for number in files) >= _table_bytes(version, files) else []

    def worth_collecting(self, version: Version, share: float) -> list[int]:
        """Return the files with more than this share of garbage, if it is also that share of all that is rewritten.

        The files with the largest shares come first."""
        metas = self.metas
        files = [number for number, dead in self.dead_bytes().items() if dead > share * metas[number].value_bytes]
        files.sort(key=lambda number: metas[number].dead_bytes / metas[number].value_bytes, reverse=True)
        total = _table_bytes(version, files) + sum(metas[number].value_bytes for number in files)
        return files if sum(metas[number].dead_bytes for number in files) > share * total else []

    def pick(self, version: Version, files: Iterable[int]) -> Compaction | None:
        """Return the next step of collecting `files`, or None if no table refers to them any more."""
        wanted = set(files)
        table = next(_referring(version, wanted), None)
        return None if table is None else rewrite_of(table.meta, "garbage in a value file", tuple(sorted(wanted)))

    # -- inspection ---------------------------------------------------------------------------------------------------
    def verify(self, version: Version) -> tuple[int, int, list[Corruption]]:
        """Check every file and every reference. Return the number of values, the bytes read, and the damage found."""
        records = size = 0
        damaged: list[Corruption] = []
        for number, file in version.values.items():
            size += file.size
            try:
                counted = file.verify()
                meta = self.metas.get(number)
                if meta is not None and counted != meta.records:
                    raise Corruption(
                        "the value file holds another number of values",
                        path=file.path,
                        offset=file.size,
                        expected=meta.records,
                        found=counted,
                    )
                records += counted
            except Corruption as error:
                damaged.append(error)

        reported = {error.path for error in damaged}  # a damaged file also breaks the references to it
        for table in (table for level in version.levels for table in level if table.properties["value_files"]):
            try:
                check_references(table.cursor(), version.values)
            except Corruption as error:
                if error.path not in reported:
                    damaged.append(error)
        return records, size, damaged

    def stats(self) -> dict[str, int]:
        """Return the sizes of the files, and the work on them since the open."""
        metas = self.metas.values()
        return {
            "files": len(metas),
            "file_bytes": sum(meta.size for meta in metas),
            "live_bytes": sum(meta.live_bytes for meta in metas),
            "dead_bytes": sum(meta.dead_bytes for meta in metas),
            "written_bytes": self.written_bytes,
            "rewritten_bytes": self.rewritten_bytes,
            "removed_files": self.removed,
        }
