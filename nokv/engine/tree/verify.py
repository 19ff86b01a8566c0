"""`db.verify()`: every byte of every live table and value file is read and checked."""

from collections.abc import Callable
from dataclasses import dataclass

from nokv._ext.base.crc32c import crc32c
from nokv.engine.manifest.log import CURRENT, manifest_number, read_current, read_manifest
from nokv.engine.sst.table import join
from nokv.engine.tree.versions import VersionSet
from nokv.errors import Corruption


@dataclass(frozen=True, slots=True)
class VerifyReport:
    """The result of `verify`. `damaged` has an error for each damaged file. `values` counts those in value files."""

    tables: int
    entries: int
    size_bytes: int
    damaged: tuple[Corruption, ...]
    values: int = 0


def verify(versions: VersionSet, progress: Callable[[int, int], None] = lambda _done, _total: None) -> VerifyReport:
    """Check every byte of the live files. Damage is reported in the result instead of being raised.

    `progress(done, total)` is called with sizes in bytes after each table."""
    entries = size = count = 0
    damaged: list[Corruption] = []
    version = versions.current
    total = version.stored_bytes()

    # 1. Check each table's blocks, and then its whole file against the checksum in the manifest.
    for tables in version.levels:
        for table in tables:
            count += 1
            size += table.meta.size
            try:
                entries += table.verify()
                if crc32c(versions.files.map_file(table.path)) != table.meta.crc32c:
                    raise Corruption("the file's checksum differs from the manifest's", path=table.path, offset=0)
            except FileNotFoundError:  # the table itself is mapped, and has been checked
                # A missing file is harmless only for a reader, if the writer has compacted the table away.
                if not versions.read_only or _is_live(versions, table.meta.number):
                    raise
            except Corruption as error:
                damaged.append(error)
            progress(size, total)

    # 2. Check the value files.
    values, value_bytes, found_bad = versions.values.verify(version)
    return VerifyReport(count, entries, size + value_bytes, (*damaged, *found_bad), values)


def _is_live(versions: VersionSet, number: int) -> bool:
    """Return True if the manifest on disk still names the table. Otherwise the writer has compacted it away."""
    files, current = versions.files, join(versions.path, CURRENT)
    while True:
        name = read_current(files, current)
        path = join(versions.path, name)
        try:
            edits, _ = read_manifest(files.read_file(path), path, manifest_number(name) or 0)
        except FileNotFoundError:
            if read_current(files, current) == name:
                raise
            continue  # the writer has replaced the manifest meanwhile

        # Replay the edits. One that both removes and adds the table has only moved it to another level.
        live = False
        for edit in edits:
            live = (live and number not in edit.removed) or any(meta.number == number for meta in edit.added)
        return live
