"""`nokv bench` on a running cluster: throughput, latency, and the time spent in each stage.

The timers of the client and of the stores are combined into one breakdown of an operation:

    client         before the request is handed to the stream, and after the response has arrived
    wire           the remainder: sockets, HTTP/2, and waiting for the event loops at both ends
    the others     on the leader's store, as defined in nokv/cluster/raftstore/service/stages.py

The stages add up to the latency that the caller saw. In each stage, either a thread is computing or the operation is
waiting for a disk, another process or the event loop.
"""

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.cli.output import emit, note, table
from nokv.cli.target import current_tls, current_tls_dir
from nokv.client.aio import AsyncClusterClient
from nokv.client.load import ClientTimer, ClusterLoad
from nokv.errors import NoKVError, Unavailable

if TYPE_CHECKING:
    from nokv.env.stopwatch import Passed
    from nokv.rpc.tls import Tls

PREFIX = b"nokv-bench/"
OPERATIONS = ("put", "get")
TIMEOUT_S = 30.0
FIRST_ANSWER_S = 5.0
MARGIN_S = 5.0
"""A store stops measuring this many seconds after the load should have ended, even if it is never told to."""
NS_PER_US = 1e3


def bench_cluster(
    coordinators: list[str], *, keys: int, value_bytes: int, callers: Sequence[int], seconds: float, output: str
) -> None:
    """Measure puts and gets for each number of callers, and print the result.

    The keys start with `PREFIX` and a random number. They are deleted at the end, even after an interrupt.
    """
    rng = random.Random()
    prefix = PREFIX + rng.randbytes(8).hex().encode() + b"/"
    names = [prefix + b"%08d" % number for number in range(keys)]
    value = rng.randbytes(value_bytes)
    tls, tls_dir = current_tls(), current_tls_dir()

    async def work() -> dict[str, Any]:
        """Store the keys, measure, and delete the keys. Only one of the two clients carries a timer."""
        async with (
            AsyncClusterClient(coordinators, timeout_s=TIMEOUT_S, tls_dir=tls_dir) as untimed,
            AsyncClusterClient(coordinators, timeout_s=TIMEOUT_S, tls_dir=tls_dir) as timed,
        ):
            load = ClusterLoad(untimed, names, value)
            await untimed.get(names[0], timeout_s=FIRST_ANSWER_S)  # fail early if the cluster is down
            try:
                await load.fill()
                return await measure(load, ClusterLoad(timed, names, value), ClientTimer(timed))
            finally:
                note("deleting the keys")
                try:
                    await load.clear()
                except NoKVError as error:
                    error.add_note(f"keys that begin with {prefix.decode()} may be left")
                    raise

    async def measure(load: ClusterLoad, timed: ClusterLoad, timer: ClientTimer) -> dict[str, Any]:
        """Run each operation with each number of callers, and return the result to print."""
        clocks = await asyncio.to_thread(StoreClocks, coordinators, tls)
        rows: list[dict[str, Any]] = []
        for operation in OPERATIONS:
            for count in callers:
                note(f"{operation}, {count} at a time")
                # The throughput comes from a run without timers, and the stages from a second, shorter run.
                latencies_s = sorted(await load.run(operation, count, seconds))
                stages = await _run_measured(timed, timer, clocks, operation, count, seconds / 2)
                rows.append(_row(operation, count, seconds, latencies_s, stages))
        return {"keys": keys, "value_bytes": value_bytes, "rows": rows}

    emit("bench-cluster", asyncio.run(work()), output, lambda payload: "\n".join(_text(payload)))


def _row(
    operation: str, callers: int, seconds: float, latencies_s: list[float], stages: list[StageTime]
) -> dict[str, Any]:
    """Return the result of one measurement. `latencies_s` must be sorted."""
    return {
        "verb": operation,
        "callers": callers,
        "operations": len(latencies_s),
        "per_second": round(len(latencies_s) / seconds),
        "p50_ms": round(latencies_s[len(latencies_s) // 2] * 1e3, 3),
        "p99_ms": round(latencies_s[len(latencies_s) * 99 // 100] * 1e3, 3),
        "stages": [asdict(stage) for stage in stages],
    }


def _text(payload: dict[str, Any]) -> Iterator[str]:
    columns = ["verb", "callers", "per_second", "p50_ms", "p99_ms"]
    yield table(columns, ([row[column] for column in columns] for row in payload["rows"]))
    for row in payload["rows"]:
        yield ""
        yield _stage_table(
            f"{row['verb']}, {row['callers']} at a time", [StageTime(**stage) for stage in row["stages"]]
        )


def _stage_table(title: str, stages: Sequence[StageTime]) -> str:
    """Format the mean time per operation in each stage, in microseconds."""
    together = StageTime("together", sum(s.computing_us for s in stages), sum(s.waiting_us for s in stages))
    rows = ((s.stage, f"{s.computing_us:,.0f}", f"{s.waiting_us:,.0f}") for s in (*stages, together))
    return table([title, "computing us", "waiting us"], rows)


# -- the time in each stage --------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class StageTime:
    """The mean time that one operation spends in a stage."""

    stage: str
    computing_us: float
    waiting_us: float


class StoreClocks:
    """Starts and reads the stage timers of all stores of a cluster. Its methods block."""

    def __init__(self, coordinators: Sequence[str], tls: Tls | None) -> None:
        self._admin = connect_admin(coordinators, tls)
        stores = self._admin.run(Admin.ask_coordinators, lambda coordinator: coordinator.stores_message()).stores
        self._addresses = [view.store.address for view in stores if view.store.address]
        self._begun: list[str] = []

    def begin(self, for_s: float) -> None:
        """Make the stores time their requests for at most `for_s` seconds."""
        self._begun = []
        for address in self._addresses:
            try:
                self._admin.run(lambda admin, at: admin.store(at).measure(for_s), address)
                self._begun.append(address)
            except Unavailable:
                continue  # a store that is down leads no region

    def end(self) -> dict[tuple[str, str], Passed]:
        """Return the sums of all stores, by operation and stage."""
        together: dict[tuple[str, str], Passed] = {}
        for address in self._begun:
            measured = self._admin.run(lambda admin, at: admin.store(at).measured(), address)
            for stage, passed in measured.items():
                if stage in together:
                    passed.operations += together[stage].operations
                    passed.elapsed_ns += together[stage].elapsed_ns
                    passed.processor_ns += together[stage].processor_ns
                together[stage] = passed
        return together


async def _run_measured(
    load: ClusterLoad, timer: ClientTimer, clocks: StoreClocks, operation: str, callers: int, seconds: float
) -> list[StageTime]:
    """Run the load and return the time per stage. `load` must use the client that `timer` observes."""
    timer.reset()
    await asyncio.to_thread(clocks.begin, seconds + MARGIN_S)
    try:
        await load.run(operation, callers, seconds, timer)
    except BaseException:
        with suppress(NoKVError):  # the error of the load is more informative
            await asyncio.to_thread(clocks.end)
        raise
    measured = await asyncio.to_thread(clocks.end)
    stages = {stage: passed for (kind, stage), passed in measured.items() if kind == operation and passed.operations}
    return list(_stage_times(timer.whole, timer.away, stages))


def _stage_times(whole: Passed, away: Passed, stages: dict[str, Passed]) -> Iterator[StageTime]:
    """Divide the latency into stages.

    `whole` is the time of the calls, and `away` is the part of it between a request and its response. The client
    accounts for the difference, and the wire for the part of `away` that no stage of a store explains."""

    def mean(passed: Passed) -> tuple[float, float]:
        """Return the elapsed and the computing time of one operation, in microseconds."""
        per_operation = 1 / max(passed.operations, 1) / NS_PER_US
        return passed.elapsed_ns * per_operation, passed.processor_ns * per_operation

    def row(stage: str, elapsed_us: float, computing_us: float) -> StageTime:
        """Split the elapsed time into computing and waiting. Differences of means may need clamping."""
        computing_us = min(max(computing_us, 0.0), elapsed_us)
        return StageTime(stage, computing_us, elapsed_us - computing_us)

    whole_us, whole_computing_us = mean(whole)
    away_us, away_computing_us = mean(away)
    on_store = {stage: mean(passed) for stage, passed in stages.items()}
    yield row("client", whole_us - away_us, whole_computing_us - away_computing_us)
    wire_us = away_us - sum(elapsed_us for elapsed_us, _ in on_store.values())
    yield row("wire" if on_store else "wire and store", wire_us, away_computing_us)
    for stage, (elapsed_us, computing_us) in on_store.items():
        yield row(stage, elapsed_us, computing_us)
