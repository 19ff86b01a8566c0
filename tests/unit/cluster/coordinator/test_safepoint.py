"""The safe point never passes a timestamp that a reader has pinned."""

from random import Random

from nokv.cluster.coordinator import positions
from nokv.cluster.coordinator.positions import BOUND_BYTES_MAX, RANGES_MAX
from nokv.cluster.coordinator.safepoint import HOLD_MS_MAX, LAG_RETENTIONS_MAX, SafePoint
from nokv.cluster.metaroot.events import HoldTimes
from nokv.cluster.metaroot.legacy import decode_holds
from nokv.cluster.raftstore.meta.range_safe_points import highest_in, lowest_in

ALL_KEYS = [(b"", b"")]
MS = 1_000_000
TS = 1 << 18  # one millisecond of a timestamp


def test_it_follows_the_newest_timestamp_while_nobody_reads():
    point = SafePoint()
    point.begin(HoldTimes(), 0)
    assert point.advance(5000 * TS, 0) == 5000 * TS
    assert point.advance(9000 * TS, 0) == 9000 * TS


def test_a_reader_holds_it_back_until_its_hold_ends():
    point = SafePoint()
    point.begin(HoldTimes(), 0)
    assert point.hold(5000 * TS, 1000, 0)
    assert point.advance(9000 * TS, 999 * MS) == 5000 * TS
    assert point.hold(5000 * TS, 1000, 999 * MS)  # renewed
    assert point.advance(9000 * TS, 1998 * MS) == 5000 * TS
    assert point.advance(9000 * TS, 1999 * MS) == 9000 * TS
    assert not point.hold(5000 * TS, 1000, 2000 * MS)  # too late: it may be gone


def test_who_names_no_time_gets_the_longest():
    point = SafePoint()
    point.begin(HoldTimes(), 0)
    point.hold(5 * TS, 0, 0)
    assert point.advance(9000 * TS, (HOLD_MS_MAX - 1) * MS) == 5 * TS
    assert point.advance(9000 * TS, HOLD_MS_MAX * MS) == 9000 * TS


def test_a_new_holder_names_none_before_its_predecessors_promises_have_ended():
    point = SafePoint()
    point.begin(decode_holds(0), 7 * MS)
    assert point.advance(9000 * TS, HOLD_MS_MAX * MS) == 0
    assert point.hold(3 * TS, 20, HOLD_MS_MAX * MS)  # A reader from before the hand-over renews here.
    assert point.advance(9000 * TS, (HOLD_MS_MAX + 7) * MS) == 3 * TS


def test_no_promise_is_broken_whatever_the_order():
    for seed in range(50):
        random, point, promised = Random(seed), SafePoint(), {}
        point.begin(HoldTimes(), 0)
        now = newest = named = 0
        for _ in range(300):
            now += random.randrange(200) * MS
            newest += random.randrange(1, 500) * TS
            if random.random() < 0.5:
                timestamp = random.choice([newest, *promised])
                for_ms = random.randrange(1, 5000)
                if point.hold(timestamp, for_ms, now):
                    promised[timestamp] = max(promised.get(timestamp, 0), now + for_ms * MS)
                else:
                    assert timestamp < named, seed
            found = point.advance(newest, now)
            assert named <= found <= newest, seed
            named = found
            promised = {timestamp: until for timestamp, until in promised.items() if until > now}
            assert all(found <= timestamp for timestamp in promised), seed


def test_the_position_of_a_watcher_is_held_for_the_retention_and_across_a_hand_over():
    point, hour_ms = SafePoint(3600), 3_600_000
    point.begin(HoldTimes(), 0)
    point.hold_position(5000 * TS, ALL_KEYS, 3600, 5000 * TS, 0)
    assert point.advance(9000 * TS, (hour_ms - 1) * MS) == 5000 * TS
    assert point.kept_for_watchers_s(9000 * TS, (hour_ms - 1) * MS) == 4

    successor = SafePoint(3600)
    successor.begin(point.hold_times(0), 0)
    assert successor.advance(9000 * TS, (hour_ms - 1) * MS) == 0
    for one in (point, successor):
        assert one.advance(9000 * TS, hour_ms * MS) == 9000 * TS
        assert one.kept_for_watchers_s(9000 * TS, hour_ms * MS) == 0


def test_a_position_below_the_safe_point_stops_it():
    point = SafePoint()
    point.begin(HoldTimes(), 0)
    point.advance(9000 * TS, 0)
    point.hold_position(5000 * TS, ALL_KEYS, 60, 9000 * TS, 0)
    assert point.advance(20_000 * TS, 59_000 * MS) == 9000 * TS


def test_many_watchers_keep_their_own_keys_in_few_ranges_and_spare_other_prefixes():
    random, point, held = Random(1), SafePoint(), []
    for _ in range(3 * RANGES_MAX):
        key = random.choice([b"answer:", b"result:", b"x" * 200]) + random.randbytes(8)
        held.append((key, key + b"\0", random.randrange(1, 5000) * TS))
        point.hold_position(held[-1][2], [held[-1][:2]], 60, 5000 * TS, 0)
    assert point.advance(9000 * TS, 0) == min(position for _, _, position in held)
    assert len(point.range_safe_points.kept) <= RANGES_MAX
    assert all(len(one.low + one.high) <= 2 * BOUND_BYTES_MAX for one in point.range_safe_points.kept)
    assert all(highest_in(low, high, point.range_safe_points) <= position for low, high, position in held)
    assert lowest_in(b"job:", b"job;", point.range_safe_points) == 9000 * TS
    assert not point.hold(8000 * TS, 1000, 0)  # The unwatched keys may have lost these versions.


def test_a_slow_watcher_keeps_a_limited_history():
    point = SafePoint(60)
    for second in range(1, 600):
        newest, now_ns = second * 1000 * TS, second * 1000 * MS
        point.hold_position(TS, ALL_KEYS, 60, newest, now_ns)
        safe = point.advance(newest, now_ns)
        assert safe == TS or second > LAG_RETENTIONS_MAX * 60
        assert newest - safe <= (LAG_RETENTIONS_MAX + 1) * 60_000 * TS


def test_a_successor_with_a_lower_retention_waits_only_for_the_readers():
    point, successor = SafePoint(86_400), SafePoint(5)
    point.hold(TS, 75_000, 0)
    point.hold_position(TS, ALL_KEYS, 86_400, TS, 0)
    successor.begin(point.hold_times(0), 0)
    assert successor.advance(9000 * TS, 74_000 * MS) == 0
    assert successor.kept_for_watchers_s(9000 * TS, 74_000 * MS) == 74
    assert successor.advance(9000 * TS, 90_000 * MS) == 9000 * TS
    successor.begin(decode_holds(86_400), 0)  # as release 0.5.0 has stored it
    assert successor.unknown_for_ns(0) == HOLD_MS_MAX * MS


def test_the_hold_times_in_a_fence_from_before_cluster_v4_are_read():
    assert [decode_holds(stored) for stored in (0, 75, 1_007)] == [(600, 0), (75, 0), (90, 1_005)]


def test_the_announced_duration_covers_every_hold_for_any_successor():
    for seed in range(30):
        random, point = Random(seed), SafePoint()
        now_ns = readers_ns = watchers_ns = 0
        for _ in range(100):
            now_ns += random.randrange(100_000) * MS
            if random.random() < 0.8:
                point.hold(TS, for_ms := random.choice([15_000, 75_000, random.randrange(1, HOLD_MS_MAX)]), now_ns)
                readers_ns = max(readers_ns, now_ns + for_ms * MS)
            else:
                point.hold_position(TS, ALL_KEYS, for_s := random.choice([75, 300, 900]), TS, now_ns)
                watchers_ns = max(watchers_ns, now_ns + for_s * 1000 * MS)
            for retention_s, until_ns in ((1, readers_ns), (900, watchers_ns)):
                successor = SafePoint(retention_s)
                successor.begin(point.hold_times(now_ns), now_ns)
                assert now_ns + successor.unknown_for_ns(now_ns) >= until_ns, seed


def test_a_release_ends_only_the_present_holds_of_one_client():
    point = SafePoint()
    point.hold(5000 * TS, 75_000, 0, "report")
    point.hold(5001 * TS, 20_000, 0, "web")  # in the same bucket
    point.release("report", 9000 * TS, watchers=False)
    assert not point.hold(5000 * TS, 75_000, 0, "report")
    assert point.advance(9000 * TS, 0) == 5001 * TS
    assert point.hold(9001 * TS, 75_000, 0, "report")
    assert point.advance(30_000 * TS, 20_000 * MS) == 9001 * TS


def test_the_watchers_of_a_client_are_released_apart_from_its_snapshots():
    point = SafePoint()
    point.hold_position(5000 * TS, ALL_KEYS, 900, 9000 * TS, 0, "slow")
    point.hold_position(5001 * TS, [(b"a", b"b")], 900, 9000 * TS, 0, "other")
    point.release("slow", 9000 * TS, watchers=False)
    assert point.advance(9000 * TS, 0) == 5000 * TS
    point.release("slow", 9000 * TS, watchers=True)
    point.hold_position(5000 * TS, ALL_KEYS, 900, 9000 * TS, 0, "slow")
    assert point.advance(9000 * TS, 0) == 5001 * TS
    assert lowest_in(b"b", b"", point.range_safe_points) == 9000 * TS


def test_a_released_hold_among_very_many_runs_out(monkeypatch):
    monkeypatch.setattr(positions, "OWNED_MAX", 0)
    point = SafePoint()
    for client in ("report", "web"):
        point.hold(5000 * TS, 75_000, 0, client)
    point.release("report", 9000 * TS, watchers=False)
    assert not point.hold(5000 * TS, 75_000, 74_000 * MS, "report")
    assert [point.advance(9000 * TS, at_ms * MS) for at_ms in (74_000, 75_000)] == [5000 * TS, 9000 * TS]
