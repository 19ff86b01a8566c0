"""Simulates hibernation as a MultiRaftHost implements it, with the real StoreLiveness on each node.

Only some seeds use hibernation. Their clients pause from time to time, because otherwise the group would never become
quiet. Store heartbeats cross the simulated network, with its loss, delay and partitions. In half of these seeds the
host never wakes a quiet leader that has lost contact, because safety must not depend on that. At the end the group must
become quiet, and must elect a new leader when its quiet leader dies.
"""

import random
from typing import TYPE_CHECKING

from nokv.cluster.multiraft.liveness import StoreLiveness, decode_heartbeat
from nokv.cluster.raft import Message, MessageType, NodeRole, RawNode
from nokv.cluster.raft.quorum import VoteResult
from tests.sim.values import ELECTION, ELECTION_TICKS, HEARTBEAT_TICKS, TICK, SimNode, Violation

if TYPE_CHECKING:
    from tests.sim.raft import RaftSim

GROUP = 1


class Hibernation:
    def __init__(self, sim: RaftSim) -> None:
        draw = random.Random(f"quiet {sim.seed}")  # a separate rng, so that other seeds are unaffected
        self.sim = sim
        self.quiet_after_ticks = draw.choice((1, 2, 5, 10))
        self.busy_time = ELECTION * draw.choice((1, 2, 4))
        self.idle_time = TICK * self.quiet_after_ticks + ELECTION * draw.choice((2, 4, 8))
        self.leaders_doubt = draw.random() < 0.5 and not sim.bugs.left_behind
        self.leave_behind = draw.random() < 0.6 or sim.bugs.left_behind
        """Isolate quiet leaders until the others have moved on and the clients are back, with few other faults to wake
        them.
        """
        if self.leave_behind:
            sim.options.fault_gap *= 4
        self.idle_until = 0
        self.silenced = False
        """True once the clients have stopped sending requests."""
        self._liveness: dict[int, StoreLiveness] = {}
        self._resting: dict[int, bool] = {}

    @staticmethod
    def drawn(seed: int) -> bool:
        return random.Random(f"quiet? {seed}").random() < 0.3

    def clients_idle(self) -> bool:
        if self.silenced:
            return True
        if self.sim.calm:
            return False
        return self.sim.now < self.idle_until or self.sim.now % (self.busy_time + self.idle_time) >= self.busy_time

    # -- the host's part ----------------------------------------------------------------------------------------------
    def started(self, node: SimNode) -> None:
        self._liveness[node.id] = StoreLiveness(silent_ticks=ELECTION_TICKS, store_heartbeat_ticks=HEARTBEAT_TICKS)
        self._resting[node.id] = False

    def follow(self, raw: RawNode) -> None:
        """Update the liveness tracker if the node has become quiet or has woken up."""
        liveness, state = self._liveness[raw.id], raw.state
        if raw.quiet is self._resting[raw.id]:
            return
        self._resting[raw.id] = raw.quiet
        if not raw.quiet:
            liveness.wake(GROUP)
        elif state.leader == state.id:
            self.sim.count("rest")
            whole = all(one.recent_active for one in state.progress.values())  # or the others could not move on
            if self.leave_behind and whole and not self.sim.calm and self.sim.pick(3):
                node = self.sim.nodes[raw.id]
                self.idle_until = self.sim.now + 3 * ELECTION
                self.sim.at(self.sim.pick(TICK), lambda: self.sim.faults.isolate(node, 5 * ELECTION))
            liveness.add_quiet_leader(GROUP, state.term, state.id, {i: i for i in state.progress if i != state.id})
        else:
            liveness.add_quiet_follower(GROUP, state.term, state.leader, state.id, state.leader)

    def tick(self, raw: RawNode) -> list[Message]:
        """Tick the liveness tracker after `raw.tick()`, and return the store heartbeats to send."""
        self.follow(raw)
        liveness = self._liveness[raw.id]
        verdict = liveness.tick()
        if verdict.wake and not self.sim.bugs.deaf_host:
            raw.wake(liveness.unheard_ticks(GROUP))
        if verdict.doubt and self.leaders_doubt:
            heard = {i: i == raw.id or not liveness.is_silent(i) for i in raw.state.progress}
            if raw.state.membership.vote_result(heard) is not VoteResult.WON:
                raw.wake()
        self.follow(raw)
        liveness.check()
        return [
            Message(MessageType.BEAT, to=to, sender=raw.id, context=heartbeat) for to, heartbeat in verdict.heartbeats
        ]

    def takes(self, raw: RawNode, message: Message) -> bool:
        """Handle a message before Raft does. Return True if it was a store heartbeat, which Raft must not see."""
        self.follow(raw)
        liveness = self._liveness[raw.id]
        liveness.heard(message.sender)
        if message.type == MessageType.BEAT:
            if (
                liveness.handle_heartbeat(message.sender, decode_heartbeat(message.context))
                and not self.sim.bugs.deaf_host
            ):
                raw.wake(liveness.unheard_ticks(GROUP))
            return True
        if raw.quiet and raw.state.leader not in (raw.id, message.sender):
            raw.wake(liveness.unheard_ticks(GROUP))
        return False

    # -- the end ------------------------------------------------------------------------------------------------------
    def all_quiet(self) -> bool:
        """Return True if the leader and all its members are quiet. Other nodes are stopped, as on a store."""
        nodes = self.sim.nodes
        leading = [n.raw for n in nodes.values() if n.raw is not None and n.raw.state.role is NodeRole.LEADER]
        if not leading:
            return False
        state = max((raw.state for raw in leading), key=lambda state: state.term)
        members = state.membership.voters | state.membership.learners
        for node_id in members:
            raw = nodes[node_id].raw
            if raw is None or raw.state.log.applied != state.log.last_index():
                return False  # It may still need the vote of a former member.
        for node_id in set(nodes) - members:
            self.sim.stop(nodes[node_id])
        return all(raw.quiet for raw in (nodes[i].raw for i in members) if raw is not None)

    def replaced(self, dead: int, term: int) -> bool:
        """Return True if another node leads, and has applied an entry of its own term."""
        for node in self.sim.nodes.values():
            raw = node.raw
            if raw is not None and node.id != dead and raw.state.role is NodeRole.LEADER and raw.state.term > term:
                return bool(raw.state.log.term_or_zero(node.applied) == raw.state.term)
        return False

    def finish(self, liveness_time: int) -> None:
        """After convergence, check that the group becomes quiet and replaces a quiet leader that dies."""
        sim = self.sim
        self.silenced = True
        if not sim.until(sim.now + liveness_time, lambda: sim.converged() and self.all_quiet()):
            raise Violation(f"the group does not come to rest: {sim.picture()}")
        leader = next(n for n in sim.nodes.values() if n.raw is not None and n.raw.state.role is NodeRole.LEADER)
        assert leader.raw is not None
        term, voters = leader.raw.state.term, leader.raw.state.membership.voters
        if len(voters) < 3:
            return
        sim.stop(leader)
        if not sim.until(sim.now + liveness_time, lambda: self.replaced(leader.id, term)):
            raise Violation(f"a quiet leader died and nobody took over: {sim.picture()}")
