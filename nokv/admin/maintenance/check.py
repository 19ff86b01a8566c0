"""`nokv region check`, which verifies that all replicas of a region have the same data at the same log index.

Each replica computes a digest of its visible data when it has applied a chosen entry. A replica cannot go back to an
entry that it has passed, so the chosen one is 10, 100 or 1,000 entries ahead, whichever the writers reach. If there are
no writes, all replicas are at the same entry anyway.

A promoted value expires by each store's own clock. If the digests differ, the replicas are therefore compared again, by
checksums with one cut-off time.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Literal

from nokv.admin.maintenance.facts import Facts, gather
from nokv.admin.maintenance.reports import Check, RegionCheck
from nokv.cluster.clients.blocking import AdminClient
from nokv.cluster.clients.store import RegionDigest
from nokv.errors import NoKVError, NotFound
from nokv.pb.admin_pb2 import RangeChecksumRequest
from nokv.rpc.region import Region
from nokv.rpc.tls import Tls

__all__ = ["check_regions", "diverging_stores"]

AHEAD = (0, 10, 0, 100, 1_000, 10, 100, 1_000, 0)
"""For each attempt, the distance of the chosen entry from the newest applied one.

With 0, each replica uses the entry that it is at. That is tried repeatedly, because the writers may have stopped.
"""
REACH_S = 2.0
"""Time that a replica has to reach the chosen entry."""
PAGE_S = 60.0
"""Timeout for the checksum of one page of keys."""
READ_S = 86_400.0
"""Time that a replica has to read its data. A digest reports no progress, so the store is probed meanwhile."""
PROBE_EVERY_S = 5.0
PROBE_S = 55.0
"""Timeout for each of those probes."""
CUT_OFF_MS = 5_000
"""The second comparison leaves out the values that expire within this time."""


def diverging_stores(digests: Mapping[int, str]) -> list[int]:
    """Return the stores whose digest differs from the majority's, or all of them if there is no majority."""
    if not digests:
        return []
    common, count = Counter(digests.values()).most_common(1)[0]
    if count * 2 <= len(digests):
        return sorted(digests)
    return sorted(store_id for store_id, digest in digests.items() if digest != common)


def check_regions(
    coordinators: list[str],
    region_id: int,
    tls: Tls | None = None,
    show: Callable[[str, int, int], None] = lambda _label, _done, _total: None,
) -> Check:
    """Check one region, or all if `region_id` is 0. The result's `ok` is True if all were compared and are equal.

    `show` receives a label, the bytes that are checked, and their total.
    """
    facts = gather(coordinators, tls=tls)
    regions = [region for region in facts.regions if region_id in (0, region.region_id)]
    if not regions:
        raise NotFound(f"the cluster has no region {region_id}", hint="nokv regions")
    results: list[RegionCheck] = []
    done = 0
    total = sum(_used_bytes(facts, region) for region in regions)
    end = regions[-1].end_key
    pending = deque(regions)
    while pending:
        show("checked", min(done, total), total)
        region = pending.popleft()
        result = _check(facts, region, tls)
        has_changed = _has_other_range(facts, region, result, tls)
        if has_changed:
            facts = gather(coordinators, tls=tls)
        if has_changed and region not in facts.regions:
            # The digests may not have covered all keys of the region, so go on with the regions that have them now.
            remainder = Region(0, region.start_key, end)
            pending = deque(one for one in facts.regions if one.overlaps(remainder))
            again = {one.region_id for one in pending}
            results = [one for one in results if one["state"] != "equal" or one["id"] not in again]
        else:
            results.append(result)
            done += _used_bytes(facts, region)
    return {"ok": all(one["state"] == "equal" for one in results), "regions": results}


def _used_bytes(facts: Facts, region: Region) -> int:
    used_bytes, _keys = facts.sizes.get(region.region_id, (0, 0))
    return used_bytes


def _has_other_range(facts: Facts, region: Region, result: RegionCheck, tls: Tls | None) -> bool:
    """Return True if a store says that the region has been split or merged. One that gave a digest is asked first."""
    for replica in sorted(result["replicas"], key=lambda replica: replica["digest"] is None):
        with suppress(NoKVError), AdminClient(facts.stores[replica["store_id"]].address, tls=tls) as store:
            now = store.region_status(region.region_id)
            return now.region.epoch.version > region.epoch.version if now.region else bool(now.merged_into)
    return False  # The result has the errors of the stores.


@dataclass(slots=True)
class _Answer:
    store_id: int
    digest: RegionDigest | None = None
    error: str = ""


def _check(facts: Facts, region: Region, tls: Tls | None) -> RegionCheck:
    stores = {
        peer.store_id: facts.stores[peer.store_id].address for peer in region.peers if peer.store_id in facts.stores
    }
    answers: list[_Answer] = []
    for ahead in AHEAD:
        answers = _ask(stores, region.region_id, ahead, tls)
        indexes = {answer.digest.applied_index for answer in answers if answer.digest is not None}
        if len(indexes) == 1 and not any(answer.error for answer in answers):
            break
        if not ahead and any(answer.error for answer in answers):
            break  # A store is down, so trying again will not help.
    digests = {answer.store_id: answer.digest for answer in answers if answer.digest is not None}
    indexes = {digest.applied_index for digest in digests.values()}
    is_comparable = len(digests) >= len(region.peers) and len(indexes) == 1
    diverging = []
    if is_comparable:
        diverging = diverging_stores({store_id: digest.digest for store_id, digest in digests.items()})
    if diverging and _equal_apart_from_expiry(stores, region, tls):
        diverging = []
    verdict: Literal["different", "equal"] = "different" if diverging else "equal"
    return {
        "id": region.region_id,
        "state": verdict if is_comparable else "not compared",
        "applied_index": min(indexes) if is_comparable else None,
        "differs": diverging,
        "replicas": [
            {
                "store_id": answer.store_id,
                "digest": answer.digest.digest if answer.digest is not None else None,
                "keys": answer.digest.keys if answer.digest is not None else None,
                "applied_index": answer.digest.applied_index if answer.digest is not None else None,
                "error": answer.error,
            }
            for answer in answers
        ],
    }


def _ask(stores: Mapping[int, str], region_id: int, ahead: int, tls: Tls | None) -> list[_Answer]:
    """Request a digest from all replicas concurrently."""
    index = 0
    if ahead:
        index = ahead + max((_applied(address, region_id, tls) for address in stores.values()), default=0)

    answers = [_Answer(store_id) for store_id in sorted(stores)]
    # Closing the clients cancels their calls, so the pool does not wait for a silent store, or after Ctrl-C.
    with ThreadPoolExecutor(max(len(stores), 1), thread_name_prefix="check") as pool, ExitStack() as clients:
        calls = []
        for answer in answers:
            try:
                store = clients.enter_context(AdminClient(stores[answer.store_id], tls=tls))
            except NoKVError as error:
                answer.error = str(error)
                continue
            call = pool.submit(store.digest, region_id, at_index=index, timeout_s=REACH_S, read_s=READ_S)
            calls.append((answer, call))
        for answer, call in calls:
            try:
                answer.digest = _while_alive(call, stores[answer.store_id], region_id, tls)
            except NoKVError as error:
                answer.error = str(error)
    return answers


def _while_alive(call: Future[RegionDigest], address: str, region_id: int, tls: Tls | None) -> RegionDigest:
    """Wait for a digest. Raises if its store stops answering other calls meanwhile."""
    while not wait([call], PROBE_EVERY_S).done:
        with AdminClient(address, timeout_s=PROBE_S, tls=tls) as store:
            store.region_status(region_id)
    return call.result()


def _equal_apart_from_expiry(stores: Mapping[int, str], region: Region, tls: Tls | None) -> bool:
    """Return True if the replicas have the same checksum without the values that expire by one common time."""

    def newest_timestamp(address: str) -> int:
        with AdminClient(address, tls=tls) as store:
            return store.execution_status().newest_timestamp

    def checksum(address: str, read_ts: int, cut_off_ms: int) -> int:
        total = 0
        start = region.start_key
        request = RangeChecksumRequest(
            region_id=region.region_id, end_key=region.end_key, read_ts=read_ts, expired_ms=cut_off_ms
        )
        with AdminClient(address, timeout_s=PAGE_S, tls=tls) as store:
            while True:
                request.start_key = start
                page = store.range_checksum(request)
                total += page.visible.value
                start = page.next_key
                if not start:
                    return total % (1 << 64)  # The checksum is a sum of 64 bits.

    with ThreadPoolExecutor(len(stores), thread_name_prefix="check") as pool:
        try:
            read_ts = max(pool.map(newest_timestamp, stores.values()))
            cut_off_ms = time.time_ns() // 1_000_000 + CUT_OFF_MS
            checksums = pool.map(partial(checksum, read_ts=read_ts, cut_off_ms=cut_off_ms), stores.values())
            return len(set(checksums)) == 1
        except NoKVError:
            return False  # The digests decide.


def _applied(address: str, region_id: int, tls: Tls | None) -> int:
    try:
        with AdminClient(address, tls=tls) as store:
            return store.region_status(region_id).applied_index
    except NoKVError:
        return 0  # The request for its digest will report the error.
