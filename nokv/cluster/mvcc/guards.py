"""Checks that keep a mistaken step from breaking a transaction. Pure.

The steps in `steps.py` trust their sender to follow the protocol, for example to finish no lock before the primary key
is decided. Callers of the gRPC service `TxnKv` are not trusted with that. Each of their steps has a guard, which the
leader runs immediately before the step and on the same view. A guard refuses its step by raising an error.

A *step* is one command of a transaction for one region, such as a prewrite or a commit. The *primary* key is the one
whose commit or rollback decides the whole transaction, and its other keys are *secondary*.
"""

from collections.abc import Callable

from nokv._ext.cluster.mvcc import versioned_key
from nokv.cluster.mvcc.locks import KIND_PUT, Lock, decode_lock
from nokv.cluster.mvcc.requests import CommitLocks, Prewrite, Resolve, Step
from nokv.cluster.mvcc.steps import Answer, Outcome, lock_of, locks_of, pending_outcome
from nokv.cluster.mvcc.view import FAMILY_DEFAULT, RegionView
from nokv.errors import PreconditionFailed, UsageError
from nokv.rpc.region import Region

Guard = Callable[[RegionView], None]
"""A check that may refuse a step. It gets the view of the step's own transaction (`RegionView.for_transaction`)."""


class Undecided(PreconditionFailed):
    """The step would finish a lock whose transaction it does not decide. The sender must look up the outcome first."""

    def __init__(self, key: bytes, lock: Lock) -> None:
        super().__init__("the primary key must be committed or rolled back first")
        self.key = key
        self.lock = lock


class PrimaryNotFirst(PreconditionFailed):
    """The commit would record the outcome at another key than `primary`, where no reader looks for it."""

    def __init__(self, primary: bytes) -> None:
        super().__init__("the primary key must be the first key of its commit")
        self.primary = primary


class Refused(PreconditionFailed):
    """The step must not run, and `answer` takes the place of its own."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(f"the step was refused: {answer.outcome.name}")
        self.answer = answer


def guard_prewrite(step: Prewrite, view: RegionView) -> None:
    """Refuse a prewrite that differs from an earlier one. The step would take it for a repetition, and ignore it."""
    for key, value in step.mutations:
        lock = lock_of(view, key, step.start_ts)
        if lock is None:
            continue
        stored = lock.value
        if lock.kind == KIND_PUT and stored is None:  # A long value is stored outside of its lock.
            stored = view.family(FAMILY_DEFAULT).get(versioned_key(key, step.start_ts))
        if lock.primary != step.primary or stored != value:
            raise UsageError(
                f"transaction {step.start_ts} has already locked {key[:64]!r} with another value or primary key",
                hint="each transaction needs a start_ts of its own",
            )


def guard_primary(step: Step, view: RegionView) -> None:
    """Refuse a step whose first key is a secondary key. Its lock may have expired although it must be committed."""
    key = step.first_key(b"")
    lock = lock_of(view, key, step.start_ts)
    if lock is not None and lock.primary != key:
        raise UsageError(f"the primary key of transaction {step.start_ts} is {lock.primary[:64]!r}, not {key[:64]!r}")


def guard_finish(step: Step, decided: bytes | None, view: RegionView) -> None:
    """Let a commit or rollback finish locks only together with that of their primary key, or after it.

    `decided` is a primary key whose outcome is known to agree with the step. A parallel commit is never decided by such
    a step, because it may have been acknowledged while all its keys are still locked.
    """
    locks = {key: lock for key in step.keys if (lock := lock_of(view, key, step.start_ts)) is not None}
    # The step cannot decide a primary key whose lock it does not finish, or that belongs to a parallel commit.
    undecided_or_parallel = {
        primary
        for primary in {lock.primary for lock in locks.values()}
        if primary not in locks or pending_outcome(view, primary, step.start_ts) is not None
    }
    for key, lock in locks.items():
        if lock.primary in undecided_or_parallel:
            _require_decided(key, lock, decided)


def guard_commit(step: CommitLocks, decided: bytes | None, view: RegionView) -> None:
    """Like `guard_finish`. If the step commits the primary key, that must also be its first key."""
    guard_finish(step, decided, view)
    for position, key in enumerate(step.keys):
        lock = lock_of(view, key, step.start_ts)
        if lock is not None and lock.primary == key:
            if position > 0:
                raise PrimaryNotFirst(key)
            return


def guard_whole_commit(step: CommitLocks, others: Answer, decided: bytes | None, view: RegionView) -> None:
    """Guard the commit of a primary key. `others` is the answer of `check_keys` for the keys outside the step."""
    guard_primary(step, view)
    guard_finish(step, decided, view)
    if lock_of(view, step.first_key(b""), step.start_ts) is None:
        return  # The transaction has ended, and the step reports how.
    if others.outcome is Outcome.ALIVE:
        raise UsageError("one of other_keys is not locked", hint="commit after all prewrites have succeeded")
    if others.outcome is Outcome.ROLLED_BACK:
        raise Refused(others)  # A transaction that is rolled back on one key must not commit any.
    if step.commit_ts < others.ts:  # `others.ts` is the lowest timestamp at which all other locks may commit.
        raise Refused(Answer(Outcome.TOO_EARLY, others.ts))


def guard_resolve(step: Resolve, region: Region, decided: bytes | None, view: RegionView) -> None:
    """Let a step resolve only locks whose primary key is `decided`."""
    for key, record in locks_of(view, step.first_key(region.start_key), region.end_key, step.start_ts):
        _require_decided(key, decode_lock(record), decided)
    for range_lock in view.ranges.locks.values():
        if range_lock.start_ts == step.start_ts:
            _require_decided(range_lock.low, decode_lock(range_lock.as_lock()), decided)


def _require_decided(key: bytes, lock: Lock, decided: bytes | None) -> None:
    """Raise unless `decided`, the primary key whose outcome the sender has looked up, is that of this lock."""
    if decided is None:
        raise Undecided(key, lock)
    if lock.primary != decided:
        raise UsageError(f"the locks of transaction {lock.start_ts} name several primary keys, so they must expire")
