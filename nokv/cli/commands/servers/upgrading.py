"""A coordinator that finishes the upgrade of a cluster which an earlier release has left without cluster-v3.

cluster-v3 is the set of formats that release 0.2.0 cannot read. No store serves until it is switched on. The
coordinator tries that at its start, and then in the background until it succeeds or meets a process that is too old.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from nokv.cluster.control import FORMAT_V3
from nokv.cluster.coordinator.node import Freshness
from nokv.cluster.coordinator.server import CoordinatorConfig, CoordinatorServer
from nokv.cluster.metaroot.server import ServerPorts
from nokv.errors import MemberRefused, NoKVError

__all__ = ["UpgradingCoordinator"]

FIRST_VIEW_S = 1.0
"""How long the start waits for the meta-root, so that a refusal comes before the process reports that it is ready."""
RETRY_S = 0.5

logger = logging.getLogger("nokv.coordinator")


class UpgradingCoordinator(CoordinatorServer):
    """A coordinator that switches the formats on. It sets `refused` and `refusal` if it meets an earlier release."""

    def __init__(self, config: CoordinatorConfig, *, ports: ServerPorts) -> None:
        super().__init__(config, ports=ports)
        self.refused = asyncio.Event()
        self.refusal: MemberRefused | None = None
        self.waits_for = ""
        """Why the upgrade cannot finish yet, for /readyz. It is empty if there is no known obstacle."""
        self._upgrading: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start serving, make a first attempt at the upgrade, and leave further attempts to a background task."""
        await super().start()
        assert self.node is not None
        with suppress(TimeoutError, NoKVError):  # `_upgrade` tries again
            await asyncio.wait_for(self.node.ensure(Freshness.STRONG), FIRST_VIEW_S)
        if self.node.view.truth.stores:  # a new cluster has none, and its meta-root switches the formats on
            await self._attempt()
        self._upgrading = asyncio.create_task(self._upgrade())

    async def stop(self) -> None:
        if self._upgrading is not None:
            self._upgrading.cancel()
        await super().stop()

    async def _upgrade(self) -> None:
        """Try again until the format is on, or until the cluster turns out to have a process that is too old."""
        assert self.node is not None
        try:
            while not self.node.view.truth.format_v3:
                await asyncio.sleep(RETRY_S)
                await self._attempt()
        except MemberRefused as error:
            self.refusal = error
            self.refused.set()
        self.waits_for = ""

    async def _attempt(self) -> None:
        """Switch the format on if the meta-root confirms that it is off. Record an obstacle in `waits_for`."""
        assert self.node is not None
        if self.node.view.truth.format_v3:
            return
        # The cached view may be outdated, so read the meta-root's newest state before acting.
        try:
            await self.node.ensure(Freshness.STRONG)
        except NoKVError as error:
            logger.debug("the formats of the cluster are not known yet: %s", error)
            return
        if self.node.view.truth.format_v3:
            return

        obstacle = await self._finish()
        if obstacle:
            waits_for = f"the format {FORMAT_V3} is not on yet, so no store serves: {obstacle}"
            if waits_for != self.waits_for:
                logger.warning("%s", waits_for)
            self.waits_for = waits_for

    async def _finish(self) -> str:
        """Finish the upgrade. Return what prevents that for now, or an empty string."""
        from nokv.admin.maintenance.upgrade import Upgrade

        try:
            return await asyncio.to_thread(Upgrade([self.address], self._ports.tls).finish)
        except MemberRefused:
            raise
        except NoKVError as error:
            return str(error)
