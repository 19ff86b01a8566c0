"""Checks the rows of an import, and stores them."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from operator import itemgetter
from typing import TYPE_CHECKING

from nokv._ext.text.pages import without_expiry
from nokv.api.encodings import UNKNOWN, Note, encoding_of_bytes
from nokv.backup.transfer.bad_rows import MEMORY_HINT, shown
from nokv.backup.transfer.bulk import BulkRows, pages_of
from nokv.backup.transfer.key_columns import KeyColumns
from nokv.backup.transfer.odd_rows import OddRows
from nokv.backup.transfer.repeats import RepeatedKeys
from nokv.backup.transfer.rows import Layout, Row
from nokv.backup.transfer.spool import Spool
from nokv.cli.commands.data.importing.sources import Extent, Source, file_batches, open_source, stores_objects, warn
from nokv.cli.commands.data.importing.targets import DryRun
from nokv.cli.output import counted, note
from nokv.cli.progress import ProgressLine
from nokv.cluster.keytext import format_key
from nokv.env.text import packed_errors
from nokv.errors import PreconditionFailed, UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.entries import Keeper


def import_file(db: BulkRows | DryRun, source: Source, repeats: RepeatedKeys, workdir: str | None) -> tuple[int, str]:
    """Import a file or a directory of Parquet files, and return the number of rows and the detected format."""
    file, layout = source.path, source.layout
    loader = _Loader(db, None if source.has_fields else layout.keys())
    odd_rows = OddRows()
    with open_source(source) as extent:
        try:
            with noting(loader.so_far), packed_errors(file):
                kind, batches = file_batches(extent.file, source, warn)
                if kind in ("csv", "tsv") and stores_objects(layout) and not source.has_fields:
                    batches = odd_rows.watch(batches)
                    if _guesses_header(layout):
                        batches = _with_header_checked(batches, odd_rows, file)
                batches = _with_keys_counted(batches, repeats, source)
                if source.has_unique_index:
                    batches = _with_values_checked(batches, source, db)
                if (source.keep_last and source.keeper is None) or loader.is_dry_run:
                    loader.store(batches, extent)
                else:
                    _check_then_store(loader, batches, source, extent, workdir)
        except MemoryError:
            refusal = UsageError(f"{file}: there is not enough memory for the next rows", hint=MEMORY_HINT)
            refusal.add_note(loader.so_far())
            raise refusal from None

    # The rows are stored. Point out what the user has probably not intended.
    if _guesses_header(layout) and (names := odd_rows.header()):
        note(f"the header is {shown(', '.join(names))}; if that is a row, import again with --columns NAMES")
    for warning in odd_rows.warnings():
        warn(warning)
    if loader.expired:
        warn(f"{counted(loader.expired, 'row')} had expired already, so reads do not find them")
    return loader.rows + repeats.count * source.skips_replaced_rows, kind


def import_pairs(db: BulkRows | DryRun, pairs: Iterable[tuple[bytes, bytes]]) -> int:
    """Import the pairs, and return their number."""
    loader = _Loader(db)
    with noting(loader.so_far):
        loader.store(map(without_expiry, pages_of(pairs)), Extent())
    return loader.rows


class _Loader:
    """Stores batches of rows in order, and counts the rows stored."""

    def __init__(self, db: BulkRows | DryRun, keys: KeyColumns | None = None) -> None:
        self._keys = keys
        self._noted: set[Note] = set()
        self.rows = 0
        self.expired = 0
        self.is_dry_run = isinstance(db, DryRun)
        self._db = db

    def store(self, batches: Iterable[list[Row]], extent: Extent) -> None:
        with ProgressLine() as line:
            for batch in filter(None, batches):
                self._note(batch)
                self._db.put_many(batch)
                self.rows += len(batch)
                now_ms = time.time_ns() // 1_000_000
                self.expired += sum(expiry_ms <= now_ms for expiry_ms in filter(None, map(itemgetter(2), batch)))
                extent.show(line, "checked" if self.is_dry_run else "imported", self.rows)

    def _note(self, batch: list[Row]) -> None:
        """Note the encodings of the rows. Without key columns, a file may hold any bytes."""
        if isinstance(self._db, DryRun) or UNKNOWN in self._noted:
            return
        if self._keys is not None:
            encodings = Note(self._keys.encoding, "json")
        else:
            encodings = Note(*(encoding_of_bytes(map(itemgetter(part), batch)) for part in (0, 1)))
        if encodings not in self._noted:
            self._db.note(encodings)
            self._noted.add(encodings)

    def so_far(self) -> str:
        """Describe what an import that ends now has stored."""
        if not self.rows or self.is_dry_run:
            return "nothing was stored"
        return f"the first {self.rows:,} rows are stored; importing them again does no harm"


@contextmanager
def noting(stored: Callable[[], str]) -> Iterator[None]:
    """Attach a note on the stored rows to any exception that ends the import."""
    try:
        yield
    except BaseException as error:
        error.add_note(stored())
        raise


def key_text(key: bytes, keeper: Keeper | None, undeclared: Callable[..., str]) -> str:
    if keeper is None:
        return undeclared(key, limit=80)
    from nokv.cli.declared import DeclaredTypes

    return DeclaredTypes(keeper.name, keeper.declaration).key_text(key, limit=80)


def _check_then_store(
    loader: _Loader, batches: Iterable[list[Row]], source: Source, extent: Extent, workdir: str | None
) -> None:
    """Read all `batches`, which raises the error of any bad row, and only then store them."""
    # The rows wait on the disk that is meant for the data. A pipe cannot be read again, so all of its rows must.
    can_read_again = (source.folder is not None or extent.size is not None) and not source.skips_replaced_rows
    with closing(Spool(workdir, optional=can_read_again)) as spool:
        checked = 0
        with ProgressLine() as line:
            for batch in batches:
                try:
                    spool.add(batch)
                except OSError as error:
                    other_way = ", unless --keep-last is given" * (source.keeper is None)
                    error.add_note(f"the rows wait in {workdir or 'TMPDIR'} until all are checked{other_way}")
                    raise
                checked += len(batch)
                extent.show(line, "checked", checked)
        if spool.is_complete:
            loader.store(spool.batches(), Extent(rows=checked))
            return
    with open_source(source) as again:
        _kind, batches = file_batches(again.file, source, warn=lambda _repeated: None)
        loader.store(batches, again)
    if loader.rows != checked:
        raise PreconditionFailed(f"{source.path} has changed during the import", hint="run it again")


def _with_keys_counted(batches: Iterable[list[Row]], repeats: RepeatedKeys, source: Source) -> Iterator[list[Row]]:
    """Yield the batches, and count their repeated keys. Raise UsageError if there is one, unless it may be replaced."""

    can_add_keys = stores_objects(source.layout) and source.keeper is None

    def check() -> None:
        if repeats.example is not None and not source.keep_last:
            unique = "add a --key-column or --number-rows to make the keys unique; " * can_add_keys
            key = key_text(repeats.example, source.keeper, format_key)
            raise UsageError(
                f"{source.path}: several rows have the key {key}",
                hint=f"{unique}--keep-last keeps only the last row of each key",
            )

    for batch in batches:
        repeats.add(list(map(itemgetter(0), batch)))
        check()
        yield batch
    repeats.finish()
    check()


def _with_values_checked(batches: Iterable[list[Row]], source: Source, db: BulkRows | DryRun) -> Iterator[list[Row]]:
    """Yield the rows to store. Raise Duplicate if a unique index would refuse one of them."""
    from nokv.backup.transfer.unique_values import last_rows, with_unique_values

    assert source.keeper is not None
    stored = db.opened_rows() if isinstance(db, DryRun) else db
    kept = last_rows(batches) if source.skips_replaced_rows else batches
    return with_unique_values(kept, source.keeper, source.path, stored)


def _guesses_header(layout: Layout) -> bool:
    """Return True if nothing proves that the first line of a table is its header."""
    return not (layout.key_column or layout.columns or layout.has_header)


def _with_header_checked(batches: Iterable[list[Row]], odd_rows: OddRows, file: str) -> Iterator[list[Row]]:
    """Yield the batches. Raise UsageError if the first line, which would not be stored, looks like a row."""
    for number, batch in enumerate(filter(None, batches)):
        if number == 0 and odd_rows.header_looks_like_a_row():
            raise UsageError(
                f"{file}: the first line may be the header or a row: {shown(', '.join(odd_rows.header()))}",
                hint="if it is a row, name the columns with --columns NAMES; if it is the header, add --header",
            )
        yield batch
