"""Describes the work that a command on one region has left in the other regions of a promoted directory.

A large directory that is promoted to a cluster is split into several regions, while a command changes only one.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from nokv.errors import Unavailable
from nokv.rpc.region import Peer, Region

if TYPE_CHECKING:
    from nokv.cluster.clients.store import StoreCalls


@dataclass(frozen=True, slots=True)
class StoreRegions:
    """The regions of one store. Each method returns a sentence with the next command, or "" if nothing is left."""

    address: str
    store_id: int
    regions: tuple[Region, ...]
    led: frozenset[int]
    """The ids of the regions that the store leads."""
    cluster: str
    """The value of --db in commands."""

    @classmethod
    async def ask(cls, store: StoreCalls, cluster: str) -> StoreRegions:
        """Ask a store for its regions. Raises Unavailable if it does not answer."""
        status = await store.execution_status(brief=True)
        regions = tuple(sorted(await store.hosted_regions(), key=lambda region: region.start_key))
        return cls(store.address, status.store_id, regions, frozenset(status.leader_region_ids), cluster)

    @classmethod
    async def at(cls, store: StoreCalls, cluster: str) -> StoreRegions:
        """Like `ask`, but a store that does not answer has no regions, because the command itself has succeeded."""
        try:
            return await cls.ask(store, cluster)
        except Unavailable:
            return cls(store.address, store_id=0, regions=(), led=frozenset(), cluster=cluster)

    def after_removal(self, region_id: int) -> str:
        """Describe the replicas of a store that the given region no longer has, and the other regions do."""
        changed = next((region for region in self.regions if region.region_id == region_id), None)
        stores = sorted({peer.store_id for region in self.regions for peer in region.peers})
        # If this store no longer has the region, its own replica was the removed one.
        gone = [self.store_id] if changed is None else [number for number in stores if changed.peer_on(number) is None]
        return self.replicas_on(gone[0]) if len(gone) == 1 else ""

    def replicas_on(self, store_id: int) -> str:
        """Describe the replicas that a store still has."""
        if not (left := self._peers_on(store_id)):
            return ""
        region, peer = left[0]
        return (
            f"store {store_id} still has replicas of {_others(len(left))}; empty it with `{self._drain(store_id)}`, "
            f"or remove the next with `{self._command('remove-peer', region, peer)}`"
        )

    def after_transfer(self, successor: int) -> str:
        """Describe the regions that this store still leads, although one has gone to the store `successor`."""
        left = [(region, peer) for region, peer in self._peers_on(successor) if region.region_id in self.led]
        if not left or successor == self.store_id:
            return ""
        region, peer = left[0]
        return (
            f"store {self.store_id} still leads {_others(len(left))}; hand the next over with "
            f"`{self._command('transfer-leader', region, peer)}`, "
            f"or empty the store with `{self._drain(self.store_id)}`"
        )

    def after_expansion(self) -> str:
        """Describe the regions that have fewer voters than others."""
        counts = [len(region.voter_stores()) for region in self.regions]
        most = max(counts, default=0)
        if not (fewer := sum(count < most for count in counts)):
            return ""
        command = f"nokv region replicate --replicas {most} --db {self.cluster}"
        return f"{fewer} of {len(counts)} regions have fewer than {most} replicas: run `{command}`"

    def _peers_on(self, store_id: int) -> list[tuple[Region, Peer]]:
        return [(region, peer) for region in self.regions if (peer := region.peer_on(store_id)) is not None]

    def _drain(self, store_id: int) -> str:
        return f"nokv store drain {store_id} --db {self.cluster}"

    def _command(self, name: str, region: Region, peer: Peer) -> str:
        return f"nokv migrate {name} --addr {self.address} --region {region.region_id} --peer {peer.peer_id}"


def _others(count: int) -> str:
    return "one other region" if count == 1 else f"{count} other regions"
