"""A write records where it waits, `nokv execution` shows that, and the simulators notice a state that is wrong."""

import asyncio
import contextlib

import pytest

import nokv
from nokv._ext.cluster.command import pack_puts
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import views
from nokv.cli.commands.cluster.execution import _text
from nokv.cluster.mvcc.requests import Prewrite, encode_step
from nokv.cluster.raftstore.kv import backlog
from nokv.cluster.raftstore.locks.cleanup import LocalCommit
from nokv.cluster.raftstore.replica import step_queue
from nokv.cluster.raftstore.replica.writes import WriteQueue
from nokv.cluster.raftstore.request import WriteState
from nokv.errors import DeadlineExceeded
from tests.sim.cluster.stage import A, play
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.raftstore.cold_keys import miss_once
from tests.unit.cluster.raftstore.leader import AT_ONCE, COMMIT, DONE, NOW, PREWRITE, Leader, outcomes
from tests.unit.cluster.raftstore.node_cluster import PLAIN, NodeCluster, seed
from tests.unit.cluster.raftstore.sim import Sim


@pytest.fixture
def leader():
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(inline=True)) as db:
        yield Leader(db)


def states(leader):
    leader.queue.check()
    return [write.state.value for write in leader.queue.waiting_writes()]


def test_a_put_names_each_place_of_its_region_where_it_waits(leader):
    leader.step(PREWRITE, NOW, b"a")
    leader.queue.flush()
    leader.gate.leased = False
    put = leader.put(b"a")
    assert states(leader) == ["timestamp", "proposed"]
    leader.gate.answer()
    leader.queue.flush()
    assert states(leader) == ["earlier-write", "proposed"]
    leader.settle()
    assert states(leader) == ["lock"]
    leader.step(COMMIT, NOW, b"a", ts=NOW + 5)
    leader.queue.flush()
    leader.commit()
    assert states(leader) == ["queued"]
    leader.queue.flush()
    assert states(leader) == ["proposed"]
    leader.commit()
    assert (states(leader), put.state, outcomes(put)) == ([], WriteState.ENDED, [DONE])


def test_a_step_waits_for_the_disk_and_its_conflict_for_a_quorum(leader, monkeypatch):
    leader.put(b"a")
    leader.settle()
    miss_once(monkeypatch, step_queue)
    leader.step(AT_ONCE, NOW, b"a")
    leader.settle()
    assert states(leader) == ["disk"]
    ((_, loaded),) = leader.loads
    loaded()
    assert states(leader) == ["queued"]
    leader.queue.flush()
    assert states(leader) == ["read-index"]
    leader.confirm()
    assert states(leader) == []


def test_writes_that_have_not_reached_their_region_are_listed_too(tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "ROOM_BYTES_FIRST", 1)
    with contextlib.closing(Sim(tmp_path)) as sim:
        node = sim.seed({})
        start_ts = sim.put({b"a": b"1"}) + 1
        prewrite = Prewrite(start_ts, [(b"a", b"2")], primary=b"a", lock_ttl_ms=3000)
        sim.call(node, write=True, commands=encode_step(prewrite))
        node.store.cleanup.end(LocalCommit(start_ts, {b"a": 1}), start_ts + 10)

        answers = [sim.submit(node, write=True, commands=pack_puts([(key, b"3")])) for key in (b"a", b"b")]
        waiting = [(write.region_id, write.state.value) for write in node.store.admission.waiting_writes()]
        assert waiting == [(1, "backlog"), (1, "cleanup"), (1, "queued")]  # The last one removes the lock.
        sim.loop.run_until(lambda: all(answers))
        assert sim.get([b"a", b"b"]) == [b"3", b"3"]
        assert WriteState.CLEANUP not in [write.state for write in node.store.admission.waiting_writes()]


def test_a_write_that_expires_as_it_leaves_the_backlog_is_told_what_it_waited_for(tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "ROOM_BYTES_FIRST", 1)
    # The deadline passes after the backlog has read the clock, and before the admission reads it again.
    monkeypatch.setattr(backlog._Waiting, "is_hopeless", lambda _waiting, _now_ns: False)
    with contextlib.closing(Sim(tmp_path)) as sim:
        node = sim.seed({})
        sim.put({b"a": b"1"})
        first, second = [sim.submit(node, write=True, commands=pack_puts([(key, b"2")])) for key in (b"a", b"b")]
        (waiting,) = node.store.admission.backlog.waiting()
        waiting.deadline_ns = 0
        sim.loop.run_until(lambda: bool(first and second))

        ((error, _, _),) = second
        assert isinstance(error, DeadlineExceeded)
        assert "waited for other writes to finish" in str(error)
        assert sim.get([b"a", b"b"]) == [b"2", None]


async def test_execution_shows_the_waiting_writes_of_a_store(tmp_path):
    cluster = NodeCluster(tmp_path)
    seed(tmp_path / "store-1", PLAIN)
    node = await cluster.start(1)
    try:
        await cluster.leads(1)
        peer = node.store.router.hosted(1)
        peer.requests.writes.hold()  # as during a split
        node.store.timestamps.gate = None  # so that the put does not wait for a timestamp first
        put = asyncio.create_task(cluster.clients[1].put(1, {b"key": b"value"}))
        await node.wait_until(lambda: peer.requests.outstanding > 0, 10, "the put does not arrive")

        report = await asyncio.to_thread(connect_admin().run, views.execution, node.address)
        assert report["waiting_writes"] == [{"region_id": 1, "state": "queued", "requests": 1}]
        assert ["1", "queued", "1"] in [line.split() for line in _text(report).splitlines()]
        other_region = await asyncio.to_thread(connect_admin().run, views.execution, node.address, region_id=2)
        assert other_region["waiting_writes"] == []

        peer.requests.writes.release()
        peer.pass_time()
        assert not (await put).HasField("error")
    finally:
        await cluster.close()


def test_the_simulator_notices_a_write_whose_state_names_another_queue(monkeypatch):
    async def script(stage):
        db = await stage.client()
        await db.put(A, b"the states agree")
        monkeypatch.setattr(WriteQueue, "_propose_plain", propose_with_a_wrong_state)
        await db.put(A, b"the states differ")

    def propose_with_a_wrong_state(self, *arguments):
        propose_plain(self, *arguments)
        for request in self.in_log():
            request.state = WriteState.LOCK

    propose_plain = WriteQueue._propose_plain
    with pytest.raises(AssertionError, match=r"WriteState\.LOCK"):
        play(script)
