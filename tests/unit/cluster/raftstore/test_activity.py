"""A store's records of hot keys, slow requests, clients and leader changes are right, and stay within their bounds."""

import contextlib
import random
import time
from collections import Counter, defaultdict

import pytest

from nokv._ext.cluster.command import pack_done, pack_gets, pack_puts, pack_results, pack_scan
from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.rpc.metering import SLOW_REQUEST_MS, Histogram, Meter, TimedReply
from nokv.cluster.mvcc.requests import (
    CommitAtOnce,
    CommitLocks,
    Heartbeat,
    Prewrite,
    StepGroup,
    encode_answer,
    encode_step,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.cluster.raftstore.activity import clients
from nokv.cluster.raftstore.activity.requests import SAMPLES_MAX, RequestActivity
from nokv.cluster.raftstore.activity.sample import COUNTED_MAX, KEY_BYTES_MAX, KeyCounts, KeySample
from nokv.cluster.raftstore.request import ReadRequest, WatchRequest, WriteRequest
from nokv.cluster.raftstore.service.reply_buffer import ReplyBuffer
from nokv.errors import Busy, KeyLocked
from tests.support.fakes.clock import FakeClock
from tests.unit.cluster.raftstore.sim import Sim


def ignore(*_):
    pass


def request(commands, *, write, **fields):
    return (WriteRequest if write else ReadRequest)(1, commands, ignore, 0, **fields)


def uses(counts):
    return {one.key: one.uses for one in counts.busiest(100)}


def test_a_key_that_becomes_hot_late_is_found_among_more_keys_than_are_counted():
    rng, counts, truth = random.Random(1), KeyCounts(), Counter()
    for batch in range(400):
        keys = [rng.randbytes(8) for _ in range(100)] + [b"hot"] * (batch >= 200)
        counts.add(keys, "often" if batch % 3 else "seldom")
        truth.update(keys)
    everything = counts.busiest(10 * COUNTED_MAX)
    assert (everything[0].key, everything[0].client) == (b"hot", "often")
    assert everything[0].uses >= 195 and counts.total == truth.total()
    assert len(everything) <= COUNTED_MAX and all(one.uses <= truth[one.key] for one in everything)


def test_only_what_was_carried_out_counts_as_a_read_or_a_write():
    sample, long_key = KeySample(), b"x" * 5000
    reads = request(b"", write=False, reads=[long_key, b"again", b"locked", b"unanswered"])
    sample.add(reads, pack_results([None, 0, KeyLocked("locked", lock=(b"locked", b"record"))]), "c")
    sample.add(request(pack_puts([(b"plain", b"1")]), write=True), pack_done(1), "c")
    steps = [CommitAtOnce(5, [(key, b"1")]) for key in (b"done", b"lost", b"left out")]
    steps.append(CommitLocks(6, [(b"done", None)], commit_ts=7))
    done = encode_answer(Answer(Outcome.DONE, 7))
    answers = pack_results([done, encode_answer(Answer(Outcome.CONFLICT, 6, b"lost")), None, done])
    sample.add(request(encode_step(StepGroup(steps)), write=True), answers, "c")
    assert uses(sample.reads) == {long_key[:KEY_BYTES_MAX]: 1}
    assert uses(sample.writes) == {b"plain": 1, b"done": 1}
    assert uses(sample.conflicts) == {b"locked": 1, b"lost": 1}


def test_samples_are_limited_and_the_last_one_removes_the_hook():
    meter = Meter()
    activity = RequestActivity(meter, FakeClock())
    with activity.sampling():
        with contextlib.ExitStack() as stack, pytest.raises(Busy):
            for _ in range(SAMPLES_MAX):
                stack.enter_context(activity.sampling())
        assert meter.on_answer is not None
    assert meter.on_answer is None


def test_of_a_flood_of_slow_requests_few_are_kept_and_all_are_counted():
    meter = Meter()
    activity = RequestActivity(meter, FakeClock())
    requests = [
        request(pack_gets([b"a", b"b"]), write=False),
        request(pack_scan(b"from", b"", 0), write=False),
        request(b"malformed", write=True),
        WatchRequest(1, b"", ignore, 0),
        *[request(pack_puts([(b"p", b"1")]), write=True)] * 500,
    ]
    replies = [TimedReply(ignore, meter, defaultdict(Histogram), RegionCommands(b"", 7), "c") for _ in requests]
    time.sleep(1.1 * SLOW_REQUEST_MS / 1000)  # The compiled meter reads the real clock.
    for reply, one in zip(replies, requests, strict=True):
        reply(one, Busy("full"), b"", 0)
    described = [(one.kind, one.key, one.keys) for one in activity.slow]
    assert described[:4] == [("get", b"a", 2), ("scan", b"from", 1), ("invalid", b"", 0), ("write", b"p", 1)]
    assert {(one.region_id, one.client, one.error) for one in activity.slow} == {(7, "c", "Busy")}
    assert meter.slow == 503 and len(described) < 50


def test_the_client_of_a_lock_is_remembered_while_it_sends_heartbeats(monkeypatch):
    monkeypatch.setattr(clients, "TRANSACTIONS_MAX", 4)
    known, outbox = clients.lock_clients(), ReplyBuffer()
    outbox.client = "c"
    for start_ts in range(1, 20):
        known.note(StepGroup([Prewrite(start_ts, [(b"k", b"")], primary=b"k", lock_ttl_ms=1)]), outbox)
        known.note(Heartbeat(1, [(b"k", None)], lock_ttl_ms=1), outbox)
    assert [known.find(start_ts) for start_ts in (1, 2, 19)] == ["c", "", "c"]


def test_a_watched_range_keeps_its_age_until_its_client_stops_asking(monkeypatch):
    monkeypatch.setattr(clients, "RANGES_MAX", 2)
    known, step_ns = clients.WatchClients(), clients.WATCHING_NS // 2
    for client in ("stays", "leaves", "too many"):
        known.note(client, b"a", b"b", 0)
    assert len(known.current(0)) == 2
    for number in range(1, 5):
        known.note("stays", b"a", b"b", number * step_ns)
    assert [(one.client, one.since_ns) for one in known.current(5 * step_ns)] == [("stays", 0)]


def test_each_leader_change_has_its_reason(tmp_path):
    def last(store):
        change = store.store.host.history.changes[-1]
        return change.previous, change.leader, change.reason

    with contextlib.closing(Sim(tmp_path)) as sim:
        first = sim.seed({b"a": b"1"})
        assert last(sim.leader()) == (0, 1, "it is the only voter")
        for store_id in (2, 3):
            sim.empty(store_id)
            sim.expand(store_id, store_id * 100 + 1)
        sim.settle()
        second, third = sim.stores[2], sim.stores[3]
        assert not third.store.host.history.changes
        first.store.topology.transfer_leader(1, 201, "the test asked")
        sim.loop.run_until(lambda: second.peer().serves_own_term)
        sim.settle()
        assert last(first) == last(second) == (1, 2, "the test asked")
        assert last(third) == (1, 2, "member 1 handed over")
        second.crash()
        winner = sim.leader()
        assert last(winner) == (2, winner.store_id, "member 2 was not heard for an election timeout")
        (third if winner is first else first).crash()
        sim.loop.run_until(lambda: not winner.peer().is_leader)
        assert last(winner) == (winner.store_id, 0, f"no majority answered member {winner.store_id}")
