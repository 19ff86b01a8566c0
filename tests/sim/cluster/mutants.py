"""Planted bugs for the execution plane and its clients. The simulator must find each one, which proves its checks.

A mutant replaces a few functions of the product while one schedule runs. Each breaks one rule on which transactions,
splits, reads or recovery depend.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from nokv.client.cluster_backend import ClusterBackend
from nokv.client.txn import versions as versions_module
from nokv.client.txn.commit import Committer
from nokv.client.txn.oracle import UNREAD_MS
from nokv.cluster.coordinator.write_leases import WriteLeases
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.mvcc import FAMILY_LOCK, TS_MAX, MvccReader
from nokv.cluster.mvcc import requests as requests_module
from nokv.cluster.mvcc import steps as steps_module
from nokv.cluster.mvcc.counting import present_token
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.mvcc.requests import (
    CommitLocks,
    Step,
    StepKind,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.cluster.raftstore.data import snapshot as snapshot_module
from nokv.cluster.raftstore.kv import spanning_steps
from nokv.cluster.raftstore.kv.checked_reads import RegionRead
from nokv.cluster.raftstore.kv.spanning_read import SpanningRead
from nokv.cluster.raftstore.locks.cleanup import CommitCleanup
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.operations.publisher import EventPublisher
from nokv.cluster.raftstore.replica import step_queue as transactions_module
from nokv.cluster.raftstore.replica.applier import Applied, Applier
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.replica.reads import ReadQueue, RoundRequest
from nokv.cluster.raftstore.replica.request_queue import RequestQueue
from nokv.cluster.raftstore.replica.timestamp_gate import TimestampGate
from nokv.cluster.raftstore.replica.writes import WriteQueue
from nokv.cluster.raftstore.request import ReadRequest
from nokv.cluster.raftstore.topology import snapshots
from nokv.cluster.timestamps import physical_ms
from tests.sim.control.mutants import CONTROL_MUTANTS, Patch


# -- transactions -----------------------------------------------------------------------------------------------------
def _secondaries_first(original: Any) -> Any:
    """The other keys are committed before the primary key, which decides."""

    async def commit_primary(self: Committer, earliest: int) -> set[int]:
        deadline = self._limit.deadline
        commit_ts = max(earliest, await self._oracle.timestamp(deadline, UNREAD_MS))
        others = [(key, None) for key, _ in self._writes[1:]]

        async def act(route: Any, positions: list[int]) -> None:
            keys = [others[at] for at in positions]
            await self._steps.ask(route, CommitLocks(self._start_ts, keys, commit_ts=commit_ts), deadline)

        await self._sender.everywhere(others, act, deadline)
        done: set[int] = await original(self, commit_ts)
        return done

    return commit_primary


def _readers_skip_locks(original: Any) -> Any:
    return lambda *_: {}


def _live_ones_are_resolved(original: Any) -> Any:
    """A client that finds a lock assumes that its owner has died, and does not roll back the primary key."""

    def check_status(*arguments: Any, **more: Any) -> Answer:
        answer: Answer = original(*arguments, **more)
        return Answer(Outcome.ROLLED_BACK) if answer.outcome is Outcome.ALIVE else answer

    return check_status


def _first_lock_wins(original: Any) -> Any:
    """A lock is granted even if the key was committed after the transaction began."""

    def refuse(*arguments: Any) -> Answer | None:
        answer: Answer | None = original(*arguments)
        return None if answer is not None and answer.outcome is Outcome.CONFLICT else answer

    return refuse


def _usual_steps_skip_locks(original: Any) -> Any:
    """The compiled loop takes a step for usual although its key is locked."""
    return lambda run, steps, view, locked, **options: original(run, steps, view, (), **options)


def _half_is_enough(original: Any) -> Any:
    """A parallel commit that has locked only some of its keys counts as committed."""

    def check_keys(view: Any, batch: Any, keys: Any, *, start_ts: int, expired: bool) -> Answer:
        answer: Answer = original(view, batch, keys, start_ts=start_ts, expired=False)
        return Answer(Outcome.DONE) if answer.outcome is Outcome.ALIVE else answer

    return check_keys


def _missing_lock_may_come(original: Any) -> Any:
    """A parallel commit is rolled back because a lock is missing, and that lock is still accepted afterwards."""
    return lambda view, batch, keys, **options: original(view, requests_module.Records(), keys, **options)


def _committed_key_counts_as_missing(original: Any) -> Any:
    """The check of a parallel commit relies on its primary key being committed first."""

    def check_keys(view: Any, batch: Any, keys: Any, *, start_ts: int, expired: bool) -> Answer:
        answer: Answer = original(view, batch, keys, start_ts=start_ts, expired=expired)
        missing = Answer(Outcome.ROLLED_BACK if expired else Outcome.ALIVE)
        return missing if answer.outcome is Outcome.COMMITTED else answer

    return check_keys


def _store_finishes_half(original: Any) -> Any:
    """A store cleans up after a parallel commit although some of its prewrites have failed."""
    return lambda results: max(original([result]) for result in results)


def _locks_undated(original: Any) -> Any:
    """The locks of a parallel commit do not wait for a timestamp."""
    return property(lambda step: not step.is_parallel and original.fget(step))


def _regions_unconfirmed(original: Any) -> Any:
    """A read over several regions is answered although a region could not confirm its leader."""
    return lambda self, part, confirmed: original(self, part, confirmed=True)


def _locks_not_loaded(original: Any) -> Any:
    """A store does not load the existing locks when it starts or receives a snapshot."""
    return lambda self, view: self.clear()


# -- writes that expect a version -------------------------------------------------------------------------------------
def _expect_ignores_version(original: Any) -> Any:
    """Every version of the key counts as the expected one."""

    def put_if_version(view: Any, batch: Any, mutation: Any, **options: Any) -> Any:
        token = present_token(view, mutation[0], physical_ms(options["commit_ts"]))
        return original(view, batch, mutation, **options | {"expected_token": token})

    return put_if_version


def _expect_matches_a_later_life(original: Any) -> Any:
    """Only the number of a version is compared, although it starts again after a delete."""
    return lambda *arguments, **options: original(*arguments, **options | {"expected_token": None})


def _expect_skips_locks(original: Any) -> Any:
    """The version is compared although the key is locked by a transaction that may have committed."""

    def put_if_version(view: Any, *arguments: Any, **options: Any) -> Any:
        unlocked = SimpleNamespace(family=lambda name: {} if name == FAMILY_LOCK else view.family(name))
        return original(unlocked, *arguments, **options)

    return put_if_version


def _expect_undated(original: Any) -> Any:
    """The write does not wait for a timestamp, although its start_ts may be an old id from the client's stock."""
    return property(lambda step: step.kind is not StepKind.PUT_IF_VERSION and original.fget(step))


def _expect_passes_writes(original: Any) -> Any:
    """The version is compared while another write of the key is in flight."""
    return property(lambda step: [] if step.kind is StepKind.PUT_IF_VERSION else original.fget(step))


def _repeated_expect_conflicts(original: Any) -> Any:
    """A step that is sent again takes its own first attempt for another client's write."""

    def put_if_version(*arguments: Any, **options: Any) -> Answer:
        answer: Answer = original(*arguments, **options)
        return replace(answer, outcome=Outcome.CONFLICT) if answer.outcome is Outcome.COMMITTED else answer

    return put_if_version


# -- scans without a timestamp ----------------------------------------------------------------------------------------
def _scans_end_with_their_region(original: Any) -> Any:
    """The client takes the answer of the first region for the whole result."""

    def scan_newest(self: ClusterBackend, scan: Any, *arguments: Any) -> Any:
        route = self.sender.cache.find(scan.low)
        end = route.region.end_key if route else b""
        return original(self, scan._replace(high=end) if end and scan.high > end else scan, *arguments)

    return scan_newest


def _scans_skip_locks(original: Any) -> Any:
    """A scan of the newest data passes the locks of a transaction that may have committed."""
    return lambda self, spans, ts, *more, **named: None if ts == TS_MAX else original(self, spans, ts, *more, **named)


def _scans_pass_writes(original: Any) -> Any:
    """A scan of the newest data does not wait for the writes in flight."""
    return lambda self, reads: original(self, [read for read in reads if read.read_ts or read.all_gets])


def _scans_unconfirmed(original: Any) -> Any:
    """A leader scans the newest data without asking a quorum whether it still leads."""

    def ask_index(self: ReadQueue, reads: list[RoundRequest]) -> None:
        scans = [read for read in reads if isinstance(read, ReadRequest) and not (read.read_ts or read.all_gets)]
        original(self, [read for read in reads if read not in scans])
        self.run(scans)

    return ask_index


# -- reads ------------------------------------------------------------------------------------------------------------
def _followers_read_alone(original: Any) -> Any:
    """The leader is not asked whether this replica is up to date."""

    def ask_index(self: ReadQueue, reads: list[RoundRequest]) -> None:
        if self.leads:
            original(self, reads)
        else:
            self.run(reads)

    return ask_index


# -- time -------------------------------------------------------------------------------------------------------------
def _returning(result: Any) -> Any:
    """Replace a function by one that does nothing but return `result`."""
    return lambda original: lambda *_, **__: result


def _read_floor_lost(original: Any) -> Any:
    """The leader forgets at which timestamps it has served reads."""

    def take_floor_reads(self: ReadQueue) -> Any:
        found = original(self)
        self.newest_read_ts = 0
        return found

    return take_floor_reads


def _release_not_awaited(original: Any) -> Any:
    """A client gets its timestamp as soon as the recall of the write leases has been sent."""

    def recall(self: WriteLeases, now_ns: int) -> int:
        original(self, now_ns)
        return 0

    return recall


def _unordered(*, at_timestamp: bool) -> Any:
    """One kind of read does not wait for the writes in flight."""

    def patch(original: Any) -> Any:
        return lambda self, reads: original(self, [read for read in reads if bool(read.read_ts) != at_timestamp])

    return patch


def _spans_forgotten(original: Any) -> Any:
    """The end of a span of undated writes also removes it."""
    return lambda spans, proposal_id, ts: () if proposal_id == undated.CLOSE_ID else original(spans, proposal_id, ts)


# -- splits and recovery ----------------------------------------------------------------------------------------------
def _writes_pass_a_split(original: Any) -> Any:
    """Writes are proposed after a split in the log, even if the split moves their keys out of the region."""
    return lambda self: None


def _split_without_a_plan(original: Any) -> Any:
    async def publish_planned(self: EventPublisher, *_: Any, **__: Any) -> None:
        return None

    return publish_planned


def _apply_state_apart(original: Any) -> Any:
    """The applied index and the data of the entries are written to the engine separately."""

    def apply(self: Applier, entries: Sequence[Any]) -> Applied:
        last = entries[-1]
        state = replace(self.state, index=last.index, term=last.term)
        with self._meta.durably() as batch:
            self._meta.put_applied(batch, self.region_id, state)
        done: Applied = original(self, entries)
        return done

    return apply


def _unsynced_applied_early(original: Any) -> Any:
    """Before a sync, a leader also applies the entries that it is about to make durable."""

    def apply_early(self: StorePeer, entries: list[Any]) -> bool:
        return bool(original(self, self.log.entries(entries[0].index, self.log.last_index() + 1, 1 << 30)))

    return apply_early


def _snapshot_without_locks(original: Any) -> Any:
    def region_ranges(engine: Any, region: Any) -> Any:
        return [each for each in original(engine, region) if each[0] != FAMILY_LOCK]

    return region_ranges


CLUSTER_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "secondaries_first": ((Committer, "_commit_primary", _secondaries_first),),
    "readers_skip_locks": (
        (MvccReader, "_locked", _readers_skip_locks),
        (MvccReader, "_check_spans", lambda original: lambda *_, **__: None),
    ),
    "live_ones_are_resolved": ((steps_module, "check_status", _live_ones_are_resolved),),
    "first_lock_wins": ((steps_module, "_refuse", _first_lock_wins),),
    "values_not_checked": ((requests_module, "_checked", lambda original: lambda step, answer, *_: answer),),
    "usual_steps_skip_locks": ((transactions_module, "carry_out_usual", _usual_steps_skip_locks),),
    "half_done_parallel_commit": ((steps_module, "check_keys", _half_is_enough),),
    "expect_ignores_version": ((steps_module, "put_if_version", _expect_ignores_version),),
    "scans_end_with_their_region": ((ClusterBackend, "scan_newest", _scans_end_with_their_region),),
    "locks_not_loaded": ((LockedKeys, "load", _locks_not_loaded),),
    "followers_read_alone": ((ReadQueue, "ask_index", _followers_read_alone),),
    "writes_dated_early": ((TimestampGate, "ticket", _returning(0)),),
    "snapshots_pass_writes": ((RequestQueue, "_order_behind_writes", _unordered(at_timestamp=True)),),
    "undated_spans_ignored": ((undated, "covers", _returning(False)),),
    "split_without_a_plan": ((EventPublisher, "publish_planned", _split_without_a_plan),),
    "apply_state_apart": ((Applier, "apply", _apply_state_apart),),
    "snapshot_without_locks": (
        (snapshot_module, "region_ranges", _snapshot_without_locks),
        (snapshots, "region_ranges", _snapshot_without_locks),
    ),
    "log_not_synced": CONTROL_MUTANTS["log_not_synced"],
}

SCRIPTED_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "writes_pass_a_split": ((WriteQueue, "hold", _writes_pass_a_split),),
    "unsynced_applied_early": ((StorePeer, "apply_early", _unsynced_applied_early),),
    "checked_gets_pass_writes": ((RequestQueue, "unsettled_keys", _returning(frozenset())),),
    "checked_gets_unconfirmed": ((RegionRead, "_checked", lambda original: lambda self, _: original(self, True)),),
    "read_floor_lost": ((ReadQueue, "take_floor_reads", _read_floor_lost),),
    "recall_ignored": ((TimestampGate, "end_lease", _returning(None)),),
    "release_not_awaited": ((WriteLeases, "recall", _release_not_awaited),),
    "checks_ignore_terms": ((MultiRaftHost, "_is_in_term", _returning(True)),),
    "gets_pass_writes": ((RequestQueue, "_order_behind_writes", _unordered(at_timestamp=False)),),
    "followers_pass_writes": ((RequestQueue, "defer", _returning(False)),),
    "undated_spans_forgotten": ((undated, "after_marker", _spans_forgotten),),
}
"""Random schedules may take long to find these, so tests/sim/test_time_bugs.py has a script for each."""

COMMIT_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "half_done_parallel_commit": CLUSTER_MUTANTS["half_done_parallel_commit"],
    "acknowledged_commit_expires": ((steps_module, "pending_outcome", _returning(None)),),
    "missing_lock_may_come": ((steps_module, "check_keys", _missing_lock_may_come),),
    "committed_key_counts_as_missing": ((steps_module, "check_keys", _committed_key_counts_as_missing),),
    "store_finishes_half_a_commit": (
        (spanning_steps, "_commit_ts", _store_finishes_half),
        (CommitCleanup, "_refused", lambda original: lambda self, piggyback, _: self._release(piggyback[1])),
    ),
    "locks_undated": ((Step, "is_dated", _locks_undated),),
    "regions_unconfirmed": ((SpanningRead, "_settle", _regions_unconfirmed),),
    "reads_beside_writes": ((RequestQueue, "unsettled_keys", _returning(frozenset())),),
    "late_commit_not_fenced": ((Committer, "_fence", lambda original: lambda *_: asyncio.sleep(0, False)),),
    "scans_end_with_their_region": CLUSTER_MUTANTS["scans_end_with_their_region"],
    "scans_skip_locks": ((MvccReader, "_check_spans", _scans_skip_locks),),
    "scans_pass_writes": ((RequestQueue, "_order_behind_writes", _scans_pass_writes),),
    "scans_unconfirmed": ((ReadQueue, "ask_index", _scans_unconfirmed),),
    "expect_ignores_version": CLUSTER_MUTANTS["expect_ignores_version"],
    "expect_matches_a_later_life": ((steps_module, "put_if_version", _expect_matches_a_later_life),),
    "expect_skips_locks": ((steps_module, "put_if_version", _expect_skips_locks),),
    "expect_undated": ((Step, "is_dated", _expect_undated),),
    "expect_passes_writes": ((Step, "keys", _expect_passes_writes),),
    "repeated_expect_conflicts": (
        (steps_module, "put_if_version", _repeated_expect_conflicts),
        (versions_module, "commit_ts_of", _returning(0)),  # otherwise, the client's rollback finds the first attempt
    ),
}
"""Bugs of parallel commits, of reads without a timestamp, and of writes that expect a version.

tests/sim/test_commit_bugs.py has a script for each.
"""
