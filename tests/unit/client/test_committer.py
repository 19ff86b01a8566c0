"""The timestamp that a commit chooses, and what it concludes from lost and refused steps. Time is virtual."""

import asyncio
from types import SimpleNamespace

from nokv.client.backend import Commit
from nokv.client.hold import Hold
from nokv.client.readset import ReadSet
from nokv.client.txn.commit import TTL_MS, Committer
from nokv.client.txn.finishing import Finishing
from nokv.client.txn.ranges import RangeLocks
from nokv.cluster.mvcc.requests import (
    CheckKeys,
    CommitAtOnce,
    CommitLocks,
    Forget,
    Heartbeat,
    LockRanges,
    Prewrite,
    Resolve,
    RollBack,
    digest_of,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.errors import Closed, Conflict, Corruption, Indeterminate, KeyLocked, ReadOnly
from tests.unit.client.lock_records import locked
from tests.unit.client.scripted_regions import LOCKED_AT, ScriptedRegions
from tests.unit.client.virtual_time import now, results, virtual

START_TS = 10
LOST = Indeterminate("the connection broke")


def done(timestamp):
    return Answer(Outcome.DONE, timestamp)


def after(seconds, answer):
    return lambda: asyncio.sleep(seconds, answer)


async def commit(regions, keys=(b"a", b"z"), *, has_read=True, checks=False, ranges=(), timeout_s=5, **fields):
    """Commit and clean up. Return the commit timestamp or the class of the error. With `checks`, reads are repeated."""

    async def read_keys(keys, timestamp, deadline, follower):
        assert regions.steps.passing(timestamp) == [START_TS] and not follower
        regions.checked.append((timestamp, timestamp in regions.steps.pushed))
        return [b"unchanged"]

    reads, finishing, regions.checked = ReadSet(), Finishing(), []
    reads.values = {b"only read": b"unchanged"} if checks else {}
    request = Commit([(key, b"") for key in keys], {}, Hold(START_TS), now(), has_read, reads, **fields)
    locks = RangeLocks(regions, regions.steps, ranges) if ranges else None
    reader = SimpleNamespace(read_keys=read_keys)
    committer = Committer(regions, regions, reader, finishing, regions.steps, request, locks)
    (result,) = await results(task := asyncio.create_task(committer.commit(now() + timeout_s)))
    regions.error = None if isinstance(result, int) else task.exception()
    await finishing.wait()
    await asyncio.sleep(0.01)
    committer.check()
    assert request.hold.released and not regions.steps.checking and not regions.steps.pushed
    assert len(asyncio.all_tasks()) == 1
    return result


def commits(regions):
    return sorted({(key, step.commit_ts) for step in regions.of(CommitLocks) for key, _ in step.mutations})


def rolled_back(regions):
    return {key for step in regions.of(RollBack) for key, _ in step.mutations}


# -- the commit timestamp ---------------------------------------------------------------------------------------------
@virtual
async def test_a_commit_is_as_late_as_its_latest_lock_demands():
    for options in ({}, {"has_read": False}, {"ranges": [(b"b", b"c")]}):
        for key in (b"a", b"z"):
            for first_answers in ([], [locked(key, 20)]):
                regions = ScriptedRegions(b"m")
                regions.answer(Prewrite, key, *first_answers, done(500))
                assert await commit(regions, **options) == 500 and commits(regions) == [(b"a", 500), (b"z", 500)]


@virtual
async def test_a_range_delete_is_as_late_as_its_latest_lock_demands():
    for has_read in (False, True):
        for kind, key in ((Prewrite, b"a"), (LockRanges, b"b"), (LockRanges, b"m")):
            regions = ScriptedRegions(b"m")
            regions.answer(kind, key, done(500))
            assert await commit(regions, [b"a"], has_read=has_read, ranges=[(b"b", b"x")]) == 500
            assert [step.commit_ts for step in regions.of(Resolve)] == [500, 500]


@virtual
async def test_reads_are_checked_again_only_if_a_reader_has_pushed_the_commit_beyond_the_check():
    for earliest, answers, checked in (
        (101, [], [(101, False)]),
        (LOCKED_AT, [LOST], [(101, False)]),
        (LOCKED_AT, [Answer(Outcome.TOO_EARLY, 102)], [(101, False), (102, True)]),
    ):
        regions = ScriptedRegions(b"m")
        regions.answer(Prewrite, b"z", done(earliest))
        regions.answer(CommitLocks, b"a", *answers)
        assert await commit(regions, checks=True) == checked[-1][0] and regions.checked == checked


# -- doubt ------------------------------------------------------------------------------------------------------------
@virtual
async def test_a_parallel_commit_that_fails_before_all_answers_have_come_finds_out_its_outcome():
    for one_store in (False, True):
        for error in (Closed("the client is closing"), Corruption("a malformed answer")):
            for found, expected in ((done(70), 70), (Answer(Outcome.ROLLED_BACK), type(error))):
                regions = ScriptedRegions(b"m", one_store=one_store)
                regions.answer(Prewrite, b"z", error)
                regions.answer(CheckKeys, b"z", found)
                assert await commit(regions) == expected
                assert all(step.lock_expired for step in regions.of(CheckKeys))
                assert rolled_back(regions) == (set() if expected == 70 else {b"a", b"z"})
                assert commits(regions) == ([(b"a", 70), (b"z", 70)] if expected == 70 else [])


@virtual
async def test_a_recovery_that_fails_is_indeterminate_and_goes_on_in_the_background():
    regions = ScriptedRegions(b"m")
    regions.answer(Prewrite, b"z", Corruption("a malformed answer"))
    regions.answer(CheckKeys, b"z", ReadOnly("not now"), done(70))
    regions.answer(RollBack, b"a", Answer(Outcome.COMMITTED, 70))
    assert await commit(regions, has_read=False) is Indeterminate
    assert commits(regions) == [(b"a", 70), (b"z", 70)] and all(step.lock_expired for step in regions.of(CheckKeys))


@virtual
async def test_a_step_that_is_too_old_is_a_conflict_unless_an_earlier_one_may_have_committed():
    too_old = Answer(Outcome.TOO_OLD)
    for kind, keys, options in (
        (CommitAtOnce, [b"a"], {}),
        (Prewrite, [b"a", b"z"], {}),
        (CommitLocks, [b"a", b"z"], {"checks": True}),
    ):
        for answers, expected in (([too_old], Conflict), ([LOST, too_old], Indeterminate)):
            regions = ScriptedRegions(b"m")
            regions.answer(kind, b"a", *answers)
            regions.answer(CheckKeys, b"a", too_old)
            regions.answer(CheckKeys, b"z", Answer(Outcome.ROLLED_BACK))
            regions.answer(RollBack, b"a", too_old)
            assert await commit(regions, keys, **options) is expected, (kind, answers)
            assert ("too long ago" if expected is Conflict else "no longer knows") in str(regions.error)


@virtual
async def test_a_lost_prewrite_of_two_phases_leaves_no_doubt():
    regions = ScriptedRegions(b"m")
    regions.answer(Prewrite, b"z", LOST, ReadOnly("not now"))
    assert await commit(regions, checks=True, ranges=[(b"b", b"c")]) is ReadOnly
    assert rolled_back(regions) == {b"a", b"z"} and [step.commit_ts for step in regions.of(Resolve)] == [0]


@virtual
async def test_a_refused_range_lock_is_a_conflict_that_removes_all_locks():
    regions = ScriptedRegions(b"m")
    regions.answer(Prewrite, b"a", after(9, done(LOCKED_AT)))
    regions.answer(LockRanges, b"b", Answer(Outcome.TOO_OLD))
    assert await commit(regions, [b"a"], has_read=False, ranges=[(b"b", b"c")]) is Conflict
    assert rolled_back(regions) == {b"a"} and not commits(regions)


@virtual
async def test_a_refused_prewrite_is_a_conflict_even_if_an_earlier_one_was_lost():
    for checks in (False, True):
        regions, refused = ScriptedRegions(b"m"), Answer(Outcome.ROLLED_BACK)
        regions.answer(Prewrite, b"z", LOST, refused)
        regions.answer(CheckKeys, b"z", refused)
        assert await commit(regions, checks=checks) is Conflict and "rolled back" in str(regions.error)
        assert rolled_back(regions) == {b"a", b"z"} and not commits(regions)


@virtual
async def test_the_answer_to_a_repeated_commit_ends_the_doubt():
    regions = ScriptedRegions(b"m")
    regions.answer(CommitLocks, b"a", LOST, Answer(Outcome.TOO_EARLY, 500), ReadOnly("not now"))
    assert await commit(regions, ranges=[(b"b", b"c")]) is ReadOnly


@virtual
async def test_a_commit_by_value_that_conflicts_is_rolled_back_only_if_an_attempt_is_unanswered():
    conflict = Answer(Outcome.CONFLICT, key=b"a")
    for values, answers, status, expected in (
        ({b"a": b""}, [conflict], None, Conflict),
        (None, [LOST, conflict], None, Conflict),
        ({b"a": b""}, [LOST, conflict], Answer(Outcome.ROLLED_BACK), Conflict),
        ({b"a": b""}, [LOST, conflict], Answer(Outcome.COMMITTED, 70), 70),
    ):
        regions = ScriptedRegions()
        regions.answer(CommitAtOnce, b"a", *answers)
        regions.answer(RollBack, b"a", status)
        assert await commit(regions, [b"a"], values=values) == expected
        assert len(regions.of(RollBack)) == (status is not None)


@virtual
async def test_a_commit_by_value_names_what_it_has_read_and_the_newest_timestamp_that_its_client_has_seen():
    for splits, checks in (([], [{b"a": digest_of(b"old")}]), ([b"m"], [{b"a": digest_of(b"old")}, {}])):
        regions = ScriptedRegions(*splits, one_store=True)
        regions.seen_ts = 40
        assert await commit(regions, values={b"a": b"old"}) == LOCKED_AT
        assert [(step.checks, step.after_ts) for step in regions.sent] == [(one, 40) for one in checks]


# -- the locks of other transactions ----------------------------------------------------------------------------------
def meets_live_locks(regions):
    regions.steps.is_alive = lambda error, older_than: older_than == START_TS
    return regions


@virtual
async def test_a_commit_gives_way_to_an_earlier_transaction():
    for kind, key, answers, options in (
        (Prewrite, b"z", [locked(b"z", 5)], {"checks": True}),
        (Prewrite, b"z", [locked(b"z", 5)] * 2, {}),
        (Prewrite, b"z", [LOST, locked(b"z", 5)], {}),
        (LockRanges, b"b", [locked(b"b", 5)], {"ranges": [(b"b", b"c")]}),
    ):
        regions = meets_live_locks(ScriptedRegions(b"m"))
        regions.answer(kind, key, *answers)
        regions.answer(CheckKeys, b"z", Answer(Outcome.ROLLED_BACK))
        assert await commit(regions, **options) is Conflict and rolled_back(regions) == {b"a", b"z"}
        assert regions.error.first == key


@virtual
async def test_a_commit_that_may_have_happened_before_a_split_does_not_give_way():
    async def split_and_break():
        regions.routes = ScriptedRegions(b"m").routes
        raise LOST

    regions, committed = meets_live_locks(ScriptedRegions()), Answer(Outcome.COMMITTED, 70)
    regions.answer(CommitAtOnce, b"a", split_and_break)
    regions.answer(Prewrite, b"a", committed)
    regions.answer(Prewrite, b"z", locked(b"z", 5), locked(b"z", 6), committed)
    assert await commit(regions) == 70 and not commits(regions) and not rolled_back(regions)


@virtual
async def test_only_a_commit_that_has_read_stops_waiting_when_it_is_overtaken():
    for kind, keys in ((CommitAtOnce, [b"a"]), (Prewrite, [b"a", b"z"])):
        for has_read, owners, expected in (
            (True, [20, 20, 21], Conflict),
            (True, [20, 20, 20], LOCKED_AT),
            (False, [20, 20, 21], LOCKED_AT),
        ):
            regions = ScriptedRegions(b"m")
            regions.answer(kind, b"a", *(locked(b"a", start_ts) for start_ts in owners))
            assert await commit(regions, keys, has_read=has_read) == expected
    regions = ScriptedRegions()
    regions.answer(CommitAtOnce, b"a", *[locked(b"a", 20)] * 99)
    assert await commit(regions, [b"a"], timeout_s=0.1) is KeyLocked


@virtual
async def test_a_writer_that_has_read_nothing_does_not_wait_for_its_primary_key_with_other_locks():
    for blocked, expected in (([b"a"], Conflict), ([b"z"], LOCKED_AT), ([b"a", b"z"], LOCKED_AT)):
        regions = ScriptedRegions(b"m", one_store=True)
        for key in blocked:
            regions.answer(Prewrite, key, locked(key, 20))
        assert await commit(regions, has_read=False) == expected


@virtual
async def test_a_plain_range_delete_takes_its_locks_at_once_and_any_other_locks_its_keys_first():
    for keys, has_read, is_first in (([b"a"], False, False), ([b"a"], True, True), ([b"a", b"d"], False, True)):
        regions = ScriptedRegions()

        async def prewrite(regions=regions, is_first=is_first):
            assert bool(regions.of(LockRanges)) is not is_first
            return done(500)

        regions.answer(Prewrite, b"a", prewrite)
        assert await commit(regions, keys, has_read=has_read, ranges=[(b"b", b"c")]) == 500


# -- heartbeats and the clean-up --------------------------------------------------------------------------------------
@virtual
async def test_heartbeats_extend_the_primary_lock_even_after_one_has_failed():
    for checks in (False, True):
        regions = ScriptedRegions(b"m")
        regions.delay_s = 0
        regions.answer(Prewrite, b"z", LOST, after(3.5, done(LOCKED_AT)))
        regions.answer(Heartbeat, b"a", ReadOnly("not now"))
        await commit(regions, checks=checks)
        beats = [(step.mutations[0][0], step.lock_ttl_ms) for step in regions.of(Heartbeat)]
        assert beats == [(b"a", TTL_MS + age_ms) for age_ms in (1000, 2000, 3000)] and regions.kept


@virtual
async def test_the_outcome_is_forgotten_only_after_every_key_has_been_committed():
    for checks in (False, True):
        for answers, forgets in (
            ([], 1),
            ([LOST], 1),
            ([Answer(Outcome.TOO_OLD)], 0),
            ([LOST, Answer(Outcome.TOO_OLD)], 0),
        ):
            regions = ScriptedRegions(b"m")
            regions.answer(CommitLocks, b"z", *answers)
            await commit(regions, [b"a", b"b", b"z"], checks=checks)
            assert [step.mutations[0][0] for step in regions.of(Forget)] == [b"a"] * forgets
            first, *others = regions.of(CommitLocks)
            assert first.records_outcome and len(first.mutations) == 2
            assert not any(step.records_outcome for step in others) and len(others) == 1 + (LOST in answers)


@virtual
async def test_the_outcome_is_kept_if_one_of_several_regions_refuses_to_commit_its_keys():
    regions = ScriptedRegions(b"f", b"m")
    regions.answer(CommitLocks, b"g", Answer(Outcome.TOO_OLD))
    assert await commit(regions, [b"a", b"g", b"z"]) == LOCKED_AT and not regions.of(Forget)


@virtual
async def test_a_parallel_commit_records_its_outcome_even_if_the_first_attempt_is_lost():
    for answer, keys in ((done(LOCKED_AT), [b"a", b"a", b"b", b"z"]), (Answer(Outcome.TOO_OLD), [b"a", b"a"])):
        regions = ScriptedRegions(b"m")
        regions.answer(CommitLocks, b"a", LOST, answer)
        assert await commit(regions, [b"a", b"b", b"z"]) == LOCKED_AT
        assert [step.mutations[0][0] for step in regions.of(CommitLocks)] == keys
