"""The clocks, the event loop, the threads and the options that the parts of one store run with. One thread."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any, Protocol

from nokv.cluster.multiraft.ports import TimerHandle
from nokv.cluster.raftstore.diagnostics import Diagnostics
from nokv.cluster.raftstore.key_loads import KeyLoads, LoadPages
from nokv.cluster.raftstore.options import StoreOptions
from nokv.cluster.raftstore.request import Tracer
from nokv.env import Clock
from nokv.env.ports import Randrange


class ThreadPool(Enum):
    """A kind of background work. Each has threads of its own, so that it never queues behind another kind."""

    CLIENTS = "clients"
    """Bounded reads for which a client waits."""
    SYNCS = "syncs"
    """The syncs of the log on a slow disk."""
    UPKEEP = "upkeep"
    """Short steps, such as flushes, size estimates and the search for garbage."""
    EXPORTS = "exports"
    INSTALLS = "installs"
    JOBS = "jobs"
    """Work that was asked for and grows with the data, such as digests and compactions."""


class Background(Protocol):
    def __call__(
        self,
        work: Callable[[], Any],
        done: Callable[[Any, BaseException | None], None],
        pool: ThreadPool = ThreadPool.UPKEEP,
        /,
    ) -> object:
        """Run `work()` on another thread, and then `done(result, error)` on the store's thread."""


@dataclass(eq=False, repr=False, kw_only=True)
class Runtime:
    """The environment of a store. The node fills it from asyncio, and the tests from a simulator."""

    options: StoreOptions
    clock: Clock
    lease_clock: Callable[[], int]
    """Returns nanoseconds that keep counting while the machine sleeps. The Raft host must use the same clock."""
    busy_clock: Callable[[], int]
    """Returns the nanoseconds for which the store's thread has been busy."""
    randrange: Randrange
    schedule: Callable[[Callable[[], None]], object]
    """Runs a callback at the end of the current event-loop iteration."""
    call_later: Callable[[float, Callable[[], None]], TimerHandle]
    """Runs a callback after this many seconds."""
    background: Background
    load_pages: LoadPages
    failpoint: Callable[[str], None]

    def __post_init__(self) -> None:
        self.now_ns = self.clock.monotonic_ns
        self.diagnostics = Diagnostics(self.clock)
        self.key_loads = KeyLoads(self.load_pages, self.schedule, self.now_ns)
        self.tracers: list[Tracer] = []
        self._long_work: deque[Callable[[], bool]] = deque()
        # Ids start at a random value, so an entry from before a restart is never mistaken for a new one.
        # The random part is the upper half of 64 bits, and the lower half counts.
        self._id = self.randrange(1 << 31) << 32

    def new_id(self) -> int:
        """Return an id for a proposal or a read. It is unique even across restarts."""
        self._id += 1
        return self._id & ((1 << 64) - 1)

    def deadline_ns(self, timeout_ms: int = 0) -> int:
        """Return the deadline of a request that arrives now. A timeout of 0 stands for the default."""
        return self.now_ns() + (timeout_ms or self.options.deadline_ms_default) * 1_000_000

    def in_steps(self, step: Callable[[], bool], /) -> None:
        """Call `step` until it returns False. All such work together gets one call per event-loop iteration."""
        self._long_work.append(step)
        if len(self._long_work) == 1:
            self.schedule(self._step_long_work)

    def _step_long_work(self) -> None:
        goes_on = False
        try:
            goes_on = self._long_work[0]()
        finally:
            step = self._long_work.popleft()
            if goes_on:
                self._long_work.append(step)
            if self._long_work:
                self.schedule(self._step_long_work)
