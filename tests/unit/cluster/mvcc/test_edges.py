"""The records of locks and ranges, and the answers of steps at the exact boundaries of their timestamps and limits."""

from dataclasses import replace

import pytest

from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv._ext.cluster.mvcc import SHORT_VALUE_MAX, TS_MAX, encode_write, versioned_key
from nokv.cluster.keyspace import AREA_END, FIRST_PROMOTED_ID, family_prefix
from nokv.cluster.mvcc import locks, requests, steps
from nokv.cluster.mvcc.counting import present_token, present_version
from nokv.cluster.mvcc.locks import KIND_DELETE, KIND_PUT, Lock, decode_lock, encode_lock
from nokv.cluster.mvcc.range_steps import checked_ranges
from nokv.cluster.mvcc.ranges import RangeDeletes, RangeKind, RangeRecord, decode_range, encode_range
from nokv.cluster.mvcc.requests import (
    TIMESTAMP_LIMIT,
    StepGroup,
    StepKind,
    check_step,
    decode_step,
    digest_of,
    encode_step,
)
from nokv.cluster.mvcc.steps import Outcome, scan_locks
from nokv.cluster.mvcc.view import RegionView
from nokv.errors import Corruption, KeyNotInRegion, NotFound, UsageError
from tests.support.steps import decoded_step, packed_step
from tests.unit.cluster.mvcc.region import KEY, LONG, OTHER, SECOND, START, Region
from tests.unit.cluster.mvcc.region import write as apply

PREWRITE, AT_ONCE, COMMIT = StepKind.PREWRITE, StepKind.COMMIT_AT_ONCE, StepKind.COMMIT
STATUS, CHECK_KEYS, IF_VERSION = StepKind.CHECK_STATUS, StepKind.CHECK_KEYS, StepKind.PUT_IF_VERSION


def patched(record, at, byte):
    return record[:at] + bytes([byte]) + record[at + 1 :]


def told(answer):
    return answer.outcome, answer.ts


# -- records ----------------------------------------------------------------------------------------------------------
LOCK = Lock(1, b"p", 2, 3, KIND_PUT, b"v")
HEAD = bytes.fromhex("0000000000000001 00 00000002 0000000000000003 00000001")


def test_lock_records_have_the_documented_layout():
    expiring = replace(LOCK, value=None, value_expires_ms=4)
    for lock, record in (
        (LOCK, b"\x11" + HEAD + b"pv"),
        (replace(LOCK, value=b""), b"\x11" + HEAD + b"p"),
        (replace(LOCK, kind=KIND_DELETE, value=None), b"\x12" + HEAD + b"p"),
        (replace(LOCK, primary=b"", value=b""), b"\x11" + HEAD[:-1] + b"\0"),
        (expiring, b"\x11" + patched(HEAD, 8, 3) + b"p" + bytes(7) + b"\4"),
    ):
        assert (encode_lock(lock), decode_lock(record)) == (record, lock)
        assert locks.is_lock(record) and not locks.is_outcome(record) and not locks.is_pending(record)


@pytest.mark.parametrize(
    "record",
    [
        b"\x11" + HEAD[:-1],
        b"\x11" + HEAD,
        b"\x21" + HEAD + b"p",
        b"\x13" + HEAD + b"p",
        b"\x12" + HEAD + b"pv",
        b"\x11" + patched(HEAD, 8, 4) + b"p",
        b"\x12" + patched(HEAD, 8, 1) + b"p",
        b"\x11" + patched(HEAD, 8, 1) + b"pv",
        b"\x11" + patched(HEAD, 8, 2) + b"p" + bytes(8),
        b"\x11" + patched(HEAD, 8, 2) + b"p" + b"\1" * 7,
    ],
)
def test_malformed_locks(record):
    with pytest.raises(Corruption, match=f"malformed lock record: {record[:32].hex()} "):
        decode_lock(record)


def test_outcome_records():
    decided, pending = locks.encode_outcome(1, 1 << 56), locks.encode_pending(1, [b"ab", b""])
    assert pending == b"\x18" + bytes(7) + b"\1" + bytes(8) + b"\0\0\0\2ab\0\0\0\0"
    assert (locks.decode_outcome(decided), locks.decode_pending(pending)) == (1 << 56, [b"ab", b""])
    assert [locks.is_pending(one) for one in (decided, pending)] == [False, True] and not locks.is_lock(decided)
    for decode, records in (
        (locks.decode_outcome, (pending, decided[:-1], patched(decided, 0, 0x11))),
        (locks.decode_pending, (decided, pending[:-1], pending[:-5])),
    ):
        for record in records:
            with pytest.raises(Corruption):
                decode(record)


def test_a_lock_blocks_the_readers_that_its_commit_may_precede():
    record = encode_lock(replace(LOCK, start_ts=5, min_commit_ts=7))
    assert [locks.blocks_reader(record, ts, ()) for ts in (6, 7)] == [False, True]
    record = encode_lock(replace(LOCK, start_ts=5, min_commit_ts=0))
    assert [locks.blocks_reader(record, *more) for more in ((4, ()), (5, ()), (5, (5,)))] == [False, True, False]
    locked = locks.LockedKeys([b"a", b"b", b"c", b"stale"])
    locked.load(Region().view)
    assert not locked


def test_range_records():
    lock, tombstone = RangeRecord(RangeKind.DROP_LOCK, b"a", b"b", 5, 0, b"p", 7), RangeRecord(3, b"a", b"", 5, 6)
    for record in (lock, tombstone, replace(lock, primary=b"")):
        assert decode_range(record.key, encode_range(record)) == record
    assert decode_lock(lock.as_lock()) == Lock(5, b"p", 7, 6, KIND_DELETE, None)
    value, wrong = (
        encode_range(lock),
        (replace(lock, high=b"a"), replace(lock, commit_ts=1), replace(tombstone, commit_ts=0)),
    )
    damaged = [value[:20], patched(value, 0, 0x29), patched(value, 1, 9), patched(value, 25, 3), patched(value, 9, 6)]
    for key, bad in [(lock.key, one) for one in damaged] + [(one.key, encode_range(one)) for one in wrong]:
        with pytest.raises(Corruption, match=f"malformed range record: {bad[:32].hex()} "):
            decode_range(key, bad)


def ranges_of(*records):
    return RangeDeletes((record.key, encode_range(record)) for record in records)


def test_range_records_apply_from_their_timestamp_and_within_their_bounds():
    prefix = family_prefix(300)
    lock, dropped = RangeRecord(RangeKind.LOCK, b"c", b"e", 5), RangeRecord(RangeKind.DROPPED, prefix, b"", 5, 7)
    ranges = ranges_of(lock, dropped, *(RangeRecord(RangeKind.TOMBSTONE, b"c", b"e", ts - 1, ts) for ts in (4, 8)))
    assert [ranges.lock_in(b"a", b"d", ts, ()) for ts in (4, 5)] == [None, (b"c", lock.as_lock())]
    assert [ranges.floor(b"c", ts) for ts in (3, 4, 7, 8)] == [0, 4, 4, 8] and ranges.floor(b"e", 9) == 0
    assert list(ranges.pieces(b"a", b"f", 8, reverse=True)) == [(b"e", b"f", 0), (b"c", b"e", 8), (b"a", b"c", 0)]
    assert ranges.cut(b"c") == ranges.cut(b"e") == [] and len(ranges.cut(b"d")) == 9
    ranges.check_not_dropped([prefix + b"k"], 6)
    with pytest.raises(NotFound):
        ranges.check_not_dropped([b"a", prefix + b"k"], 7)
    groups = ([b"", b"x" + prefix + b"k"], [family_prefix(301)])
    assert [ranges.may_refuse(one) for one in groups] == [True, False]
    assert not ranges_of(lock).may_refuse([prefix])


def test_the_ranges_that_a_region_may_lock():
    first, longest = family_prefix(FIRST_PROMOTED_ID), b"z" * WRITE_KEY_MAX
    for low, high, end, drops in ((b"a", b"m", b"m", False), (b"a", longest, b"", False), (first, b"", b"", True)):
        assert checked_ranges([(low, high)], end, drops=drops) == [(low, high)]
    for low, high, drops in (
        (b"a", None, 0),
        (b"a", b"a", 0),
        (b"", longest + b"z", 0),
        (b"a", b"", 1),
        (AREA_END, b"", 1),
    ):
        with pytest.raises(UsageError):
            checked_ranges([(low, high)], b"", drops=drops)
    for high in (b"", b"m\0"):
        with pytest.raises(KeyNotInRegion):
            checked_ranges([(b"a", high)], b"m", drops=False)


# -- the form of a step -----------------------------------------------------------------------------------------------
def step(kind, *keys, **fields):
    return decoded_step(kind, fields.pop("start_ts", 1), [(key, b"") for key in keys], **fields)


def group(*members):
    return StepGroup(members)


@pytest.mark.parametrize(
    ("one", "newest_ts"),
    [
        (step(AT_ONCE, KEY, KEY, ts=9, reader_ts=5), 5),
        (step(AT_ONCE, KEY, start_ts=TIMESTAMP_LIMIT - 1), TIMESTAMP_LIMIT - 1),
        (step(IF_VERSION, KEY, start_ts=3, ts=TIMESTAMP_LIMIT - 1, reader_ts=9), 3),
        (step(STATUS, KEY, ts=7, reader_ts=8), 8),
        (step(StepKind.RESOLVE, start_ts=5, ts=6), 6),
        (step(StepKind.RESOLVE, start_ts=5), 5),
        (step(COMMIT, KEY, OTHER, ts=4), 4),
        (step(CHECK_KEYS, KEY, KEY), 1),
        (step(AT_ONCE, KEY, start_ts=TIMESTAMP_LIMIT), None),
        (step(IF_VERSION, KEY, ts=TIMESTAMP_LIMIT), None),
        (step(IF_VERSION, KEY, OTHER), None),
        (step(COMMIT, KEY, KEY), None),
        (step(StepKind.FORGET), None),
        (step(StepKind.RESOLVE, start_ts=1, ts=1), None),
    ],
)
def test_steps_are_checked_and_name_their_newest_timestamp(one, newest_ts):
    if newest_ts is not None:
        assert check_step(one) == newest_ts
    else:
        with pytest.raises(UsageError):
            check_step(one)


def test_the_primary_keys_of_all_locks_are_bounded(monkeypatch):
    monkeypatch.setattr(requests, "STEP_RECORDS_BYTES_MAX", 8)
    assert check_step(step(PREWRITE, KEY, OTHER, primary=b"four"))
    with pytest.raises(UsageError, match="too long"):
        check_step(step(PREWRITE, KEY, OTHER, b"c", primary=b"abc"))


@pytest.mark.parametrize(
    "one",
    [
        encode_step(group()),
        encode_step(group(step(AT_ONCE, KEY), step(StepKind.ROLL_BACK, KEY))),
        encode_step(group(step(AT_ONCE))),
        encode_step(group(group(step(AT_ONCE, KEY)))),
        packed_step(AT_ONCE, 1, [(KEY, b"")], secondaries=[]),
        packed_step(COMMIT, 1, [(KEY, b"")], checks={}),
    ],
)
def test_steps_whose_parts_do_not_fit_together(one):
    with pytest.raises(UsageError):
        decode_step(one, b"", b"")


def test_what_a_step_needs():
    plain, parallel, checked = (
        step(PREWRITE, KEY),
        step(PREWRITE, KEY, secondaries=[]),
        step(PREWRITE, b"a", checks={KEY: b""}),
    )
    groups = [group(plain, step(StepKind.FORGET, OTHER)), group(parallel, checked)]
    every = [plain, parallel, checked, step(AT_ONCE, KEY), step(CHECK_KEYS, KEY)]
    every += [decode_step(encode_step(one), b"", b"") for one in groups]
    assert [one.is_dated for one in every] == [False, True, False, True, True, False, True]
    assert [one.keys for one in every[-2:]] == [[KEY], [KEY, b"a", KEY]]
    assert (digest_of(None), len(digest_of(b""))) == (b"", 32)


# -- the answers of steps ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize("kind", [PREWRITE, AT_ONCE, IF_VERSION, COMMIT, StepKind.ROLL_BACK])
def test_a_transaction_that_began_at_the_collected_timestamp_is_not_too_old(kind):
    for later, too_old in ((0, False), (1, True)):
        region = Region()
        region.collected_ts = START + later
        assert (region.do(kind).outcome is Outcome.TOO_OLD) == too_old


@pytest.mark.parametrize("kind", [PREWRITE, AT_ONCE])
def test_a_commit_comes_just_after_the_largest_timestamp_that_it_knows(kind):
    assert Region().do(kind, START - 9).ts == START + 1
    assert Region().do(kind, START + 9).ts == START + 10
    assert Region().do(kind, START, checks={}, reader_ts=START + 20).ts == START + 21


@pytest.mark.parametrize("kind", [PREWRITE, AT_ONCE])
def test_only_a_long_value_of_a_key_that_was_not_overtaken_is_stored_apart(kind):
    for size, overtaken, apart in ((SHORT_VALUE_MAX, False, 0), (SHORT_VALUE_MAX + 1, False, 1), (9999, True, 0)):
        region = Region()
        if overtaken:
            region.do(AT_ONCE, START + 1)
        answer = region.do(kind, value=bytes(size), flag=True)
        region.do(COMMIT, ts=answer.ts)
        assert (len(region.view.family("default").rows), region.get()) == (apart, bytes(size))


@pytest.mark.parametrize("kind", [PREWRITE, AT_ONCE])
def test_a_commit_by_value_compares_values_and_respects_locks_and_its_rollback(kind):
    region = Region({KEY: b"old", b"locked": b"old"})
    checks = {KEY: digest_of(b"old"), b"missing": b""}
    region.do(PREWRITE, START - 1, b"locked")
    locked = region.do(kind, checks=checks | {b"locked": checks[KEY]})
    assert (*told(locked), locked.key, decode_lock(locked.lock).value) == (Outcome.LOCKED, START - 1, b"locked", b"v")
    changed = region.do(kind, checks=checks | {OTHER: checks[KEY]})
    assert (changed.outcome, changed.key) == (Outcome.CONFLICT, OTHER)
    assert region.do(kind, checks=checks).outcome is Outcome.DONE
    region = Region()
    region.do(StepKind.ROLL_BACK)
    later = region.do(AT_ONCE, START + 1).ts
    for after_ts, outcome in ((later - 1, Outcome.ROLLED_BACK), (later, Outcome.CONFLICT)):
        assert region.do(kind, checks={}, reader_ts=after_ts).outcome is outcome


def test_the_time_to_live_of_a_commit_by_value_counts_from_its_timestamp():
    region = Region()
    region.do(AT_ONCE, checks={}, ts=500)
    assert [region.get(ts=START + (ms << 18)) for ms in (500, 501)] == [b"v", None]


def test_a_lock_expires_after_its_ttl_and_a_heartbeat_only_extends_it():
    region = Region()
    region.do(PREWRITE, ttl_ms=1000)
    assert [region.do(StepKind.HEARTBEAT, ttl_ms=ttl_ms).ts for ttl_ms in (500, 3000, 1000)] == [1000, 3000, 3000]
    assert told(region.do(STATUS, ts=START + 3 * SECOND, reader_ts=START + 1)) == (Outcome.ALIVE, START + 2)
    assert region.do(STATUS, ts=START + 3 * SECOND + (1 << 18)).outcome is Outcome.ROLLED_BACK
    assert list(scan_locks(region.view)) == [] and told(Region().do(STATUS)) == (Outcome.ALIVE, START + 1)


def test_a_parallel_commit_is_decided_by_its_keys():
    region = Region()
    region.do(PREWRITE, secondaries=[OTHER])
    for now_ts, expired in ((START + 3 * SECOND, 0), (START + 4 * SECOND, 1)):
        status = region.do(STATUS, ts=now_ts, reader_ts=now_ts)
        assert (*told(status), locks.decode_pending(status.lock), status.version) == (
            Outcome.ALIVE,
            START + 1,
            [OTHER],
            expired,
        )
    assert told(region.do(CHECK_KEYS, START, KEY, OTHER)) == (Outcome.ALIVE, START + 1)
    second = region.do(PREWRITE, START, OTHER, secondaries=[]).ts
    assert (
        told(region.do(CHECK_KEYS, START, OTHER, KEY))
        == told(region.do(PREWRITE, START, OTHER, KEY))
        == (Outcome.DONE, second)
    )
    assert region.do(CHECK_KEYS, START, b"missing", flag=True).outcome is Outcome.ROLLED_BACK
    assert region.do(PREWRITE, START, b"missing").outcome is Outcome.ROLLED_BACK
    region.do(StepKind.ROLL_BACK, START, KEY, OTHER)
    assert region.view.family("lock").rows == {}


def test_a_commit_goes_on_past_a_key_whose_record_was_collected_only_if_it_is_known_to_be_decided():
    region = Region()
    region.do(PREWRITE, START, KEY, b"collected", OTHER)
    region.do(COMMIT, START, KEY, b"collected", ts=START + 5, flag=True)
    region.view.family("write").rows.clear()
    region.collected_ts = START + 9
    assert region.do(COMMIT, START, b"collected", OTHER, ts=START + 5).outcome is Outcome.TOO_OLD
    assert told(region.do(COMMIT, START, KEY, b"collected", OTHER, ts=START + 7)) == (Outcome.DONE, START + 5)
    assert [region.get(OTHER, START + later) for later in (4, 5)] == [None, b"v"]


def test_a_rollback_that_finds_a_lock_is_certain_however_old_the_transaction_is():
    region = Region()
    region.do(PREWRITE)
    region.collected_ts = START + 1
    outcomes = [region.do(StepKind.ROLL_BACK, START, OTHER, KEY).outcome for _ in range(2)]
    assert outcomes == [Outcome.ROLLED_BACK, Outcome.TOO_OLD]


@pytest.mark.parametrize(("limit", "value"), [("LOCKS_AT_ONCE", 2), ("_RESOLVE_BYTES_MAX", 4)])
def test_locks_are_resolved_in_parts(limit, value, monkeypatch):
    monkeypatch.setattr(requests if limit == "LOCKS_AT_ONCE" else steps, limit, value)
    region = Region()
    region.do(PREWRITE, START, b"a", b"b", b"d", b"e", b"f")
    region.do(PREWRITE, START + 1, b"c")
    assert [key for key, _ in scan_locks(region.view, b"b", b"e", START)] == [b"b", b"d"]
    answers = [told(region.do(StepKind.RESOLVE, START, b"b", ts=START + 9)) for _ in range(2)]
    assert answers == [(Outcome.ALIVE, 2), (Outcome.DONE, 2)]
    assert [key for key, _ in scan_locks(region.view)] == [b"a", b"c"]


def test_a_conditional_write_answers_with_versions_and_recognises_itself():
    def write(start_ts, expected, value=b"v", **more):
        answer = steps.put_if_version(
            region.view, records := requests.Records(), (KEY, value),
            start_ts=start_ts, commit_ts=start_ts + 1, expected=expected, collected_ts=0, **more,
        )  # fmt: skip
        apply(region.view, records)
        return *told(answer), answer.version

    region = Region()
    assert [write(10, 0), write(10, 0)] == [(Outcome.DONE, 11, 1), (Outcome.COMMITTED, 11, 1)]
    assert [write(20, 2), write(20, 1, expected_token=10)] == [(Outcome.CONFLICT, 11, 1)] * 2
    assert [write(9, 1), write(20, 7, LONG, expected_token=11)] == [(Outcome.TOO_EARLY, 11, 0), (Outcome.DONE, 21, 2)]
    assert [write(30, 2, None), write(30, 2, None)] == [(Outcome.DONE, 31, 0), (Outcome.COMMITTED, 31, 0)]
    region.do(StepKind.ROLL_BACK, 50)
    assert [write(50, 0), write(40, 0)] == [(Outcome.ROLLED_BACK, 0, 0), (Outcome.DONE, 41, 1)]


def test_versions_and_stamps_end_with_the_value():
    region = Region({b"promoted": b"one", b"other": b"two"})
    rows, view = region.view.family("write").rows, region.view
    rows[versioned_key(KEY, 5)] = encode_write(1, 4, b"v", expires_ms=1, version=3)
    rows[versioned_key(KEY, 6)] = encode_write(3, 6)
    rows[versioned_key(KEY, 7)] = encode_write(2, 6)
    rows[versioned_key(KEY, 8)] = encode_write(1, 7, b"v")
    for now_ms, ts, found in ((0, 4, (0, 0)), (0, 6, (3, 5)), (1, 6, (0, 0)), (0, 7, (0, 0)), (9, TS_MAX, (1, 8))):
        assert (present_version(view, KEY, now_ms, ts), present_token(view, KEY, now_ms, ts)) == found
    tokens = {present_token(view, key, 0) for key in (b"promoted", b"other")}
    assert len(tokens) == 2 and {token >> 32 for token in tokens} == {1}


def test_a_range_lock_answers_like_a_prewrite():
    region = Region()
    region.view = RegionView(region.view)
    assert told(region.do(StepKind.LOCK_RANGES, START - 9, b"a", value=b"b")) == (Outcome.DONE, START + 1)
    region.collected_ts = START + 9
    assert told(region.do(StepKind.LOCK_RANGES, START + 9, b"c", value=b"d")) == (Outcome.DONE, START + 10)
    assert told(region.do(StepKind.LOCK_RANGES, START + 8, b"e", value=b"f")) == (Outcome.TOO_OLD, START + 9)
