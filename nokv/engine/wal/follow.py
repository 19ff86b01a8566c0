"""Reads a log that another process is writing.

A `Follower` has a position in the log and moves forward. It changes nothing on disk and takes no lock, so the writer
may meanwhile append, begin segments, remove them, and recycle their files. This is safe for three reasons:

- A record's checksum covers the segment's number and the record's offset, so the new content of a recycled file is
  never mistaken for the old. `LiveSegmentReader` checks a copy, so nothing changes between check and use.
- The writer stores a payload before its header, and records in order. The first invalid record is therefore the
  current end of the log. It is damage only if a later segment's link says that more was written, and then `recover`
  decides.
- A segment is removed only after its content is in tables and the manifest that says so is durable. A reader that
  reads the log first and the manifest afterwards therefore misses nothing.

A segment's *link* is its first record, which says at which offset the previous segment ended.
"""

from collections.abc import Iterator

from nokv._ext.wal.segment import DATA_START, LiveSegmentReader
from nokv.engine.wal.recovery import SegmentInfo, follow_chain, read_info, read_link, recover, segment_number
from nokv.env.ports import Buffer, Files
from nokv.errors import Corruption


class Follower:
    """A position in a live log. Only one thread at a time may use it. After an error, start again with a new one."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self.number = 0  # the current segment, or 0 before the oldest
        self.offset = DATA_START

    def segments(self) -> Iterator[tuple[LiveSegmentReader, int, str]]:
        """Yield (reader, end, path) for the current segment and all later ones. Exhaust each reader before taking the
        next.

        FileNotFoundError means that a segment was removed meanwhile, and the caller must start again."""
        chain, data = self._chain()
        for index, info in enumerate(chain):
            following = chain[index + 1] if index + 1 < len(chain) else None
            link = None if following is None else read_link(following, data[following.number], info.number)
            end = info.capacity if link is None else link
            start = self.offset if info.number == self.number else DATA_START
            reader = LiveSegmentReader(data[info.number], info.number, start)
            yield reader, end, info.path
            self.number, self.offset = info.number, reader.offset
            if link is None:  # no later segment has been used, so this is the end of the log
                return
            if reader.offset != link:  # the valid records do not end where the link says
                recover(self._files, self._directory)  # raises, unless this is where a crash ended the log
                return

    def _chain(self) -> tuple[list[SegmentInfo], dict[int, Buffer]]:
        """Return the segments from the current one to the newest, or from the oldest if the current one is gone."""
        data: dict[int, Buffer] = {}
        infos: dict[int, SegmentInfo] = {}
        for name in self._files.listdir(self._directory):
            number = segment_number(name)
            if number is None or number < self.number:
                continue
            path = f"{self._directory}/{name}"
            data[number] = self._files.map_file(path)
            info = read_info(number, path, data[number])
            if info is not None:
                infos[number] = info
        chain = follow_chain(infos)
        if not chain:
            raise Corruption(
                "the write-ahead log is missing", path=self._directory, hint="restore wal/ from where it went"
            )
        return chain, data
