"""The mechanisms of the stores that `fast_paths.py` measures, and the patches that switch each of them off.

`python -m bench.cluster.mechanisms NAME ARGUMENT...` runs `nokv ARGUMENT...` without the mechanism NAME, or with all
of them if NAME is empty.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

from nokv._ext.cluster.protowire import RegionCommands, RegionReply
from nokv.cli.main import main
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.raftstore.hosting import replicas
from nokv.cluster.raftstore.replica.step_queue import StepQueue
from nokv.pb import kv_pb2, raft_pb2


class Mechanism(NamedTuple):
    """`switches` returns patches for stores and clients.

    `shapes` are the rows of `bench.cluster.throughput` that should gain most, in the order of their regions."""

    label: str
    switches: Callable[[], list[Any]]
    shapes: list[tuple[int, str, str]]


def _overriding(function: Callable[..., Any], **forced: Any) -> Callable[..., Any]:
    return lambda *arguments, **options: function(*arguments, **options | forced)


def _python_steps() -> list[Any]:
    return [patch.object(StepQueue, "_run_usual", lambda *_arguments: None)]


def _entries_to_all() -> list[Any]:
    config = _overriding(replicas.RaftConfig, thrifty=False, appends_as_heartbeats=False)
    return [patch.object(replicas, "RaftConfig", config)]


def _a_round_for_each_region() -> list[Any]:
    return [patch.object(MultiRaftHost, "__init__", _overriding(MultiRaftHost.__init__, shared_checks=False))]


def _generated_messages() -> list[Any]:
    return [
        patch("nokv._ext.cluster.calls.encode_request", _encode_request),
        patch("nokv._ext.cluster.calls.decode_response", _decode_response),
        patch("nokv.client.transport.encode_request", _encode_request),
        patch("nokv.client.transport.decode_response", _decode_response),
        patch("nokv.cluster.raftstore.service.kv.decode_request", _decode_request),
        patch("nokv.cluster.raftstore.service.kv.encode_response", _encode_response),
        patch("nokv.cluster.multiraft.stream.encode_raft_batch", _encode_raft_batch),
        patch("nokv.cluster.multiraft.transport.decode_raft_batch", _decode_raft_batch),
    ]


MECHANISMS = {
    "steps": Mechanism(
        "compiled steps (`nokv/_ext/cluster/steps.pyx`) | `nokv/cluster/mvcc/steps.py`",
        _python_steps,
        [(1, "txn", "32 tasks"), (8, "txn2", "32 tasks")],
    ),
    "messages": Mechanism(
        "compiled messages (`nokv/_ext/cluster/protowire.pyx`) | protobuf's generated classes",
        _generated_messages,
        [(1, "get", "1 caller"), (1, "get", "16 processes")],
    ),
    "thrift": Mechanism(
        "[thrifty replication](raft.md#a-busy-leader) | sending each entry to all members at once",
        _entries_to_all,
        [(1, "put", "1 caller"), (8, "put", "16 processes")],
    ),
    "checks": Mechanism(
        "shared leadership checks | a round of Raft for each region",
        _a_round_for_each_region,
        [(1, "get", "1 caller"), (8, "get20", "1 caller")],
    ),
}


@contextmanager
def without(name: str) -> Iterator[None]:
    """Switch a mechanism off in this process. An empty name switches nothing off."""
    with ExitStack() as stack:
        for switch in MECHANISMS[name].switches() if name else ():
            stack.enter_context(switch)
        yield


# -- protowire.pyx, written with the generated classes ----------------------------------------------------------------
# Each field is set or read once, as code that used these classes directly would have to do.
def _encode_request(groups: list[RegionCommands], dropped: tuple[int, ...] = ()) -> bytes:
    request = kv_pb2.KvBatchRequest()
    if dropped:
        request.dropped.extend(dropped)
    for group in groups:
        message = request.groups.add(
            request_id=group.request_id, deadline_ms=group.deadline_ms, commands=group.commands
        )
        context = message.context
        context.region_id, context.store_id = group.region_id, group.store_id
        epoch = context.epoch
        epoch.conf_version, epoch.version = group.conf_version, group.version
        if group.write:
            message.write = True
        else:
            message.answer_bytes_max = group.answer_bytes_max
        if timestamp := group.read_ts or group.seen_ts:
            message.read_ts, message.ts_reached = timestamp, group.ts_reached
        if group.more or group.follower:
            message.more, message.follower = group.more, group.follower
        if group.passing or group.rank:
            message.passing.extend(group.passing or (group.rank,))
        if group.key_regions:
            message.key_regions.extend(group.key_regions)
    return request.SerializeToString()


def _decode_request(data: bytes) -> tuple[list[RegionCommands], Any]:
    request, groups = kv_pb2.KvBatchRequest.FromString(data), []
    for message in request.groups:
        context = message.context
        epoch = context.epoch
        group = RegionCommands(message.commands, context.region_id, context.store_id, epoch.conf_version, epoch.version)
        group.request_id, group.deadline_ms = message.request_id, message.deadline_ms
        group.write, group.more, group.follower = message.write, message.more, message.follower
        group.answer_bytes_max = message.answer_bytes_max
        group.ts_reached = message.ts_reached
        if group.write:
            group.seen_ts, group.rank = message.read_ts, min(message.passing, default=0)
        else:
            group.read_ts, group.passing = message.read_ts, tuple(message.passing)
        if key_regions := message.key_regions:
            group.key_regions = tuple(key_regions)
        groups.append(group)
    return groups, request.dropped


def _encode_response(replies: list[RegionReply]) -> bytes:
    response = kv_pb2.KvBatchResponse()
    for reply in replies:
        message = response.replies.add(request_id=reply.request_id, results=reply.results)
        if reply.commit_ts:
            message.commit_ts = reply.commit_ts
        if reply.more or reply.resume_ts or reply.waited_ms:
            message.more, message.read_ts, message.waited_ms = reply.more, reply.resume_ts, reply.waited_ms
        if reply.error:
            message.error.ParseFromString(reply.error)
    return response.SerializeToString()


def _decode_response(data: bytes) -> list[RegionReply]:
    replies = []
    for message in kv_pb2.KvBatchResponse.FromString(data).replies:
        reply = RegionReply(message.request_id, message.results, message.commit_ts, message.read_ts, message.waited_ms)
        reply.more = message.more
        if message.HasField("error"):
            reply.error = message.error.SerializeToString()
        replies.append(reply)
    return replies


def _encode_raft_batch(from_node: int, to_node: int, payload: bytes) -> bytes:
    return raft_pb2.RaftBatch(from_node=from_node, to_node=to_node, payload=payload).SerializeToString()


def _decode_raft_batch(data: bytes) -> tuple[int, int, bytes]:
    batch = raft_pb2.RaftBatch.FromString(data)
    return batch.from_node, batch.to_node, batch.payload


if __name__ == "__main__":
    with without(sys.argv[1]):
        main(sys.argv[2:])
