"""The size limit of a cache. There is no thread and no leader: each writer sweeps in proportion to what it writes.

Stamps count the bytes that all processes have written, so they need no clock. Each write is counted as a share of the
size limit at that time, so stamps keep rising when the cache is opened with another limit. An entry has the stamp of
its write. A later read is noted under a key of its own, so that reading never rewrites a value.
"""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv._ext.shared.sweep import select_victims, take_slice
from nokv.api.arguments import successor
from nokv.eviction import Census, Cutoff

if TYPE_CHECKING:
    from nokv.api import Store as Database
    from nokv.api import Transaction

__all__ = ["Sweeper", "engine_options", "stored_stamp"]

STAMPS_PER_LIMIT = 64  # the stamp rises this often while the size limit is written once
UNITS_PER_LIMIT = 1 << 40  # the stored total of all writes rises this much in the same time
SWEEP_RATIO = 4  # bytes that a sweep examines and keeps for each byte written
KEPT_SHARE = 0.5  # the share of the limit that a round keeps; the writes of the next round add to it
ENTRY_OVERHEAD = 16
SEPARATE_BYTES = 512  # an entry of this size is stored in a value file, together with a second copy of its key
PIECE_BYTES_MAX = 16 << 20  # the largest size of a memtable and of a log segment
L0_FILES_MAX = 16
SLICE_KEYS_MAX, SLICE_BYTES_MAX = 4096, 64 << 20
NOTED_MAX = 200_000  # keys that a process remembers having noted; then it forgets them all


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
    l0_files = size_limit // (10 * piece)
    options = {
        "write_buffer_bytes": piece,
        "wal_segment_bytes": piece,
        "manifest_bytes_max": 16 << 10,  # every process replays the manifest after each flush
        "compression": "none",
        "upper_compression": "none",
    }
    if l0_files > L0_FILES_MAX:
        base = size_limit // 12
        while base > 256 << 20:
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
        "table_bytes": piece // 2,
        "table_garbage_percent": 95,  # half of all entries in level 0 are the deletes of the eviction
        "value_file_threshold": SEPARATE_BYTES,
        "value_file_bytes": 2 * piece,
        "value_garbage_percent": 33,
    }


class _State:
    def __init__(
        self, written: int = 0, hand: bytes = b"", cutoff: Cutoff | None = None, census: Census | None = None
    ) -> None:
        self.written = written  # in units of 1 / UNITS_PER_LIMIT of the size limit
        self.hand = hand  # the next slice begins at this key
        self.cutoff = cutoff or Cutoff()
        self.census = census or Census()

    @property
    def stamp(self) -> int:
        return min(self.written * STAMPS_PER_LIMIT // UNITS_PER_LIMIT, 0xFFFFFFFF)

    @classmethod
    def decode(cls, data: bytes | None) -> _State:
        """Decode the stored state. It is only advisory, so an unreadable one is replaced by a new one."""
        return cls.parse(data) or cls()

    @classmethod
    def parse(cls, data: bytes | None) -> _State | None:
        import json

        try:
            written, hand, stamp, share, sizes = json.loads(data or b"")
            census = Census({int(each): int(size) for each, size in sizes})
            return cls(int(written), bytes.fromhex(hand), Cutoff(int(stamp), float(share), _random()), census)
        except (ValueError, TypeError, OverflowError, RecursionError):
            return None

    def encode(self) -> bytes:
        import json

        cutoff, sizes = self.cutoff, list(self.census.sizes.items())
        return json.dumps([self.written, self.hand.hex(), cutoff.stamp, cutoff.share, sizes]).encode()


def stored_stamp(data: bytes | None) -> int | None:
    """Return the stamp in the state of a sweeper, or None if `data` is something else."""
    state = _State.parse(data)
    return None if state is None else state.stamp


class Sweeper:
    """Enforces a cache's size limit. Any thread may call it. A race between threads can lose a note or a few bytes of
    the count, which is harmless."""

    def __init__(self, prefix: bytes, size_limit: int, *, evicts: bool = True) -> None:
        """Without `evicts`, `pay` only advances the stamp."""
        self._evicts = evicts
        self._limit = size_limit
        self._entries, self._notes, self._state = prefix + b"e", prefix + b"u", prefix + b"s"
        self._step_bytes = min(size_limit // 128, 1 << 20)
        self._noted: set[bytes] = set()
        self.stamp = 0
        self.restart()

    def restart(self) -> None:
        """Take the first step after a random number of bytes, so that short-lived processes do their share too."""
        self.credit = int(_random() * self._step_bytes)

    def note(self, db: Database, keys: set[bytes]) -> None:
        """Fetch the current stamp, and record that these entries have been read."""
        self._set_stamp(_State.decode(db.get(self._state)))
        if keys := keys - self._noted:
            stamp, cut = self.stamp.to_bytes(4, "little"), len(self._entries)
            notes = [self._notes + key[cut:] for key in keys]
            found = db.get_many(notes)
            if stale := [(note, stamp) for note, old in zip(notes, found, strict=True) if old != stamp]:
                db.put_many(stale)
            self._noted |= keys

    def _set_stamp(self, state: _State) -> None:
        if state.stamp != self.stamp or len(self._noted) > NOTED_MAX:
            self.stamp, self._noted = state.stamp, set()

    def pay(self, db: Database) -> None:
        """Sweep for the bytes that have been written. Call it when `credit` is negative."""
        steps = -(self.credit // self._step_bytes)
        self.credit += steps * self._step_bytes
        written = steps * self._step_bytes
        if not self._evicts or (hasattr(db, "table_bytes") and db.table_bytes() + written < self._limit // 2):
            db.run(lambda txn: self._update(txn, written, Census(), reset=True))
            return
        self.sweep(db, SWEEP_RATIO * written, written)

    def sweep(self, db: Database, due: float, written: int = 0) -> None:
        """Move over about `due` bytes of entries that stay, and add `written` to the total of all writes.

        Each slice costs three transactions. A full cache evicts as much as is written, so the slice includes room for
        that, and a small remainder is not worth another one."""
        rounds, remainder_max = 0, written // 8
        while due > remainder_max and rounds < 3:  # a whole round to count, and one to evict
            start, end, pairs, cutoff, last = self._claim(db, int(min(due * (1 + 1 / SWEEP_RATIO), SLICE_BYTES_MAX)))
            census = self._sweep(db, start, end, pairs, cutoff)
            db.run(partial(self._update, written=written, census=census, last=last))
            due -= sum(census.sizes.values())
            rounds, written = rounds + last, 0

    def _claim(self, db: Any, due: int) -> tuple[bytes, bytes, list[tuple[bytes, bytes]], Cutoff, bool]:
        """Move the hand over the next slice. Return the start and end of the entries that were read (an empty end is
        unbounded), those entries, the cutoff, and whether the round has ended.

        The scan is not part of the transaction, so another process may move the hand meanwhile. The next attempts then
        count keys without reading values. Otherwise all writers would read each slice, and only one would sweep it."""
        start = _State.decode(db.get(self._state)).hand
        pairs, end = self._read(db, start, b"", due)
        if (cutoff := db.run(partial(self._move_hand, start=start, end=end))) is not None:
            return start, end, pairs, cutoff, not end
        count = max(len(pairs), 1)
        while cutoff is None:
            start = _State.decode(db.get(self._state)).hand
            keys = list(db.scan(self._entries + start, successor(self._entries), values=False, limit=count + 1))
            end = keys[count][len(self._entries) :] if len(keys) > count else b""
            cutoff = db.run(partial(self._move_hand, start=start, end=end))
        pairs, following = self._read(db, start, end, SLICE_BYTES_MAX)  # any rest is left to the next round
        return start, following or end, pairs, cutoff, not end

    def _read(self, db: Database, start: bytes, end: bytes, bytes_max: int) -> tuple[list[tuple[bytes, bytes]], bytes]:
        """Return the first entries of a range, and the key that follows them in it, which is empty if none does."""
        stop = self._entries + end if end else successor(self._entries)
        scan = db.scan(self._entries + start, stop, limit=SLICE_KEYS_MAX + 1)
        pairs, following = take_slice(scan, bytes_max, SLICE_KEYS_MAX, ENTRY_OVERHEAD)
        return pairs, following[len(self._entries) :]

    def _move_hand(self, txn: Transaction, start: bytes, end: bytes) -> Cutoff | None:
        state = _State.decode(txn.get(self._state))
        if state.hand != start:
            return None
        state.hand = end
        txn.put(self._state, state.encode())
        return state.cutoff

    def _sweep(
        self, db: Database, start: bytes, end: bytes, pairs: list[tuple[bytes, bytes]], cutoff: Cutoff
    ) -> Census:
        """Evict the old entries of a slice, and count the others."""
        cut = len(self._entries)
        scan = db.scan(self._notes + start, self._notes + end if end else successor(self._notes))
        notes = {self._entries + key[cut:]: stamp for key, stamp in scan}
        victims, sizes = select_victims(pairs, notes, cutoff, ENTRY_OVERHEAD, SEPARATE_BYTES)

        def remove(txn: Transaction) -> None:
            for (key, entry), now in zip(victims, txn.get_many([key for key, _ in victims]), strict=True):
                if now == entry:  # otherwise it has just been written again
                    txn.delete(key)
            for key in notes:  # the notes of the victims, and of entries that were deleted or have expired
                txn.delete(self._notes + key[cut:])

        if victims or notes:
            db.run(remove)
        return Census(sizes)

    def _update(
        self, txn: Transaction, written: int, census: Census, *, last: bool = False, reset: bool = False
    ) -> None:
        state = _State.decode(txn.get(self._state))
        if reset:  # the cache is far from full
            state = _State(state.written)
        state.written += written * UNITS_PER_LIMIT // self._limit
        for stamp, size in census.sizes.items():
            state.census.add(stamp, size)
        if last:
            state.cutoff, state.census = state.census.cutoff(int(KEPT_SHARE * self._limit)), Census()
        txn.put(self._state, state.encode())
        self._set_stamp(state)
