"""Slows down a client's requests to a store that is behind. It belongs to one event loop.

Even receiving and refusing a request takes a store's time, so the excess has to wait in the client. The client limits
the bytes that it has under way, and adapts that window to keep their wait at the store near a target, as LEDBAT does
(RFC 6817). It measures the wait of reads itself. That of writes comes from the store (raftstore/kv/backlog.py), because
their time includes locks and disks.

One rule holds here, in `pacing.py` and in `batches.py`: only calls to a store that is known to be behind are held back.
The evidence is a wait that the store reports, or a time on the `WaitClock`, which leaves out the program's own time.
"""

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from nokv._ext.cluster.transaction import is_step
from nokv.errors import DeadlineExceeded, Overloaded

BEHIND_MS = 100
"""A store gets a throttle when a write has waited there for this long."""
STALLED_S = 0.25
"""It also gets one after this much silence, because requests may be piling up in its sockets."""
WRITE_TARGET_S = 0.5
READ_TARGET_S = 0.25
REQUEST_BYTES = 512
"""A request counts with this much more than its size."""
WINDOW_BYTES_MIN = 4096
"""A request that is larger than the window is sent alone."""
RESERVE_S_MAX = 2.5
"""The upper limit of the reserve, which is the time that a request must have left in order to be sent."""


class _Held(NamedTuple):
    """A request that waits for room in the window."""

    turn: asyncio.Future[bool]  # becomes True when the request may be sent, and False if it is refused
    size: int
    since_s: float
    deadline: float


class Throttle:
    """The reads, or the writes, of one client to the store at `address`. They are sent in the order of their arrival.

    A burst may use all the time that its calls have. Once a request has run out of time, the load is more than a burst,
    and each later one would be sent just before its deadline. So until the queue is empty again, requests are refused
    while they still have a reserve of time.
    """

    def __init__(self, address: str, *, write: bool) -> None:
        self._address = address
        self._write = write
        self._target_s = WRITE_TARGET_S if write else READ_TARGET_S
        self._loop = asyncio.get_running_loop()
        self._window: float = WINDOW_BYTES_MIN
        self._under_way = 0  # in bytes, like the window
        self._held: deque[_Held] = deque()
        self._delay_s: float | None = None  # the delay of the latest answer, or None before the first one
        self._reserve_s = 0.0  # set by a refusal, and 0 again once no request is held

    @property
    def is_needed(self) -> bool:
        """False once the store has answered promptly, and no request is held."""
        return bool(self._held) or self._delay_s is None or self._delay_s * 1000 >= BEHIND_MS

    @property
    def has_answered(self) -> bool:
        """False while the store has only been silent, which may mean that it hangs and not that it is overloaded."""
        return self._delay_s is not None

    def check(self) -> None:
        """Assert that no request is held without another one under way, whose end will release it."""
        assert self._under_way >= 0
        assert self._under_way or not self._held, "a request is held forever"

    async def enter(self, size: int, deadline: float) -> bool:
        """Wait until a request of this size may be sent, and return True if it had to wait. Raises DeadlineExceeded.

        Call `leave` when the request has ended.
        """
        held = _Held(self._loop.create_future(), size, self._loop.time(), deadline)
        if deadline - held.since_s <= self._reserve_s:
            raise self._refusal()

        # Join the queue. If the window has room, the turn comes at once.
        self._held.append(held)
        self._send_held()
        if held.turn.done() and held.turn.result():
            return False

        # Otherwise wait for the turn, until only the reserve is left.
        timer = self._loop.call_at(deadline - self._reserve_s, self._refuse, held)
        try:
            if not await held.turn:
                raise self._refusal()
        except asyncio.CancelledError:
            # The turn may have come just before the cancellation. Its room must then be given back.
            if not held.turn.cancelled() and held.turn.result():
                self.leave(size)
            raise
        finally:
            timer.cancel()
        return True

    @contextmanager
    def overtaken(self, size: int) -> Iterator[None]:
        """Count a request that must not wait, so that new work begins no faster than old work is finished."""
        self._under_way += size + REQUEST_BYTES
        try:
            yield
        finally:
            self.leave(size)

    def answered(self, size: int, waited_s: float, delay_s: float) -> None:
        """Adapt the window to an answer. It at most doubles or halves in one round trip.

        `waited_s` is the wait that the store has reported. The answer took `delay_s` longer than its fastest one.
        """
        self._delay_s = max(waited_s, delay_s)
        # `change` is 1 without any wait, 0 at the target, and at least -0.5. The window grows only while it holds
        # requests back.
        change = max(1 - (waited_s if self._write else delay_s) / self._target_s, -0.5)
        if change < 0 or self._held:
            self._window = max(WINDOW_BYTES_MIN, self._window + change * (size + REQUEST_BYTES))

    def leave(self, size: int) -> None:
        """Give back the room of a request that has ended, and let held requests use it."""
        self._under_way -= size + REQUEST_BYTES
        self._send_held()

    def _send_held(self) -> None:
        """Fill the window once half of it is free, so that the requests share a message."""
        if len(self._held) > 1 and self._under_way > self._window / 2:
            return
        now_s, expected_s = self._loop.time(), min(self._delay_s or 0, self._target_s)
        while self._held and self._under_way < self._window:
            held = self._held.popleft()
            # Refuse a request that has no more time left than the reserve, or than its answer is expected to take. The
            # expected time counts only as far as the request has waited already.
            if held.deadline - now_s <= max(self._reserve_s, min(expected_s, now_s - held.since_s)):
                self._refuse(held)
            elif not held.turn.done():
                self._under_way += held.size + REQUEST_BYTES
                held.turn.set_result(True)
        if not self._held:
            self._reserve_s = 0.0

    def ran_out(self, had_s: float) -> None:
        """Note that a request has run out of time, here or at the store. Later ones need half of it as a reserve."""
        self._reserve_s = max(self._reserve_s, min(had_s / 2, RESERVE_S_MAX))

    def _refuse(self, held: _Held) -> None:
        """End the wait of a request that has too little time left."""
        if not held.turn.done():
            if self.has_answered:
                self.ran_out(held.deadline - held.since_s)
            held.turn.set_result(False)

    def _refusal(self) -> DeadlineExceeded:
        """Return the error for a request that is not sent."""
        if not self.has_answered:
            return DeadlineExceeded(f"{self._address} has not answered earlier requests, so this one was not sent")
        return overloaded(self._address)


def is_exempt(commands: bytes) -> bool:
    """Return True if these packed writes only finish transactions, and are therefore never held back."""
    if not is_step(commands):
        return False
    from nokv.cluster.mvcc.requests import decode_step, only_finishes  # most programs send no steps

    return only_finishes(decode_step(commands, b"", b""))


def overloaded(address: str) -> Overloaded:
    return Overloaded(
        f"the store at {address} is overloaded, and cannot take the call before its deadline",
        hint="reduce the load, or allow more time; `nokv hot` shows the load",
    )
