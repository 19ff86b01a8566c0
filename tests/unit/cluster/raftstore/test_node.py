"""Tests of three `StoreNode`s in one process over loopback gRPC.

They seed, serve, expand during writes, transfer leadership, restart and remove peers. The tests never sleep. They wait
for a response, or for a condition with the node's own `wait_until`.
"""

import asyncio
import errno
import socket
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

import nokv
from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster import command
from nokv.cluster.metaroot.events import (
    PeerAdded,
    PeerAdditionPlanned,
    PeerRemoved,
    RegionBootstrapped,
)
from nokv.cluster.multiraft.host import fatal_error_text
from nokv.cluster.raftstore.data.snapshot import decode_manifest
from nokv.cluster.raftstore.node import StoreNode
from nokv.cluster.raftstore.options import StoreOptions
from nokv.cluster.raftstore.plans.membership import plan_addition
from nokv.cluster.raftstore.topology.snapshots import RegionSnapshots
from nokv.engine.directory.mode import read_mode
from nokv.env.files import OsFiles
from nokv.errors import Busy, InvariantError, ModeError, PreconditionFailed, ReadOnly, Unavailable
from nokv.pb import admin_pb2, kv_pb2, meta_pb2, raft_pb2, raft_pb2_grpc
from nokv.rpc.region import Peer, Region
from tests.support.fakes.faults import FaultFiles
from tests.support.knobs import knobs
from tests.unit.cluster.raftstore import node_cluster
from tests.unit.cluster.raftstore.node_cluster import PLAIN, MemoryControl, NodeCluster, node, seed
from tests.unit.cluster.raftstore.sim import submit

cluster = node_cluster.cluster


@pytest.mark.long(ci=True)
async def test_the_whole_life_of_a_region(cluster: NodeCluster) -> None:
    seed(cluster.directory / "store-1", PLAIN)
    first = await cluster.start(1)
    await cluster.leads(1)
    assert read_mode(first.config.workdir, OsFiles()).mode == "cluster"
    assert first.ready.is_set()
    client = cluster.clients[1]
    assert await client.get(1, [b"key-00000", b"key-01999", b"none"]) == [b"value-0", b"value-1999", None]
    await first.wait_until(lambda: bool(cluster.control.events), 30, "nothing was published")
    assert isinstance(cluster.control.events[0], RegionBootstrapped)

    # Expand while a writer keeps writing.
    acknowledged: dict[bytes, bytes] = {}
    expanding = True

    async def writer() -> None:
        number = 0
        while expanding:
            pairs: dict[bytes, bytes | None] = {b"w-%05d" % number: b"x" * (number % 3000)}
            reply = await client.put(1, pairs)
            if not reply.HasField("error"):
                acknowledged.update({key: value for key, value in pairs.items() if value is not None})
            number += 1

    writing = asyncio.create_task(writer())
    for store_id in (2, 3):
        await cluster.start(store_id)
        await cluster.expand(store_id, store_id * 100 + 1)
    await first.wait_until(lambda: len(acknowledged) > 5 or writing.done(), 30, "nothing is written")
    expanding = False
    await writing

    async def even_digests() -> None:
        for one in cluster.nodes.values():  # A start does not wait for long until the other stores vouch for it.
            await one.wait_until(one.regions, 30, "the replica has not started")
        at_least = max(n.store.router.hosted(1).applied.index for n in cluster.nodes.values())
        found = [await c.digest(at_least) for c in cluster.clients.values()]
        assert len({d.digest for d in found}) == 1, found
        assert found[0].keys == 2000 + len(acknowledged)

    await even_digests()
    kinds = [type(event) for event in cluster.control.events]
    await first.wait_until(lambda: not len(first.store.outbox), 30, "events are not published")
    assert cluster.control.state.pending == {}
    assert PeerAdditionPlanned in kinds
    assert [p.peer_id for p in cluster.control.state.regions[1].peers] == [101, 201, 301]

    # The admin export has the same payload as a Raft snapshot.
    chunks = [chunk async for chunk in client.admin.ExportSnapshot(admin_pb2.ExportSnapshotRequest(region_id=1))]
    manifest = decode_manifest(chunks[0].header.manifest)
    sizes: dict[str, int] = {}
    for chunk in chunks[1:]:
        assert chunk.crc32c == crc32c(chunk.data)
        sizes[chunk.file] = sizes.get(chunk.file, 0) + len(chunk.data)
    assert sizes == {file.name: file.size for file in manifest.files}

    # Transfer the leadership while the coordinator is down.
    cluster.control.down = True
    request = admin_pb2.TransferLeaderRequest(region_id=1, peer_id=201)
    await client.admin.TransferLeader(request, timeout=10)
    await cluster.leads(2)
    key = next(iter(acknowledged))
    assert await cluster.clients[2].get(2, [key, b"key-00007"]) == [acknowledged[key], b"value-7"]
    region = (await client.status()).region
    refused = (await client.batch(client.group(region, 1, command.pack_gets([b"k"]), write=False)))[1]
    assert refused.error.kind == kv_pb2.REGION_ERROR_NOT_LEADER
    assert refused.error.not_leader.address == cluster.nodes[2].address

    # A store stops, misses writes, and comes back at the same address.
    address = await cluster.stop(3)
    for number in range(5):
        reply = await cluster.clients[2].put(2, {b"away-%d" % number: b"v"})
        assert not reply.HasField("error"), reply.error
        acknowledged[b"away-%d" % number] = b"v"
    await cluster.start(3, address)
    await even_digests()

    # A membership change works without a coordinator. Its event shows as pending and is published later.
    await cluster.clients[2].admin.RemovePeer(admin_pb2.RemovePeerRequest(region_id=1, peer_id=301), timeout=10)
    third = cluster.nodes[3]
    await third.wait_until(lambda: not third.regions(), 10, "the removed peer is still hosted")
    status = await cluster.clients[2].admin.ExecutionStatus(admin_pb2.ExecutionStatusRequest(region_id=1))
    assert status.restart.pending_root_events >= 1
    assert any(t.outcome == "applied" and t.publish == "terminal-pending" for t in status.topology)
    cluster.control.down = False
    second = cluster.nodes[2]
    await second.wait_until(lambda: not len(second.store.outbox), 10, "the event is still pending")
    assert isinstance(cluster.control.events[-1], PeerRemoved)
    assert any(isinstance(event, PeerAdded) for event in cluster.control.events)
    await cluster.stop(3)
    again = await cluster.start(3, address)
    assert again.regions() == []
    assert (await cluster.clients[3].status()).hosted is False


@pytest.mark.long(ci=True)
async def test_two_operators_at_once_and_a_plan_that_nobody_carried_out(
    cluster: NodeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "nokv")
    seed(cluster.directory / "store-1", {b"k": b"v"})
    await cluster.start(1)
    await cluster.leads(1)
    for store_id in (2, 3, 4):
        await cluster.start(store_id)
    truth = cluster.control.state
    await cluster.nodes[1].wait_until(lambda: 1 in truth.regions and len(truth.stores) == 4, 30, "the truth knows less")
    region, dead = cluster.nodes[1].regions()[0], Peer(401, 4)
    change = plan_addition(region, dead)
    await cluster.control.publish(change.planned(region))  # as if by a leader that died before proposing it
    await asyncio.gather(cluster.expand(2, 201), cluster.expand(3, 301))
    await cluster.nodes[1].wait_until(lambda: not truth.pending, 30, "a plan is left")
    assert sorted(peer.peer_id for peer in truth.regions[1].peers) == [101, 201, 301]
    for peer_id in (201, 301):
        assert f"Admin/AddPeer(region_id=1, peer=(peer_id={peer_id}, " in caplog.text


@pytest.mark.long(ci=True)
async def test_a_refused_plan_stays_refused_if_the_coordinator_then_fails(cluster: NodeCluster, monkeypatch) -> None:
    seed(cluster.directory / "store-1", {b"k": b"v"})
    for store_id in (1, 2):
        await cluster.start(store_id)
    await cluster.leads(1)
    node, control = cluster.nodes[1], cluster.control
    await node.wait_until(lambda: 1 in control.state.regions, 30, "the truth lacks the region")

    async def refuse_once(event):
        control._check()
        control.down = True
        raise PreconditionFailed("store 2 is leaving: it takes no new peers")

    monkeypatch.setattr(control, "publish", refuse_once)
    region = node.regions()[0]
    with pytest.raises(Busy, match="not published"):
        await node.operations.publisher.publish_planned(plan_addition(region, Peer(201, 2)), region, needed=False)


async def test_a_store_tells_when_promoted_values_expire(cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    workdir, late = cluster.directory / "store-1", 1 << 45
    with nokv.open(workdir) as db, db.write_batch() as batch:
        for number in range(5):
            batch.put(b"otp-%d" % number, b"1", expires_at_ms=late + number)
    seed(workdir, {b"kept": b"1"})
    await cluster.start(1)
    await cluster.leads(1)
    client = cluster.clients[1]
    before = (await client.put(1, {b"x": b"1"})).commit_ts
    await client.put(1, {b"otp-1": b"written again", b"otp-2": None})

    async def expiries(low: bytes, high: bytes, ts: int = 0) -> tuple[list[int], bytes]:
        request = admin_pb2.ExpiriesRequest(region_id=1, start_key=low, end_key=high, read_ts=ts)
        answer = await client.admin.Expiries(request, timeout=10)
        return [found.expires_at_ms - late for found in answer.found], answer.next_key

    assert await expiries(b"", b"") == ([0, 3, 4], b"")
    assert await expiries(b"otp-1", b"otp-4", before) == ([1, 2, 3], b"otp-4")
    monkeypatch.setattr("nokv.cluster.raftstore.data.expiries.FOUND_MAX", 1)
    assert await expiries(b"", b"") == ([0], b"otp-1")


@pytest.mark.long(ci=True)
async def test_a_peer_removed_while_it_was_away_finds_out(cluster: NodeCluster) -> None:
    seed(cluster.directory / "store-1", {b"k": b"v"})
    await cluster.start(1)
    await cluster.leads(1)
    for store_id in (2, 3):
        await cluster.start(store_id)
        await cluster.expand(store_id, store_id * 100 + 1)
    address = await cluster.stop(3)
    await cluster.clients[1].admin.RemovePeer(admin_pb2.RemovePeerRequest(region_id=1, peer_id=301), timeout=10)
    third = await cluster.start(3, address)
    await third.wait_until(lambda: not third.regions(), 15, "the removed peer still believes in itself")


async def test_targets_that_cannot_take_the_peer(cluster: NodeCluster) -> None:
    cluster.control.hidden = True  # otherwise the second promoted directory would not even start
    seed(cluster.directory / "store-1", {b"k": b"v"})
    seed(cluster.directory / "store-2", {b"other": b"data"}, store_id=2, peer_id=201)
    await cluster.start(1)
    await cluster.leads(1)
    await cluster.start(2)
    admin = cluster.clients[1].admin

    async def add(store_id: int, address: str, role: int = meta_pb2.PEER_ROLE_LEARNER) -> grpc.aio.AioRpcError:
        peer = meta_pb2.Peer(peer_id=999, store_id=store_id, role=role)  # type: ignore[arg-type]
        request = admin_pb2.AddPeerRequest(region_id=1, peer=peer, store_address=address)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await admin.AddPeer(request, timeout=10)
        return caught.value

    error = await add(2, cluster.nodes[2].address)
    assert error.code() is grpc.StatusCode.FAILED_PRECONDITION and "as peer 201" in str(error.details())
    error = await add(3, cluster.nodes[2].address)
    assert error.code() is grpc.StatusCode.FAILED_PRECONDITION and "not store 3" in str(error.details())
    error = await add(3, "127.0.0.1:1")
    assert error.code() is grpc.StatusCode.UNAVAILABLE
    (change,) = (await admin.ExecutionStatus(admin_pb2.ExecutionStatusRequest())).topology
    assert change.outcome == "rejected" and "127.0.0.1:1" in change.detail
    error = await add(3, cluster.nodes[2].address, meta_pb2.PEER_ROLE_VOTER)
    assert error.code() is grpc.StatusCode.FAILED_PRECONDITION and "learner" in str(error.details())
    region = (await cluster.clients[1].status()).region
    assert [p.peer_id for p in region.peers] == [101]


async def test_refusals_at_start_change_nothing(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "plain") as db:
        db.put(b"k", b"v")
    with pytest.raises(ModeError, match="standalone") as caught:
        await node(tmp_path / "plain", 1, None).start()
    assert "migrate init" in caught.value.hint
    with nokv.open(tmp_path / "plain") as db:
        assert db[b"k"] == b"v"

    seed(tmp_path / "seeded", {b"k": b"v"}, store_id=1)
    with pytest.raises(PreconditionFailed, match="belongs to store 1"):
        await node(tmp_path / "seeded", 2, None).start()
    assert read_mode(str(tmp_path / "seeded"), OsFiles()).mode == "seeded"

    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(Unavailable, match="cannot listen"):
            await node(tmp_path / "seeded", 1, None, f"127.0.0.1:{taken.getsockname()[1]}").start()
    assert read_mode(str(tmp_path / "seeded"), OsFiles()).mode == "seeded"
    works = node(tmp_path / "seeded", 1, None)
    await works.start()
    await works.stop()


async def test_stop_leaves_nothing_behind(tmp_path: Path) -> None:
    seed(tmp_path / "s", {b"k": b"v"})
    threads = set(threading.enumerate())
    started = node(tmp_path / "s", 1, None)
    await started.start()
    await started.stop()
    await started.stop()
    mine = {t for t in set(threading.enumerate()) - threads if t.name.startswith("nokv")}
    assert not mine
    with nokv.open(tmp_path / "s", mode="cluster") as db:  # the lock is free
        assert db.get(b"k") == b"v"


async def test_a_leader_without_a_successor_finishes_its_writes_before_it_stops(
    cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nokv.cluster.raftstore.node.FINISH_WRITES_S", 60.0)
    monkeypatch.setattr("nokv.cluster.raftstore.replica.leadership.successor", lambda *_: 0)
    seed(cluster.directory / "store-1", {b"k": b"old"})
    leader = await cluster.start(1)
    await cluster.start(2)
    await cluster.leads(1)
    await cluster.expand(2, 201)
    errors = []
    submit(
        leader.store,
        request_id=1,
        region_id=1,
        store_id=1,
        epoch=leader.store.router.hosted(1).region.epoch,
        write=True,
        commands=command.pack_writes([(b"k", b"new")]),
        reply=lambda _request, error, _results, _commit_ts: errors.append(error),
        deadline_ms=60_000,
    )
    await leader.stop()
    assert errors == [None]


async def test_a_snapshot_stream_that_lies_is_refused(cluster: NodeCluster) -> None:
    await cluster.start(2)
    stub = raft_pb2_grpc.RaftTransportStub(cluster.clients[2].channel)
    header = raft_pb2.SnapshotHeader(group_id=1, message=b"junk", manifest=b"{}")

    async def lying() -> AsyncIterator[raft_pb2.SnapshotChunk]:
        yield raft_pb2.SnapshotChunk(header=header)
        yield raft_pb2.SnapshotChunk(file="../../escape.sst", data=b"x", crc32c=crc32c(b"x"))

    try:
        answers = [answer async for answer in stub.InstallSnapshot(lying(), timeout=5)]
        assert not answers[-1].accepted
    except grpc.aio.AioRpcError as error:
        assert error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED
    assert cluster.nodes[2].regions() == []
    assert not list(cluster.directory.rglob("escape*"))


async def test_a_snapshot_is_sent_again_after_too_many_were_waiting(
    cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin, refusals = RegionSnapshots.begin, []

    def busy_at_first(self: Any, offer: Any) -> Any:
        if refusals:
            return begin(self, offer)
        with knobs({"cluster.raftstore.topology.snapshots.STAGED_MAX": 0}), pytest.raises(Busy) as refusal:
            begin(self, offer)
        refusals.append(refusal.value)
        raise refusal.value

    monkeypatch.setattr(RegionSnapshots, "begin", busy_at_first)
    seed(cluster.directory / "store-1", {b"k": b"v"})
    await cluster.start(1)
    await cluster.leads(1)
    second = await cluster.start(2)
    await cluster.expand(2, 201)
    assert refusals and len(second.regions()) == 1


@pytest.mark.long(ci=True)
async def test_a_peer_that_never_answers_does_not_stop_the_ticks(
    cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    seed(cluster.directory / "store-1", {b"k": b"v"})
    first = await cluster.start(1)
    await cluster.leads(1)
    await cluster.start(2)
    await cluster.expand(2, 201)
    asked: list[str] = []
    cancelled = asyncio.Event()
    ticks = 0
    tick = first.store.tick

    async def silent(address: str, region_id: int) -> Region | None:
        asked.append(address)
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
        return None

    def counting() -> None:
        nonlocal ticks
        ticks += 1
        tick()

    monkeypatch.setattr(first._peers, "leader_of", silent)
    monkeypatch.setattr(first.store, "tick", counting)
    await cluster.stop(2)  # without a quorum the leader steps down
    await first.wait_until(lambda: bool(asked), 10, "nobody was asked")
    before = ticks
    await first.wait_until(lambda: ticks > before + 40, 30, "the ticks stand still")
    assert len(asked) == 1  # one round at a time
    await cluster.stop(1)
    assert cancelled.is_set()


async def test_a_tick_loop_that_fails_stops_the_process(cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    seed(cluster.directory / "store-1", {b"k": b"v"})
    first = await cluster.start(1)
    fatal: list[BaseException] = []
    monkeypatch.setattr(first, "_on_fatal", fatal.append)

    def broken() -> None:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(first.store, "tick", broken)
    await first.wait_until(lambda: bool(fatal), 30, "the store carries on without its ticks")
    assert isinstance(fatal[0], InvariantError) and isinstance(fatal[0].__cause__, ZeroDivisionError)
    assert len(fatal) == 1 and not first.ready.is_set()


async def test_a_disk_that_fails_in_a_task_group_is_named_as_the_cause(
    cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    seed(cluster.directory / "store-1", {b"k": b"v"})
    first = await cluster.start(1)
    fatal: list[BaseException] = []
    monkeypatch.setattr(first, "_on_fatal", fatal.append)

    async def write_tombstone() -> None:
        raise ReadOnly("the log has no room") from OSError(errno.ENOSPC, "No space left on device")

    async def ask_other_stores() -> None:
        async with asyncio.TaskGroup() as asking:
            asking.create_task(write_tombstone())

    first._tasks.spawn(ask_other_stores())
    await first.wait_until(lambda: bool(fatal), 30, "the store carries on with a half removed replica")
    assert isinstance(fatal[0], ReadOnly) and not first.ready.is_set()
    assert "because the disk is full" in fatal_error_text(fatal[0])


async def test_no_answer_of_the_control_plane_costs_the_data_path(
    cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "nokv.raftstore")
    seed(cluster.directory / "store-1", {b"k": b"v"})
    first = await cluster.start(1)
    await cluster.leads(1)

    async def garbled(*_: object) -> None:
        raise ZeroDivisionError("a bug in what reads the answer")

    monkeypatch.setattr(first.control, "store_heartbeat", garbled)
    monkeypatch.setattr(first.control, "publish", garbled)
    before = first.link.heartbeats.failures
    await first.wait_until(lambda: first.link.heartbeats.failures > before + 1, 10, "no heartbeat was tried again")
    assert first.failure is None and first.ready.is_set()
    assert "a bug in what reads" in first.link.heartbeats.last_error

    async def problems() -> list[str]:
        return list((await cluster.clients[1].admin.ExecutionStatus(admin_pb2.ExecutionStatusRequest())).problems)

    await first.wait_until(lambda: bool(first.link.heartbeats.problem), 10, "it says nothing of that")
    assert "no coordinator takes the heartbeats of this store: a bug" in (await problems())[0]
    monkeypatch.undo()
    await first.wait_until(lambda: not first.link.heartbeats.problem, 10, "it does not see that they are back")
    assert await problems() == [] and "takes the heartbeats of this store again" in caplog.text


async def test_the_event_loop_removes_no_segment_of_the_log(
    cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    seed(cluster.directory / "store-1", {})
    first = await cluster.start(1)
    await cluster.leads(1)
    wal, threads = first.db._wal, []
    oldest, release = wal.segments()[0], wal._release
    monkeypatch.setattr(wal, "_release", lambda info: (threads.append(threading.current_thread()), release(info)))
    while wal.active_segment < oldest + 2:
        assert not (await cluster.clients[1].put(1, {b"key": bytes(1 << 20)})).HasField("error")
    await asyncio.to_thread(first.db.flush)
    peer = first.store.router.hosted(1)
    peer.log.compact(peer.applied.index)
    first.store.storage.raftlog.maintain()
    await first.wait_until(lambda: bool(threads), 30, "no segment was freed")
    assert threading.current_thread() not in threads


async def test_an_idle_store_reports_that_its_disk_has_failed(tmp_path: Path) -> None:
    seed(tmp_path / "store", {b"k": b"v"})
    files = FaultFiles(OsFiles())
    store = node(tmp_path / "store", 1, None)
    store.files = files
    await store.start()
    try:
        await store.wait_until(lambda: not store.waits_for(), 30, "the store is not ready")
        files.fail("sync", path="wal")
        await store.wait_until(lambda: bool(store.link.problems()), 30, "the store reports nothing")
        assert "it cannot write" in store.waits_for() and "Input/output error" in store.waits_for()
    finally:
        with suppress(nokv.ReadOnly):  # The close reports the failed sync too.
            await store.stop()


@pytest.mark.parametrize(("tick_s", "election_ticks", "rest_ticks"), [(0.05, 10, 4), (0.05, 210, 7), (1.0, 10, 1)])
async def test_a_long_election_timeout_does_not_make_an_idle_store_seem_stalled(
    tmp_path: Path, tick_s: float, election_ticks: int, rest_ticks: int
) -> None:
    seed(tmp_path / "store", {})
    config = node(tmp_path / "store", 1, None).config
    options = StoreOptions(election_ticks=election_ticks)
    store = StoreNode(replace(config, tick_interval_s=tick_s, options=options), MemoryControl())
    await store.start()
    try:
        assert store.host._rest_ticks == rest_ticks
    finally:
        await store.stop()
