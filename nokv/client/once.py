"""A single get for a program that ends right after it. It avoids asyncio, whose import takes longer than the get.

Only the simple case is handled here: the first coordinator knows the leader, and the leader answers at once. Everything
else is left to the full client, which retries and reports errors properly. A read is always safe to repeat.
"""

from __future__ import annotations

import time
from contextlib import closing

from google.protobuf.message import DecodeError

from nokv._ext.cluster.command import pack_gets, unpack_results
from nokv.errors import UsageError
from nokv.keyspace import PLAIN
from nokv.pb import coordinator_pb2, kv_pb2
from nokv.rpc.cluster import CLUSTER_KEY
from nokv.rpc.http2.blocking_stream import BlockingStream, StreamBroken
from nokv.rpc.tls import Tls, split_address

__all__ = ["get_once", "get_raw_once"]

ATTEMPT_TIMEOUT_S = 0.5
ANSWER_BYTES_MAX = 4 << 20


def get_once(coordinator: str, key: bytes, tls: Tls | None, timeout_s: float) -> tuple[bool, bytes | None]:
    """Return whether the get was answered, and the value. This takes at most half of `timeout_s`."""
    key = PLAIN.wrap(key)
    if key.startswith(b"\xff\xff"):  # it may need escaping (nokv/keyspace.py), which the full client does
        return False, None
    return get_raw_once(coordinator, key, tls, timeout_s)


def get_raw_once(coordinator: str, key: bytes, tls: Tls | None, timeout_s: float) -> tuple[bool, bytes | None]:
    """Like `get_once`, for a raw key (nokv/keyspace.py)."""
    deadline = time.monotonic() + min(timeout_s / 2, ATTEMPT_TIMEOUT_S)

    def call(address: str, path: str, request: bytes, cluster_id: str = "") -> bytes:
        line = BlockingStream(
            split_address(address, port_min=1),
            path,
            ((CLUSTER_KEY, cluster_id),) if cluster_id else (),
            message_bytes_max=ANSWER_BYTES_MAX,
            context=None if tls is None else tls.client_context,
            timeout_s=max(deadline - time.monotonic(), 0.001),
        )
        with closing(line):
            line.send(request, deadline, last=True)
            return line.receive(deadline)

    try:
        asked = coordinator_pb2.GetRegionByKeyRequest(key=key).SerializeToString()
        told = coordinator_pb2.RouteResponse.FromString(call(coordinator, "/nokv.v1.Coordinator/GetRegionByKey", asked))
        region, leader = told.route.region, told.route.leader.store_id
        address = next((store.address for store in told.route.stores if store.store_id == leader), "")
        group = kv_pb2.RegionCommands(
            request_id=1,
            context=kv_pb2.RegionContext(region_id=region.region_id, epoch=region.epoch, store_id=leader),
            deadline_ms=int(ATTEMPT_TIMEOUT_S * 1000),
            commands=pack_gets([key]),
            answer_bytes_max=ANSWER_BYTES_MAX,
        )
        asked = kv_pb2.KvBatchRequest(groups=[group]).SerializeToString()
        replies = kv_pb2.KvBatchResponse.FromString(
            call(address, "/nokv.v1.Kv/Batch", asked, told.view.cluster_id)
        ).replies
        whole = len(replies) == 1 and not replies[0].error.kind and not replies[0].more
        results = unpack_results(replies[0].results) if whole else []
    except (OSError, UnicodeError, StreamBroken, DecodeError, UsageError):
        return False, None
    if len(results) == 1 and isinstance(value := results[0], bytes | None):
        return True, value
    return False, None
