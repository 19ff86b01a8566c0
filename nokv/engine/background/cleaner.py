"""Measures the waste of an open directory over time, and asks compaction/cleanup.py what to do about it.

There are two kinds of *waste*. *Garbage* is the bytes that no reader can see any more, and a *survey* estimates it by
reading samples (compaction/survey.py). *Dead entries* are the deletes and the expired entries that scans have to skip,
which the tables' properties count. A memtable is sampled, also for the values that its range deletes hide.

When the garbage of the whole directory is due, a *round* begins. It removes the garbage that existed at its beginning,
until half of the tolerated amount is left: first by merges, and then by collecting the value files together. Newer
garbage waits for the next round, so a round ends however fast the writes are, and rewrites a table once for each level.
If garbage was due only because it had stopped growing, its merges also end when heavy writing resumes.

A program that runs briefly ends before the first measurement. So a close measures too, and begins a round if there is
very much garbage.
"""

from collections import Counter, deque
from collections.abc import Mapping
from typing import NamedTuple

from nokv._ext.db.apply import WritableStore
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv.engine.background.closing import FEW_ENTRIES_MAX, earns_survey, written_in
from nokv.engine.compaction import cleanup
from nokv.engine.compaction.cleanup import FLUSH, MEMTABLES, Flush, Waste, is_due, read_weight, tolerated
from nokv.engine.compaction.picker import Compaction
from nokv.engine.compaction.survey import HIDDEN_BY_MEMTABLES, Garbage, Survey, dead_entries
from nokv.engine.tree.versions import VersionSet

MEASURE_S = 1.0  # the time between two measurements
BUSY_SURVEY_S = 5.0  # the time between two surveys of garbage that cannot have settled


class _Round(NamedTuple):
    """A round of cleaning up, and the state of the directory when it began."""

    sequence: int  # the newest write whose garbage it removes
    expired_ms: int  # it removes the values that had expired by this time
    first_new: int  # the first file number after its beginning
    garbage: Waste  # the garbage at its beginning
    stored_bytes: int  # the size of all tables and value files at its beginning
    value_files: list[int] | None = None  # the files that it collects; they are chosen when its merges are done

    @property
    def is_merging(self) -> bool:
        return self.value_files is None

    def should_yield_to_writes(self, logged_per_s: float, percent: int) -> bool:
        """Return True if the round is still merging, and would not have begun at this rate of writes."""
        garbage = self.garbage._replace(growth=logged_per_s)
        return self.is_merging and not is_due(garbage, self.stored_bytes, percent)


class _Measurement(NamedTuple):
    time_s: float
    sizes: Mapping[int, int]  # the bytes of waste, by file number


class _History:
    """Recent measurements of waste by file, which give it an age."""

    def __init__(self) -> None:
        self._past: deque[_Measurement] = deque()  # oldest first; only the first may be older than PATIENCE_S

    def add(self, now_s: float, sizes: Mapping[int, int]) -> dict[int, Waste]:
        """Record a measurement, and return the waste of each file. That of a new file counts as growth."""
        past = self._past
        while len(past) > 1 and now_s - past[1].time_s >= cleanup.PATIENCE_S:
            past.popleft()
        previous = past[-1] if past else _Measurement(now_s - MEASURE_S, {})
        old_sizes = past[0].sizes if past and now_s - past[0].time_s >= cleanup.PATIENCE_S else {}
        past.append(_Measurement(now_s, sizes))
        wastes = {}
        for number, size in sizes.items():
            lasting = min(size, previous.sizes.get(number, 0))
            old = min(size, old_sizes.get(number, 0))
            wastes[number] = Waste(size, lasting, old, growth=(size - lasting) / (now_s - previous.time_s))
        return wastes

    def least_total(self) -> int:
        """Return the amount of waste that there has always been during the last PATIENCE_S, in whichever files."""
        past = self._past
        if not past or past[-1].time_s - past[0].time_s < cleanup.PATIENCE_S:
            return 0
        return min(sum(measurement.sizes.values()) for measurement in past)


class Cleaner:
    """Chooses the steps that remove waste from one directory. The compactor runs them.

    The timer calls `advance`. The other methods read tables, and their caller holds the compaction lock.

    Time is the sum of what `advance` was told, so it passes the same way for a timer and in a test."""

    def __init__(self, store: WritableStore, versions: VersionSet) -> None:
        self._versions = versions
        self._survey = Survey()
        self._garbage_history = _History()
        self._dead_history = _History()
        self._dead_entries: dict[int, Waste] = {}  # the dead entries at the last measurement
        self._round: _Round | None = None

        # The schedule. A measurement counts dead entries, and most also survey the garbage, which costs more.
        self._now_s = 0.0
        self._measured_s = 0.0  # the time of the last measurement
        self._surveyed_s = 0.0  # the time of the last one that included a survey
        self._logged_bytes = 0  # the bytes that had been appended to the log at the last measurement
        self._paused_until_s = 0.0  # after a failure, only the steps that free disk space are tried
        self._settled_state: object = None  # `_state` at the last measurement if no waste had grown, or else None
        self._last_excess_writes = self._excess_writes(store)  # at the last `advance`
        self._writes_per_s: float | None = None  # the rate of `_excess_writes`; None before the first `advance`
        self._written_s = 0.0  # the time of the last `advance` that has noticed a write
        self._written_sequence = store.sequence  # the store's sequence at that time
        self._written_first_new = versions.next_file_number  # the next file number at that time
        self.hurried = False  # `DB._reclaim` sets this. All waste then counts as old, until none is due.

        # What a close needs for deciding whether to clean up.
        self._opened_bytes = versions.current.stored_bytes()
        self._opened_sequence = store.sequence
        # The writes up to this sequence are from earlier runs, or `prepare_flush` has examined them. Once later ones
        # are in tables, they can no longer be examined cheaply, so the close has to survey.
        self._examined_sequence = versions.last_sequence
        self.measures_at_close = False  # True once it is decided that the close surveys the garbage

    def advance(self, store: WritableStore, seconds: float) -> bool:
        """Let this much time pass. Return True if `pick` should be called."""
        before = self._last_excess_writes
        self._last_excess_writes = self._excess_writes(store)
        self._now_s += seconds
        self._writes_per_s = (self._last_excess_writes - before) / seconds
        if store.sequence != self._written_sequence:
            self._written_s, self._written_sequence = self._now_s, store.sequence
            self._written_first_new = self._versions.next_file_number
        if self._pick_for_seeks(store) is not None or self._pick_for_range_deletes(store) is not None:
            return True
        return self._now_s - self._measured_s >= MEASURE_S and self.has_work(store)

    def has_work(self, store: WritableStore) -> bool:
        """Return True if waste may become due without further writes. Any thread may call this."""
        if self._may_have_dead_entries(store) and store._expiring:
            return True
        if not self.may_have_waste() and not self._may_have_dead_entries(store):
            return False
        return self._round is not None or self._settled_state != self._state(store) or self._versions.expiring

    @staticmethod
    def _may_have_dead_entries(store: WritableStore) -> bool:
        """Return False if the memtable has too few entries to be flushed for the sake of scans."""
        return 2 * len(store._view.mem) * cleanup.ENTRY_BYTES >= cleanup.WASTE_BYTES_MIN

    def may_have_waste(self) -> bool:
        """Return False if the tables are too small for any clean-up. Any thread may call this."""
        version = self._versions.current
        return max(version.stored_bytes(), sum(map(read_weight, version.files()))) >= cleanup.WASTE_BYTES_MIN

    def pick(self, store: WritableStore) -> Compaction | Flush | None:
        """Return the next step of cleaning up, or None if nothing is due."""
        if self.hurried or self._now_s - self._measured_s >= MEASURE_S:
            self._measure(store)
        step = self._pick_for_seeks(store) or self.pick_in_round(store)
        if step is None and self._now_s >= self._paused_until_s:
            percent = self._versions.options.table_garbage_percent
            step = cleanup.pick_for_dead_entries(self._versions.current.files(), self._dead_entries, percent)
        step = step or self._pick_for_range_deletes(store)
        if step is FLUSH:  # ask only once for each measurement
            self._dead_entries.pop(MEMTABLES, None)
        self.hurried = self.hurried and step is not None
        return step

    def prepare_close(self, store: WritableStore, *, flushes: bool) -> None:
        """Decide whether the close is worth a survey (background/closing.py). Call this before the close `flushes` the
        memtable."""
        versions = self._versions
        mem = store._view.mem
        if self.measures_at_close or (store.sequence == self._opened_sequence and not flushes):
            return  # it is decided already, or this run changes nothing
        if versions.last_sequence > self._examined_sequence or mem.used_bytes >= cleanup.WASTE_BYTES_MIN:
            self.measures_at_close = True
        elif self.may_have_waste():
            # A flush costs more than looking up its keys, so it also pays for the writes of earlier runs.
            written = written_in(mem, after=0 if flushes else self._opened_sequence)
            self.measures_at_close = earns_survey(versions, written, store.sequence, store._expired_ms())

    def prepare_flush(self, store: WritableStore) -> None:
        """Examine a small memtable before a program's first flush, so that this flush costs the close no survey."""
        view = store._view
        is_first_flush = self._examined_sequence <= self._opened_sequence and not view.immutables
        if is_first_flush and len(view.mem) < FEW_ENTRIES_MAX:
            sequence = store.sequence
            self.prepare_close(store, flushes=True)
            self._examined_sequence = sequence

    def forget_growth(self) -> None:
        """Let the present size be no reason for a survey at the close, because a compaction has just seen all data."""
        self._opened_bytes = self._versions.current.stored_bytes()

    def begin_last_round(self, store: WritableStore) -> bool:
        """Begin a round for a close, and return True, if the garbage is too much to leave to a later program."""
        versions = self._versions
        stored = versions.current.stored_bytes()
        # New data may expire later, so growth is a reason to survey too. Of many short programs that each add a little,
        # only the one that crosses a multiple of WASTE_BYTES_MIN does so.
        has_grown = stored // cleanup.WASTE_BYTES_MIN != self._opened_bytes // cleanup.WASTE_BYTES_MIN
        if not self.may_have_waste() or not (self.measures_at_close or has_grown):
            return False
        found_by_survey = self._find_garbage(store, versions.current).homes.total()
        size = found_by_survey + sum(versions.values.dead_bytes().values())
        if not cleanup.is_due_at_close(size, stored, versions.options.table_garbage_percent):
            return False
        self._round = _Round(
            sequence=store.sequence,
            expired_ms=store._expired_ms(),
            first_new=versions.next_file_number,
            garbage=Waste(size),
            stored_bytes=stored,
        )
        return True

    def failed(self) -> None:
        """Note that a compaction has failed, so that it is not tried again every second."""
        self._end_round()
        self._garbage_history = _History()
        self._paused_until_s = self._now_s + cleanup.PATIENCE_S
        self.hurried = False

    def cheapest_tables(self, store: WritableStore) -> list[int]:
        """Return the tables that hold garbage, beginning with those whose purge needs the least room."""
        self._survey.redraw()
        version = self._versions.current
        homes = self._find_garbage(store, version).homes
        if homes.total() < cleanup.WASTE_BYTES_MIN:
            return []
        sizes = {meta.number: meta.size for level in version.files() for meta in level}
        return sorted(homes, key=lambda number: sizes[number] - homes[number])

    def cheapest_value_files(self, room: int) -> list[int]:
        """Return the value files that are most worth collecting and whose live values fit into `room`, or else one."""
        values = self._versions.values
        chosen: list[int] = []
        if values.stats()["dead_bytes"] < cleanup.WASTE_BYTES_MIN:
            return []
        for number in values.worth_collecting(self._versions.current, self._garbage_share_allowed):
            room -= values.metas[number].live_bytes
            if room < 0 and chosen:
                break
            chosen.append(number)
        return chosen

    @property
    def _garbage_share_allowed(self) -> float:
        """The share of garbage that a round may leave, which is half of the tolerated share."""
        return tolerated(total=1, percent=self._versions.options.table_garbage_percent) / 2

    def _measure(self, store: WritableStore) -> None:
        """Measure the waste, and begin a round if the garbage is due."""
        state = self._state(store)
        previous_s = self._measured_s
        previous_logged_bytes = self._logged_bytes
        self._measured_s = self._now_s
        self._logged_bytes = store._wal.appended_bytes
        if not self.may_have_waste() and not self._may_have_dead_entries(store):
            self._dead_entries = {}
            self._round = None
            return

        # 1. Count the dead entries, which reads only the tables' properties.
        version = self._versions.current
        expired_ms = store._expired_ms()
        oldest = min(store._snapshot_sequences(), default=None)
        dead = dead_entries(version, unflushed(store, self._versions), oldest, expired_ms)
        self._dead_entries = self._aged(self._dead_history, dead)

        # 2. Stop here while a round is running, or a survey would disturb heavy writing. The rate of writes counts as
        # growth of the garbage, because compactions keep removing garbage or moving it, which hides its real growth.
        newly_logged = self._logged_bytes - previous_logged_bytes
        logged_per_s = 0 if self.hurried else newly_logged / (self._measured_s - previous_s)
        percent = self._versions.options.table_garbage_percent
        if self._round is not None:
            if self._round.should_yield_to_writes(logged_per_s, percent):
                self._round = None  # The history stays, so that the rest of the garbage still grows old.
            return
        if self._survey_can_wait(version, logged_per_s):
            self._settled_state = None
            return

        # 3. Survey the garbage in tables and value files, and judge it as a whole.
        self._surveyed_s = self._now_s
        sequence = store.sequence
        garbage = Waste()
        sizes = self._find_garbage(store, version).homes + Counter(self._versions.values.dead_bytes())
        for waste in self._aged(self._garbage_history, sizes).values():
            garbage = garbage.plus(waste)
        if not self.hurried:
            garbage = garbage._replace(
                growth=max(garbage.growth, logged_per_s), old=self._garbage_history.least_total()
            )
        stored = version.stored_bytes()
        if is_due(garbage, stored, percent):
            self._round = _Round(
                sequence, expired_ms, first_new=self._versions.next_file_number, garbage=garbage, stored_bytes=stored
            )

        # If nothing has grown, measuring again is pointless until the state changes (see `has_work`).
        grown = garbage.growth or any(waste.growth for waste in self._dead_entries.values())
        was_paused = previous_s < self._paused_until_s  # steps may have been skipped after a failure
        self._settled_state = None if grown or was_paused else state

    def _survey_can_wait(self, version: Version, logged_per_s: float) -> bool:
        """Return True if the last survey is recent enough for a store that is written this heavily.

        A survey competes with the writers for the GIL, and costs most when there are many new tables. The bounds of the
        levels limit the garbage meanwhile, but not that in value files."""
        if version.values or self._now_s - self._surveyed_s >= BUSY_SURVEY_S:
            return False
        return not cleanup.has_settled(Waste(version.stored_bytes(), growth=logged_per_s))

    def _aged(self, history: _History, sizes: Mapping[int, int]) -> dict[int, Waste]:
        """Give each file's waste its age. In a hurry, all of it counts as old."""
        if self.hurried:
            return {number: Waste(size, lasting=size, old=size) for number, size in sizes.items()}
        return history.add(self._measured_s, sizes)

    def pick_in_round(self, store: WritableStore) -> Compaction | Flush | None:
        """Return the next step of the current round, or None if it has ended."""
        current = self._round
        versions = self._versions
        if current is None:
            return None
        version = versions.current
        step: Compaction | None = None
        if current.is_merging:
            hidden = self._find_garbage(store, version, current).hidden
            live = version.stored_bytes() - hidden.total() - versions.values.stats()["dead_bytes"]
            allowed = max(live, 0) * self._garbage_share_allowed
            if hidden[HIDDEN_BY_MEMTABLES] > allowed / 2:  # no merge can drop what only a memtable hides
                return FLUSH
            if hidden.total() > allowed:
                step = cleanup.pick_for_garbage(version.files(), hidden, current.first_new)
            # Choose the value files only after the merges. An earlier collection would copy values that they drop.
            if step is None:
                files = versions.values.worth_collecting(version, self._garbage_share_allowed)
                current = self._round = current._replace(value_files=files)
        if current.value_files:
            step = versions.values.pick(version, current.value_files)
        if step is None:
            self._end_round()
        return step

    def _end_round(self) -> None:
        """End the round. If files have been written since it began, the earlier measurements no longer apply."""
        if self._round is not None and self._round.first_new < self._versions.next_file_number:
            self._garbage_history = _History()
            self._survey.redraw()
            self._settled_state = None
        self._round = None

    def _pick_for_seeks(self, store: WritableStore) -> Compaction | None:
        """Return an early merge of level 0, if the writes are slow enough for it to pay."""
        if self.hurried:
            return cleanup.pick_for_seeks(self._versions.current.files(), writes_per_s=0)
        if self._writes_per_s is None or self._now_s < self._paused_until_s:
            return None
        # Add the writes since the last `advance` to the rate, so that a burst postpones the merge at once.
        recent_writes = self._excess_writes(store) - self._last_excess_writes
        return cleanup.pick_for_seeks(self._versions.current.files(), self._writes_per_s + recent_writes)

    def _pick_for_range_deletes(self, store: WritableStore) -> Compaction | Flush | None:
        """Return a step that removes range deletes, if the store has been quiet for PATIENCE_S."""
        quiet_s = self._now_s - max(self._written_s, self._paused_until_s)
        if quiet_s < cleanup.PATIENCE_S or store.sequence != self._written_sequence:
            return None
        if self._versions.options.table_garbage_percent == 100:  # this turns cleaning up off
            return None
        view = store._view
        if view.mem.ranges() and not view.immutables:
            return FLUSH
        version = self._versions.current
        oldest = min(store._snapshot_sequences(), default=store.sequence)  # an older snapshot needs what they hide
        tables = [table.meta for level in version.levels for table in level if table.ranges() is not None]
        droppable = [table for table in tables if table.max_sequence <= oldest]
        return cleanup.pick_for_range_deletes(version.files(), droppable, quiet_s, self._written_first_new)

    @staticmethod
    def _excess_writes(store: WritableStore) -> int:
        """Return a counter that each write raises and each scan lowers.

        An early merge of level 0 costs something for each write, and saves something for each scan."""
        return store.sequence - store._scans

    def _find_garbage(self, store: WritableStore, version: Version, within: _Round | None = None) -> Garbage:
        """Survey all garbage, or only that which existed when the round `within` began."""
        mems = unflushed(store, self._versions)
        snapshots = store._snapshot_sequences()
        if within is None:
            return self._survey.measure(version, mems, snapshots, store._expired_ms())
        expired_ms = min(within.expired_ms, store._expired_ms())  # the clock may have gone back
        return self._survey.measure(version, mems, snapshots, expired_ms, within.sequence)

    def _state(self, store: WritableStore) -> object:
        """Return a value that changes whenever waste may have appeared or gone, except by expiry."""
        versions = self._versions
        return store.sequence, versions.compactions, versions.last_sequence, sorted(store._snapshot_sequences())


def unflushed(store: WritableStore, versions: VersionSet) -> list[MemTable]:
    """Return the memtables that are newer than all tables of a Version that the caller has taken before this call.

    For a moment, a view still has a memtable whose table is there already."""
    view = store._view
    flushed = versions.last_sequence
    return [mem for mem in (view.mem, *view.immutables) if mem.largest_sequence > flushed]
