"""A store's status and statistics, for callers that poll several times a second. Nothing is read from disk."""

import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from enum import Enum
from itertools import islice
from typing import Any

from nokv.cluster.raftstore.control.link import ControlLink
from nokv.cluster.raftstore.data.sizes import region_size, unflushed_size
from nokv.cluster.raftstore.operations.runner import OperationRunner
from nokv.cluster.raftstore.replica.leadership import members_seen_by
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.release import own_release
from nokv.env.platform import resident_bytes
from nokv.pb import admin_pb2
from nokv.rpc.region_wire import region_to_pb
from nokv.rpc.tls import Tls
from nokv.server.stats import ServerStats

LAGS_MAX = 1_000
"""Maximum number of lagging replicas that one answer lists."""


def region_status(store: RegionStore, region_id: int, mode: str) -> admin_pb2.RegionStatusResponse:
    """Return the state of the local replica. For a region that was merged away, name the region that has its keys."""
    peer = store.router.find(region_id)
    if peer is None or not peer.hosted:
        answer = admin_pb2.RegionStatusResponse(hosted=False, mode=mode)
        if (end := store.storage.merged.end_of(region_id)) is not None:
            last_descriptor, answer.merged_into = end
            answer.region.CopyFrom(region_to_pb(last_descriptor))
        return answer
    status = peer.raw.status()
    size = region_size(store.storage.db, peer.region, quick=True)
    leader = peer.leader
    response = admin_pb2.RegionStatusResponse(
        hosted=True,
        region=region_to_pb(peer.region),
        local_peer_id=peer.peer_id,
        leader_peer_id=leader.peer_id if leader else 0,
        leader_store_id=leader.store_id if leader else 0,
        leader_address=peer.address_of(leader),
        term=status.term,
        commit_index=status.commit,
        applied_index=peer.applied.index,
        applied_term=peer.applied.term,
        mode=mode,
        used_bytes=size.used_bytes,
        keys=size.keys,
        operations_per_s=sum(store.loads.of(region_id)),
    )
    if leader is not None and leader.peer_id == peer.peer_id:
        activity = response.activity
        activity.reads_per_s, activity.writes_per_s = store.loads.measured(region_id)
        activity.unflushed_bytes, activity.unflushed_keys = unflushed_size(store.storage.db, peer.region)
    active = {member.peer_id: member.active for member in members_seen_by(peer)}
    for peer_id, progress in status.progress.items():
        response.progress.add(
            peer_id=peer_id,
            state=progress.state.name.lower(),
            match_index=progress.match,
            next_index=progress.next,
            learner=progress.is_learner,
            active=active[peer_id],
        )
    return response


def execution_status(
    store: RegionStore, link: ControlLink, tls: Tls | None, request: admin_pb2.ExecutionStatusRequest
) -> admin_pb2.ExecutionStatusResponse:
    """Return the store's health. A `brief` answer adds its statistics, and a full one its records and regions."""
    diagnostics = store.runtime.diagnostics
    response = admin_pb2.ExecutionStatusResponse(store_id=store.storage.store_id, mode=link.mode)
    response.cluster_id = link.cluster_id
    # A seed has the newest format by itself, but knows nothing of a cluster before it has learnt the id.
    response.release.CopyFrom(own_release(is_converted=bool(link.cluster_id) and store.storage.meta.is_converted()))
    response.leader_region_ids.extend(peer.region_id for peer in store.leaders.led())
    response.problems.extend(filter(None, [*link.problems(), link.heartbeats.problem]))
    if tls is not None:
        response.problems.extend(tls.problems(time.time()))
    response.overloaded = store.admission.backlog.is_overloaded
    response.snapshot_bytes_owed.update(store.exports.bytes_owed())
    if link.catch_up.progress.left_bytes:
        response.catch_up.CopyFrom(admin_pb2.CatchUp(**asdict(link.catch_up.progress)))
    if request.brief:
        response.figures.CopyFrom(_figures(store))
        return response

    # The records that `nokv execution` shows, for one region or, with the id 0, for all.
    for admission in (*diagnostics.last_admission.values(), *diagnostics.last_refusal.values()):
        if request.region_id in (0, admission.region_id):
            message = admin_pb2.Admission(**_values_of(admission))
            if message not in response.last_admission:
                response.last_admission.append(message)
    for topology in diagnostics.topology.values():
        if request.region_id in (0, topology.region_id) and request.transition_id in ("", topology.transition_id):
            response.topology.add(**_values_of(topology))
    waiting = Counter((write.region_id, write.state.value) for write in store.admission.waiting_writes())
    for (region_id, state), requests in sorted(waiting.items()):
        if request.region_id in (0, region_id):
            response.waiting_writes.add(region_id=region_id, state=state, requests=requests)

    # The state after the start, and what other stores and a recovery need to know about the directory.
    posture = diagnostics.restart
    response.restart.state = posture.state
    response.restart.region_count = posture.region_count
    response.restart.raft_group_count = posture.raft_group_count
    response.restart.missing_raft_pointers.extend(posture.missing_raft_pointers)
    response.restart.pending_root_events = len(store.outbox)
    response.regions.extend(region_to_pb(peer.region) for peer in store.hosted())
    response.leaderless_region_ids.extend(peer.region_id for peer in store.leaders.leaderless())
    response.incarnation = link.incarnation
    response.waiting.extend(map(region_to_pb, store.replicas.waiting))
    response.unserved.extend(map(region_to_pb, store.replicas.unserved()))
    response.token = link.claim.identity.token
    response.newest_timestamp = max((peer.applied.max_ts for peer in store.hosted()), default=0)
    response.heard_fence = store.timestamps.fence
    response.starts_known.update(store.storage.other_stores.starts_known)
    return response


def store_stats(store: RegionStore, link: ControlLink, runner: OperationRunner) -> ServerStats:
    """Return the store's own sections of the statistics of its process."""
    admissions = store.runtime.diagnostics.admissions.items()
    counts = sorted((kind.value, outcome.value, count) for (kind, outcome), count in admissions)
    return {
        "store": {
            "store_id": store.storage.store_id,
            "regions": len(store.hosted()),
            "leaders": len(store.leaders.led()),
            "leaderless": len(store.leaders.leaderless()),
            "problems": len(link.problems()),
            "pending_root_events": len(store.outbox),
            "snapshots_exported": store.exports.count,
            "snapshots_installed": store.snapshots.installs,
            "catch_up_done_bytes": link.catch_up.progress.done_bytes,
            "catch_up_left_bytes": link.catch_up.progress.left_bytes,
            "catch_up_left_seconds": link.catch_up.progress.left_s,
            "outdated_ranges": len(store.storage.outdated),
            "rejected_entries": sum(peer.applier.rejected_entries for peer in store.router),
            "control_failures": link.heartbeats.failures,
            "incarnation": link.incarnation,
            "replicas_lost": len(store.storage.lost),
            "writes_kept": store.garbage.writes_kept(),
            "watch_fills": store.watchers.indexes.fills,
        },
        "operations": dict(runner.counts),
        "admissions": {f"{kind}_{outcome}": count for kind, outcome, count in counts},
    }


def _values_of(record: Any) -> dict[str, Any]:
    """Return the fields of a diagnostic record for the message with the same fields."""
    return {name: value.value if isinstance(value, Enum) else value for name, value in asdict(record).items()}


def _figures(store: RegionStore) -> admin_pb2.StoreFigures:
    """Return the store's current statistics."""
    meter, engine = store.meter, store.storage.db.stats()
    return admin_pb2.StoreFigures(
        reads=meter.reads,
        writes=meter.writes,
        latencies_us=meter.latencies_us,
        compacted_bytes=engine["compaction"]["bytes_written"],
        disk_bytes=store.storage.db.table_bytes() + engine["wal"]["bytes"],
        lags=islice(_lags(store), LAGS_MAX),
        **_resources(store.storage.db.path),
    )


def _resources(directory: str) -> dict[str, Any]:
    """Return free disk space and resident memory, each if the system reports it. The kernel answers from memory."""
    found: dict[str, int] = {}
    with suppress(OSError):  # a simulated store has no real directory
        disk = shutil.disk_usage(directory)
        found |= {"disk_free_bytes": disk.free, "disk_size_bytes": disk.total}
    if memory_bytes := resident_bytes():
        found["memory_bytes"] = memory_bytes
    return found


def _lags(store: RegionStore) -> Iterator[admin_pb2.ReplicaLag]:
    """Yield the replicas that lack committed entries. Hibernated regions are skipped, as no live replica lags there."""
    for peer in store.leaders.led():
        if peer.raw.quiet:
            continue
        state = peer.raw.state
        for member in peer.region.peers:
            progress = state.progress.get(member.peer_id)
            if progress is not None and progress.match < state.log.committed:
                entries = state.log.committed - progress.match
                yield admin_pb2.ReplicaLag(region_id=peer.region_id, store_id=member.store_id, entries=entries)
