"""Switch each fast path of a cluster off in turn, and measure what it buys: `python -m bench.cluster.fast_paths`.

Each path runs the work that it exists for, with one blocking caller, on three stores and two regions. A cell is the
median time of a call without the path, divided by that with it, in rounds that alternate. The second column has the
relays of `bench.cluster.delay`.
"""

import statistics
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import nokv
from bench.cluster.delay import KEYS, increment, median_s, two_regions
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.loop_thread import LoopThread
from nokv.client.routing.batches import NOT_SENT
from nokv.client.routing.coordinators import FOR_WATCH
from nokv.client.txn.commit import Committer

SUSPENDED_MS = 60_000

Row = tuple[Callable[[], object], Callable[[], AbstractContextManager[Any]]]
"""The work, and a block in which its fast path is off."""


def rows_on(db: Any) -> dict[str, Row]:
    backend: ClusterBackend = db._inner.backend
    both = partial(increment, keys=(b"counter", b"z counter"))

    async def in_two_phases(committer: Committer, _parts: object, _deadline: float) -> None:
        await backend.deadlines.on_loop()
        await committer._two_phases()

    return {
        "[parallel commit](#parallel-commit) | `run` over two regions": (
            lambda: db.run(both),
            lambda: patch.object(Committer, "_with_locks", in_two_phases),
        ),
        "[clean-up by the store](#clean-up-by-the-store) | the same": (
            lambda: db.run(both),
            lambda: patch.object(backend.steps, "on_one_store", lambda _parts: False),
        ),
        "[commit by value](#commits-by-value) | `run` on one key": (
            lambda: db.run(increment),
            lambda: patch.object(backend, "commits_by_value", False),
        ),
        "[spanning read](#reads) | `get_many` over two regions": (
            lambda: db.get_many(KEYS),
            # The cluster is real. Without a spanning call, the client reads each region in the ordinary way.
            lambda: patch("nokv.client.cluster_backend.read_call", lambda *_: None),
        ),
        "`nokv/client/direct.py` | get": (
            lambda: db.get(KEYS[0]),
            lambda: patch.object(backend.batcher, "direct", lambda _call: NOT_SENT),
        ),
    }


def gains(address: str, rounds: int, calls: int) -> dict[str, float]:
    found = {}
    with nokv.connect(address, timeout_s=30) as db:
        db.put_many(dict.fromkeys(KEYS, b"value"))
        for name, (work, switched_off) in rows_on(db).items():
            ratios = []
            for _ in range(rounds):
                with switched_off():
                    slow_s = median_s(work, calls)
                ratios.append(slow_s / median_s(work, calls))
            found[name] = statistics.median(ratios)
        # The coordinator grants no lease for a while after a watcher's request, so this cannot alternate.
        put = partial(db.put, KEYS[0], b"value")
        fast_s = median_s(put, rounds * calls)
        control = db._inner.backend.sender.control  # type: ignore[attr-defined]
        LoopThread.shared().run(control.timestamps(1, 30, SUSPENDED_MS, FOR_WATCH))
        return {"[write lease](#writes) | put": median_s(put, rounds * calls) / fast_s, **found}


def main() -> None:
    columns = []
    for delayed, rounds, calls in ((False, 5, 150), (True, 1, 11)):
        with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
            with two_regions(Path(directory) / "nokv", delayed=delayed) as address:
                columns.append(gains(address, rounds, calls))
    print("| fast path | work | loopback | 30 ms each way |\n|---|---|--:|--:|")
    for name in columns[0]:
        print(f"| {name} |", *(f"{column[name]:.2f} |" for column in columns))


if __name__ == "__main__":
    main()
