"""The stored rows that a scan reads, and the jumps by which it avoids most of them. Pure.

The compiled loop of a scan (`scan_visible`) steps from row to row, which is far cheaper than a seek. Only after many
rows without a result does it ask here for a better place to go on, as RocksDB does after `max_sequential_skip` entries.
There are two such cases: a key with many versions, and many keys without a value (dead_runs.py).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import chain

from nokv._ext.cluster.mvcc import TS_MAX, Lifetimes, decode_write, encode_key, versioned_key
from nokv.cluster.mvcc.dead_runs import DeadRuns, Death, Run
from nokv.cluster.mvcc.locks import KIND_DELETE, KIND_PUT
from nokv.cluster.mvcc.ranges import Piece
from nokv.cluster.mvcc.view import FAMILY_WRITE, Pair, RegionView
from nokv.cluster.timestamps import compose

VERSIONS_MAX = 128
"""A scan seeks past a key after this many of its rows. The seeks cost about as much as reading them."""
DEAD_ROWS_MIN = 64
"""After this many consecutive rows of keys without a value, a scan notes a run, and looks for one to jump over."""


class Sources:
    """The commit records and the promoted records of one piece of a scan, in the direction of the scan."""

    __slots__ = (
        "_dead",
        "_died_later",
        "_lifetimes",
        "_piece",
        "_reverse",
        "_ts",
        "_values",
        "_view",
        "dead_rows_min",
        "horizon_ts",
        "versions_max",
    )

    def __init__(
        self,
        view: RegionView,
        dead: DeadRuns | None,
        piece: Piece,
        ts: int,
        lifetimes: Lifetimes,
        *,
        reverse: bool,
        values: bool,
    ) -> None:
        self.versions_max = VERSIONS_MAX
        self.dead_rows_min = DEAD_ROWS_MIN
        self.horizon_ts = TS_MAX if dead is None else dead.horizon_ts
        """The scan need not report the deaths up to this timestamp."""
        self._view = view
        self._dead = dead
        self._piece = piece
        self._ts = ts
        self._lifetimes = lifetimes
        self._reverse = reverse
        self._values = values
        self._died_later: list[bytes] | None = None  # from `DeadRuns.died_after`, once the scan has needed it

    def between(self, low: bytes, high: bytes) -> tuple[Iterable[Pair], Iterable[Pair]]:
        """Return the commit records and the promoted records of [low, high). An empty `high` means no bound."""
        _, _, floor = self._piece
        promoted = () if floor else self._view.promoted.scan(low, high, reverse=self._reverse, values=self._values)
        return self._commits(low, high), promoted

    def from_deciding(self, key: bytes) -> Iterator[Pair]:
        """Return the commit records of the following keys, behind the only two of `key` that matter.

        These are its newest put or delete, and the newest one that the reader sees.
        """
        rows = sorted({*self._newest(key, TS_MAX), *self._newest(key, self._ts)}, reverse=self._reverse)
        rest = self._rest(key if self._reverse else key + b"\0")
        return chain(rows, () if rest is None else self._commits(*rest))

    def past_dead(self, key: bytes) -> tuple[Iterable[Pair], Iterable[Pair]] | None:
        """Return both sources beyond the run that contains `key`, or None if this reader has no run to jump over."""
        dead = self._dead
        run = None if dead is None else dead.run_around(key)
        if dead is None or run is None:
            return None
        # For a reader without a timestamp, only the values that have expired by its time are gone.
        ts = min(self._ts, compose(self._lifetimes.now_ms + 1) - 1)
        if self._died_later is None:
            if ts < dead.horizon_ts:
                return None
            self._died_later = dead.died_after(ts)

        # The jump ends with the run, or at the next key that has died too late for this reader.
        low, high = run
        died_later = self._died_later
        if self._reverse:
            index = bisect_left(died_later, key)
            rest = self._rest(max(low, died_later[index - 1] + b"\0") if index else low)
        else:
            index = bisect_right(died_later, key)
            rest = self._rest(min(high, died_later[index]) if index < len(died_later) else high)
        return ((), ()) if rest is None else self.between(*rest)

    def found_dead(self, first: bytes, last: bytes, deaths: list[Death]) -> None:
        """Note that no key from `first` to `last`, in the order of the scan, has a value at present."""
        if self._dead is not None:
            low, high = (last, first) if self._reverse else (first, last)
            _, _, floor = self._piece  # An older reader sees the keys under the tombstone, which are not in `deaths`.
            self._dead.add(Run(low, high + b"\0", max(self.horizon_ts, floor), deaths))

    def _rest(self, border: bytes) -> tuple[bytes, bytes] | None:
        """Return the part of the piece from `border` on, or below it in a reverse scan. Return None if it is empty."""
        low, high, _ = self._piece
        if self._reverse:
            return (low, border) if low < border else None
        return (border, high) if not high or border < high else None

    def _newest(self, key: bytes, ts: int) -> list[Pair]:
        """Return the key's newest put or delete at or below `ts`, as a list of at most one row."""
        for row in self._view.family(FAMILY_WRITE).scan(versioned_key(key, ts), versioned_key(key, 0) + b"\0"):
            _, record = row
            kind, _, _ = decode_write(record)
            if kind in (KIND_PUT, KIND_DELETE):
                return [row]
        return []

    def _commits(self, low: bytes, high: bytes) -> Iterator[Pair]:
        """Return the commit records of [low, high). Those below the floor are left out if the others are known."""
        _, _, floor = self._piece
        rewrites, scan, reverse = self._view.ranges.rewrites, self._view.family(FAMILY_WRITE).scan, self._reverse
        if not (floor and rewrites.knows(floor)):
            return scan(encode_key(low), encode_key(high) if high else None, reverse=reverse)
        keys = rewrites.between(low, high)  # Only these were written since the tombstone, so the scan jumps to each.
        return chain.from_iterable(
            scan(encode_key(key), versioned_key(key, floor) + b"\0", reverse=reverse)
            for key in (reversed(keys) if reverse else keys)
        )
