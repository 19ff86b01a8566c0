"""Decides which keys of a region are worth a sweep. Pure.

A sweep reads every commit record in its range, so a large region is swept in *sections*. The sweeps themselves draw the
borders, from the number of entries that they read. A section is due when enough of it has been written or has expired.
The cost and the delay of collecting some garbage therefore do not depend on the rest of the region.

Invariants:

- The sections are sorted by `low`, and each reaches up to the next. The first and the last have no outer bound.
- A write counts for a section only when a safe point has passed it. Watched ranges may have older safe points than the
  other keys. A write then counts twice: when the safe point of the unwatched keys has passed it, and that of all keys.
- Writes are located by a sample of their keys, which may miss a few. So after any write, every section of the region is
  swept within COOLDOWN_MAX_NS.
"""

from bisect import bisect_right
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from nokv.cluster.keyspace import KeyRange

SECTION_ENTRIES = 50_000
"""A sweep begins a new section after this many entries. Neighbours with less than half as many together are joined."""
ENTRIES_PER_WRITE = 25
"""A sweep is due when the section has at most this many entries for each write below the safe point."""
COOLDOWN_MIN_NS = 1_000_000_000
"""Minimum time between two sweeps of a section."""
COOLDOWN_MAX_NS = 600_000_000_000
"""After this time a section is due if anything at all was written to its region, or has expired."""
SAMPLE_WRITES = 128
"""One key is sampled for this many writes."""
MARK_NS = 500_000_000
"""The writes of this much time are combined into one mark, which then waits for a safe point."""
MARKS_MAX = 64
"""If a safe point stands still and more marks than this wait, neighbouring marks are combined."""
MARK_KEYS_MAX = 64
"""A mark keeps at most this many of its sampled keys."""


@dataclass(slots=True)
class Section:
    """The keys from `low` up to the next section, with what is known about their garbage."""

    low: bytes
    swept_ns: int
    """The time at which its last sweep began."""
    entries: int = 0
    """The number of entries that its last sweep has left, or 0 if that is unknown."""
    unswept: float = 0
    """The estimated number of writes that a safe point has passed since then."""
    expires_ms: int = 0
    """The earliest expiry among the values that the last sweep has left, or 0."""
    expiry_cooldown_ns: int = 0
    """The time that a sweep for expired values waits. It doubles with each sweep that was not worth its cost."""
    swept_ts: int = 0
    """The commits up to this timestamp have been swept, so the promoted records that they hide are gone."""

    def is_due(self, expired_ms: int, written_ns: int, now_ns: int) -> bool:
        """Return True if the section is due. `written_ns` is when a safe point last passed a write of the region."""
        since_sweep_ns = now_ns - self.swept_ns
        # The sample of keys may have missed this section, so a write anywhere in the region counts after a long time.
        if since_sweep_ns >= COOLDOWN_MAX_NS and (self.unswept or written_ns > self.swept_ns):
            return True
        if 0 < self.expires_ms <= expired_ms and since_sweep_ns >= self.expiry_cooldown_ns:
            return True
        is_worth_it = self.unswept > 0 and self.unswept * ENTRIES_PER_WRITE >= self.entries
        return is_worth_it and since_sweep_ns >= COOLDOWN_MIN_NS

    def urgency(self, now_ns: int) -> float:
        """Return a rank among the due sections. It grows with time, so that busy sections cannot starve the others."""
        base_writes = SECTION_ENTRIES / ENTRIES_PER_WRITE  # A section that is due only by expiry also needs a rank.
        return (self.unswept + base_writes) * (now_ns - self.swept_ns)


@dataclass(slots=True)
class SectionSweep:
    """What a sweep has found in a section so far. `writes` is the section's `unswept` at its beginning."""

    section: Section
    writes: float
    began_ns: int
    safe_ts: int
    entries: int = 0
    removed: int = 0
    expires_ms: int = 0

    def note(self, entries: int, expires_ms: int, removed: int) -> None:
        self.entries += entries
        self.removed += removed
        self.expires_ms = _earliest(self.expires_ms, expires_ms)

    def may_cut(self, key: bytes) -> bool:
        """Return True if the section is large enough to end before `key`."""
        return self.entries >= SECTION_ENTRIES and key > self.section.low


class _Mark(NamedTuple):
    """The writes up to a timestamp since the previous mark, and a sample of their keys."""

    timestamp: int
    writes: int
    keys: list[bytes]


class SweepPlan:
    """The sections of one region, and the writes that wait for a safe point."""

    def __init__(self, now_ns: int) -> None:
        self.sections = [Section(b"", now_ns - COOLDOWN_MIN_NS)]
        self._writes = 0  # since the last mark
        self._keys: list[bytes] = []  # a sample of those
        self._marked_ns = 0
        self._recent: list[_Mark] = []  # above the safe point of the unwatched keys
        self._watched: list[_Mark] = []  # below that, but above the safe point of all keys
        self._written_ns = now_ns - COOLDOWN_MIN_NS  # when a safe point has last passed a mark

    # -- writes -------------------------------------------------------------------------------------------------------
    def written(self, writes: int, sample: Callable[[int], list[bytes]]) -> None:
        """Count writes. `sample(count)` returns that many of their keys, and is called only now and then."""
        self._writes += writes
        missing_keys = 1 + self._writes // SAMPLE_WRITES - len(self._keys)
        if missing_keys > 0:
            self._keys += sample(missing_keys)

    def mark(self, timestamp: int, now_ns: int) -> None:
        """Note that the writes so far are at or below `timestamp`. This does nothing more often than every MARK_NS."""
        if self._writes and now_ns - self._marked_ns >= MARK_NS:
            self._recent = _thinned([*self._recent, _Mark(timestamp, self._writes, _fewer(self._keys))])
            self._writes = 0
            self._keys = []
            self._marked_ns = now_ns

    def advance(self, safe: int, unwatched_safe: int, now_ns: int) -> bool:
        """Count the writes that these safe points have passed for their sections. Return True if there were any."""
        passed = []
        while self._watched and self._watched[0].timestamp <= safe:
            passed.append(self._watched.pop(0))
        while self._recent and self._recent[0].timestamp <= unwatched_safe:
            mark = self._recent.pop(0)
            passed.append(mark)
            if mark.timestamp > safe:  # It counts again when the safe point of all keys passes it.
                self._watched = _thinned([*self._watched, mark])
        for _, writes, keys in passed:
            self._written_ns = now_ns
            for key in keys or [b""]:  # Writes without a sample count for the first section.
                self.sections[self._position(key)].unswept += writes / max(1, len(keys))
        return bool(passed)

    def writes_kept(self) -> int:
        """Return the number of writes above the safe point of the unwatched keys."""
        return self._writes + sum(mark.writes for mark in self._recent)

    def is_clean(self) -> bool:
        """Return True if no later safe point can free anything."""
        if self._writes or self._recent or self._watched:
            return False
        return not any(one.unswept or one.expires_ms or one.swept_ns < self._written_ns for one in self.sections)

    # -- sweeps -------------------------------------------------------------------------------------------------------
    def most_urgent(self, expired_ms: int, now_ns: int) -> Section | None:
        """Return the section to sweep next, or None if none is due. Values have expired up to `expired_ms`."""
        due = (one for one in self.sections if one.is_due(expired_ms, self._written_ns, now_ns))
        return max(due, key=lambda one: one.urgency(now_ns), default=None)

    def bounds(self, section: Section) -> KeyRange:
        """Return the range of a section. An empty bound stands for that of the region."""
        at = self._position(section.low)
        return section.low, self.sections[at + 1].low if at + 1 < len(self.sections) else b""

    def join_all(self) -> Section:
        """Join all sections for a sweep that trusts no earlier one, and return the result."""
        while len(self.sections) > 1:
            self._join(len(self.sections) - 1)
        self.sections[0].swept_ts = 0
        return self.sections[0]

    def cut(self, found: SectionSweep, key: bytes) -> SectionSweep:
        """Record that a sweep has come up to `key`. The rest becomes a section that is due. Return its sweep."""
        rest = copy(found.section)
        rest.low = key
        rest.entries = 0
        rest.unswept = max(1, rest.unswept - found.entries)
        self.sections.insert(self._position(key) + 1, rest)
        self.swept(found)
        return SectionSweep(rest, rest.unswept, found.began_ns, found.safe_ts)

    def swept(self, found: SectionSweep) -> None:
        """Record that a sweep has reached the end of its section."""
        section = found.section
        was_worth_it = max(found.writes, found.removed) * ENTRIES_PER_WRITE >= found.entries
        cooldown_ns = 0 if was_worth_it else min(2 * section.expiry_cooldown_ns, COOLDOWN_MAX_NS)
        section.expiry_cooldown_ns = max(cooldown_ns, COOLDOWN_MIN_NS)
        section.unswept = max(0, section.unswept - found.writes)
        section.swept_ns = found.began_ns
        section.swept_ts = found.safe_ts
        section.entries = found.entries - found.removed
        section.expires_ms = found.expires_ms
        self._join_if_small(self._position(section.low))

    # -- changes of the region ----------------------------------------------------------------------------------------
    def split_off(self, key: bytes) -> SweepPlan:
        """Remove the keys from `key` on, and return their plan. A split makes no section due."""
        upper = copy(self)
        at = self._position(key)
        upper.sections = [copy(self.sections[at]), *self.sections[at + 1 :]]
        upper.sections[0].low = b""
        self.sections = self.sections[: at if self.sections[at].low == key else at + 1]
        self._keep_writes(lambda one: one < key)
        upper._keep_writes(lambda one: one >= key)
        return upper

    def append(self, upper: SweepPlan, border: bytes) -> None:
        """Take over the plan of the upper neighbour, which begins at `border`."""
        lower = [one for one in self.sections if one.low < border]
        higher = upper.sections[upper._position(border) :]
        higher[0].low = border
        self.sections = lower + higher
        self._join_if_small(len(lower))
        self._writes = self._writes + upper._writes
        self._keys = self._keys + upper._keys
        self._recent = _thinned(sorted(self._recent + upper._recent))
        self._watched = _thinned(sorted(self._watched + upper._watched))
        self._written_ns = max(self._written_ns, upper._written_ns)

    def _keep_writes(self, is_inside: Callable[[bytes], bool]) -> None:
        """Reduce the writes that wait for a safe point to the share that their sampled keys have in this half."""

        def share(mark: _Mark) -> _Mark:
            keys = list(filter(is_inside, mark.keys))
            # At least one write stays, because the sample may have missed this half.
            estimate = mark.writes * len(keys) // max(1, len(mark.keys))
            return _Mark(mark.timestamp, max(estimate, min(mark.writes, 1)), keys)

        unmarked = share(_Mark(timestamp=0, writes=self._writes, keys=self._keys))
        self._writes = unmarked.writes
        self._keys = unmarked.keys
        self._recent = list(map(share, self._recent))
        self._watched = list(map(share, self._watched))

    def _position(self, key: bytes) -> int:
        return bisect_right(self.sections, key, key=attrgetter("low")) - 1

    def _join_if_small(self, at: int) -> None:
        if at and 2 * (self.sections[at - 1].entries + self.sections[at].entries) < SECTION_ENTRIES:
            self._join(at)

    def _join(self, at: int) -> None:
        """Add the section at this position to the one before it."""
        lower, upper = self.sections[at - 1], self.sections.pop(at)
        lower.entries += upper.entries
        lower.unswept += upper.unswept
        lower.swept_ns = min(lower.swept_ns, upper.swept_ns)
        lower.swept_ts = min(lower.swept_ts, upper.swept_ts)
        lower.expires_ms = _earliest(lower.expires_ms, upper.expires_ms)
        lower.expiry_cooldown_ns = min(lower.expiry_cooldown_ns, upper.expiry_cooldown_ns)


def _earliest(*expiries_ms: int) -> int:
    return min(filter(None, expiries_ms), default=0)


def _fewer(keys: list[bytes]) -> list[bytes]:
    """Return an even selection of at most MARK_KEYS_MAX of the keys."""
    return keys[:: 1 + len(keys) // MARK_KEYS_MAX]


def _thinned(marks: list[_Mark]) -> list[_Mark]:
    """Join the marks in pairs if there are too many. The oldest stays as it is, because it is the next to be passed."""
    if len(marks) <= MARKS_MAX:
        return marks
    pairs = zip(marks[1::2], marks[2::2], strict=False)
    joined = [_Mark(new.timestamp, old.writes + new.writes, _fewer(old.keys + new.keys)) for old, new in pairs]
    unpaired = marks[1 + 2 * len(joined) :]
    return [marks[0], *joined, *unpaired]
