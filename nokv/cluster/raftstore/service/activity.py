"""Answers the calls HotKeys, SlowRequests and Blockers from the records of `nokv/cluster/raftstore/activity`."""

import asyncio
from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import asdict
from itertools import islice
from operator import attrgetter

from nokv._ext.cluster.mvcc import decode_key, lock_start_ts
from nokv._ext.rpc.metering import Meter
from nokv.cluster.mvcc import FAMILY_LOCK
from nokv.cluster.mvcc.locks import is_lock
from nokv.cluster.raftstore.activity.requests import RequestActivity
from nokv.cluster.raftstore.activity.sample import KEY_BYTES_MAX, KeyCounts
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.timestamps import physical_ms
from nokv.engine.db import DB
from nokv.errors import UsageError
from nokv.pb import diagnostics_pb2 as pb

SAMPLE_MS_MAX = 60_000
HOT_KEYS_MAX = 1000
LOCKS_MAX = 10_000
"""Maximum number of locked keys that one call reads."""


class _RegionIndex:
    """Finds the region of a key among some replicas."""

    def __init__(self, peers: Iterable[StorePeer]) -> None:
        self._regions = sorted((peer.region for peer in peers), key=attrgetter("start_key"))

    def id_of(self, key: bytes) -> int:
        """Return the id of the region that contains `key`, or 0 if there is none."""
        index = bisect_right(self._regions, key, key=attrgetter("start_key")) - 1
        return self._regions[index].region_id if index >= 0 and self._regions[index].contains(key) else 0


async def hot_keys(activity: RequestActivity, router: Router, request: pb.HotKeysRequest) -> pb.HotKeysResponse:
    """Sample the store's keys for the requested time. A cancelled call ends its sample at once."""
    if not (0 < request.for_ms <= SAMPLE_MS_MAX and 0 < request.limit <= HOT_KEYS_MAX):
        raise UsageError(f"a sample takes 1 to {SAMPLE_MS_MAX:,} ms, and lists 1 to {HOT_KEYS_MAX:,} keys")
    with activity.sampling() as sample:
        await asyncio.sleep(request.for_ms / 1000)
    regions = _RegionIndex(router.all_hosted())

    def listed(counts: KeyCounts) -> pb.HotKeyList:
        message = pb.HotKeyList(total=counts.total)
        for key, uses, client in counts.busiest(request.limit):
            message.keys.add(key=key, count=uses, region_id=regions.id_of(key), client=client)
        return message

    clients = []
    for client, work in sample.busiest_clients(HOT_KEYS_MAX).items():
        _rows, scan_key = work.largest_page
        clients.append(
            pb.HotClient(client=client, reads=work.reads, scanned=work.scanned, writes=work.writes, scan_key=scan_key)
        )
    return pb.HotKeysResponse(
        reads=listed(sample.reads), writes=listed(sample.writes), conflicts=listed(sample.conflicts), clients=clients
    )


def slow_requests(activity: RequestActivity, meter: Meter) -> pb.SlowRequestsResponse:
    return pb.SlowRequestsResponse(requests=map(asdict, activity.slow), total=meter.slow)


async def blockers(store: RegionStore) -> pb.BlockersResponse:
    """Return the locks of each transaction in the regions that the store leads, and the watched ranges."""
    # 1. List the locks of keys and of ranges, each as (key, start_ts).
    locks = await asyncio.to_thread(_read_locks, store.storage.db, list(islice(store.storage.locked_keys, LOCKS_MAX)))
    for peer in store.hosted():
        locks += [(record.low, record.start_ts) for record in peer.applier.view.ranges.locks.values()]

    # 2. Group them by transaction. Clients are named for all locks, but only those of led regions are reported.
    response = pb.BlockersResponse()
    led = _RegionIndex(store.leaders.led())
    keys_of: dict[int, set[bytes]] = {}
    for key, start_ts in locks:
        if client := store.admission.lock_clients.find(start_ts):
            response.lock_clients[start_ts] = client
        if led.id_of(key):
            keys_of.setdefault(start_ts, set()).add(key)
    for start_ts, keys in keys_of.items():
        age_ms = max(store.timestamps.now_ms() - physical_ms(start_ts), 0)
        response.locks.add(start_ts=start_ts, key=min(keys)[:KEY_BYTES_MAX], keys=len(keys), age_ms=age_ms)

    # 3. Add the watched ranges.
    now_ns = store.runtime.now_ns()
    for watched in store.watchers.clients.current(now_ns):
        age_ms = (now_ns - watched.since_ns) // 1_000_000
        response.watched.add(start_key=watched.low, end_key=watched.high, client=watched.client, age_ms=age_ms)
    return response


def _read_locks(db: DB, encoded_keys: list[bytes]) -> list[tuple[bytes, int]]:
    """Return (key, start_ts) for each of these keys that is still locked. This may wait for the disk."""
    family = db.family(FAMILY_LOCK)
    records = ((key, family.get(key)) for key in encoded_keys)
    return [(decode_key(key), lock_start_ts(record)) for key, record in records if record and is_lock(record)]
