"""Planted bugs with a narrow window. A script creates the window, and the simulator's checks must detect the bug."""

import asyncio
import contextlib
import re
from functools import partial

import pytest

from nokv.cluster.raft.types import Message, MessageType
from nokv.errors import AmbiguousTimestamp, Indeterminate
from tests.sim.cluster.clients import connect
from tests.sim.cluster.mutants import SCRIPTED_MUTANTS
from tests.sim.cluster.ordered import KEYS, OrderedLoad, as_json
from tests.sim.cluster.world import ClusterSim
from tests.sim.control.mutants import planted
from tests.sim.late import Late
from tests.sim.values import Violation

KEY = KEYS[0]
ROUNDS = 3
"""A heartbeat can close the window of one round, because it brings the store a newer timestamp."""


class Script:
    def __init__(self, sim):
        self.sim = sim
        self.load = OrderedLoad(lambda: sim.loop.now_ns)
        self.reader, self.writer = (
            connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng()) for _ in range(2)
        )

    async def put(self, value):
        with self.load.recorded("put", {KEY: value}):
            await self.writer.put(KEY, value)

    async def get(self, read):
        with self.load.recorded("get") as record:
            record["reads"] = as_json({KEY: await self.reader.get(KEY, read=read)})

    async def take_snapshot(self):
        with self.load.recorded("snapshot") as self.taken:
            self.snapshot = await self.reader.snapshot()

    async def read_snapshot(self):
        self.load.add_reads(self.taken, {KEY: await self.snapshot.get(KEY)})

    async def overtake(self, read):
        """Take a snapshot and call `read` while the timestamp of a put is on its way to the store."""
        await self.put(b"old")
        await self.get("leader")
        for store in self.sim.stores:
            gate = store.node.store.timestamps.gate
            gate._oracle = Late(gate._oracle)
        for number in range(ROUNDS):
            await self.reader.timestamp()  # ends the write leases
            writing = asyncio.create_task(self.put(b"%d" % number))
            await asyncio.sleep(0.02)
            await self.take_snapshot()
            await read()
            await writing
            await self.read_snapshot()

    async def gets_pass_writes(self):
        await self.overtake(lambda: self.get("leader"))

    checked_gets_pass_writes = gets_pass_writes

    async def followers_pass_writes(self):
        await self.overtake(lambda: self.get("follower"))
        assert self.reader.backend.stats["follower_reads"] == ROUNDS

    async def read_floor_lost(self):
        await self.overtake(self.read_snapshot)

    async def write_after_snapshot(self, *, cut_off):
        """Take a snapshot while the store has a write lease, and write at once."""
        sim = self.sim
        sim.links.delay_s = sim.network.delay_s = (0.0001, 0.0002)
        for number in range(ROUNDS):
            for _ in range(8):
                await self.put(b"old")
            if cut_off:
                sim.links.blocked.update((a.node_id, b.node_id) for a in sim.coordinators for b in sim.stores)
            await self.take_snapshot()
            sim.links.blocked.clear()
            await self.put(b"%d" % number)
            await self.read_snapshot_if_unambiguous()

    async def recall_ignored(self):
        await self.write_after_snapshot(cut_off=False)

    async def release_not_awaited(self):
        await self.write_after_snapshot(cut_off=True)

    async def checks_ignore_terms(self):
        """A leader that has missed the election of its successor is asked for a value that has changed since."""
        await self.put(b"old")
        await self.get("leader")
        store, peer = next(pair for pair in self.sim.operator.leaders() if pair[1].region.contains(KEY))
        host, others = store.node.host, [one for one in peer.region.peers if one.peer_id != peer.peer_id]
        receive = host.receive
        while not peer.raw.quiet:  # It would step down if it missed the responses to its heartbeats.
            await asyncio.sleep(0.05)
        host.receive = lambda node, messages: receive(node, [one for one in messages if one[0] != peer.region_id])
        successor = next(each for each in self.sim.stores if each.config.store_id == others[0].store_id)
        order = Message(MessageType.TIMEOUT_NOW, others[0].peer_id, peer.peer_id, peer.term)
        successor.life.call_soon(successor.node.host.step, peer.region_id, order)
        await asyncio.sleep(0.1)
        self.writer = connect(self.sim.rpc, self.sim.judge, self.sim.coordinator_addresses, self.sim._rng())
        await self.put(b"new")
        await self.get("leader")

    checked_gets_unconfirmed = checks_ignore_terms

    async def unsynced_applied_early(self):
        """A leader is cut off in the cycle in which it commits one write and appends the next."""
        await self.put(b"old")
        process, peer = next(pair for pair in self.sim.operator.leaders() if pair[1].region.contains(KEY))
        node, held = process.node, []
        receive, propose = node.host.receive, node.store.host.propose

        def propose_and_commit(region_id, payload):
            node.store.host.propose, node.transport.send = propose, lambda *_: True
            propose(region_id, payload)
            for batch in held:
                receive(*batch)

        node.host.receive = lambda *batch: held.append(batch)
        first = asyncio.create_task(self.writer.put(KEY + b"!", b"first"))
        while max(each.raw.state.log.last_index() for each in self.replicas_beside(peer)) <= peer.applied_index:
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.05)
        node.store.host.propose = propose_and_commit
        with contextlib.suppress(Indeterminate):
            await self.put(b"second")
        await first
        await asyncio.sleep(4)  # until another store leads
        await self.get("leader")

    def replicas_beside(self, peer):
        found = (each.node.store.router.find(peer.region_id) for each in self.sim.stores)
        return [each for each in found if each is not None and each is not peer]

    async def writes_pass_a_split(self):
        sim = self.sim

        async def write(delay_s):
            db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())  # one client would form batches
            await asyncio.sleep(delay_s)
            while not splitting.done():
                await db.put(b"zz", b"")

        await self.writer.put(b"zz", b"")
        sim.network.delay_s = (0.02, 0.02)  # each writer arrives about once while the split is replicated
        splitting = asyncio.create_task(sim._patiently(b"z", partial(sim.operator.split, key=b"z")))
        writers = asyncio.gather(*(write(number * 0.005) for number in range(8)))
        while not writers.done():
            sim.checks.compare()
            await asyncio.sleep(0.002)
        await writers

    async def undated_spans_forgotten(self):
        sim = self.sim
        await self.put(b"old")
        sim.links.blocked.update((a.node_id, b.node_id) for a in sim.stores for b in sim.coordinators)
        await asyncio.sleep(4)
        await self.take_snapshot()
        await asyncio.sleep(0.01)
        await self.put(b"new")
        sim.links.blocked.clear()
        await asyncio.sleep(2)
        await self.read_snapshot_if_unambiguous()

    async def read_snapshot_if_unambiguous(self):
        try:
            await self.read_snapshot()
        except AmbiguousTimestamp:
            await self.get("leader")


def violation(name):
    sim = ClusterSim(0 if name.startswith("check") else 1)  # seed 1 has read leases, which need no checks

    async def program():
        await asyncio.sleep(1.2)
        script = Script(sim)
        try:
            await getattr(script, name)()
        except Violation as found:
            return str(found)
        return script.load.violation()

    with sim.founded():
        task = sim.judge.spawn(program())
        assert sim.until(30, task.done)
        return task.result()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("name", SCRIPTED_MUTANTS)
def test_the_history_is_wrong_only_with_the_bug(name):
    assert violation(name) == ""
    with planted(name, SCRIPTED_MUTANTS):
        assert re.search("not strictly serializable|has a commit at|differs between", violation(name))
