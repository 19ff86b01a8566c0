"""Tests a cluster with the first steps of a transaction: it takes a timestamp, and reads at it. Nothing is written.

The timestamp comes from the address that the lease holder advertises. Not every region is read, because that would wake
all idle regions. Regions with the same leader and the same stores use the same links, so one stands for all of them.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from nokv.admin.core.admin import Admin
from nokv.errors import (
    Busy,
    DeadlineExceeded,
    EpochNotMatch,
    KeyLocked,
    KeyNotInRegion,
    NoKVError,
    NotFound,
    NotLeader,
    RegionNotFound,
    Unavailable,
)
from nokv.rpc.region import PeerRole

HOLD_MS = 10_000
"""How long the versions at the timestamp are kept for the reads."""
READS_MAX = 64
"""Maximum number of regions that are read, unless more stores than this lead a region."""

_NO_FAILURE = (EpochNotMatch, KeyLocked, KeyNotInRegion, NotFound, NotLeader, RegionNotFound)
"""The region has just changed, or a transaction is writing the key, so a client would retry at once. NotFound is the
right answer if the region begins in a family that was dropped."""


class LedRegion(NamedTuple):
    """A region, the store that claims to lead it, and the stores of its voters."""

    region_id: int
    leader: int
    voters: frozenset[int]


@dataclass(slots=True)
class Probes:
    """The failures of one round of probes."""

    holder_address: str = ""
    timestamp_error: str = ""
    read_errors: dict[int, tuple[int, str]] = field(default_factory=dict)
    """Maps the id of a store to (region id, error) of a read that has failed there."""
    unheard: set[tuple[int, int]] = field(default_factory=set)
    """The pairs of stores (leader, voter) in which the leader gets no answers from the voter."""
    met_busy: bool = False
    """True if a read has failed with Busy. A merge causes that briefly, so it is a problem only if it lasts."""

    @property
    def failed(self) -> bool:
        return bool(self.timestamp_error or self.read_errors or self.unheard)


async def run_probes(
    admin: Admin, holder: str, address: str, regions: Iterable[LedRegion], stores: Mapping[int, str]
) -> Probes:
    """Probe the lease holder at its advertised `address`, and a sample of `regions`. `stores` maps ids to addresses."""
    probes = Probes(address)
    try:
        coordinator = admin.coordinator(address)
        answering = (await coordinator.status_message()).coordinator_id
        if answering != holder:
            probes.timestamp_error = f"{answering} answers there"
            return probes
        timestamp = await coordinator.tso(hold_ms=HOLD_MS)
    except NoKVError as error:
        probes.timestamp_error = str(error)
        return probes
    await admin.each(_read(admin, stores[led.leader], led, timestamp, probes) for led in _sample(regions))
    return probes


def _sample(regions: Iterable[LedRegion]) -> list[LedRegion]:
    """Return one region of each leading store, and then one for each other combination of a leader and its voters."""
    kinds = list({(region.leader, region.voters): region for region in regions}.values())
    of_each_store = list({region.leader: region for region in kinds}.values())
    return list(dict.fromkeys([*of_each_store, *kinds]))[: max(READS_MAX, len(of_each_store))]


async def _read(admin: Admin, address: str, led: LedRegion, timestamp: int, probes: Probes) -> None:
    """Read one region at its leader, and add a failure and the voters that do not answer the leader to `probes`."""
    try:
        store = admin.store(address)
        status = await store.region_status(led.region_id)
        if status.region is None or not status.is_leader:
            return
        inactive = {member.peer_id for member in status.progress if not member.active}
        for peer in status.region.peers:
            if peer.role is PeerRole.VOTER and peer.peer_id in inactive:
                probes.unheard.add((led.leader, peer.store_id))
        try:
            await store.read_at(led.region_id, status.region.start_key, timestamp)
        except Unavailable as error:
            # This is also the error of a region that has just been merged away or moved.
            if isinstance(error, DeadlineExceeded) or (await store.region_status(led.region_id)).hosted:
                raise
    except _NO_FAILURE:
        return
    except NoKVError as error:
        probes.read_errors[led.leader] = (led.region_id, str(error))
        probes.met_busy |= isinstance(error, Busy)
