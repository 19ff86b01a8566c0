"""`nokv region check`, which verifies that all replicas of a region have the same data at the same log index.

Each replica computes a digest of its visible data when it has applied a chosen entry. A replica cannot go back to an
entry that it has passed, so the chosen one is 10, 100 or 1,000 entries ahead, whichever the writers reach. If there are
no writes, all replicas are at the same entry anyway.

A promoted value expires by each store's own clock. If the digests differ, the replicas are therefore compared again, by
checksums with one cut-off time.
"""

from collections import Counter, deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.facts import Facts, gather
from nokv.admin.maintenance.reports import Check, RegionCheck
from nokv.cluster.clients.store import RegionDigest
from nokv.errors import NoKVError, NotFound
from nokv.pb.admin_pb2 import RangeChecksumRequest
from nokv.rpc.region import Region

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


async def check_regions(admin: Admin, region_id: int = 0) -> Check:
    """Check one region, or all if `region_id` is 0. The result's `ok` is True if all were compared and are equal."""
    facts = await gather(admin)
    regions = [region for region in facts.regions if region_id in (0, region.region_id)]
    if not regions:
        raise NotFound(f"the cluster has no region {region_id}", hint="nokv regions")
    results: list[RegionCheck] = []
    done = 0
    total = sum(_used_bytes(facts, region) for region in regions)
    end = regions[-1].end_key
    pending = deque(regions)
    while pending:
        admin.show("checked", min(done, total), total)
        region = pending.popleft()
        result = await _check(admin, facts, region)
        has_changed = await _has_other_range(admin, facts, region, result)
        if has_changed:
            facts = await gather(admin)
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


async def _has_other_range(admin: Admin, facts: Facts, region: Region, result: RegionCheck) -> bool:
    """Return True if a store says that the region has been split or merged. One that gave a digest is asked first."""
    for replica in sorted(result["replicas"], key=lambda replica: replica["digest"] is None):
        store = admin.store(facts.stores[replica["store_id"]].address)
        with suppress(NoKVError):
            now = await store.region_status(region.region_id)
            return now.region.epoch.version > region.epoch.version if now.region else bool(now.merged_into)
    return False  # The result has the errors of the stores.


@dataclass(slots=True)
class _Answer:
    store_id: int
    digest: RegionDigest | None = None
    error: str = ""


async def _check(admin: Admin, facts: Facts, region: Region) -> RegionCheck:
    stores = {
        peer.store_id: facts.stores[peer.store_id].address for peer in region.peers if peer.store_id in facts.stores
    }
    answers: list[_Answer] = []
    for ahead in AHEAD:
        answers = await _ask(admin, stores, region.region_id, ahead)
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
    if diverging and await _equal_apart_from_expiry(admin, stores, region):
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


async def _ask(admin: Admin, stores: Mapping[int, str], region_id: int, ahead: int) -> list[_Answer]:
    """Request a digest from all replicas concurrently."""
    index = 0
    if ahead:
        applied = await admin.each(_applied(admin, address, region_id) for address in stores.values())
        index = ahead + max(applied, default=0)
    return await admin.each(_digest(admin, number, stores[number], region_id, index) for number in sorted(stores))


async def _digest(admin: Admin, store_id: int, address: str, region_id: int, index: int) -> _Answer:
    """Wait for one replica's digest, for as long as its store answers other calls."""
    try:
        digest = await admin.while_alive(
            admin.store(address).digest(region_id, at_index=index, timeout_s=REACH_S, read_s=READ_S),
            lambda: admin.store(address, PROBE_S).region_status(region_id),
            PROBE_EVERY_S,
        )
    except NoKVError as error:
        return _Answer(store_id, error=str(error))
    return _Answer(store_id, digest)


async def _equal_apart_from_expiry(admin: Admin, stores: Mapping[int, str], region: Region) -> bool:
    """Return True if the replicas have the same checksum without the values that expire by one common time."""

    async def newest_timestamp(address: str) -> int:
        return (await admin.store(address).execution_status()).newest_timestamp

    async def checksum(address: str, read_ts: int, cut_off_ms: int) -> int:
        total = 0
        start = region.start_key
        request = RangeChecksumRequest(
            region_id=region.region_id, end_key=region.end_key, read_ts=read_ts, expired_ms=cut_off_ms
        )
        store = admin.store(address, PAGE_S)
        while True:
            request.start_key = start
            page = await store.range_checksum(request)
            total += page.visible.value
            start = page.next_key
            if not start:
                return total % (1 << 64)  # The checksum is a sum of 64 bits.

    try:
        read_ts = max(await admin.each(map(newest_timestamp, stores.values())))
        cut_off_ms = admin.time_ms() + CUT_OFF_MS
        return len(set(await admin.each(checksum(address, read_ts, cut_off_ms) for address in stores.values()))) == 1
    except NoKVError:
        return False  # The digests decide.


async def _applied(admin: Admin, address: str, region_id: int) -> int:
    try:
        return (await admin.store(address).region_status(region_id)).applied_index
    except NoKVError:
        return 0  # The request for its digest will report the error.
