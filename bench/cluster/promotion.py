"""Measure the move of a directory to three other stores: python -m bench.cluster.promotion --records 3000000 30000000

For each size, it fills a directory with records of about 250 bytes in three families, one of which expires. It then
runs `nokv migrate run --to COORDINATOR --leave` with its defaults on a terminal, and judges the figures.

With --tls, it moves a directory of each size several times, without and with TLS, and prints a table of the copy.
"""

import argparse
import json
import os
import pty
import random
import statistics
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
from bench.harness.manual import machine, markdown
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
TLS_ROUNDS = 3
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
def promoted(records: int, folder: Path, *, tls: bool = False, reports: bool = True) -> Iterator[Promoted]:
    """Fill a directory in `folder`, move it, and print the figures. Its three stores run until the block ends."""
    path = folder / "data"
    fill(path, records)
    os.sync()
    figures = {"data_mb": sum(file.stat().st_size for file in path.glob("*.sst")) / 1e6, "count_s": count_seconds(path)}
    authority = folder / "authority" if tls else None
    cluster = LocalCluster.create(folder / "cluster", tls_dir=authority, options={"coordinator": ["--replicas", "3"]})
    try:
        first_start(cluster, [])
        (address,) = cluster.coordinator_addresses
        words: list[str | Path] = ["migrate", "run", "--db", path, "--to", address, "--leave", "--artifacts", folder]
        figures |= run_on_terminal(words if authority is None else [*words, "--tls-dir", authority / "store-1"])
        stages = {stage["name"]: stage for stage in json.loads((folder / "summary.json").read_text())["stages"]}
        verified = stages["verify"]["details"]
        assert (verified["keys"], verified["regions_without_original"]) == (records, 0), verified
        figures |= {f"{name}_s": stage["duration_s"] for name, stage in stages.items()}
        figures["regions"] = verified["regions"]
        if reports:
            report(records, figures)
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


def compare_tls(sizes: list[int]) -> None:
    """Print the median time of the stage `expand`, which copies the data to the three stores."""

    def copy_s(records: int, *, tls: bool) -> float:
        with (
            tempfile.TemporaryDirectory(prefix="nokv-promotion-") as folder,
            promoted(records, Path(folder), tls=tls, reports=False) as done,
        ):
            return done.figures["expand_s"]

    rows = []
    for records in sizes:
        runs = [(copy_s(records, tls=False), copy_s(records, tls=True)) for _ in range(TLS_ROUNDS)]
        plain_s, tls_s = map(statistics.median, zip(*runs, strict=True))
        rows.append([f"{records:,}", f"{plain_s:.1f}", f"{tls_s:.1f}", f"{plain_s / tls_s:.2f}"])
    print(markdown(["records", "the copy without TLS, s", "with TLS, s", "rate with TLS, over without"], rows))
    print(f"\n{machine()} Each time is the median of {TLS_ROUNDS} runs.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, nargs="+", default=[3_000_000, 30_000_000], help="The sizes to run.")
    parser.add_argument("--tls", action="store_true", help="Compare the copy with and without TLS.")
    options = parser.parse_args()
    sizes = sorted(options.records)
    sigterm_is_interrupt()
    if options.tls:
        compare_tls(sizes)
        return
    times = []
    for records in sizes:
        with tempfile.TemporaryDirectory(prefix="nokv-promotion-") as folder, promoted(records, Path(folder)) as done:
            times.append(done.figures["total_s"])
    if len(sizes) > 1:
        judge("largest / smallest run", times[-1] / times[0], 1.2 * sizes[-1] / sizes[0])


if __name__ == "__main__":
    main()
