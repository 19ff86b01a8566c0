"""Keeps a coordinator's knowledge of the meta-roots and of the other coordinators current. One event loop.

The rooted log lists the meta-roots, but no coordinators. Those introduce themselves to the stores (`introductions.py`),
and each store's heartbeat names the ones that it reaches. A coordinator passes that list on to its clients. If all of
its own meta-roots are gone, as after a long time without power, it asks the other coordinators for the present ones.

The *rooted log* is the meta-roots' log of the cluster's metadata, and the *truth* is the state that it describes.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping

from nokv.cluster.coordinator.follower import CatchUp
from nokv.cluster.coordinator.node import CoordinatorNode
from nokv.cluster.coordinator.placement import host_of
from nokv.errors import NoKVError
from nokv.pb import coordinator_pb2 as pb
from nokv.rpc.folder import SiteFolder
from nokv.rpc.http2.status import RpcError
from nokv.rpc.methods import method
from nokv.rpc.region import StoreState
from nokv.rpc.transport import Channels

log = logging.getLogger("nokv.coordinator")

PAUSE_S = 1.0
"""The pause between two rounds of `run`."""
TIMEOUT_S = 1.0
"""The time that another coordinator gets to answer."""
SILENT_ROUNDS_MAX = 10
"""A coordinator that no store has named for this many rounds is forgotten, unless its host still has a store."""
COORDINATORS_MAX = 16
"""Maximum number of addresses that are passed on. Any one of them leads a client to the lease holder."""


class Discovery:
    """Follows the addresses of the meta-roots and coordinators, for one coordinator.

    `root_addresses` is the list of the coordinator's `RootClient`, and is changed in place. `roots` and `coordinators`
    are the configured addresses. `folder` records what is learned, for the next start.
    """

    def __init__(
        self,
        node: CoordinatorNode,
        channels: Channels,
        root_addresses: list[str],
        roots: Mapping[int, str],
        coordinators: Iterable[str],
        folder: SiteFolder | None,
    ) -> None:
        self.coordinators: list[str] = []
        """The advertised addresses of the cluster's coordinators, including those that are down for a while."""
        self._node = node
        self._channels = channels
        self._root_addresses = root_addresses
        self._configured_roots = roots
        self._folder = folder
        # By address, the rounds since a store last named that coordinator. A configured one starts as long silent.
        self._silent_rounds = dict.fromkeys(coordinators, SILENT_ROUNDS_MAX)

    def heard_of(self, addresses: Iterable[str]) -> None:
        """Note the coordinators that a store has just reached."""
        self._silent_rounds.update((address, 0) for address in addresses if address)

    async def run(self) -> None:
        """In each round, follow the truth if it is current, and otherwise ask the other coordinators for meta-roots."""
        while True:
            if self._node.follower.catch_up() is CatchUp.CURRENT:
                await self._follow_truth()
            elif self._root_addresses and (self._node.cluster.value or self._folder):
                # Without an id or a site's certificate, a store of another cluster could lead this coordinator there.
                others = sorted(self._silent_rounds.keys() - {self._node.lease.address})
                await asyncio.gather(*map(self._ask_for_roots, others))
            await asyncio.sleep(PAUSE_S)

    async def _follow_truth(self) -> None:
        """Update the addresses of the meta-roots and of the coordinators, and record them in the folder."""
        truth = self._node.view.truth

        # 1. The meta-roots. One without an address has left.
        roots = {number: root.address for number, root in truth.roots.items() if root.address}
        if roots and self._root_addresses:
            # A configured address wins, because the advertised one may be meant for another network.
            left = truth.roots.keys() - roots.keys()
            wanted = {**roots, **self._configured_roots}
            self._root_addresses[:] = dict.fromkeys(wanted[number] for number in wanted if number not in left)

        # 2. The coordinators. A machine is retired when all of its stores have been removed.
        gone = {number for number, store in truth.stores.items() if store.state is StoreState.TOMBSTONE}
        hosts = {host_of(store.address) for number, store in truth.stores.items() if number not in gone}
        retired = {host_of(truth.stores[number].address) for number in gone} - hosts
        self.heard_of([self._node.lease.address])
        self._silent_rounds = {
            address: rounds + 1
            for address, rounds in self._silent_rounds.items()
            if rounds < SILENT_ROUNDS_MAX or host_of(address) in hosts
        }
        # The coordinator of a machine that has left may still run, but not for long.
        staying = sorted(self._silent_rounds, key=lambda address: (host_of(address) in retired, address))
        self.coordinators = staying[:COORDINATORS_MAX]

        # 3. The site's folder, which also learns whether its own store and meta-root have left the cluster.
        if (folder := self._folder) is not None:
            has_left = folder.number in gone and folder.number not in roots
            try:
                await asyncio.to_thread(folder.learn, truth.cluster_id, self.coordinators, roots, has_left=has_left)
            except NoKVError as error:
                log.warning("%s", error)

    async def _ask_for_roots(self, address: str) -> None:
        """Add the meta-roots that the coordinator at `address` knows, if its view is current."""
        ask = method(self._channels.get(address), pb.DESCRIPTOR, "Coordinator", "Status")
        try:
            status = await ask(pb.CoordinatorStatusRequest(), timeout=TIMEOUT_S)
        except RpcError as error:
            log.debug("the coordinator at %s names no meta-roots: %s", address, error)
            return
        if status.view.catch_up == CatchUp.CURRENT.value:
            new = [root.address for root in status.meta_roots if root.address not in self._root_addresses]
            if new:
                log.info("the coordinator at %s knows further meta-roots: %s", address, ", ".join(new))
                self._root_addresses += new
