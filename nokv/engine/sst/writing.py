"""Writes tables through the file port. `nokv._ext.sst` has the byte layout and the loops.

A table is written from front to back under a temporary name, and is then synced and renamed. It is part of the
database once the manifest names it. Until then it is a leftover, which the next open removes.

A table has format 4 if the caller gives an `Encoding`. Otherwise it has format 1 or 2, which all releases read.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.base.ranges import Ranges
from nokv._ext.sst.tablebuilder import TableBuilder
from nokv._ext.sst.valuefile import ValueSink
from nokv._ext.sst.versionfilter import VersionFilter
from nokv.engine.manifest.edit import FileMeta
from nokv.engine.sst.encoding import Encoding
from nokv.engine.sst.options import NEWEST_TABLE_FORMAT, LsmOptions, codec_for
from nokv.env.ownership import partial_path
from nokv.env.ports import Files

EVERYTHING = 1 << 62  # a `table_bytes` that no table reaches


class WrittenTable:
    """A table that `write_table` writes, and that nothing refers to yet.

    `properties` is empty until the file is complete and synced. It stays empty if there was nothing to write."""

    def __init__(self, number: int, path: str, properties: dict[str, Any]) -> None:
        self.number = number
        self.path = path
        self.properties = properties

    def meta(self, level: int) -> FileMeta:
        properties = self.properties
        return FileMeta(
            number=self.number,
            level=level,
            size=properties["size"],
            crc32c=properties["crc32c"],
            entries=properties["entries"],
            smallest=properties["smallest"],
            largest=properties["largest"],
            min_sequence=properties["min_sequence"],
            max_sequence=properties["max_sequence"],
        )


def new_builder(
    file: Any,
    options: LsmOptions,
    *,
    compression: str,
    created_ms: int,
    external: bool = False,
    families: bytes = b"",
    sink: ValueSink | None = None,
    encoding: Encoding | None = None,
) -> TableBuilder:
    """Return a builder that writes one table to `file`. The caller finishes it, and syncs the file.

    `external` marks a table for another directory, and `families` has the encoded names of its families. Large
    values go to `sink`, which writes them to value files."""
    table_format = 2 if encoding is None else NEWEST_TABLE_FORMAT
    encoding = encoding or Encoding()
    compression = codec_for(compression, table_format)
    small_blocks = table_format == 2 and compression != "zstd"
    return TableBuilder(
        file,
        compression=compression,
        level=options.zstd_level,
        block_bytes=options.block_bytes if small_blocks else options.compressed_block_bytes,
        restart_interval=options.restart_interval,
        bloom_bits=options.bloom_bits,
        created_ms=created_ms,
        external=external,
        families=families,
        sink=sink,
        version=table_format,
        dictionary=encoding.dictionary,
        queue=encoding.queue,
        deltas=encoding.deltas,
        zstd_dictionary=encoding.zstd_dictionary,
        sync_bytes=options.file_sync_bytes,
    )


@contextlib.contextmanager
def write_table(
    files: Files,
    number: int,
    path: str,
    options: LsmOptions,
    *,
    compression: str,
    created_ms: int,
    external: bool = False,
    families: bytes = b"",
    sink: ValueSink | None = None,
    encoding: Encoding | None = None,
) -> Iterator[tuple[TableBuilder, WrittenTable]]:
    """Yield a builder to fill. After the block, the file is complete and synced, but its name is not synced.

    The file is removed if nothing was added or if the block raised.

    The other arguments are those of `new_builder`."""
    partial = partial_path(path)  # the temporary name
    file = files.create(partial)
    written = WrittenTable(number, path, properties={})
    try:
        builder = new_builder(
            file,
            options,
            compression=compression,
            created_ms=created_ms,
            external=external,
            families=families,
            sink=sink,
            encoding=encoding,
        )
        yield builder, written

        # Only a table with entries is finished and gets its name.
        if builder.entries:
            written.properties = builder.finish()
            file.sync()
        file.close()
        if written.properties:
            files.rename(partial, path)
    except Exception:
        with contextlib.suppress(OSError):  # what cannot be removed now is a leftover that the next open removes
            file.close()
            files.remove(partial)
        raise
    if not written.properties:
        files.remove(partial)


def write_tables(
    files: Files,
    source: OwnedCursor,
    version_filter: VersionFilter,
    options: LsmOptions,
    *,
    next_file: Callable[[], tuple[int, str]],
    compression: str,
    created_ms: int,
    table_bytes: int = EVERYTHING,
    sink: ValueSink | None = None,
    encoding: Encoding | None = None,
    ranges: Ranges | None = None,
    lower: bytes | None = None,
    go_on: Callable[[list[WrittenTable], bytes], bool] | None = None,
) -> list[WrittenTable]:
    """Write the entries from the cursor's position and the range deletes to disjoint tables of about `table_bytes`.

    Large values go to `sink`, whose files are synced as well. If this raises, no file is left. The range deletes below
    `lower` have been written already. `go_on` is called between two tables, with the tables so far and the key below
    which they hold everything. If it returns False, the rest is left out."""
    made: list[WrittenTable] = []
    more = source.valid or bool(ranges)  # another table is needed
    try:
        while more:
            number, path = next_file()
            with write_table(
                files,
                number,
                path,
                options,
                compression=compression,
                created_ms=created_ms,
                sink=sink,
                encoding=encoding,
            ) as (builder, written):
                # `fill` adds entries until the table is full, and returns whether any are left. The table covers the
                # keys from `lower` up to `upper`, and the last one has no upper bound.
                more = source.valid and builder.fill(source, version_filter, table_bytes)
                upper = version_filter.after if more else None
                if ranges:  # each table gets the part of the range deletes up to where the next one begins
                    builder.set_ranges(ranges.cut(lower, upper))
            if written.properties:
                made.append(written)
            if upper is not None and go_on is not None:
                more = go_on(made, upper)
            lower = upper
        if sink is not None:
            sink.finish()
    except Exception:
        if sink is not None:
            sink.abort()
        with contextlib.suppress(OSError):
            for written in made:
                files.remove(written.path)
        raise
    return made
