"""A small request that names one large value or lock many times must not make a store copy it that often."""

import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from nokv._ext.cluster.calls import SCANS_MAX
from nokv._ext.cluster.command import pack_gets, pack_reads, unpack_results
from nokv.cluster.mvcc.requests import (
    CommitAtOnce,
    CommitLocks,
    Prewrite,
    RollBack,
    StepGroup,
    encode_step,
)
from nokv.cluster.raftstore.data.scans import ANSWER_BYTES_MAX
from nokv.errors import KeyLocked, NotSupported, UsageError
from tests.sim.cluster.clients import connect
from tests.sim.cluster.stage import A, B, play
from tests.unit.client.raw_requests import send

VALUE, TIMES = bytes(256 << 10), 400
LIMIT = 4 << 20
"""The tests lower the larger limits to this."""


@contextmanager
def little_memory() -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < TIMES * len(VALUE) // 3


async def refused(db, reason, commands, *, write):
    with little_memory(), pytest.raises(UsageError, match=reason):
        await send(db, commands, write=write)


async def values(db):
    await db.put(A, VALUE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nokv.client.routing.sender.ANSWER_BYTES", 0)  # The store's own limit applies.
        with little_memory():
            reply, packed = await send(db, pack_gets([A] * TIMES), write=False)
        assert reply.resume_ts and unpack_results(packed) == [VALUE] * (ANSWER_BYTES_MAX // len(VALUE))
    scan = (A, A + b"\0", 0, 0)
    for commands in ([scan] * TIMES, [scan] + [A] * TIMES):
        await refused(db, "with a scan has at most", pack_reads(commands), write=False)
    _, packed = await send(db, pack_reads([scan] * SCANS_MAX), write=False)
    assert unpack_results(packed) == [([(A, VALUE)], False)] * SCANS_MAX


async def locks(db):
    began = await db.timestamp()
    await db.put(A, b"")  # the lock of an overwritten key holds its long value
    await send(db, encode_step(Prewrite(began, [(A, VALUE)], primary=A, lock_ttl_ms=60_000, waits_for_locks=True)))
    with little_memory():
        reply, packed = await send(db, pack_gets([B] + [A] * TIMES), write=False)
    first, *others = unpack_results(packed)
    assert reply.resume_ts and first is None
    assert [type(result) for result in others] == [KeyLocked] * (ANSWER_BYTES_MAX // len(VALUE))
    now = await db.timestamp()
    for step in (
        CommitLocks(began, [(A, None)] * TIMES, commit_ts=now),
        RollBack(began, [(A, None)] * TIMES),
        Prewrite(now, [(B, b"")] * TIMES, primary=B, lock_ttl_ms=0, secondaries=[bytes(4096)] * 64),
    ):
        await refused(db, "names a key twice", encode_step(step), write=True)
    group = StepGroup([CommitAtOnce(now, [(key, b"new")]) for key in [B] + [A] * TIMES])
    await refused(db, "answers to a group", encode_step(group), write=True)
    assert await db.get(B) is None


@pytest.mark.sample(1)
@pytest.mark.parametrize("requests", [values, locks])
def test_a_request_is_refused_or_answered_in_parts(requests, monkeypatch) -> None:
    async def script(stage):
        await requests(await stage.client())

    monkeypatch.setattr("nokv.cluster.raftstore.replica.step_queue.ANSWERS_BYTES_MAX", LIMIT)
    play(script)


def test_a_client_that_cannot_resume_scans_is_told_to_upgrade(monkeypatch) -> None:
    async def script(stage):
        current = await stage.client()
        await current.put(A, b"kept")
        monkeypatch.setattr("nokv.client.transport.BATCH_HEADERS", ())
        old = connect(stage.sim.rpc, stage.sim.judge, stage.sim.coordinator_addresses, stage.sim._rng())
        for call in (lambda: old.get(A), lambda: old.put(A, b"new"), lambda: old.put(A, bytes(5 << 20)), old.count):
            with pytest.raises(NotSupported, match="upgrade its package"):
                await call()
        assert await current.get(A) == b"kept"

    play(script)
