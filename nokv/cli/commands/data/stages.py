"""Combines the client's timers and the stores' timers into one breakdown of a cluster operation.

    client         before the request is handed to the stream, and after the response has arrived
    wire           the remainder: sockets, HTTP/2, and waiting for the event loops at both ends
    the others     on the leader's store, as defined in nokv/raftstore/service/stages.py

The stages add up to the latency that the caller saw. In each stage, either a thread is computing or the operation is
waiting for a disk, another process or the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from nokv.admin.blocking import AdminClient, ask_coordinators
from nokv.errors import NoKVError, NotSupported, Unavailable

if TYPE_CHECKING:
    from nokv.client.load import ClientTimer, ClusterLoad
    from nokv.env.stopwatch import Passed
    from nokv.rpc.tls import Tls

__all__ = ["StageTime", "StoreClocks", "run_measured"]

MARGIN_S = 5.0
"""A store stops measuring this many seconds after the load should have ended, even if it is never told to."""
US = 1e3


@dataclass(frozen=True, slots=True)
class StageTime:
    """The mean time that one operation spends in a stage."""

    stage: str
    computing_us: float
    waiting_us: float


class StoreClocks:
    """Starts and reads the stage timers of all stores of a cluster. Its methods block.

    `older` lists the addresses of the stores whose release has no timers.
    """

    def __init__(self, coordinators: Sequence[str], tls: Tls | None) -> None:
        stores = ask_coordinators(coordinators, lambda coordinator: coordinator.stores(), tls).stores
        self.older: list[str] = []
        self._addresses = [view.store.address for view in stores if view.store.address]
        self._tls = tls
        self._begun: list[str] = []

    def begin(self, for_s: float) -> None:
        self.older, self._begun = [], []
        for address in self._addresses:
            try:
                with AdminClient(address, tls=self._tls) as store:
                    store.measure(for_s)
                self._begun.append(address)
            except NotSupported:
                self.older.append(address)
            except Unavailable:
                continue  # a store that is down leads no region

    def end(self) -> dict[tuple[str, str], Passed]:
        together: dict[tuple[str, str], Passed] = {}
        for address in self._begun:
            with AdminClient(address, tls=self._tls) as store:
                for stage, passed in store.measured().items():
                    if stage in together:
                        passed.operations += together[stage].operations
                        passed.elapsed_ns += together[stage].elapsed_ns
                        passed.processor_ns += together[stage].processor_ns
                    together[stage] = passed
        return together


async def run_measured(
    load: ClusterLoad, timer: ClientTimer, clocks: StoreClocks, operation: str, callers: int, seconds: float
) -> list[StageTime]:
    """Run the load and return the time per stage. `load` must use the client that `timer` observes."""
    timer.reset()
    await asyncio.to_thread(clocks.begin, seconds + MARGIN_S)
    try:
        await load.run(operation, callers, seconds, timer)
    except BaseException:
        with contextlib.suppress(NoKVError):  # the error of the load is more informative
            await asyncio.to_thread(clocks.end)
        raise
    found = await asyncio.to_thread(clocks.end)
    stages = {stage: passed for (of, stage), passed in found.items() if of == operation and passed.operations}
    return list(_rows(timer.whole, timer.away, stages))


def _rows(whole: Passed, away: Passed, stages: dict[str, Passed]) -> Iterator[StageTime]:
    def mean(passed: Passed) -> tuple[float, float]:
        per_operation = 1 / max(passed.operations, 1) / US
        return passed.elapsed_ns * per_operation, passed.processor_ns * per_operation

    def row(stage: str, elapsed_us: float, computing_us: float) -> StageTime:
        computing_us = min(max(computing_us, 0.0), elapsed_us)
        return StageTime(stage, computing_us, elapsed_us - computing_us)

    (whole_us, computed_us), (away_us, meanwhile_us) = mean(whole), mean(away)
    on_store = {stage: mean(passed) for stage, passed in stages.items()}
    yield row("client", whole_us - away_us, computed_us - meanwhile_us)
    rest_us = away_us - sum(elapsed_us for elapsed_us, _ in on_store.values())
    yield row("wire" if on_store else "wire and store", rest_us, meanwhile_us)
    for stage, (elapsed_us, computing_us) in on_store.items():
        yield row(stage, elapsed_us, computing_us)
