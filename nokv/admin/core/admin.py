"""`Admin`, through which a procedure calls the servers, reads the cluster's state, waits, and reports its progress.

A procedure is a coroutine function of an `Admin` and a goal, which returns a report. An operator may interrupt it at
any point, and the simulator has to run it in virtual time. Two rules follow:

- It derives its next step from the cluster's state, and not from its own memory. Repeating it therefore continues it.
- It has no clock, thread or connection of its own. It waits with `until`, for evidence that a step has taken effect.

The controllers of Kubernetes reconcile a goal with the observed state in the same way.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Concatenate, Protocol, TypedDict, Unpack

from nokv.admin.core.loop import run_to_end
from nokv.admin.core.ports import Clock, Network
from nokv.admin.core.state import ClusterState
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.coordinator.follower import Freshness
from nokv.cluster.coordinator.wire import route_from_pb
from nokv.cluster.metaroot.client import RootCalls
from nokv.errors import DeadlineExceeded, NoKVError, NotLeader, NotTrusted, Unavailable, WrongCluster
from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse
from nokv.rpc.callers import Failover, NoAnswer
from nokv.rpc.tls import Tls

CALL_S = 5.0
"""The default timeout of a call."""
FAILOVER_S = 3.0
"""The timeout of a call that another server can answer too."""
TAKE_OVER_S = 15.0
"""How long `state` waits for a lease holder, provided that some coordinator answers."""
CONCURRENT_MAX = 16
"""Maximum number of coroutines that `each` runs at a time. The others wait for their turn."""

logger = logging.getLogger("nokv.admin")


class NotYet(Unavailable):
    """Something that a procedure waits for has not happened yet. `Admin.until` then tries again."""


def require(condition: object, problem: str) -> None:
    """Raise NotYet with the text `problem` unless `condition` is true."""
    if not condition:
        raise NotYet(problem)


class ShowProgress(Protocol):
    """Receives the name of some work, the amount that is done, and the estimated total or 0."""

    def __call__(self, label: str, done: int, total: int, unit: str = "bytes", /) -> None: ...


class Settings(TypedDict, total=False):
    """The fields of an `Admin` that a caller may choose."""

    wait_s: float
    poll_s: float
    timeout_s: float
    say: Callable[[str], None]
    show: ShowProgress
    progress: Callable[[], Awaitable[object]] | None
    before_pause: Callable[[], None]


def _ignore(*_: object) -> None:
    pass


@dataclass(frozen=True, slots=True)
class Admin:
    """An operator's access to the cluster of `coordinators`. One event loop uses it at a time."""

    network: Network
    clock: Clock
    coordinators: Sequence[str] = ()
    tls: Tls | None = None
    """The certificate with which the network connects, for hints and for ordinary clients."""
    wait_s: float = 30.0
    """A wait ends after this time without progress. If it is 0, a procedure reports what it has started."""
    poll_s: float = 0.2
    timeout_s: float = CALL_S
    say: Callable[[str], None] = _ignore
    show: ShowProgress = _ignore
    progress: Callable[[], Awaitable[object]] | None = None
    """Returns a value that changes while the awaited work advances. Each change starts the wait again."""
    before_pause: Callable[[], None] = _ignore
    """May end a wait by raising, for example because the awaited process has been restarted."""
    _learned: list[str] = field(default_factory=list)  # the last lease holder, and the coordinators that it has named

    def using(self, *, coordinators: Sequence[str] | None = None, **settings: Unpack[Settings]) -> Admin:
        """Return an `Admin` with other settings, on the same connections."""
        if coordinators is None:
            return replace(self, **settings)
        return replace(self, coordinators=coordinators, _learned=[], **settings)

    def with_tls(self, tls: Tls | None) -> Admin:
        """Return an `Admin` that connects with another certificate."""
        return replace(self, network=self.network.with_tls(tls), tls=tls)

    def run[**P, T](
        self,
        procedure: Callable[Concatenate[Admin, P], Awaitable[T]],
        /,
        *arguments: P.args,
        **options: P.kwargs,
    ) -> T:
        """Run a procedure for a blocking caller, close the connections, and return the report."""
        try:
            return run_to_end(lambda: procedure(self, *arguments, **options))
        finally:
            self.close()

    def close(self) -> None:
        self.network.close()

    # -- calls --------------------------------------------------------------------------------------------------------
    def root(self, address: str, timeout_s: float | None = None) -> RootCalls:
        return self.network.root(address, timeout_s or self.timeout_s)

    def coordinator(self, address: str, timeout_s: float | None = None) -> CoordinatorCalls:
        return self.network.coordinator(address, timeout_s or self.timeout_s)

    def store(self, address: str, timeout_s: float | None = None) -> StoreCalls:
        return self.network.store(address, timeout_s or self.timeout_s)

    @property
    def commit_s(self) -> float:
        """The timeout of a single call that itself waits for a commit."""
        return max(self.wait_s, CALL_S)

    async def each[T](self, work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
        """Run the coroutines concurrently, and return their results in order. The first error cancels the others."""
        results: dict[int, T] = {}
        waiting = list(enumerate(work))[::-1]

        async def take_turns() -> None:
            while waiting:
                index, coroutine = waiting.pop()
                results[index] = await coroutine

        tasks = [asyncio.ensure_future(take_turns()) for _ in waiting[:CONCURRENT_MAX]]
        try:
            await asyncio.gather(*tasks)
        finally:
            for _, coroutine in waiting:
                coroutine.close()
            waiting.clear()
            await _cancel(tasks)
        return [results[index] for index in sorted(results)]

    async def first_answer[T](self, addresses: Iterable[str], ask: Callable[[str], Awaitable[T]]) -> T:
        """Return the first result of `ask(address)`. The servers are asked one at a time, and may name their leader.

        If no server answers, raise the last error that says more than who the leader is. `WrongCluster` comes before
        all others, because the advice for a silent server would mislead the user then.
        """

        async def attempt(address: str, _timeout_s: float, _is_first: bool) -> T | NoKVError:
            try:
                return await ask(address)
            except NoKVError as error:
                return error

        failover = Failover(list(addresses), hedge_s=math.inf)
        if not failover.addresses:
            raise Unavailable("no address to ask")
        try:
            return await failover.first_answer(attempt, math.inf)  # Each call has its own timeout.
        except NoAnswer as failed:
            refusals = failed.refusals

        causes = [error for error in refusals if not (isinstance(error, NotLeader) and error.address)]
        wrong_clusters = [error for error in refusals if isinstance(error, WrongCluster)]
        raise (wrong_clusters or causes or refusals)[-1]

    async def ask_coordinators[T](
        self, ask: Callable[[CoordinatorCalls], Awaitable[T]], timeout_s: float = FAILOVER_S
    ) -> T:
        """Like `first_answer` for the coordinators, but `ask` receives a client instead of an address."""
        return await self.first_answer(self.known_coordinators, lambda one: ask(self.coordinator(one, timeout_s)))

    async def offload[T](self, work: Callable[[], T], stop: Callable[[], None] = _ignore) -> T:
        """Return the result of a blocking function, while other tasks go on.

        An interrupt calls `stop`, and then waits until the function has returned.
        """
        return await self.clock.offload(work, stop)

    async def offload_steps(self, steps: Iterable[object]) -> None:
        """Like `offload`, for long work that yields after each step. An interrupt waits only for the current one."""
        is_stopped = False

        def take_steps() -> None:
            for _ in steps:
                if is_stopped:
                    return

        def stop() -> None:
            nonlocal is_stopped
            is_stopped = True

        await self.offload(take_steps, stop)

    # -- the cluster's state ------------------------------------------------------------------------------------------
    @property
    def known_coordinators(self) -> list[str]:
        """The given coordinators and those that the last lease holder has named. That one comes first."""
        return list(dict.fromkeys([*self._learned[:1], *self.coordinators, *self._learned]))

    async def state(self) -> ClusterState:
        """Return the stores and regions as the rooted log has them now. Raises Unavailable without a lease holder."""
        holder, status = await self.using(progress=None).until(
            self._holder, wait_s=TAKE_OVER_S, retry=NotYet, reraise=True
        )
        self._learned[:] = [holder, *status.view.coordinators]
        return await self.view(holder, status, Freshness.STRONG)

    async def view(
        self, address: str, status: CoordinatorStatusResponse, freshness: Freshness | None = Freshness.BEST_EFFORT
    ) -> ClusterState:
        """Return the view of the coordinator that has answered with `status`. It has no routes without `freshness`."""
        coordinator = self.coordinator(address)
        routes = [] if freshness is None else await coordinator.all_routes(freshness)
        stores = (
            await coordinator.stores_message()
        ).stores  # They come last, so that they include those of the routes.
        by_id = {view.store.store_id: view for view in stores}
        return ClusterState(address, status, by_id, [route_from_pb(route) for route in routes])

    async def _holder(self) -> tuple[str, CoordinatorStatusResponse]:
        """Return the address and the status of the lease holder. Raises NotYet if only standbys answer."""
        addresses = self.known_coordinators
        errors: list[Unavailable] = []
        for address in addresses:
            try:
                status = await self.coordinator(address).status_message()
            except Unavailable as error:
                errors.append(error)
                continue
            if status.lease_holder:
                return address, status
            if status.lease.address and status.lease.address not in addresses:
                addresses.append(status.lease.address)  # The loop also reaches this address.

        if len(errors) == len(addresses):
            # A refused certificate tells the user more than a silent address does.
            raise max(errors, key=lambda error: isinstance(error, NotTrusted), default=Unavailable("no address to ask"))
        problem = "none of the coordinators that answer holds the lease"
        hint = "start a majority of the meta-roots. If that is impossible: nokv root recover --help"
        raise NotYet(problem) from Unavailable(problem, hint=hint)

    # -- time ---------------------------------------------------------------------------------------------------------
    def now_s(self) -> float:
        return self.clock.now_s()

    def time_ms(self) -> int:
        return self.clock.time_ms()

    async def until[T](
        self,
        attempt: Callable[[], Awaitable[T]],
        *,
        wait_s: float | None = None,
        poll_s: float | None = None,
        progress: Callable[[], Awaitable[object]] | None = None,
        retry: type[NoKVError] | tuple[type[NoKVError], ...] = Unavailable,
        reraise: bool = False,
        hint: str = "run the same command again to resume, or raise --wait",
    ) -> T:
        """Call `attempt` until it returns, and return its result. Until then it raises NotYet or an error of `retry`.

        After `wait_s` without progress, raise DeadlineExceeded with the last reason. With `reraise`, raise the last
        error itself instead, or the cause of a NotYet. A refused certificate is raised at once.
        """
        wait_s = self.wait_s if wait_s is None else wait_s
        progress = progress or self.progress
        seen = progress and await progress()
        deadline = self.now_s() + wait_s
        while True:
            try:
                return await attempt()
            except NoKVError as error:
                if isinstance(error, NotTrusted) or not isinstance(error, (NotYet, retry)):
                    raise
                last = error
            if wait_s and progress and (latest := await progress()) != seen:
                deadline, seen = self.now_s() + wait_s, latest
            elif self.now_s() >= deadline:
                if reraise:
                    raise last.__cause__ if isinstance(last, NotYet) and last.__cause__ else last
                raise DeadlineExceeded(f"after {wait_s:g} s: {last}", hint=hint)
            self.before_pause()
            await self.clock.sleep(self.poll_s if poll_s is None else poll_s)

    async def observe[T](
        self,
        read: Callable[[], Awaitable[T]],
        accept: Callable[[T], object],
        *,
        wait_s: float,
        poll_s: float | None = None,
    ) -> T:
        """Return the first result of `read` that is accepted, or the last one after `wait_s`."""
        rejected: list[T] = []
        unsettled = NotYet("the state has not settled")

        async def attempt() -> T:
            if accept(found := await read()):
                return found
            rejected[:] = [found]
            raise unsettled.with_traceback(None)

        try:
            return await self.using(progress=None).until(attempt, wait_s=wait_s, poll_s=poll_s, retry=(), reraise=True)
        except NotYet as error:
            if error is not unsettled:
                raise
            return rejected[0]

    async def grace_period(self, seconds: float) -> None:
        """Give other people's programs time to react. No server knows them all, so there is no evidence to wait for."""
        await self.clock.sleep(seconds)

    async def while_alive[T](
        self, work: Coroutine[Any, Any, T], check: Callable[[], Awaitable[object]], every_s: float
    ) -> T:
        """Return the result of a long call that reports no progress. Raise the error of `check` if it fails first."""
        task = asyncio.ensure_future(work)
        try:
            while (await asyncio.wait([task], timeout=every_s))[1]:
                await check()
            return task.result()
        finally:
            await _cancel([task])

    @asynccontextmanager
    async def repeating(self, action: Callable[[], Awaitable[object]], every_s: float) -> AsyncIterator[None]:
        """Repeat `action` in the background while the body runs, as for the renewal of a lease. It may fail."""

        async def repeat() -> None:
            while True:
                await self.clock.sleep(every_s)
                try:
                    await action()
                except NoKVError as error:
                    logger.debug("the next renewal tries again: %s", error)

        task = asyncio.ensure_future(repeat())
        try:
            yield
        finally:
            await _cancel([task])
        if not task.cancelled():
            task.result()  # This raises the bug that has ended it.


async def _cancel(tasks: Sequence[asyncio.Future[Any]]) -> None:
    """Cancel the tasks, and wait until they have ended."""
    if running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running)
