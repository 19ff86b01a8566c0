"""Runs a compaction: merges the input tables into new ones and returns the VersionEdit that replaces them.

The table of a flush is written here too.

A compaction can take longer than its process lives. So one that runs in the background saves its progress after each
table, and the next process goes on from there. The manifest still changes only once, at the end.

The *filter* (`VersionFilter`) decides which versions of a key are kept. The *sink* writes large values to value files.
A *move* gives tables another level without rewriting them.
"""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.base.ranges import Ranges
from nokv._ext.read.version import Version
from nokv._ext.read.view import SEQUENCE_MAX
from nokv._ext.sst.valuefile import ValueSink
from nokv._ext.sst.versionfilter import VersionFilter
from nokv.engine.compaction.picker import Compaction, Levels
from nokv.engine.compaction.progress import Progress, ProgressFile
from nokv.engine.compaction.values import ValueFiles
from nokv.engine.keyversions import VERSIONS_FAMILY
from nokv.engine.manifest.edit import VersionEdit
from nokv.engine.manifest.leftovers import PROGRESS
from nokv.engine.sst.encoding import Encoding, FlushEncodings, merge_encoding
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.table import LOWEST_TRAILER, join
from nokv.engine.sst.writing import EVERYTHING, WrittenTable, write_tables
from nokv.env.ports import Files

READ_PART = 4  # after an interruption, the input of one table is limited to the input so far divided by this
SAVE_TABLES = 16  # a save costs more with each table, so it waits until one in this many tables is new


class Pacing(Protocol):
    """Is told about each table of a background compaction, on that compaction's thread, and may make it wait."""

    def begin_table(self) -> None: ...
    def end_table(self, size: int) -> None: ...


class CompactionRunner:
    """Runs one compaction and one flush at a time. `stop` may come from any thread."""

    def __init__(self, path: str, files: Files, options: LsmOptions, values: ValueFiles) -> None:
        self._path = path
        self._files = files
        self._options = options
        self._values = values
        self._file = ProgressFile(path, files)
        self._running: VersionFilter | None = None  # the filter of the compaction that `stop` can end
        self._read_bytes = 0  # the input of the compactions that this process has finished
        self.interrupted = False  # True if the previous process ended during a compaction
        self.unfinished: Progress | None = None  # the progress of that compaction
        self.stopped = False
        self.pacing: Pacing | None = None
        self.flush_encodings = FlushEncodings(options)

    def recover(self, levels: Levels) -> set[str]:
        """Read the progress file that a process has left, and return the names of the files needed to resume."""
        self.interrupted = True
        self.unfinished = self._file.load(levels, self._values.metas)
        return set() if self.unfinished is None else {PROGRESS, *self.unfinished.names()}

    def stop(self) -> None:
        """Make a resumable compaction save its progress and return at the next key."""
        self.stopped = True
        if (running := self._running) is not None:
            running.stopped = True

    def flush(
        self,
        source: OwnedCursor,
        ranges: Ranges | None,
        *,
        snapshots: Sequence[int],
        expired_ms: int,
        next_file: Callable[[], tuple[int, str]],
        created_ms: int,
        sink: ValueSink | None,
        encoding: Encoding | None,
    ) -> tuple[list[WrittenTable], VersionFilter]:
        """Write all of `source` and the range deletes to at most one table. Return it, and the filter."""
        source.seek_first()
        version_filter = VersionFilter(snapshots, now_ms=expired_ms, ranges=ranges)
        written = write_tables(
            self._files,
            source,
            version_filter,
            self._options,
            next_file=next_file,
            compression=self._options.upper_compression,
            created_ms=created_ms,
            sink=sink,
            ranges=ranges,
            encoding=encoding,
        )
        if written and encoding is not None:
            self.flush_encodings.observe(written[0].properties)
        return written, version_filter

    def run(
        self,
        compaction: Compaction,
        version: Version,
        *,
        snapshots: Iterable[int],
        expired_ms: int,
        next_file: Callable[[], tuple[int, str]],
        created_ms: int,
        sink: ValueSink | None,
        resumable: bool,
        table_format: int,
        hidden: Ranges | None = None,
    ) -> tuple[VersionEdit | None, VersionFilter | None]:
        """Return the edit that replaces the inputs, or None if it was stopped, and the filter, or None for a move.

        The new files are synced, but their names are not. `version` must hold the inputs. Call `finish` after applying
        the edit. `hidden` drops entries as range deletes do, but is not written.

        `snapshots` are the sequences that readers use, and values that have expired by `expired_ms` are dropped.
        `next_file()` gives the number and the path of a new table. Only a `resumable` compaction saves its progress."""
        start = self._start(compaction)
        if compaction.move:
            return start.edit.with_added([f._replace(level=compaction.output_level) for f in compaction.inputs]), None

        # 1. Open a cursor over the inputs, at the key where an earlier process has stopped if there is one.
        snapshots = list(snapshots)
        wanted = set(start.edit.removed)
        inputs = Version([[t for t in tables if t.meta.number in wanted] for tables in version.levels])
        compression = self._options.compression if compaction.compress else self._options.upper_compression
        # Table formats before 3 have no choice of encodings.
        encoding = merge_encoding(inputs, self._options, compression) if table_format >= 4 else None
        source = inputs.cursor() if encoding is None else encoding.cursor(inputs, self._options, compression)
        if start.lower is None:
            source.seek_first()
        else:
            source.seek(start.lower + LOWEST_TRAILER)

        # 2. Decide which versions are dropped. At the bottom, sequences become 0 unless a snapshot needs them. Key
        # versions (keyversions.py) need them too, so a snapshot that sees everything stands in for those.
        range_deletes = inputs.ranges()
        hiding = [*range_deletes, hidden] if hidden else range_deletes
        keeps_sequences = VERSIONS_FAMILY in (version.families or ())
        version_filter = VersionFilter(
            [*snapshots, SEQUENCE_MAX] if keeps_sequences else snapshots,
            bottom=compaction.bottom,
            now_ms=expired_ms,
            ranges=Ranges.merged(hiding, snapshots) if hiding else None,
            newest=max(meta.max_sequence for meta in compaction.inputs),
        )

        # 3. Write the tables. A resumable compaction saves its progress between them.
        may_continue = True  # False once `save` has noticed a `stop`
        saved = 0  # the number of tables in the progress file

        def save(written: list[WrittenTable], lower: bytes) -> bool:
            """Run between two tables. Save the progress if that is due, and return False to end the compaction."""
            nonlocal may_continue, saved
            if self.pacing is not None and written:
                self.pacing.end_table(written[-1].meta(compaction.output_level).size)
            may_continue = not version_filter.stopped
            is_save_due = len(written) - saved >= len(written) // SAVE_TABLES
            if is_save_due or not may_continue:
                edit = self._edit(start, written, sink)
                saved = len(written)
                self._file.save(Progress(compaction, lower, edit), version.files(), self._values.metas)
            self._limit_next_table(version_filter)
            return may_continue

        try:
            if resumable:
                self._begin(version_filter)
            written = write_tables(
                self._files,
                source,
                version_filter,
                self._options,
                next_file=next_file,
                compression=compression,
                encoding=encoding,
                created_ms=created_ms,
                table_bytes=self._options.table_bytes if compaction.output_level else EVERYTHING,
                sink=sink,
                ranges=Ranges.merged(range_deletes, snapshots, bottom=compaction.bottom) if range_deletes else None,
                lower=start.lower,
                go_on=save if resumable else None,
            )
        except Exception:  # whatever failed, the disk space of the outputs must be freed
            self.interrupted = False  # without saves, a compaction that drops everything also works on a full disk
            self._discard(start)
            raise
        finally:
            self._running = None

        # 4. A compaction that was stopped leaves its tables to the next process, and has no edit yet.
        self._read_bytes += version_filter.read_bytes
        if not may_continue:
            return None, version_filter
        return self._edit(start, written, sink), version_filter

    def finish(self) -> None:
        """Remove the progress file after a compaction has ended."""
        with contextlib.suppress(OSError):  # the file no longer fits the directory, and the next open removes it
            self._file.remove()

    def abandon(self) -> None:
        """Remove the files of the compaction that an earlier process has left unfinished, if there is one."""
        left, self.unfinished = self.unfinished, None
        if left is not None:
            self._discard(left)

    def _start(self, compaction: Compaction) -> Progress:
        """Return the progress from which `compaction` begins: that of an earlier process, or none."""
        if (left := self.unfinished) is not None and left.compaction == compaction:
            self.unfinished = None
            return left
        self.abandon()
        return Progress(compaction, lower=None, edit=VersionEdit(removed=[meta.number for meta in compaction.inputs]))

    def _begin(self, version_filter: VersionFilter) -> None:
        """Register a resumable compaction, so that `stop` reaches it and the next open knows of it."""
        self._file.begin()
        if self.pacing is not None:
            self.pacing.begin_table()
        self._limit_next_table(version_filter)
        self._running = version_filter
        if self.stopped:  # `stop` came before it could see the filter
            version_filter.stopped = True

    def _limit_next_table(self, version_filter: VersionFilter) -> None:
        """After an interrupted compaction, also end each table after a limited amount of input.

        One table can take any amount of input, and this process may not live longer than the last one. The limit grows
        with the work done, so a crash loses about a fifth of it."""
        if self.interrupted:
            done = self._read_bytes + version_filter.read_bytes
            version_filter.read_bytes_max = version_filter.read_bytes + (self._options.table_bytes + done) // READ_PART

    def _edit(self, start: Progress, written: list[WrittenTable], sink: ValueSink | None) -> VersionEdit:
        """Return the edit for all files so far, including those of an earlier process."""
        tables = [table.meta(start.compaction.output_level) for table in written]
        edit = start.edit.with_added(tables)
        self._values.describe(sink, edit)
        return edit

    def _discard(self, progress: Progress) -> None:
        """Remove the progress file, and the outputs that `progress` names."""
        self.finish()
        for name in progress.names():
            with contextlib.suppress(OSError):  # a leftover, which the next open removes
                self._files.remove(join(self._path, name))
