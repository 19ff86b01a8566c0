"""The request queue of one region, with a real applier. The test plays Raft and the coordinator by hand."""

from unittest.mock import Mock

import pytest

import nokv
from nokv._ext.cluster import command
from nokv.cluster.mvcc import TS_MAX
from nokv.cluster.mvcc.requests import (
    StepKind,
)
from nokv.cluster.mvcc.steps import Outcome
from nokv.cluster.raft import ReadState
from nokv.cluster.raft.types import Entry
from nokv.cluster.raftstore.hosting.catching_up import CatchingUp
from nokv.cluster.raftstore.replica import parts, reads, request_queue, step_queue, writes
from nokv.cluster.raftstore.request import ReadRequest
from nokv.errors import (
    AmbiguousTimestamp,
    Busy,
    DeadlineExceeded,
    EpochNotMatch,
    Indeterminate,
    KeyLocked,
    NotLeader,
    PreconditionFailed,
    RegionNotFound,
    UsageError,
)
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.raftstore.leader import (
    AT_ONCE,
    COMMIT,
    DONE,
    MS,
    NOW,
    PREWRITE,
    SECOND_NS,
    Leader,
    outcomes,
    step,
)


@pytest.fixture
def leader():
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(inline=True)) as db:
        yield Leader(db)


# -- plain writes -----------------------------------------------------------------------------------------------------
def test_writes_of_one_flush_share_an_entry_and_commit_above_all_that_is_known(leader, monkeypatch):
    assert not leader.queue.wants_flush and not leader.queue.writes.has_requests
    puts = [leader.put(b"a", b"b"), leader.put(b"a")]
    leader.queue.flush()
    assert (len(leader.proposals), leader.queue.outstanding, leader.queue.writes_taken) == (1, 2, 3)
    assert not leader.queue.wants_flush and leader.queue.writes.has_requests and not puts[0].is_settled
    leader.settle()
    assert outcomes(*puts) == [DONE] * 2 and [one.reply.commit_ts for one in puts] == [NOW + 1, NOW + 2]
    seen = leader.put(b"c", seen_ts=NOW + 10)
    leader.settle()
    leader.get(b"c", b"d", read_ts=NOW + 20)
    later = leader.put(b"c")
    leader.settle()
    assert (seen.reply.commit_ts, later.reply.commit_ts, leader.queue.reads_taken) == (NOW + 11, NOW + 21, 2)
    monkeypatch.setattr(writes, "ENTRY_BYTES_MAX", 2 * len(later.commands))
    puts = [leader.put(b"c") for _ in range(5)]
    leader.queue.flush()
    assert [len(command.unpack_batch(one)[2]) for one in leader.proposals] == [2, 2, 1]
    leader.commit(1)
    assert outcomes(*puts) == [DONE, DONE, None, None, None]


def test_a_frozen_queue_refuses(leader):
    queued = [leader.put(b"a") for _ in range(12)]
    leader.queue.freeze(False)
    assert outcomes(*queued) == [None] * 12
    leader.queue.freeze(True)
    assert outcomes(*queued) == [Busy] * 12 and leader.queue.outstanding == 0
    with pytest.raises(Busy, match="neighbour"):
        leader.get(b"a")
    leader.queue.pass_time()
    leader.queue.flush()
    leader.queue.freeze(False)
    noted = []
    leader.queue.note = noted.append
    assert [leader.get(b"a")] == noted and leader.proposals == []


def test_the_time_of_an_idle_region_is_advanced_once(leader):
    leader.queue.pass_time()
    leader.queue.flush()
    leader.queue.flush()
    assert len(leader.proposals) == 1
    leader.commit()
    assert leader.applier.state.max_ts == NOW
    leader.queue.pass_time()
    leader.queue.refuse_queued()
    leader.queue.flush()
    assert leader.proposals == []


def test_a_split_holds_writes_back_but_not_reads(leader):
    leader.queue.writes.hold()
    put, other, versions = leader.put(b"a"), leader.get(b"b"), leader.scan(b"c", b"d", 4)
    assert leader.queue.unsettled_keys() is None
    leader.settle()
    assert outcomes(put, other, versions) == [None, [None], None]
    leader.queue.writes.release()
    assert leader.queue.unsettled_keys() == {b"a"}
    leader.settle()
    assert outcomes(put, versions) == [DONE, [([], False)]] and leader.applier.counts_versions


@pytest.fixture
def large(leader, monkeypatch):
    """Propose the first of the many parts of a write."""
    monkeypatch.setattr(writes, "WHOLE_BYTES_MAX", 100)
    monkeypatch.setattr(writes, "ENTRY_BYTES_MAX", 100)
    monkeypatch.setattr(parts, "PART_BYTES", 100)
    put, behind = leader.put(b"a", value=bytes(1150)), leader.put(b"b")
    leader.queue.flush()
    assert len(leader.proposals) == writes.PARTS_AHEAD_MAX and leader.queue.writes.sends_parts
    return put, behind


def test_a_large_write_goes_in_parts_with_nothing_between_them(leader, large):
    leader.commit(2)
    assert leader.queue.wants_flush
    leader.queue.flush()
    assert len(leader.proposals) == writes.PARTS_AHEAD_MAX and leader.wakes == 0
    leader.settle()
    assert outcomes(*large) == [DONE] * 2 and leader.wakes == 1 and not leader.queue.writes.sends_parts


def test_a_large_write_of_which_parts_are_missing_has_certainly_failed(leader, large):
    leader.queue.fail("moved", stays=True)
    assert outcomes(*large) == [NotLeader] * 2 and leader.queue.writes.accepts_entries


def test_a_large_write_ends_with_its_first_dropped_part(leader, large):
    leader.queue.dropped(leader.proposals[-1:], leads=True)
    assert outcomes(*large) == [Busy, None] and leader.queue.writes.accepts_entries


@pytest.mark.parametrize("count", [1, writes.PARTS_AHEAD_MAX])
def test_dropped_parts_do_not_hold_back_the_next_large_write(leader, large, count):
    dropped, leader.proposals = leader.proposals[-count:], leader.proposals[:-count]
    leader.queue.dropped(dropped, leads=True)
    leader.settle()
    again = leader.put(b"a", value=bytes(1150))
    leader.queue.flush()
    assert len(leader.proposals) == writes.PARTS_AHEAD_MAX
    leader.settle()
    assert outcomes(*large, again) == [Busy, DONE, DONE]


@pytest.mark.parametrize("applied_first", [0, 2])
def test_a_read_does_not_wait_for_the_rest_of_a_large_write_that_was_dropped(leader, large, applied_first):
    index = leader.applier.state.index
    entries = [Entry(1, index + 1 + at, data=data) for at, data in enumerate(leader.proposals[:2])]
    leader.queue.dropped(leader.proposals[2:], leads=True)
    leader.queue.refuse_queued()
    leader.queue.applied(leader.applier.apply(entries[:applied_first]))
    get = leader.get(b"a")
    leader.queue.flush()
    leader.queue.reads.confirmed([ReadState(entries[-1].index, *leader.rounds)])
    for entry in entries[applied_first:]:
        assert outcomes(get) == [None]
        leader.queue.applied(leader.applier.apply([entry]))
        leader.queue.reads.run_confirmed()
    assert outcomes(get) == [[None]] and leader.applier.state.index == index


def test_a_follower_has_caught_up_with_a_log_that_ends_in_the_middle_of_a_large_write(leader, large):
    entries = [Entry(1, leader.applier.state.index + 1 + at, data=data) for at, data in enumerate(leader.proposals)]
    # Only the applier has to be real. The other attributes describe a voter that has asked its leader.
    follower = Mock(region_id=1, serves_own_term=False, applier=leader.applier, leader_commit=entries[-1].index)
    follower.raw.state.is_learner, follower.applied_index = False, leader.applier.state.index
    catching_up = CatchingUp()
    catching_up.add([follower])
    leader.applier.apply(entries[:-1])
    assert catching_up.regions() == [1]
    leader.applier.apply(entries[-1:])
    assert catching_up.regions() == []


@pytest.mark.parametrize(("leads", "error"), [(True, Busy), (False, NotLeader)])
def test_a_dropped_entry_frees_its_keys(leader, leads, error):
    put, first = leader.put(b"b"), leader.step(AT_ONCE, NOW, b"a")
    leader.queue.flush()
    second, dropped, leader.proposals = leader.step(AT_ONCE, NOW + 1, b"a"), leader.proposals, []
    leader.queue.dropped(dropped, leads=leads)
    leader.settle()
    assert outcomes(put, first, second) == [error, error, Outcome.DONE] and put.is_settled


@pytest.mark.parametrize("then", ["committed", "not committed", "leads again", "removed"])
def test_proposed_writes_after_the_leadership_was_lost(leader, then):
    proposed = leader.put(b"a"), leader.step(AT_ONCE, NOW, b"b"), leader.get(b"c")
    leader.queue.flush()
    queued = leader.put(b"a"), leader.step(AT_ONCE, NOW, b"b"), leader.get(b"c"), leader.scan(b"", b"", 4)
    leader.queue.fail("moved", stays=then != "removed")
    assert outcomes(*proposed[1:], *queued) == [Indeterminate] + [NotLeader] * 5
    if then == "committed":
        leader.expire(writes.SUCCESSOR_NS - 1)
        leader.commit()
    elif then == "not committed":
        leader.expire(writes.SUCCESSOR_NS)
    elif then == "leads again":
        leader.queue.flush()
    assert outcomes(proposed[0]) == [DONE if then == "committed" else Indeterminate]
    assert not leader.queue.writes.has_requests and leader.queue.outstanding == 0


def test_only_a_write_that_was_proposed_is_in_doubt_at_its_deadline(leader):
    proposed = leader.put(b"a", deadline_ns=5), leader.step(AT_ONCE, NOW, b"b", deadline_ns=5)
    asked = leader.get(b"c", deadline_ns=5)
    leader.queue.flush()
    behind = leader.put(b"b", deadline_ns=5), leader.step(AT_ONCE, NOW + 1, b"a", deadline_ns=5)
    leader.queue.flush()
    queued = leader.put(b"c", deadline_ns=5), leader.get(b"c", deadline_ns=5), leader.scan(b"", b"", 4, deadline_ns=5)
    leader.gate.leased = False
    others = (asked, *behind, *queued, leader.put(b"d", deadline_ns=5))
    leader.expire(4)
    assert outcomes(*proposed, *others) == [None] * 9
    leader.expire(5)
    assert outcomes(*proposed, *others) == [Indeterminate] * 2 + [DeadlineExceeded] * 7
    read = leader.get(b"a")
    leader.queue.flush()
    leader.confirm()
    assert outcomes(read) == [None]  # the write may still take effect
    leader.settle()
    assert outcomes(read) == [[b"v"]] and leader.queue.outstanding == 0


# -- timestamps for writes --------------------------------------------------------------------------------------------
def test_a_write_waits_for_a_call_that_began_after_it_and_keeps_its_place(leader):
    leader.gate.leased = False
    first, lock = leader.put(b"a"), leader.step(PREWRITE, NOW, b"x")
    leader.gate.calls += 1
    second = leader.step(AT_ONCE, NOW, b"b")
    leader.gate.leased = True
    third = leader.put(b"c")
    leader.settle()
    assert outcomes(first, lock, second, third) == [None, Outcome.DONE, None, None] and leader.gate.watchers
    leader.gate.answered = 1
    leader.settle()
    assert outcomes(first, second, third) == [DONE, None, None]
    leader.gate.answer()
    leader.gate.watchers.clear()
    leader.settle()
    assert outcomes(second, third) == [Outcome.DONE, DONE] and not leader.gate.watchers


def undated_write(leader):
    leader.gate.leased, leader.gate.unreachable, leader.gate.bound = False, True, NOW + 100
    put = leader.put(b"a")
    leader.queue.flush()
    leader.queue.flush()
    assert len(leader.proposals) == 1 and outcomes(put) == [None]
    return put


def test_writes_without_a_coordinator_are_enclosed_in_a_span(leader):
    put = undated_write(leader)
    leader.settle()
    assert (put.reply.commit_ts, leader.applier.state.undated) == (NOW + 101, ((NOW + 100, TS_MAX),))
    leader.gate.answered = leader.gate.calls = 1  # this call began before the next undated write
    leader.put(b"b")
    leader.settle()
    assert leader.applier.state.undated == ((NOW + 100, TS_MAX),)
    parallel = leader.step(PREWRITE, NOW, b"x", secondaries=[])
    leader.settle()
    leader.gate.answer()
    leader.newest = NOW + 200
    leader.settle()
    assert leader.applier.state.undated == ((NOW + 100, NOW + 200),) and not leader.queue.wants_flush
    gets = [leader.get(b"a", read_ts=NOW + ts) for ts in (100, 101, 200, 201)]
    leader.gate.leased = True
    commits = [
        leader.step(AT_ONCE, NOW + 200, b"c"),
        leader.step(AT_ONCE, NOW + 200, b"d", flag=True),
        leader.step(AT_ONCE, NOW + 200, b"e", checks={}),
        leader.step(AT_ONCE, NOW + 201, b"f"),
    ]
    leader.settle()
    assert outcomes(*gets) == [[None], AmbiguousTimestamp, AmbiguousTimestamp, [b"v"]]
    assert outcomes(parallel, *commits) == [Outcome.TOO_OLD] * 2 + [Outcome.DONE] * 3


def test_dropped_entries_of_a_span(leader):
    put = undated_write(leader)
    leader.queue.dropped([leader.proposals.pop()], leads=True)
    assert outcomes(put) == [Busy] and not leader.queue.writes.has_requests
    undated_write(leader)
    leader.settle()
    leader.gate.answer()
    leader.queue.flush()
    assert not leader.queue.wants_flush
    leader.queue.dropped([leader.proposals.pop()], leads=True)
    leader.now = writes.CLOSE_PAUSE_NS - 1
    assert not leader.queue.wants_flush
    leader.now += 1
    assert leader.queue.wants_flush
    leader.queue.flush()
    leader.gate.answer()
    leader.queue.writes.release()  # as after a merge, which may have brought newer undated writes
    leader.queue.flush()
    assert leader.proposals == []
    leader.gate.answer()
    leader.settle()
    assert leader.applier.state.undated[0][1] < TS_MAX


def test_a_region_of_an_earlier_release_begins_to_record_its_spans(leader):
    leader.applier.state.undated = None
    read = leader.get(b"a", read_ts=NOW + 5)
    leader.settle()
    assert outcomes(read) == [[None]] and leader.applier.state.undated == ()


# -- reads ------------------------------------------------------------------------------------------------------------
def test_a_read_waits_only_for_the_writes_that_may_precede_it(leader):
    leader.put(b"b")
    leader.step(PREWRITE, NOW - 5, b"x")
    leader.queue.flush()
    waiting = [leader.get(b"b"), leader.get(b"q", read_ts=NOW + 1), leader.scan(b"b", b"c"), leader.scan(b"a", b"")]
    free = [leader.get(b"a", b"x"), leader.get(b"b", read_ts=NOW), leader.scan(b"a", b"b")]
    mixed = [leader.submit(ReadRequest, reads=[(b"c", b"d", 0, 0), key], all_gets=False) for key in (b"b", b"c")]
    leader.queue.flush()
    leader.confirm()
    assert outcomes(*waiting, mixed[0]) == [None] * 5 and None not in outcomes(*free, mixed[1])
    leader.commit()
    assert outcomes(*waiting[:3]) == [[b"v"], [None], [([(b"b", b"v")], False)]]


def test_a_follower_request_waits_for_all_writes_in_flight(leader, monkeypatch):
    monkeypatch.setattr(request_queue, "DEFERRED_MAX", 2)
    resumed = []
    assert not leader.queue.defer(pytest.fail)
    for key in (b"a", b"b", b"c"):
        leader.put(key)
        leader.queue.flush()
        assert leader.queue.defer(lambda key=key: resumed.append(key))
    leader.commit(2)
    assert leader.queue.wants_flush
    leader.queue.flush()
    assert resumed == [b"b"]
    leader.queue.fail("moved")
    assert not leader.queue.wants_flush


def test_a_follower_answers_reads_when_it_has_caught_up_in_time(leader):
    def ask(ahead, **fields):
        get = leader.get(b"a", **fields)
        leader.queue.flush_follower(asks=True)
        leader.confirm(ahead)
        return get

    leader.put(b"a")
    leader.queue.flush()
    put, soon, in_order, far = leader.put(b"b"), ask(1), ask(0), ask(reads.FOLLOWER_LAG_MAX)
    assert outcomes(put, soon, in_order, far, ask(reads.FOLLOWER_LAG_MAX + 1)) == [NotLeader, None, [None], None, Busy]
    leader.commit()
    leader.expire(request_queue.FOLLOWER_WAIT_NS - 1)
    assert outcomes(soon, far) == [[b"v"], None]
    leader.expire(request_queue.FOLLOWER_WAIT_NS)
    confirmed, unasked = ask(1), leader.get(b"a")
    leader.queue.flush_follower(asks=False)
    unconfirmed = leader.get(b"a")
    leader.queue.flush_follower(asks=True)
    leader.queue.reads.refuse_unconfirmed()
    leader.confirm()
    assert outcomes(far, confirmed, unasked, unconfirmed) == [DeadlineExceeded, None, NotLeader, NotLeader]
    leader.applier.state.index += 1
    leader.queue.snapshot_installed()
    assert outcomes(confirmed) == [[b"v"]]


def test_reads_that_a_replica_cannot_serve(leader):
    leader.applier.collected_ts = NOW
    old, oldest_kept, moved = leader.get(b"a", read_ts=NOW - 1), leader.get(b"a", read_ts=NOW), leader.get(b"a")
    moved.range_version += 1
    leader.settle()
    assert outcomes(old, oldest_kept, moved) == [PreconditionFailed, [None], EpochNotMatch]


def test_a_large_answer_names_the_timestamp_for_its_rest(leader):
    undated_write(leader)
    leader.settle()
    part, at_ts = (leader.get(b"a", b"a", answer_bytes_max=1, read_ts=ts) for ts in (0, NOW))
    whole, unlimited = leader.get(b"a", answer_bytes_max=1), leader.get(b"a", b"a")
    leader.settle()
    assert outcomes(part, at_ts, unlimited) == [[b"v"], [None, None], [b"v", b"v"]]
    assert (part.resume_ts, whole.resume_ts, leader.kept) == (NOW + 101, 0, [NOW + 101])
    rest = leader.get(b"a", read_ts=part.resume_ts)  # it is in the span, but the region itself has chosen it
    leader.settle()
    assert outcomes(rest) == [[b"v"]]


@pytest.mark.parametrize(("then", "outcome"), [("room", [None]), ("late", DeadlineExceeded), ("gone", RegionNotFound)])
def test_a_read_waits_for_its_slow_client(leader, then, outcome):
    class ReplyStream:
        full = True

        def hold(self, request, resume):
            self.resume = resume

    get = leader.get(b"a", stream=(stream := ReplyStream()), deadline_ns=5)
    leader.settle()
    assert outcomes(get) == [None] and leader.queue.outstanding == 0
    leader.now = 5 if then == "late" else 4
    if then == "gone":
        leader.queue.close("removed")
    stream.resume()
    assert outcomes(get) == [outcome] and leader.queue.outstanding == 0


@pytest.fixture
def expiring(leader):
    """Store a value that expires in a second, and return that time."""
    leader.step(AT_ONCE, NOW, b"a", expiries={b"a": 2000})
    leader.settle()
    return 2000


def test_a_value_that_may_have_expired_waits_for_the_time(leader, expiring):
    leader.estimate_ms = expiring - 1
    early = leader.get(b"a")
    leader.settle()
    leader.estimate_ms, leader.newest = expiring, (expiring - 1) * MS
    get = leader.get(b"a")
    leader.settle()
    assert outcomes(early, get) == [[b"v"], None] and leader.asked
    leader.newest = expiring * MS
    leader.settle()
    assert outcomes(get) == [[None]] and not leader.queue.wants_flush


def test_nothing_expires_while_no_coordinator_answers(leader, expiring):
    leader.estimate_ms = expiring
    patient, hasty = leader.get(b"a"), leader.get(b"a", deadline_ns=5)
    leader.settle()
    leader.expire(reads.NO_TIME_NS - 1)
    assert outcomes(patient, hasty) == [None, DeadlineExceeded]
    leader.expire(reads.NO_TIME_NS)
    at_once = leader.get(b"a")
    leader.settle()
    assert outcomes(patient, at_once) == [[b"v"]] * 2


def test_a_value_that_one_reader_has_seen_expired_is_expired_for_the_next(leader, expiring):
    at_ts = leader.get(b"a", read_ts=expiring * MS)
    leader.settle()
    on_follower = leader.get(b"a")
    leader.queue.flush_follower(asks=True)
    leader.confirm()
    newest = leader.get(b"a")
    leader.settle()
    assert outcomes(at_ts, on_follower, newest) == [[None], NotLeader, [None]]


@pytest.mark.parametrize("then", ["ends", "late", "gone"])
def test_a_scan_over_deleted_keys_goes_on_in_steps(leader, then, monkeypatch):
    monkeypatch.setattr("nokv.cluster.raftstore.data.scans.ROWS_PER_SLICE", 2)
    leader.put(*(b"%d" % number for number in range(9)), value=None)
    leader.put(b"a")
    leader.settle()
    scan = leader.scan(b"", b"", deadline_ns=5)
    leader.settle()
    leader.put(b"8")
    leader.settle()
    leader.now = 5 if then == "late" else 4
    if then == "gone":
        leader.queue.close("removed")
    (advance,) = leader.steps
    assert sum(iter(advance, False)) > 1 or then != "ends"
    found = scan.reply.outcome[0][0] if then == "ends" else scan.reply.outcome
    assert found == {"ends": [(b"a", b"v")], "late": DeadlineExceeded, "gone": RegionNotFound}[then]


# -- steps beside each other and beside plain writes ------------------------------------------------------------------
def test_requests_for_one_key_go_in_the_order_of_their_arrival(leader):
    blind = {"flag": True}
    order = [
        leader.put(b"a"),
        leader.step(AT_ONCE, NOW - 1, b"a", b"b", **blind),
        leader.step(AT_ONCE, NOW - 2, b"b", **blind),
        leader.put(b"b"),
        leader.step(AT_ONCE, NOW - 3, b"b", **blind),
    ]
    free = [leader.put(b"c"), leader.step(AT_ONCE, NOW - 4, b"d")]
    for done in range(1, 6):
        assert leader.queue.wants_flush
        leader.queue.flush()
        leader.commit()
        assert [one.answered for one in order] == [at < done for at in range(5)] and all(one.answered for one in free)
    assert [one.reply.commit_ts for one in order] == sorted({one.reply.commit_ts for one in order})


def test_steps_commit_above_what_their_clients_have_seen_and_later_writes_above_them(leader):
    at_once = leader.step(AT_ONCE, NOW, b"a", seen_ts=NOW + 10)
    leader.settle()
    lock = leader.step(PREWRITE, NOW + 20, b"b")
    leader.settle()
    assert (at_once.reply.commit_ts, lock.reply.commit_ts, leader.applier.state.max_ts) == (NOW + 11, 0, NOW + 20)
    leader.step(StepKind.RESOLVE, NOW + 20, b"b", ts=NOW + 30)
    leader.queue.flush()
    put = leader.put(b"c")
    leader.settle()
    assert put.reply.commit_ts == NOW + 31


def test_an_answer_that_writes_nothing_waits_for_a_quorum(leader):
    unchanged = leader.step(StepKind.HEARTBEAT, NOW, b"a")
    leader.queue.flush()
    assert outcomes(unchanged) == [None] and leader.proposals == []
    leader.confirm()
    assert outcomes(unchanged) == [Outcome.ROLLED_BACK]


def blocked_writes(leader, **fields):
    leader.step(PREWRITE, NOW - 9, b"a")
    leader.settle()
    submitted = [
        leader.step(AT_ONCE, NOW - 1, b"a"),
        leader.put(b"b", b"a", **fields),
        leader.step(AT_ONCE, NOW - 2, b"a", flag=True, **fields),
        leader.step(StepKind.PUT_IF_VERSION, NOW, b"a", **fields),
    ]
    leader.settle()
    assert outcomes(*submitted) == [Outcome.LOCKED, None, None, None] and leader.queue.writes.has_requests
    return submitted[1:]


def test_writes_that_have_read_nothing_queue_behind_a_lock(leader):
    queued = blocked_writes(leader)
    assert not leader.queue.wants_flush and leader.queue.unsettled_keys() == {b"a", b"b"}
    leader.step(StepKind.ROLL_BACK, NOW - 9, b"a")
    leader.settle()
    leader.settle()
    assert outcomes(*queued) == [DONE, Outcome.DONE, Outcome.CONFLICT]


@pytest.mark.parametrize(("deadline_ns", "until_ns"), [(SECOND_NS, step_queue.LOCK_WAIT_NS), (1000, 500)])
def test_a_write_is_told_of_a_lock_that_stays(leader, deadline_ns, until_ns):
    queued = blocked_writes(leader, deadline_ns=deadline_ns)
    wakes = leader.wakes
    leader.expire(until_ns - 1)
    assert not leader.queue.wants_flush and leader.wakes == wakes
    leader.expire(until_ns)
    assert leader.wakes == wakes + 1
    leader.settle()
    assert outcomes(*queued) == [[KeyLocked], Outcome.LOCKED, Outcome.LOCKED]


def test_queued_writes_are_refused_with_the_others(leader):
    queued = blocked_writes(leader)
    leader.queue.refuse_queued()
    assert outcomes(*queued) == [NotLeader] * 3 and not leader.queue.writes.has_requests


def test_a_range_lock_runs_alone_and_holds_writers_of_its_range(leader):
    before, lock, after = leader.put(b"x"), leader.step(StepKind.LOCK_RANGES, NOW, b"a", value=b"c"), leader.put(b"y")
    leader.queue.flush()
    leader.commit()
    assert not after.answered and before.answered != lock.answered
    inside, outside = leader.put(b"b"), leader.put(b"c")
    leader.settle()
    assert outcomes(before, lock, after, inside, outside) == [DONE, Outcome.DONE, DONE, None, DONE]
    leader.step(StepKind.RESOLVE, NOW, b"a", ts=NOW + 9)
    leader.settle()
    assert inside.reply.commit_ts == NOW + 10


def test_readers_push_a_commit_only_twice(leader):
    leader.step(PREWRITE, NOW, b"a")
    commits = []
    for number in range(1, 4):
        leader.step(StepKind.CHECK_STATUS, NOW, b"a", ts=NOW, reader_ts=NOW + 10 * number)
        leader.settle()
        commits.append(leader.step(COMMIT, NOW, b"a", ts=NOW + 10 * number))
        leader.settle()
    assert outcomes(*commits) == [Outcome.TOO_EARLY, Outcome.TOO_EARLY, Outcome.DONE]


@pytest.mark.parametrize("counts", [False, True], ids=["compiled", "counting versions"])
def test_members_of_a_group_that_share_a_key(leader, counts):
    if counts:
        leader.scan(b"", b"", 4)
        leader.settle()
    group = leader.group(
        step(AT_ONCE, NOW - 1, b"a", checks={}),
        step(AT_ONCE, NOW - 2, b"a", value=b"last", checks={}),
        step(AT_ONCE, NOW - 3, b"b", checks={b"a": b""}),
        step(AT_ONCE, NOW - 4, b"a"),
        step(PREWRITE, NOW + 50, b"c"),
        step(AT_ONCE, NOW - 5, b"c", checks={}),
        step(AT_ONCE, NOW - 6, b"d"),
    )
    leader.settle()
    done, overwrite = Outcome.DONE, None if counts else Outcome.DONE
    assert outcomes(group) == [[done, overwrite, Outcome.CONFLICT, None, done, None, done]]
    get = leader.get(b"a", b"b", b"c", b"d")
    leader.settle()
    assert outcomes(get) == [[b"v" if counts else b"last", None, KeyLocked, b"v"]]
    assert (group.reply.commit_ts, leader.applier.state.max_ts) == (NOW + 1, NOW + 51)


def test_the_records_of_steps_are_bounded(leader, monkeypatch):
    monkeypatch.setattr(step_queue, "RECORDS_BYTES_MAX", 300)
    monkeypatch.setattr(step_queue, "STEP_RECORDS_BYTES_MAX", 500)
    fits = [leader.step(AT_ONCE, NOW, b"%d" % number, value=bytes(150)) for number in range(3)]
    too_large = leader.step(AT_ONCE, NOW, b"x", b"y", value=bytes(220))
    leader.queue.flush()
    assert len(leader.proposals) == 2
    leader.commit()
    assert outcomes(*fits, too_large) == [Outcome.DONE] * 3 + [UsageError]
    leader.step(PREWRITE, NOW, b"a", value=bytes(200))
    leader.settle()
    monkeypatch.setattr(step_queue, "ANSWERS_BYTES_MAX", 400)
    groups = [leader.group(*(step(AT_ONCE, NOW + at, b"a") for at in range(1, count))) for count in (2, 3)]
    leader.settle()
    assert outcomes(*groups) == [[Outcome.LOCKED], UsageError]


def test_each_step_and_each_entry_is_above_the_newest_timestamp_of_any_client(leader):
    steps = [leader.step(AT_ONCE, NOW - at, b"%d" % at, seen_ts=NOW + 10 * at) for at in (1, 2)]
    leader.settle()
    assert [one.reply.commit_ts for one in steps] == [NOW + 21, NOW + 22]


@pytest.mark.parametrize("counts", [False, True], ids=["compiled", "counting versions"])
def test_a_read_at_a_timestamp_waits_for_a_step_that_commits_below_it(leader, counts, monkeypatch):
    if counts:
        leader.scan(b"", b"", 4)
        leader.settle()
    else:
        monkeypatch.setattr(step_queue, "carry_out", pytest.fail)  # usual steps stay in the compiled loop
    leader.step(AT_ONCE, NOW, b"a")
    leader.queue.flush()
    get = leader.get(b"a", read_ts=NOW + 5)
    leader.queue.flush()
    leader.confirm()
    assert outcomes(get) == [None]
    leader.commit()
    assert outcomes(get) == [[b"v"]]


def test_versions_are_counted_from_the_step_that_first_asks_for_one(leader):
    def version(key):
        scan = leader.scan(key, key + b"\0", 4)
        leader.settle()
        return int.from_bytes(scan.reply.outcome[0][0][0][1][:8], "big")

    leader.put(b"a")
    leader.settle()
    leader.step(StepKind.PUT_IF_VERSION, NOW + 5, b"dropped")
    leader.queue.flush()
    leader.queue.dropped([leader.proposals.pop()], leads=True)
    leader.step(StepKind.PUT_IF_VERSION, NOW + 6, b"b")
    leader.step(AT_ONCE, NOW + 7, b"a")
    leader.settle()
    assert leader.applier.counts_versions and version(b"a") == 2
    leader.queue.fail("moved", stays=True)
    leader.step(AT_ONCE, NOW + 20, b"a")
    leader.settle()
    assert version(b"a") == 3


def test_a_read_goes_on_when_the_write_before_it_has_expired(leader):
    leader.gate.leased = False
    put, get = leader.put(b"a", deadline_ns=5), leader.get(b"a")
    leader.settle()
    leader.expire(5)
    assert outcomes(put, get) == [DeadlineExceeded, [None]]


def test_the_pushes_of_old_transactions_are_forgotten(leader, monkeypatch):
    monkeypatch.setattr(step_queue, "PUSHED_MAX", 2)
    for number in range(3):
        leader.step(PREWRITE, NOW - number, b"%d" % number)
        leader.step(COMMIT, NOW - number, b"%d" % number, ts=1)
        leader.settle()
    assert leader.queue.writes.steps._pushes == {NOW - 1: 1, NOW - 2: 1}


def test_a_region_begins_to_record_spans_before_its_first_undated_write(leader):
    leader.applier.state.undated = None
    undated_write(leader)
    leader.settle()
    assert leader.applier.state.undated == ((NOW + 100, TS_MAX),)
