"""Leases. Grants and expiries go through the log, but each member keeps its own deadlines.

A deadline counts from when this member applied the renewal, so it is never earlier than the client expects. An expiry
command names the renewal that ran out, and has no effect if a later renewal precedes it in the log.

Only a lease's first renewal in a term has to go through the log. It marks the lease as *kept alive*, and the leader may
then renew it in memory (`extend`). Every member gives such a lease its full TTL from the end of that term. Unlike in
etcd, an election does not prolong the other leases.

A member's deadlines therefore miss the last leader's renewals until it has applied an entry of a later term.
`member/expiries.py` decides when it may act on them.

A renewal that has to wait, for the log or for the leader's answer, may fail through no fault of its client. When the
wait ends, the member therefore *spares* the lease: it proposes no expiry for one TTL, so that the client can try again.
"""

import heapq
import math
from collections.abc import Container
from dataclasses import dataclass
from struct import Struct

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.core.keyspace import Keyspace
from nokv.gateways.etcd.core.steps import Steps

TTL_S_MIN = 2
TTL_S_MAX = 9_000_000_000
RETRY_S = 1.0
"""An expiry that has not been applied after this time is proposed again."""
UNCONFIRMED_S = 0.5
"""A leader may go on renewing for this long after its term has ended. All members must assume the same number."""
_PREFIX, _PREFIX_END = b"l", b"m"  # The rows of all leases are between these two keys.
_KEY = Struct(">cq")  # _PREFIX and the lease id
_ROW = Struct(">qQ")  # the TTL, and the index of the last logged renewal
_NEVER = -math.inf  # the time of an event that has not happened; `max` prefers every real time to it


@dataclass(slots=True)
class _Term:
    """One Raft term. All leases that were kept alive in it share this object, so ending it prolongs them at once."""

    ended_s: float = _NEVER


@dataclass(slots=True)
class Lease:
    """One lease, as this member sees it. All times are on the lease clock, `Leases.now_s`.

    A lease is in one of four states. Only one that is kept alive may be renewed in memory.

        state        entered by                     recognized by
        granted      `grant`                        `kept_in` is None
        loaded       reading the stored row         `restarted`
        kept alive   `renew`, from any state        `kept_in` is the current term, and not `restarted`
        carried over `end_term`, if kept alive      `kept_in` is an earlier term, and not `restarted`

    In any state, `due` marks a lease that has run out as `expiring`. The log then decides: either the expiry deletes
    the lease, or a renewal comes first and clears the mark.
    """

    ttl_s: int
    renewed_index: int
    """The Raft index of the grant or of the last logged renewal."""
    renewed_s: float
    """The time from which the TTL counts."""
    kept_in: _Term | None = None
    """The last term whose leader may have renewed it in memory."""
    restarted: bool = False
    """True if the deadline counts from this member's start, and not from a renewal that it has applied."""
    spared_s: float = _NEVER
    """The time of the last `spare`. It is not part of `deadline_s`, because the other members do not know of it."""
    expiring: bool = False
    """True if this member has proposed an expiry that names `renewed_index`."""

    @property
    def deadline_s(self) -> float:
        """The time at which the lease runs out, allowing for renewals that a former leader may have made in memory."""
        unseen_s = _NEVER if self.kept_in is None else self.kept_in.ended_s + UNCONFIRMED_S
        return max(self.renewed_s, unseen_s) + self.ttl_s


class Leases:
    """The leases of one member. Each is stored in a row, but its deadline exists only in memory.

    The parameter `index` is always the index of the Raft entry that is being applied."""

    def __init__(self, keyspace: Keyspace) -> None:
        self.now_s = 0.0
        """The lease clock, which the owner advances."""
        self.live: dict[int, Lease] = {}
        self._keyspace = keyspace
        self._term = _Term()
        self._queue: list[tuple[float, int]] = []  # a heap of (time of the next check, lease id)
        # Load the stored leases. Each gets its full TTL from now, which is 0 on the lease clock.
        for key, row in keyspace.rows.scan(_PREFIX, _PREFIX_END):
            ttl_s, renewed_index = _ROW.unpack(row)
            _, lease_id = _KEY.unpack(key)
            self.live[lease_id] = Lease(ttl_s, renewed_index, renewed_s=0.0, kept_in=self._term, restarted=True)
        self._rebuild_queue()

    def _rebuild_queue(self) -> None:
        self._queue = sorted((lease.deadline_s, lease_id) for lease_id, lease in self.live.items())

    def grant(self, lease_id: int, ttl_s: int, index: int) -> int:
        """Create a lease, and return the TTL that it was granted."""
        if ttl_s > TTL_S_MAX:
            raise errors.LEASE_TTL_TOO_LARGE()
        if lease_id in self.live:
            raise errors.LEASE_EXISTS()
        lease = self.live[lease_id] = Lease(max(ttl_s, TTL_S_MIN), index, self.now_s)
        self._keyspace.rows.pending[_KEY.pack(_PREFIX, lease_id)] = _ROW.pack(lease.ttl_s, index)
        heapq.heappush(self._queue, (lease.deadline_s, lease_id))
        return lease.ttl_s

    def renew(self, lease_id: int, index: int) -> int:
        """Renew a lease and return its TTL, or 0 if it does not exist."""
        lease = self.live.get(lease_id)
        if lease is None:
            return 0
        lease.renewed_s = max(self.now_s, lease.deadline_s - lease.ttl_s)  # A renewal never shortens a lease.
        lease.renewed_index = index
        lease.kept_in = self._term
        lease.restarted = lease.expiring = False
        self._keyspace.rows.pending[_KEY.pack(_PREFIX, lease_id)] = _ROW.pack(lease.ttl_s, index)
        return lease.ttl_s

    def is_kept_alive(self, lease_id: int) -> bool:
        """Return True if a renewal of the lease has been applied in this term."""
        lease = self.live.get(lease_id)
        return lease is not None and lease.kept_in is self._term and not lease.restarted

    def extend(self, lease_id: int) -> int:
        """On the leader, renew a lease without the log and return its TTL. Return 0 if the log has to decide.

        That is so for the first renewal in a term, and once an expiry has been proposed."""
        if not self.is_kept_alive(lease_id) or (lease := self.live[lease_id]).expiring:
            return 0
        lease.renewed_s = max(lease.renewed_s, self.now_s)
        return lease.ttl_s

    def spare(self, lease_id: int) -> None:
        """Keep `due` from returning a lease for one TTL, so that its client can repeat a renewal that has failed."""
        if (lease := self.live.get(lease_id)) is not None:
            lease.spared_s = self.now_s

    def end_term(self) -> None:
        """Note that a new term begins. The leases that were kept alive in the last one get their full TTL from now."""
        self._term.ended_s = self.now_s
        self._term = _Term()

    def revoke(self, lease_id: int) -> Steps[None]:
        """Delete a lease and its keys. Each `yield` is a possible pause, and gives the number of keys just deleted."""
        if lease_id not in self.live:
            raise errors.LEASE_NOT_FOUND()
        keyspace = self._keyspace
        for keys in keyspace.attached(lease_id):
            for key in keys:
                keyspace.delete(keyspace.heads(key, b""))
            yield len(keys)
        del self.live[lease_id]
        keyspace.rows.pending[_KEY.pack(_PREFIX, lease_id)] = None
        if len(self._queue) > 2 * len(self.live) + 64:  # Most of the heap is revoked leases.
            self._rebuild_queue()

    def expire(self, lease_id: int, renewed_index: int) -> Steps[None]:
        """Revoke a lease, unless it has been renewed since the renewal that ran out."""
        lease = self.live.get(lease_id)
        if lease is None or lease.renewed_index != renewed_index:
            raise errors.LEASE_NOT_FOUND()
        yield from self.revoke(lease_id)

    @property
    def next_check_s(self) -> float:
        """No lease is due before this time."""
        if not self._queue:
            return math.inf
        check_s, _ = self._queue[0]
        return check_s

    def due(self, count_max: int, until_s: float, renewing: Container[int]) -> list[tuple[int, int]]:
        """Return the arguments of `expire` for up to `count_max` leases whose time was up at `until_s`.

        The leases in `renewing` are left out."""
        found: list[tuple[int, int]] = []
        while self.next_check_s <= until_s and len(found) < count_max:
            _, lease_id = heapq.heappop(self._queue)
            if (lease := self.live.get(lease_id)) is None:
                continue
            # A lease that was renewed or spared goes back into the heap for its new time. One that has run out is
            # checked again after RETRY_S, in case its expiry is not applied.
            check_s = max(lease.deadline_s, lease.spared_s + lease.ttl_s)
            if check_s <= until_s:
                check_s = until_s + RETRY_S
                if lease_id not in renewing:
                    lease.expiring = True
                    found.append((lease_id, lease.renewed_index))
            heapq.heappush(self._queue, (check_s, lease_id))
        return found
