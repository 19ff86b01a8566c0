"""Commits and reads that a store refuses or answers wrongly, in a simulated cluster of two regions."""

import asyncio

import pytest

from nokv._ext.cluster.command import PackedPairs, pack_results
from nokv.cluster.mvcc.requests import StepKind, encode_answer
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.errors import Conflict, Corruption, InvariantError
from tests.unit.client.virtual_time import on_a_cluster


def answering(packed):
    """Return a fault that lets a request arrive, and replaces its results."""

    async def fault(send):
        return (await send())[0], packed

    return fault


@on_a_cluster
async def test_a_transaction_that_was_rolled_back_at_one_key_commits_none(t):
    """It commits in two phases if it has read a key that it does not write, and otherwise in parallel."""
    for apart, reads in ((False, [b"z"]), (False, [b"z", b"only read"]), (True, [b"z"])):
        if apart:
            t.apart()
        txn = t.db.transaction()
        await txn.begin()
        await txn.get_many(reads)
        txn.put_many({b"a": b"mine", b"z": b"mine"})
        await t.step(StepKind.ROLL_BACK, txn._point.known.timestamp, b"z")
        with pytest.raises(Conflict, match="rolled back"):
            await txn.commit()
        await t.cleaned_up(t.db)
        assert await t.other.get_many([b"a", b"z"]) == [None, None]


@on_a_cluster
async def test_a_parallel_commit_whose_primary_key_has_another_outcome_is_reported_as_a_bug(t):
    t.apart()
    for number, answer in enumerate((Answer(Outcome.ROLLED_BACK), Answer(Outcome.DONE, 1))):
        t.once("COMMIT", answering(encode_answer(answer)))
        await t.db.put_many({b"a%d" % number: b"", b"z%d" % number: b""})
        (cleanup,) = t.db.backend.finishing._tasks
        with pytest.raises(InvariantError, match="committed at"):
            await cleanup


@on_a_cluster
async def test_answers_of_the_wrong_shape_are_corruption(t):
    snapshot = await t.db.snapshot()
    for word, packed, call, message in (
        ("scan", pack_results([(PackedPairs([]), True)]), lambda: snapshot.scan(b"a", b"b").fetch(1), "stopped early"),
        ("scan", pack_results([b"value"]), lambda: snapshot.scan(b"a", b"b").fetch(1), "answered with bytes"),
        ("get", pack_results([(PackedPairs([]), False)]), lambda: snapshot.get(b"a"), "answered with tuple"),
    ):
        t.once(word, answering(packed))
        with pytest.raises(Corruption, match=message):
            await call()


@on_a_cluster
async def test_a_malformed_answer_to_a_step_is_corruption(t):
    async def damage(send):
        return (await send())[0], b"\xff"

    sender = t.db.backend.sender
    attempt = sender.attempt
    sender.attempt = lambda *arguments, **options: damage(lambda: attempt(*arguments, **options))
    with pytest.raises(Corruption, match="malformed"):
        await t.db.backend.steps.roll_back(b"a", await t.db.timestamp(), asyncio.get_running_loop().time() + 5)
