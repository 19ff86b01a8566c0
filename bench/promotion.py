"""Measure the promotion of a large directory to three replicas: python -m bench.promotion --megabytes 10000

The directory is filled with random keys and values. While `expand` runs, a client overwrites and deletes promoted keys,
and halfway the leader is killed. The stages and figures go to summary.json, with the time of `cp -r` and `sync`.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

import nokv
from nokv.admin.blocking import AdminClient
from nokv.cli.summary import write_summary
from nokv.local.migration import MigrationRun
from nokv.local.processes import sigterm_is_interrupt
from nokv.local.summary import Summary
from nokv.operator.leader import Waiter

VALUE_BYTES = 1000
RUN_KEYS = 1000
"""Keys are loaded in runs of this length. One run in ten is out of order, so the tables of several levels overlap."""


def key(number: int) -> bytes:
    return b"key%012d" % number


def fill(path: Path, keys: int) -> None:
    rng = random.Random(1)
    runs = range(0, keys, RUN_KEYS)
    late = rng.sample(runs, len(runs) // 10)
    noise = rng.randbytes(64 << 20)
    with nokv.open(path) as db:
        for first in (*sorted(set(runs) - set(late)), *late):
            at = rng.randrange(len(noise) - RUN_KEYS * VALUE_BYTES)
            starts = range(at, at + RUN_KEYS * VALUE_BYTES, VALUE_BYTES)
            db.put_many([(key(first + n), noise[start : start + VALUE_BYTES]) for n, start in enumerate(starts)])


def disk_bytes(path: Path) -> int:
    """Return the space that a directory takes. A file with several links counts once."""
    blocks = {}
    for folder, _, names in os.walk(path):
        for name in names:
            with suppress(FileNotFoundError):
                found = os.stat(f"{folder}/{name}")
                blocks[found.st_ino] = found.st_blocks
    return 512 * sum(blocks.values())


def copy_seconds(path: Path) -> dict[str, float]:
    copy, began = path.with_name("copy"), time.monotonic()
    subprocess.run(["cp", "-r", "--reflink=never", path, copy], check=True)
    copied = time.monotonic()
    subprocess.run(["sync", *(file for file in copy.rglob("*") if file.is_file())], check=True)
    found = {"cp_s": round(copied - began, 1), "cp_and_sync_s": round(time.monotonic() - began, 1)}
    shutil.rmtree(copy)
    return found


@contextmanager
def repeating(step: Callable[[], None], pause_s: float) -> Iterator[None]:
    over = threading.Event()

    def work() -> None:
        while not over.wait(pause_s):
            step()

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def expand_beside_writes(job: MigrationRun, keys: int, data_bytes: int, *, kill: bool) -> dict[str, object]:
    stores, rng = job.running.role("store"), random.Random(2)
    peaks = {store.name: 0 for store in stores}
    written: dict[bytes, bytes | None] = {}
    answered = [time.monotonic()]
    victims = [stores[0].pid] if kill else []

    def write() -> None:
        one, value = key(rng.randrange(keys)), rng.choice([rng.randbytes(VALUE_BYTES), None])
        written.pop(one, None)
        with suppress(nokv.Unavailable):
            db.delete(one) if value is None else db.put(one, value)
            written[one] = value
            answered.append(time.monotonic())

    def watch() -> None:
        for store in stores:
            peaks[store.name] = max(peaks[store.name], disk_bytes(Path(store.workdir)))
        if victims and peaks[stores[-1].name] > data_bytes / 2:
            os.kill(victims.pop(), signal.SIGKILL)

    with nokv.connect(",".join(job.running.coordinator_addresses)) as db:
        with repeating(write, 0.005), repeating(watch, 0.2):
            job.expand()
        lost = [one for one, value in written.items() if db.get(one) != value]
    with AdminClient(stores[0].address) as store:
        regions = store.hosted_regions()
    assert not lost, lost
    assert all(len(region.peers) == len(stores) for region in regions), regions
    return {
        "regions": len(regions),
        "writes": len(answered) - 1,
        "longest_write_pause_s": round(max(b - a for a, b in pairwise(answered)), 2),
        "peak_disk_by_data": {name: round(peak / data_bytes, 3) for name, peak in peaks.items()},
        "written_by_data": {store.name: round(written_bytes(store.pid) / data_bytes, 3) for store in stores[1:]},
    }


def written_bytes(pid: int) -> int:
    """Return the bytes that a process has sent to the disk."""
    return int(dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())["write_bytes"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="The size of the directory.")
    parser.add_argument("--part-size", type=int, default=256, help="The size of a part, in MiB.")
    parser.add_argument("--no-kill", action="store_true", help="Leave the leader running.")
    parser.add_argument("--artifacts", type=Path, default=Path("artifacts/promotion"))
    options = parser.parse_args()
    sigterm_is_interrupt()
    keys = options.megabytes * 1_000_000 // VALUE_BYTES
    summary = Summary("python -m bench.promotion", lambda line: print(line, flush=True))
    with tempfile.TemporaryDirectory(prefix="nokv-promotion-") as folder:
        path = Path(folder) / "data"
        with summary.stage("fill", f"{keys:,} keys"):
            fill(path, keys)
        data_bytes = disk_bytes(path)
        summary.facts.update(data_bytes=data_bytes, **copy_seconds(path))
        job = MigrationRun(path, Path(folder) / "cluster", summary, waiter=Waiter(120.0, 0.02))
        job.part_bytes = options.part_size << 20
        try:
            job.init()
            job.control(3)
            job.serve()
            job.stores(2)
            with job.supervised():
                summary.facts.update(expand_beside_writes(job, keys, data_bytes, kill=not options.no_kill))
                with summary.stage("verify", "the digests of all replicas"):
                    job.replica_digests()
        finally:
            job.stop()
            write_summary(summary, options.artifacts)
    print(json.dumps(summary.facts, indent=1))


if __name__ == "__main__":
    main()
