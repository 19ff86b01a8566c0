"""Records which client holds which timestamp, so that an operator can see who holds the safe point back. Pure.

A *hold* makes the cluster keep the versions that are visible at a timestamp, for a limited time. The *safe point* is
the timestamp below which old versions may be removed. The holds themselves are in safepoint.py, and no decision depends
on these records. As there, holds of nearby timestamps share a *bucket*, and count as the oldest of them.
"""

from dataclasses import dataclass, replace
from enum import StrEnum

from nokv.cluster.coordinator.safepoint import BUCKET_BITS, HOLD_MS_MAX, READ_HOLD_MS_MAX, WATCH_BUCKETS
from nokv.cluster.timestamps import compose

RECORDS_MAX = 8192
"""Maximum number of records of each kind. Further holds are not recorded until some have ended."""
RENEWED_NS = 12_000_000_000
"""A client renews a hold that it still needs at least twice in this time."""
SWEEP_NS = 5_000_000_000
"""The records of ended holds are removed this often."""


class HoldKind(StrEnum):
    READ = "read"  # a scan or a transaction in its first seconds
    SNAPSHOT = "snapshot"  # also a scan or a transaction that has renewed its hold
    TIMESTAMP = "timestamp"  # taken by a program, which may read at it later
    WATCHER = "watcher"


@dataclass(slots=True)
class Held:
    """The oldest of some timestamps that a client holds, when it last asked for one, and when the last hold ends."""

    kind: HoldKind
    client: str
    timestamp: int
    asked_ns: int
    until_ns: int

    def is_renewed(self, now_ns: int) -> bool:
        """Return True if the client has asked for the hold so recently that it probably still needs it."""
        return now_ns - self.asked_ns < RENEWED_NS

    def include(self, other: Held) -> None:
        """Widen this record so that it also stands for `other`."""
        self.timestamp = min(self.timestamp, other.timestamp)
        self.asked_ns = max(self.asked_ns, other.asked_ns)
        self.until_ns = max(self.until_ns, other.until_ns)


class HoldRecords:
    """The holds of one tenure of the lease, by kind, and then by (client, bucket)."""

    def __init__(self) -> None:
        self._records: dict[HoldKind, dict[tuple[str, int], Held]] = {kind: {} for kind in HoldKind}
        self._sweep_at_ns = 0

    def hold(self, client: str, timestamp: int, for_ms: int, now_ns: int, *, renewal: bool) -> None:
        """Record a call of `SafePoint.hold`. Its duration tells the kind; a `for_ms` of 0 asks for the longest."""
        if renewal or for_ms > READ_HOLD_MS_MAX:
            kind = HoldKind.SNAPSHOT
        else:
            kind = HoldKind.READ if for_ms else HoldKind.TIMESTAMP
        until_ns = now_ns + min(for_ms or HOLD_MS_MAX, HOLD_MS_MAX) * 1_000_000
        self._add(Held(kind, client, timestamp, now_ns, until_ns), timestamp >> BUCKET_BITS)

    def hold_position(self, client: str, timestamp: int, for_s: int, now_ns: int) -> None:
        """Record that the position of a watcher is held for `for_s` seconds."""
        held = Held(HoldKind.WATCHER, client, timestamp, now_ns, now_ns + for_s * 1_000_000_000)
        bucket_width = compose(for_s * 1000) // WATCH_BUCKETS  # in timestamps
        self._add(held, timestamp // bucket_width)

    def release(self, client: str, *, watchers: bool) -> None:
        """Record a call of `SafePoint.release`."""
        for kind in [HoldKind.WATCHER] if watchers else [HoldKind.SNAPSHOT, HoldKind.TIMESTAMP]:
            self._records[kind] = {key: held for key, held in self._records[kind].items() if held.client != client}

    def oldest(self, now_ns: int) -> list[Held]:
        """Return the oldest hold of each client and kind, the oldest first.

        A client's open snapshots are listed apart from those that it has closed, whose holds only have to run out.
        """
        self._sweep(now_ns)
        found: dict[tuple[str, HoldKind, bool], Held] = {}
        for kind, records in self._records.items():
            for held in records.values():
                is_open_snapshot = kind is HoldKind.SNAPSHOT and held.is_renewed(now_ns)
                group = (held.client, kind, is_open_snapshot)
                if group in found:
                    found[group].include(held)
                else:
                    found[group] = replace(held)  # a copy, because `include` changes it
        return sorted(found.values(), key=lambda held: (held.timestamp, -held.until_ns))

    def _add(self, held: Held, bucket: int) -> None:
        if held.asked_ns >= self._sweep_at_ns:
            self._sweep(held.asked_ns)
        records = self._records[held.kind]
        if (known := records.get((held.client, bucket))) is not None:
            known.include(held)
        elif len(records) < RECORDS_MAX:
            records[held.client, bucket] = held

    def _sweep(self, now_ns: int) -> None:
        self._sweep_at_ns = now_ns + SWEEP_NS
        for records in self._records.values():
            for ended in [key for key, held in records.items() if held.until_ns <= now_ns]:
                del records[ended]
