"""A promotion's access to the control plane of its cluster."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from nokv.admin.maintenance.leader import leader_among
from nokv.admin.maintenance.liveness import ClusterState, LivenessProbe, with_probe
from nokv.cluster.clients.blocking import CoordinatorAdmin, run_blocking
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import RegionStatus
from nokv.errors import NoKVError
from nokv.rpc.region import Region
from nokv.rpc.tls import Tls

__all__ = ["HOLD_MS", "ControlPlane"]

logger = logging.getLogger("nokv.promotion")

HOLD_MS = 30_000
"""How long the coordinator keeps a pinned timestamp unless the pin is renewed."""
RENEW_S = 5.0
"""The interval at which `ControlPlane.pinned` renews its pin."""
_T = TypeVar("_T")


class ControlPlane:
    """Blocking calls to the coordinators at the given addresses. Any thread may use it."""

    def __init__(self, coordinators: Sequence[str], tls: Tls | None) -> None:
        self.coordinators = list(coordinators)
        self.tls = tls

    def state(self) -> ClusterState:
        """Return the lease holder's view of the cluster. The next call asks that coordinator first."""
        state = with_probe(self.coordinators, self.tls, LivenessProbe.state)
        self.coordinators = list(dict.fromkeys([state.holder, *self.coordinators]))
        return state

    def call(self, state: ClusterState, send: Callable[[CoordinatorCalls], Coroutine[Any, Any, _T]]) -> _T:
        """Return the result of a call to the lease holder."""
        with CoordinatorAdmin(state.holder, tls=self.tls) as coordinator:
            return run_blocking(send(coordinator.calls))

    def leader(self, state: ClusterState, region: Region) -> tuple[RegionStatus, Region]:
        """Return the status of the region's leader, and its descriptor, which may be newer than the rooted log's."""
        addresses = [state.store(peer.store_id).store.address for peer in region.peers]
        client, status = leader_among(addresses, region.region_id, self.tls)
        client.close()
        assert status.region is not None
        return status, status.region

    def pin(self, timestamp: int) -> int:
        """Keep the versions of `timestamp`, or of a new one if they may be gone, and return that timestamp.

        A `timestamp` of 0 asks for a new one. Automatic placement is paused too, because it could remove the replicas
        in the promoted directory before they are compared with their copies. Both last for about HOLD_MS.
        """
        state = self.state()
        if _places_replicas(state):
            # A request for at least one replica is always met already, but it displaces the automatic placement.
            self.call(state, lambda calls: calls.request_repair(replicas=1, successor=0))
        if timestamp and self.call(state, lambda calls: calls.renew_hold(timestamp, HOLD_MS)):
            return timestamp
        return self.call(state, lambda calls: calls.tso(hold_ms=HOLD_MS))

    @contextmanager
    def pinned(self, timestamp: int) -> Iterator[None]:
        """Repeat `pin` in the background while the body runs. If the body succeeds, placement resumes at once."""
        ended = threading.Event()

        def renew(timestamp: int) -> None:
            while not ended.wait(RENEW_S):
                try:
                    timestamp = self.pin(timestamp)
                except NoKVError as error:
                    logger.debug("the next renewal tries again: %s", error)

        thread = threading.Thread(target=renew, args=(timestamp,), name="nokv-pin", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
        thread.join()

        # A request for 0 replicas withdraws the one with which `pin` has paused the placement.
        try:
            if _places_replicas(state := self.state()):
                self.call(state, lambda calls: calls.request_repair(replicas=0, successor=0))
        except NoKVError as error:
            logger.debug("placement resumes when the pause expires: %s", error)


def _places_replicas(state: ClusterState) -> bool:
    """Return True if the coordinator could move replicas by itself. The repair of a leaving store is not disturbed."""
    stores = state.members().values()
    return state.status.replicas > 0 and not any(view.drains or view.liveness == "offline" for view in stores)
