"""Remembers which ranges of a region have no value, so that scans jump over their old versions. Pure.

A queue deletes its keys from one end. Their versions stay for as long as a watcher or a snapshot holds the safe point
back, and every look at the head would read them all again. The engine's tombstone skip cache does not help, because a
version is an ordinary record there. So scans note the long *runs* of keys without a value that they have passed, and
later scans seek beyond them. The runs are kept only in memory, and may be forgotten at any time.

The *death* of a key is the timestamp from which on it has no value: that of its delete, or of its expiry. Two
invariants make a jump safe:

1. No key in a run has a value at present. The owner reports every batch of commits, and a put splits its run.
2. Each key in a run has died at or before `horizon_ts`, or is listed among the recent deaths.

A reader at or above the horizon may therefore skip a run, except for the keys that have died after its timestamp. That
list is what lets concurrent transactions jump, whose snapshots are all slightly older than the last delete.
"""

from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from operator import itemgetter

from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import keys_put

RUNS_MAX = 4096
"""Maximum number of runs. Beyond it all are forgotten, so a load into a deleted range pays for only so many splits."""
DEATHS_MAX = 4096
"""Maximum number of recent deaths. Beyond it the oldest are forgotten, and the horizon rises."""
MISSED_MAX = 4096
"""Maximum number of puts that a fork may miss. Beyond it, the runs that the fork finds are not used."""

Death = tuple[int, bytes]
"""A timestamp, and a key that has had no value since then."""


@dataclass(slots=True)
class Run:
    """The keys [low, high) have no value. Each has died at or before `horizon_ts`, or is listed in `deaths`."""

    low: bytes
    high: bytes
    horizon_ts: int
    deaths: list[Death]


class DeadRuns:
    """The runs of one view of a region. Only the thread that reads this view may use them."""

    __slots__ = ("_bounds", "_deaths", "_forks", "_found", "horizon_ts", "needs_writes")

    def __init__(self) -> None:
        self.horizon_ts = 0
        """A reader below this timestamp must not jump."""
        self.needs_writes = False
        """True if the owner must call `written`. It stays False in a region whose scans find no runs."""
        self._bounds: list[bytes] = []  # the low and the high bound of each run, in order
        self._deaths: list[Death] = []  # sorted
        self._forks: dict[DeadRuns, list[bytes]] = {}  # for each open fork, the keys that were put since it was made
        self._found: list[Run] | None = None  # only in a fork: the runs that were added to it

    def run_around(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Return the bounds [low, high) of the run that contains `key`, or None."""
        index = bisect_right(self._bounds, key)
        return (self._bounds[index - 1], self._bounds[index]) if index % 2 else None

    def died_after(self, ts: int) -> list[bytes]:
        """Return, in order, the keys that a reader at `ts` must not jump over. `ts` is at least `horizon_ts`."""
        return sorted(key for _, key in self._deaths[bisect_right(self._deaths, ts, key=itemgetter(0)) :])

    def add(self, run: Run) -> None:
        """Note a run that a scan of this view has just found, and join it with those that it touches."""
        bounds, deaths = self._bounds, self._deaths
        if self._found is not None:
            self._found.append(run)

        # 1. Add the deaths. Those of the keys in known runs have been added before.
        self.horizon_ts = max(self.horizon_ts, run.horizon_ts)
        if new := [(ts, key) for ts, key in run.deaths if bisect_right(bounds, key) % 2 == 0]:
            later = bisect_left(deaths, min(new))
            deaths[later:] = sorted(deaths[later:] + new)
            if len(deaths) > DEATHS_MAX:
                forgotten_ts, _ = deaths[-DEATHS_MAX - 1]
                self.horizon_ts = max(self.horizon_ts, forgotten_ts)
                del deaths[:-DEATHS_MAX]

        # 2. Replace the bounds within the run. Each of its own is needed only if it is outside of the known runs.
        first, last = bisect_left(bounds, run.low), bisect_right(bounds, run.high)
        bounds[first:last] = [bound for bound, index in ((run.low, first), (run.high, last)) if index % 2 == 0]
        if len(bounds) > 2 * RUNS_MAX:
            bounds.clear()
        self.needs_writes = True

    def written(self, batch: WriteBatch, write_family: int) -> None:
        """Split the runs at the keys that a batch of commits gives a value."""
        if self._forks:
            keys = keys_put(batch, write_family)
            for fork, missed in list(self._forks.items()):
                if len(missed) + len(keys) > MISSED_MAX:
                    del self._forks[fork]
                else:
                    missed += keys
        self._split_at(keys_put(batch, write_family, self._bounds))
        self.needs_writes = bool(self._bounds or self._forks)

    def _split_at(self, keys: list[bytes]) -> None:
        bounds = self._bounds
        for key in keys:
            index = bisect_right(bounds, key)
            if index % 2:
                bounds[index:index] = key, key + b"\0"
                if len(bounds) > 2 * RUNS_MAX:
                    bounds.clear()
                    return

    # -- scans of a snapshot ------------------------------------------------------------------------------------------
    def fork(self) -> DeadRuns:
        """Return the runs of a snapshot that is taken now. The caller passes them to `join` when its scan has ended."""
        fork = DeadRuns()
        fork.horizon_ts = self.horizon_ts
        fork._bounds = self._bounds.copy()
        fork._deaths = self._deaths.copy()
        fork._found = []
        self._forks[fork] = []
        self.needs_writes = True
        return fork

    def join(self, fork: DeadRuns) -> None:
        """Take over the runs that were found in a snapshot, without the keys that have been put since."""
        missed = self._forks.pop(fork, None)
        if missed is not None and fork._found:
            for run in fork._found:
                self.add(run)
            self._split_at(missed)
