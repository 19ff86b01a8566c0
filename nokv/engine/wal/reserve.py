"""The room that a database keeps so that deleting can lead out of a full disk.

The free space that a file system reports promises nothing: it does not show a quota, and another program may take it.
A file therefore holds the reserve. The log gets a segment for ordinary writes only while that file is complete.

    spend   A small step that must not fail, such as an open or a write of the manifest, takes as much as it needs.
    lend    The steps that free space get nearly all of it, and the file is filled again afterwards.

Only the file records how much is held, so the reserve outlasts a close or a crash. Any thread may call the methods.
"""

import contextlib
import errno
from collections.abc import Callable, Iterator

from nokv._ext.threads.process import QuietLock
from nokv.engine.wal.found import NO_SPACE
from nokv.engine.wal.recovery import is_log_file
from nokv.env.files import OsFiles, free_bytes
from nokv.env.locks import interrupt_safe
from nokv.env.ports import Files

RESERVE_NAME = "0000000000.free"  # no segment has this number
PIECE_BYTES = 64 << 10  # the file grows and shrinks by multiples of this
SPARE_TIMES = 4  # a database without large tables holds a reserve only if this many times as much is free
CLOSED_PART = 64  # the reserve of a closed directory is normally the directory's size divided by this
CRAMPED_PART = 8  # the divisor instead, if it has run out of room or its disk has less than ROOMY_BYTES free
ROOMY_BYTES = 1 << 30
LEAST_BYTES = 256 << 10  # enough to open the directory and to drop whole tables


class Reserve:
    """The reserve of the log in `directory`. `delete_bytes` is the room for the deletes themselves.

    A log with small segments belongs to a directory that is meant to stay small, so its file holds less of that.

    The complete reserve is that room plus `step_bytes`, the room for one *step*: a flush or a compaction that frees
    space."""

    def __init__(self, files: Files, directory: str, delete_bytes: int = 0, segment_bytes: int = 0) -> None:
        self._files = files
        self._directory = directory
        self._path = f"{directory}/{RESERVE_NAME}"
        self._delete_bytes = delete_bytes
        self._held_delete_bytes = min(delete_bytes, segment_bytes // 4)
        self._lock = interrupt_safe(QuietLock())  # no other lock is acquired inside
        self._borrowers = 0  # the number of running `lend` blocks
        self._was_filled = False  # `fill` has been called since the open
        self._was_short = False  # the disk has run out of room since the open
        self._has_hidden_limit = False  # the last allocation failed although the disk showed room
        self.step_bytes = 0  # the room for one step that frees space; 0 for a database that needs no reserve

    def room_bytes(self) -> int:
        """Return the space that can be counted on, including the reserve. It is 0 if it is unknown."""
        # Under a quota the reported free space means nothing, so only the reserve counts, even while it is lent.
        if self._has_hidden_limit:
            return self._full_bytes() if self._borrowers else self._held_bytes()
        return self._free_bytes() + self._held_bytes()

    # -- keeping it ---------------------------------------------------------------------------------------------------
    def fill(self) -> bool:
        """Hold as much of the reserve as possible, unless it is lent. Return False if the disk has too little room."""
        with self._lock:
            self._was_filled = True
            if self._borrowers:  # the last `lend` block fills it when it ends
                return not self._has_hidden_limit
            if not self.step_bytes and not self._held_bytes():  # this database keeps no reserve
                return True
            return self._resize(self._full_bytes())

    def fill_if_spare(self) -> None:
        """Hold the room for deletes for a database whose data is still in its log, unless the disk is small."""
        with self._lock:
            if not self.step_bytes and not self._borrowers and self.room_bytes() >= SPARE_TIMES * self._delete_bytes:
                self._resize(self._full_bytes())

    def allocate_beside[T](self, size: int, allocate: Callable[[], T]) -> T:
        """Call `allocate`, which takes `size` bytes. Raise OSError instead if it would need a part of the reserve."""
        if self.step_bytes:
            is_held = self.fill()
            free = self._free_bytes()
            wanted = size + self._delete_bytes + self.step_bytes
            is_cramped = free > 0 and free + self._held_bytes() < wanted  # 0 means that the free space is unknown
            if not is_held or is_cramped:
                self._was_short = True
                raise OSError(errno.ENOSPC, "No space left on device or in the quota, except what is kept for deleting")
        try:
            result = allocate()
        except OSError as error:
            if error.errno in NO_SPACE:
                self._note_shortage(size)
            raise
        self._has_hidden_limit = False
        return result

    def close(self, directory_bytes: int) -> None:
        """Leave a reserve that is small in proportion to a closed directory of this size."""
        with self._lock:
            size = min(directory_bytes // CRAMPED_PART, self._full_bytes())
            if directory_bytes <= self._delete_bytes:  # too small to be worth a reserve
                size = 0
            elif not self._was_filled and not self._was_short:  # an open that has written little changes nothing
                size = min(size, self._held_bytes())
            elif not self._was_short and not 0 < self._free_bytes() < ROOMY_BYTES:
                # The disk has ample room, or its free space is unknown (0), so the smaller share is enough.
                size = min(size, max(directory_bytes // CLOSED_PART, LEAST_BYTES))
            self._resize(size)

    # -- using it -----------------------------------------------------------------------------------------------------
    def spend[T](self, step: Callable[[], T]) -> T:
        """Run a step that is safe to repeat. While it fails for lack of space, release more of the reserve."""
        size = PIECE_BYTES
        while True:
            try:
                return step()
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
                has_released = self._release(size)
                if not has_released:
                    raise
            size *= 2

    @contextlib.contextmanager
    def lend(self) -> Iterator[None]:
        """Release the reserve during the block. A small part stays, because another program may take what is lent."""
        with self._lock:
            self._borrowers += 1
            held = self._held_bytes() if self._borrowers == 1 else 0  # only the first borrower releases anything
        try:
            self._release(held - min(held // 2, LEAST_BYTES))
            yield
        finally:
            with self._lock:
                self._borrowers -= 1
                self.fill()

    def _release(self, size: int) -> bool:
        """Shorten the file by up to `size` bytes. Return False if that has freed nothing."""
        with self._lock:
            self._was_short = True
            held = self._held_bytes()
            self._resize(max(held - size, 0))
            return self._held_bytes() < held

    # -- the file -----------------------------------------------------------------------------------------------------
    def _resize(self, size: int) -> bool:
        """Make the file hold about `size` bytes. Return False if the disk has room for only a part of them.

        Other errors leave the database without a reserve, which is no reason to refuse its writes."""
        files, held = self._files, self._held_bytes()
        size -= size % PIECE_BYTES
        if held == size or not isinstance(files, OsFiles):
            return True
        try:
            if not files.exists(self._path) or is_log_file(files, self._path):
                files.reserve(self._path, size, PIECE_BYTES)
        except OSError as error:
            if error.errno in NO_SPACE:
                self._note_shortage(PIECE_BYTES)
                # Leave a little room, which the records of the active segment may still need.
                with contextlib.suppress(OSError):
                    files.reserve(self._path, max(min(held, size), self._held_bytes() - PIECE_BYTES), PIECE_BYTES)
                return False
        return True

    def _note_shortage(self, size: int) -> None:
        """Record that `size` bytes could not be allocated. If the disk shows ample room, a quota is the reason."""
        self._was_short = True
        self._has_hidden_limit = self._free_bytes() > size + self._full_bytes()

    def _full_bytes(self) -> int:
        """Return the size of the complete reserve."""
        return self._held_delete_bytes + self.step_bytes

    def _held_bytes(self) -> int:
        return self._files.reserved_bytes(self._path) if isinstance(self._files, OsFiles) else 0

    def _free_bytes(self) -> int:
        return free_bytes(self._files, self._directory)
