"""Tests of the response outbox: chunking, ordering, backpressure from a slow reader, and cancelled requests."""

import asyncio
import random
from functools import partial
from pathlib import Path

import pytest

from nokv._ext.cluster import command
from nokv._ext.cluster.protowire import RegionReply
from nokv.cluster.raftstore.data.scans import ANSWER_BYTES_MAX
from nokv.cluster.raftstore.request import KvRequest, ReadRequest
from nokv.cluster.raftstore.service.reply_buffer import PIECE_BYTES, UNSENT_BYTES_MAX, ReplyBuffer
from tests.unit.cluster.raftstore.sim import submit

from .sim import Sim


def asked(outbox: ReplyBuffer, number: int) -> KvRequest:
    outbox.unanswered += 1
    return ReadRequest(number, b"", outbox.reply, 0)


def answer(outbox: ReplyBuffer, number: int, results: bytes) -> None:
    outbox.reply(asked(outbox, number), None, results, 0)


async def everything(outbox: ReplyBuffer) -> tuple[dict[int, bytes], list[list[RegionReply]]]:
    outbox.finished = True
    joined: dict[int, bytes] = {}
    messages = []
    while replies := await outbox.take():
        messages.append(replies)
        for reply in replies:
            joined[reply.request_id] = joined.get(reply.request_id, b"") + reply.results
    return joined, messages


async def test_large_answers_travel_in_pieces_and_small_ones_pass() -> None:
    outbox = ReplyBuffer()
    large = random.Random(1).randbytes(3 * PIECE_BYTES + 17)
    answer(outbox, 1, large)
    answer(outbox, 2, b"small")
    answer(outbox, 3, large[::-1])
    joined, messages = await everything(outbox)
    assert joined == {1: large, 2: b"small", 3: large[::-1]}
    assert 2 in [reply.request_id for reply in messages[0]]
    assert max(len(reply.results) for replies in messages for reply in replies) == PIECE_BYTES
    last = {reply.request_id: reply.more for replies in messages for reply in replies}
    assert not any(last.values())
    assert outbox.unsent_bytes == 0


async def test_reads_wait_for_a_slow_reader_and_its_memory_is_bounded() -> None:
    outbox = ReplyBuffer()
    made = 0

    def make(request: KvRequest) -> None:
        nonlocal made
        made += 1
        outbox.reply(request, None, bytes(ANSWER_BYTES_MAX), 0)

    for number in range(100):
        request = asked(outbox, number)
        if outbox.full:
            outbox.hold(request, partial(make, request))
        else:
            make(request)
        assert outbox.unsent_bytes <= UNSENT_BYTES_MAX + ANSWER_BYTES_MAX
    assert made == UNSENT_BYTES_MAX // ANSWER_BYTES_MAX
    outbox.finished = True
    taken = 0
    while replies := await outbox.take():
        assert outbox.unsent_bytes <= UNSENT_BYTES_MAX + ANSWER_BYTES_MAX
        taken += sum(len(reply.results) for reply in replies)
    assert (made, taken) == (100, 100 * ANSWER_BYTES_MAX)


async def test_what_nobody_waits_for_is_neither_made_nor_sent() -> None:
    outbox = ReplyBuffer()
    waiting = asked(outbox, 1)  # still waiting for Raft
    answer(outbox, 2, b"small")
    answer(outbox, 3, bytes(UNSENT_BYTES_MAX))
    held = asked(outbox, 4)
    outbox.hold(held, lambda: pytest.fail("this read was given up"))
    answer(outbox, 5, b"wanted")
    outbox.drop([1, 2, 3, 4])
    outbox.reply(waiting, None, b"late", 0)
    joined, _ = await everything(outbox)
    assert joined == {5: b"wanted"}
    assert (outbox.unanswered, outbox.unsent_bytes) == (0, 0)


async def test_a_waiting_writer_is_woken() -> None:
    outbox = ReplyBuffer()
    request = asked(outbox, 1)
    taking = asyncio.create_task(outbox.take())
    await asyncio.sleep(0)
    outbox.reply(request, None, b"x", 7)
    (reply,) = await taking
    assert (reply.request_id, reply.results, reply.commit_ts) == (1, b"x", 7)


def test_many_values_come_in_parts_of_one_moment(tmp_path: Path) -> None:
    sim = Sim(tmp_path)
    value = bytes(ANSWER_BYTES_MAX // 2)
    store = sim.seed({b"a": value, b"b": value, b"c": value})  # promoted values count as well
    sim.put({b"d": value, b"e": value, b"f": value})
    keys = [b"a", b"d", b"b", b"e", b"c", b"f", b"none"]
    found: list[bytes | None] = []
    ts = parts = 0
    while len(found) < len(keys):
        requests: list[KvRequest] = []
        region = store.peer().region
        submit(
            store.store,
            request_id=1,
            region_id=1,
            store_id=1,
            epoch=region.epoch,
            write=False,
            commands=command.pack_gets(keys[len(found) :]),
            reply=lambda request, error, results, _ts, to=requests: to.append((request, error, results)),
            read_ts=ts,
            answer_bytes_max=ANSWER_BYTES_MAX,
        )
        sim.loop.run_until(lambda to=requests: bool(to))
        request, error, results = requests[0]
        assert error is None
        found += command.unpack_results(results)
        ts = request.resume_ts
        parts += 1
        sim.put(dict.fromkeys(keys, b"newer"))
    assert parts > 1
    assert found == [value] * 6 + [None]
    assert sim.get([b"a"]) == [b"newer"]
    sim.close()
