"""Decides what a call of `run` does after a conflict: try again, try with priority, or stop. It reads no clock.

Optimistic transactions guarantee that some transaction commits, but not that a given one does: a long one loses to
every small write. So a call that keeps losing *claims* the keys that its attempts have used, before it takes its next
snapshot. Writes of claimed keys wait until the call has ended. This is TiKV's pessimistic retry, with three
differences:

- A claim only advises. The commit is checked as always, so a claim that is lost, ignored or late costs an attempt and
  no correctness. It therefore needs neither a log nor replication, and may simply expire.
- Each claim has a *rank*, which is the time at which its call first asked for priority. Everything that the call writes
  has that rank, and waits only for claims of a lower one. Waits thus cannot form a cycle, as in wound-wait
  (Rosenkrantz, Stearns and Lewis, 1978).
- The keys are those of earlier attempts. If an attempt with priority uses other keys and loses, the claim grows to the
  prefixes of those keys, and the next time to their whole families.

fair_queue.py says who waits for whom. engine/claims.py keeps the queue of a directory, and
cluster/raftstore/kv/claims.py that of a store.
"""

import math
from collections.abc import Callable

from nokv.api.ranges import contains, merged, widened
from nokv.api.types import Range
from nokv.errors import AmbiguousTimestamp, Conflict, NoKVError, UsageError

FREE_ATTEMPTS = 3
"""After this many losses a call gets priority if they have wasted WASTED_S, or if half of its attempts are gone.

Each counts with the shortest time that the function has taken. Time in a queue or in a commit says nothing about the
function, and would give priority to every call that has waited for the priority of another. With that time, the losses
must have taken SLOW_S."""
WASTED_S, SLOW_S = 0.1, 2.0
QUICK_ATTEMPTS, QUICK_S = 7, 0.001
"""Quicker attempts cost less than a claim, so they go on until this many have been lost, and have taken this long."""
REMOTE_QUICK_ATTEMPTS = 14
"""The same for a cluster, where a claim costs several requests, and more for every write that it holds up."""
SHORT_S, GIVE_WAY_S, GIVE_WAY_PAUSE_S_MAX = 0.1, 10.0, 1.0
"""A call whose function takes less than SHORT_S *gives way* when it loses behind a claim of its keys: it pauses for
longer, and asks for no priority until it has lost FREE_ATTEMPTS more without meeting one. It gives way no more after
GIVE_WAY_S, when its losses have taken SLOW_S, or when half of its attempts are gone.

Claims that follow each other without a gap defeat every attempt that has none. If all losers queued, all later calls
would therefore need priority too, for as long as the load lasts."""
LONG_S = 10.0
"""An attempt that takes this long is lost only once without priority."""
HOLD_S, HOLD_S_MAX = 2.0, 3600.0
"""A claim lasts for twice the longest earlier attempt plus HOLD_S, but at most HOLD_S_MAX."""
LAPSES_MAX = 3
"""A call gives up when this many of its attempts have outlasted their claims and lost."""
WARN_S = 20.0
"""A call that has been losing for this long logs a warning."""
GIVE_UP_LOSSES, GIVE_UP_S = 10, 60.0
"""A call gives up when it has lost this often, and for this long."""
PAUSE_S, PAUSE_S_MAX = 0.002, 0.1
"""The pause after the second loss, and the longest one. Each is three times the one before."""
REFUSED_S, REFUSED_S_MAX = 0.1, 1.0
"""The first and the longest pause while a region keeps refusing new snapshots, which it may do for a few seconds."""
SHOWN_KEY_BYTES = 64


def check_attempts(attempts_max: int) -> None:
    if attempts_max < 1:
        raise UsageError(f"attempts_max={attempts_max} allows no attempt")


class Losses:
    """The lost attempts of one call of `run`. All ranges are of stored keys, and all times of one monotonic clock.

    `family_of(key)` returns the range of a key's family. An `attempts_max` of None means that it never gives up.
    `count` attempts have been lost already."""

    def __init__(
        self,
        attempts_max: int | None,
        began_s: float,
        family_of: Callable[[bytes], Range],
        *,
        count: int = 0,
        has_priority: bool = True,
        quick_attempts: int = QUICK_ATTEMPTS,
    ) -> None:
        self.count = count
        self.wants_priority = False
        self.gives_way = False
        self.claim: list[Range] = []
        """The keys that the next attempt claims if it `wants_priority`."""
        self._attempts_max = attempts_max
        self._began_s = began_s
        self._has_priority = has_priority  # False if the database gives none
        self._family_of = family_of
        self._used: list[Range] = []  # the ranges that the attempts without priority have used
        self._longest_s = 0.0
        self._quick_attempts = quick_attempts
        self._wasted_s = 0.0  # the time of all attempts, without the pauses between them
        self._function_s = math.inf  # the shortest time of a function that has run to its end
        self._misses = 0  # the lost attempts with priority that have used keys beyond their claim
        self._gives_way_until = 0  # a number of losses
        self._lapses = 0
        self._refusals = 0  # the latest attempts in a row whose snapshot a region has refused
        self._has_warned = False

    @property
    def hold_s(self) -> float:
        """The time for which the next attempt may hold other writers up."""
        return min(HOLD_S + 2 * self._longest_s, HOLD_S_MAX)

    @property
    def pause_s(self) -> float:
        """The longest pause before an attempt without priority, for a call that cannot take turns with its rivals.

        Calls of several processes that all tried again at once would lose so quickly that each would need priority."""
        pause_s_max = GIVE_WAY_PAUSE_S_MAX if self.gives_way else PAUSE_S_MAX
        return 0.0 if self.count < 2 else min(PAUSE_S * 3.0 ** min(self.count - 2, 10), pause_s_max)

    @property
    def refused_s(self) -> float:
        """The time to wait for a region that refuses snapshots. Neither priority nor a quick attempt would help."""
        if self._refusals < 2:
            return 0.0
        return min(REFUSED_S * 2.0 ** min(self._refusals - 2, 10), REFUSED_S_MAX)

    def add(
        self,
        error: Conflict,
        used: list[Range],
        attempt_s: float,
        now_s: float,
        function_s: float | None = None,
        *,
        is_behind_claim: bool = False,
    ) -> None:
        """Count an attempt that has `used` these keys, and plan the next one. Raise `error` if there is none.

        `function_s` is the part of the attempt before its commit, or infinite if the function was cut short. The
        attempt `is_behind_claim` if a call with which this one cannot take turns has claimed one of its keys."""
        self.count += 1
        age_s = now_s - self._began_s
        self._lapses += self.wants_priority and attempt_s > self.hold_s
        self._longest_s = max(self._longest_s, attempt_s)
        self._wasted_s += attempt_s
        self._function_s = min(self._function_s, attempt_s if function_s is None else function_s)
        self._refusals = self._refusals + 1 if isinstance(error, AmbiguousTimestamp) else 0
        if self._is_hopeless(age_s):
            error.args = (f"{error}; run gave up, having {self._summary(error, age_s)}", *error.args[1:])
            replace_hint(error, self._hint())
            raise error
        if age_s >= WARN_S and not self._has_warned:
            import logging

            self._has_warned = True
            logging.getLogger("nokv.run").warning("run has %s, and tries again", self._summary(error, age_s))

        if self.wants_priority:
            self._extend_claim(used)
        elif self._has_priority:
            self._used += used
            if is_behind_claim:
                self._gives_way_until = self.count + FREE_ATTEMPTS
            self.gives_way = self.count < self._gives_way_until and self._can_give_way(age_s)
            if self._is_due() and not self.gives_way:
                self.wants_priority = True
                self.claim, self._used = merged(self._used), []

    @property
    def _has_few_attempts_left(self) -> bool:
        return self._attempts_max is not None and 2 * self.count >= self._attempts_max

    def _is_due(self) -> bool:
        """Return True if the call has lost enough to ask for priority."""
        if self.count < FREE_ATTEMPTS:
            return self._longest_s >= LONG_S
        if self._has_few_attempts_left:
            return True
        if self._wasted_s >= (SLOW_S if self.count < self._quick_attempts else QUICK_S):
            return True
        return WASTED_S <= self.count * self._function_s < math.inf

    def _can_give_way(self, age_s: float) -> bool:
        """Return True if further attempts cost the call less than its claim would cost the others."""
        is_cheap = self._function_s < SHORT_S and self._wasted_s < SLOW_S
        return is_cheap and age_s < GIVE_WAY_S and not self._has_few_attempts_left

    def _is_hopeless(self, age_s: float) -> bool:
        if self._attempts_max is None:
            return False
        has_lost_for_long = self.count >= GIVE_UP_LOSSES and age_s >= GIVE_UP_S
        return self.count + 1 > self._attempts_max or has_lost_for_long or self._lapses >= LAPSES_MAX

    def _extend_claim(self, used: list[Range]) -> None:
        """Add the keys that the claim has lacked, and those near them, which the next attempt may use instead."""
        missed = [keys for keys in used if not contains(self.claim, keys)]
        self._misses += bool(missed)
        near: set[Range] = set()
        for key, _ in missed:
            first, end = self._family_of(key)
            if self._misses == 1:
                prefix, prefix_end = widened(self.claim, key)
                first, end = max(first, prefix), min(filter(None, (end, prefix_end)), default=None)
            near.add((first, end))
        self.claim = merged([*self.claim, *missed, *near])

    def _summary(self, error: Conflict, age_s: float) -> str:
        times = "once" if self.count == 1 else f"{self.count:,} times"
        place = f"at the key {_shown(error.first)}"
        if error.end not in (error.first, error.first + b"\0"):
            place = f"in the keys from {_shown(error.first)} to {'the end' if error.end is None else _shown(error.end)}"
        return f"lost {times} in {age_s:.1f} s, last {place}"

    def _hint(self) -> str:
        if self._lapses >= LAPSES_MAX:
            return "its function took much longer with priority: it must not wait for a write of a key that it reads"
        return "let the function read less or take less time, or allow more attempts"


def _shown(key: bytes) -> str:
    return repr(key[:SHOWN_KEY_BYTES])


def replace_hint(error: NoKVError, hint: str) -> None:
    """Give an error another hint, also in its traceback."""
    error.__notes__ = [note for note in getattr(error, "__notes__", ()) if note != f"hint: {error.hint}"]
    error.hint = hint
    error.add_note(f"hint: {hint}")
