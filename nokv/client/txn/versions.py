"""Reads that return the version of a key, and writes that expect a version (docs/guide/client.md).

A store knows two numbers for a key. Its *count* of writes begins again after a delete. Its *token* identifies the last
write, and never repeats. Callers get the token as the version if `unique` is true, and otherwise a `Version`.

A *step* is one request of the commit protocol to one region, and a *hold* is a timestamp whose versions the cluster
keeps.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

from nokv._ext.base.batch import expiry_after
from nokv._ext.cluster.command import pack_scan
from nokv.api.arguments import VERSION_MAX, wrong_version
from nokv.client.arguments import COUNTED_NOTE, check_step_sizes
from nokv.client.hold import Hold
from nokv.client.routing.attempt import Again, Doubt, Overtaking, results_of
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.oracle import Oracle
from nokv.client.txn.steps import Steps, commit_ts_of, forgotten
from nokv.cluster.mvcc.requests import PutIfVersion
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.errors import AmbiguousTimestamp, Conflict, Corruption, PreconditionFailed

VERSION_BYTES = 8
"""A scan for versions returns each value behind its version, a big-endian number of this size."""


class Version(int):
    """A counted version that also remembers which write it came from, so it never matches a later life of the key.

    It compares and prints as a plain integer. `stamp` is the version token, which identifies the write
    (nokv/cluster/mvcc/counting.py). It is 0 for a missing key. The attribute has this name in pickles too."""

    stamp: int

    def __new__(cls, number: int, stamp: int = 0) -> Version:
        version = super().__new__(cls, number)
        version.stamp = stamp
        return version


async def get_versioned(
    sender: Sender, oracle: Oracle, key: bytes, deadline: float, *, unique: bool
) -> tuple[bytes | None, int]:
    """Return the value and its version, or (None, 0) for a missing key. A `unique` version is the bare token."""
    overtaking = Overtaking()

    async def read(read_ts: int, route: Route) -> tuple[bytes | None, int] | None:
        """Scan just this key, at `read_ts` or else now. Return None if only a read at a timestamp can succeed."""
        commands = pack_scan(key, key + b"\0", 1, versions=True)  # with a limit of 1
        reply, packed = await sender.attempt(route, commands, write=False, read_ts=read_ts, deadline=deadline)
        try:
            (result,) = results_of(packed, 1)
        except Again as again:
            if read_ts or not overtaking.shows_in(again.cause):
                raise
            return None  # a read at a timestamp passes the locks of later transactions

        value, version = _versioned_value(result, reply.commit_ts)
        return (None, 0) if value is None else (value, version.stamp if unique else version)

    # Try without a timestamp (0) first, which saves the request to a coordinator.
    versioned = await sender.at(key, partial(read, 0), deadline)
    backoff = sender.deadlines.backoff()
    while versioned is None:
        hold = await oracle.hold(deadline)
        try:
            versioned = await sender.at(key, partial(read, hold.timestamp), deadline, read_ts=hold.timestamp)
        except AmbiguousTimestamp as error:
            await sender.deadlines.pause(backoff, deadline, error)
        finally:
            hold.released = True
    return versioned


async def version_tokens_of(sender: Sender, keys: Sequence[bytes], read_ts: int, deadline: float) -> dict[bytes, int]:
    """Return the version token of each value that a reader at `read_ts` sees, or 0 if its key is missing.

    A reply has room for one token, so each key needs a request. Those to one store share a message.
    """

    async def read(key: bytes, route: Route) -> int:
        commands = pack_scan(key, key + b"\0", 1, versions=True)
        reply, results = await sender.attempt(route, commands, write=False, read_ts=read_ts, deadline=deadline)
        results_of(results, 1)  # This raises Again if a lock is in the way.
        return reply.commit_ts

    await sender.deadlines.on_loop()
    reads = [asyncio.create_task(sender.at(key, partial(read, key), deadline, read_ts=read_ts)) for key in keys]
    try:
        return dict(zip(keys, await asyncio.gather(*reads), strict=True))
    finally:
        for task in reads:
            task.cancel()


async def check_version_at(
    sender: Sender, key: bytes, expected: int, read_ts: int, deadline: float, *, unique: bool
) -> int:
    """Raise the Conflict of `write_expecting` unless the key has the expected version at `read_ts`. Return its count.

    This lets a transaction with the snapshot `read_ts` make such a write. It must also read and write the key, so that
    any other write of it is a conflict. `version_after` then gives the new version.
    """

    async def read(route: Route) -> Version:
        commands = pack_scan(key, key + b"\0", 1, versions=True)
        reply, packed = await sender.attempt(route, commands, write=False, read_ts=read_ts, deadline=deadline)
        (result,) = results_of(packed, 1)
        _, version = _versioned_value(result, reply.commit_ts)
        return version

    found = await sender.at(key, read, deadline, read_ts=read_ts)
    wanted = _wanted(expected, unique=unique)
    is_expected = found.stamp == wanted.stamp if _is_by_token(wanted) else found == wanted
    if not is_expected:
        raise _mismatch(key, found, expected, unique=unique)
    return int(found)


def version_after(count: int, commit_ts: int, *, unique: bool) -> int:
    """Return the version of a value that was put at `commit_ts`. `count` is the result of `check_version_at`."""
    return _version(count + 1, commit_ts, unique=unique)


async def write_expecting(
    sender: Sender,
    oracle: Oracle,
    steps: Steps,
    key: bytes,
    value: bytes | None,
    expected: int,
    ttl_ms: int | None,
    deadline: float,
    *,
    unique: bool,
) -> int:
    """Write the key, or delete it if `value` is None, if it has the expected version. Return the new version.

    Raises Conflict if it has another version. A step whose answer was lost is sent again, and the store recognises the
    repetition.
    """
    check_step_sizes([(key, value)])

    # 1. Bring the expectation into one form.
    wanted = _wanted(expected, unique=unique)
    by_token = _is_by_token(wanted)

    # 2. A commit id, which is a recent timestamp from a stock, usually saves the request to a coordinator. But without
    # a version token, a step is refused if its key was written since its start_ts.
    hold, began_s = None, 0.0
    if by_token and steps.ids_are_recent:
        hold, began_s = await oracle.commit_id(deadline)

    # 3. Send the step. If its timestamp is too early for the key, send another with a new timestamp.
    while True:
        has_commit_id = hold is not None
        if hold is None:
            hold = await oracle.hold(deadline)  # while it is held, the stores can tell whether the write has happened
            began_s = sender.deadlines.now()  # the wait for a coordinator must not prolong the time to live
        now_ms = hold.time_ms + int((sender.deadlines.now() - began_s) * 1000)
        expiries = {} if ttl_ms is None else {key: expiry_after(now_ms, ttl_ms)}
        step = PutIfVersion(
            hold.timestamp,
            [(key, value)],
            expected_version=int(wanted),
            expected_token=wanted.stamp if by_token else None,
            expiries=expiries,
        )
        try:
            answer = await _attempt(steps, step, hold, deadline)
        finally:
            hold.released = True

        if answer.outcome is Outcome.CONFLICT:
            raise _mismatch(key, Version(answer.version, answer.ts), expected, unique=unique)
        if answer.outcome is not Outcome.TOO_EARLY:  # it has been committed
            sender.seen_ts = answer.ts
            return 0 if value is None else _version(answer.version, answer.ts, unique=unique)
        if has_commit_id:
            steps.ids_were_too_old()
        hold = None


def _versioned_value(result: object, token: int) -> tuple[bytes | None, Version]:
    """Return the value and the version from the result of a scan for the version of one key."""
    # A scan's result is (pairs, more follow). Anything else becomes a value that is too short, and is refused.
    values = [value for _, value in result[0]] if isinstance(result, tuple) else [b""]
    if any(len(value) < VERSION_BYTES for value in values):
        raise Corruption("a read of a version was answered with something else")
    if not values:
        return None, Version(0)
    stored = values[0]
    return stored[VERSION_BYTES:], Version(int.from_bytes(stored[:VERSION_BYTES], "big"), token)


def _wanted(expected: int, *, unique: bool) -> Version:
    """Return an expected version as a count, with a token if the caller has one."""
    if isinstance(expected, Version):
        return expected
    if unique:
        return Version(VERSION_MAX if expected else 0, expected)  # A unique version is a token, and has no count.
    return Version(expected)


def _is_by_token(wanted: Version) -> bool:
    """Return True if the token of `wanted` is compared, and False if its count is."""
    return bool(wanted.stamp) or wanted == 0


def _mismatch(key: bytes, found: Version, expected: int, *, unique: bool) -> Conflict:
    """Return the error for a key that does not have the expected version."""
    error = wrong_version(key, found.stamp if unique else found, expected)
    if unique and _wanted(expected, unique=unique).stamp == found != 0:
        error.add_note(COUNTED_NOTE)
    return error


def _version(number: int, token: int, *, unique: bool) -> int:
    """Return a version in the form that the caller gets."""
    return token if unique else Version(number, token)


async def _attempt(steps: Steps, step: PutIfVersion, hold: Hold, deadline: float) -> Answer:
    """Send the step until it is answered. Raise Indeterminate if its outcome cannot be learnt."""
    ((key, value),) = step.mutations
    with Doubt() as doubt:
        answer = await steps.until_answered(step, hold, deadline, doubt)

        # An unanswered attempt may still arrive, and would succeed if the value that is in its way has expired.
        # The rollback prevents that, or reveals that the attempt has already been committed.
        may_succeed = answer.outcome is Outcome.CONFLICT and doubt.unsure
        if may_succeed and (commit_ts := commit_ts_of(await steps.roll_back(key, step.start_ts, deadline))):
            return Answer(Outcome.COMMITTED, commit_ts, version=0 if value is None else step.expected_version + 1)

    # The store no longer remembers this timestamp, so it cannot say what has become of an unanswered attempt.
    if answer.outcome is Outcome.TOO_OLD:
        if doubt.unsure:
            raise forgotten()
        raise PreconditionFailed("the write took so long that its timestamp is too old", hint="call again")
    return answer
