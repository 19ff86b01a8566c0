"""The calls with which a store gets timestamps from the coordinator for its writes.

A write waits for a call that began after it arrived, so it commits above every timestamp that was handed out before.
A read at a timestamp of unknown origin waits too, so that the store can check that the coordinator has reached it. All
requests that wait together share one call. While no client takes timestamps, the answer carries a short lease, during
which writes do not wait. The coordinator recalls it when a client asks. docs/internals/transactions.md has the
argument. One event loop.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from nokv.errors import Busy, NoKVError

ASK_TIMEOUT_S = 1.0
"""After this time without a timestamp, writes go on without the coordinator."""
RETRY_PAUSE_S = 0.02
WAITING_MAX = 65_536
"""Maximum number of waiting reads. The next one is refused with Busy."""


class OraclePort(Protocol):
    """The source of the timestamps with which a store dates its writes."""

    async def write_timestamp(self, timeout_s: float) -> tuple[int, int]:
        """Return a new timestamp, and for how many milliseconds after this call began no client gets a later one."""
        ...

    def on_recall(self, end_lease: Callable[[], None]) -> None:
        """Call `end_lease` when a lease ends early. Clients may get timestamps as soon as it has returned."""
        ...


class TimestampGate:
    """Holds requests back until a call to the coordinator has returned a timestamp.

    The calls are numbered from 1. `heard(timestamp, asked_ns)` receives each answer. `now_ns` is the store's clock.
    `lease_clock` must keep running while the machine sleeps.
    """

    def __init__(
        self,
        oracle: OraclePort,
        heard: Callable[[int, int], None],
        now_ns: Callable[[], int],
        lease_clock: Callable[[], int],
    ) -> None:
        self.calls = 0
        """The number of the last call that has begun."""
        self.answered = 0
        """The number of the last call that brought a timestamp."""
        self.unreachable = False
        """True from the moment when calls have failed for ASK_TIMEOUT_S until one succeeds."""
        self._heard = heard
        self._oracle = oracle
        self._now_ns = now_ns
        self._lease_clock = lease_clock
        self._lease_until_ns = 0
        self._renew_ns = 0  # a write after this time starts the call for the next lease
        self._recalled_call = 0  # the last call that had begun before a recall
        self._watchers: dict[Callable[[], None], None] = {}
        # Each waiting read, as the number of the call that it waits for and its continuation. The numbers never fall.
        self._reads: list[tuple[int, Callable[[], None]]] = []
        self._wake = asyncio.Event()
        oracle.on_recall(self.end_lease)

    def ticket(self) -> int:
        """Return the value that `answered` must reach before a write that arrives now is dated."""
        now_ns = self._lease_clock()
        if now_ns < self._lease_until_ns:
            if now_ns >= self._renew_ns:
                self._renew_ns = self._lease_until_ns
                self._wake.set()
            return 0  # Under a lease, the write need not wait.
        self._wake.set()
        return self.calls + 1  # The call in progress began before the write arrived, so only the next one counts.

    def probe(self) -> None:
        """Ask for a timestamp although no request needs one, so that `unreachable` is up to date."""
        self._wake.set()

    def end_lease(self) -> None:
        """Stop using the lease, and refuse the one that the call in progress may bring."""
        self._lease_until_ns, self._recalled_call = 0, self.calls

    def watch(self, wake: Callable[[], None]) -> None:
        """Call `wake` once, when `answered` rises or the coordinator becomes unreachable."""
        self._watchers[wake] = None

    def wait(self, resume: Callable[[], None]) -> None:
        """Call `resume` when a call that begins after now has been answered, or the coordinator is unreachable."""
        if self.unreachable:
            raise Busy("no coordinator answers, so this store cannot check the timestamp")
        if len(self._reads) >= WAITING_MAX:
            raise Busy(f"{WAITING_MAX} requests are waiting for a timestamp")
        self._reads.append((self.calls + 1, resume))
        self._wake.set()

    def release_all(self) -> None:
        """Resume every read that waits."""
        self._release(self.calls + 1)

    async def run(self) -> None:
        """Make one call at a time whenever a request needs one, and repeat it until it succeeds."""
        while True:
            await self._wake.wait()
            give_up_ns = self._now_ns() + int(ASK_TIMEOUT_S * 0.9e9)  # 90% of it, as a timer may fire a little early
            while not await self._ask():
                if not self.unreachable and self._now_ns() >= give_up_ns:
                    self.unreachable = True
                    self.release_all()
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _ask(self) -> bool:
        """Call the coordinator once. Return True if it has answered."""
        self._wake.clear()
        asked_ns, lease_from_ns = self._now_ns(), self._lease_clock()
        self.calls += 1
        try:
            timestamp, lease_ms = await self._oracle.write_timestamp(ASK_TIMEOUT_S)
        except NoKVError:
            return False
        self.answered, self.unreachable = self.calls, False
        self._heard(timestamp, asked_ns)
        if self.calls != self._recalled_call:  # A recall during this call has cancelled the lease that it brings.
            self._lease_until_ns = lease_from_ns + lease_ms * 1_000_000
            # Renew after half of the lease, or earlier if that would leave less than three round trips for the call.
            trip_ns = self._lease_clock() - lease_from_ns
            self._renew_ns = self._lease_until_ns - max(lease_ms * 1_000_000 // 2, 3 * trip_ns)
        self._release(self.answered)
        return True

    def _release(self, call: int) -> None:
        """Wake all watchers, and resume the reads that wait for a call with a number up to `call`."""
        watchers, self._watchers = self._watchers, {}
        for wake in watchers:
            wake()
        if self._reads:
            ready = [resume for ticket, resume in self._reads if ticket <= call]
            del self._reads[: len(ready)]
            for resume in ready:
                resume()
