"""The safe point never passes a timestamp that a reader has pinned."""

from random import Random

from nokv.coordinator.safepoint import HOLD_MS_MAX, SafePoint

MS = 1_000_000
TS = 1 << 18  # one millisecond of a timestamp


def test_it_follows_the_newest_timestamp_while_nobody_reads():
    point = SafePoint()
    point.begin(fresh=True, now_ns=0)
    assert point.advance(5000 * TS, 0) == 5000 * TS
    assert point.advance(9000 * TS, 0) == 9000 * TS


def test_a_reader_holds_it_back_until_its_hold_ends():
    point = SafePoint()
    point.begin(fresh=True, now_ns=0)
    assert point.hold(5000 * TS, 1000, 0)
    assert point.advance(9000 * TS, 999 * MS) == 5000 * TS
    assert point.hold(5000 * TS, 1000, 999 * MS)  # renewed
    assert point.advance(9000 * TS, 1998 * MS) == 5000 * TS
    assert point.advance(9000 * TS, 1999 * MS) == 9000 * TS
    assert not point.hold(5000 * TS, 1000, 2000 * MS)  # too late: it may be gone


def test_who_names_no_time_gets_the_longest():
    point = SafePoint()
    point.begin(fresh=True, now_ns=0)
    point.hold(5 * TS, 0, 0)
    assert point.advance(9000 * TS, (HOLD_MS_MAX - 1) * MS) == 5 * TS
    assert point.advance(9000 * TS, HOLD_MS_MAX * MS) == 9000 * TS


def test_a_new_holder_names_none_before_its_predecessors_promises_have_ended():
    point = SafePoint()
    point.begin(fresh=False, now_ns=7 * MS)
    assert point.advance(9000 * TS, HOLD_MS_MAX * MS) == 0
    assert point.hold(3 * TS, 20, HOLD_MS_MAX * MS)  # A reader from before the hand-over renews here.
    assert point.advance(9000 * TS, (HOLD_MS_MAX + 7) * MS) == 3 * TS


def test_no_promise_is_broken_whatever_the_order():
    for seed in range(50):
        random, point, promised = Random(seed), SafePoint(), {}
        point.begin(fresh=True, now_ns=0)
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
    point, hour_ms = SafePoint(), 3_600_000
    point.begin(fresh=True, now_ns=0)
    point.hold_position(5000 * TS, 3600, 0)
    assert point.advance(9000 * TS, (hour_ms - 1) * MS) == 5000 * TS
    assert point.kept_for_watchers_s(9000 * TS, (hour_ms - 1) * MS) == 4

    successor = SafePoint()
    successor.begin(fresh=False, now_ns=0, longest_hold_s=point.longest_hold_s(0))
    assert successor.advance(9000 * TS, (hour_ms - 1) * MS) == 0
    for one in (point, successor):
        assert one.advance(9000 * TS, hour_ms * MS) == 9000 * TS
        assert one.kept_for_watchers_s(9000 * TS, hour_ms * MS) == 0


def test_a_position_below_the_safe_point_stops_it():
    point = SafePoint()
    point.begin(fresh=True, now_ns=0)
    point.advance(9000 * TS, 0)
    point.hold_position(5000 * TS, 60, 0)
    assert point.advance(20_000 * TS, 59_000 * MS) == 9000 * TS
