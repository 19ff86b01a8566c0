"""Counts the steps of a command, and interrupts it at one of them.

A step is a call of a server, or a change of a process or a folder. The interrupt comes when the call has been sent or
the change has been made, and before the command has learned of its outcome.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from nokv.rpc.callers import Endpoint
from tests.sim.cluster.status import SimNetwork
from tests.sim.cluster.streams import StoreChannel
from tests.sim.cluster.world import ClusterSim
from tests.sim.control.host import Life
from tests.support.fakes.files import CrashPoint

READS = frozenset(
    {
        *("ExecutionStatus", "Expiries", "RangeChecksum", "ReachStore", "RegionDigest", "RegionStatus", "Stats"),
        *("GetRegionById", "GetRegionByKey", "GetStore", "Holds", "ListStores", "ListTransitions", "ScanRegions"),
        *("Assess", "AssessRootEvent", "Read", "Snapshot", "Status", "Usage"),
    }
)
"""The methods that change nothing. Every other step is a *change*."""


class Interrupt(NamedTuple):
    """Ends a command at its step number `at`, which counts from 1. The default ends none."""

    at: int = 0
    is_kill: bool = True
    counts_reads: bool = False


class Steps(SimNetwork):
    """The network of one command. It calls `on_interrupt` with the name of the chosen step."""

    def __init__(self, sim: ClusterSim, life: Life, interrupt: Interrupt, on_interrupt: Callable[[str], None]) -> None:
        super().__init__(sim, life)
        self.life = life
        self.taken: list[str] = []
        self._interrupt = interrupt
        self._on_interrupt = on_interrupt

    def step(self, name: str) -> None:
        if name not in READS or self._interrupt.counts_reads:
            self.taken.append(name)
            if len(self.taken) == self._interrupt.at:
                self._on_interrupt(name)

    def check_alive(self) -> None:
        """Keep the rest of the callback in which the command was killed from having any effect."""
        if not self.life.alive:
            raise CrashPoint("the command was killed")

    def _endpoint(self, address: str, make_stub: Any, timeout_s: float) -> Endpoint:
        return Endpoint(address, _Stub(self, make_stub, StoreChannel(self._sim.rpc, self.life, address)), timeout_s)


class _Stub:
    def __init__(self, steps: Steps, make_stub: Any, channel: StoreChannel) -> None:
        self._steps = steps
        self._stub = make_stub(channel)

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            self._steps.check_alive()
            answer = getattr(self._stub, method)(*arguments, **options)
            self._steps.step(method)
            return answer

        return call


CURRENT: ContextVar[Steps] = ContextVar("steps")
"""The steps of the command that runs now. It is not set for what the operator does by hand."""


def step(name: str) -> None:
    """Count a change of a port that awaits something next."""
    if (steps := CURRENT.get(None)) is not None:
        steps.step(name)


@contextmanager
def changing(name: str) -> Iterator[None]:
    """Count the block as a change of a port that does not wait."""
    if (steps := CURRENT.get(None)) is None:
        yield
        return
    steps.check_alive()
    yield
    steps.step(name)
    steps.check_alive()
