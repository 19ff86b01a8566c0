"""`nokv bench` on a running cluster: throughput, latency, and the time spent in each stage."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from nokv.cli.commands.data.stages import StageTime, StoreClocks, run_measured
from nokv.cli.output import emit, note, table
from nokv.cli.target import current_tls, current_tls_dir
from nokv.client.aio import AsyncClusterClient
from nokv.client.load import ClientTimer, ClusterLoad
from nokv.errors import NoKVError

if TYPE_CHECKING:
    from nokv.rpc.tls import Tls

__all__ = ["bench_cluster", "stage_table"]

PREFIX = b"nokv-bench/"
OPERATIONS = ("put", "get")
TIMEOUT_S = 30.0
FIRST_ANSWER_S = 5.0


def bench_cluster(
    coordinators: list[str], *, keys: int, value_bytes: int, callers: Sequence[int], seconds: float, output: str
) -> None:
    """Measure puts and gets for each number of callers, and print the result.

    The keys start with `PREFIX` and a random number. They are deleted at the end, even after an interrupt.
    """
    rng = random.Random()
    prefix = PREFIX + rng.randbytes(8).hex().encode() + b"/"
    names, value = [prefix + b"%08d" % n for n in range(keys)], rng.randbytes(value_bytes)
    tls, tls_dir = current_tls(), current_tls_dir()

    async def work() -> dict[str, Any]:
        async with (
            AsyncClusterClient(coordinators, timeout_s=TIMEOUT_S, tls_dir=tls_dir) as plain,
            AsyncClusterClient(coordinators, timeout_s=TIMEOUT_S, tls_dir=tls_dir) as timed,
        ):
            load = ClusterLoad(plain, names, value)
            await plain.get(names[0], timeout_s=FIRST_ANSWER_S)  # fail early if the cluster is down
            try:
                await load.fill()
                return await _measure(load, ClusterLoad(timed, names, value), ClientTimer(timed), coordinators, tls)
            finally:
                note("deleting the keys")
                try:
                    await load.clear()
                except NoKVError as error:
                    error.add_note(f"keys that begin with {prefix.decode()} may be left")
                    raise

    async def _measure(
        load: ClusterLoad, timed: ClusterLoad, timer: ClientTimer, coordinators: list[str], tls: Tls | None
    ) -> dict[str, Any]:
        clocks = await asyncio.to_thread(StoreClocks, coordinators, tls)
        rows: list[dict[str, Any]] = []
        for operation in OPERATIONS:
            for count in callers:
                note(f"{operation}, {count} at a time")
                took = sorted(await load.run(operation, count, seconds))
                stages = await run_measured(timed, timer, clocks, operation, count, seconds / 2)
                rows.append(_row(operation, count, seconds, took, stages))
        return {"keys": keys, "value_bytes": value_bytes, "rows": rows, "stores_without_clocks": clocks.older}

    emit("bench-cluster", asyncio.run(work()), output, lambda found: "\n".join(_text(found)))


def _row(operation: str, callers: int, seconds: float, took: list[float], stages: list[StageTime]) -> dict[str, Any]:
    return {
        "verb": operation,
        "callers": callers,
        "operations": len(took),
        "per_second": round(len(took) / seconds),
        "p50_ms": round(took[len(took) // 2] * 1e3, 3),
        "p99_ms": round(took[len(took) * 99 // 100] * 1e3, 3),
        "stages": [asdict(stage) for stage in stages],
    }


def _text(found: dict[str, Any]) -> Iterator[str]:
    columns = ["verb", "callers", "per_second", "p50_ms", "p99_ms"]
    yield table(columns, ([row[column] for column in columns] for row in found["rows"]))
    for row in found["rows"]:
        yield ""
        yield stage_table(f"{row['verb']}, {row['callers']} at a time", [StageTime(**stage) for stage in row["stages"]])
    if found["stores_without_clocks"]:
        yield ""
        yield f"stores of an earlier release do not report their stages: {', '.join(found['stores_without_clocks'])}"


def stage_table(title: str, stages: Sequence[StageTime]) -> str:
    """Format the mean time per operation in each stage, in microseconds."""
    together = StageTime("together", sum(s.computing_us for s in stages), sum(s.waiting_us for s in stages))
    rows = ((s.stage, f"{s.computing_us:,.0f}", f"{s.waiting_us:,.0f}") for s in (*stages, together))
    return table([title, "computing us", "waiting us"], rows)
