"""Measure how long many regions take to serve again on slow machines.

    python -m bench.cluster.slow_recovery | python -m bench.harness.manual recovery

The store that leads all regions is killed. The two others get only a share of a core each, because they are stopped
whenever they have used more. The result is the time until every region has answered a get, and the processor time
that the stores used until then and in the ten seconds after.
"""

import argparse
import asyncio
import os
import signal
import tempfile
import threading
import time
from pathlib import Path

from bench.harness.manual import machine, markdown
from nokv.client import AsyncClusterClient
from nokv.errors import NoKVError
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.local.processes import sigterm_is_interrupt
from tests.e2e.checks.idle import make_regions, processor_seconds

SLICE_S = 0.01
BURST_S = 0.02
"""A store can save up this much unused processor time."""
READERS = 8
AFTER_S = 10.0


def throttle(pids: list[int], share: float, over: threading.Event) -> None:
    allowed, last = {pid: processor_seconds(pid) for pid in pids}, time.monotonic()
    try:
        while not over.wait(SLICE_S):
            now = time.monotonic()
            for pid in pids:
                used = processor_seconds(pid)
                allowed[pid] = min(allowed[pid] + share * (now - last), used + BURST_S)
                os.kill(pid, signal.SIGSTOP if used > allowed[pid] else signal.SIGCONT)
            last = now
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


async def read_all(coordinators: list[str], regions: int, limit_s: float) -> int:
    """Read one key of each region until that succeeds, and return the number of regions that never answered."""
    keys, end = [b"%08d" % number for number in range(regions)], time.monotonic() + limit_s

    async def read(db: AsyncClusterClient) -> None:
        while keys and time.monotonic() < end:
            key = keys.pop(0)
            try:
                await db.get(key)
            except NoKVError:
                keys.append(key)

    async with AsyncClusterClient(coordinators) as db:
        await asyncio.gather(*(read(db) for _ in range(READERS)))
    return len(keys)


def measure(cluster: LocalCluster, regions: int, share: float, limit_s: float) -> dict[str, str]:
    """Kill the leading store, and return the figures by their labels."""
    pids, over = [cluster.get(name).pid for name in ("store-2", "store-3")], threading.Event()
    limiter = threading.Thread(target=throttle, args=(pids, share, over))
    limiter.start()
    try:
        used, began = sum(map(processor_seconds, pids)), time.monotonic()
        cluster.kill("store-1")
        left = asyncio.run(read_all(cluster.coordinator_addresses, regions, limit_s))
        seconds, busy = time.monotonic() - began, sum(map(processor_seconds, pids))
        time.sleep(AFTER_S)
        share_after = (sum(map(processor_seconds, pids)) - busy) / len(pids) / AFTER_S
    finally:
        over.set()
        limiter.join()
    return {
        "regions that answered again": f"{regions - left:,}",
        "seconds until then": f"{seconds:.1f}",
        "processor time of both stores until then, s": f"{busy - used:.1f}",
        f"share of a core that each used in the next {AFTER_S:.0f} s": f"{100 * share_after:.0f} %",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--regions", type=int, default=1_000)
    parser.add_argument("--share", type=float, default=0.14, help="The share of a core that each store gets.")
    parser.add_argument("--limit", type=float, default=120.0, help="Give up after this many seconds.")
    options = parser.parse_args()
    sigterm_is_interrupt()
    with tempfile.TemporaryDirectory(prefix="nokv-slow-", ignore_cleanup_errors=True) as directory:
        cluster = LocalCluster.create(
            Path(directory) / "cluster", meta_roots=1, options={"store": ["--auto-merge", "0"]}
        )
        try:
            first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
            make_regions(cluster, options.regions)
            time.sleep(AFTER_S)
            figures = measure(cluster, options.regions, options.share, options.limit)
        finally:
            cluster.stop_all()
    header = [f"{options.regions:,} regions, {100 * options.share:g} % of a core for each store", "measured"]
    print(markdown(header, map(list, figures.items())), machine(), sep="\n\n")


if __name__ == "__main__":
    main()
