"""The records of who holds a timestamp agree with the safe point, and are bounded."""

from random import Random

from nokv.client.hold import HOLD_MS, SNAPSHOT_HOLD_MS
from nokv.cluster.coordinator import hold_records
from nokv.cluster.coordinator.hold_records import HoldRecords
from nokv.cluster.coordinator.safepoint import BUCKET_BITS, SafePoint
from nokv.cluster.timestamps import compose

SECOND_NS = 1_000_000_000


def test_the_first_holder_is_the_one_at_the_safe_point():
    rng, point, known = Random(1), SafePoint(), HoldRecords()
    for time_ms in range(300, 200_000, 300):
        timestamp, now_ns, for_ms = compose(time_ms), time_ms * 1_000_000, rng.choice([1, 1, HOLD_MS, 40_000])
        point.hold(timestamp, for_ms, now_ns)
        known.hold(rng.choice("abc"), timestamp, for_ms, now_ns, renewal=False)
        assert known.oldest(now_ns)[0].timestamp >> BUCKET_BITS == point.advance(timestamp, now_ns) >> BUCKET_BITS


def test_an_open_snapshot_is_listed_apart_from_closed_ones():
    known, now_ns = HoldRecords(), 30 * SECOND_NS
    known.hold("c", compose(1000), SNAPSHOT_HOLD_MS, SECOND_NS, renewal=False)
    known.hold("c", compose(5000), SNAPSHOT_HOLD_MS, now_ns, renewal=True)
    known.hold_position("w", compose(9000), 900, now_ns)
    found = [(one.client, one.kind, one.is_renewed(now_ns)) for one in known.oldest(now_ns)]
    assert found == [("c", "snapshot", False), ("c", "snapshot", True), ("w", "watcher", True)]
    assert [one.client for one in known.oldest(200 * SECOND_NS)] == ["w"]


def test_a_flood_of_readers_does_not_hide_a_snapshot(monkeypatch):
    monkeypatch.setattr(hold_records, "RECORDS_MAX", 3)
    known = HoldRecords()
    for number in range(10):
        known.hold(f"reader-{number}", 1, HOLD_MS, 0, renewal=False)
    known.hold("report", 2, SNAPSHOT_HOLD_MS, 0, renewal=False)
    assert [one.kind for one in known.oldest(0)] == ["read", "read", "read", "snapshot"]
