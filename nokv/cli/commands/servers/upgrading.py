"""A coordinator that checks the releases of the other servers when it starts, and converts an older cluster.

Neither it nor a store serves until the cluster has the newest format (nokv/admin/maintenance/conversion.py). It tries
in the background, until it succeeds or meets a process that is too old.
"""

import asyncio
import logging

from nokv.api.hints import Hint, Target
from nokv.cluster.control import NEWEST_FORMAT
from nokv.cluster.coordinator.follower import Freshness
from nokv.cluster.coordinator.server import CoordinatorConfig, CoordinatorServer
from nokv.cluster.metaroot.server import ServerPorts
from nokv.errors import MemberRefused, NoKVError

RETRY_S = 0.5
FOUNDING_S = 2.0
"""The meta-roots of a new cluster usually record its format within this time."""

logger = logging.getLogger("nokv.coordinator")


class UpgradingCoordinator(CoordinatorServer):
    """A coordinator that converts its cluster. It sets `refused` and `refusal` if it meets too old a release."""

    def __init__(self, config: CoordinatorConfig, *, ports: ServerPorts) -> None:
        super().__init__(config, ports=ports)
        self.obstacle: str | None = None
        """The reason why the cluster cannot be converted yet, if one is known."""
        self._upgrading: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await super().start()
        self._upgrading = asyncio.create_task(self._upgrade())

    async def stop(self) -> None:
        if self._upgrading is not None:
            self._upgrading.cancel()
        await super().stop()

    async def _upgrade(self) -> None:
        """Repeat the attempt until it succeeds, or until the cluster turns out to have a process that is too old."""
        assert self.node is not None
        while True:
            try:
                await self._attempt()
            except MemberRefused as error:
                self.refusal = error
                self.refused.set()
                return
            except NoKVError as error:
                self._note_obstacle(error)
                await asyncio.sleep(RETRY_S)
            else:
                self.obstacle = None
                # Until now, old stores might have been the whole cluster, and then this process had to give way.
                self.node.refuses_old_stores = True
                return

    async def _attempt(self) -> None:
        """Check the releases of the other servers, and convert the cluster if it needs that. Raises the obstacle."""
        assert self.node is not None
        await self.node.follower.ensure(Freshness.STRONG)
        if not self.node.view.truth.stores:  # The meta-roots of a new cluster check each other, and choose the format.
            await asyncio.sleep(FOUNDING_S)
            if self.node.view.truth.is_converted:
                return

        from nokv.admin.core.system import connect_admin
        from nokv.admin.maintenance.upgrade import finish_upgrade

        await asyncio.to_thread(connect_admin([self.address], self._ports.tls).run, finish_upgrade)

    def _note_obstacle(self, error: NoKVError) -> None:
        """Log why the cluster is not converted, once for each reason."""
        assert self.node is not None
        view = self.node.view
        if not view.known or view.truth.is_converted:
            logger.debug("the releases of the other servers are not known yet: %s", error)
            return
        obstacle = f"no store serves until the cluster is converted to the format {NEWEST_FORMAT}: {error}"
        if error.hint:
            hint = error.hint.at(Target(self.address)) if isinstance(error.hint, Hint) else error.hint
            obstacle += f"; next: {hint}"
        if obstacle != self.obstacle:
            logger.warning("%s", obstacle)
        self.obstacle = obstacle
