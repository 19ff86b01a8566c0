"""How the client of a control service reaches its servers: one fixed address, or whichever of several is the leader."""

import asyncio
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Protocol

from nokv.errors import Busy, DeadlineExceeded, Indeterminate, NoKVError, NotLeader, NotTrusted, Unavailable, UsageError
from nokv.rpc.client import error_from_rpc
from nokv.rpc.http2.status import RpcError
from nokv.rpc.tls import Tls
from nokv.rpc.transport import Channels, Dialer

MESSAGE_BYTES_MAX = 64 << 20
ATTEMPT_S_MAX = 0.8
"""The timeout of one attempt of a `Redirector`."""
PAUSE_S_MIN = 0.01
"""The pause after the first round in which no server has answered. Each further round doubles it."""
PAUSE_S_MAX = 0.25
"""The limit of that pause. A `Redirector` also waits this long for a silent server before it asks the next."""
log = logging.getLogger("nokv.rpc")

type Send[T] = Callable[[Any, float], Awaitable[T]]
"""Makes one attempt at a call, given a generated stub and a timeout in seconds."""
Dial = Callable[[str], Any]
"""Opens a channel to an address. The simulator supplies its own."""


def dial_with(tls: Tls | None) -> Dialer:
    return Dialer(tls, message_bytes_max=MESSAGE_BYTES_MAX)


dial_plain = dial_with(None)


def unary[T](method: str, request: object) -> Send[T]:
    """Return the function that sends `request` to this unary method of a stub. The caller declares the result type."""
    return lambda stub, timeout_s: getattr(stub, method)(request, timeout=timeout_s)


class Dispatcher(Protocol):
    """Delivers the calls of a client to a server, and raises failures as `nokv.errors`."""

    addresses: list[str]

    async def call[T](self, send: Send[T], timeout_s: float | None = None, *, write: bool = False) -> T:
        """Call a server that can answer. `write` marks a call that changes state."""
        ...

    async def at[T](self, address: str, send: Send[T], timeout_s: float | None = None) -> T:
        """Call the server at `address` exactly once."""
        ...

    async def close(self) -> None: ...


class Endpoint:
    """A `Dispatcher` for one server, which never retries. The code that opened the stub's channel also closes it."""

    def __init__(
        self, address: str, stub: Any, timeout_s: float, translate: Callable[[RpcError], NoKVError] = error_from_rpc
    ) -> None:
        self.addresses = [address]
        self._stub = stub
        self._timeout_s = timeout_s
        self._translate = translate

    async def call[T](self, send: Send[T], timeout_s: float | None = None, *, write: bool = False) -> T:
        try:
            return await send(self._stub, timeout_s or self._timeout_s)
        except RpcError as error:
            raise self._translate(error) from error

    async def at[T](self, address: str, send: Send[T], timeout_s: float | None = None) -> T:
        assert address in self.addresses
        return await self.call(send, timeout_s)

    async def close(self) -> None:
        pass


class NoAnswer(Exception):
    """No server has answered. `refusals` has the last error of each one that was asked before the deadline."""

    def __init__(self, refusals: Iterable[NoKVError]) -> None:
        self.refusals = list(refusals)


class Failover:
    """Finds the one among several servers that can answer a call. The owner may change `addresses` at any time.

    It begins with the server that answered last, and follows a server that names the leader. A silent server may be
    frozen, or only far away. So after `hedge_s` the next one is asked while its attempt stays open, and the first
    answer counts. Every call must therefore be safe to repeat.

    If `hedge_s` is infinite, the servers are asked one at a time, which needs no event loop.
    """

    def __init__(self, addresses: Sequence[str], hedge_s: float) -> None:
        self._hedge_s = hedge_s
        self.addresses = list(dict.fromkeys(addresses))
        self.preferred = ""
        """The server that answered last, unless it has failed since. It may be a leader that is not in `addresses`."""
        self._failed_s: dict[str, float] = {}  # when each server last failed

    async def first_answer[T](
        self, ask: Callable[[str, float, bool], Awaitable[T | NoKVError]], timeout_s: float, *, patient: bool = False
    ) -> T:
        """Return the first result of `ask(address, seconds, is_first)` that is no error, or raise NoAnswer.

        `ask` returns an error if another server may answer, and raises one to end the call. Each server is asked once.
        While an attempt is open, those that have refused are asked again, because one of them may have taken over.
        A `patient` call asks no other server until the preferred one has failed.
        """
        one_at_a_time = self._hedge_s == math.inf
        todo = self._order()
        now = time.monotonic if one_at_a_time else asyncio.get_running_loop().time
        deadline = now() + timeout_s
        hedge_s = min(self._hedge_s, timeout_s / (2 * len(todo)))  # so that all are asked in the first half
        begins_alone = len(todo) == 1 or (patient and bool(self.preferred))
        refusals: dict[str, NoKVError] = {}
        # The servers that have refused once as followers. A call that asks one at a time is not repeated, so it asks
        # such a server a second time if another names it as the leader.
        may_be_elected: set[str] = set()
        attempts: dict[asyncio.Future[T | NoKVError], str] = {}
        try:
            while attempts or (todo and now() < deadline):
                # 1. Ask the next server.
                ended = []
                if todo and (left_s := deadline - now()) > 0:
                    address = todo.pop(0)
                    is_first = not (attempts or refusals)
                    if one_at_a_time or (is_first and begins_alone):  # This needs no task.
                        ended.append((address, await ask(address, left_s, is_first)))
                    else:
                        attempts[asyncio.ensure_future(ask(address, left_s, is_first))] = address

                # 2. Wait a little for the open attempts. If all are silent, the others get another turn.
                if attempts:
                    done, _ = await asyncio.wait(attempts, timeout=hedge_s, return_when=asyncio.FIRST_COMPLETED)
                    ended = [(attempts.pop(task), task.result()) for task in list(attempts) if task in done]
                    if not (ended or todo):
                        todo = [address for address in refusals if address not in attempts.values()]

                # 3. Return an answer. After a refusal that names a leader, ask that one next.
                for address, outcome in ended:
                    if not isinstance(outcome, NoKVError):
                        self.preferred = address
                        return outcome
                    if one_at_a_time and address not in refusals and isinstance(outcome, NotLeader):
                        may_be_elected.add(address)
                    refusals[address] = outcome
                    self._note_failure(address, now())
                    leader = outcome.address if isinstance(outcome, NotLeader) else ""
                    is_unasked = bool(leader) and leader not in refusals and leader not in attempts.values()
                    if is_unasked or leader in may_be_elected:
                        may_be_elected.discard(leader)
                        todo = [leader, *(other for other in todo if other != leader)]
        except asyncio.CancelledError:  # The caller's own timeout may always end before an attempt does.
            self._note_failure(address, now())
            raise
        finally:
            for attempt in attempts:
                had_ended = not attempt.cancel()
                if had_ended and not attempt.cancelled():
                    attempt.exception()  # mark it as retrieved
        raise NoAnswer(refusals.values())

    def _order(self) -> list[str]:
        """Return the preferred server, and then the others. The one that has failed last comes last."""
        others = [address for address in self.addresses if address != self.preferred]
        others.sort(key=lambda address: self._failed_s.get(address, -math.inf))
        return [self.preferred, *others] if self.preferred else others

    def _note_failure(self, address: str, now_s: float) -> None:
        self._failed_s[address] = now_s
        if address == self.preferred:
            self.preferred = ""


class Redirector[S]:
    """A `Dispatcher` for several servers, which repeats a `Failover` until the deadline.

    Its calls must be safe to repeat. They are patient, because a meta-root that keeps redirecting a coordinator
    concludes that the leader is out of reach, and takes over. `what` names the servers in messages.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        make_stub: Callable[[Any], S],
        what: str,
        *,
        timeout_s: float,
        rng: random.Random,
        dial: Dial = dial_plain,
    ) -> None:
        if not addresses:
            raise UsageError(f"at least one address of a {what} is needed")
        self._failover = Failover(addresses, PAUSE_S_MAX)
        self.addresses = self._failover.addresses
        self._make_stub = make_stub
        self._what = what
        self._timeout_s = timeout_s
        self._rng = rng
        self._channels = Channels(dial)
        self._stubs: dict[str, tuple[Any, S]] = {}
        self._last_logged = ""
        self._closed = False

    def stub(self, address: str) -> S:
        """Return the stub for a server. A channel that has been replaced gets a new one."""
        if self._closed:
            raise Unavailable(f"the {self._what} client is closed")
        channel = self._channels.get(address)
        its_channel, stub = self._stubs.get(address, (None, None))
        if stub is None or its_channel is not channel:
            stub = self._make_stub(channel)
            self._stubs[address] = (channel, stub)
        return stub

    async def untrusted(self, address: str, error: RpcError) -> NotTrusted | None:
        """Return the certificate problem that caused a call to fail, if any. Each new problem is logged once."""
        problem = await self._channels.refusal(address, error)
        if problem is not None and str(problem) != self._last_logged:
            self._last_logged = str(problem)
            log.warning("%s %s; %s", self._what, problem, problem.hint)
        return problem

    def pause_s(self, attempt: int) -> float:
        """Return the pause after the round with this number: an exponential backoff with jitter."""
        doublings = min(attempt, 8)  # more would exceed the limit anyway
        return self._rng.uniform(0.5, 1.0) * min(PAUSE_S_MAX, PAUSE_S_MIN * (1 << doublings))

    async def call[T](
        self, send: Callable[[S, float], Awaitable[T]], timeout_s: float | None = None, *, write: bool = False
    ) -> T:
        """Repeat `send(stub, seconds)` until it succeeds, fails with a permanent error or reaches the deadline.

        At the deadline a read raises DeadlineExceeded. A `write` raises Unavailable if it certainly had no effect, and
        Indeterminate otherwise.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + (self._timeout_s if timeout_s is None else timeout_s)
        may_have_happened = False
        last: NoKVError | None = None

        async def ask(address: str, left_s: float, _is_first: bool) -> T | NoKVError:
            nonlocal may_have_happened, last
            try:
                return await send(self.stub(address), min(left_s, ATTEMPT_S_MAX))
            except RpcError as error:
                last = await self.untrusted(address, error) or error_from_rpc(error)
                if not isinstance(last, (NotLeader, Unavailable, Busy)):
                    raise last from None
                if isinstance(last, Unavailable) and not isinstance(last, NotTrusted) and not error.unprocessed:
                    may_have_happened = True
                return last

        rounds = 0
        while now() < deadline:
            try:
                return await self._failover.first_answer(ask, deadline - now(), patient=True)
            except NoAnswer as failed:
                untrusted = [error for error in failed.refusals if isinstance(error, NotTrusted)]
                if len(untrusted) >= len(self.addresses) and not may_have_happened:
                    raise untrusted[-1] from None  # Every server has a certificate problem, so waiting will not help.
            await asyncio.sleep(min(self.pause_s(rounds), max(0.0, deadline - now())))
            rounds += 1
        text = f"no {self._what} answered in time; the last one said: {last}"
        if not write:
            raise DeadlineExceeded(text)
        raise Indeterminate(text) if may_have_happened else Unavailable(text)

    async def at[T](self, address: str, send: Callable[[S, float], Awaitable[T]], timeout_s: float | None = None) -> T:
        """Call `send(stub, seconds)` once, on the server at `address`."""
        try:
            return await send(self.stub(address), self._timeout_s if timeout_s is None else timeout_s)
        except RpcError as error:
            raise error_from_rpc(error) from error

    async def close(self) -> None:
        self._closed = True
        await self._channels.close()
