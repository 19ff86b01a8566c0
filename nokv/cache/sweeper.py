"""The size limit of a cache. There is no thread and no leader: each writer records what it writes, and evicts as much
as the entries then exceed their room. docs/internals/cache_design.md explains the method.

A *hand* moves over the entries in the order of their keys, one *slice* at a time, and only while they take too much. It
removes the entries that are older than the cutoff, and counts the others. When it has passed them all, a *round* ends,
and the count gives the cutoff for the next one. The *room* of the entries is the size limit, less the part that is
*withheld* for the log and the garbage of a directory (space.py).
A process records its writes in *quanta* of a fixed size, so that few of them change the shared state.

The clock for access times counts the bytes that all processes have written, so no real clock is needed. Each write
counts as a share of the size limit at that time, so the clock keeps rising when the cache is opened with another limit.
An entry has the time of its write. A later read is noted under a key of its own, so reading never rewrites a value.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv._ext.shared.sweep import select_victims, take_slice
from nokv.api.arguments import successor
from nokv.cache.eviction import Census, Cutoff, Slice
from nokv.cache.keyspace import run_in

if TYPE_CHECKING:
    from nokv.api import Store as Database
    from nokv.api import Transaction

TICKS_PER_LIMIT = 64  # the access time rises this often while the size limit is written once
UNITS_PER_LIMIT = 1 << 40  # the stored total of all writes rises this much in the same time
QUANTA_PER_LIMIT = 256  # a process reports its writes this often while it writes the size limit once
KEPT_SHARE = 2 / 3  # a cutoff spares this share of the room
SWEEP_RATIO = 6  # the size of a slice, as a multiple of the bytes that it should evict
SWEEP_RATIO_MAX = 16  # bytes that a sweep may examine for each byte written
RETURN_RATIO = 3  # the entries get one withheld byte back for this many bytes written
ENTRY_OVERHEAD = 16  # the bytes that each entry is charged in addition to its key and its value
SEPARATE_BYTES = 512  # an entry of this size is stored in a value file, together with a second copy of its key
PIECE_BYTES_MAX = 16 << 20  # the largest size of a memtable and of a log segment
L0_FILES_MAX = 16  # a cache that would need more tables in level 0 gets ordinary levels
LEVEL_BASE_BYTES_MAX = 256 << 20
QUANTUM_BYTES_MAX = 1 << 20
ROUNDS_MAX = 3  # for one eviction: the remainder of the current round, one to count, and one to evict
ACCESS_TIME_MAX = 0xFFFFFFFF  # it is stored in four bytes
SLICES_PER_LIMIT = 32  # a slice is at most this part of the limit, so that little more is evicted than is needed
SLICE_KEYS_MAX = 4096
SLICE_BYTES_MAX = 64 << 20
NOTED_MAX = 200_000  # maximum size of `Sweeper._noted`, which is emptied when it grows beyond this
UNCOUNTED = 1 << 62  # the size of the entries until a round has counted them
UNLIMITED = 1 << 62  # more bytes than any eviction examines
# The stored state ends with the census, as pairs of (access time, size). These attributes of `_State` are stored as
# additional pairs, under negative access times that no entry has.
COUNTERS = {-1: "held", -2: "withheld", -3: "round_written", -4: "round_evicted"}


def _random() -> float:
    """Return a number in [0, 1). The children of a fork must not all draw the same numbers."""
    return int.from_bytes(os.urandom(4)) / (1 << 32)


def engine_options(size_limit: int | None) -> dict[str, Any]:
    """Return options with which the log, level 0 and the garbage in the files stay small beside the limit.

    Old entries are evicted first, so most value files are removed without being rewritten. A value only counts as
    garbage when its delete meets it, and a level of small tables can hide any amount of that. Level 1 is therefore
    emptied at once. That is too much rewriting if level 0 cannot hold a tenth of the cache, so a larger cache has
    ordinary levels and no value files."""
    if size_limit is None:
        return {}
    piece = min(size_limit // 32, PIECE_BYTES_MAX)
    l0_files = size_limit // (10 * piece)  # this many hold a tenth of the cache
    options = {
        "write_buffer_bytes": piece,
        "wal_segment_bytes": piece,
        "manifest_bytes_max": 16 << 10,  # every process replays the manifest after each flush
        "compression": "none",
        "upper_compression": "none",
    }
    if l0_files > L0_FILES_MAX:
        base = size_limit // 12
        while base > LEVEL_BASE_BYTES_MAX:
            base //= 10
        return options | {
            "l0_files_trigger": 6,
            "l0_files_slow": 9,
            "level_base_bytes": base,
            "value_file_threshold": 0,
        }
    return options | {
        "l0_files_trigger": l0_files,
        "l0_files_slow": 2 * l0_files,
        "levels_max": 3,
        "level_base_bytes": 1,
        "table_bytes": piece // 4,
        "table_garbage_percent": 95,  # half of all entries in level 0 are the deletes of the eviction
        "value_file_threshold": SEPARATE_BYTES,
        "value_file_bytes": 2 * piece,
        "value_garbage_percent": 70,
    }


class _State:
    """What all processes know about the sweep. It is only advisory, so an unreadable one is replaced by a new one.

    `held` rises with each write and falls with each eviction. Overwritten, deleted and expired entries stay in it until
    a round ends, so it is an upper bound of the entries' size."""

    def __init__(self) -> None:
        self.written = 0  # in units of 1 / UNITS_PER_LIMIT of the size limit
        self.hand = b""  # the next slice begins at this key
        self.cutoff = Cutoff()
        self.census = Census()  # the entries that this round has kept
        self.held = UNCOUNTED
        self.withheld = 0  # the part of the size limit that is left to the log and the garbage of a directory
        self.round_written = 0  # the bytes that were written since this round began
        self.round_evicted = 0

    @property
    def access_time(self) -> int:
        return min(self.written * TICKS_PER_LIMIT // UNITS_PER_LIMIT, ACCESS_TIME_MAX)

    def end_round(self, room: int) -> None:
        """Correct `held` by the count, and choose the next cutoff. If all entries fitted, that evicts nothing."""
        kept = sum(self.census.sizes.values())
        # Writes during the round may have landed behind the hand, so the count alone is only a lower bound.
        self.held = min(max(self.held, kept), kept + self.round_written)
        fitted = kept + self.round_evicted <= room
        self.cutoff = Cutoff() if fitted else self.census.cutoff(int(KEPT_SHARE * room))
        self.census = Census()
        self.round_written = self.round_evicted = 0

    @classmethod
    def decode(cls, data: bytes | None) -> _State:
        """Return the stored state, or a new one if it is missing or unreadable."""
        return cls.parse(data) or cls()

    @classmethod
    def parse(cls, data: bytes | None) -> _State | None:
        import json

        state = cls()
        try:
            written, hand, access_time, share, pairs = json.loads(data or b"")
            sizes = {int(each): int(size) for each, size in pairs}
            state.written = int(written)
            state.hand = bytes.fromhex(hand)
            state.cutoff = Cutoff(int(access_time), float(share), _random())
        except ValueError, TypeError, OverflowError, RecursionError:
            return None
        for number, name in COUNTERS.items():
            setattr(state, name, sizes.pop(number, getattr(state, name)))
        state.census = Census(sizes)
        return state

    def encode(self) -> bytes:
        import json

        counters = [(number, getattr(self, name)) for number, name in COUNTERS.items()]
        pairs = [*counters, *self.census.sizes.items()]
        return json.dumps([self.written, self.hand.hex(), self.cutoff.access_time, self.cutoff.share, pairs]).encode()


def stored_access_time(data: bytes | None) -> int | None:
    """Return the access time in the state of a sweeper, or None if `data` is something else."""
    state = _State.parse(data)
    return None if state is None else state.access_time


def stored_size(data: bytes | None, size_limit: int) -> int:
    """Return about the most that a cache's entries take, given its sweeper's state. That is missing before the first
    quantum."""
    state = _State.parse(data)
    return _quantum_bytes(size_limit) + (0 if state is None else max(state.held, 0))


def _quantum_bytes(size_limit: int) -> int:
    return min(size_limit // QUANTA_PER_LIMIT, QUANTUM_BYTES_MAX)


class Sweeper:
    """Enforces a cache's size limit. Any thread may call it. A race between threads can lose a note or a few bytes of
    the count, which is harmless."""

    def __init__(self, prefix: bytes, size_limit: int, *, evicts: bool = True) -> None:
        """Without `evicts`, `pay` only records the writes."""
        self._evicts = evicts
        self._limit = size_limit
        self._entries = prefix + b"e"  # the prefix of the entries' keys
        self._notes = prefix + b"u"  # the prefix of the keys under which reads are noted
        self._state_key = prefix + b"s"  # the key of the `_State`
        self.quantum_bytes = _quantum_bytes(size_limit)
        self._noted: set[bytes] = set()  # the names whose reads are stored with the current access time
        self.access_time = 0
        self.restart()

    def restart(self) -> None:
        """Record the first quantum after a random number of bytes, so that short-lived processes do their share too."""
        # The bytes that this process may write before it has to call `pay`.
        self.credit = int(_random() * self.quantum_bytes)

    def note(self, db: Database, keys: set[bytes]) -> None:
        """Fetch the current access time, and record that these entries have been read."""
        self._set_access_time(_State.decode(db.get(self._state_key)))
        if keys := keys - self._noted:
            access_time = self.access_time.to_bytes(4, "little")
            prefix_bytes = len(self._entries)
            notes = [self._notes + key[prefix_bytes:] for key in keys]
            found = db.get_many(notes)
            if stale := [(note, access_time) for note, old in zip(notes, found, strict=True) if old != access_time]:
                # etcd refuses a large atomic write. Every handle takes `atomic`, although the protocol leaves it out.
                db.put_many(stale, atomic=False)  # type: ignore[call-arg]
            self._noted |= keys

    def _set_access_time(self, state: _State) -> None:
        if state.access_time != self.access_time or len(self._noted) > NOTED_MAX:
            self.access_time = state.access_time
            self._noted = set()

    def pay(self, db: Database, replaced: int = 0) -> None:
        """Record the bytes that have been written, and evict for them. Call it when `credit` is negative.

        `replaced` is the size of the entries that the writes are known to have overwritten."""
        quanta = (-self.credit + self.quantum_bytes - 1) // self.quantum_bytes  # rounded up
        written = quanta * self.quantum_bytes
        self.credit += written

        def record(state: _State) -> None:
            state.written += written * UNITS_PER_LIMIT // self._limit
            state.held += written - replaced
            if state.hand:  # a round is under way
                state.round_written += written
            self._withhold(state, -written // RETURN_RATIO)

        state = self._change(db, record)
        if self._evicts:
            self._evict(db, state, slice_bytes=SWEEP_RATIO * written, examined_max=SWEEP_RATIO_MAX * written)

    def overflows(self, db: Database) -> bool:
        """Return True if the last round has found more entries than fit, so that this one evicts."""
        cutoff = _State.decode(db.get(self._state_key)).cutoff
        return cutoff.access_time >= 0  # a cutoff that evicts nothing has a negative one

    def withhold(self, db: Database, size: int) -> None:
        """Take this much of the entries' room, down to half of the limit. Later writes give it back gradually."""
        self._change(db, lambda state: self._withhold(state, size))

    def shrink(self, db: Database, size: int) -> bool:
        """Evict at least `size` bytes now, and keep their room free. Return False if nothing could be evicted, because
        the entries are always left half of the limit."""

        def withhold(state: _State) -> None:
            unused_room = max(-self._excess(state), 0)
            self._withhold(state, unused_room + size)

        state = self._change(db, withhold)
        evicted = self._evict(db, state, slice_bytes=SWEEP_RATIO * max(size, self.quantum_bytes))
        return evicted > 0

    def cull(self, db: Database) -> None:
        """Count the entries, and evict them down to half of the limit."""

        def forget(state: _State) -> None:
            state.held = UNCOUNTED
            self._withhold(state, self._limit)

        self._evict(db, self._change(db, forget), slice_bytes=self._limit)
        self.withhold(db, -self._limit)  # give all room back

    def _withhold(self, state: _State, more: int) -> None:
        state.withheld = min(max(state.withheld + more, 0), self._limit // 2)

    def _room(self, state: _State) -> int:
        return self._limit - min(state.withheld, self._limit // 2)  # the limit may have been lowered

    def _excess(self, state: _State) -> int:
        return state.held - self._room(state)

    def _evict(self, db: Database, state: _State, slice_bytes: int, examined_max: int = UNLIMITED) -> int:
        """Move the hand until the entries fit into their room, or `examined_max` bytes have been examined. Return the
        size of the evicted entries."""
        slice_bytes = min(slice_bytes, self._limit // SLICES_PER_LIMIT, SLICE_BYTES_MAX)
        rounds = all_evicted = 0
        while self._excess(state) > 0 and examined_max > 0 and rounds < ROUNDS_MAX:
            claimed = self._claim(db, slice_bytes)
            kept, evicted = self._sweep(db, claimed)
            state = self._change(db, partial(self._count, kept=kept, evicted=evicted, ends_round=claimed.ends_round))
            examined_max -= sum(kept.sizes.values()) + evicted
            all_evicted += evicted
            rounds += claimed.ends_round
        return all_evicted

    def _claim(self, db: Any, slice_bytes: int) -> Slice:
        """Move the hand over the next slice of about this size, and return it.

        The scan is not part of the transaction, so another process may move the hand meanwhile. The next attempts then
        count keys without reading values. Otherwise all writers would read each slice, and only one would sweep it."""
        start = _State.decode(db.get(self._state_key)).hand
        pairs, end = self._read(db, start, b"", slice_bytes)
        cutoff = run_in(db, partial(self._move_hand, start=start, end=end))
        if cutoff is not None:
            return Slice(start, end, pairs, cutoff, ends_round=not end)

        count = max(len(pairs), 1)
        while cutoff is None:
            start = _State.decode(db.get(self._state_key)).hand
            keys = list(db.scan(self._entries + start, successor(self._entries), values=False, limit=count + 1))
            end = keys[count][len(self._entries) :] if len(keys) > count else b""
            cutoff = run_in(db, partial(self._move_hand, start=start, end=end))
        pairs, following = self._read(db, start, end, SLICE_BYTES_MAX)  # any more is left to the next round
        return Slice(start, following or end, pairs, cutoff, ends_round=not end)

    def _read(self, db: Database, start: bytes, end: bytes, bytes_max: int) -> tuple[list[tuple[bytes, bytes]], bytes]:
        """Return the first entries of a range, and the key that follows them in it, which is empty if none does.

        The bounds and that key lack the entries' prefix. An empty `end` stands for the end of all entries."""
        stop = self._entries + end if end else successor(self._entries)
        scan = db.scan(self._entries + start, stop, limit=SLICE_KEYS_MAX + 1)
        pairs, following = take_slice(scan, bytes_max, SLICE_KEYS_MAX, ENTRY_OVERHEAD)
        return pairs, following[len(self._entries) :]

    def _move_hand(self, txn: Transaction, start: bytes, end: bytes) -> Cutoff | None:
        """Move the hand from `start` to `end`, and return the cutoff. Return None if another process has moved it."""
        state = _State.decode(txn.get(self._state_key))
        if state.hand != start:
            return None
        state.hand = end
        txn.put(self._state_key, state.encode())
        return state.cutoff

    def _sweep(self, db: Database, claimed: Slice) -> tuple[Census, int]:
        """Evict the old entries of a slice. Return the count of the others, and the size of the evicted ones."""
        prefix_bytes = len(self._entries)
        stop = self._notes + claimed.end if claimed.end else successor(self._notes)
        scan = db.scan(self._notes + claimed.start, stop)
        notes = {self._entries + key[prefix_bytes:]: access_time for key, access_time in scan}
        victims, sizes = select_victims(claimed.pairs, notes, claimed.cutoff, ENTRY_OVERHEAD, SEPARATE_BYTES)

        def remove(txn: Transaction) -> None:
            for (key, entry), now in zip(victims, txn.get_many([key for key, _ in victims]), strict=True):
                if now == entry:  # otherwise it has just been written again
                    txn.delete(key)
            for key in notes:  # the notes of the victims, and of entries that were deleted or have expired
                txn.delete(self._notes + key[prefix_bytes:])

        if victims or notes:
            run_in(db, remove)
        return Census(sizes), sum(len(key) + len(entry) + ENTRY_OVERHEAD for key, entry in victims)

    def _count(self, state: _State, kept: Census, evicted: int, *, ends_round: bool) -> None:
        """Add the result of one slice to the state."""
        state.held -= evicted
        state.round_evicted += evicted
        for access_time, size in kept.sizes.items():
            state.census.add(access_time, size)
        if ends_round:
            state.end_round(self._room(state))

    def _change(self, db: Database, change: Callable[[_State], None]) -> _State:
        """Apply `change` to the stored state in a transaction, and return the result."""

        def update(txn: Transaction) -> _State:
            state = _State.decode(txn.get(self._state_key))
            change(state)
            txn.put(self._state_key, state.encode())
            return state

        state = run_in(db, update)
        self._set_access_time(state)
        return state
