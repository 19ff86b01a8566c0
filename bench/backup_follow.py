"""What `nokv backup follow` costs the writers, and how long a restore takes to replay its changes.

    python -m bench.backup_follow [directory] [cluster] [replay]

A writer puts random values of 100 bytes as fast as it can, in alternating rounds without and with a follower. The
processor times show the cost even on a machine that has no core to spare for the follower.
"""

import argparse
import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from statistics import median

import nokv
from bench.harness.nokv_cluster import local_cluster
from bench.harness.processor import process_seconds
from nokv.backup.catalog import FOLLOWED
from nokv.backup.chain import Entry
from nokv.backup.recording import ChainWriter
from nokv.backup.restore import restore
from nokv.backup.storage import FolderStorage
from nokv.backup.tail import DirectoryTail, Reading
from nokv.backup.upload import Upload
from nokv.cluster.timestamps import compose
from nokv.env.clock import SystemClock

KEYS = [b"key %08d" % number for number in random.Random(1).sample(range(10**8), 100_000)]
VALUES = [random.Random(number).randbytes(100) for number in range(100_003)]
TASKS = 64
LEASE_S = 7.0  # a cluster grants write leases again this long after a watcher has gone


@contextmanager
def follower(place: Path, target: str) -> Iterator[int]:
    """Yield the process id of a follower that has made its base."""
    words = [sys.executable, "-m", "nokv.cli", "backup", "follow", str(place), "--db", target]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            if not any("following" in line for line in process.stderr):
                raise SystemExit("the follower has failed")
            yield process.pid
        finally:
            process.terminate()
            print(process.stderr.read(), end="", file=sys.stderr)


def write_directory(db: nokv.DB, seconds: float) -> int:
    count, ends_s = 0, time.monotonic() + seconds
    while time.monotonic() < ends_s:
        for number in range(count, count + 1000):
            db.put(KEYS[number % len(KEYS)], VALUES[number % len(VALUES)])
        count += 1000
    return count


def write_records(db: nokv.DB, seconds: float) -> int:
    """Like `write_directory`, but encode a small record for each put, as the leanest application would."""
    count, ends_s = 0, time.monotonic() + seconds
    while time.monotonic() < ends_s:
        for number in range(count, count + 1000):
            record = {"id": number, "token": VALUES[number % len(VALUES)][:30].hex(), "paid": True}
            db.put(KEYS[number % len(KEYS)], json.dumps(record).encode())
        count += 1000
    return count


def write_cluster(target: str, tasks: int, seconds: float) -> int:
    async def run() -> int:
        count, ends_s = 0, time.monotonic() + seconds

        async def write() -> None:
            nonlocal count
            while time.monotonic() < ends_s:
                count += 1
                await db.put(KEYS[count % len(KEYS)], VALUES[count % len(VALUES)])

        async with nokv.connect_async(target, timeout_s=60) as db:
            await asyncio.gather(*(write() for _ in range(tasks)))
        return count

    return asyncio.run(run())


def compare(
    name: str, write: Callable[[], int], target: str, place: Path, rounds: int, servers: Sequence[int] = ()
) -> None:
    rates: dict[bool, list[float]] = {False: [], True: []}
    costs_us: dict[bool, list[float]] = {False: [], True: []}
    own_us = []
    for is_followed in [False, True] * rounds:
        time.sleep(LEASE_S if servers and not is_followed else 0)
        with follower(place, target) if is_followed else nullcontext(0) as pid:
            own = [pid] if is_followed else []
            began_s, used_s = time.monotonic(), time.process_time() + process_seconds(servers)
            own_s = process_seconds(own)
            count = write()
            rates[is_followed].append(count / (time.monotonic() - began_s))
            costs_us[is_followed].append((time.process_time() + process_seconds(servers) - used_s) / count * 1e6)
            own_us += [(process_seconds(own) - own_s) / count * 1e6] if is_followed else []
    alone, followed = median(rates[False]), median(rates[True])
    print(f"{name}: {alone:,.0f} puts/s alone, {followed:,.0f} with a follower, ratio {followed / alone:.2f}")
    print(
        f"  processor time for each put: {median(costs_us[False]):.2f} us alone, {median(costs_us[True]):.2f} us with "
        f"a follower, and {median(own_us):.2f} us in the follower"
    )


def measure_replay(folder: Path, seconds: int) -> None:
    """Restore a chain of 1,000 puts a second. Each has a time of its own, as in a cluster, which is the worst case."""
    nokv.open(folder / "empty").close()
    storage, tail = FolderStorage(str(folder / "hour")), DirectoryTail(str(folder / "empty"), SystemClock())
    with Upload(storage, "hour", private=False, full=False, say=lambda _line: None, progress=None) as upload:
        upload.mark(f"{FOLLOWED}0")
        chain = ChainWriter(upload.id, start := tail.begin())
        tail.store_base(upload)
    tail.close()
    for second in range(seconds):
        entries = []
        for number in range(second * 1000, second * 1000 + 1000):
            batch = nokv.WriteBatch()
            batch.put(b"%s %d" % (KEYS[number % len(KEYS)], number // len(KEYS)), VALUES[number % len(VALUES)])
            entries.append(Entry(start.timestamp + compose(number + 1), batch.payload(number + 1)))
        chain.add(Reading(entries, second * 1000 + 1000, entries[-1].timestamp, is_current=True))
        storage.write(*chain.cut(), private=False)
    began_s, used_s = time.monotonic(), time.process_time()
    restore(storage, folder / "again")
    took_s, used_s = time.monotonic() - began_s, time.process_time() - used_s
    with nokv.open(folder / "again", read_only=True) as db:
        assert sum(1 for _ in db.scan(values=False)) == seconds * 1000
    print(f"replay of {seconds:,} s of 1,000 puts a second: {took_s:.1f} s, and {used_s:.1f} s of processor time")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=["directory", "cluster", "replay"])
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--replay-seconds", type=int, default=3600)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as name:
        folder = Path(name)
        if "directory" in options.parts:
            with nokv.open(folder / "data") as db:
                write = partial(write_directory, db, options.seconds)
                compare("directory", write, db.path, folder / "from-directory", options.rounds)
                write = partial(write_records, db, options.seconds)
                compare("directory, JSON records", write, db.path, folder / "from-records", options.rounds)
                with follower(folder / "idle", db.path) as pid:
                    used_s = process_seconds([pid])
                    time.sleep(options.seconds)
                    print(f"  idle follower: {(process_seconds([pid]) - used_s) / options.seconds:.1%} of a core")
        if "cluster" in options.parts:
            with local_cluster(folder / "cluster") as cluster:
                target, pids = cluster.coordinator_addresses[0], [one.pid for one in cluster.records if one.pid]
                for tasks in (1, TASKS):
                    write = partial(write_cluster, target, tasks, options.seconds)
                    compare(f"cluster, {tasks} at once", write, target, folder / "from-cluster", options.rounds, pids)
        if "replay" in options.parts:
            measure_replay(folder, options.replay_seconds)


if __name__ == "__main__":
    main()
