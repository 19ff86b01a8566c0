"""How the client of a control service reaches its servers: one fixed address, or whichever of several is the leader."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Generic, Protocol, TypeVar

from nokv.errors import Busy, DeadlineExceeded, Indeterminate, NoKVError, NotLeader, NotTrusted, Unavailable, UsageError
from nokv.rpc.client import error_from_rpc, is_reported
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.tls import Tls
from nokv.rpc.transport import Channels, Dialer

__all__ = ["MESSAGE_BYTES_MAX", "Dial", "Dispatcher", "Endpoint", "Redirector", "Send", "dial_plain", "dial_with"]

MESSAGE_BYTES_MAX = 64 << 20
ATTEMPT_S_MAX = 0.8
CANCELLED_AFTER_S = 0.25
"""An attempt that the caller cancels after this many seconds counts as a timeout of the server."""
FAIR_SHARE = 0.75
"""An attempt that the deadline has cut to less than this share of its call says nothing about the server,
unless its last attempt has timed out too."""
SILENCE_S = 1.0
"""How long a server is avoided after a timeout.

A paused process keeps its connections, and the others name it as the leader until they have elected another.
"""
PAUSE_S_MIN = 0.01
PAUSE_S_MAX = 0.25
log = logging.getLogger("nokv.rpc")

T = TypeVar("T")
S = TypeVar("S")
Send = Callable[[Any, float], Awaitable[T]]
"""Makes one attempt at a call, given a generated stub and a timeout in seconds."""
Dial = Callable[[str], Any]
"""Opens a channel to an address. The simulator supplies its own."""


def dial_with(tls: Tls | None) -> Dialer:
    return Dialer(tls, message_bytes_max=MESSAGE_BYTES_MAX)


dial_plain = dial_with(None)


class Dispatcher(Protocol):
    """Delivers the calls of a client to a server, and raises failures as `nokv.errors`."""

    addresses: list[str]

    async def call(self, send: Send[T], timeout_s: float | None = None, *, write: bool = False) -> T:
        """Call a server that can answer. `write` marks a call that changes state."""
        ...

    async def at(self, address: str, send: Send[T], timeout_s: float | None = None) -> T:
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

    async def call(self, send: Send[T], timeout_s: float | None = None, *, write: bool = False) -> T:
        try:
            return await send(self._stub, timeout_s or self._timeout_s)
        except RpcError as error:
            raise self._translate(error) from error

    async def at(self, address: str, send: Send[T], timeout_s: float | None = None) -> T:
        assert address in self.addresses
        return await self.call(send, timeout_s)

    async def close(self) -> None:
        pass


class Redirector(Generic[S]):
    """A `Dispatcher` for several servers, which prefers the one that last answered or that is named as the leader.

    It retries, so its calls must be safe to repeat. Each call starts where the previous one ended, so that even calls
    with short timeouts eventually reach every server. `what` names the servers in messages. It uses the loop's clock.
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
        silence_s: float = SILENCE_S,
    ) -> None:
        if not addresses:
            raise UsageError(f"at least one address of a {what} is needed")
        self.addresses = list(dict.fromkeys(addresses))
        self._make_stub = make_stub
        self._what = what
        self._timeout_s = timeout_s
        self._rng = rng
        self._channels = Channels(dial)
        self._stubs: dict[str, tuple[Any, S]] = {}
        self._preferred = ""
        self._last_logged = ""
        # The owner may change `addresses`, so each turn of the rotation reads the list again.
        self._rotation = itertools.chain.from_iterable(itertools.repeat(self.addresses))
        self._silence_s = silence_s
        self._silent: dict[str, float] = {}  # the time until which each address is avoided
        self._timed_out: set[str] = set()  # the addresses whose last attempt has timed out
        self._leader = ""  # the leader that the servers named last
        self._closed = False

    def stub(self, address: str) -> S:
        if self._closed:
            raise Unavailable(f"the {self._what} client is closed")
        channel = self._channels.get(address)
        known = self._stubs.get(address)
        if known is None or known[0] is not channel:
            known = self._stubs[address] = (channel, self._make_stub(channel))
        return known[1]

    async def untrusted(self, address: str, error: RpcError) -> NotTrusted | None:
        """Return the certificate problem that caused a call to fail, if any. Each new problem is logged once."""
        found = await self._channels.refusal(address, error)
        if found is not None and str(found) != self._last_logged:
            self._last_logged = str(found)
            log.warning("%s %s; %s", self._what, found, found.hint)
        return found

    def _other(self, failed: str, now: float) -> str:
        """Return the next address in rotation, skipping `failed` and avoided ones unless no other is left."""
        for _ in self.addresses:
            address = next(self._rotation)
            if address != failed and self._silent.get(address, 0.0) <= now:
                return address
        return next(self._rotation)

    def pause_s(self, attempt: int) -> float:
        return self._rng.uniform(0.5, 1.0) * min(PAUSE_S_MAX, PAUSE_S_MIN * (1 << min(attempt, 8)))

    async def call(
        self, send: Callable[[S, float], Awaitable[T]], timeout_s: float | None = None, *, write: bool = False
    ) -> T:
        """Repeat `send(stub, seconds)` until it succeeds, fails with a permanent error or reaches the deadline.

        At the deadline a read raises DeadlineExceeded. A `write` raises Unavailable if it certainly had no effect, and
        Indeterminate otherwise.
        """
        now = asyncio.get_running_loop().time
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        deadline = now() + timeout_s
        address = self._preferred or self._other("", now())
        unknown = False  # True if some attempt may have taken effect
        hops = 0  # redirects followed without a pause
        last: NoKVError | None = None
        refused: set[str] = set()
        for attempt in itertools.count():
            left = deadline - now()
            if left <= 0:
                break
            asked = now()
            try:
                answer = await send(self.stub(address), min(left, ATTEMPT_S_MAX))
                self._preferred = address
                self._leader = self._leader or address
                self._silent.pop(address, None)
                self._timed_out.discard(address)
                return answer
            except asyncio.CancelledError:
                if now() - asked >= CANCELLED_AFTER_S:
                    self._silent[address] = now() + self._silence_s
                    self._preferred = ""
                raise
            except RpcError as rpc_error:
                sent = not rpc_error.unprocessed
                untrusted = await self.untrusted(address, rpc_error)
                error = last = untrusted if untrusted is not None else error_from_rpc(rpc_error)
                had_time = left >= min(ATTEMPT_S_MAX, FAIR_SHARE * timeout_s) or address in self._timed_out
                if _timed_out_locally(rpc_error):
                    self._timed_out.add(address)
                else:
                    self._timed_out.discard(address)
                if untrusted is not None or (had_time and _timed_out_locally(rpc_error)):
                    self._silent[address] = now() + self._silence_s
                refused = refused | {address} if untrusted is not None else set()
                if refused.issuperset(self.addresses) and not unknown:
                    raise error from rpc_error  # Every server has a certificate problem, so waiting will not help.
            named = error.address if isinstance(error, NotLeader) and error.address != address else ""
            if named and named != self._leader:
                if self._leader:
                    self._silent.pop(named, None)  # It has just become the leader, so it is alive.
                self._leader = named
            if named and self._silent.get(named, 0.0) <= now():
                address = self._preferred = named
                hops += 1
                if hops <= 3:  # Two servers may name each other for a while.
                    continue
            elif isinstance(error, (NotLeader, Unavailable, Busy)):
                unknown = unknown or (isinstance(error, Unavailable) and not isinstance(error, NotTrusted) and sent)
                self._preferred = ""
                address = self._other(address, now())
            else:
                raise error
            hops = 0
            await asyncio.sleep(min(self.pause_s(attempt), max(0.0, deadline - now())))
        text = f"no {self._what} answered in time; the last one said: {last}"
        if not write:
            raise DeadlineExceeded(text)
        raise Indeterminate(text) if unknown else Unavailable(text)

    async def at(self, address: str, send: Callable[[S, float], Awaitable[T]], timeout_s: float | None = None) -> T:
        """Call `send(stub, seconds)` once, on the server at `address`."""
        try:
            return await send(self.stub(address), self._timeout_s if timeout_s is None else timeout_s)
        except RpcError as error:
            raise error_from_rpc(error) from error

    async def close(self) -> None:
        self._closed = True
        await self._channels.close()


def _timed_out_locally(error: RpcError) -> bool:
    """Return True if the attempt timed out locally. A server's own timeout error would carry a name."""
    return error.code() is StatusCode.DEADLINE_EXCEEDED and not is_reported(error)
