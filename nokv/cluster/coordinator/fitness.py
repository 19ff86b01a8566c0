"""Decides whether a coordinator should have the lease, by how many stores reach it and how steadily it runs. Pure.

Coordinators do not talk to each other. They compete by waiting: once the lease is free, a coordinator waits no step if
at least half of the stores reach it, one step if fewer do, and two steps if none does. A holder that may not be the
best makes an *offer*. It lets the lease expire, and renews it half a step before an equal competitor would take it. So
the lease moves only to a coordinator that does better, and stays where it is if there is none.

An offer interrupts the timestamps for a moment, so a holder makes one only if a better coordinator may exist. The
stores tell it how well the other coordinators that they reach are doing. If no store reaches it, it can only try.

A *stall* is a pause of the coordinator's process. After several, a holder *cools down*: it stays out of the competition
for two durations of the lease. A coordinator's *reach* is the number of stores that reach it.

All of this only delays appends that `lease.py` allows, so the safety of the lease does not depend on it.
"""

from collections.abc import Collection
from dataclasses import dataclass

from nokv.cluster.control import Reach

CHECK_NS = 250_000_000
"""The interval at which the owner calls `check`."""
STALL_NS = 750_000_000
"""A check that comes this much too late is a stall. A store waits a second for a timestamp."""
STALLS_MAX = 3
"""Maximum number of consecutive stalls."""
CONTACT_NS = 4_000_000_000
"""A heartbeat counts for this long. Differences between coordinators that last no longer are ignored."""
OFFER_PAUSE_NS = 12_000_000_000
"""The pause after offers that no coordinator has taken.

The first offer is repeated after CONTACT_NS, because the better coordinator may just have been unable to reach the
leader of the meta-roots. Its attempt then moves that leadership, but perhaps too late for this offer.
"""
STEP_OF_TTL = 0.3
"""The length of a step, as a share of the lease's duration. Half a step covers the permitted drift of two clocks."""

_NOWHERE = Reach()


@dataclass(frozen=True, slots=True)
class Contact:
    """The report of one store about the answers to its previous heartbeat."""

    answered: bool = True
    """True if the answer of this coordinator arrived."""
    at_advertised: bool = True
    """False if the store does not reach this coordinator at the address that it advertises."""
    standbys: int = 0
    """The number of coordinators without the lease that answered."""
    best_rival: Reach = _NOWHERE
    """The greatest reach that another coordinator has claimed."""
    knows_all_rivals: bool = False
    """True if every coordinator that the store was started with has answered and has named its reach."""
    coordinators: int = 1
    """The number of coordinators that the store calls."""


@dataclass(slots=True)
class _Store:
    """The latest report of a store, and the times of its last heartbeat and of its last good reports."""

    contact: Contact
    heard_ns: int
    answered_ns: int
    advertised_ns: int


class Fitness:
    """The fitness of one coordinator, whose lease lasts `ttl_ns`. `now_ns` is always its monotonic clock.

    `alone` means that no other coordinator can exist, because the meta-root runs inside this process.
    """

    def __init__(self, now_ns: int, ttl_ns: int, *, alone: bool = False) -> None:
        self._step_ns = int(ttl_ns * STEP_OF_TTL)
        self._cooldown_ns = 2 * ttl_ns
        self._alone = alone
        self._checked_ns = now_ns
        self._ran_ns = 0  # the time for which the process has run, without its stalls; the times of `_stores` use it
        self._stalls = 0  # the number of consecutive checks that came too late
        self._stores: dict[int, _Store] = {}
        self._members: Collection[int] = ()
        self._has_standby: bool | None = None  # None until a store has reported
        self._cooldown_until_ns = 0

        # An offer has three phases. While there is a reason for one, `_doubt_ns` grows. Once that is long enough,
        # `_offer_steps` is set, and the renewal is put off. If no other coordinator takes the lease, both return to 0,
        # and `_declined` counts the offer. All three return to 0 when the reason is gone.
        self._doubt_ns = 0  # how long this holder has had a reason to offer the lease
        self._offer_steps = 0  # not 0 during an offer
        self._declined = 0  # the number of consecutive offers that no coordinator has taken
        self.reach = _NOWHERE
        """How many stores reached this coordinator at the last check."""

    def heard_store(self, store_id: int, contact: Contact) -> None:
        """Note a heartbeat. The first after a silence counts as good, because the store cannot know better yet."""
        now_ns, store = self._ran_ns, self._stores.get(store_id)
        if store is None or not self._is_recent(store.heard_ns):
            store = self._stores[store_id] = _Store(contact, heard_ns=now_ns, answered_ns=now_ns, advertised_ns=now_ns)
        store.contact, store.heard_ns = contact, now_ns
        if contact.answered:
            store.answered_ns = now_ns
            if contact.at_advertised:
                store.advertised_ns = now_ns
        self._has_standby = contact.standbys > 0

    def check(self, now_ns: int, members: Collection[int], *, holds_lease: bool) -> str:
        """Return the reason if the holder begins a cooldown or an offer of the lease now, and otherwise "".

        `members` are the ids of the cluster's stores.
        """
        passed_ns, self._checked_ns = now_ns - self._checked_ns, now_ns
        self._stalls = self._stalls + 1 if passed_ns > CHECK_NS + STALL_NS else 0
        ran_ns = min(passed_ns, CHECK_NS)
        self._ran_ns += ran_ns
        self._count_stores(members)

        # A lease holder that keeps stalling lets its lease expire, but only if a standby can take it.
        if holds_lease and self._has_standby and self._stalls >= STALLS_MAX and not self.cools_down(now_ns):
            self._has_standby = False  # until a store reports one again
            self._cooldown_until_ns = now_ns + self._cooldown_ns
            return "its process keeps stalling"

        # An offer interrupts the timestamps, so it begins only when its reason has lasted for a while.
        reason, steps = self._reason_to_offer() if holds_lease else ("", 0)
        if not reason:
            self._doubt_ns = self._offer_steps = self._declined = 0
            return ""
        self._doubt_ns += ran_ns
        if self._offer_steps:  # the offer has begun already
            self._offer_steps = steps
            return ""
        if self._doubt_ns < self._offer_after_ns():
            return ""
        self._offer_steps = steps
        return reason

    def cools_down(self, now_ns: int) -> bool:
        """Return True while the coordinator must neither renew the lease nor ask for it."""
        return now_ns < self._cooldown_until_ns

    def may_campaign(self, free_ns: int, members: Collection[int]) -> bool:
        """Return True if this coordinator has waited long enough for a lease that has been free for `free_ns`."""
        self._count_stores(members)  # A process that has just started has made no check yet.
        steps = self._steps(self.reach.stores)
        # Even with enough stores, wait a step if too few reach the advertised address, or if a rival does better.
        if not steps and (self._steps(self.reach.advertised) or self._is_outranked()):
            steps = 1
        return not steps or free_ns >= steps * self._step_ns

    def may_renew(self, free_ns: int) -> bool:
        """Return False during an offer, and end one that is over. `free_ns` is negative until the lease expires."""
        if not self._offer_steps:
            return True
        if free_ns < (self._offer_steps - 0.5) * self._step_ns:  # half a step before an equal competitor
            return False
        self._doubt_ns = self._offer_steps = 0
        self._declined += 1
        return True

    def claimed_reach(self, now_ns: int) -> Reach:
        """Return the reach to tell the other coordinators. One that would serve badly claims none."""
        return _NOWHERE if self._stalls or self.cools_down(now_ns) else self.reach

    @property
    def has_rivals(self) -> bool:
        """True if a store that is still reporting knows of another coordinator, which need not be running."""
        return any(store.contact.coordinators > 1 for store in self._stores.values())

    @property
    def settled_reach(self) -> Reach | None:
        """The reach, or None if the cluster has no store, or if the stores may not have connected yet."""
        return self.reach if self._members and self._ran_ns >= CONTACT_NS else None

    def _is_recent(self, time_ns: int) -> bool:
        return self._ran_ns - time_ns < CONTACT_NS

    def _count_stores(self, members: Collection[int]) -> None:
        """Forget the stores that have fallen silent, and update `reach`."""
        self._members = members
        self._stores = {store_id: store for store_id, store in self._stores.items() if self._is_recent(store.heard_ns)}
        reaching = self._reaching()
        self.reach = Reach(len(reaching), sum(self._is_recent(store.advertised_ns) for store in reaching))

    def _reaching(self) -> list[_Store]:
        """Return the cluster's stores that have recently received an answer of this coordinator."""
        stores = self._stores.items()
        return [store for store_id, store in stores if store_id in self._members and self._is_recent(store.answered_ns)]

    def _steps(self, stores: int) -> int:
        """Return how many steps a coordinator waits if this number of stores reach it."""
        if self._alone or 2 * stores >= len(self._members):
            return 0
        return 1 if stores else 2

    def _is_outranked(self) -> bool:
        """Return True if a store has reported another coordinator with a greater reach."""
        return any(store.contact.best_rival > self.reach for store in self._reaching())

    def _reason_to_offer(self) -> tuple[str, int]:
        """Return why another coordinator may do better, or "", and the number of steps that an offer must cover."""
        steps = self._steps(self.reach.stores)
        if steps == 2:
            return "no store reaches it", steps
        if self._is_outranked():
            return "more stores reach another coordinator at the address that it advertises", 2
        if steps and not all(store.contact.knows_all_rivals for store in self._reaching()):
            return f"only {self.reach.stores} of {len(self._members)} stores reach it", steps
        return "", 0

    def _offer_after_ns(self) -> int:
        """Return how long a reason must last before the holder acts on it."""
        if self._declined > 1 or self._has_standby is False:  # an offer would probably be declined
            return OFFER_PAUSE_NS
        if self._declined:
            return CONTACT_NS
        has_just_lost_all = self._has_standby and not self.reach.stores  # That has taken CONTACT_NS to notice.
        return 0 if has_just_lost_all else CONTACT_NS
