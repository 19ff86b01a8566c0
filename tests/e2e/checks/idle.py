"""Measures the CPU cost of an idle cluster with many regions.

    python -m tests.e2e.checks.idle [--regions 2000] [--seconds 30] [--dir DIR]

It creates a cluster of three stores with that many empty regions, waits until it has settled, and prints the CPU use of
each process as a percentage of one core.
"""

import argparse
import os
import queue
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.leader import with_leader
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.errors import NoKVError
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.local.processes import sigterm_is_interrupt
from nokv.rpc.region import Region
from tests.support.admin import CoordinatorAdmin

SPLITTERS = 12
CALM_S = 35.0


def make_regions(cluster: LocalCluster, count: int) -> int:
    """Split region 1 into `count` regions by halving them in parallel, and return their number."""
    waiting: queue.Queue[tuple[str, int, int, int] | None] = queue.Queue()
    """Each job has the address of a store that hosts the region, the region's id, and its half-open range of numbers.
    """
    left = threading.Semaphore(0)

    def halve(address: str, region_id: int, middle: int) -> tuple[str, int]:
        """Split the region at `middle`, and return the address of its leader and the id of the new region."""
        made: list[tuple[str, Region]] = []

        async def split(leader: StoreCalls, _status: RegionStatus) -> None:
            _, child = await leader.split_region(region_id, b"%08d" % middle, 30.0)
            made.append((leader.address, child))

        connect_admin(wait_s=60.0, poll_s=0.05).run(with_leader, address, region_id, split)
        return made[-1][0], made[-1][1].region_id

    def work() -> None:
        while (job := waiting.get()) is not None:
            address, region_id, low, high = job
            middle = (low + high) // 2
            address, child = halve(address, region_id, middle)
            left.release()
            for half, first, end in ((region_id, low, middle), (child, middle, high)):
                if end - first > 1:
                    waiting.put((address, half, first, end))

    with ThreadPoolExecutor(SPLITTERS) as pool:
        workers = [pool.submit(work) for _ in range(SPLITTERS)]
        waiting.put((cluster.get("store-1").address, 1, 0, count))
        try:
            for _ in range(count - 1):
                while not left.acquire(timeout=1.0):
                    for worker in workers:
                        if worker.done():
                            worker.result()
        finally:
            for _ in workers:
                waiting.put(None)
    return count


def wait_for_calm(cluster: LocalCluster, count: int, limit_s: float) -> None:
    """Wait until the coordinator knows all regions and has issued no operation for CALM_S seconds."""
    deadline, calm_since, issued = time.monotonic() + limit_s, time.monotonic(), -1
    while time.monotonic() - calm_since < CALM_S:
        assert time.monotonic() < deadline, "the cluster does not come to rest"
        try:
            with CoordinatorAdmin(cluster.coordinator_addresses[0]) as coordinator:
                status = coordinator.status()
            if status.operations_issued != issued or status.region_count < count:
                issued, calm_since = status.operations_issued, time.monotonic()
        except NoKVError:
            calm_since = time.monotonic()
        time.sleep(1.0)


def processor_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(cluster: LocalCluster, seconds: float) -> dict[str, float]:
    """Return the CPU use of each process by name, as a percentage of one core."""
    before = {record.name: processor_seconds(record.pid) for record in cluster.records}
    began = time.monotonic()
    time.sleep(seconds)
    passed = time.monotonic() - began
    return {r.name: 100 * (processor_seconds(r.pid) - before[r.name]) / passed for r in cluster.records}


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure an idle cluster with many regions.")
    parser.add_argument("--regions", type=int, default=2_000)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--dir", help="Keep the cluster's directory here; a cluster that is there is started again.")
    options = parser.parse_args()
    sigterm_is_interrupt()
    with tempfile.TemporaryDirectory(prefix="nokv-idle-", ignore_cleanup_errors=True) as directory:
        place = Path(options.dir or directory) / "cluster"
        began = time.monotonic()
        if place.exists():
            cluster = LocalCluster.load(place)
        else:
            balance = {"coordinator": ["--replicas", "3", "--spread-leaders"]}
            cluster = LocalCluster.create(place, meta_roots=3, coordinators=1, stores=3, options=balance)
        try:
            if cluster.get("store-1").pid or any(Path(cluster.get("store-1").workdir).glob("*")):
                cluster.start_all()
            else:
                first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
                made = make_regions(cluster, options.regions)
                print(f"{made:,} regions after {time.monotonic() - began:.1f} s", flush=True)
            wait_for_calm(cluster, options.regions, 300.0)
            print(f"calm after {time.monotonic() - began:.1f} s", flush=True)
            found = measure(cluster, options.seconds)
        finally:
            cluster.stop_all()
    for name, percent in found.items():
        print(f"  {name:15} {percent:5.1f} %")
    print(f"  {'together':15} {sum(found.values()):5.1f} % of one core")


if __name__ == "__main__":
    main()
