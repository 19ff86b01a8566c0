"""Measure declared families on a cluster: `python -m bench.cluster.summaries [--records 200000] [--rounds 5]`.

The first table compares the summaries and counts that the stores compute with a scan that gives the same answer. The
second gives what one blocking call costs the client, beside the same call in a directory. All figures are medians of
rounds that alternate. Processor time does not depend on what else the machine runs. It needs Linux.
"""

import argparse
import enum
import os
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

import nokv
from bench.harness.manual import machine
from bench.harness.nokv_cluster import local_cluster
from bench.harness.processor import process_seconds

START = datetime(2026, 1, 1, tzinfo=UTC)
INDEXES = {"board": ("project", "updated"), "title": nokv.Index("project", "title", unique=True)}

type Work = Callable[[], object]


class Status(enum.Enum):
    OPEN = "open"
    CLOSED = "closed"


@dataclass
class Issue:
    """The record of docs/guide/records.md."""

    id: int
    project: str
    title: str
    updated: datetime
    status: Status = Status.OPEN
    points: int = 1
    labels: list[str] = field(default_factory=list)


def issue(number: int) -> Issue:
    updated = START + timedelta(minutes=number)
    return Issue(
        number, f"project {number % 20}", f"Issue {number}", updated, points=number % 13, labels=["bug", "web"]
    )


def cost(work: Work, pids: list[int]) -> tuple[float, float]:
    """Return the processor time of these processes and the elapsed time, in seconds."""
    processor_s, began_s = process_seconds(pids), time.perf_counter()
    work()
    return process_seconds(pids) - processor_s, time.perf_counter() - began_s


def medians(works: tuple[Work, Work], pids: list[int], rounds: int) -> list[list[float]]:
    """Return the median `cost` of each work."""
    runs = [[cost(work, pids) for work in works] for _ in range(rounds)]
    return [[statistics.median(run[side][kind] for run in runs) for kind in (0, 1)] for side in (0, 1)]


def questions(issues: Any) -> dict[str, tuple[Work, Work]]:
    """Return each question as the stores answer it, and as a scan does."""
    board = issues.index("board")

    def points_by_project() -> dict[str, int]:
        points: Counter[str] = Counter()
        for record in issues.scan(keys=False):
            points[record.project] += record.points
        return points

    return {
        '`summary("points")`': (
            lambda: issues.summary("points").sum,
            lambda: sum(record.points for record in issues.scan(keys=False)),
        ),
        '`summary("points", by="project")`': (
            lambda: {name: each.sum for name, each in issues.summary("points", by="project").items()},
            points_by_project,
        ),
        "`count()`, beside a scan of the keys": (issues.count, lambda: sum(1 for _ in issues.scan(values=False))),
        "`count()` of an index, the same": (board.count, lambda: sum(1 for _ in board.scan(values=False))),
    }


def print_questions(db: Any, pids: list[int], records: int, rounds: int) -> None:
    issues = db.declare("issues", key="id", value=Issue)
    issues.put_many(((number, issue(number)) for number in range(1, records + 1)), atomic=False)
    issues = db.declare("issues", key="id", value=Issue, indexes={"board": INDEXES["board"]})
    db.compact()
    print(f"| {records:,} records | processor time of all processes, ms | of a scan | ratio | ratio of elapsed times |")
    print("|---|--:|--:|--:|--:|")
    for name, works in questions(issues).items():
        asked, scanned = works
        if asked() != scanned():
            raise SystemExit(f"{name} differs from its scan")
        (own_s, own_elapsed_s), (scan_s, scan_elapsed_s) = medians(works, pids, rounds)
        ratios = f"{scan_s / own_s:.1f} | {scan_elapsed_s / own_elapsed_s:.1f}"
        print(f"| {name} | {own_s * 1e3:.0f} | {scan_s * 1e3:.0f} | {ratios} |", flush=True)


def calls(db: Any) -> dict[str, Work]:
    issues, numbers = db.declare("tracker", key="id", value=Issue, indexes=INDEXES), count(1)
    board = issues.index("board")
    return {
        "`add` with two indexes, one of them unique": lambda: issues.add(issue(next(numbers))),
        "`patch` of an indexed field": lambda: issues.patch(1, updated=START + timedelta(seconds=next(numbers))),
        "a page of 20 records": lambda: list(board.scan(prefix="project 1", limit=20)),
    }


def print_calls(client: Any, directory: Any, repetitions: int, rounds: int) -> None:
    def repeated(work: Work) -> Work:
        return lambda: [work() for _ in range(repetitions)]

    print("\n| call | the client's processor time, us | in a directory | ratio |\n|---|--:|--:|--:|")
    for (name, remote), local in zip(calls(client).items(), calls(directory).values(), strict=True):
        (remote_s, _), (local_s, _) = medians((repeated(remote), repeated(local)), [os.getpid()], rounds)
        times = f"{remote_s / repetitions * 1e6:.0f} | {local_s / repetitions * 1e6:.1f}"
        print(f"| {name} | {times} | {remote_s / local_s:.0f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=200_000, help="the number of records to summarize")
    parser.add_argument("--calls", type=int, default=300, help="the number of calls in a round of the second table")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="nokv-bench-") as scratch,
        local_cluster(Path(scratch, "cluster")) as cluster,
        nokv.connect(",".join(cluster.coordinator_addresses), timeout_s=60) as db,
        nokv.open(Path(scratch, "directory")) as directory,
    ):
        print_questions(db, [os.getpid(), *(record.pid for record in cluster.records)], options.records, options.rounds)
        print_calls(db, directory, options.calls, options.rounds)
    print(f"\n{machine()}")


if __name__ == "__main__":
    main()
