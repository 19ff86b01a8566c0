"""A fake cluster behind real gRPC: a coordinator, and stores that check the region, epoch, leader and key range.

It does not replicate. All stores share one dict, so any of them can be made the leader at any time.
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any

import grpc
import grpc.aio

from nokv._ext.cluster.command import PackedPairs, pack_done, pack_results, unpack_reads, unpack_writes
from nokv._ext.cluster.mvcc import (
    decode_write,
    encode_key,
    encode_write,
    split_versioned_key,
    versioned_key,
    write_extras,
)
from nokv._ext.cluster.transaction import is_step
from nokv.cluster.keyspace import in_area
from nokv.cluster.multiraft.endpoint import MESSAGE_BYTES_MAX
from nokv.cluster.mvcc.counting import present_token, present_version
from nokv.cluster.mvcc.locks import decode_lock
from nokv.cluster.mvcc.reader import MvccReader
from nokv.cluster.mvcc.requests import (
    CheckStatus,
    CommitLocks,
    Records,
    Step,
    StepGroup,
    StepKind,
    carry_out,
    decode_step,
    encode_answer,
)
from nokv.cluster.mvcc.steps import SHORT_VALUE_MAX, Answer, Outcome, scan_locks
from nokv.cluster.raftstore.data.scans import FAMILIES, VERSIONS, wants_versions
from nokv.errors import KeyLocked, KeyNotInRegion, UsageError
from nokv.pb import (
    admin_pb2,
    admin_pb2_grpc,
    coordinator_pb2,
    coordinator_pb2_grpc,
    kv_pb2,
    kv_pb2_grpc,
    meta_pb2,
)
from nokv.rpc.region import Peer, Region, RegionEpoch
from nokv.rpc.region_wire import peer_to_pb, region_to_pb
from tests.unit.cluster.mvcc.dict_view import DictView

ANSWER_ROWS = 3  # a scan stops early after this many


class FakeCluster:
    def __init__(self) -> None:
        self.cluster_id = ""
        self.regions: list[Region] = []
        self.leaders: dict[int, int] = {}  # region id -> store id
        self.told_leaders: dict[int, int] = {}  # wrong leaders for the coordinator to report
        self.told_regions: list[Region] | None = None
        self.versions: dict[bytes, list[tuple[int, bytes | None]]] = {}
        self.records = DictView({})  # the records and locks as a store keeps them, for transaction steps
        self.expiries: dict[bytes, int] = {}  # for values written before the promotion
        self.clock = 100
        self.range_locks: dict[int, list[tuple[bytes, bytes]]] = {}  # by start_ts; they keep nobody out
        self.floors: list[int] = []  # the newest timestamp that each writer had seen
        self.stores: dict[int, FakeStore] = {}
        self.coordinator_calls: list[str] = []
        self.holds: list[int] = []  # each timestamp's GC pin in ms, where 0 means ten minutes
        self.coordinator_address = ""
        self._servers: list[grpc.aio.Server] = []

    async def start(self, stores: int) -> None:
        for store_id in range(1, stores + 1):
            await self.start_store(store_id)
        server = grpc.aio.server()
        coordinator_pb2_grpc.add_CoordinatorServicer_to_server(FakeCoordinator(self), server)
        self.coordinator_address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        self._servers.append(server)
        peers = tuple(Peer(10 + store_id, store_id) for store_id in range(1, stores + 1))
        self.regions = [Region(1, b"", b"", RegionEpoch(1, 1), peers)]
        self.leaders = {1: 1}

    async def start_store(self, store_id: int, address: str = "127.0.0.1:0") -> None:
        store = FakeStore(self, store_id)
        store.server = grpc.aio.server(options=[("grpc.max_receive_message_length", MESSAGE_BYTES_MAX)])
        kv_pb2_grpc.add_KvServicer_to_server(store, store.server)
        admin_pb2_grpc.add_AdminServicer_to_server(FakeAdmin(self, store_id), store.server)
        port = store.server.add_insecure_port(address)
        store.address = f"127.0.0.1:{port}"
        await store.server.start()
        self.stores[store_id] = store

    async def stop(self) -> None:
        for store in self.stores.values():
            await store.server.stop(None)
        for server in self._servers:
            await server.stop(None)

    def split(self, key: bytes) -> None:
        """Split the region that contains `key`. The left part keeps the id."""
        at = next(i for i, region in enumerate(self.regions) if region.contains(key))
        old = self.regions[at]
        epoch = RegionEpoch(old.epoch.conf_version, old.epoch.version + 1)
        new_id = max(region.region_id for region in self.regions) + 1
        left = replace(old, end_key=key, epoch=epoch)
        right = replace(old, region_id=new_id, start_key=key, epoch=epoch)
        self.regions[at : at + 1] = [left, right]
        self.leaders[new_id] = self.leaders[old.region_id]

    def read(self, key: bytes, ts: int) -> bytes | None:
        found = [value for at, value in self.versions.get(key, []) if not ts or at <= ts]
        return found[-1] if found else None

    def data(self) -> dict[bytes, bytes]:
        read = {key: self.read(key, 0) for key in sorted(self.versions)}
        return {key: value for key, value in read.items() if value is not None}


class FakeStore(kv_pb2_grpc.KvServicer):
    def __init__(self, cluster: FakeCluster, store_id: int) -> None:
        self.cluster = cluster
        self.store_id = store_id
        self.address = ""
        self.server: Any = None
        self.messages: list[int] = []  # groups in each message
        self.groups = 0
        self.steps: list[StepKind] = []
        self.answers_as_follower = True
        self.hook: Callable[[kv_pb2.RegionCommands], kv_pb2.RegionError | str | None] = lambda group: None

    async def Batch(self, requests: Any, context: Any) -> AsyncIterator[kv_pb2.KvBatchResponse]:
        pieces: dict[int, bytes] = {}
        async for request in requests:
            self.messages.append(len(request.groups))
            replies = []
            for group in request.groups:
                group.commands = pieces.pop(group.request_id, b"") + group.commands
                if group.more:
                    pieces[group.request_id] = group.commands
                    continue
                self.groups += 1
                told = self.hook(group)
                if told == "silence":
                    continue
                if told == "break":
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "killed")
                if told == "apply and break":
                    self.answer(group)
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "killed")
                reply = kv_pb2.RegionReply(error=told) if told is not None else self.answer(group)
                reply.request_id = group.request_id
                replies.append(reply)
            if replies:
                yield kv_pb2.KvBatchResponse(replies=replies)

    def answer(self, group: kv_pb2.RegionCommands) -> kv_pb2.RegionReply:
        cluster = self.cluster
        region = next((r for r in cluster.regions if r.region_id == group.context.region_id), None)
        if group.context.store_id != self.store_id:
            return error(kv_pb2.REGION_ERROR_STORE_NOT_MATCH)
        if region is None or region.peer_on(self.store_id) is None:
            return error(kv_pb2.REGION_ERROR_REGION_NOT_FOUND)
        leader = cluster.leaders.get(region.region_id)
        if leader != self.store_id and not (group.follower and self.answers_as_follower):
            info = kv_pb2.NotLeaderInfo(region_id=region.region_id)
            if leader is not None and (peer := region.peer_on(leader)) is not None:
                info.leader.CopyFrom(peer_to_pb(peer))
                info.address = cluster.stores[leader].address
            return error(kv_pb2.REGION_ERROR_NOT_LEADER, not_leader=info)
        epoch = group.context.epoch
        if (epoch.conf_version, epoch.version) != (region.epoch.conf_version, region.epoch.version):
            return error(kv_pb2.REGION_ERROR_EPOCH_NOT_MATCH, current_regions=map(region_to_pb, cluster.regions))
        if group.key_regions:
            return error(kv_pb2.REGION_ERROR_BUSY, message="this store serves each region by itself")
        try:
            if group.write and is_step(group.commands):
                return kv_pb2.RegionReply(results=self.step(group, region))
            results = self.write(group) if group.write else self.read(group, region)
        except KeyNotInRegion as problem:
            return error(kv_pb2.REGION_ERROR_KEY_NOT_IN_REGION, message=str(problem))
        except UsageError as problem:
            return error(kv_pb2.REGION_ERROR_INVALID, message=str(problem))
        return kv_pb2.RegionReply(
            results=results, commit_ts=cluster.clock if group.write else self.stamp(group, region)
        )

    def stamp(self, group: kv_pb2.RegionCommands, region: Region) -> int:
        """Return the stamp of the key whose version the group reads, or 0."""
        commands, _ = unpack_reads(group.commands, region.start_key, region.end_key)
        return present_token(self.cluster.records, commands[0][0], 0) if wants_versions(commands) else 0

    def write(self, group: kv_pb2.RegionCommands) -> bytes:
        writes = unpack_writes(group.commands)
        self.cluster.clock += 1
        self.cluster.floors.append(group.read_ts)
        rows = self.cluster.records.family("write").rows
        for key, value in writes:
            self.cluster.versions.setdefault(key, []).append((self.cluster.clock, value))
            self.cluster.expiries.pop(key, None)
            version = 0 if value is None else present_version(self.cluster.records, key, 0) + 1
            short = value if value is None or len(value) <= SHORT_VALUE_MAX else None
            if short is not value:
                self.cluster.records.family("default").rows[versioned_key(key, self.cluster.clock)] = value
            record = encode_write(2 if value is None else 1, self.cluster.clock, short, version=version)
            rows[versioned_key(key, self.cluster.clock)] = record
        return pack_done(len(writes))

    def step(self, group: kv_pb2.RegionCommands, region: Region) -> bytes:
        step = decode_step(group.commands, region.start_key, region.end_key)
        if isinstance(step, StepGroup):
            return pack_results([self.carry_out(member, group, region) for member in step.members])
        return self.carry_out(step, group, region)

    def carry_out(self, step: Step, group: kv_pb2.RegionCommands, region: Region) -> bytes:
        cluster, records = self.cluster, Records()
        self.steps.append(step.kind)
        if step.kind is StepKind.LOCK_RANGES:
            cluster.range_locks.setdefault(step.start_ts, []).extend(step.mutations)
            return encode_answer(Answer(Outcome.DONE, cluster.clock + 1))
        if isinstance(step, CommitLocks) and step.records_outcome:
            for low, high in cluster.range_locks.pop(step.start_ts, ()):
                for key, versions in cluster.versions.items():
                    if low <= key and (not high or key < high):
                        versions.append((step.commit_ts, None))
                        cluster.records.family("write").rows[versioned_key(key, step.commit_ts)] = encode_write(
                            2, 1, None
                        )
        step_ts = step.now_ts if isinstance(step, CheckStatus) else getattr(step, "commit_ts", 0)
        cluster.clock = max(cluster.clock, step_ts, group.read_ts) + 1
        bounds = {"start": region.start_key, "end": region.end_key, "reader": MvccReader(cluster.records)}
        answer = carry_out(step, cluster.records, records, next_ts=cluster.clock, collected_ts=0, counts=True, **bounds)
        for number, key, value in records:
            if number == 4:  # the region counts versions, as this one always does
                continue
            rows = cluster.records.family({1: "lock", 2: "write", 3: "default"}[number]).rows
            if value is None:
                rows.pop(key, None)
                continue
            rows[key] = value
            if number == 2 and value[0] & 15 < 3:
                user_key, commit_ts = split_versioned_key(key)
                _, start_ts, short = decode_write(value)
                if value[0] & 15 == 1 and short is None:
                    short = cluster.records.family("default").rows[versioned_key(user_key, start_ts)]
                cluster.versions.setdefault(user_key, []).append((commit_ts, short))
                cluster.expiries.pop(user_key, None)
                if expires_ms := write_extras(value)[0]:
                    cluster.expiries[user_key] = expires_ms
        return encode_answer(answer)

    def locked(self, key: bytes, group: kv_pb2.RegionCommands) -> KeyLocked | None:
        record = self.cluster.records.family("lock").rows.get(encode_key(key))
        if record is None or decode_lock(record).start_ts in group.passing:
            return None
        return KeyLocked("locked", lock=(key, record))

    def read(self, group: kv_pb2.RegionCommands, region: Region) -> bytes:
        commands, _ = unpack_reads(group.commands, region.start_key, region.end_key)
        results: list[Any] = []
        for command in commands:
            if isinstance(command, bytes):
                results.append(self.locked(command, group) or self.cluster.read(command, group.read_ts))
                continue
            start, end, limit, flags = command
            start, end = max(start, region.start_key), min(filter(None, (end, region.end_key)), default=b"")
            locks = (self.locked(key, group) for key, _ in scan_locks(self.cluster.records, start, end))
            if (locked := next(filter(None, locks), None)) is not None:
                results.append(locked)
                continue
            keys = [
                key
                for key in sorted(self.cluster.versions, reverse=bool(flags & 1))
                if start <= key and (not end or key < end) and self.cluster.read(key, group.read_ts) is not None
            ]
            keys = [key for key in keys if flags & (FAMILIES | VERSIONS) or not in_area(key)]
            shown = keys[: min(limit or ANSWER_ROWS, ANSWER_ROWS)]
            pairs = [(key, self.cluster.read(key, group.read_ts)) for key in shown]
            if flags & 4:
                versions = [present_version(self.cluster.records, key, 0) for key in shown]
                pairs = [(key, n.to_bytes(8, "big") + value) for (key, value), n in zip(pairs, versions, strict=True)]
            results.append((PackedPairs(pairs, keys_only=bool(flags & 2)), len(shown) < len(keys)))
        return pack_results(results)


class FakeAdmin(admin_pb2_grpc.AdminServicer):
    def __init__(self, cluster: FakeCluster, store_id: int) -> None:
        self.cluster = cluster
        self.store_id = store_id

    async def RegionStatus(self, request: Any, context: Any) -> admin_pb2.RegionStatusResponse:
        region = next(r for r in self.cluster.regions if r.region_id == request.region_id)
        leader = self.cluster.leaders[region.region_id]
        mine, leading = region.peer_on(self.store_id), region.peer_on(leader)
        assert mine is not None and leading is not None
        return admin_pb2.RegionStatusResponse(
            hosted=True,
            region=region_to_pb(region),
            local_peer_id=mine.peer_id,
            leader_peer_id=leading.peer_id,
            leader_store_id=leader,
            leader_address=self.cluster.stores[leader].address,
        )

    async def Measure(self, request: Any, context: Any) -> admin_pb2.MeasureResponse:
        """Fail like a store whose release predates this method."""
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "there is no method Measure")
        raise AssertionError

    async def Expiries(self, request: Any, context: Any) -> admin_pb2.ExpiriesResponse:
        region = next(r for r in self.cluster.regions if r.region_id == request.region_id)
        end = min(filter(None, (region.end_key, request.end_key)), default=b"")
        found = [
            admin_pb2.Expiry(key=key, expires_at_ms=at)
            for key, at in self.cluster.expiries.items()
            if (request.start_key <= key and (not end or key < end)) or key in request.more_keys
        ]
        return admin_pb2.ExpiriesResponse(found=found, next_key=end)


def error(kind: Any, **fields: Any) -> kv_pb2.RegionReply:
    return kv_pb2.RegionReply(error=kv_pb2.RegionError(kind=kind, **fields))


class FakeCoordinator(coordinator_pb2_grpc.CoordinatorServicer):
    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster

    def _route(self, region: Region) -> coordinator_pb2.Route:
        cluster = self.cluster
        leader = cluster.told_leaders.get(region.region_id, cluster.leaders.get(region.region_id, 0))
        peer = region.peer_on(leader)
        return coordinator_pb2.Route(
            region=region_to_pb(region),
            leader=peer_to_pb(peer) if peer else None,
            stores=[
                meta_pb2.Store(store_id=p.store_id, address=cluster.stores[p.store_id].address) for p in region.peers
            ],
        )

    def _regions(self) -> list[Region]:
        return self.cluster.told_regions if self.cluster.told_regions is not None else self.cluster.regions

    async def GetRegionByKey(self, request: Any, context: Any) -> coordinator_pb2.RouteResponse:
        self.cluster.coordinator_calls.append("GetRegionByKey")
        for region in self._regions():
            if region.contains(request.key):
                view = coordinator_pb2.ViewInfo(cluster_id=self.cluster.cluster_id)
                return coordinator_pb2.RouteResponse(route=self._route(region), view=view)
        await context.abort(grpc.StatusCode.NOT_FOUND, "no region")
        raise AssertionError

    async def ScanRegions(self, request: Any, context: Any) -> coordinator_pb2.ScanRegionsResponse:
        self.cluster.coordinator_calls.append("ScanRegions")
        wanted = Region(9999, request.start_key, request.end_key)
        routes = [self._route(region) for region in self._regions() if region.overlaps(wanted)]
        return coordinator_pb2.ScanRegionsResponse(routes=routes[:2])  # the caller asks again

    async def ListStores(self, request: Any, context: Any) -> coordinator_pb2.ListStoresResponse:
        answer = coordinator_pb2.ListStoresResponse()
        for store_id, store in self.cluster.stores.items():
            answer.stores.add().store.MergeFrom(meta_pb2.Store(store_id=store_id, address=store.address))
        return answer

    async def GetTimestamp(self, request: Any, context: Any) -> coordinator_pb2.TsoResponse:
        self.cluster.coordinator_calls.append("GetTimestamp")
        self.cluster.holds.append(request.hold_ms)
        first, self.cluster.clock = self.cluster.clock + 1, self.cluster.clock + max(1, request.count)
        return coordinator_pb2.TsoResponse(first=first, count=max(1, request.count))
