"""Copies every write batch out of a log that another process is writing, or says that it cannot.

A `Follower` (follow.py) may skip the segments that the writer has freed, because its reader finds their content in
tables. A `LogTail` needs each batch itself. It therefore maps every segment as soon as it sees it, which keeps the
content readable after the writer has removed the file. It takes no lock, so the writer never waits for it.

Three checks prove that the batches are the directory's whole history since the start:

- Each batch begins at the sequence after the previous one.
- The last batch that was read is still in the file that now has the segment's name. A recovery after a power loss, or
  an older copy of the directory, would use its sequences again for other writes.
- The link of the next segment says that this one ended no earlier than that batch.

A segment's *link* is its first record, which says at which offset the previous segment ended. The *anchor* is the
record header of the last batch that was read, which the second check compares.
"""

import enum
from dataclasses import dataclass

from nokv._ext.wal.segment import DATA_START, HEADER_SIZE, LiveSegmentReader
from nokv.engine.wal.recovery import SegmentInfo, read_info, read_link, segment_number
from nokv.env.ports import Buffer, Files
from nokv.errors import Corruption


class Stop(enum.Enum):
    """The reason why a read has returned. The tail cannot continue after HOLE and REWRITTEN."""

    END = enum.auto()  # it has reached the present end of the log
    FULL = enum.auto()  # more batches follow
    HOLE = enum.auto()  # some sequences are not in the log
    REWRITTEN = enum.auto()  # the log no longer has the history that was read


@dataclass(slots=True)
class _Segment:
    info: SegmentInfo
    data: Buffer
    inode: tuple[int, ...]


class LogTail:
    """A position in a live log. It holds the segments from its creation on. One thread at a time may use it."""

    def __init__(self, files: Files, directory: str) -> None:
        self.sequence = 0
        """The sequence of the last operation that was read."""
        self.has_missed = False
        """True if a segment was freed before it could be read, since the last batch. That explains a hole."""
        self._files = files
        self._directory = directory
        self._held: dict[int, _Segment] = {}  # the mapped segments, by number
        self._number = 0  # the current segment
        self._offset = DATA_START  # the position in it
        self._skip_to = 0  # batches up to this sequence precede the start; 0 once the end has been reached
        self._anchor: tuple[int, bytes] | None = None  # the offset and the header of the current segment's last batch
        self._hold()

    def start(self, segment: int, sequence: int) -> None:
        """Begin after `sequence`. No later batch is in a segment before this one."""
        self._number = segment
        self.sequence = sequence
        self._skip_to = sequence

    def read(self, size_max: int) -> tuple[bytearray, Stop]:
        """Return the operations of the next whole batches, in about `size_max` bytes. Raises Corruption and OSError."""
        operations = bytearray()
        listed = self._hold()
        if not listed or not self._is_anchored():
            return operations, Stop.REWRITTEN
        while True:
            # The link is read first, because it proves that the current segment is complete.
            following, link = self._successor()
            if link is not None and link < self._offset:  # the segment now ends before what was read
                return operations, Stop.REWRITTEN
            stop, reached = self._take(operations, size_max, link)
            if stop is not Stop.END:
                return operations, stop

            # No link ends the current segment. If its file still exists, the writer may append more to it.
            if following is None or (link is None and self._number in listed):
                self._skip_to = 0
                return operations, Stop.END

            # Records may be missing before the next segment. That is harmless only if the writer has freed them.
            if link is None or reached < link:
                if self._is_listed():
                    path = self._held[self._number].info.path
                    raise Corruption("a segment ends before its successor says", path=path, offset=reached)
                self.has_missed = True
            self._number = following
            self._offset = DATA_START
            self._anchor = None

    def removed_bytes(self) -> int:
        """Return the size of the segments that take disk space only because this tail has not read them yet."""
        return sum(len(one.data) for one in self._held.values() if not self._files.exists(one.info.path))

    def close(self) -> None:
        self._held = {}

    def _hold(self) -> set[int]:
        """Map the current segment and all later ones, and return the numbers of those that have a file."""
        self._held = {number: segment for number, segment in self._held.items() if number >= self._number}
        listed = set()
        for name in self._files.listdir(self._directory):
            if (number := segment_number(name)) is None or number < self._number:
                continue
            path = f"{self._directory}/{name}"
            try:
                device, file_number, *_ = self._files.identity(path)
                inode = device, file_number
                # An open replaces an unsynced segment by a copy, and appends to that (found.py).
                if number not in self._held or self._held[number].inode != inode:
                    data = self._files.map_file(path)
                    if (info := read_info(number, path, data)) is None:
                        continue  # it is still being created
                    self._held[number] = _Segment(info, data, inode)
            except FileNotFoundError:
                continue
            listed.add(number)
        return listed

    def _is_listed(self) -> bool:
        """Return True if the current segment is mapped, and the writer has not freed it."""
        return self._number in self._held and self._files.exists(self._held[self._number].info.path)

    def _is_anchored(self) -> bool:
        """Return False if the last batch has vanished from a segment that the writer has not freed for reuse."""
        if self._anchor is None:
            return True
        offset, _ = self._anchor
        return self._anchor == self._header_at(offset) or not self._is_listed()

    def _header_at(self, offset: int) -> tuple[int, bytes]:
        return offset, bytes(memoryview(self._held[self._number].data)[offset : offset + HEADER_SIZE])

    def _successor(self) -> tuple[int | None, int | None]:
        """Return the next segment that has been used, and the end of the current one if that is its predecessor."""
        used = [
            (segment.info, link)
            for number, segment in sorted(self._held.items())
            if number > self._number
            and (link := read_link(segment.info, segment.data, segment.info.previous)) is not None
        ]
        for info, link in reversed(used):  # an older one with the same predecessor is a leftover of a recovery
            if info.previous == self._number:
                return info.number, link
        # The direct successor has been freed, or there is none yet.
        return min((info.number for info, _ in used), default=None), None

    def _take(self, operations: bytearray, size_max: int, end: int | None) -> tuple[Stop, int]:
        """Read the current segment. Return why that has stopped, and the offset that it has reached.

        The batches' operations are appended to `operations`. `end` is the segment's end, or None if no link gives
        it."""
        if (segment := self._held.get(self._number)) is None:
            return Stop.END, self._offset
        reader = LiveSegmentReader(segment.data, self._number, self._offset)
        before = self.sequence
        self.sequence, last_at, unread, reached = reader.take_batches(
            end or segment.info.capacity, before, self._skip_to, operations, size_max
        )
        self._offset = reader.offset
        self.has_missed = self.has_missed and self.sequence == before
        if last_at:  # the offset of the last batch, or 0 if there was none
            self._anchor = self._header_at(last_at)

        # `unread` is the first sequence of the batch before which the reader has stopped, or 0 if there is none.
        if not unread:
            return Stop.END, reached
        if unread == self.sequence + 1:  # it is the next batch, and only the size has stopped the reader
            return Stop.FULL, reached
        if unread > self.sequence:  # it skips some sequences
            return Stop.HOLE, reached
        return Stop.REWRITTEN, reached  # it uses sequences that were read already
