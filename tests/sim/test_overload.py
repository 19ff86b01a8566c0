"""Clients that offer a simulated cluster more than it can take."""

import asyncio

import pytest

from nokv.cluster.raftstore.kv import backlog
from nokv.errors import Indeterminate, Overloaded
from tests.sim.cluster.stage import A, Z, play

WRITE_S = 0.1
VALUE = bytes(2000)


@pytest.fixture(autouse=True)
def slow_store(monkeypatch):
    """Give the stores room for one request at a time, which takes WRITE_S."""
    for name in ("ROOM_BYTES_MIN", "ROOM_BYTES_FIRST", "ROOM_BYTES_MAX"):
        monkeypatch.setattr(backlog, name, 1)
    monkeypatch.setattr(backlog, "BLOCKED_TICKS", backlog.STUCK_TICKS)
    answer = backlog.WriteBacklog._answer
    monkeypatch.setattr(
        backlog.WriteBacklog, "_answer", lambda *args: asyncio.get_running_loop().call_later(WRITE_S, answer, *args)
    )


async def offer(db, prefixes, count, per_s):
    """Write at this rate. Check that exactly the acknowledged writes have happened, and return their number."""

    async def write(number):
        await asyncio.sleep(number / per_s)
        pairs = {b"%s %d" % (prefix, number): VALUE for prefix in prefixes}
        try:
            await db.put_many(pairs, timeout_s=5)
        except Overloaded:
            return {}
        return pairs

    written = await asyncio.gather(*map(write, range(count)))
    stored = {key: value for prefix in prefixes async for key, value in db.scan(prefix=prefix)}
    assert stored == {key: value for pairs in written for key, value in pairs.items()}
    return sum(map(bool, written))


def test_a_burst_that_fits_into_its_timeout_succeeds(monkeypatch):
    async def script(stage):
        db = await stage.client()
        assert await offer(db, [A], 38, 1000) == 38
        monkeypatch.undo()
        await db.put(A, b"later")
        assert not db.backend.sender.throttles

    play(script)


@pytest.mark.parametrize("prefixes", [[A], pytest.param([A, Z], marks=pytest.mark.long(ci=True))])
def test_lasting_overload_is_refused_in_the_client_while_the_store_keeps_working(prefixes):
    async def script(stage):
        db, other = await stage.client(), await stage.client()
        load = asyncio.create_task(offer(db, prefixes, 400, 50))
        await asyncio.sleep(7)
        assert stage.leader().node.store.admission.backlog.is_overloaded
        assert await other.get(Z, timeout_s=0.2) is None
        acknowledged = await load
        assert 8 / WRITE_S < acknowledged < 200
        assert db.backend.stats["attempts"] < 1.5 * acknowledged

    play(script)


@pytest.mark.sample(1)  # This lets the mutants of the transaction code meet it.
@pytest.mark.long(ci=True)
def test_an_excess_of_transactions_is_refused_before_they_read():
    async def script(stage):
        db, have_read = await stage.client(), set()

        async def transact(number):
            async def work(txn):
                await txn.get(key := b"%s %d" % (A, number))
                have_read.add(number)
                txn.put(key, VALUE * 8)

            await asyncio.sleep(number / 50)
            await db.run(work, timeout_s=5)

        outcomes = await asyncio.gather(*map(transact, range(900)), return_exceptions=True)
        assert {type(one) for one in outcomes[650:]} == {type(None), Overloaded}
        values = await db.get_many([b"%s %d" % (A, number) for number in range(900)])
        for outcome, value in zip(outcomes, values, strict=True):
            assert isinstance(outcome, Indeterminate) or (outcome is None) == (value is not None)
        assert outcomes[650:].count(None) == len(have_read & set(range(650, 900))) > 40

        async def nest(txn):
            await txn.get(A)
            await db.run(lambda inner: inner.get(Z))

        await asyncio.gather(*(db.run(nest, timeout_s=1) for _ in range(200)))
        await asyncio.sleep(6)
        await db.run(nest)
        assert not db.backend.pacing.stores

    play(script)


@pytest.mark.sample(1)
@pytest.mark.long(ci=True)
def test_an_overloaded_store_holds_back_no_transaction_of_another():
    async def script(stage):
        db, now = await stage.client(), asyncio.get_running_loop().time
        store = stage.leader()
        (peer,) = (peer for _, peer in stage.sim.operator.leaders() if peer.region.contains(Z))
        await stage.sim.operator._transfer(store, peer)

        async def transact(key, after_s, value):
            async def work(txn):
                await txn.get(key)
                txn.put(key, value)

            await asyncio.sleep(after_s)
            began_s = now()
            await db.run(work, timeout_s=5)
            return now() - began_s

        excess = [transact(b"%s %d" % (A, number), number / 50, VALUE * 8) for number in range(600)]
        load = asyncio.gather(*excess, return_exceptions=True)
        times_s = await asyncio.gather(*(transact(b"%s %d" % (Z, number), 1 + number / 2, b"") for number in range(22)))
        assert max(times_s) < 3 * WRITE_S
        assert db.backend.pacing.stores.keys() == {store.config.address}
        await load

    play(script)


@pytest.mark.long(ci=True)
def test_too_many_reads_wait_in_the_client():
    async def script(stage):
        db, store, loop = await stage.client(), stage.leader().node.store, asyncio.get_running_loop()
        then, submit, free_s = db.at(await db.timestamp()), store.admission.submit, loop.time() + 0.4

        def submit_slowly(*request):
            nonlocal free_s
            free_s = max(free_s, loop.time()) + 0.04
            loop.call_at(free_s, submit, *request)

        async def read(number):
            await asyncio.sleep(number / 75)
            return await then.get(A, timeout_s=2)

        store.admission.submit = submit_slowly
        outcomes = await asyncio.gather(*map(read, range(450)), return_exceptions=True)
        assert outcomes[-150:].count(None) > 40
        assert {type(one) for one in outcomes[-150:]} == {type(None), Overloaded}

    play(script)


def test_slow_writes_to_one_region_do_not_use_up_a_short_timeout_in_another(monkeypatch):
    monkeypatch.undo()

    async def script(stage):
        db = await stage.client()
        attempt = db.backend.sender.attempt

        async def attempt_slowly(route, commands, **options):
            if route.region.contains(A):
                await asyncio.sleep(0.6)
            return await attempt(route, commands, **options)

        db.backend.sender.attempt = attempt_slowly
        for _ in range(6):
            await db.put(A, b"slow")
        under_way = asyncio.create_task(db.put(A, b"slow"))
        await asyncio.sleep(0.001)
        await asyncio.gather(under_way, db.put(A, b"gathered"), db.put(Z, b"quick", timeout_s=0.3))
        assert await db.get(Z) == b"quick"

    play(script)
