"""Finds the store that leads a region, and runs requests against it with retries."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TypeVar

from nokv.cluster.clients.blocking import AdminClient, ask_coordinators, first_answer
from nokv.cluster.clients.store import RegionStatus
from nokv.errors import Busy, DeadlineExceeded, EpochNotMatch, NotLeader, NotTrusted, PreconditionFailed, Unavailable
from nokv.rpc.region import Region
from nokv.rpc.tls import Tls

__all__ = [
    "NoLeader",
    "NotYet",
    "Waiter",
    "find_leader",
    "leader_among",
    "leader_soon",
    "leader_status",
    "require",
    "route_of",
    "with_leader",
]

LEADER_HOPS_MAX = 5
"""Maximum number of leader hints that `find_leader` follows."""

_T = TypeVar("_T")


class NotYet(Unavailable):
    """Something that a command waits for has not happened yet. `Waiter.poll` then tries again."""


class NoLeader(Unavailable):
    """The stores answer, but none leads the region. This is temporary if a majority of its voters is running."""

    def __init__(self, message: str) -> None:
        super().__init__(message, hint="if this persists, find the missing members: nokv regions --db HOST:PORT")


@dataclass(slots=True)
class Waiter:
    """The settings of `--wait` and `--poll-interval`. If `wait_s` is 0, a command reports what it started
    and returns.
    """

    wait_s: float = 30.0
    poll_interval_s: float = 0.2
    sleep: Callable[[float], None] = time.sleep
    monotonic: Callable[[], float] = time.monotonic
    progress: Callable[[], object] = lambda: None
    """Returns a value that changes while the awaited work advances. Each change starts `wait_s` again."""

    def poll(self, attempt: Callable[[], _T]) -> _T:
        """Call `attempt` until it returns, and return its result. It raises NotYet or another Unavailable until then.

        Raises DeadlineExceeded with the last reason after `wait_s` without progress.
        """
        deadline, seen = self.monotonic() + self.wait_s, self.progress()
        while True:
            try:
                return attempt()
            except Unavailable as error:
                reason = str(error)
            if self.wait_s and (now := self.progress()) != seen:
                deadline, seen = self.monotonic() + self.wait_s, now
            elif self.monotonic() >= deadline:
                raise DeadlineExceeded(
                    f"after {self.wait_s:g} s: {reason}",
                    hint="run the same command again to resume, or raise --wait",
                )
            self.sleep(self.poll_interval_s)

    def left(self) -> float:
        """Return the timeout for a single call that itself waits for a commit."""
        return max(self.wait_s, 5.0)


def require(condition: object, problem: str) -> None:
    """Raise NotYet with the text `problem` unless `condition` is true."""
    if not condition:
        raise NotYet(problem)


def route_of(coordinators: list[str], key: bytes, tls: Tls | None) -> tuple[Region, str]:
    """Return the region of `key` and the address of its leader, or of another of its stores if that is unknown."""
    return ask_coordinators(coordinators, lambda coordinator: coordinator.route(key), tls)


def find_leader(address: str, region_id: int, tls: Tls | None = None) -> tuple[AdminClient, RegionStatus]:
    """Follow leader hints from the store at `address`. Return the leader's status, and a client to be closed."""
    seen = [address]  # the addresses in the order in which they are asked
    while True:
        client = AdminClient(seen[-1], tls=tls)
        try:
            found = client.region_status(region_id) if len(seen) == 1 else _hinted_status(client, region_id)
            if not found.hosted:
                raise PreconditionFailed(
                    f"the store at {client.address} does not host region {region_id}",
                    hint="give the --addr of a store that does; to list them: nokv regions --db HOST:PORT",
                )
            if found.is_leader:
                return client, found

            # Follow this store's hint, unless it has none, or the hints go in a circle or on for too long.
            if not found.leader_peer_id:
                raise NoLeader(f"region {region_id} has no leader now (asked {client.address})")
            if not found.leader_address:
                raise NoLeader(f"the leader of region {region_id} is store {found.leader_store_id}, address unknown")
            if found.leader_address in seen or len(seen) > LEADER_HOPS_MAX:
                raise NoLeader(f"the stores disagree about the leader of region {region_id}: asked {', '.join(seen)}")
            seen.append(found.leader_address)
        except BaseException:
            client.close()
            raise
        client.close()


def _hinted_status(client: AdminClient, region_id: int) -> RegionStatus:
    """Ask the store that another one named as the leader. Followers name a lost leader until they start an election."""
    try:
        found = client.region_status(region_id)
    except NotTrusted:
        raise
    except Unavailable as error:
        raise NoLeader(f"the last leader of region {region_id} is unreachable: {error}") from error
    if not found.hosted:
        raise NoLeader(f"the last leader of region {region_id}, at {client.address}, no longer hosts it")
    return found


def leader_status(address: str, region_id: int, tls: Tls | None = None) -> RegionStatus:
    """Return the region's status as its leader reports it."""
    client, status = find_leader(address, region_id, tls)
    client.close()
    return status


def leader_among(addresses: list[str], region_id: int, tls: Tls | None = None) -> tuple[AdminClient, RegionStatus]:
    """Like `find_leader`, from the first of these stores that leads to one. Raises Unavailable if none does."""
    try:
        return first_answer(addresses, lambda address: find_leader(address, region_id, tls))
    except PreconditionFailed as error:  # The last store that was asked is still waiting for its replica.
        raise Unavailable(str(error)) from error


def leader_soon(
    address: str,
    region_id: int,
    waiter: Waiter,
    tls: Tls | None = None,
    check: Callable[[RegionStatus], None] = lambda _status: None,
) -> RegionStatus:
    """Return the status from the region's leader. Wait for an election, and while `check` raises NotYet for it."""

    def attempt() -> RegionStatus:
        status = leader_status(address, region_id, tls)
        check(status)
        return status

    return waiter.poll(attempt)


def with_leader(
    address: str,
    region_id: int,
    waiter: Waiter,
    act: Callable[[AdminClient, RegionStatus], None],
    tls: Tls | None = None,
) -> RegionStatus:
    """Run `act` against the leader, and return the leader's status from just before the successful attempt.

    `act` must be safe to repeat, because it is retried if the leader or the region changes, or if the leader is busy.
    """

    def attempt() -> RegionStatus:
        try:
            client, found = find_leader(address, region_id, tls)
            with client:
                act(client, found)
        except (NotLeader, Busy, EpochNotMatch) as error:  # Busy means a lagging learner, or another change.
            raise NotYet(str(error)) from error
        return found

    return replace(waiter, wait_s=waiter.left()).poll(attempt)
