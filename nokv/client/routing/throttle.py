"""Slows down a client's writes to a store that is behind. It belongs to one event loop.

Even reading and refusing a write takes a store's time, so the excess has to wait in the client. A store says how long
each write has waited for its turn (raftstore/backlog.py). The client limits the bytes that it has under way, and adapts
that window to keep this time near a target, as LEDBAT does (RFC 6817). A store that keeps up has no throttle.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import NamedTuple

from nokv._ext.cluster.transaction import is_step
from nokv.errors import DeadlineExceeded, Overloaded

__all__ = ["BEHIND_MS", "STALLED_S", "Throttle", "is_exempt", "overloaded"]

BEHIND_MS = 100
"""A store gets a throttle when a write has waited there for this long."""
STALLED_S = 0.25
"""It also gets one after this much silence, because writes may be piling up in its sockets."""
TARGET_MS = 500
WINDOW_BYTES_MIN = 4096
"""A write that is larger than the window is sent alone."""
RESERVE_S_MAX = 2.5


class _Held(NamedTuple):
    turn: asyncio.Future[bool]
    size: int
    since_s: float
    deadline: float


class Throttle:
    """The writes of one client to the store at `address`. They are sent in the order of their arrival.

    A burst may use all the time that its calls have. Once a write has run out of time, the load is more than a burst,
    and each later write would be sent just before its deadline. So until the queue is empty again, writes are refused
    while they still have a reserve of time.
    """

    def __init__(self, address: str, waited_ms: int = 0) -> None:
        self._address = address
        self._loop = asyncio.get_running_loop()
        self._window: float = WINDOW_BYTES_MIN
        self._under_way = 0
        self._held: deque[_Held] = deque()
        self._waited_ms = waited_ms  # from the latest answer
        self._reserve_s = 0.0

    @property
    def is_needed(self) -> bool:
        """False once neither the store nor this client has writes that wait."""
        return bool(self._waited_ms or self._held)

    async def enter(self, size: int, deadline: float) -> bool:
        """Wait until a write of this size may be sent, and return True if it had to wait. Raises DeadlineExceeded.

        Call `leave` when the write has ended.
        """
        held = _Held(self._loop.create_future(), size, self._loop.time(), deadline)
        if deadline - held.since_s <= self._reserve_s:
            raise self._refusal()
        self._held.append(held)
        self._send_held()
        if held.turn.done() and held.turn.result():
            return False
        timer = self._loop.call_at(deadline - self._reserve_s, self._refuse, held)
        try:
            if not await held.turn:
                raise self._refusal()
        except asyncio.CancelledError:
            if not held.turn.cancelled() and held.turn.result():
                self.leave(size)
            raise
        finally:
            timer.cancel()
        return True

    def answered(self, size: int, waited_ms: int) -> None:
        """Adapt the window to the answer of a write. It at most doubles or halves in one round trip."""
        self._waited_ms = waited_ms
        change = max(1 - waited_ms / TARGET_MS, -0.5)
        if change < 0 or self._held:
            self._window = max(WINDOW_BYTES_MIN, self._window + change * size)

    def leave(self, size: int) -> None:
        self._under_way -= size
        self._send_held()

    def _send_held(self) -> None:
        """Fill the window once half of it is free, so that the writes share a message."""
        if self._under_way > self._window / 2:
            return
        now_s, expected_s = self._loop.time(), min(self._waited_ms, TARGET_MS) / 1000
        while self._held and self._under_way < self._window:
            held = self._held.popleft()
            if held.deadline - now_s <= max(self._reserve_s, min(expected_s, now_s - held.since_s)):
                self._refuse(held)
            elif not held.turn.done():
                self._under_way += held.size
                held.turn.set_result(True)
        if not self._held:
            self._reserve_s = 0.0

    def _refuse(self, held: _Held) -> None:
        if not held.turn.done():
            if self._waited_ms:  # otherwise the store may only have paused
                self._reserve_s = max(self._reserve_s, min((held.deadline - held.since_s) / 2, RESERVE_S_MAX))
            held.turn.set_result(False)

    def _refusal(self) -> DeadlineExceeded:
        if self._waited_ms:
            return overloaded(self._address)
        return DeadlineExceeded(f"{self._address} has not answered earlier writes, so this one was not sent")


def is_exempt(commands: bytes) -> bool:
    """Return True if these packed writes only finish transactions, and are therefore never held back."""
    if not is_step(commands):
        return False
    from nokv.mvcc.priority import only_finishes  # most programs send no steps
    from nokv.mvcc.requests import decode_step

    return only_finishes(decode_step(commands, b"", b""))


def overloaded(address: str) -> Overloaded:
    return Overloaded(
        f"the store at {address} is overloaded, and cannot take the write before its deadline",
        hint="write less, or allow more time; `nokv hot` shows the load",
    )
