"""`CoordinatorServer` assembles and runs the parts of one coordinator process.

The *rooted log* is the cluster's metadata, which the meta-roots replicate with Raft.

With `root_peers` the process is stateless. With `workdir` and no root peers, the rooted log has a single voter inside
this process (PD-lite). It uses the same files and the same lease, in one directory, and the log's service is on the
coordinator's port, where `nokv root` can read it. The directory's exclusive lock then proves that an earlier process of
this coordinator is dead, so its lease is taken over without waiting.
"""

import asyncio
import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from nokv.cluster.coordinator.discovery import Discovery
from nokv.cluster.coordinator.introductions import introduce_forever
from nokv.cluster.coordinator.lease import LeaseTerms
from nokv.cluster.coordinator.node import CoordinatorNode
from nokv.cluster.coordinator.safepoint import WATCH_RETENTION_S, WATCH_RETENTION_S_MAX
from nokv.cluster.coordinator.scheduler import Scheduler
from nokv.cluster.coordinator.service import CoordinatorService
from nokv.cluster.metaroot.client import RootClient
from nokv.cluster.metaroot.node import LocalRoot
from nokv.cluster.metaroot.ports import RootLog
from nokv.cluster.metaroot.server import ROOT_SERVICE, RootConfig, RootServer, ServerPorts
from nokv.errors import MemberRefused, UsageError
from nokv.pb import coordinator_pb2, coordinator_pb2_grpc, root_pb2_grpc
from nokv.rpc.folder import SiteFolder
from nokv.rpc.service import add_common_services
from nokv.rpc.transport import Channels, bind

if TYPE_CHECKING:
    from nokv.server.stats import ServerStats

INNER_ROOT_ID = 1
"""The node id of the single meta-root that runs inside a coordinator with a `workdir`."""
CHECK_LOG_S = 2.0
"""The interval at which a coordinator without news from the meta-roots checks whether they have been recovered."""


@dataclass(slots=True)
class CoordinatorConfig:
    """The settings of a coordinator process.

    `root_peers` maps the ids of the meta-roots to their addresses. Without it, the process runs a single-peer meta-root
    in `workdir`.
    """

    coordinator_id: str
    address: str
    root_peers: Mapping[int, str] | None = None
    workdir: str | None = None
    lease_ttl_s: float = 10.0
    lease_renew_before_s: float = 3.0  # see `LeaseTerms`
    # The lowest id and timestamp to hand out, and how many of each one append to the log reserves.
    id_start: int = 1
    ts_start: int = 1
    id_window: int = 1_000
    tso_window_ms: int = 2_400
    root_timeout_s: float = 5.0  # for one call of the meta-roots
    replicas: int = 0
    """The number of voters that each region should have. If it is 0, replicas move only on an operator's request."""
    store_grace_s: float = 300.0
    """How long a store may be silent before its replicas are replaced on other stores."""
    spread_leaders: bool = False
    """Keep the leaders spread over the stores even while no store is saturated."""
    watch_retention_s: int = WATCH_RETENTION_S
    """How long the changes after a watcher's position are kept when the watcher is away."""
    root: dict[str, Any] = field(default_factory=dict)  # options of the inner RootConfig
    advertise_address: str = ""
    """The address that is advertised to other processes, if it differs from `address`."""
    replicas_up_to: bool = False
    """If True, the status does not miss replicas in a cluster that has never had `replicas` stores."""
    coordinators: tuple[str, ...] = ()
    """The addresses of all coordinators, as far as they are configured. The status reports them."""
    introduces_itself: bool = False
    """Call the stores that send no heartbeats, so that they learn this address. `nokv coordinator` always does.

    The coordinator then also learns the addresses of the other coordinators and of new meta-roots.
    """

    def validate(self) -> None:
        """Raise UsageError if a setting is out of range, or unless exactly one of the two kinds of log is chosen."""
        if not self.coordinator_id:
            raise UsageError("a coordinator needs an id")
        if bool(self.root_peers) == (self.workdir is not None):
            raise UsageError("a coordinator needs the addresses of the meta-roots, or a workdir of its own")
        if self.lease_ttl_s < 0.1 or not 0 < self.lease_renew_before_s < self.lease_ttl_s:
            raise UsageError("lease_renew_before_s must lie between 0 and lease_ttl_s, and that be at least 0.1")
        if self.replicas < 0 or self.store_grace_s < 1:
            raise UsageError("replicas must not be negative, and a store may be away for at least a second")
        if not 1 <= self.watch_retention_s <= WATCH_RETENTION_S_MAX:
            raise UsageError(f"watch_retention_s must be between 1 and {WATCH_RETENTION_S_MAX}")
        if self.id_start < 1 or self.ts_start < 1:
            raise UsageError("id_start and ts_start are positive")


class CoordinatorServer:
    """One coordinator process. Call `start` and `stop` once each, on the event loop that serves."""

    def __init__(self, config: CoordinatorConfig, *, ports: ServerPorts | None = None) -> None:
        config.validate()
        self.config = config
        self.address = config.address
        self.node: CoordinatorNode | None = None
        self.root_server: RootServer | None = None
        self.refusal: MemberRefused | None = None
        """The reason why this process must end. The `refused` event is set along with it."""
        self.refused = asyncio.Event()
        self._ports = ports if ports is not None else ServerPorts()
        self._root: RootLog | None = None
        self._server: Any = None
        self._channels = Channels(self._ports.dial)

    async def start(self) -> None:
        """Start the server, and return once it answers requests. It may get the lease only later."""
        try:
            await self._start()
        except BaseException:
            await self.stop()
            raise

    async def _start(self) -> None:
        config, ports = self.config, self._ports

        # 1. Bind the port, and connect to the rooted log or start one in this process.
        self._server = ports.open_server()
        self.address = bind(self._server, config.address, ports.tls, config.advertise_address)
        names = [coordinator_pb2.DESCRIPTOR.services_by_name["Coordinator"].full_name]
        if config.root_peers:
            self._root = RootClient(
                list(config.root_peers.values()),
                timeout_s=config.root_timeout_s,
                rng=random.Random(ports.rng.getrandbits(64)),
                dial=ports.dial,
            )
        else:
            assert config.workdir is not None
            inner = RootConfig(INNER_ROOT_ID, self.address, config.workdir, **config.root)
            self.root_server = RootServer(inner, ports=ports, listen=False)
            await self.root_server.start()
            assert self.root_server.node is not None and self.root_server.service is not None
            self._root = LocalRoot(self.root_server.node, timeout_s=config.root_timeout_s)
            root_pb2_grpc.add_RootServicer_to_server(self.root_server.service, self._server)
            names.append(ROOT_SERVICE)

        # 2. Create the coordinator and its service.
        self.node = CoordinatorNode(
            self._root,
            ports.clock,
            coordinator_id=config.coordinator_id,
            address=self.address,
            incarnation=f"{ports.rng.getrandbits(64):016x}",  # tells this process from others with the same id
            terms=LeaseTerms(int(config.lease_ttl_s * 1000), int(config.lease_renew_before_s * 1000)),
            take_over_own=config.workdir is not None,
            id_start=config.id_start,
            ts_start=config.ts_start,
            id_window=config.id_window,
            tso_window_ms=config.tso_window_ms,
            scheduler=Scheduler(
                replicas=config.replicas,
                grace_ms=int(config.store_grace_s * 1000),
                spread_leaders=config.spread_leaders,
            ),
            cluster=ports.cluster,
            watch_retention_s=config.watch_retention_s,
        )
        roots = config.root_peers or {INNER_ROOT_ID: self.address}
        discovery = None
        if config.introduces_itself:
            addresses = self._root.addresses if isinstance(self._root, RootClient) else []
            folder = SiteFolder.of(ports.tls, [self.address])
            discovery = Discovery(self.node, self._channels, addresses, roots, config.coordinators, folder)
        service = CoordinatorService(
            self.node,
            ports.clock,
            roots,
            self._channels,
            replicas_up_to=config.replicas_up_to,
            coordinators=config.coordinators,
            discovery=discovery,
        )
        coordinator_pb2_grpc.add_CoordinatorServicer_to_server(service, self._server)
        await add_common_services(self._server, *names)

        # 3. Answer requests before competing for the lease, because its holder must be reachable.
        await self._server.start()
        self.node.start()
        self.node.run_beside(self._end_after_recovery)
        if discovery is not None:
            self.node.run_beside(discovery.run)
            self.node.run_beside(partial(introduce_forever, self.node, ports.dial))

    async def _end_after_recovery(self) -> None:
        """Ask for the end of this process once the log lacks events of its view.

        The lease and the allocators remember positions in the lost log too, and a new process forgets them all.
        """
        assert self.node is not None
        while not await self.node.follower.has_seen_lost_events():
            await asyncio.sleep(CHECK_LOG_S)
        message = "the meta-roots have been recovered, and this coordinator has seen events that are lost"
        self.refusal = MemberRefused(message, hint="start it again")
        self.refused.set()
        await asyncio.Event().wait()

    async def stop(self) -> None:
        """Release the lease, so that a successor need not wait, and stop the server. It is safe to call this again."""
        if self.node is not None:
            await self.node.stop()
        if self._server is not None:
            await self._server.stop(grace=0.2)
            self._server = None
        await self._channels.close()
        if self._root is not None:
            await self._root.close()
            self._root = None
        if self.root_server is not None:
            await self.root_server.stop()
            self.root_server = None

    async def abandon(self) -> None:
        """Stop as a crash would, without releasing the lease. This is for tests and drills."""
        if self.node is not None:
            await self.node.abandon()
        await self.stop()

    def stats(self) -> ServerStats:
        if self.node is None:
            return {}
        stats = cast("ServerStats", self.node.stats())
        if self.root_server is not None:
            stats["root"] = self.root_server.stats()
        return stats
