"""Slows writers down while a flush or the compaction of level 0 is behind. `pause_policy.py` computes the pauses.

A writer gets the memtable in slices, and the store's `room_bytes` is where the current slice ends. The caller of every
method holds the write lock.
"""

from collections.abc import Callable

from nokv._ext.db.apply import WritableStore
from nokv.engine.background.compactor import Compactor
from nokv.engine.background.flusher import Flusher
from nokv.engine.background.signal import Signal
from nokv.engine.compaction.picker import due_bytes
from nokv.engine.options import EngineOptions
from nokv.engine.sst.options import LsmOptions
from nokv.engine.tree.versions import VersionSet
from nokv.engine.write.pause_policy import (
    FLUSH_RATE_GUESS,
    OVERSHOOT,
    RARE_PAUSE_S,
    SLICES,
    due_s,
    level0_pause_s,
    overshoot_bytes,
    overshoot_pause_s,
    pause_s,
    slice_bytes,
)
from nokv.env.ports import Clock

SLEEP_S_MIN = 0.00005  # the system's timers are no finer (prctl(2), PR_SET_TIMERSLACK); the next pause makes up for it
FLUSH_MARGIN = 1.15  # a safety factor for the expected duration of a flush
TRAINING_S = 0.05  # how much longer the training of a dictionary is expected to take while it runs


class Pacer:
    """Paces the writers of one directory. It pauses them only if the background work `has_threads` of its own."""

    def __init__(
        self,
        flusher: Flusher,
        compactor: Compactor,
        versions: VersionSet,
        clock: Clock,
        options: EngineOptions,
        lsm_options: LsmOptions,
        prefault: Callable[[float], float],
        *,
        has_threads: bool,
    ) -> None:
        self._flusher = flusher
        self._compactor = compactor
        self._versions = versions
        self._clock = clock
        self._options = options
        self._lsm_options = lsm_options
        self._prefault = prefault  # prepares the log for up to so many seconds, and returns the time spent
        self._has_threads = has_threads
        self._slice_ns = 0  # when the slice that is being written was handed out
        self._used_at_slice = 0  # the size of the memtable at that time
        self._slice_sequence = self._slice_batches = 0  # the store's counters at that time
        self._slice_bytes_min = max(options.write_buffer_bytes // SLICES, 1)
        self._next_slice_bytes = self._slice_bytes_min
        self._overshoots = 0  # the pauses since the memtable has been full
        self._owed_s = 0.0  # pauses that have not been made yet
        self._timer = Signal()  # never set, so that a wait for it is a plain sleep
        self._due = 0.0  # the last result of `due_bytes`
        self._due_steps = 0  # the number of flushes and compactions before it
        self.pauses = 0
        self.paused_s = 0.0

    def begin(self, store: WritableStore) -> None:
        """Start pacing a fresh memtable."""
        self._owed_s = 0.0
        self._overshoots = 0
        self._hand_out(store)

    def pace(self, store: WritableStore) -> None:
        """Pause if necessary at the end of a slice, and hand out the next one."""
        now = self._clock.monotonic_ns()
        # Keep no view during the pause. It would keep a compaction from removing its inputs, and leave that to a flush.
        immutables = [mem.used_bytes for mem in store._view.immutables]
        waiting_bytes = sum(immutables)
        used = store._view.mem.used_bytes
        capacity = self._options.write_buffer_bytes
        written = used - self._used_at_slice
        took_s = (now - self._slice_ns) / 1e9

        # 1. Find the pauses that the flush and the compaction of level 0 need. The longer one serves both.
        for_flush = for_level0 = 0.0
        if waiting_bytes and not self._flusher.idle.is_set():
            rate = self._flusher.rate or FLUSH_RATE_GUESS
            left_s = FLUSH_MARGIN * waiting_bytes / rate
            if self._flusher.training:
                left_s += TRAINING_S
            elif (began_ns := self._flusher.began_ns) is not None:  # the previous flush may still be freeing its log
                left_s -= (now - began_ns) / 1e9
            for_flush = pause_s(capacity=capacity, used=used, written=written, took_s=took_s, flush_left_s=left_s)
        if self._level0_is_due():
            tables = self._compactor.load.flushes_left - len(immutables)
            for_level0 = level0_pause_s(
                capacity=capacity,
                room=int(tables * capacity) - used,
                written=written,
                took_s=took_s,
                compaction_s=self._due_bytes() / self._compactor.rate,
            )
        pause = max(for_flush, for_level0)

        # 2. Size the next slice. Single writes get large ones, so that few of them meet a pause.
        writes = store.sequence - self._slice_sequence
        batches = store._batches - self._slice_batches
        was_enlarged = not batches and self._next_slice_bytes > self._slice_bytes_min
        self._next_slice_bytes = slice_bytes(
            capacity=capacity,
            write_bytes=0 if batches else written / max(writes, 1),
            pause_s_per_byte=pause / max(written, 1),
        )
        if was_enlarged:  # keep its pause short; if more is needed, the next slices are smaller
            pause = min(pause, RARE_PAUSE_S)

        # 3. Pause, once enough has accumulated. A pause for the flush ends early when that flush does.
        self._owed_s += pause
        pause = due_s(self._owed_s, pause) if pause else 0.0
        if pause:
            self._owed_s -= pause
            self._pause(pause, self._timer if for_level0 > for_flush else self._flusher.idle)
        self._hand_out(store)

    def _level0_is_due(self) -> bool:
        return self._has_threads and self._compactor.load.tables_for_writers >= self._lsm_options.l0_files_trigger

    def _due_bytes(self) -> float:
        steps = self._flusher.count + self._versions.compactions
        if self._due_steps != steps:  # computing it visits every table
            self._due = due_bytes(self._versions.current.files(), self._lsm_options)
            self._due_steps = steps
        return self._due

    def _pause(self, pause: float, until: Signal) -> None:
        """Spend `pause` seconds helping the background work, and sleep for what remains or `until` is set."""
        self.pauses += 1
        self.paused_s += pause
        pause -= self._prefault(pause)
        if pause > SLEEP_S_MIN:
            pause -= self._flusher.help(pause)
        if pause > SLEEP_S_MIN:
            until.wait(pause)

    def overshoots(self, store: WritableStore) -> bool:
        """Return True if the writer has paused and got another slice of a memtable that is already full.

        This replaces waiting for the flush, as long as the memtable exceeds its size only a little."""
        used = store._view.mem.used_bytes
        capacity = self._options.write_buffer_bytes
        most = capacity + capacity // OVERSHOOT
        if not self._has_threads or used >= most or not self.backlog_is_full(store):
            return False
        self._pause(overshoot_pause_s(capacity, used - self._used_at_slice, self._overshoots), self._flusher.idle)
        self._overshoots += 1
        if not self.backlog_is_full(store):
            return False
        self._hand_out(store, overshoot_bytes(capacity, most - used))
        return True

    def _hand_out(self, store: WritableStore, overshoot: int = 0) -> None:
        """Hand out the next slice. `overshoot` is its size if the memtable is full already."""
        capacity = self._options.write_buffer_bytes
        used = store._view.mem.used_bytes
        if (store._view.immutables and self._has_threads) or self._level0_is_due():
            store._room_bytes = used + overshoot if overshoot else min(capacity, used + self._next_slice_bytes)
            self._slice_sequence = store.sequence
            self._slice_batches = store._batches
            self._slice_ns = self._clock.monotonic_ns()
            self._used_at_slice = used
        else:
            store._room_bytes = capacity

    def backlog_is_full(self, store: WritableStore) -> bool:
        """Return True if too many memtables, or too many bytes in them, wait for their flush."""
        immutables = store._view.immutables
        count_max = self._options.immutables_max
        bytes_max = 2 * count_max * self._options.write_buffer_bytes  # a large batch can overfill a memtable
        return len(immutables) >= count_max or sum(mem.used_bytes for mem in immutables) > bytes_max
