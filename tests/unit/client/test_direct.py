"""Single calls of the blocking client, which use their own connection."""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import nokv.errors as errors
from nokv.client import direct
from nokv.client.blocking import ClusterClient
from nokv.client.cluster_backend import TOGETHER_BYTES_MAX
from nokv.client.txn import steps
from nokv.pb import kv_pb2
from tests.support.knobs import knobs


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct, "CALLS_BEFORE", 0)
    for name in ("CONNECT_TIMEOUT_S", "SILENCE_S"):  # A pause of this process must not leave a call to the event loop.
        monkeypatch.setattr(direct, name, 60.0)


async def blocking(work: Callable[[], Any]) -> Any:
    """Run `work` on a thread, because the fake cluster needs this event loop."""
    return await asyncio.to_thread(work)


@pytest.fixture
async def db(cluster: Any) -> Any:
    client = ClusterClient([cluster.coordinator_address], timeout_s=60)
    await blocking(lambda: client.get(b"first"))
    yield client
    await blocking(client.close)


async def test_the_verbs_go_directly(cluster: Any, db: ClusterClient) -> None:
    def work() -> None:
        db.put(b"k", b"v")
        assert db.get(b"k") == b"v"
        db.delete(b"k")
        assert db.get(b"k") is None and db.get(b"k", b"other") == b"other"
        db.put(b"", b"the empty key")
        assert db.get(b"") == b"the empty key"

    await blocking(work)
    assert db._direct.done == 7
    assert db.stats()["attempts"] == 8
    assert cluster.coordinator_calls == ["GetRegionByKey"]


async def test_both_ways_write_after_what_the_client_has_seen(cluster: Any, db: ClusterClient) -> None:
    await blocking(lambda: db.put(b"k", b"1"))
    await blocking(lambda: db.put_many({b"k": b"2"}))
    await blocking(lambda: db.put(b"k", b"3"))
    assert db._direct.done == 2
    assert cluster.floors == [0, *(at for at, _ in cluster.versions[b"k"][:2])]


async def test_values_of_any_size(cluster: Any, db: ClusterClient) -> None:
    for size in (0, 1, 16 << 10, TOGETHER_BYTES_MAX - 1, TOGETHER_BYTES_MAX, 3 << 20):
        value = os.urandom(size)
        await blocking(lambda value=value: db.put(b"k", value))
        assert await blocking(lambda: db.get(b"k")) == value


async def test_regions_and_leaders_move(cluster: Any, db: ClusterClient) -> None:
    expected = {}
    for number in range(30):
        if number % 10 == 3:
            cluster.leaders = dict.fromkeys(cluster.leaders, number % 3 + 1)
        if number % 10 == 7:
            cluster.split(b"%02d" % number)
        key = b"%02d" % (number * 7 % 30)
        await blocking(lambda key=key, number=number: db.put(key, b"%d" % number))
        expected[key] = b"%d" % number
        assert await blocking(lambda key=key: db.get(key)) == expected[key]
    assert cluster.data() == expected
    assert db._direct.done > 40


async def test_a_lock_is_left_to_the_other_way(cluster: Any, db: ClusterClient) -> None:
    def busy_once(group: kv_pb2.RegionCommands) -> Any:
        cluster.stores[1].hook = lambda _: None
        return kv_pb2.RegionError(kind=kv_pb2.REGION_ERROR_BUSY, message="a full queue")

    cluster.stores[1].hook = busy_once
    await blocking(lambda: db.put(b"k", b"v"))
    assert cluster.data() == {b"k": b"v"} and db._direct.done == 0


async def test_a_write_that_may_have_happened(cluster: Any, db: ClusterClient) -> None:
    await blocking(lambda: db.put(b"k", b"1"))
    cluster.stores[1].hook = lambda group: "apply and break" if group.write else None
    with pytest.raises(errors.Indeterminate, match="the connection broke while a write"):
        await blocking(lambda: db.put(b"k", b"2"))
    cluster.stores[1].hook = lambda group: "silence" if group.write else None
    with pytest.raises(errors.Indeterminate, match="did not answer a write"):
        await blocking(lambda: db.put(b"k", b"3", timeout_s=0.3))
    cluster.stores[1].hook = lambda _: None
    assert await blocking(lambda: db.get(b"k")) == b"2"
    done = db._direct.done
    await blocking(lambda: db.put(b"k", b"4"))
    assert db._direct.done == done + 1  # over a new connection


async def test_a_read_is_repeated(cluster: Any, db: ClusterClient, monkeypatch: pytest.MonkeyPatch) -> None:
    await blocking(lambda: db.put(b"k", b"v"))
    for told in ("break", "silence"):
        monkeypatch.setattr(direct, "SILENCE_S", 0.2)

        def once(_: Any, told: str = told) -> Any:
            cluster.stores[1].hook = lambda _: None
            return told

        cluster.stores[1].hook = once
        assert await blocking(lambda: db.get(b"k")) == b"v"


async def test_a_call_ends_by_its_deadline(cluster: Any, db: ClusterClient) -> None:
    cluster.stores[1].hook = lambda _: "silence"
    began = time.monotonic()
    with pytest.raises(errors.DeadlineExceeded):
        await blocking(lambda: db.get(b"k", timeout_s=0.5))
    assert time.monotonic() - began < 30  # The other timeouts of the client are a minute long.


async def test_connecting_ends_by_the_deadline(db: ClusterClient, monkeypatch: pytest.MonkeyPatch) -> None:
    timeouts_s = []

    def hangs(*_: Any, timeout_s: float, **_options: Any) -> None:
        timeouts_s.append(timeout_s)
        raise TimeoutError

    monkeypatch.setattr(direct, "CONNECT_TIMEOUT_S", 600)
    monkeypatch.setattr(direct, "BlockingStream", hangs)
    await blocking(lambda: db.put(b"k", b"v", timeout_s=30))
    assert len(timeouts_s) == 1 and timeouts_s[0] <= 30


async def test_threads_that_load_the_steps_together_share_them(db: ClusterClient, monkeypatch: Any) -> None:
    backend, make, others = db._inner.backend, steps.Steps, []

    def overtaken(*arguments: Any) -> steps.Steps:
        monkeypatch.setattr(steps, "Steps", make)
        others.append(backend.steps)  # as another thread would
        return make(*arguments)

    monkeypatch.setattr(steps, "Steps", overtaken)
    assert backend.steps is others[0]


async def test_a_store_that_restarts_costs_no_write(cluster: Any, db: ClusterClient) -> None:
    await blocking(lambda: db.put(b"k", b"1"))
    store = cluster.stores[1]
    await store.server.stop(None)
    await cluster.start_store(1, store.address)
    await blocking(lambda: db.put(b"k", b"2"))
    assert cluster.data() == {b"k": b"2"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("batch_bytes_max", [direct.BATCH_BYTES_MAX, 1])
async def test_threads_share_the_client(cluster: Any, db: ClusterClient, batch_bytes_max: int) -> None:
    def work(name: int) -> None:
        for number in range(50):
            key = b"%d/%d" % (name, number)
            db.put(key, key)
            assert db.get(key) == key

    with knobs({"client.direct.BATCH_BYTES_MAX": batch_bytes_max}):
        await asyncio.gather(*(blocking(lambda name=name: work(name)) for name in range(4)))
    assert len(cluster.data()) == 200


async def test_closing_ends_a_call_under_way(cluster: Any, db: ClusterClient) -> None:
    await blocking(lambda: db.put(b"k", b"v"))
    asked = asyncio.Event()

    def silence(_: Any) -> str:
        asked.set()
        return "silence"

    cluster.stores[1].hook = silence
    call = asyncio.create_task(blocking(lambda: db.put(b"k", b"v", timeout_s=60)))
    await asked.wait()
    await blocking(db.close)
    with pytest.raises(errors.Closed):
        await call
    with pytest.raises(errors.Closed):
        db.get(b"k")


async def test_a_forked_child_keeps_its_hands_off_the_connection(cluster: Any, db: ClusterClient) -> None:
    await blocking(lambda: db.put(b"k", b"v"))
    child = os.fork()
    if not child:
        try:
            db.close()
            os._exit(7)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    assert await blocking(lambda: db.get(b"k")) == b"v"
    assert db._direct.done == 2


class _Stop(Exception):
    pass


@pytest.fixture
def stops() -> Iterator[None]:
    """Make SIGUSR1 interrupt the main thread, as Ctrl-C or an application's own timeout would."""

    def stop(*_: Any) -> None:
        raise _Stop

    before = signal.signal(signal.SIGUSR1, stop)
    yield
    signal.signal(signal.SIGUSR1, before)


def test_an_interrupt_leaves_a_client_that_works(stops: None) -> None:
    """The caller is the main thread here, and the cluster has a thread of its own."""
    from tests.unit.client.fake_cluster import FakeCluster

    loop, fake, ready = asyncio.new_event_loop(), FakeCluster(), threading.Event()

    async def serve() -> None:
        await fake.start(1)
        ready.set()

    thread = threading.Thread(target=lambda: (loop.run_until_complete(serve()), loop.run_forever()))
    thread.start()
    ready.wait()
    main = threading.main_thread().ident
    assert main is not None
    try:
        with ClusterClient([fake.coordinator_address]) as db:
            db.put(b"k", b"1")
            for number in range(5):

                def interrupt(_: Any) -> str:
                    fake.stores[1].hook = lambda _: None
                    signal.pthread_kill(main, signal.SIGUSR1)
                    return "silence"

                db.put(b"k", b"%d" % number)
                fake.stores[1].hook = interrupt
                with pytest.raises(_Stop):
                    db.get(b"k", timeout_s=60)
                assert db.get(b"k") == b"%d" % number
            assert db._direct.done >= 10
    finally:
        asyncio.run_coroutine_threadsafe(fake.stop(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


async def test_a_write_stops_waiting_for_a_silent_store_only_when_another_leads(
    cluster: Any, db: ClusterClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct, "WRITE_DOUBT_S", 0.01)
    questions = []

    def asked(group: Any) -> None:
        questions.append(group)
        if len(questions) == 3:
            cluster.leaders[1] = 3

    cluster.stores[1].hook, cluster.stores[2].hook = lambda _: "silence", asked
    with pytest.raises(errors.Indeterminate, match="did not answer a write"):
        await blocking(lambda: db.put(b"k", b"1", timeout_s=3600))
    assert len(questions) == 3
    await blocking(lambda: db.put(b"k", b"2"))
    assert cluster.data() == {b"k": b"2"}
