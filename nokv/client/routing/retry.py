"""Decides what to do after a failed attempt. Pure: it has the action for each kind of region error, and the backoff.

A write may be retried at once if the reply says that nothing was proposed. It is never retried if its outcome is
unknown (`Indeterminate`). A put looks harmless to repeat, but another client's write may have come between the two
attempts.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from nokv.errors import Indeterminate, NoKVError, NotSupported
from nokv.rpc.errors import RegionErrorKind, error_of_kind


class Action(Enum):
    FAIL = auto()  # raise the error to the caller
    AGAIN = auto()  # wait, then try the same store again
    LEADER = auto()  # follow the leader that the error names, if any
    REGIONS = auto()  # update the routes from the regions in the error, if any
    ROUTE = auto()  # the route is wrong: ask the coordinator


@dataclass(frozen=True, slots=True)
class Verdict:
    action: Action
    error: NoKVError


_ACTIONS = {
    RegionErrorKind.NOT_LEADER: Action.LEADER,
    RegionErrorKind.EPOCH_NOT_MATCH: Action.REGIONS,
    RegionErrorKind.REGION_NOT_FOUND: Action.LEADER,  # After a move, the other members answer without a coordinator.
    RegionErrorKind.KEY_NOT_IN_REGION: Action.ROUTE,
    RegionErrorKind.STORE_NOT_MATCH: Action.ROUTE,
    RegionErrorKind.BUSY: Action.AGAIN,
    RegionErrorKind.DEADLINE: Action.AGAIN,
}
"""The action for each kind of error that is retried. Every other kind is raised to the caller."""


def judge(kind: int, message: str, *, write: bool) -> Verdict:
    """Return the action and the exception for a region error.

    An unknown kind comes from a newer store. The call then fails, because the client cannot tell whether the request
    was proposed.
    """
    try:
        known = RegionErrorKind(kind)
    except ValueError:
        unknown = f"the store answered with an error of unknown kind {kind}: {message}"
        return Verdict(Action.FAIL, Indeterminate(unknown) if write else NotSupported(unknown))
    action = _ACTIONS.get(known, Action.FAIL)
    if known is RegionErrorKind.INDETERMINATE and not write:
        action = Action.AGAIN  # a read changes nothing
    return Verdict(action, error_of_kind(known)(message or known.name.lower().replace("_", " ")))


class Backoff:
    """Exponential backoff with jitter. The n-th wait is between half and all of min(cap, base * 2**n)."""

    def __init__(self, randrange: Callable[[int], int], *, base_ms: int = 8, cap_ms: int = 400) -> None:
        assert 0 < base_ms <= cap_ms
        self.cause: NoKVError | None = None
        """Why the latest attempt has failed."""
        self._randrange = randrange
        self._limit_ms = base_ms
        self._cap_ms = cap_ms

    def next_s(self) -> float:
        """Return the next wait in seconds, and double the limit for the one after it."""
        limit_us = self._limit_ms * 1000
        self._limit_ms = min(self._cap_ms, self._limit_ms * 2)
        half_us = limit_us // 2
        jitter_us = self._randrange(half_us + 1)  # from 0 to `half_us`, inclusive
        return (half_us + jitter_us) / 1_000_000
