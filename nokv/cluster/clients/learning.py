"""A store's record of the coordinators that have introduced themselves (`nokv/cluster/coordinator/introductions.py`).

Nothing here is durable, because a coordinator introduces itself again whenever the heartbeats stop.
"""

import logging
from collections.abc import Iterable, Mapping

from nokv.cluster.coordinator.follower import CatchUp
from nokv.errors import Busy
from nokv.pb import coordinator_pb2 as pb

log = logging.getLogger("nokv.raftstore")

LEARNED_MAX = 16
"""Maximum number of learned addresses. Further coordinators are refused until some have been forgotten."""
MISSED_MAX = 10
"""A learned address is forgotten after this many consecutive heartbeats without an answer."""


class LearnedCoordinators:
    """Keeps the learned addresses in `addresses`, the list of a dispatcher. Use it on one event loop.

    The addresses that the list has at first are the configured ones, and are never removed.
    """

    def __init__(self, addresses: list[str]) -> None:
        self._addresses = addresses
        self._missed: dict[str, int] = {}  # learned address -> the heartbeats since its last answer
        self._configured: dict[str, tuple[str, str]] = {}  # address -> the id and advertised address in its last answer

    def __contains__(self, address: str) -> bool:
        return address in self._missed

    def is_new(self, coordinator_id: str, address: str) -> bool:
        """Return False if the store already calls this coordinator, even under another address."""
        return address not in self._addresses and (coordinator_id, address) not in self._configured.values()

    def add(self, coordinator_id: str, address: str) -> None:
        """Learn an address, unless the coordinator is known already. Raises Busy if too many have been learned."""
        if not self.is_new(coordinator_id, address):
            return
        if len(self._missed) >= LEARNED_MAX:
            raise Busy(f"this store has already learned {LEARNED_MAX} coordinators")
        self._missed[address] = 0
        self._addresses.append(address)
        log.info("the store also reports to the coordinator at %s from now on", address)

    def before_heartbeat(self) -> None:
        """Count the next heartbeat as missed until it is answered, and forget addresses that have missed too many."""
        for address in list(self._missed):
            self._missed[address] += 1
            if self._missed[address] > MISSED_MAX:
                self.forget(address)

    def answered(self, answers: Mapping[str, pb.StoreHeartbeatResponse]) -> None:
        """Record the answers to a heartbeat, by the address to which it was sent."""
        for address, answer in answers.items():
            if address in self._missed:
                self._missed[address] = 0
            elif address in self._addresses:
                self._configured[address] = (answer.coordinator_id, answer.address)
                # If the same process has also answered at a learned address, the store need not call it twice.
                other = answers.get(answer.address)
                if answer.address in self._missed and other is not None and other.view == answer.view:
                    self.forget(answer.address)

    def forget(self, address: str) -> None:
        del self._missed[address]
        self._addresses.remove(address)
        log.info("the store no longer calls a coordinator at %s", address)


def follows_same_log(new: pb.CoordinatorStatusResponse, known: Iterable[pb.CoordinatorStatusResponse]) -> bool:
    """Return False if known coordinators follow the rooted log, and none of them sees the lease that `new` sees.

    A coordinator that runs on a copy of the meta-roots has the cluster's id, but misses every renewal of the lease.
    """
    following = (CatchUp.CURRENT.value, CatchUp.CATCHING_UP.value)
    leases = [status.lease for status in known if status.view.catch_up in following]
    return not leases or new.lease in leases
