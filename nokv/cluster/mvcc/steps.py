"""The steps of a transaction, such as prewrite and commit. Each reads a view, writes to a batch, and answers.

A transaction may write keys in many regions, but Raft makes only a write within one region atomic. Percolator (Peng and
Dabek, "Large-scale incremental processing using distributed transactions and notifications", 2010) reduces the commit
to one such write. The client first *prewrites*: it locks every key, and each lock names the same *primary* key. It then
replaces the lock on the primary key with a commit record, which commits the whole transaction. The other locks are
only replaced afterwards, and a reader that meets one can do that itself, after a look at the primary key. So no
process has to survive for a transaction to end. As in TiKV, the records are in three families:

    lock      key              -> the lock of the one transaction that is writing the key
    write     key, commit_ts   -> a commit record with the start_ts, and the value if it is short; or a rollback record
    default   key, start_ts    -> a long value

The steps keep three invariants:

1. A key is locked or committed only if it has no other lock, and no commit since the transaction's start_ts. Only a
   *blind* transaction may ignore such a commit, because it does not depend on a snapshot at its start_ts.
2. A transaction that is rolled back on a key never locks or commits it again. The rollback leaves a record at start_ts,
   because the prewrite may still be on its way.
3. No lock is committed below its `min_commit_ts`. A reader may therefore raise that, and then ignore the lock.

A *parallel commit* (TiKV's async commit) counts as committed as soon as all its keys are locked. Its primary key then
has a *pending outcome*, a record that lists the other keys.

docs/internals/transactions.md has the whole table (state, step) -> outcome, and a test checks every cell.

Every step may be repeated and may arrive late. A step makes either all of its writes or none. `view` is any object with
the engine's read methods, and nothing else may write to it between a step and the write of its batch. Records below
`collected_ts` may have been removed (docs/internals/execution.md), so a transaction that began earlier may not take new
locks.

For such a transaction a missing commit record proves nothing. Neither does a rollback record, which a late step may
have written after the commit record was removed. `commit` and `roll_back`, whose answers tell a client the outcome of
its own transaction, then answer TOO_OLD. `check_status` and `check_keys` only decide about remaining locks. They may
answer ROLLED_BACK, because a committed transaction keeps an outcome record for as long as it has locks.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from itertools import islice
from types import MappingProxyType
from typing import Protocol

from nokv._ext.cluster.mvcc import (
    SHORT_VALUE_MAX,
    TS_MAX,
    decode_key,
    decode_write,
    encode_write,
    lock_start_ts,
    versioned_key,
)
from nokv.cluster.mvcc.counting import present_token, present_version
from nokv.cluster.mvcc.locks import (
    KIND_DELETE,
    KIND_PUT,
    Lock,
    decode_lock,
    decode_outcome,
    encode_lock,
    encode_outcome,
    encode_pending,
    is_lock,
    is_pending,
    lock_key,
    outcome_key,
)
from nokv.cluster.mvcc.reader import FAMILY_DEFAULT, FAMILY_LOCK, FAMILY_WRITE, ReadView
from nokv.cluster.mvcc.view import lock_record, versions_of
from nokv.cluster.timestamps import physical_ms

Mutation = tuple[bytes, bytes | None]
"""A key and its new value, which is None for a delete."""

Expiries = Mapping[bytes, int]
"""For each written key that has a time to live, the Unix time in milliseconds at which its value expires."""

_ROLLBACK = 3  # the kind of a rollback record, beside KIND_PUT and KIND_DELETE
_TIMESTAMP_BYTES = 8  # at the end of a versioned key; inverted, so that the newest version sorts first
_RESOLVE_BYTES_MAX = 2 << 20  # of keys and values, so that the records fit into a Raft entry
LOCKS_SEEN_MAX = 16_384
"""Maximum number of records that one RESOLVE reads. A reader that meets a later lock starts a new RESOLVE there."""


class Outcome(Enum):
    """The results of a step. The numbers are sent to clients and must never change.

    See docs/internals/formats/command.md.
    """

    DONE = 1
    """The step has succeeded. `Answer` lists what `ts` means for each step."""
    CONFLICT = 2
    """Another writer has committed `key` at `ts`, after the transaction began."""
    LOCKED = 3
    """Another transaction has locked `key`. `lock` is the lock record."""
    COMMITTED = 4
    """The transaction is committed, at `ts`."""
    ROLLED_BACK = 5
    """The transaction is rolled back, and will never commit."""
    ALIVE = 6
    """The transaction's client may still commit it, at `ts` or later."""
    TOO_EARLY = 7
    """The commit timestamp is too low, because a reader was told that the commit comes at `ts` or later."""
    TOO_OLD = 8
    """The transaction is so old that the records of its outcome may have been removed."""


@dataclass(slots=True)
class Answer:
    """The result of a step, with the fields of the wire format.

    All steps share that format, so `ts` and `version` carry whichever numbers a step has to return. `Outcome` describes
    the usual meaning of `ts` and `key`. These answers have their own:

        step                     outcome           ts                             version
        prewrite, check_keys     DONE              the earliest commit_ts
        commit, commit_at_once   DONE              the commit_ts
        put_if_version           DONE, COMMITTED   the commit_ts                  the key's new version
        put_if_version           CONFLICT          the key's version token        the key's present version
        put_if_version           TOO_EARLY         the other writer's commit_ts
        addition.add             DONE, COMMITTED   the commit_ts
        heartbeat                DONE              the ttl in milliseconds
        resolve                  DONE, ALIVE       the number of finished locks
        check_status             ALIVE             the earliest commit_ts         1 if a parallel commit has expired

    For `resolve`, ALIVE means that the step has stopped at a limit and must be repeated.
    """

    outcome: Outcome
    ts: int = 0
    key: bytes = b""
    lock: bytes = b""
    """The lock that is in the way. CHECK_STATUS: the pending outcome of a parallel commit. ADD: the former value."""
    version: int = 0


class Batch(Protocol):
    """The engine's WriteBatch, or any other batch that identifies families by name."""

    def put(self, key: bytes, value: bytes, family: str, /) -> None: ...
    def delete(self, key: bytes, family: str, /) -> None: ...


# -- writing ----------------------------------------------------------------------------------------------------------
def prewrite(
    view: ReadView,
    batch: Batch,
    mutations: Sequence[Mutation],
    *,
    start_ts: int,
    primary: bytes,
    ttl_ms: int,
    min_commit_ts: int,
    collected_ts: int,
    expiries: Expiries = MappingProxyType({}),
    blind: bool = False,
    after_ts: int = 0,
    secondaries: Sequence[bytes] | None = None,
) -> Answer:
    """Lock every key, with its new value beside the lock. `blind` and `after_ts` are those of `commit_at_once`.

    In a parallel commit, the step that locks the primary key also records `secondaries` as a pending outcome.
    """
    earliest = 0  # the lowest timestamp at which all of these locks may commit
    overtaken: set[bytes] = set()  # the keys that others have committed since `start_ts`
    missing: list[Mutation] = []

    # 1. Check all keys before anything is written.
    for key, value in mutations:
        lock = lock_of(view, key, start_ts)
        if lock is not None:  # An earlier attempt has taken it.
            earliest = max(earliest, lock.min_commit_ts)
            continue
        refusal = _refuse(view, key, start_ts, collected_ts, after_ts)
        if refusal is not None:
            if not blind or refusal.outcome is not Outcome.CONFLICT:
                return refusal
            # A blind transaction ignores the conflict, unless it may have been rolled back. A reader can do that to any
            # transaction that takes locks, so this check does not depend on `after_ts`.
            if _blocks_rollback_record(view, key, start_ts):
                return refusal
            overtaken.add(key)
        missing.append((key, value))

    # 2. Take the missing locks. The value of an overtaken key stays in its lock, as `commit_at_once` explains.
    if missing:
        earliest = max(earliest, min_commit_ts, start_ts + 1, after_ts + 1)
    for key, value in missing:
        kind = KIND_DELETE if value is None else KIND_PUT
        if value is not None and len(value) > SHORT_VALUE_MAX and key not in overtaken:
            batch.put(versioned_key(key, start_ts), value, FAMILY_DEFAULT)
            value = None
        lock = Lock(start_ts, primary, ttl_ms, earliest, kind, value, expiries.get(key, 0))
        batch.put(lock_key(key), encode_lock(lock), FAMILY_LOCK)
        if secondaries is not None and key == primary:
            batch.put(outcome_key(key, start_ts), encode_pending(start_ts, secondaries), FAMILY_LOCK)
    return Answer(Outcome.DONE, earliest)


def commit_at_once(
    view: ReadView,
    batch: Batch,
    mutations: Sequence[Mutation],
    *,
    start_ts: int,
    commit_ts: int,
    collected_ts: int,
    expiries: Expiries = MappingProxyType({}),
    counts: bool = False,
    blind: bool = False,
    after_ts: int = 0,
    written: Container[bytes] = (),
) -> Answer:
    """Commit the whole transaction in one step, without locks. `counts` says that the region counts versions.

    A `blind` transaction has read nothing, so later commits of its keys do not conflict. The value of such a key stays
    in its commit record even if it is long, because sweeps rely on long values being stored in the order of commits.
    The same holds for the keys that are `written` earlier in the same log entry.

    Every attempt of the transaction commits above `after_ts`, so a repeated step does not search older records.
    """
    # 1. Check all keys before anything is written. The values of the `overtaken` keys will be stored inline.
    overtaken = {key for key, _ in mutations if key in written} if written else set()
    for key, _ in mutations:
        refusal = _refuse(view, key, start_ts, collected_ts, after_ts)
        if refusal is not None:
            if not blind or refusal.outcome is not Outcome.CONFLICT:
                return refusal
            # Only a commit by value has an `after_ts`. Its client may withdraw it with a rollback, whose record
            # `_refuse` may not have reached. Unlike in `prewrite`, there is no lock that a reader could roll back.
            if after_ts and _blocks_rollback_record(view, key, start_ts):
                return refusal
            overtaken.add(key)

    # 2. Write the commit records.
    for key, value in mutations:
        version = _next_version(view, key, commit_ts) if counts and value is not None else 0
        _put_committed(batch, key, value, start_ts, commit_ts, expiries.get(key, 0), version, inline=key in overtaken)
    return Answer(Outcome.DONE, commit_ts)


def put_if_version(
    view: ReadView,
    batch: Batch,
    mutation: Mutation,
    *,
    start_ts: int,
    commit_ts: int,
    expected: int,
    collected_ts: int,
    expires_ms: int = 0,
    expected_token: int | None = None,
) -> Answer:
    """Write or delete one key if it has the version `expected`, where 0 means that the key has no value.

    If `expected_token` is given, it is compared with `present_token` instead. A CONFLICT answer names the current
    version and token. TOO_EARLY means that the key has the expected version but was written since `start_ts`, so the
    step must be repeated with a later `start_ts`. A token other than 0 names one write and never comes back, so it
    needs no such repetition. The value then stays in its commit record, as for a blind `commit_at_once`.
    """
    key, value = mutation
    record = lock_record(view, key)
    if record is not None:
        return Answer(Outcome.LOCKED, decode_lock(record).start_ts, key, record)
    if start_ts < collected_ts:
        return Answer(Outcome.TOO_OLD, collected_ts, key)

    # 1. Look for an earlier attempt of this step, and for other commits since `start_ts`.
    newest = 0  # the timestamp of the newest commit by another writer, or 0
    for written_ts, kind, started in _records_since(view, key, start_ts):
        if _is_own(written_ts, kind, started, start_ts):  # the step was resent, or its client has withdrawn it
            if kind == _ROLLBACK:
                return Answer(Outcome.ROLLED_BACK, key=key)
            return Answer(Outcome.COMMITTED, written_ts, key, version=0 if value is None else expected + 1)
        if kind != _ROLLBACK:
            newest = max(newest, written_ts)

    # 2. Compare the key with the expectation.
    version = present_version(view, key, physical_ms(commit_ts))
    token = present_token(view, key, physical_ms(commit_ts))
    is_expected = version == expected if expected_token is None else token == expected_token
    if not is_expected:
        return Answer(Outcome.CONFLICT, token, key, version=version)
    # A version can come back after other writes, and so can the token 0, which means that the key has no value.
    names_one_write = expected_token is not None and expected_token != 0
    if newest and (not names_one_write or _blocks_rollback_record(view, key, start_ts)):
        return Answer(Outcome.TOO_EARLY, newest, key)

    # 3. Commit. A delete makes the versions start again.
    version = 0 if value is None else version + 1
    _put_committed(batch, key, value, start_ts, commit_ts, expires_ms, version, inline=bool(newest))
    return Answer(Outcome.DONE, commit_ts, version=version)


def commit(
    view: ReadView,
    batch: Batch,
    keys: Sequence[bytes],
    *,
    start_ts: int,
    commit_ts: int,
    collected_ts: int,
    recorded: bool = False,
    counts: bool = False,
) -> Answer:
    """Turn the transaction's locks on `keys` into commit records.

    `recorded` says that the first key is the primary and that other regions have locks. The outcome is then kept until
    `forget` is called.
    """
    # 1. Find the locks, and check that all of them may commit at `commit_ts`.
    locked: list[tuple[bytes, Lock]] = []
    decided = False  # True once a key shows that the transaction has committed
    for key in keys:
        lock = lock_of(view, key, start_ts)
        if lock is None:
            fate = _fate(view, key, start_ts)
            if fate is not None and fate.outcome is Outcome.COMMITTED:
                decided = True
                commit_ts = fate.ts  # The remaining keys must commit at the same timestamp.
            elif not decided:  # otherwise this key's commit record has been collected
                return _without_commit(key, start_ts, collected_ts)
            continue
        if commit_ts < lock.min_commit_ts:
            return Answer(Outcome.TOO_EARLY, lock.min_commit_ts, key)
        locked.append((key, lock))

    # 2. Commit them.
    for key, lock in locked:
        _commit_lock(view, batch, key, lock, commit_ts, counts)
    if recorded and locked:
        batch.put(outcome_key(keys[0], start_ts), encode_outcome(start_ts, commit_ts), FAMILY_LOCK)
    return Answer(Outcome.DONE, commit_ts)


def roll_back(view: ReadView, batch: Batch, keys: Sequence[bytes], *, start_ts: int, collected_ts: int = 0) -> Answer:
    """Roll back the transaction on `keys`, so that it can never commit them and a late prewrite is refused.

    Even a very old transaction gets a rollback record, because the next leader may not have swept as far as this one.
    """
    # 1. Find the keys on which the transaction has not ended. One committed key forbids the rollback.
    undecided: list[tuple[bytes, Lock | None]] = []
    for key in keys:
        lock = lock_of(view, key, start_ts)
        if lock is None:
            fate = _fate(view, key, start_ts)
            if fate is not None:
                if fate.outcome is Outcome.COMMITTED:
                    return fate
                continue
        undecided.append((key, lock))

    # 2. Roll them back. If none was locked, a very old transaction may have committed without a trace.
    for key, lock in undecided:
        _roll_back_lock(view, batch, key, start_ts, lock)
    if any(lock is not None for _, lock in undecided):
        return Answer(Outcome.ROLLED_BACK)
    return _without_commit(b"", start_ts, collected_ts)


def resolve(
    view: ReadView,
    batch: Batch,
    start: bytes,
    end: bytes,
    *,
    start_ts: int,
    commit_ts: int,
    limit: int,
    counts: bool = False,
) -> tuple[int, bool]:
    """Commit up to `limit` locks that a transaction has left in [start, end), or roll them back if `commit_ts` is 0.

    Fewer are handled if their values are large. Return the number of finished locks, and True if one of these two
    limits has stopped the step before a further lock.

    False does not prove that the range has no lock of the transaction left, because only its first `LOCKS_SEEN_MAX`
    records are read. A later lock stays until a reader meets it and resolves it.

    No lock is committed below its `min_commit_ts`, because readers and watchers have been told that nothing changes
    there. This matters only if a faulty client has chosen its `commit_ts` before it had all its locks.
    """
    done = size = 0
    for key, record in locks_of(view, start, end, start_ts):
        if done >= limit or size >= _RESOLVE_BYTES_MAX:
            return done, True
        lock = decode_lock(record)
        done += 1
        size += len(key) + len(lock.value or b"")
        if commit_ts:
            _commit_lock(view, batch, key, lock, max(commit_ts, lock.min_commit_ts), counts)
        else:
            _roll_back_lock(view, batch, key, start_ts, lock)
    return done, False


def forget(batch: Batch, primary: bytes, *, start_ts: int) -> Answer:
    """Delete the transaction's outcome record. It has no locks left, so no reader will ask for the outcome."""
    batch.delete(outcome_key(primary, start_ts), FAMILY_LOCK)
    return Answer(Outcome.DONE)


# -- the primary key --------------------------------------------------------------------------------------------------
def check_status(
    view: ReadView,
    batch: Batch,
    primary: bytes,
    *,
    start_ts: int,
    now_ts: int,
    reader_ts: int,
    expired: bool,
) -> Answer:
    """Return the status of a transaction, and roll it back if its client counts as dead.

    `now_ts` is a fresh timestamp from the coordinator. `reader_ts` is the timestamp of the blocked reader, and a live
    transaction is made to commit after it. `expired` says that the lock that the reader met has outlived its ttl. If
    the primary is still not locked then, the transaction is rolled back.

    A parallel commit may have happened already, so it is neither rolled back nor pushed. The answer then carries its
    pending outcome, and the caller goes on with `check_keys`.
    """
    lock = lock_of(view, primary, start_ts)
    if lock is not None:
        has_outlived_ttl = lock.expires_ms() < physical_ms(now_ts)
        if (pending := pending_outcome(view, primary, start_ts)) is not None:
            return Answer(Outcome.ALIVE, lock.min_commit_ts, primary, lock=pending, version=has_outlived_ttl)
        if has_outlived_ttl:
            _roll_back_lock(view, batch, primary, start_ts, lock)
            return Answer(Outcome.ROLLED_BACK)
        if reader_ts >= lock.min_commit_ts:
            lock.min_commit_ts = reader_ts + 1
            batch.put(lock_key(primary), encode_lock(lock), FAMILY_LOCK)
        return Answer(Outcome.ALIVE, lock.min_commit_ts)

    # The primary key is not locked, so the transaction has either ended or not reached it yet.
    fate = _fate(view, primary, start_ts)
    if fate is not None:
        return fate
    if not expired:
        return Answer(Outcome.ALIVE, start_ts + 1)  # the lock on its primary may still be in flight
    _roll_back_lock(view, batch, primary, start_ts, lock=None)
    return Answer(Outcome.ROLLED_BACK)


def check_keys(view: ReadView, batch: Batch, keys: Sequence[bytes], *, start_ts: int, expired: bool) -> Answer:
    """Find out whether a parallel commit has locked all of `keys`. DONE names the largest of their `min_commit_ts`.

    If a lock is missing, the answer is ALIVE. If the transaction has also `expired`, the key gets a rollback record
    instead, so that the commit can never be complete.
    """
    earliest = 0
    missing = []
    for key in keys:
        if (lock := lock_of(view, key, start_ts)) is not None:
            earliest = max(earliest, lock.min_commit_ts)
        elif (fate := _fate(view, key, start_ts)) is not None:
            return fate
        else:
            missing.append(key)
    if not missing:
        return Answer(Outcome.DONE, earliest)
    if not expired:
        return Answer(Outcome.ALIVE, start_ts + 1)
    for key in missing:
        _roll_back_lock(view, batch, key, start_ts, lock=None)
    return Answer(Outcome.ROLLED_BACK)


def heartbeat(view: ReadView, batch: Batch, primary: bytes, *, start_ts: int, ttl_ms: int) -> Answer:
    """Extend the life of the transaction's locks to `ttl_ms` after `start_ts`, because its client is alive."""
    lock = lock_of(view, primary, start_ts)
    if lock is None:
        return _fate(view, primary, start_ts) or Answer(Outcome.ROLLED_BACK)
    if ttl_ms > lock.ttl_ms:
        lock = replace(lock, ttl_ms=ttl_ms)
        batch.put(lock_key(primary), encode_lock(lock), FAMILY_LOCK)
    return Answer(Outcome.DONE, lock.ttl_ms)


def scan_locks(
    view: ReadView, start: bytes = b"", end: bytes = b"", max_ts: int = TS_MAX
) -> Iterator[tuple[bytes, Lock]]:
    """Yield the locks in [start, end) whose transactions began at or before `max_ts`, in key order."""
    for encoded, record in view.family(FAMILY_LOCK).scan(lock_key(start), lock_key(end) if end else None):
        if is_lock(record):
            lock = decode_lock(record)
            if lock.start_ts <= max_ts:
                yield decode_key(encoded), lock


def locks_of(view: ReadView, start: bytes, end: bytes, start_ts: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the lock records of one transaction among the first `LOCKS_SEEN_MAX` records of [start, end)."""
    stored = view.family(FAMILY_LOCK).scan(lock_key(start), lock_key(end) if end else None)
    for encoded, record in islice(stored, LOCKS_SEEN_MAX):
        if is_lock(record) and lock_start_ts(record) == start_ts:
            yield decode_key(encoded), record


# -- helpers ----------------------------------------------------------------------------------------------------------
def lock_of(view: ReadView, key: bytes, start_ts: int) -> Lock | None:
    """Return the lock that this transaction holds on the key, or None."""
    record = lock_record(view, key)
    if record is None:
        return None
    lock = decode_lock(record)
    return lock if lock.start_ts == start_ts else None


def pending_outcome(view: ReadView, primary: bytes, start_ts: int) -> bytes | None:
    """Return the pending outcome of a parallel commit. It exists exactly as long as the lock on the primary key."""
    record = view.family(FAMILY_LOCK).get(outcome_key(primary, start_ts))
    return record if record is not None and is_pending(record) else None


def _refuse(view: ReadView, key: bytes, start_ts: int, collected_ts: int, after_ts: int = 0) -> Answer | None:
    """Return the reason why a transaction without a lock on this key may not write it, or None if it may.

    The search ends at a commit at or below `after_ts`. The caller must then check the record at `start_ts` itself.
    """
    record = lock_record(view, key)
    if record is not None:
        return Answer(Outcome.LOCKED, decode_lock(record).start_ts, key, record)
    if start_ts < collected_ts:
        return Answer(Outcome.TOO_OLD, collected_ts, key)
    newest = 0
    for commit_ts, kind, started in _records_since(view, key, start_ts):
        if _is_own(commit_ts, kind, started, start_ts):
            return _ended(commit_ts, kind, key)
        if kind != _ROLLBACK:
            newest = max(newest, commit_ts)
            if commit_ts <= after_ts:
                break
    return Answer(Outcome.CONFLICT, newest, key) if newest else None


def _blocks_rollback_record(view: ReadView, key: bytes, start_ts: int) -> bool:
    """Return True if the key has a record at exactly `start_ts`, where this transaction's rollback record belongs.

    A rollback does not overwrite another writer's commit there, so the transaction may have been rolled back without a
    trace. It must therefore not write the key.
    """
    return view.family(FAMILY_WRITE).get(versioned_key(key, start_ts)) is not None


def _fate(view: ReadView, key: bytes, start_ts: int) -> Answer | None:
    """Return the outcome that the key's records show for a transaction without a lock on it, or None."""
    outcome = view.family(FAMILY_LOCK).get(outcome_key(key, start_ts))
    if outcome is not None and not is_pending(outcome):
        return Answer(Outcome.COMMITTED, decode_outcome(outcome), key)
    for commit_ts, kind, started in _records_since(view, key, start_ts):
        if _is_own(commit_ts, kind, started, start_ts):
            return _ended(commit_ts, kind, key)
    return None


def _without_commit(key: bytes, start_ts: int, collected_ts: int) -> Answer:
    """Return the answer for a transaction that has neither a lock nor a commit record."""
    return Answer(Outcome.TOO_OLD if start_ts < collected_ts else Outcome.ROLLED_BACK, key=key)


def _is_own(commit_ts: int, kind: int, started: int, start_ts: int) -> bool:
    """Return True if a record belongs to this transaction. Only a plain put has commit_ts equal to start_ts."""
    return started == start_ts and (kind == _ROLLBACK or commit_ts > start_ts)


def _ended(commit_ts: int, kind: int, key: bytes) -> Answer:
    """Return the answer for a transaction whose own rollback or commit record has been found."""
    return Answer(Outcome.ROLLED_BACK, key=key) if kind == _ROLLBACK else Answer(Outcome.COMMITTED, commit_ts, key)


def _records_since(view: ReadView, key: bytes, start_ts: int) -> Iterator[tuple[int, int, int]]:
    """Yield (commit_ts, kind, start_ts) for the key's records at or after `start_ts`, newest first."""
    for versioned, record in versions_of(view, key, TS_MAX, start_ts):
        kind, started, _ = decode_write(record)
        yield TS_MAX - int.from_bytes(versioned[-_TIMESTAMP_BYTES:], "big"), kind, started


def _put_committed(
    batch: Batch,
    key: bytes,
    value: bytes | None,
    start_ts: int,
    commit_ts: int,
    expires_ms: int,
    version: int,
    *,
    inline: bool = False,
) -> None:
    """Write a commit record. A long value is stored separately, unless `inline` is true."""
    if value is None:
        record = encode_write(KIND_DELETE, start_ts)
    elif len(value) > SHORT_VALUE_MAX and not inline:
        batch.put(versioned_key(key, start_ts), value, FAMILY_DEFAULT)
        record = encode_write(KIND_PUT, start_ts, expires_ms=expires_ms, version=version)
    else:
        record = encode_write(KIND_PUT, start_ts, value, expires_ms=expires_ms, version=version)
    batch.put(versioned_key(key, commit_ts), record, FAMILY_WRITE)


def _next_version(view: ReadView, key: bytes, commit_ts: int) -> int:
    return present_version(view, key, physical_ms(commit_ts)) + 1


def _commit_lock(view: ReadView, batch: Batch, key: bytes, lock: Lock, commit_ts: int, counts: bool) -> None:
    """Replace a lock with its commit record. A long value stays where the prewrite has put it."""
    version = _next_version(view, key, commit_ts) if counts and lock.kind == KIND_PUT else 0
    record = encode_write(lock.kind, lock.start_ts, lock.value, expires_ms=lock.value_expires_ms, version=version)
    batch.put(versioned_key(key, commit_ts), record, FAMILY_WRITE)
    batch.delete(lock_key(key), FAMILY_LOCK)


def _roll_back_lock(view: ReadView, batch: Batch, key: bytes, start_ts: int, lock: Lock | None) -> None:
    """Remove the lock, if there is one, with everything that belongs to it, and leave a rollback record."""
    if lock is not None:
        batch.delete(lock_key(key), FAMILY_LOCK)
        if key == lock.primary and pending_outcome(view, key, start_ts) is not None:
            batch.delete(outcome_key(key, start_ts), FAMILY_LOCK)
        if lock.kind == KIND_PUT and lock.value is None:
            batch.delete(versioned_key(key, start_ts), FAMILY_DEFAULT)
    place = versioned_key(key, start_ts)
    # If another writer has committed at exactly `start_ts`, its record stays, and also refuses a late prewrite.
    if view.family(FAMILY_WRITE).get(place) is None:
        batch.put(place, encode_write(_ROLLBACK, start_ts), FAMILY_WRITE)
