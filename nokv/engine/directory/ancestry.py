"""Records which runs of a writer have made a directory's data (docs/internals/formats/ancestry.md).

A *stretch* is the writes between an open and its close. For a shared directory, it lasts from the first process to the
last. Each stretch has a random id, like a replication id of Redis, so an id and a sequence name one state. A directory
has every write of that state exactly if its own list has that stretch up to that sequence. That holds however the
directory was copied, moved or imaged. Only backups read the list (nokv/backup/placement.py).

An open appends a record and a close completes it, and neither syncs. A record that a power cut takes only leaves its
writes unrecorded, and a backup syncs the records that it stores. A record must never claim the writes of another run:

- The next open ends a stretch whose process has died, and it syncs that.
- An unfinished stretch counts only while the file WITNESS_NAME exists. Releases that record nothing remove that file
  when they open the directory, because they take it for a leftover of the log.

The database is whole without the list, so no error in writing it reaches the program.
"""

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Self

from nokv._ext.base.crc32c import crc32c
from nokv.engine.directory.contents import ANCESTRY_FILE, ANCESTRY_MAGIC, SHARED_DIRECTORY, SHARED_FILES, WAL_DIRECTORY
from nokv.engine.manifest.log import manifest_number
from nokv.engine.wal.recovery import WITNESS_NAME, segment_number
from nokv.env.files import OsFiles, file_mode
from nokv.env.ownership import begins_with, is_file
from nokv.env.ports import Clock, Files
from nokv.env.whole import replace_file

STRETCHES_MAX = 1 << 14  # at this length, the oldest quarter is forgotten
LOCK_ATTEMPTS = 20  # a backup may hold the lock on the log's folder for an instant
_FIELDS = struct.Struct("<QQQQI")  # id, start, end, time, flags
_RECORD_BYTES = _FIELDS.size + 4  # with the checksum
_HEADER_BYTES = len(ANCESTRY_MAGIC)
_UNFINISHED = 1


class Stretch(NamedTuple):
    """The writes with sequences above `start`, up to and including `end`."""

    id: int
    start: int
    end: int
    written_ms: int = 0
    """No write up to `end` is later than this. It is 0 if that is unknown, as it is while the writer runs."""
    is_unfinished: bool = False
    """Its writer has not closed, so there may be writes after `end`."""


def encode_stretch(stretch: Stretch) -> bytes:
    fields = _FIELDS.pack(*stretch)
    return fields + crc32c(fields).to_bytes(4, "little")


def decode_stretches(data: bytes) -> list[Stretch | None]:
    """Return the whole records in `data`, with None for a damaged one."""

    def decode(record: bytes) -> Stretch | None:
        identifier, start, end, written_ms, flags = _FIELDS.unpack_from(record)
        stretch = Stretch(identifier, start, end, written_ms, flags == _UNFINISHED)
        return stretch if start <= end and encode_stretch(stretch) == record else None

    return [decode(data[at : at + _RECORD_BYTES]) for at in range(0, len(data) - _RECORD_BYTES + 1, _RECORD_BYTES)]


def clipped(stretches: Sequence[Stretch], sequence: int) -> list[Stretch]:
    """Return the parts of these stretches that are in the state at `sequence`.

    A stretch has lost the writes above the start of a later one, for example in a repair."""
    kept = []
    for stretch in reversed(stretches):
        if stretch.start < (end := min(stretch.end, sequence)):
            kept.append(stretch._replace(end=end))
        sequence = min(sequence, stretch.start)
    return kept[::-1]


class _List:
    """The file of one directory."""

    def __init__(self, files: OsFiles, directory: str) -> None:
        self.files = files
        self.directory = directory
        self.path = f"{directory}/{ANCESTRY_FILE}"
        self.witness = f"{directory}/{WAL_DIRECTORY}/{WITNESS_NAME}"

    @contextlib.contextmanager
    def _opened(self, flags: int) -> Iterator[int]:
        descriptor = self.files.open_existing(self.path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def last(self, count: int) -> tuple[int, list[Stretch | None]]:
        """Return the number of records, and the last `count` of them. A file of another version or owner has none."""
        with contextlib.suppress(FileNotFoundError), self._opened(os.O_RDONLY) as descriptor:
            if os.pread(descriptor, _HEADER_BYTES, 0) == ANCESTRY_MAGIC:
                total = (os.fstat(descriptor).st_size - _HEADER_BYTES) // _RECORD_BYTES
                count = min(count, total)
                offset = _HEADER_BYTES + (total - count) * _RECORD_BYTES
                return total, decode_stretches(os.pread(descriptor, count * _RECORD_BYTES, offset))
        return 0, []

    def has_witness(self) -> bool:
        """Return False also for a user's file of that name, which no release removes."""
        return is_file(self.files, self.witness) and not self.files.size(self.witness)

    def newest(self) -> tuple[int, Stretch | None]:
        """Return the number of records, and the last one unless it is damaged."""
        total, records = self.last(1)
        return total, records[0] if records else None

    def write_from(self, index: int, stretches: Sequence[Stretch], *, sync: bool = False) -> None:
        """Make `stretches` the records from `index` on. Raises OSError."""
        data = b"".join(map(encode_stretch, stretches))
        if 0 < index < STRETCHES_MAX:
            with self._opened(os.O_RDWR) as descriptor:
                about, offset = os.fstat(descriptor), _HEADER_BYTES + index * _RECORD_BYTES
                if about.st_nlink == 1:  # Another name belongs to a copy, which must not change.
                    if os.pwrite(descriptor, data, offset) < len(data):
                        raise OSError(f"{self.path} was written only in part")
                    if about.st_size > offset + len(data):
                        os.ftruncate(descriptor, offset + len(data))
                    if sync:
                        self.files.sync_file(self.path)
                    return

        if file_mode(self.files, self.path) and not begins_with(self.files, self.path, ANCESTRY_MAGIC):
            raise FileExistsError(f"{self.path} is a user's file, or has a later version")
        first = 0 if index < STRETCHES_MAX else index - STRETCHES_MAX * 3 // 4
        earlier = self.files.read_file(self.path)[_HEADER_BYTES:] if index else b""
        data = earlier[first * _RECORD_BYTES : index * _RECORD_BYTES] + data
        replace_file(self.path, ANCESTRY_MAGIC + data, self.files, sync=sync or index > 0)

    def finished(self, stretch: Stretch, sequence: int, written_ms: int) -> Stretch:
        """Return the last stretch, given that the directory is at `sequence` and was last written at `written_ms`."""
        if stretch.is_unfinished and sequence > stretch.end and self.has_witness():
            stretch = stretch._replace(end=sequence, written_ms=written_ms)
        return stretch._replace(is_unfinished=False)


def changed_ms(files: OsFiles, directory: str) -> int:
    """Return the time at which the log or the manifest has last changed, or 0 if that is unknown.

    The system notes a write to a mapped page only if the page was clean, so this may miss the last unsynced writes."""
    log = f"{directory}/{WAL_DIRECTORY}"
    with contextlib.suppress(OSError):
        paths = [f"{log}/{name}" for name in files.listdir(log) if segment_number(name) is not None]
        paths += [f"{directory}/{name}" for name in files.listdir(directory) if manifest_number(name) is not None]
        return max(map(files.modified_ms, paths), default=0)
    return 0


class Recorder:
    """Records one stretch. Call `look` before the recovery, which may change the log, and `begin` after that.

    The caller keeps other writers out during each call. Files other than those of the system get no records."""

    _lock: int | None = None

    def __init__(self, files: Files, directory: str, clock: Clock) -> None:
        self._list = _List(files, directory) if isinstance(files, OsFiles) else None
        self._clock = clock
        self._noted = -1, 0  # a sequence, and a time by which it was reached
        self._found: tuple[int, Stretch | None] | None = None  # the number of records, and the last one
        self._changed_ms = 0

    def look(self) -> Self:
        """Read the last record, and the time of the last write if that record lacks it."""
        if (file := self._list) is not None:
            with contextlib.suppress(OSError):
                _, last = self._found = file.newest()
                if last is not None and last.is_unfinished:
                    self._changed_ms = changed_ms(file.files, file.directory)
        return self

    def begin(self, sequence: int) -> None:
        """Begin a stretch after `sequence`, and end the previous one if its process has died."""
        if (file := self._list) is None:
            return
        if self._found is not None:
            with contextlib.suppress(OSError):
                return self._append(file, *self._found, sequence)
        with contextlib.suppress(OSError):  # These writes stay unrecorded, and no stretch may claim them.
            if file.has_witness():
                file.files.remove(file.witness)

    def _append(self, file: _List, index: int, last: Stretch | None, sequence: int) -> None:
        stretches = [Stretch(int.from_bytes(os.urandom(8)), sequence, sequence, 0, is_unfinished=True)]
        must_sync = False
        if last is not None:
            # If this is a copy, the original has gone on in that stretch, so the old record must not come back.
            has_exited = last.written_ms > 0 and last.end == sequence
            must_sync = last.end > sequence or (last.is_unfinished and not has_exited)
            if last.is_unfinished:
                index -= 1
                if (ended := file.finished(last, sequence, self._changed_ms)).start < ended.end:
                    stretches.insert(0, ended)
        file.write_from(index, stretches, sync=must_sync)
        if not file_mode(file.files, file.witness):
            file.files.create(file.witness).close()

    def hold(self) -> None:
        """Show to backups that the writer runs, until `release`. A shared directory has its control page for that."""
        if self._list is None:
            return
        with contextlib.suppress(OSError):
            self._lock = self._list.files.open_existing(f"{self._list.directory}/{WAL_DIRECTORY}", os.O_RDONLY)
            for _ in range(LOCK_ATTEMPTS):
                with contextlib.suppress(BlockingIOError):
                    return fcntl.flock(self._lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
                time.sleep(0.001)

    def release(self) -> None:
        lock, self._lock = self._lock, None
        if lock is not None:
            os.close(lock)

    __del__ = release  # An open may fail after `hold`.

    def note(self, sequence: int) -> None:
        """Remember that `sequence` has been reached by now, in case it is the last. Any thread may call this."""
        if sequence != self._noted[0]:
            self._noted = sequence, self._clock.time_ms()

    def end(self, sequence: int, *, is_final: bool = True) -> None:
        """Record that the stretch has reached `sequence`. One without a write is removed, unless more may follow."""
        if (file := self._list) is None:
            return
        with contextlib.suppress(OSError):  # The next open then ends it.
            total, last = file.newest()
            if last is None or not last.is_unfinished or not file.has_witness():
                return
            self.note(sequence)
            _, written_ms = self._noted
            ended = Stretch(last.id, last.start, max(sequence, last.start), written_ms, not is_final)
            file.write_from(total - 1, [ended] if ended.start < ended.end or not is_final else [])


def read_stretches(files: Files, directory: str, sequence: int, count: int = STRETCHES_MAX) -> list[Stretch]:
    """Return the last `count` records of a directory, oldest first. The caller has just read it up to `sequence`.

    They are not `clipped`. A list that cannot be read counts as empty."""
    if not isinstance(files, OsFiles):
        return []
    file = _List(files, directory)
    try:
        _, records = file.last(count)
        if None in records:  # The writer may just be changing the last one.
            _, records = file.last(count)
        if records and (last := records[-1]) is not None and last.is_unfinished:
            written_ms = 0 if _has_writer(files, directory) else changed_ms(files, directory)
            records[-1] = file.finished(last, sequence, written_ms)
    except OSError:
        return []
    return [record for record in records if record is not None]


def _has_writer(files: OsFiles, directory: str) -> bool:
    """Return False only if no process has the directory open for writing. This never keeps one from opening it."""
    from nokv._ext.shared.controlpage import Descriptor

    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        log = files.open_existing(f"{directory}/{WAL_DIRECTORY}", os.O_RDONLY)
        stack.callback(os.close, log)
        fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(log, fcntl.LOCK_UN)
        if not files.exists(page := f"{directory}/{SHARED_DIRECTORY}/{SHARED_FILES[0]}"):
            return False
        descriptor = Descriptor(log, os.path.abspath(page), os.O_RDONLY)
        stack.callback(descriptor.close)
        return descriptor.sees_members()
    return True


def copy_stretches(files: Files, source: str, target_files: Files, target: str, sequence: int) -> None:
    """Give a checkpoint of the state at `sequence` the records of its source."""
    if stretches := clipped(read_stretches(files, source, sequence), sequence):
        with contextlib.suppress(OSError):
            data = ANCESTRY_MAGIC + b"".join(map(encode_stretch, stretches))
            replace_file(f"{target}/{ANCESTRY_FILE}", data, target_files, sync=False)


def make_durable(files: Files, directory: str) -> None:
    """Sync the log and the list, so that no power cut takes what another process has read from them so far.

    A file that the writer has removed meanwhile needs no sync, and one on a read-only mount takes none."""
    log = f"{directory}/{WAL_DIRECTORY}"
    with contextlib.suppress(OSError):
        segments = [f"{log}/{name}" for name in files.listdir(log) if segment_number(name) is not None]
        for path in (*segments, f"{directory}/{ANCESTRY_FILE}"):
            with contextlib.suppress(OSError):
                files.sync_file(path)
        files.sync_dir(log)
        files.sync_dir(directory)
