"""Divides the work of a large transaction into waves, each of which has the whole timeout.

No time limit suits every size, so a large commit may take as long as it keeps advancing. A *wave* is the part of its
keys whose requests are under way together. It also bounds what waits at a store in front of the commit's heartbeats,
and in front of the requests of other clients.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import count, repeat

from nokv.client.arguments import Write
from nokv.client.routing.deadlines import Deadlines

STEP_KEYS_MAX = 1024
"""Maximum number of keys in one step of a wave. A store carries out a step without a pause, in 10 to 50 ms."""
WAVE_KEYS_MAX = 16_384
WAVE_BYTES_MAX = 16 << 20
"""A wave ends with the key or value that reaches this size."""


def waves_of(items: Sequence[Write], weights: Iterable[int] = ()) -> list[range]:
    """Divide the positions of `items` into waves. An item counts as one key, or as many as `weights` says."""
    waves = []
    first = keys = size = 0
    for end, (key, value), weight in zip(count(1), items, weights or repeat(1)):
        keys += weight
        size += len(key) + len(value or b"")
        if keys >= WAVE_KEYS_MAX or size >= WAVE_BYTES_MAX or end == len(items):
            waves.append(range(first, end))
            first, keys, size = end, 0, 0
    return waves


class TimeLimit:
    """The deadline of some work. It is renewed only by work that has several waves, or a scan with several pages."""

    def __init__(self, deadlines: Deadlines, deadline: float) -> None:
        self.deadline = deadline
        self._timeout_s = deadline - deadlines.now()
        self._deadlines = deadlines

    def renew(self) -> None:
        """Grant the whole timeout again, because the work has advanced."""
        self.deadline = self._deadlines.now() + self._timeout_s

    def each[Wave](self, waves: Sequence[Wave]) -> Iterator[Wave]:
        """Yield the waves. If there are several, each gets the whole timeout, and so does the work after the last."""
        for wave in waves:
            if len(waves) > 1:
                self.renew()
            yield wave
        if len(waves) > 1:
            self.renew()
