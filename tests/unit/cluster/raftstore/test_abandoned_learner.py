"""A learner that was given up before it got its snapshot."""

from contextlib import closing

from nokv.cluster.raft import Message, MessageType
from tests.unit.cluster.raftstore.sim import Sim


def test_it_does_not_delay_the_next_learner_on_its_store(tmp_path):
    with closing(Sim(tmp_path)) as sim:
        leader, target = sim.seed({b"key": b"value"}), sim.empty(2)
        target.host.receive(1, [(1, Message(MessageType.HEARTBEAT, 201, 101, sim.leader().peer().term))])
        assert target.store.router.find(1).peer_id == 201

        began_ns = sim.loop.clock.monotonic_ns()
        sim.expand(2, 202)
        assert sim.loop.clock.monotonic_ns() - began_ns < 5e9
        assert target.digest() == leader.digest()
        sim.check()
