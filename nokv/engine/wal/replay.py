"""Reads back the records of a log that recovery has checked."""

from collections.abc import Iterator
from typing import NamedTuple

from nokv._ext.wal.segment import DATA_START, SegmentReader
from nokv.env.ports import Files
from nokv.errors import Corruption

REPLAY_CHUNK = 256


class LogPosition(NamedTuple):
    segment: int
    offset: int


def replay_segments(
    files: Files, types: set[int] | None, plan: list[tuple[int, str, int]]
) -> Iterator[tuple[LogPosition, int, bytes]]:
    """Yield the records of these types from the (number, path, end) segments of `plan`."""
    for number, path, end in plan:
        reader = SegmentReader(files.map_file(path), number, DATA_START)
        while reader.offset < end:
            found = reader.records(types, end, REPLAY_CHUNK)
            for offset, record_type, payload in found:
                yield LogPosition(number, offset), record_type, payload
            if reader.offset < end and len(found) < REPLAY_CHUNK:
                raise changed(reader, path)


def changed(reader: SegmentReader, path: str) -> Corruption:
    """Return the error for a record at `reader.offset` that was valid during recovery and is not any more."""
    expected, found = reader.checksums() if reader.state().startswith("bad") else (None, None)
    return Corruption(
        f"record changed since the log was opened ({reader.state()})",
        path=path,
        offset=reader.offset,
        expected=expected,
        found=found,
    )
