"""Simulates ten hours of a small Kubernetes at high speed. The members' disk and memory use must stop growing.

    python -m tests.e2e.cluster.test_etcd_bounded PACE

20 nodes renew their Lease object every 10 s, and 3 controllers theirs every 2 s. Each second brings an event that lives
for an hour. Every 2 s a pod is created, updated or deleted. A compaction every 5 minutes keeps the last 5 minutes. One
watcher reads everything, and another one never reads.
"""

import asyncio
import random
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nokv.local.cluster import ProcessRecord
from nokv.pb import etcd_pb2 as pb
from tests.e2e.helpers.etcd_members import clients_of, started
from tests.support.waiting import async_until

HOURS = 10
MIB = 1 << 20
SLACK_MIB = 24
"""A sample may catch one more log segment. Five hours write more than three times as much."""
WATCH = pb.WatchRequest(create_request={"key": b"/registry/", "range_end": b"/registry0", "prev_kv": True})


def operations(second: int, lease: int, rng: random.Random) -> Iterator[dict[str, Any]]:
    def put(key: str, size: int, lease: int = 0) -> dict[str, Any]:
        return {"request_put": {"key": f"/registry/{key}".encode(), "value": rng.randbytes(size), "lease": lease}}

    yield from (put(f"leases/node-{node}", 500) for node in range(second % 10, 20, 10))
    yield from (put(f"leases/controller-{number}", 500) for number in range(second % 2, 3, 2))
    yield put(f"events/{rng.getrandbits(64):x}", 700, lease)
    if second % 10 == 0:
        yield {"request_delete_range": {"key": b"/registry/pods/%d" % (second // 10 - 300)}}
    elif second % 2 == 0:
        yield put(f"pods/{second // 10}", 4000)


def usage(member: ProcessRecord) -> tuple[int, int]:
    """Return the member's disk and memory use in MiB. du still prints a total if a file is removed while it runs."""
    commands = ["du", "-sk", member.workdir], ["ps", "-o", "rss=", "-p", str(member.pid)]
    disk, memory = (int(subprocess.run(one, capture_output=True).stdout.split()[0]) >> 10 for one in commands)
    return disk, memory


async def play(directory: Path, pace: int) -> None:
    rng, loop, seen = random.Random(0), asyncio.get_running_loop(), Counter[str]()
    peaks = [(0, 0)] * HOURS

    async def requests() -> Any:
        yield WATCH

    def take(response: Any) -> None:
        seen.update(event.kv.key.split(b"/")[2].decode() for event in response.events if event.type == event.PUT)
        seen["created"] += response.created

    with started(directory) as cluster:
        async with clients_of(cluster) as clients, clients_of(cluster) as stuck:
            watcher = asyncio.create_task(clients.watch(1, requests(), take))
            never_read = stuck.stubs[2].Watch()
            await never_read.write(WATCH)
            await async_until(lambda: seen["created"])
            began, mark = loop.time(), 1
            for minute in range(HOURS * 60):
                await asyncio.sleep(began + minute * 60 / pace - loop.time())
                node_id = minute % 3 + 1
                lease = await clients.call(node_id, "LeaseGrant", pb.LeaseGrantRequest(TTL=3600 // pace))
                work = [one for second in range(60) for one in operations(minute * 60 + second, lease.ID, rng)]
                await asyncio.gather(*(clients.call(node_id, "Txn", pb.TxnRequest(success=[one])) for one in work))
                if minute % 5 == 4:
                    mark = (await clients.call(node_id, "Compact", pb.CompactionRequest(revision=mark))).header.revision
                if minute % 10 == 9:
                    samples = [peaks[minute // 60], *map(usage, cluster.records)]
                    peaks[minute // 60] = tuple(map(max, zip(*samples, strict=True)))
            await async_until(lambda: seen["events"] == HOURS * 3600)
            watcher.cancel()
            live = (await clients.call(1, "Status", pb.StatusRequest())).dbSizeInUse
    print(f"{mark} revisions in {loop.time() - began:.0f} s, {live / MIB:.1f} MiB in use at the end")
    for name, hourly in zip(("disk", "memory"), zip(*peaks, strict=True), strict=True):
        print(f"{name} of the largest member, MiB in each hour: {hourly}")
    for hourly in zip(*peaks, strict=True):
        assert max(hourly[5:]) < max(hourly[:5]) + SLACK_MIB and max(hourly) < 300
    assert live < 16 * MIB


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(1200)
async def test_ten_hours_at_a_hundred_times_the_pace(tmp_path: Path) -> None:
    await play(tmp_path, 100)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(play(Path(folder), int(sys.argv[1])))
