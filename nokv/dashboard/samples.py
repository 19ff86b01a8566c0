"""Computes the samples for the charts, one per second, from the stores' counters. Pure."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from typing import Any

from nokv.dashboard.responses import Json, Process

__all__ = ["Sampler", "percentile"]

SAMPLE_MS = 1_000
SAMPLES_MAX = 3_600
RATES = ("reads", "writes", "compacted_bytes")  # the counters whose growth per second is charted


class Sampler:
    """The recent samples. A value that no store reported is None, so that the page draws a gap instead of zero."""

    def __init__(self) -> None:
        self.samples: deque[Json] = deque(maxlen=SAMPLES_MAX)
        self._before: dict[int, tuple[int, Any]] = {}  # store -> (when it answered, its counters)

    def update(self, stores: list[Process], now_ms: int) -> None:
        """Add a sample, unless this second has one already."""
        # The stand-in for the first sample's predecessor gives it the id 1, and lies in another second.
        last = self.samples[-1] if self.samples else {"id": 0, "time_ms": -SAMPLE_MS}
        if now_ms // SAMPLE_MS == last["time_ms"] // SAMPLE_MS:
            return

        # A store's `figures` are its counters. `now` has those of the stores that still answer, as `_before` does.
        reporting = [store for store in stores if store.answer is not None and store.answer.HasField("figures")]
        now = {store.id: (store.answered_ms, store.answer.figures) for store in reporting if store.state == "up"}
        sample: Json = {"id": last["id"] + 1, "time_ms": now_ms, **dict.fromkeys(RATES)}

        # The rates and the latencies are the growth of each store's counters since the previous sample.
        latencies: Counter[int] = Counter()
        for store_id in now.keys() & self._before.keys():
            then_ms, old = self._before[store_id]
            at_ms, new = now[store_id]
            grown = {name: getattr(new, name) - getattr(old, name) for name in RATES}
            if at_ms <= then_ms or min(grown.values()) < 0:  # no new response, or the store has restarted
                continue
            for name, count in grown.items():
                sample[name] = (sample[name] or 0) + round(1000 * count / (at_ms - then_ms))
            latencies += Counter(dict(new.latencies_us)) - Counter(dict(old.latencies_us))
        sample["p50_us"], sample["p99_us"] = percentile(latencies, 0.5), percentile(latencies, 0.99)

        # A silent store still has its data, so its last answer counts towards the total.
        sample["disk_bytes"] = sum(store.answer.figures.disk_bytes for store in reporting) if now else None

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
