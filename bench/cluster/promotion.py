"""Measure the move of a directory to three other stores: python -m bench.cluster.promotion --records 3000000 30000000

For each size, it fills a directory with records of about 250 bytes in three families, one of which expires. It then
runs `nokv migrate run --to COORDINATOR --leave` with its defaults on a terminal, and judges the figures.
"""

import argparse
import json
import os
import pty
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from pathlib import Path

import nokv
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.local.processes import sigterm_is_interrupt

FAMILIES = ("plain", "orders", "sessions")
RUN_KEYS = 1000
"""This many consecutive records go to one family. One run in ten is loaded late, so that several levels overlap."""
TTL = timedelta(days=7)
VALUE_BYTES = 235
DISTINCT_VALUES = 300 * RUN_KEYS
"""Values repeat after this many records, which is too far apart for the compression to notice."""
NOKV = [sys.executable, "-m", "nokv.cli"]


@dataclass(frozen=True, slots=True)
class Promoted:
    cluster: LocalCluster
    address: str
    records: int
    figures: dict[str, float]


def key(number: int) -> bytes:
    return b"key%012d" % number


def value(number: int) -> bytes:
    return _values()[number % DISTINCT_VALUES]


def family(number: int) -> str:
    return FAMILIES[number // RUN_KEYS % len(FAMILIES)]


@cache
def _values() -> list[bytes]:
    rng = random.Random(1)
    return [rng.randbytes(VALUE_BYTES) for _ in range(DISTINCT_VALUES)]


def fill(path: Path, records: int) -> None:
    runs = range(0, records, RUN_KEYS)
    late = random.Random(1).sample(runs, len(runs) // 10)
    endings = [b"%03d" % number for number in range(RUN_KEYS)]
    with nokv.open(path) as db:
        families = {name: db.family(name, create=True) for name in FAMILIES}
        for first in (*sorted(set(runs) - set(late)), *late):
            keys, at = map(key(first)[:-3].__add__, endings[: records - first]), first % DISTINCT_VALUES
            pairs = list(zip(keys, _values()[at : at + RUN_KEYS], strict=False))
            families[family(first)].put_many(pairs, ttl=TTL if family(first) == "sessions" else None)


def count_seconds(path: Path) -> float:
    began = time.monotonic()
    for name in FAMILIES:
        subprocess.run([*NOKV, "count", "--db", path, "--family", name], check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began


def run_on_terminal(words: list[str | Path]) -> dict[str, float]:
    """Run the command, and return its time, its longest silence, its peak memory, and when programs could connect."""
    screen, terminal = pty.openpty()
    figures = dict.fromkeys(("total_s", "downtime_s", "silence_s", "memory_mb"), 0.0)
    began = last = time.monotonic()
    output = b""
    with subprocess.Popen([*NOKV, *words], stdin=subprocess.DEVNULL, stdout=terminal, stderr=terminal) as command:
        os.close(terminal)
        try:
            with suppress(OSError):  # Linux reports the end of a terminal as an error.
                while chunk := os.read(screen, 1 << 16):
                    now, output = time.monotonic(), output + chunk
                    figures["silence_s"], last = max(figures["silence_s"], now - last), now
                    figures["memory_mb"] = max(figures["memory_mb"], peak_megabytes(command.pid))
                    if not figures["downtime_s"] and b"may connect" in output:
                        figures["downtime_s"] = now - began
        except BaseException:
            command.kill()
            raise
        finally:
            os.close(screen)
    if command.returncode:
        sys.exit(output[-4000:].decode(errors="replace"))
    return figures | {"total_s": time.monotonic() - began}


def peak_megabytes(pid: int) -> float:
    """Return the largest resident size of a process so far, with its mapped files and without its children."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return max((int(line.split()[1]) * 1024 / 1e6 for line in lines if line.startswith("VmHWM")), default=0.0)


@contextmanager
def promoted(records: int, folder: Path) -> Iterator[Promoted]:
    """Fill a directory in `folder`, move it, and print the figures. Its three stores run until the block ends."""
    path = folder / "data"
    fill(path, records)
    os.sync()
    figures = {"data_mb": sum(file.stat().st_size for file in path.glob("*.sst")) / 1e6, "count_s": count_seconds(path)}
    cluster = LocalCluster.create(folder / "cluster", options={"coordinator": ["--replicas", "3"]})
    try:
        first_start(cluster, [])
        (address,) = cluster.coordinator_addresses
        figures |= run_on_terminal(["migrate", "run", "--db", path, "--to", address, "--leave", "--artifacts", folder])
        stages = {stage["name"]: stage for stage in json.loads((folder / "summary.json").read_text())["stages"]}
        verified = stages["verify"]["details"]
        assert (verified["keys"], verified["regions_without_original"]) == (records, 0), verified
        figures |= {f"{name}_s": stage["duration_s"] for name, stage in stages.items()}
        report(records, figures | {"regions": verified["regions"]})
        yield Promoted(cluster, address, records, figures)
    finally:
        with suppress(nokv.NotFound):
            LocalCluster.load(folder / "data.cluster").stop_all()
        LocalCluster.load(cluster.directory).stop_all()


def report(records: int, figures: dict[str, float]) -> None:
    print(f"promotion of {records:,} records: " + ", ".join(f"{name} {one:,.1f}" for name, one in figures.items()))
    judge("whole run / copy", figures["total_s"] / figures["expand_s"], 5)
    judge("downtime, s", figures["downtime_s"], 2 * figures["count_s"] + 10)
    judge("memory of the command, MB", figures["memory_mb"], 300)
    judge("longest silence, s", figures["silence_s"], 5)


def judge(name: str, found: float, limit: float) -> None:
    print(f"  {name:<28}{found:8.1f}  at most {limit:.1f}: {'met' if found <= limit else 'MISSED'}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, nargs="+", default=[3_000_000, 30_000_000], help="The sizes to run.")
    sizes = sorted(parser.parse_args().records)
    sigterm_is_interrupt()
    times = []
    for records in sizes:
        with tempfile.TemporaryDirectory(prefix="nokv-promotion-") as folder, promoted(records, Path(folder)) as done:
            times.append(done.figures["total_s"])
    if len(sizes) > 1:
        judge("largest / smallest run", times[-1] / times[0], 1.2 * sizes[-1] / sizes[0])


if __name__ == "__main__":
    main()
