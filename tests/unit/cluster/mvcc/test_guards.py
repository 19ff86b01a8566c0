"""The guards of steps from untrusted callers. `KEY` is the primary key, and `OTHER` a secondary one."""

import pytest

from nokv.cluster.mvcc import guards
from nokv.cluster.mvcc.locks import encode_pending, outcome_key
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.requests import CommitLocks, Prewrite, Resolve, RollBack, StepKind
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.cluster.mvcc.view import RegionView
from nokv.errors import UsageError
from nokv.rpc.region import Region as Descriptor
from nokv.rpc.region import RegionEpoch
from tests.unit.cluster.mvcc.region import COMMIT_TS, KEY, LONG, OTHER, START, Region


def locked(*keys, value=b"v"):
    region = Region()
    region.do(StepKind.PREWRITE, START, *keys, value=value)
    return RegionView(region.view)


def rollback(*keys):
    return RollBack(START, [(key, None) for key in keys])


@pytest.mark.parametrize("value", [b"", LONG, None], ids=["empty", "long", "delete"])
def test_a_prewrite_may_only_be_repeated_unchanged(value):
    def check(value, primary):
        guards.guard_prewrite(Prewrite(START, [(b"free", b""), (KEY, value)], primary=primary, lock_ttl_ms=1), view)

    view = locked(KEY, value=value)
    check(value, KEY)
    for changed in ((b"another", KEY), (value, OTHER)):
        with pytest.raises(UsageError):
            check(*changed)


def test_a_secondary_key_is_finished_with_its_primary_key_or_after_it():
    view = locked(KEY, OTHER)
    guards.guard_finish(rollback(OTHER, b"free", KEY), None, view)
    guards.guard_finish(rollback(OTHER), KEY, view)
    with pytest.raises(guards.Undecided):
        guards.guard_finish(rollback(OTHER), None, view)
    with pytest.raises(guards.Undecided):
        guards.guard_finish(rollback(KEY, OTHER), None, locked(OTHER))
    with pytest.raises(UsageError, match="several primary keys"):
        guards.guard_finish(rollback(OTHER), b"another", view)


def test_a_parallel_commit_is_not_decided_at_its_primary_key():
    view = locked(KEY)
    view.family("lock").rows[outcome_key(KEY, START)] = encode_pending(START, [OTHER])
    with pytest.raises(guards.Undecided):
        guards.guard_finish(rollback(KEY), None, view)


def test_a_whole_commit_needs_all_other_locks_at_its_timestamp():
    def check(key, others):
        guards.guard_whole_commit(CommitLocks(START, [(key, None)], commit_ts=COMMIT_TS), others, None, view)

    view = locked(KEY, OTHER)
    check(KEY, Answer(Outcome.DONE, COMMIT_TS))
    check(b"ended", Answer(Outcome.ALIVE))
    for key, others, error in (
        (OTHER, Answer(Outcome.DONE), "the primary key of"),
        (KEY, Answer(Outcome.ALIVE), "not locked"),
        (KEY, Answer(Outcome.ROLLED_BACK), "ROLLED_BACK"),
        (KEY, Answer(Outcome.DONE, COMMIT_TS + 1), "TOO_EARLY"),
    ):
        with pytest.raises((UsageError, guards.Refused), match=error):
            check(key, others)


def test_locks_on_keys_and_ranges_are_resolved_only_with_a_known_outcome():
    region, record = Region(), RangeRecord(RangeKind.LOCK, b"a", b"b", START, 0, KEY, 1)
    region.view.family("lock").rows[record.key] = encode_range(record)
    descriptor = Descriptor(1, b"", b"", RegionEpoch(1, 1), ())
    for view in (locked(OTHER), RegionView(region.view)):
        guards.guard_resolve(Resolve(START + 1, [], commit_ts=0), descriptor, None, view)
        guards.guard_resolve(Resolve(START, [], commit_ts=0), descriptor, KEY, view)
        with pytest.raises(guards.Undecided):
            guards.guard_resolve(Resolve(START, [], commit_ts=0), descriptor, None, view)


def test_a_lock_is_never_resolved_below_a_read_that_has_passed_it():
    region = Region()
    region.newest = COMMIT_TS
    region.do(StepKind.PREWRITE)
    assert region.get(ts=COMMIT_TS) is None
    region.do(StepKind.RESOLVE, ts=START + 1)
    assert (region.get(ts=COMMIT_TS), region.get(ts=COMMIT_TS + 1)) == (None, b"v")
