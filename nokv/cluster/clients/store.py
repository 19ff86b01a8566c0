"""The client of a store's admin service, and the values that it returns."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from nokv.env.stopwatch import Passed
from nokv.pb import admin_pb2, diagnostics_pb2, meta_pb2
from nokv.rpc.callers import Dispatcher, unary
from nokv.rpc.region import Peer, PeerRole, Region
from nokv.rpc.region_wire import peer_to_pb, region_from_pb, region_to_pb


@dataclass(slots=True, frozen=True)
class Progress:
    """How far the leader has replicated its log to one peer."""

    peer_id: int
    state: str
    match_index: int
    next_index: int
    learner: bool
    active: bool  # the leader has heard from it recently


@dataclass(slots=True, frozen=True)
class RegionStatus:
    """One store's status of one region. `region` is None if the store does not host it."""

    address: str
    hosted: bool
    region: Region | None
    local_peer_id: int
    leader_peer_id: int
    leader_store_id: int
    leader_address: str
    term: int
    commit_index: int
    applied_index: int
    applied_term: int
    progress: tuple[Progress, ...]
    mode: str
    used_bytes: int = 0
    keys: int = 0
    merged_into: int = 0  # the id of the region that has absorbed this one, or 0
    load: tuple[int, int] | None = None  # (reads, writes) per second; None from a follower, and from release 0.10.0
    unflushed_bytes: int = 0  # This and the next are what `used_bytes` and `keys` leave out. Only a leader has them.
    unflushed_keys: int = 0

    @property
    def is_leader(self) -> bool:
        return self.hosted and self.leader_peer_id != 0 and self.local_peer_id == self.leader_peer_id


DIGEST_S = 600.0
"""The additional time allowed for reading a large region to compute its digest."""


@dataclass(slots=True, frozen=True)
class RegionDigest:
    """The digest of one replica's data at `applied_index`, with the numbers of keys and bytes that it covers."""

    digest: str
    keys: int
    bytes: int
    applied_index: int


class StoreCalls:
    """The unary methods of one store's admin service, sent through a `Dispatcher` for that store."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        (self.address,) = dispatcher.addresses
        self._dispatcher = dispatcher

    async def region_status(self, region_id: int) -> RegionStatus:
        answer = await self.region_status_message(region_id)
        return RegionStatus(
            address=self.address,
            hosted=answer.hosted,
            region=region_from_pb(answer.region) if answer.hosted else None,
            local_peer_id=answer.local_peer_id,
            leader_peer_id=answer.leader_peer_id,
            leader_store_id=answer.leader_store_id,
            leader_address=answer.leader_address,
            term=answer.term,
            commit_index=answer.commit_index,
            applied_index=answer.applied_index,
            applied_term=answer.applied_term,
            progress=tuple(
                Progress(peer.peer_id, peer.state, peer.match_index, peer.next_index, peer.learner, peer.active)
                for peer in answer.progress
            ),
            mode=answer.mode,
            used_bytes=answer.used_bytes,
            keys=answer.keys,
            merged_into=answer.merged_into,
            load=(answer.activity.reads_per_s, answer.activity.writes_per_s) if answer.HasField("activity") else None,
            unflushed_bytes=answer.activity.unflushed_bytes,
            unflushed_keys=answer.activity.unflushed_keys,
        )

    async def region_status_message(self, region_id: int) -> admin_pb2.RegionStatusResponse:
        """Like `region_status`, but return the undecoded response, which also describes a merged region."""
        return await self._call("RegionStatus", admin_pb2.RegionStatusRequest(region_id=region_id))

    async def execution_status(
        self, region_id: int = 0, transition_id: str = "", *, brief: bool = False
    ) -> admin_pb2.ExecutionStatusResponse:
        """Return the store's undecoded report on its regions and on the changes that it carries out."""
        request = admin_pb2.ExecutionStatusRequest(region_id=region_id, transition_id=transition_id, brief=brief)
        return await self._call("ExecutionStatus", request)

    async def stats(self) -> diagnostics_pb2.StatsResponse:
        return await self._call("Stats", diagnostics_pb2.StatsRequest())

    async def slow_requests(self) -> diagnostics_pb2.SlowRequestsResponse:
        return await self._call("SlowRequests", diagnostics_pb2.SlowRequestsRequest())

    async def blockers(self) -> diagnostics_pb2.BlockersResponse:
        return await self._call("Blockers", diagnostics_pb2.BlockersRequest())

    async def elections(self) -> diagnostics_pb2.ElectionsResponse:
        return await self._call("Elections", diagnostics_pb2.ElectionsRequest())

    async def hot_keys(self, for_s: float, limit: int, timeout_s: float) -> diagnostics_pb2.HotKeysResponse:
        """Make the store count keys for `for_s` seconds, and return the busiest. `timeout_s` begins after that time."""
        request = diagnostics_pb2.HotKeysRequest(for_ms=round(for_s * 1000), limit=limit)
        return await self._call("HotKeys", request, for_s + timeout_s)

    async def hosted_regions(self) -> tuple[Region, ...]:
        return tuple(region_from_pb(region) for region in (await self.execution_status()).regions)

    async def drain(self, *, undo: bool = False) -> admin_pb2.DrainStoreResponse:
        """Ask the store to give its replicas away or, with `undo`, to keep them after all."""
        return await self._call("DrainStore", admin_pb2.DrainStoreRequest(undo=undo))

    async def prepare_target(self, region: Region, peer: Peer, addresses: Mapping[int, str]) -> None:
        """Tell the store to expect the replica `peer`. `addresses` maps the ids of the region's stores to addresses."""
        request = admin_pb2.PrepareTargetRequest(region=region_to_pb(region), peer=peer_to_pb(peer))
        request.stores.extend(meta_pb2.Store(store_id=number, address=address) for number, address in addresses.items())
        await self._call("PrepareTarget", request)

    async def add_peer(
        self,
        region_id: int,
        peer: Peer,
        store_address: str,
        timeout_s: float | None = None,
        *,
        destination: Sequence[int] = (),
    ) -> Region:
        """Add `peer` to a region that this store leads, and return the changed region.

        If the peer is a part of a move, `destination` has the stores that are to have the voters.
        """
        request = admin_pb2.AddPeerRequest(
            region_id=region_id, peer=peer_to_pb(peer), store_address=store_address, destination=destination
        )
        return await self._change("AddPeer", request, timeout_s)

    async def add_learner(
        self,
        region_id: int,
        peer_id: int,
        store_id: int,
        store_address: str,
        timeout_s: float,
        *,
        destination: Sequence[int] = (),
    ) -> Region:
        """Call `add_peer` for a replica that does not vote yet."""
        return await self.add_peer(
            region_id, Peer(peer_id, store_id, PeerRole.LEARNER), store_address, timeout_s, destination=destination
        )

    async def promote(self, region_id: int, peer_id: int, timeout_s: float | None = None) -> Region:
        """Make a learner a voter, and return the changed region."""
        request = admin_pb2.PromotePeerRequest(region_id=region_id, peer_id=peer_id)
        return await self._change("PromotePeer", request, timeout_s)

    async def swap_voters(self, region: Region, store_ids: Sequence[int], timeout_s: float | None = None) -> Region:
        """Begin to make the replicas on these stores the only voters. Raises Busy if the members have changed."""
        request = admin_pb2.SwapVotersRequest(
            region_id=region.region_id, store_ids=store_ids, conf_version=region.epoch.conf_version
        )
        return await self._change("SwapVoters", request, timeout_s)

    async def remove_peer(self, region_id: int, peer_id: int, timeout_s: float | None = None) -> Region:
        request = admin_pb2.RemovePeerRequest(region_id=region_id, peer_id=peer_id)
        return await self._change("RemovePeer", request, timeout_s)

    async def split_region(
        self, region_id: int, key: bytes, timeout_s: float, *, for_copy: bool = False
    ) -> tuple[Region, Region]:
        """Split a region at `key`, or in the middle by size if `key` is empty. Return (parent, new child).

        The boundary stays until an operator removes it, unless it is only made `for_copy`.
        """
        request = admin_pb2.SplitRegionRequest(region_id=region_id, key=key, for_copy=for_copy)
        answer: admin_pb2.SplitRegionResponse = await self._call("SplitRegion", request, timeout_s)
        return region_from_pb(answer.region), region_from_pb(answer.child)

    async def merge_regions(self, target_id: int, source_id: int, timeout_s: float) -> Region:
        """Merge the source into the target, which this store must lead, and return the merged region."""
        request = admin_pb2.MergeRegionsRequest(target_id=target_id, source_id=source_id)
        return await self._change("MergeRegions", request, timeout_s)

    async def transfer_leader(
        self, region_id: int, peer_id: int, timeout_s: float | None = None, *, reason: str = ""
    ) -> Region:
        """Hand the leadership of a region that this store leads to the voter `peer_id`."""
        request = admin_pb2.TransferLeaderRequest(region_id=region_id, peer_id=peer_id, reason=reason)
        return await self._change("TransferLeader", request, timeout_s)

    async def read_at(self, region_id: int, key: bytes, read_ts: int) -> None:
        """Make the leader read `key` at a timestamp, as a transaction does. Raises the errors of that read."""
        request = admin_pb2.ExpiriesRequest(region_id=region_id, start_key=key, end_key=key + b"\0", read_ts=read_ts)
        await self._call("Expiries", request)

    async def usage(
        self, region_ids: Sequence[int], spans: Sequence[tuple[bytes, bytes]], prefix_bytes: int
    ) -> admin_pb2.UsageResponse:
        """Estimate the data of regions by prefix."""
        request = admin_pb2.UsageRequest(region_ids=region_ids, prefix_bytes=prefix_bytes)
        for low, high in spans:
            request.spans.add(low=low, high=high)
        return await self._call("Usage", request)

    async def explain_get(self, region_id: int, key: bytes) -> admin_pb2.ExplainGetResponse:
        """Run a get and return the time of each stage."""
        return await self._call("ExplainGet", admin_pb2.ExplainGetRequest(region_id=region_id, key=key))

    async def measure(self, for_s: float) -> None:
        """Make the store time its operations for `for_s` seconds."""
        await self._call("Measure", admin_pb2.MeasureRequest(for_ms=int(for_s * 1000)))

    async def measured(self) -> dict[tuple[str, str], Passed]:
        """Stop measuring, and return the results by (operation, stage), in the order of the stages."""
        answer: admin_pb2.MeasureResponse = await self._call("Measure", admin_pb2.MeasureRequest())
        return {
            (timing.verb, timing.stage): Passed(timing.operations, timing.elapsed_ns, timing.processor_ns)
            for timing in answer.stages
        }

    async def digest(
        self,
        region_id: int,
        at_least_applied_index: int = 0,
        *,
        at_index: int = 0,
        timeout_s: float = 60.0,
        read_s: float = DIGEST_S,
    ) -> RegionDigest:
        """Return a digest of the replica's data.

        If `at_index` is not 0, the digest is taken at exactly that applied index. `timeout_s` limits only the wait for
        it, and `read_s` is the additional time for reading the region.
        """
        request = admin_pb2.RegionDigestRequest(
            region_id=region_id,
            at_least_applied_index=at_least_applied_index,
            at_index=at_index,
            timeout_ms=int(timeout_s * 1000),
        )
        answer: admin_pb2.RegionDigestResponse = await self._call("RegionDigest", request, timeout_s + read_s)
        return RegionDigest(answer.digest, answer.keys, answer.bytes, answer.applied_index)

    async def range_checksum(self, request: admin_pb2.RangeChecksumRequest) -> admin_pb2.RangeChecksumResponse:
        """Return the checksums of a range's first page."""
        return await self._call("RangeChecksum", request)

    async def reach_store(self, address: str, store_id: int) -> None:
        """Make the store call another one, and raise its error."""
        await self._call("ReachStore", admin_pb2.ReachStoreRequest(address=address, store_id=store_id))

    async def _change(self, method: str, request: object, timeout_s: float | None) -> Region:
        """Call a method that changes a region, and return the region's new descriptor."""
        answer: admin_pb2.MembershipResponse = await self._call(method, request, timeout_s)
        return region_from_pb(answer.region)

    async def _call[Response](self, method: str, request: object, timeout_s: float | None = None) -> Response:
        return await self._dispatcher.call(unary(method, request), timeout_s)
