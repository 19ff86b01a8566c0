"""A get whose value was read while its leadership check was under way is answered exactly once, whatever follows."""

import asyncio
from types import SimpleNamespace

import pytest

from nokv._ext.cluster.command import pack_gets, unpack_results
from nokv.errors import NotLeader
from tests.sim.cluster.clients import connect
from tests.sim.cluster.stage import A, Z, play
from tests.sim.cluster.world import ClusterSim
from tests.support.knobs import knobs
from tests.unit.cluster.raftstore.sim import submit


@pytest.mark.sample(1)
@pytest.mark.parametrize("then", ["confirmed", "unanswered", "closed"])
def test_the_answer_is_held_and_counted_until_the_check_ends(then):
    sim = ClusterSim(3)  # this seed has no read leases

    async def program():
        db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())
        await db.put(b"k", b"value")
        await db.get(b"k")  # the followers have answered a probe afterwards
        await asyncio.sleep(0.05)
        process, peer = next(pair for pair in sim.operator.leaders() if pair[1].region.contains(b"k"))
        host, store = process.node.host, process.node.store
        stream, answers, held, receive = SimpleNamespace(full=False, unsent_bytes=0), [], [], host.receive

        def send():
            host.receive = lambda *batch: held.append(batch)
            submit(
                store,
                request_id=1,
                region_id=peer.region_id,
                store_id=store.storage.store_id,
                epoch=peer.region.epoch,
                write=False,
                commands=pack_gets([b"k"]),
                reply=lambda _, error, results, __: answers.append(error or unpack_results(results)),
                stream=stream,
            )

        def go_on():
            host.receive = receive
            if then == "closed":
                host.stop()
                store.close()
            for batch in held if then == "confirmed" else ():
                receive(*batch)

        process.life.call_soon(send)
        await asyncio.sleep(0.02)
        assert stream.unsent_bytes > len(b"value") and not answers
        process.life.call_soon(go_on)
        await asyncio.sleep(0.001)
        assert bool(answers) == (then != "unanswered")
        await asyncio.sleep(0.5)
        (answer,) = answers
        assert isinstance(answer, NotLeader) if then == "closed" else answer == [b"value"]
        assert stream.unsent_bytes == 0

    with sim.founded():
        sim.finish("the get", program(), 60)


def test_a_read_over_several_regions_is_whole_if_the_first_region_fills_the_answer():
    async def script(stage):
        db = await stage.client()
        await db.delete_range(b"7-", b"8-")  # a region with a range record is read with a cursor of its own
        await db.put_many({A: b"the first", Z: b"the second"})
        await stage.cleaned_up(db)
        for _ in range(3):
            assert await asyncio.gather(db.get(A), db.get(Z)) == [b"the first", b"the second"]

    with knobs({"cluster.raftstore.data.scans.ANSWER_BYTES_MAX": 4}):
        play(script)
