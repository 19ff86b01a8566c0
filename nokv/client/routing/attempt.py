"""The parts of one attempt at a call: running its requests concurrently, decoding answers, and reporting failures."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from nokv._ext.cluster.calls import unpacked
from nokv._ext.cluster.protowire import RegionReply
from nokv.client.routing.routes import Route
from nokv.errors import Conflict, Indeterminate, KeyLocked, NoKVError
from nokv.pb import kv_pb2

GROUPS_UNDER_WAY_MAX = 16
"""Maximum number of concurrent requests of one call. Each carries a group of commands for one region."""


class Again(Exception):
    """The attempt should be repeated: after a pause, or `at_once` if the route has been updated."""

    def __init__(self, cause: NoKVError, *, at_once: bool = False) -> None:
        super().__init__(str(cause))
        self.cause = cause
        self.at_once = at_once


def unanswered(reason: str) -> Indeterminate:
    """Return the error of a write that may have reached a server, and whose outcome the client has not learnt.

    This is the only case in which a call raises Indeterminate. Every other error means that nothing was written."""
    return Indeterminate(reason, hint="read a key that it wrote to learn whether the write happened")


class Doubt:
    """Tracks whether a write may have happened, while its deciding step is repeated until it is answered.

    While an attempt is unanswered, an error that leaves the `with` block becomes Indeterminate. Only a Conflict
    proves that the earlier attempt has failed too."""

    def __init__(self) -> None:
        self.unsure = False

    def __enter__(self) -> Doubt:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if self.unsure and isinstance(error, NoKVError) and not isinstance(error, (Conflict, Indeterminate)):
            raise unanswered(f"the write was sent, and the call ended before its answer: {error}") from None


class Round:
    """Runs the requests of one attempt concurrently. After a permanent failure no further request begins."""

    def __init__(self) -> None:
        self.again: list[int] = []  # the positions of the items that need another attempt
        self.causes: list[Again] = []
        self.failures: list[NoKVError] = []
        self._limiter = asyncio.Semaphore(GROUPS_UNDER_WAY_MAX)

    async def run(self, act: Callable[[Route, list[int]], Awaitable[None]], route: Route, part: list[int]) -> None:
        """Call `act` for the items of one region, whose positions are `part`. Record a failure instead of raising."""
        try:
            async with self._limiter:
                if not self.failures:
                    await act(route, part)
        except Again as cause:
            self.causes.append(cause)
            self.again.extend(part)
        except NoKVError as error:
            self.failures.append(error)


class Overtaking:
    """Notices that new transactions overtake a call that waits for a lock.

    Commits that follow each other can keep a key locked without a gap, so such a call must stop waiting.
    """

    def __init__(self) -> None:
        self._first: dict[bytes, int] = {}  # by key: the start_ts of the first lock that the call has met there

    def shows_in(self, error: NoKVError) -> bool:
        """Return True if `error` names a key that an earlier attempt found locked by another transaction.

        The first lock that is met on each key is recorded for that comparison.
        """
        if not isinstance(error, KeyLocked):
            return False
        from nokv.cluster.mvcc.locks import decode_lock  # most programs never meet a lock

        assert isinstance(error.lock, tuple)
        key, record = error.lock
        start_ts = decode_lock(record).start_ts
        first_ts = self._first.setdefault(key, start_ts)
        return first_ts != start_ts


def error_of(reply: RegionReply) -> kv_pb2.RegionError | None:
    """Return the error of a reply, or None if it reports a success."""
    error = kv_pb2.RegionError.FromString(reply.error)
    return error if error.kind else None


def results_of(data: bytes, count: int, *, partial: bool = False) -> list[Any]:
    """Decode the `count` results of a reply, or at least one if `partial`. Raise Again for a locked key."""
    results = unpacked(data, count, partial)
    for result in results:
        if isinstance(result, KeyLocked):
            raise Again(result)
    return results
