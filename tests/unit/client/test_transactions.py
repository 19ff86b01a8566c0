"""Transactions over several regions: order of steps, conflicts, dead clients, lost answers."""

import asyncio
from typing import Any

import pytest

import nokv
from nokv.client import AsyncClusterClient
from nokv.client.txn.oracle import Timestamps
from nokv.cluster.coordinator.tso import TsoAllocator
from nokv.cluster.keyspace import RESERVED
from nokv.cluster.mvcc.requests import StepKind
from nokv.errors import Closed, Conflict, DeadlineExceeded, Indeterminate, NotSupported, UsageError
from nokv.pb import kv_pb2
from nokv.rpc.errors import RegionErrorKind
from tests.support.another_writer import as_another_writer
from tests.unit.client.fake_cluster import FakeCluster

NOT_SMALL = bytes(40_000)  # too large for a parallel commit


def connect(cluster: FakeCluster, **options: Any) -> AsyncClusterClient:
    return AsyncClusterClient(cluster.coordinator_address, **options)


async def test_one_region_needs_one_step(cluster: FakeCluster) -> None:
    async with connect(cluster) as db:
        await db.put(b"a", b"1")
        async with db.transaction(isolation="snapshot") as txn:
            assert await txn.get(b"a") == b"1"
            txn.put(b"a", b"2")
            txn.put(b"b", b"3")
            assert await txn.get_many([b"b", b"a", b"c", b"b"]) == [b"3", b"2", None, b"3"]
            assert cluster.data() == {b"a": b"1"}
        assert cluster.data() == {b"a": b"2", b"b": b"3"}
        assert cluster.stores[1].steps == [StepKind.COMMIT_AT_ONCE]


async def test_several_regions_take_two_phases_primary_first(cluster: FakeCluster) -> None:
    cluster.split(b"m")
    cluster.split(b"t")
    async with connect(cluster) as db:
        async with db.transaction() as txn:
            txn.put_many({b"z": NOT_SMALL, b"n": b"2", b"a": b"1"})
        steps = cluster.stores[1].steps
        assert steps[:4] == [StepKind.PREWRITE] * 3 + [StepKind.COMMIT]
        assert await db.get_many([b"a", b"n", b"z"]) == [b"1", b"2", NOT_SMALL]
    assert steps[4:] == [StepKind.COMMIT] * 2 + [StepKind.FORGET]  # before the client was closed
    assert not cluster.records.family("lock").rows


async def test_a_scan_with_own_writes(cluster: FakeCluster) -> None:
    async with connect(cluster) as db:
        await db.put_many({b"k%d" % n: b"old" for n in range(0, 10, 2)})
        async with db.transaction() as txn:
            txn.put(b"k1", b"new")
            txn.put(b"k4", b"new")
            txn.delete(b"k6")
            txn.put(b"k9", b"new")
            wanted = [
                (b"k0", b"old"),
                (b"k1", b"new"),
                (b"k2", b"old"),
                (b"k4", b"new"),
                (b"k8", b"old"),
                (b"k9", b"new"),
            ]
            assert [row async for row in txn.scan()] == wanted
            assert [row async for row in txn.scan(reverse=True)] == wanted[::-1]
            assert [row async for row in txn.scan(b"k1", b"k9", limit=3)] == wanted[1:4]
            await txn.rollback()
        assert cluster.data() == {b"k%d" % n: b"old" for n in range(0, 10, 2)}


async def test_conflicts(cluster: FakeCluster) -> None:
    cluster.split(b"m")
    async with connect(cluster) as db:
        with pytest.raises(Conflict) as found:
            async with db.transaction() as txn:
                await txn.get(b"z")
                txn.put_many({b"a": b"mine", b"z": b"mine"})
                with txn.outside():
                    await db.put(b"z", b"theirs")
        assert found.value.first == b"z"
        assert txn.closed
        async with db.transaction() as txn:  # has read nothing
            txn.put_many({b"a": b"mine", b"z": b"mine"})
            with txn.outside():
                await db.put(b"z", b"theirs")
        assert await db.get_many([b"a", b"z"]) == [b"mine", b"mine"]

        async def add(txn: Any) -> int:
            count = int(await txn.get(b"count", b"0")) + 1
            txn.put(b"count", b"%d" % count)
            txn.put(b"another", b"%d" % count)
            return count

        assert sorted(await asyncio.gather(*(db.run(add) for _ in range(6)))) == [1, 2, 3, 4, 5, 6]
    assert cluster.data()[b"count"] == cluster.data()[b"another"] == b"6"


@pytest.mark.parametrize("committed", [True, False])
async def test_a_reader_finishes_what_a_dead_client_left(cluster: FakeCluster, committed: bool) -> None:
    """The client dies before or after the commit of its primary key."""
    cluster.split(b"m")
    left = 3 if committed else 2  # steps until then

    def hook(group: kv_pb2.RegionCommands) -> str | None:
        nonlocal left
        left -= group.write
        return "silence" if left < 0 else None

    cluster.stores[1].hook = hook
    dead = connect(cluster, timeout_s=0.5)
    await dead.get_many([b"a", b"z"], timeout_s=30)  # Connecting must not use up the short timeout.
    txn = dead.transaction()
    await txn.begin()
    txn.put_many({b"a": b"new", b"z": b"new"})
    if committed:
        await txn.commit()
    else:
        with pytest.raises(Indeterminate):
            await txn.commit()
    await asyncio.sleep(0)
    tasks = list(dead.backend.finishing._tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    cluster.stores[1].hook = lambda group: None
    cluster.clock += 60_000 << 18
    assert cluster.records.family("lock").rows
    async with connect(cluster) as db:
        assert await db.get(b"z") == (b"new" if committed else None)
        assert await db.get(b"a") == (b"new" if committed else None)
        await db.put(b"z", b"newer")
    await dead.close()


async def test_a_snapshot_does_not_wait_for_a_transaction_under_way(cluster: FakeCluster) -> None:
    cluster.split(b"m")
    async with connect(cluster) as db, connect(cluster) as other:
        await db.put_many({b"a": b"old", b"z": b"old"})
        reached, go_on = asyncio.Event(), asyncio.Event()
        take = other.backend.oracle._timestamps.take

        async def slowly(*arguments: Any) -> int:
            if cluster.stores[1].steps:  # it asks for its commit_ts
                reached.set()
                await go_on.wait()
            return await take(*arguments)

        async def write() -> None:
            async with other.transaction() as txn:
                txn.put_many({b"a": b"new", b"z": b"new"})

        other.backend.oracle._timestamps.take = slowly  # type: ignore[method-assign]
        writing = asyncio.create_task(write())
        await reached.wait()
        snapshot = await db.snapshot()
        assert await snapshot.get_many([b"a", b"z"]) == [b"old", b"old"]
        assert [row async for row in snapshot.scan()] == [(b"a", b"old"), (b"z", b"old")]
        go_on.set()
        await writing
        assert await snapshot.get_many([b"a", b"z"]) == [b"old", b"old"]
        assert await db.get_many([b"a", b"z"]) == [b"new", b"new"]


@pytest.mark.parametrize("kind", ["FAMILY_DROPPED", "READ_ONLY", "INVALID"])
@pytest.mark.parametrize("call", ["transaction", "expect"])
async def test_a_refusal_after_a_lost_answer_is_indeterminate(cluster: FakeCluster, call: str, kind: str) -> None:
    """Any other error would promise that nothing was written."""
    first = ["apply and break"]
    refusal = kv_pb2.RegionError(kind=RegionErrorKind[kind].value)
    cluster.stores[1].hook = lambda group: first.pop() if first else refusal
    for other in (2, 3):
        cluster.stores[other].hook = lambda group: refusal
    async with connect(cluster) as db:
        with pytest.raises(Indeterminate):
            if call == "expect":
                await db.put(b"k", b"1", expect=0)
            else:
                async with db.transaction() as txn:
                    txn.put(b"k", b"1")
    assert cluster.data() == {b"k": b"1"}


async def test_a_single_get_escapes_its_key(cluster: FakeCluster) -> None:
    """Unescaped, this plain key would name a key of a family."""
    key = RESERVED + b"\0\0\1\0k"
    cluster.versions[key] = [(1, b"of a family")]
    async with connect(cluster) as db:
        await db.put(key, b"plain")
        assert await db.get(key) == b"plain"
    assert cluster.versions[key] == [(1, b"of a family")]


async def test_an_answer_that_is_lost(cluster: FakeCluster) -> None:
    """The commit is retried and takes effect once. If no response ever arrives, the result is Indeterminate."""
    lost = 0

    def hook(group: kv_pb2.RegionCommands) -> Any:
        nonlocal lost
        if group.write and lost < 2:
            lost += 1
            return "apply and break"
        return None

    async with connect(cluster) as db:
        cluster.stores[1].hook = hook
        async with db.transaction() as txn:
            txn.put(b"k", b"%d" % (int(await txn.get(b"k", b"0")) + 1))
        assert (lost, cluster.data()) == (2, {b"k": b"1"})
        assert len(cluster.versions[b"k"]) == 1
        cluster.stores[1].hook = lambda group: "apply and break" if group.write else None
        with pytest.raises(Indeterminate):
            async with db.transaction(timeout_s=0.3) as txn:
                txn.put(b"k", b"2")


async def test_misuse(cluster: FakeCluster) -> None:
    async with connect(cluster) as db:
        txn = db.transaction()
        assert await txn.get(b"k") is None  # it begins by itself, as in a directory
        async with txn:
            with pytest.raises(UsageError, match="8 MiB"):
                txn.put(b"k", bytes(9 << 20))
            with pytest.raises(UsageError):
                txn.put("k", b"1")  # type: ignore[arg-type]
        with pytest.raises(Closed):
            txn.put(b"k", b"1")
        with pytest.raises(UsageError):
            await db.run(lambda txn: txn.get(b"k"), attempts_max=0)


async def test_verbs_that_are_transactions_or_scans(cluster: FakeCluster) -> None:
    cluster.split(b"k5")
    async with connect(cluster) as db:
        await db.put_many({b"k%d" % n: b"%d" % n for n in range(10)})
        assert sorted(await asyncio.gather(*(db.pop(b"k3", b"gone") for _ in range(4)))) == [b"3"] + [b"gone"] * 3
        with pytest.raises(KeyError):
            await db.pop(b"k3")
        kept = await asyncio.gather(*(db.setdefault(b"k3", b"%d" % n) for n in range(4)))
        assert set(kept) == {await db.get(b"k3")}
        assert (await db.count(), await db.count(b"k4", b"k8"), await db.count(prefix=b"k9")) == (10, 4, 1)
        await db.delete_range(b"k2", b"k8")
        assert list(cluster.data()) == [b"k0", b"k1", b"k8", b"k9"]
        assert await db.contains(b"k0") and not await db.contains(b"k2")
        await db.clear()
        assert cluster.data() == {}


async def test_the_blocking_client(cluster: FakeCluster) -> None:
    def program() -> None:
        with nokv.connect(cluster.coordinator_address) as db:
            with db.transaction() as txn:
                txn.put(b"a", b"1")
                assert txn.get(b"a") == b"1"
                assert list(txn.scan()) == [(b"a", b"1")]
            with pytest.raises(ZeroDivisionError), db.transaction() as txn:
                txn.put(b"a", b"2")
                raise ZeroDivisionError
            assert db.get(b"a") == b"1"
            assert db.run(lambda txn: txn.get(b"a")) == b"1"

            def always(txn: Any) -> None:
                txn.put(b"a", txn.get(b"a"))
                as_another_writer(db.put, b"a", txn.get(b"a") + b"3")

            with pytest.raises(Conflict):
                db.run(always, attempts_max=3)

    await asyncio.to_thread(program)


async def test_who_begins_later_sees_what_had_returned() -> None:
    """A region dates 1,000 writes from a reader's timestamp within one millisecond of the coordinator's clock."""
    allocator = TsoAllocator()
    allocator.begin(1, 0, 1_000_000)
    allocator.extend(1 << 62)

    class Control:
        calls = 0

        async def timestamps(self, count: int, timeout_s: float, hold_ms: int) -> int:
            self.calls += 1
            first = allocator.take(count, 0)
            assert first is not None
            return first

    control = Control()
    timestamps = Timestamps(control)  # type: ignore[arg-type]
    read_at = await timestamps.take(1.0, 1)
    assert await timestamps.take(1.0, 1) >= read_at + 1_000
    together = await asyncio.gather(*(timestamps.take(1.0, 1) for _ in range(50)))
    assert control.calls == 3
    assert len(set(together)) == 50
    await timestamps.close()


async def test_a_caller_in_a_hurry_does_not_end_the_wait_of_others() -> None:
    class Control:
        async def timestamps(self, count: int, timeout_s: float, hold_ms: int) -> int:
            if timeout_s < 1:
                await asyncio.sleep(timeout_s)
                raise DeadlineExceeded("no coordinator answered")
            return 100

    timestamps = Timestamps(Control())  # type: ignore[arg-type]
    hasty, patient = await asyncio.gather(timestamps.take(0.02, 1), timestamps.take(9.0, 1), return_exceptions=True)
    assert isinstance(hasty, DeadlineExceeded)
    assert isinstance(patient, int)
    await timestamps.close()


async def test_only_who_reads_later_keeps_old_versions_for_long(cluster: FakeCluster) -> None:
    """A client that dies during any other call delays garbage collection by only seconds."""
    cluster.split(b"m")
    async with connect(cluster) as db:
        async with db.transaction() as txn:
            txn.put_many({b"a": b"1", b"z": b"1"})
        await db.put(b"a", b"2", ttl_ms=1000)
        await db.put(b"b", b"1", expect=0)
        assert await db.pop(b"z") == b"1"
        await db.snapshot()
        assert len(cluster.holds) >= 3 and all(0 < hold_ms <= 15_000 for hold_ms in cluster.holds[:-1])
        assert 60_000 < cluster.holds[-1] < 120_000  # a snapshot outlasts a minute without the GIL
        await db.timestamp()
        assert cluster.holds[-1] == 0


async def test_put_many_and_get_many_over_regions_are_whole(cluster: FakeCluster) -> None:
    async with connect(cluster) as db, connect(cluster) as other:
        await db.put_many({b"a": b"0", b"z": b"0"})
        assert not cluster.stores[1].steps
        cluster.split(b"m")  # the client still knows one region
        await db.put_many({b"a": b"1", b"z": b"1"})
        assert cluster.stores[1].steps[:2] == [StepKind.PREWRITE, StepKind.PREWRITE]
        await db.backend.finishing.wait()
        read, first_was_read = db.backend.sender.read, asyncio.Event()

        async def with_a_write_in_between(replica, route, *args, **options):
            if route.region.start_key and await first_was_read.wait():
                await other.put_many({b"a": b"2", b"z": b"2"}, atomic=False)
            answer = await read(replica, route, *args, **options)
            first_was_read.set()
            return answer

        db.backend.sender.read = with_a_write_in_between
        assert await db.get_many([b"a", b"z"]) == [b"1", b"1"]
        assert cluster.data() == {b"a": b"2", b"z": b"2"}


async def test_a_large_put_many_in_one_region_takes_no_locks(cluster: FakeCluster) -> None:
    """A transaction takes several times as long, so loads that worked in release 0.1.0 would miss their deadline."""
    pairs = {b"%d" % number: bytes(1 << 20) for number in range(5)}
    async with connect(cluster, timeout_s=60) as db:
        await db.put_many(pairs)
    assert cluster.data() == pairs and cluster.stores[1].groups == 1


async def test_a_put_many_that_is_too_large_for_a_transaction_writes_nothing(cluster: FakeCluster) -> None:
    cluster.split(b"m")
    async with connect(cluster) as db:
        with pytest.raises(NotSupported) as caught:
            await db.put_many({b"a": b"", b"z": bytes(9 << 20)})
    assert "atomic=False" in caught.value.hint and not cluster.data()


async def test_a_put_many_whose_transaction_is_too_slow_names_the_faster_way(cluster: FakeCluster) -> None:
    cluster.split(b"m")
    async with connect(cluster) as db:
        await db.get_many([b"a", b"z"])
        cluster.stores[1].hook = lambda group: "silence"
        with pytest.raises(DeadlineExceeded, match="atomic=False"):
            await db.put_many({b"a": b"1", b"z": NOT_SMALL}, timeout_s=0.3)
        cluster.stores[1].hook = lambda group: None
