"""Which writes a store starts, keeps waiting and refuses when it is behind."""

import pytest

from nokv.cluster.mvcc.requests import CommitAtOnce, CommitLocks, RollBack, StepGroup
from nokv.cluster.raftstore.kv import backlog
from nokv.cluster.raftstore.request import StepRequest, WriteRequest, WriteState
from nokv.cluster.raftstore.service.reply_buffer import ReplyBuffer
from nokv.errors import Busy

TICK_NS = 100_000_000
SIZE = 64 << 10
FIT = backlog.ROOM_BYTES_FIRST // SIZE


class BackloggedStore:
    def __init__(self):
        self.now_ns, self.busy_share = 1000 * TICK_NS, 1
        self.backlog = backlog.WriteBacklog(
            lambda act: act(), lambda: self.now_ns, lambda: self.now_ns * self.busy_share
        )
        self.running, self.refused = [], []

    def write(self, count=1, *, size=SIZE, ticks=1000, **fields):
        commands = bytes(size - backlog.REQUEST_BYTES)
        request_type = StepRequest if "step" in fields else WriteRequest
        for number in range(count):
            request = request_type(number, commands, lambda *_: None, self.now_ns + ticks * TICK_NS, **fields)
            if self.backlog.admit(request):
                self.resume(request, None)
            else:
                self.backlog.hold(request, lambda error, request=request: self.resume(request, error))
        return request

    def resume(self, request, error):
        assert error is None or type(error) is Busy
        if error is None:
            request.state = WriteState.PROPOSED
        (self.refused if error else self.running).append(request)

    def run(self, ticks, finishes=0):
        for _ in range(ticks):
            self.now_ns += TICK_NS
            for _ in range(min(finishes, len(self.running))):
                request = self.running.pop(0)
                request.reply(request, None, b"", 0)
            self.backlog.tick()


@pytest.fixture
def store():
    return BackloggedStore()


@pytest.mark.parametrize(("busy_share", "under_way"), [(1, 8), (0, 80)])
def test_the_writes_under_way_follow_the_measured_speed(store, busy_share, under_way):
    store.busy_share = busy_share
    store.write(400)
    store.run(5, finishes=8)
    assert not store.backlog.is_overloaded
    store.run(25, finishes=8)
    assert len(store.running) == pytest.approx(under_way, abs=1) and store.backlog.is_overloaded
    store.run(40, finishes=8)
    assert not (store.running or store.refused or store.backlog.is_overloaded)


def test_a_write_is_refused_after_half_of_its_time_or_when_its_caller_has_gone(store):
    outbox = ReplyBuffer()
    store.write(FIT)
    late, cancelled, patient = store.write(ticks=10), store.write(stream=outbox), store.write()
    outbox.unanswered = 1
    outbox.drop([cancelled.request_id])
    store.run(4)
    assert store.refused == [cancelled]
    store.run(1)
    assert store.refused == [cancelled, late] and late.waited_ms == 500
    store.backlog.close()
    assert store.refused == [cancelled, late, patient]


def test_a_write_with_a_long_timeout_waits_until_a_second_is_left(store):
    store.write(10 * FIT)
    last = store.write(ticks=50)
    store.run(45, finishes=1)
    assert store.refused == [last] and last.waited_ms == 4000


def test_clients_take_turns_and_keep_their_order(store):
    store.write(100, stream=ReplyBuffer())
    other = store.write(stream=ReplyBuffer())
    store.run(1, finishes=3)
    assert store.running.pop(-2) is other
    assert [request.request_id for request in store.running] == list(range(3, FIT + 2))


def test_only_steps_that_finish_transactions_pass_the_queue(store):
    store.write(FIT + 1)
    commit, new = CommitLocks(1, [(b"k", None)], commit_ts=2), CommitAtOnce(3, [(b"k", b"v")])
    steps = [commit, RollBack(1, [(b"k", None)]), StepGroup([commit]), new, StepGroup([commit, new])]
    assert [store.write(step=step) in store.running for step in steps] == [True, True, True, False, False]


@pytest.mark.parametrize(
    ("state", "ticks"),
    [
        (WriteState.LOCK, backlog.BLOCKED_TICKS),
        (WriteState.PROPOSED, backlog.STUCK_TICKS),
        (WriteState.DIVIDED, backlog.STUCK_TICKS),
    ],
)
def test_writes_that_wait_for_a_lock_or_a_majority_make_room(store, state, ticks):
    waiting = store.write(FIT + 1)
    for request in store.running:
        request.state = state
    store.run(ticks - 1)
    assert waiting not in store.running
    store.run(1)
    assert waiting in store.running
    store.run(1, finishes=FIT + 1)


def test_a_large_write_leaves_room_for_small_ones(store):
    large, small, _ = store.write(size=4 << 20), store.write(), store.write(size=4 << 20)
    assert store.running == [large, small]
