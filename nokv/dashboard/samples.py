"""Computes the samples for the charts, one per second, from the stores' counters. Pure."""

from collections import Counter, deque
from collections.abc import Mapping
from typing import Any

from nokv.dashboard.responses import Json

SAMPLE_MS = 1_000
SAMPLES_MAX = 3_600
RATES = ("reads", "writes", "compacted_bytes")  # the counters whose growth per second is charted


class Sampler:
    """The recent samples. A value that no store reported is None, so that the page draws a gap instead of zero."""

    def __init__(self) -> None:
        self.samples: deque[Json] = deque(maxlen=SAMPLES_MAX)
        self._before: dict[int, tuple[int, Any]] = {}  # store -> (when it answered, its counters)

    def add(self, now: dict[int, tuple[int, Any]], latest: Mapping[int, Any], now_ms: int) -> None:
        """Add a sample. `now` is like `_before`, and `latest` also has the last counters of the silent stores."""
        number = self.samples[-1]["id"] + 1 if self.samples else 1
        sample: Json = {"id": number, "time_ms": now_ms, **dict.fromkeys(RATES)}

        # The rates and the latencies are the growth of each store's counters since the previous sample.
        latencies: Counter[int] = Counter()
        for store_id in now.keys() & self._before.keys():
            then_ms, old = self._before[store_id]
            at_ms, new = now[store_id]
            grown = {name: getattr(new, name) - getattr(old, name) for name in RATES}
            if at_ms <= then_ms or min(grown.values()) < 0:  # the clock was set back, or the store has restarted
                continue
            for name, count in grown.items():
                sample[name] = (sample[name] or 0) + round(1000 * count / (at_ms - then_ms))
            latencies += Counter(dict(new.latencies_us)) - Counter(dict(old.latencies_us))
        sample["p50_us"], sample["p99_us"] = percentile(latencies, 0.5), percentile(latencies, 0.99)

        # A silent store still has its data, so its last answer counts towards the total.
        sample["disk_bytes"] = sum(counters.disk_bytes for counters in latest.values()) if now else None

        # Memory and free space are those of the store that is worst off. A size of 0 has not been measured.
        current = [counters for _, counters in now.values()]
        sample["memory_bytes"] = max((counters.memory_bytes for counters in current), default=0) or None
        free_bytes = [counters.disk_free_bytes for counters in current if counters.disk_size_bytes]
        sample["disk_free_bytes"] = min(free_bytes, default=None)
        self._before = now
        self.samples.append(sample)


def percentile(buckets: Mapping[int, int], share: float) -> int | None:
    """Return the upper bound of the histogram bucket that contains the quantile `share`, or None if it is empty.

    `buckets` maps each upper bound to its count."""
    missing = share * sum(buckets.values())
    for bound in sorted(buckets):
        missing -= buckets[bound]
        if missing <= 0:
            return bound
    return None
