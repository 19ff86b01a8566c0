"""Calls that begin in the same loop iteration share a group, but succeed, fail and are cancelled independently."""

import asyncio
import copy
from collections.abc import AsyncIterator
from typing import Any

import pytest

import nokv.errors as errors
from nokv._ext.cluster.command import pack_results, unpack_reads
from nokv.client.aio import AsyncClusterClient
from nokv.cluster.mvcc.locks import KIND_PUT, Lock, encode_lock
from nokv.pb import kv_pb2

KEYS = [b"%03d" % i for i in range(100)]


@pytest.fixture
async def db(cluster: Any) -> AsyncIterator[AsyncClusterClient]:
    async with AsyncClusterClient([cluster.coordinator_address]) as client:
        await client.get(b"warm up")
        cluster.stores[1].groups = 0
        yield client


@pytest.fixture
async def one_instant(db: AsyncClusterClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Count all deadlines from now. Otherwise a pause of this process between two calls would separate them."""
    deadlines = db.backend.deadlines
    now = deadlines.now()
    monkeypatch.setattr(type(deadlines), "deadline", lambda self, timeout_s: now + (timeout_s or self.timeout_s))


async def puts(db: AsyncClusterClient, value: bytes = b"v") -> list[Any]:
    return await asyncio.gather(*(db.put(key, value + key) for key in KEYS), return_exceptions=True)


@pytest.mark.usefixtures("one_instant")
async def test_one_group_for_all(cluster: Any, db: AsyncClusterClient) -> None:
    assert await puts(db) == [None] * 100
    assert cluster.data() == {key: b"v" + key for key in KEYS}
    assert cluster.stores[1].groups == 1
    values = await asyncio.gather(*(db.get(key) for key in KEYS), db.get(b"missing", b"default"))
    assert values == [b"v" + key for key in KEYS] + [b"default"]
    assert cluster.stores[1].groups == 2


async def test_the_last_of_several_writes_of_a_key_stays(cluster: Any, db: AsyncClusterClient) -> None:
    await asyncio.gather(*(db.put(b"k", b"%d" % i) for i in range(20)), db.delete(b"k"))
    assert await db.get(b"k") is None
    await asyncio.gather(*(db.put(b"k", b"%d" % i) for i in range(20)))
    assert await db.get(b"k") == b"19"


@pytest.mark.usefixtures("one_instant")
async def test_regions_and_deadlines_have_groups_of_their_own(cluster: Any, db: AsyncClusterClient) -> None:
    cluster.split(b"050")
    await db.get_many(KEYS)  # both routes are known
    cluster.stores[1].groups = 0
    await asyncio.gather(*(db.put(key, b"v", timeout_s=3 + i % 2) for i, key in enumerate(KEYS)))
    assert len(cluster.data()) == 100
    assert cluster.stores[1].groups == cluster.stores[1].messages[-1] == 4


async def test_after_a_change_of_leader_each_goes_on(cluster: Any, db: AsyncClusterClient) -> None:
    cluster.leaders[1] = 3
    assert await puts(db) == [None] * 100
    assert all(len(versions) == 1 for versions in cluster.versions.values())  # nothing was written twice


async def test_after_a_split_each_finds_its_region(cluster: Any, db: AsyncClusterClient) -> None:
    cluster.split(b"050")
    assert await puts(db) == [None] * 100
    assert cluster.data() == {key: b"v" + key for key in KEYS}


@pytest.mark.usefixtures("one_instant")
async def test_a_broken_stream_leaves_all_writes_uncertain_and_none_repeated(
    cluster: Any, db: AsyncClusterClient
) -> None:
    cluster.stores[1].hook = lambda group: "apply and break"
    outcomes = await puts(db)
    lost = [outcome for outcome in outcomes if outcome is not None]
    assert len(lost) == 100 and all(isinstance(outcome, errors.Indeterminate) for outcome in lost)
    assert len({id(outcome) for outcome in lost}) == len(lost)  # Each caller may add notes to its own error.
    assert all(len(versions) == 1 for versions in cluster.versions.values())


async def test_a_broken_stream_costs_reads_nothing(cluster: Any, db: AsyncClusterClient) -> None:
    await puts(db)
    troubles = ["break"]
    cluster.stores[1].hook = lambda group: troubles.pop() if troubles else None
    assert await asyncio.gather(*(db.get(key) for key in KEYS)) == [b"v" + key for key in KEYS]
    assert not troubles


async def test_an_error_of_the_group_is_not_that_of_each_call(cluster: Any, db: AsyncClusterClient) -> None:
    """The store refuses a malformed group as a whole, but only the call that caused it gets the error."""

    def no_seven(group: Any) -> Any:
        if b"007" in group.commands:
            return kv_pb2.RegionError(kind=kv_pb2.REGION_ERROR_INVALID, message="seven")
        return None

    cluster.stores[1].hook = no_seven
    outcomes = await puts(db)
    assert [key for key, outcome in zip(KEYS, outcomes, strict=True) if outcome is not None] == [b"007"]
    assert isinstance(outcomes[7], errors.UsageError)


async def test_a_locked_key_holds_up_no_other(cluster: Any, db: AsyncClusterClient) -> None:
    await puts(db)
    store, resolving, unlocked = cluster.stores[1], asyncio.Event(), asyncio.Event()
    record = encode_lock(Lock(1, b"007", 3000, 2, KIND_PUT, b"new"))

    async def clear(*_: Any) -> bool:
        resolving.set()
        return await unlocked.wait()

    def read(group: Any, region: Any) -> bytes:
        commands, _ = unpack_reads(group.commands, region.start_key, region.end_key)
        lock = errors.KeyLocked("007 is locked", lock=(b"007", record))
        found = [lock if key == b"007" and not unlocked.is_set() else cluster.read(key, 0) for key in commands]
        return pack_results(found)

    store.read, db.backend.sender.resolver.clear = read, clear
    others = asyncio.gather(*(db.get(key) for key in KEYS if key != b"007"))
    waiting = asyncio.create_task(db.get(b"007"))
    assert await others == [b"v" + key for key in KEYS if key != b"007"]
    await resolving.wait()
    assert not waiting.done()
    unlocked.set()
    assert await waiting == b"v007"


async def test_a_full_answer_is_asked_for_the_rest(cluster: Any, db: AsyncClusterClient) -> None:
    await puts(db)
    answer = cluster.stores[1].answer

    def ten_at_most(group: Any) -> Any:
        whole = answer(group)
        commands, _ = unpack_reads(group.commands, b"", b"")
        if not group.write and len(commands) > 10:
            whole.results = pack_results([cluster.read(key, 0) for key in commands[:10]])
            whole.read_ts = cluster.clock
        return whole

    cluster.stores[1].answer = ten_at_most
    assert await asyncio.gather(*(db.get(key) for key in KEYS)) == [b"v" + key for key in KEYS]


async def test_who_gives_up_leaves_the_others_alone(cluster: Any, db: AsyncClusterClient) -> None:
    before, first, second, *rest = [asyncio.create_task(db.put(key, b"v")) for key in KEYS]
    first.cancel()  # never began
    await asyncio.sleep(0)
    second.cancel()  # has a place in the group
    await asyncio.gather(before, *rest)
    assert first.cancelled()
    with pytest.raises(asyncio.CancelledError):
        await second
    assert set(cluster.data()) >= {KEYS[0], *KEYS[3:]} and KEYS[1] not in cluster.data()


async def test_when_all_give_up_the_store_is_told(cluster: Any, db: AsyncClusterClient) -> None:
    cluster.stores[1].hook = lambda group: "silence"
    tasks = [asyncio.create_task(db.get(key)) for key in KEYS]
    while not cluster.stores[1].groups:
        await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    (stream,) = db.backend.sender.pool._streams.values()
    while stream._waiting:
        await asyncio.sleep(0)


async def test_closing_ends_them(cluster: Any, db: AsyncClusterClient) -> None:
    cluster.stores[1].hook = lambda group: "silence"
    calls = asyncio.gather(*(db.get(key) for key in KEYS), return_exceptions=True)
    while not cluster.stores[1].groups:
        await asyncio.sleep(0)
    await db.close()
    assert {type(outcome) for outcome in await calls} <= {errors.Closed, errors.Unavailable}


@pytest.mark.parametrize("key", ["text", 7, None])
async def test_bad_keys_are_refused_beside_others_too(cluster: Any, db: AsyncClusterClient, key: Any) -> None:
    outcomes = await asyncio.gather(
        db.put(b"k", b"v"), db.put(key, b"v"), db.get(key), db.delete(key), return_exceptions=True
    )
    assert outcomes[0] is None and all(isinstance(outcome, errors.BytesRequired) for outcome in outcomes[1:])


async def test_a_bug_leaves_nobody_waiting(db: AsyncClusterClient, monkeypatch: pytest.MonkeyPatch) -> None:
    async def breaks(*_: Any) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(db.backend.batcher, "_exchange", breaks)
    outcomes = await asyncio.wait_for(puts(db), 10)
    assert {type(outcome) for outcome in outcomes} == {ZeroDivisionError}


def test_a_copied_error_has_notes_of_its_own() -> None:
    error = errors.Unavailable("away", hint="wait")
    copied = copy.copy(error)
    copied.add_note("mine")
    assert error.__notes__ == ["hint: wait"] and copied.__notes__ == ["hint: wait", "mine"]
