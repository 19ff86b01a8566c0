"""The maintainer's side of the log. It manages the segments like any `Wal`, but lends the end to the members.

`Wal` touches the end of the log only under its `_lock`. While the log is lent, that lock includes the lock of the
control page. Acquiring it moves the active segment's end to where the members have stopped, and releasing it tells them
where to continue. The page is marked as closed in between. If the maintainer dies there, members wait until the next
maintainer has recovered the log.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members. The log is *lent* while members may append to it. The *control page* is the shared memory that
tells them where. Its *epoch* rises whenever they must map the active segment again. A segment is *sealed* once a
later one has begun. A *takeover* is a new maintainer's continuing a log that another process has left.
"""

import contextlib
import time
from collections.abc import Iterator
from typing import Any, cast

from nokv._ext.db.apply import skip_batches
from nokv._ext.shared.controlpage import ControlPage
from nokv._ext.threads.process import QuietLock
from nokv._ext.wal.segment import DATA_START, SegmentReader
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.shared.folder import Word
from nokv.engine.wal import Wal
from nokv.engine.wal.log import FIRST_SEGMENT_BYTES, GROWTH, PAGE
from nokv.engine.wal.recovery import Walk, segment_number
from nokv.env.ports import Files
from nokv.errors import Busy, Corruption, ReadOnly

SEGMENT_S = 1.0  # a segment should last this long, so that members can go on while a helper is replaced


def check_end(files: Files, path: str, page: ControlPage) -> None:
    """Raise Corruption if the log of the database at `path` ends before the segment to which the members append.

    The remaining segments look like a whole log, so a recovery would silently return to an earlier state."""
    directory, active = f"{path}/{WAL_DIRECTORY}", page[Word.SEGMENT]
    if not active or not files.exists(directory):  # the recovery reports a missing folder
        return
    if all((segment_number(name) or 0) < active for name in files.listdir(directory)):
        raise Corruption(
            f"WAL segment {active} has been removed while the directory was open",
            path=directory,
            hint="close the directory in all processes; it then opens without that segment, or asks for a repair",
        )


class _EndLock:
    """The log's reentrant lock, extended by the control page's lock while the log is lent."""

    def __init__(self, wal: LentWal, inner: QuietLock) -> None:
        self._wal = wal
        self._inner = inner
        self._exits: list[contextlib.ExitStack] = []  # one for each level of nesting

    def __enter__(self) -> None:
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._inner)
            # Only the outermost level locks the page. It takes the end from there, and publishes it at its exit.
            if self._wal.lent and not self._exits:
                self._wal.lock_page(stack)
                self._wal.read_page()
                stack.callback(self._wal.write_page)
            self._exits.append(stack.pop_all())

    def __exit__(self, *_error: object) -> None:
        self._exits.pop().close()


class LentWal(Wal):
    """A log to which other processes append. It is thread-safe, but only one thread at a time may call `lend`,
    `take_back` and `unread`."""

    has_refused = True  # Each member reports a failure itself.
    lent = False  # members may append
    leaving = False  # the maintainer wants to close, and waits no longer for a member that is stopped with the lock
    _page: ControlPage | None = None
    _named = 0  # the segment that this maintainer last wrote to the control page
    # The (segment, offset) up to which the engine's memtables have the members' records, or (0, 0) after `all_read`.
    _read_to = (0, 0)

    def __init__(self, *arguments: Any, walk: Walk, first_needed: int, **options: Any) -> None:
        """Open the log without passing its records to the engine's `walk`. They count as unread, so members need not
        wait for the replay, and they are flushed one memtable at a time. Even a maintainer that dies soon leaves less
        work for the next one."""
        self.found_sequence = 0  # the newest sequence among the records that the open has found
        super().__init__(*arguments, walk=self._pass_over, first_needed=first_needed, **options)
        self._read_to = max(first_needed, self._segments[0].number), DATA_START
        self._wanted_bytes = 2 * self._segments[-1].capacity  # the size of the next segments
        self._began_s = time.monotonic()  # when the active segment was begun

    def _pass_over(self, reader: SegmentReader, stop: int, path: str) -> None:
        """Check the records of a segment, and note their newest sequence without replaying them."""
        self.found_sequence = max(self.found_sequence, skip_batches(reader, stop, path))

    def attach(self, page: ControlPage, flushed: int) -> None:
        """Lend the log for the first time. `flushed` is the newest sequence in the tables."""
        self._page = page
        self._lock = cast(QuietLock, _EndLock(self, self._lock))
        self._lend_at(max(flushed, self.found_sequence))

    @property
    def page(self) -> ControlPage:
        assert self._page is not None
        return self._page

    # -- lending ------------------------------------------------------------------------------------------------------
    def lend(self, sequence: int) -> None:
        """Let members append. The engine has replayed the whole log, and `sequence` is its newest sequence number."""
        with self._lock:
            assert self.active is not None
            self._read_to = self.active.number, self.active.end
            self._lend_at(sequence)

    def _lend_at(self, sequence: int) -> None:
        """Lend the log, and make the members read the manifest and the families again."""
        with self._lock:
            self.page.count(Word.MANIFEST)
            self.page.count(Word.NAMES)
            self.page[Word.SEQUENCE] = sequence
            self.lend_again()
        self.page.wake()

    def lend_again(self) -> None:
        """Let members append again. The engine must not have written since `take_back`."""
        with self._lock, contextlib.ExitStack() as stack:
            self.lock_page(stack)
            self.lent = True
            self.write_page()

    def take_back(self) -> None:
        """Stop members from appending until the next `lend`."""
        with self._lock:
            self.lent = False
            self._named = 0  # the epoch ends here, because the engine may now leave the segment and remove it

    def lock_page(self, stack: contextlib.ExitStack) -> None:
        """Lock the control page until `stack` closes. This waits for a stopped member unless `leaving` is set."""
        while True:
            try:
                return stack.enter_context(self.page)
            except Busy as error:
                if self.leaving:
                    self.page.timeout_s = 0
                    self.failure = str(error)
                    raise ReadOnly(str(error), cause=str(error), hint=error.hint) from None

    def read_page(self) -> None:
        """Take over what the members have appended, and close the page to them. The caller has its lock."""
        if self.active is None:
            return
        end = self.active.end
        self.page.recover_end(self.active)
        self.page[Word.OPEN] = 0
        if self.active.end > end:
            self.appended += 1  # the next sync has something to do
            self.appended_bytes += self.active.end - end
        if self.page[Word.FAILED] and self.failure is None:
            self.failure = "a sync failed in another process"

    def write_page(self) -> None:
        """Tell the members where to append next. A new segment begins a new epoch. The caller has the lock."""
        page, active = self.page, self.active
        if active is None:
            return
        if active.number != self._named:
            page.count(Word.EPOCH)
            page[Word.SEGMENT] = self._named = active.number
            page[Word.CAPACITY] = active.capacity
        page[Word.END] = page[Word.PENDING] = active.end
        # `fits(0)` is false if the segment cannot take even an empty record.
        page[Word.OPEN] = self.lent and self.failure is None and active.fits(0)

    def append_durability_marker(self, marker: bytes) -> None:
        """Record the manifest's new state, and tell the members that it has changed."""
        if self._page is not None:
            self._page.count(Word.MANIFEST)
            self._page.wake()
        super().append_durability_marker(marker)

    # -- the members' records -----------------------------------------------------------------------------------------
    @property
    def active_segment(self) -> int:
        """The segment from which the next replayed record comes. The engine stores it in each new memtable."""
        read_segment, _ = self._read_to
        return read_segment or super().active_segment

    def unread(self, *, sealed_only: bool) -> Iterator[tuple[SegmentReader, int, str]]:
        """Yield (reader, end, path) for the records that the engine has not replayed. The caller must read each up to
        `end`.

        With `sealed_only`, the active segment is left out."""
        plan = self._plan()
        for number, path, end in plan[:-1] if sealed_only else plan:
            if (number, end) > self._read_to:
                self._read_to = max(self._read_to, (number, DATA_START))
                yield SegmentReader(self._files.map_file(path), *self._read_to), end, path
                self._read_to = number, end

    def all_read(self) -> None:
        """Note that the log has been taken back and replayed. From now on the engine gets each record as it is
        written."""
        self._read_to = (0, 0)

    # -- the members' requests ----------------------------------------------------------------------------------------
    def sync_all(self, *, background: bool) -> None:
        """Sync all segments. Afterwards a member can sync the whole log by syncing the active segment."""
        with self._lock:
            epoch = self.page[Word.EPOCH]
            # SETTLED is the last epoch in which all older segments were known to be on disk.
            if self.page[Word.SETTLED] != epoch:
                self.appended += 1  # otherwise the sync is skipped if nothing was written since the segment began
        try:
            self.sync(background=background)
        except ReadOnly:
            if not self.leaving:
                self.page[Word.FAILED] = 1
            raise
        self.page[Word.SETTLED] = epoch

    def move_on(self, epoch: int, size: int, *, deletes: bool = False) -> None:
        """Begin a segment with room for `size` bytes, unless the one of `epoch` has been left already."""
        with self._making:  # members append while the file is made
            self._check_usable()
            if self.page[Word.EPOCH] != epoch:
                return
            self._follow_rate(self.page[Word.END] + size)
            # A segment that was prepared in advance must have ample room, because others append to it too.
            if self._spare is not None and self._spare.capacity < 2 * size + PAGE:
                self._drop_spare()
            self._spare = self._spare or self._create_next(size, deletes=deletes)
            with self._lock:
                spare, self._spare = self._spare, None
                self._rotate(spare)

    def _follow_rate(self, filled_bytes: int) -> None:
        """Choose the size of the next segments from the time that the members needed to fill the active one."""
        now_s = time.monotonic()
        rate = filled_bytes / max(now_s - self._began_s, 1e-3)
        self._wanted_bytes = int(min(rate * SEGMENT_S, GROWTH * filled_bytes))
        self._began_s = now_s

    def add_segment(self, size: int) -> None:
        """Begin a segment with room for `size` bytes, and sync the earlier ones. The log must not be lent."""
        with self._making, self._lock:
            self._rotate(self._create_next(size))
        self.sync()

    def used_bytes(self) -> int:
        """Return the size of the filled parts of all segments."""
        return sum(end for _, _, end in self._plan())

    def _leave(self) -> None:
        """Make the segment that follows a takeover here, while members append. `Wal` would make a small one under the
        lock, and the members would have no room for the time that the next helper needs to start."""
        if self.lent and self._takeover.resumed_segment == self._named:
            with contextlib.suppress(OSError):  # `Wal` handles a full disk
                self.prepare()
        super()._leave()

    def _next_capacity(self, payload_size: int, growth: int) -> int:
        """Other members continue to write while one maps the segment that it asked for, so a large record gets
        additional room."""
        capacity = min(max(self._wanted_bytes, FIRST_SEGMENT_BYTES), self._segment_bytes)
        if 2 * payload_size > capacity:
            capacity += payload_size + PAGE
        return (capacity + PAGE - 1) // PAGE * PAGE  # rounded up to whole pages

    def is_far_ahead(self) -> bool:
        """Return True if the engine must replay the sealed segments before members get a new one.

        The first new segment after a takeover is exempt. The next sync creates it anyway, so members would wait for the
        replay although they have room."""
        read_segment, _ = self._read_to
        return self._named not in (read_segment, self._takeover.resumed_segment)

    def is_nearly_full(self) -> bool:
        """Return True if less than a quarter of a segment is left for the members."""
        end, capacity = self.page[Word.END], self.page[Word.CAPACITY]
        return capacity - end < min(capacity, self._segment_bytes) // 4
