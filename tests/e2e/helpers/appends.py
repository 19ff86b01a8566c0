"""A client of a real cluster that appends to lists in transactions, and records its requests and their results."""

import json
import random
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import nokv
from nokv.errors import Conflict, Indeterminate, KeyLocked, Unavailable
from nokv.testing.histories import Finding, check

LISTS = 4
LIFE_S = 10
"""Clients switch to new lists after this many seconds, so that no list grows long."""


def append(address: str, seed: int, path: str) -> None:
    """Run a client until it is killed. It appends a line to `path` before each transaction and another after it."""
    rng, number = random.Random(seed), seed * 1_000_000
    with nokv.connect(address, timeout_s=10.0) as db, open(path, "a", buffering=1, encoding="ascii") as out:
        while True:
            number += 1
            age = int(time.time()) // LIFE_S
            looked_at, changed = (f"list-{age}-{at}" for at in rng.sample(range(LISTS), 2))
            record: dict[str, Any] = {"call": time.monotonic_ns(), "return": None, "process": seed}
            record["txn"] = [["append", changed, number]]
            out.write(json.dumps(record) + "\n")
            try:
                record["txn"] = _transaction(db, looked_at, changed, number)
                record["return"] = time.monotonic_ns()
            except Indeterminate:
                pass
            except Unavailable, Conflict, KeyLocked:
                record["failed"] = True
            out.write(json.dumps(record) + "\n")


def _transaction(db: nokv.client.ClusterClient, looked_at: str, changed: str, number: int) -> list[list[Any]]:
    with db.transaction() as txn:
        seen, before = txn.get_many([looked_at.encode(), changed.encode()])
        txn.put(changed.encode(), (before or b"") + b" %d" % number)
    lists = [[int(each) for each in (value or b"").split()] for value in (seen, before)]
    return [["r", looked_at, lists[0]], ["r", changed, lists[1]], ["append", changed, number]]


def judged(paths: Iterable[Path]) -> tuple[int, Finding | None]:
    """Check the combined history of all clients. A client may have died in the middle of a line or a transaction."""
    transactions: dict[int, str] = {}
    for path in paths:
        for line in path.read_text(encoding="ascii").splitlines():
            if line.endswith("}"):
                number = json.loads(line)["txn"][-1][2]
                transactions[number] = line  # The later line has the outcome.
    return check(transactions.values(), "list-append")
