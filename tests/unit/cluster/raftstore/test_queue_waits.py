"""How requests wait in a region's queue: for locks, for each other, for the disk and for the coordinator."""

from types import SimpleNamespace

import pytest

import nokv
from nokv.cluster.mvcc import TS_MAX
from nokv.cluster.mvcc.requests import StepKind
from nokv.cluster.mvcc.steps import Outcome
from nokv.cluster.raftstore import key_loads
from nokv.cluster.raftstore.data import scans
from nokv.cluster.raftstore.replica import parts, reads, step_queue, writes
from nokv.cluster.raftstore.replica.step_queue import LOCK_WAIT_NS
from nokv.errors import Busy, DeadlineExceeded, EpochNotMatch, Indeterminate, KeyLocked, NotLeader, RegionNotFound
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.raftstore.cold_keys import miss_once
from tests.unit.cluster.raftstore.leader import AT_ONCE, COMMIT, DONE, MS, NOW, PREWRITE, Leader, outcomes, step

IF_VERSION, LOCK_RANGES, RESOLVE = StepKind.PUT_IF_VERSION, StepKind.LOCK_RANGES, StepKind.RESOLVE


@pytest.fixture
def leader():
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(inline=True)) as db:
        yield Leader(db)


def settled(leader, request):
    leader.settle()
    return request.reply.outcome


def count_versions(leader):
    """Make the region count versions. Its steps then leave the compiled loop."""
    settled(leader, leader.scan(b"", b"", scans.VERSIONS))


both_loops = pytest.mark.parametrize("prepare", [Leader.settle, count_versions], ids=["compiled", "counting versions"])


# -- locks ------------------------------------------------------------------------------------------------------------
def test_each_write_behind_a_lock_waits_its_own_time(leader):
    settled(leader, leader.step(PREWRITE, NOW, b"a"))
    settled(leader, first := leader.put(b"a"))
    leader.now = 1000
    settled(leader, second := leader.put(b"a"))
    for now_ns, wanted in ((0, None), (999, None), (1000, [KeyLocked])):
        leader.expire(LOCK_WAIT_NS + now_ns)
        leader.settle()
        assert outcomes(first, second) == [[KeyLocked], wanted]


def test_a_write_waits_for_a_lock_for_half_of_the_time_that_it_has_left(leader):
    settled(leader, leader.step(PREWRITE, NOW, b"a"))
    leader.now = 1000
    settled(leader, put := leader.put(b"a", deadline_ns=1600))
    for now_ns, wanted in ((1299, None), (1300, [KeyLocked])):
        leader.expire(now_ns)
        assert settled(leader, put) == wanted


def test_the_wait_begins_again_for_the_lock_of_another_transaction(leader):
    leader.step(PREWRITE, NOW, b"a")
    settled(leader, leader.step(PREWRITE, NOW + 1, b"b"))
    settled(leader, both := leader.step(AT_ONCE, NOW + 2, b"a", b"b", flag=True))
    leader.now = LOCK_WAIT_NS - 1
    settled(leader, leader.step(StepKind.ROLL_BACK, NOW, b"a"))
    for now_ns, wanted in ((2 * LOCK_WAIT_NS - 2, None), (2 * LOCK_WAIT_NS - 1, Outcome.LOCKED)):
        leader.expire(now_ns)
        assert settled(leader, both) == wanted


def test_a_range_lock_queues_behind_another_range_lock_but_reports_the_lock_of_a_key(leader):
    settled(leader, leader.step(PREWRITE, NOW, b"x"))
    assert settled(leader, leader.step(LOCK_RANGES, NOW + 1, b"w", value=b"y")) == Outcome.LOCKED
    assert settled(leader, leader.step(LOCK_RANGES, NOW + 2, b"a", value=b"c")) == Outcome.DONE
    assert settled(leader, queued := leader.step(LOCK_RANGES, NOW + 3, b"b", value=b"d")) is None
    leader.step(RESOLVE, NOW + 2, b"a")
    assert settled(leader, queued) == Outcome.DONE


@pytest.mark.parametrize(("in_flight", "entries"), [(b"p", 2), (b"other", 1)])
def test_a_range_lock_waits_for_every_write_in_flight_except_that_of_its_primary_key(leader, in_flight, entries):
    leader.step(PREWRITE, NOW, in_flight)
    leader.queue.flush()
    lock = leader.step(LOCK_RANGES, NOW, b"a", value=b"c", primary=b"p")
    leader.queue.flush()
    assert len(leader.proposals) == entries and settled(leader, lock) == Outcome.DONE


def test_a_step_goes_on_when_the_plain_write_before_it_has_met_a_lock(leader):
    settled(leader, leader.step(PREWRITE, NOW, b"a"))
    put, behind = leader.put(b"a", b"b"), leader.step(AT_ONCE, NOW + 1, b"b")
    leader.queue.flush()
    assert (leader.proposals, leader.wakes) == ([], 1)
    assert settled(leader, behind) == Outcome.DONE and outcomes(put) == [None]


def test_requests_that_wait_for_an_entry_ask_for_no_flush_before_it_is_applied(leader):
    leader.step(AT_ONCE, NOW, b"a")
    leader.queue.flush()
    waiting = [leader.step(AT_ONCE, NOW + 1, b"a", flag=True), leader.put(b"a"), leader.put(b"b")]
    leader.queue.flush()
    leader.settle()
    assert outcomes(*waiting) == [Outcome.DONE, DONE, DONE] and leader.wakes == 0


def test_a_step_that_writes_nothing_does_not_hold_up_the_next_one_on_its_key(leader):
    steps = leader.step(StepKind.HEARTBEAT, NOW - 1, b"a"), leader.step(AT_ONCE, NOW, b"a")
    leader.queue.flush()
    leader.confirm()
    leader.commit()
    assert outcomes(*steps) == [Outcome.ROLLED_BACK, Outcome.DONE]


def test_a_step_that_queues_behind_a_lock_does_not_hold_up_the_commit_of_that_lock(leader):
    settled(leader, leader.step(PREWRITE, NOW, b"a"))
    steps = leader.step(AT_ONCE, NOW + 1, b"a", flag=True), leader.step(COMMIT, NOW, b"a", ts=NOW + 5)
    leader.queue.flush()
    leader.commit()
    assert outcomes(*steps) == [None, Outcome.DONE]


def test_the_commit_of_a_lock_overtakes_the_plain_write_that_would_wait_for_it(leader):
    settled(leader, leader.step(PREWRITE, NOW, b"a"))
    put, commit = leader.put(b"a"), leader.step(COMMIT, NOW, b"a", ts=NOW + 5)
    leader.queue.flush()
    leader.commit()
    assert outcomes(put, commit) == [None, Outcome.DONE]
    assert settled(leader, put) == DONE and put.reply.commit_ts == NOW + 6


def test_writes_that_waited_for_different_locks_keep_their_order(leader):
    settled(leader, leader.step(PREWRITE, NOW, b"a", b"b"))
    puts = [leader.put(key, b"shared", value=b"%d" % at) for at, key in enumerate((b"a", b"b", b"a", b"b"))]
    leader.settle()
    settled(leader, leader.step(StepKind.ROLL_BACK, NOW, b"a", b"b"))
    assert [put.reply.commit_ts - NOW for put in puts] == [1, 2, 3, 4]


# -- groups -----------------------------------------------------------------------------------------------------------
def test_a_commit_by_value_does_not_overwrite_a_key_that_its_group_has_locked(leader):
    settled(leader, leader.step(LOCK_RANGES, NOW - 9, b"x", value=b"y"))  # keeps the group out of the compiled loop
    group = leader.group(
        step(PREWRITE, NOW - 1, b"a"),
        step(AT_ONCE, NOW - 2, b"a", checks={}),
        step(AT_ONCE, NOW - 3, b"b", checks={}),
        step(AT_ONCE, NOW - 4, b"b", value=b"last", checks={}),
        step(PREWRITE, NOW - 5, b"b", checks={}),
    )
    assert settled(leader, group) == [Outcome.DONE, None, Outcome.DONE, Outcome.DONE, None]
    assert settled(leader, leader.get(b"a", b"b")) == [KeyLocked, b"last"]


@both_loops
def test_a_group_is_visible_from_its_earliest_commit(leader, prepare):
    prepare(leader)
    settled(leader, leader.step(PREWRITE, NOW - 9, b"a"))
    group = leader.group(
        step(AT_ONCE, NOW + 20, b"b"), step(COMMIT, NOW - 9, b"a", ts=NOW + 5), step(PREWRITE, NOW, b"c")
    )
    leader.queue.flush()
    before, at = leader.get(b"b", read_ts=NOW + 4), leader.get(b"a", read_ts=NOW + 5)
    leader.queue.flush()
    leader.confirm()
    assert outcomes(before, at) == [[None], None]
    assert settled(leader, at) == [b"v"] and group.reply.commit_ts == NOW + 5


@both_loops
def test_a_read_waits_for_the_locks_of_a_parallel_commit_but_not_for_others(leader, prepare):
    prepare(leader)
    found = []
    for at, (key, secondaries) in enumerate(((b"a", None), (b"b", []))):
        leader.step(PREWRITE, NOW + at, key, secondaries=secondaries)
        leader.queue.flush()
        get = leader.get(key, read_ts=NOW + 10 * (at + 1))
        leader.queue.flush()
        leader.confirm()
        found += [*outcomes(get), settled(leader, get)]
    assert found == [[None], [None], None, [KeyLocked]]


@both_loops
def test_forgetting_an_outcome_does_not_keep_other_members_from_its_key(leader, prepare):
    prepare(leader)
    group = leader.group(step(StepKind.FORGET, NOW - 1, b"a"), step(AT_ONCE, NOW, b"a"))
    assert settled(leader, group) == [Outcome.DONE] * 2


@pytest.mark.sample(6)
# -- undated spans ----------------------------------------------------------------------------------------------------
@both_loops
@pytest.mark.parametrize(
    ("end", "start", "fields", "wanted"),
    [
        (NOW + 20, 10, {}, Outcome.DONE),
        (NOW + 20, 11, {}, Outcome.TOO_OLD),
        (NOW + 20, 20, {}, Outcome.TOO_OLD),
        (NOW + 20, 21, {}, Outcome.DONE),
        (NOW + 20, 10, {"secondaries": []}, Outcome.DONE),
        (NOW + 20, 20, {"flag": True}, Outcome.DONE),
        (TS_MAX, 10, {}, Outcome.DONE),
        (TS_MAX, 99, {}, Outcome.TOO_OLD),
        (TS_MAX, 10, {"secondaries": []}, Outcome.TOO_OLD),
    ],
)
def test_a_prewrite_is_refused_only_if_an_undated_span_could_hide_a_conflict(
    leader, prepare, end, start, fields, wanted
):
    prepare(leader)
    leader.applier.state.undated = ((NOW - 9, NOW - 8), (NOW + 10, end))
    assert settled(leader, leader.step(PREWRITE, NOW + start, b"a", **fields)) == wanted


def test_a_transaction_from_before_the_collected_timestamp_is_too_old_beside_a_span(leader):
    leader.applier.state.undated, leader.applier.collected_ts = ((NOW - 9, NOW - 8),), NOW
    assert [settled(leader, leader.step(AT_ONCE, ts, b"a")) for ts in (NOW - 1, NOW)] == [Outcome.TOO_OLD, Outcome.DONE]


def test_a_span_opens_above_what_the_clients_of_its_writes_have_seen(leader):
    leader.gate.leased, leader.gate.unreachable = False, True
    puts = [leader.put(b"a", seen_ts=NOW + ts) for ts in (50, 70)]
    leader.settle()
    assert leader.applier.state.undated == ((NOW + 70, TS_MAX),) and outcomes(*puts) == [DONE] * 2


def test_a_write_that_has_its_timestamp_opens_no_span(leader):
    leader.gate.leased = False
    put = leader.put(b"a")
    leader.gate.answer()
    leader.gate.unreachable = True
    assert settled(leader, put) == DONE and leader.applier.state.undated == ()


def test_a_region_that_waits_for_a_merge_leaves_its_span_open(leader):
    leader.applier.state.undated = ((NOW, TS_MAX),)
    assert leader.queue.wants_flush
    leader.applier.frozen = object()
    assert not leader.queue.wants_flush and leader.queue.unsettled_keys() is None


def test_a_follower_of_a_region_without_spans_reads_only_at_timestamps_that_it_has_applied(leader):
    settled(leader, leader.put(b"a"))
    leader.applier.state.undated = None
    gets = [leader.get(b"a", read_ts=NOW + ts) for ts in (1, 2)]
    leader.queue.flush_follower(asks=True)
    leader.confirm()
    assert outcomes(*gets) == [[b"v"], NotLeader]


def test_a_region_without_spans_replicates_the_timestamp_of_a_read_before_it_answers(leader):
    settled(leader, leader.put(b"a"))
    leader.applier.state.undated = leader.gate = None
    gets = [leader.get(b"a", read_ts=NOW + ts) for ts in (1, 9, 5)]
    leader.queue.flush()
    leader.confirm()
    assert outcomes(*gets) == [[b"v"], None, None]
    leader.commit()
    assert outcomes(*gets) == [[b"v"]] * 3 and leader.applier.state.max_ts == NOW + 9


# -- reads that wait for an entry -------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("then", "wanted"),
    [("applied", [([], False)]), ("late", DeadlineExceeded), ("dropped", Busy), ("lost leadership", NotLeader)],
)
def test_a_read_that_waits_for_an_entry_is_answered_once(leader, then, wanted):
    scan = leader.scan(b"", b"", scans.VERSIONS, deadline_ns=5, read_ts=NOW + 7)
    leader.queue.flush()
    leader.expire(4)
    assert outcomes(scan) == [None]
    if then == "late":
        leader.expire(5)
    elif then == "dropped":
        leader.queue.dropped([leader.proposals.pop()], leads=True)
    elif then == "lost leadership":
        leader.queue.fail("moved", stays=True)
    leader.commit()
    assert outcomes(scan) == [wanted] and leader.queue.outstanding == 0


def test_a_step_counts_versions_as_soon_as_the_entry_that_asks_for_them_is_in_the_log(leader):
    settled(leader, leader.put(b"a"))
    leader.scan(b"x", b"y", scans.VERSIONS)
    leader.queue.flush()
    leader.step(AT_ONCE, NOW + 5, b"a")
    leader.settle()
    assert settled(leader, leader.step(IF_VERSION, NOW + 9, b"a", ts=2)) == Outcome.DONE


@pytest.mark.parametrize(("then", "wanted"), [("late", DeadlineExceeded), ("lost leadership", NotLeader)])
def test_a_confirmed_read_stops_waiting_for_a_write(leader, then, wanted):
    leader.put(b"a")
    get = leader.get(b"a", deadline_ns=5)
    leader.queue.flush()
    leader.confirm()
    leader.expire(4)
    assert outcomes(get) == [None]
    if then == "late":
        leader.expire(5)
    else:
        leader.queue.fail("moved", stays=True)
    leader.commit()
    assert outcomes(get) == [wanted] and leader.queue.outstanding == 0


def test_requests_that_have_expired_in_the_queue_never_take_effect(leader):
    leader.step(AT_ONCE, NOW, b"a", value=b"first")
    leader.queue.flush()
    late = [leader.put(b"a", deadline_ns=5), leader.step(AT_ONCE, NOW + 1, b"a", flag=True, deadline_ns=5)]
    leader.queue.flush()
    late += [leader.put(b"b", deadline_ns=5), leader.get(b"b", deadline_ns=5)]
    leader.gate.leased = False
    late.append(leader.put(b"c", deadline_ns=5))
    leader.expire(5)
    leader.gate.answer()
    leader.settle()
    assert outcomes(*late) == [DeadlineExceeded] * 5 and not leader.queue.writes.has_requests
    assert settled(leader, leader.get(b"a", b"b", b"c")) == [b"first", None, None]


def test_a_read_that_waits_for_the_time_is_refused_with_the_leadership(leader):
    settled(leader, leader.step(AT_ONCE, NOW, b"a", expiries={b"a": 2000}))
    leader.estimate_ms = 2000
    assert settled(leader, get := leader.get(b"a")) is None
    assert settled(leader, leader.get(b"a", read_ts=1999 * MS)) == [b"v"]  # its own timestamp decides
    leader.queue.fail("moved", stays=True)
    assert outcomes(get) == [NotLeader] and not leader.queue.wants_flush


# -- a change of the leader -------------------------------------------------------------------------------------------
def test_a_replica_that_leads_again_has_forgotten_what_held_its_writes_back(leader):
    lost = leader.step(AT_ONCE, NOW, b"a")
    leader.queue.flush()
    leader.queue.writes.hold()
    leader.queue.fail("moved", stays=True)
    leader.proposals.clear()
    assert settled(leader, leader.put(b"a")) == DONE and outcomes(lost) == [Indeterminate]


def test_a_write_commits_above_the_data_of_a_snapshot_that_its_replica_has_installed(leader):
    leader.applier.state.max_ts = NOW + 50
    leader.queue.snapshot_installed()
    assert settled(leader, put := leader.put(b"a")) == DONE and put.reply.commit_ts == NOW + 51


def test_a_write_keeps_its_earlier_deadline_while_it_waits_for_the_next_leader(leader):
    hasty, patient = leader.put(b"a", deadline_ns=5), leader.put(b"b")
    leader.queue.flush()
    leader.queue.fail("moved", stays=True)
    leader.expire(5)
    assert outcomes(hasty, patient) == [Indeterminate, None]
    leader.commit()
    assert outcomes(hasty, patient) == [Indeterminate, DONE]


def test_a_large_write_gets_the_whole_window_after_an_earlier_one_was_abandoned(leader, monkeypatch):
    monkeypatch.setattr(writes, "WHOLE_BYTES_MAX", 100)
    monkeypatch.setattr(parts, "PART_BYTES", 100)
    for _ in range(2):
        leader.put(b"a", value=bytes(2000))
        leader.queue.flush()
        assert len(leader.proposals) == writes.PARTS_AHEAD_MAX
        leader.queue.fail("moved", stays=True)
        leader.proposals.clear()


# -- the disk ---------------------------------------------------------------------------------------------------------


def test_a_step_that_needs_the_disk_keeps_its_place_and_loads_only_once(leader, monkeypatch):
    miss_once(monkeypatch, step_queue)
    cold, behind = leader.step(AT_ONCE, NOW, b"a"), leader.step(AT_ONCE, NOW - 1, b"a")
    assert settled(leader, leader.step(AT_ONCE, NOW - 2, b"b")) == Outcome.DONE and outcomes(cold, behind) == [None] * 2
    ((read, retry),) = leader.loads
    loaded = []
    monkeypatch.setattr(key_loads, "fetch_for_gets", lambda _db, rows: loaded.extend(key for _, key in rows))
    read()
    retry()
    assert (loaded, leader.wakes) == ([b"a"], 1) and not leader.db._snapshot_sequences()
    miss_once(monkeypatch, step_queue)
    leader.queue.flush()
    leader.commit()
    assert outcomes(cold) == [Outcome.DONE] and len(leader.loads) == 1


@pytest.mark.parametrize("kind", ["get", "scan"])
@pytest.mark.parametrize("then", ["in time", "late", "late afterwards", "removed", "split", "slow client"])
def test_a_read_that_needs_the_disk_is_checked_again_after_its_load(leader, monkeypatch, kind, then):
    settled(leader, leader.put(b"a"))
    held = []
    stream = SimpleNamespace(full=False, resumes_scans=True, hold=lambda _request, resume: held.append(resume))
    miss_once(monkeypatch, reads)
    fields = {"deadline_ns": 5, "stream": stream}
    request = leader.get(b"a", **fields) if kind == "get" else leader.scan(b"", b"", **fields)
    assert settled(leader, request) is None
    miss_once(monkeypatch, reads)  # the second attempt waits for the disk
    ((read, retry),) = leader.loads
    leader.now = 5 if then == "late" else 4
    read()
    leader.now += then == "late afterwards"
    request.range_version += then == "split"
    stream.full = then == "slow client"
    if then == "removed":
        leader.queue.close("removed")
    retry()
    if then == "slow client":
        assert outcomes(request) == [None]
        held.pop()()
    errors = {"late": DeadlineExceeded, "late afterwards": DeadlineExceeded, "removed": RegionNotFound}
    found = EpochNotMatch if then == "split" else [b"v"] if kind == "get" else [([(b"a", b"v")], False)]
    assert outcomes(request) == [errors.get(then, found)]
    assert leader.queue.outstanding == 0 and not leader.db._snapshot_sequences()


def test_a_scan_that_needs_the_disk_answers_as_of_its_timestamp_without_reading_twice(leader, monkeypatch):
    settled(leader, leader.step(AT_ONCE, NOW, b"a", b"b", expiries={b"a": 2000}))
    settled(leader, leader.step(AT_ONCE, 3000 * MS, b"c"))
    miss_once(monkeypatch, reads)
    settled(leader, scan := leader.scan(b"", b"", read_ts=1999 * MS))
    ((read, retry),) = leader.loads
    read()
    monkeypatch.setattr(reads, "run_scan", None)
    retry()
    assert outcomes(scan) == [[([(b"a", b"v"), (b"b", b"v")], False)]]
