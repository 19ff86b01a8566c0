"""Repeats a store's claim to its id until the truth has recorded it, and renews it from time to time.

claim.py has the steps of one attempt. This module decides when to try, what the replicas do meanwhile, and which
stores to ask when no coordinator answers. It runs on one event loop.

The *truth* is the cluster's metadata in the meta-root. A claim is `allowed` once the store may serve and vote, and
`done` once the truth has recorded its start under a new *incarnation*, which is the number of that start.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable

from nokv.cluster.multiraft.transport import RaftTransport
from nokv.cluster.raftstore.control.claim import StoreIdClaim
from nokv.cluster.raftstore.control.heartbeats import Heartbeats
from nokv.cluster.raftstore.control_port import CONTROL_TIMEOUT_S
from nokv.cluster.raftstore.storage import Storage
from nokv.errors import MemberRefused, NoKVError, WrongCluster
from nokv.rpc.cluster import ClusterId

logger = logging.getLogger("nokv.raftstore")

FIRST_WAIT_S = 1.0
"""How long a start waits for the control plane. Replicas that may not vote yet keep waiting afterwards."""
RETRY_S = 0.5


class Registrar:
    """Runs the attempts of one store.

    `on_allowed()` is called once, when the store may serve and vote. `refused(error)` is called if another process owns
    the store id.
    """

    def __init__(
        self,
        storage: Storage,
        claim: StoreIdClaim,
        heartbeats: Heartbeats,
        cluster: ClusterId,
        *,
        renewal_s: float,
        on_allowed: Callable[[], None],
        refused: Callable[[NoKVError], None],
    ) -> None:
        self._storage = storage
        self._renewal_s = renewal_s
        self._on_allowed = on_allowed
        self._claim = claim
        self._heartbeats = heartbeats
        self._cluster = cluster
        self._refused = refused
        self._logged_wait = ""
        self._drain_changed = asyncio.Event()

    async def begin(self) -> None:
        """Run the part of a start that the caller waits for. Raises MemberRefused or WrongCluster."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_WAIT_S):
                while not self._claim.allowed:
                    await self._try()

    async def run(self, transport: RaftTransport) -> None:
        """Try until the truth has recorded the start, and then renew it periodically."""
        while True:
            # 1. Complete the claim.
            try:
                while not self._claim.done:
                    await self._try()
            except (MemberRefused, WrongCluster) as error:
                self._refused(error)
            for store_id in self._storage.other_stores.known():
                transport.hang_up(store_id)  # the next stream announces the new incarnation

            # 2. Wait until a renewal is due, or until the truth is wrong about whether the store drains.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._renewal_s):
                    while self._claim.is_drain_recorded or not self._claim.done:
                        await self._drain_changed.wait()
                        self._drain_changed.clear()
            self._claim.renew()

    def record_drain(self) -> None:
        """Renew the claim now if the store has begun or stopped to drain, so that the truth records that."""
        self._drain_changed.set()

    async def _try(self) -> None:
        """Make one attempt to register the store, and pause afterwards unless the registration is complete."""
        claim, heartbeats = self._claim, self._heartbeats
        was_allowed = claim.allowed
        try:
            async with asyncio.timeout(2 * CONTROL_TIMEOUT_S):
                await claim.attempt()
        except MemberRefused, WrongCluster:
            raise
        except (NoKVError, TimeoutError) as error:
            heartbeats.last_error = str(error) or type(error).__name__
            if not was_allowed:
                await self._ask_others()

        # Act on the state that the claim has reached. Each reason for waiting is logged once.
        if claim.waits_for != self._logged_wait and not claim.allowed:
            self._logged_wait = claim.waits_for
            logger.warning("store %d waits: %s", self._storage.store_id, self._logged_wait)
        if claim.allowed and not was_allowed:
            self._on_allowed()
            heartbeats.soon()
        if claim.done:
            self._cluster.learn(claim.identity.cluster_id)
            heartbeats.registered.set()
        else:
            await asyncio.sleep(RETRY_S)

    async def _ask_others(self) -> None:
        """Ask the other stores to confirm this directory, so that it can serve without the control plane."""
        claim = self._claim
        try:
            async with asyncio.timeout(CONTROL_TIMEOUT_S):
                await claim.vouched()
        except MemberRefused as error:
            claim.waits_for = f"{error}; {error.hint}"
        except (NoKVError, TimeoutError) as error:
            claim.waits_for = f"no coordinator answers, and not every other store does: {error}"

    async def check_born(self) -> None:
        """Check the regions again, because a separately promoted directory may have registered first.

        The publisher calls this once the truth has recorded a region that was promoted on this store.
        """
        try:
            async with asyncio.timeout(CONTROL_TIMEOUT_S):
                await self._claim.check_regions()
        except MemberRefused as error:
            self._refused(error)
        except (NoKVError, TimeoutError) as error:
            logger.debug("the next start asks again: %s", error)

    async def check_refusal(self, store_id: int) -> None:
        """End this process if the store `store_id` has refused its messages because its incarnation is outdated."""
        try:
            await self._claim.check_with(store_id)
        except MemberRefused as error:
            self._refused(error)
        except NoKVError as error:
            logger.debug("the next refusal asks store %d again: %s", store_id, error)
