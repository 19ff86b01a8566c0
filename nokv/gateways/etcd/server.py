"""EtcdServer, which connects the parts of one member on one event loop."""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Any

from prometheus_client import PROCESS_COLLECTOR, Metric

from nokv.cluster.metaroot.server import ServerPorts
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.multiraft.membership.decide import node_of
from nokv.cluster.multiraft.membership.driver import ASK_S
from nokv.engine import server_api
from nokv.errors import UsageError
from nokv.gateways.etcd.config import EtcdConfig, Listener, Urls
from nokv.gateways.etcd.core.members import Roster
from nokv.gateways.etcd.front.site import Pages, serve_clients
from nokv.gateways.etcd.member.bootstrap import identify
from nokv.gateways.etcd.member.directory import Directory
from nokv.gateways.etcd.member.membership import Membership
from nokv.gateways.etcd.member.node import EtcdNode
from nokv.gateways.etcd.member.peers import PeerCalls, Peers, serve_peers
from nokv.gateways.etcd.member.questions import Questions
from nokv.gateways.etcd.member.renewals import Renewals
from nokv.gateways.etcd.services import Services
from nokv.rpc.http2.server import Server
from nokv.rpc.http2.status import RpcError
from nokv.rpc.http2.web import Site
from nokv.rpc.limits import Limits
from nokv.rpc.tls import split_address
from nokv.rpc.transport import bind
from nokv.server.descriptors import room_for_monitors

if TYPE_CHECKING:
    from nokv.server.stats import ServerStats

__all__ = ["EtcdConfig", "EtcdServer"]

log = logging.getLogger("nokv.etcd")

HAND_OVER_S = 1.0
"""How long a leader that stops waits for its successor."""
GRACE_S = 0.2
"""How long the calls that are running get to finish when a port is closed."""
WILDCARDS = "0.0.0.0", "::"


class EtcdServer:
    """An etcd member. Call `start` and `stop` once each. The attributes below exist only after `start`."""

    node: EtcdNode
    membership: Membership
    services: Services
    pages: Pages

    def __init__(
        self,
        config: EtcdConfig,
        *,
        ports: ServerPorts | None = None,
        serves_clients: bool = True,
        vitals: Callable[[], Iterable[Metric]] = PROCESS_COLLECTOR.collect,
    ) -> None:
        """If `serves_clients` is false, the port is only for members, and the owner calls `services` directly.

        `vitals` yields the metrics of the process, which /metrics shows after etcd's.
        """
        config.validate()
        self.config = config
        self.address = config.address
        self.refusal: BaseException | None = None
        """The reason why this process must end. The `refused` event is set along with it."""
        self.refused = asyncio.Event()
        self._ports = ports if ports is not None else ServerPorts()
        self._serves_clients = serves_clients
        self._vitals = vitals
        self._parts = AsyncExitStack()  # It stops the parts in the reverse order of their start.

    async def start(self) -> None:
        """Start the member. A sole member serves requests on return, but one of several may wait for the others."""
        try:
            await self._start()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stop the member. A leader hands over first, and waiting requests fail with "server stopped"."""
        await self._parts.aclose()

    async def _start(self) -> None:
        config, ports, parts = self.config, self._ports, self._parts
        loop = asyncio.get_running_loop()
        ask_s = ASK_S * config.timeout_scale

        # 1. Open the directory. With etcd's own options (`urls`), the member first has to find out its id.
        if config.urls is not None:
            await identify(config, config.urls, ports.files, PeerCalls(ports, config.urls, ask_s).ask_at)
        directory = Directory(config.workdir, config.node_id, ports.files, ports.executor, config.engine_options)
        parts.callback(directory.close)
        server_api.enable_cleanup(directory.db)
        directory.refuse_ignored_restore()

        # 2. Bind the ports, and settle who the members are.
        roster = directory.machine.roster
        listening = self._listen(roster) if config.urls is None else self._listen_at(config.urls)
        server, peer_server, peer_address, client_address = listening
        if config.urls is not None and roster.cluster_id:  # As in etcd, --initial-cluster counts only until founding.
            if config.urls.keeps_address and config.node_id in roster.members:
                peer_address = roster.members[config.node_id].peer_address
            config.peers = {config.node_id: peer_address}
        # With --force-new-cluster, continue alone. The old cluster is left if it has other members, or its log is gone.
        if config.forces_new_cluster:
            config.peers = {config.node_id: peer_address}
            config.joins = False
            members = {*roster.members, *map(node_of, directory.machine.applied.membership.voters)}
            if members - {config.node_id} or (roster.cluster_id and not directory.has_log):
                log.warning("--force-new-cluster: member %d founds a new cluster with its data", config.node_id)
                directory.leave_cluster(config.node_id)

        # 3. Build the parts: first Raft and its transport, then the replica, and then the services on top of it.
        peers = Peers(directory, config, ports, ask_s)
        transport = ports.open_transport(config.node_id, peers.resolve, config.timeout_scale)
        parts.push_async_callback(transport.close)
        if config.urls is not None:
            transport.endpoint.tls_for = peers.tls_for
        host = MultiRaftHost(
            directory.raftlog,
            transport,
            loop,
            tick_interval_s=config.tick_interval_s,
            node_of=lambda _group_id, peer_id: node_of(peer_id),
            on_fatal=ports.on_fatal,
            lease_clock=ports.clock.monotonic_ns,
        )
        parts.callback(host.stop)
        self.node = node = EtcdNode(config, directory, host, ports)
        parts.push_async_callback(node.stop)
        self.membership = membership = Membership(node, peers, peer_address, client_address)
        questions, renewals = Questions(node, peers), Renewals(node, peers)
        parts.push_async_callback(peers.close)
        parts.push_async_callback(renewals.close)
        self.services = Services(node, membership, questions, renewals)
        parts.push_async_callback(self.services.close)
        transport.attach(host, node.snapshots)
        transport.register(peer_server)
        serve_peers(
            peer_server,
            Ask=membership.status,
            Join=membership.admit,
            Lease=questions.answer_lease,
            Renew=renewals.answer,
            Hash=questions.answer_hash,
        )
        if self._serves_clients:
            self.pages = await serve_clients(server, self.services, self._vitals)
        if config.checks_hashes:
            await questions.compare_hashes()

        # 4. Start Raft. A sole member elects itself, and founds its cluster if it is new, before it takes requests.
        host.start()
        if not membership.others:
            await membership.step()
            await node.until(lambda: node.leads or self.refusal, math.inf)
            if self.refusal is not None:
                raise self.refusal
            await membership.step()

        # 5. Take requests, and keep the membership up to date from now on.
        await server.start()
        if peer_server is not server:
            await peer_server.start()
        if config.metrics:
            monitors = Server(message_bytes_max=0, limits=Limits(room_for_monitors()))
            monitors.site = Site(self.pages.respond_to_monitors, body_bytes_max=0)
            self._bind_all(monitors, config.metrics)
            await monitors.start()
        task = loop.create_task(membership.run())
        task.add_done_callback(self._ended)
        parts.push_async_callback(self._resign, task)

    def _listen(self, roster: Roster) -> tuple[Any, Any, str, str]:
        """Open the ports for the options of NoKV. Members and clients share one, unless the peer address has another.

        Return the servers for clients and for members, and the addresses to advertise to members and to clients."""
        config = self.config
        server, self.address = self._open_server(config.address)
        host, _, port = self.address.rpartition(":")
        bare_host, _ = split_address(self.address)  # without the brackets of an IPv6 address
        everywhere = bare_host in WILDCARDS
        if everywhere and not config.peers and len(roster.members) > 1:
            hint = f"add --peer {config.node_id}=HOST:PORT"
            raise UsageError(f"the other members cannot reach this one at {self.address}", hint=hint)

        peer_address = config.peers.get(config.node_id, self.address)
        peer_host, _, peer_port = peer_address.rpartition(":")
        peer_server = server
        if peer_port != port:
            peer_server, _ = self._open_server(f"{host}:{peer_port}" if everywhere else peer_address)

        # A wildcard cannot be called, so clients are then told the host at which the members call.
        client_address = f"{peer_host}:{port}" if everywhere else self.address
        return server, peer_server, peer_address, client_address

    def _listen_at(self, urls: Urls) -> tuple[Any, Any, str, str]:
        """Like `_listen`, for the options of etcd."""
        server, peer_server = self._ports.open_server(), self._ports.open_server()
        self.address = self._bind_all(server, urls.clients)
        self._bind_all(peer_server, urls.peers)
        _, _, client_address = urls.client_urls[0].partition("://")
        return server, peer_server, urls.peer_address, client_address

    def _bind_all(self, server: Server, listeners: list[Listener]) -> str:
        """Bind `listeners` and return the first address.

        As in etcd, either wildcard means IPv4 and IPv6, and replaces other addresses with the same port and TLS.
        """
        self._parts.push_async_callback(server.stop, GRACE_S)
        places = [(*split_address(listener.address), listener.tls) for listener in listeners]
        wildcards = dict.fromkeys((port, tls) for host, port, tls in places if host in WILDCARDS)
        addresses = [bind(server, f"*:{port}", tls, f"0.0.0.0:{port}") for port, tls in wildcards]
        for listener in dict.fromkeys(listeners):
            _, port = split_address(listener.address)
            if (port, listener.tls) not in wildcards:
                addresses.append(bind(server, listener.address, listener.tls))
        return addresses[0]

    def _open_server(self, address: str) -> tuple[Any, str]:
        server = self._ports.open_server()
        self._parts.push_async_callback(server.stop, GRACE_S)
        return server, bind(server, address, self._ports.tls)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """End the process with the error of the membership's task, unless `stop` has cancelled that."""
        if not task.cancelled():
            self.refuse(task.exception())

    def refuse(self, error: BaseException | None) -> None:
        """Tell the owner that this process must end. The first reason counts."""
        self.refusal = self.refusal or error
        self.refused.set()

    async def _resign(self, task: asyncio.Task[None]) -> None:
        """End the task of the membership, and hand the leadership over if this member has it."""
        node = self.node
        task.cancel()
        await asyncio.wait([task])
        if node.leads and node.host.failure is None and self.membership.hand_over("the leader was stopped"):
            with suppress(RpcError):  # The others will hold an election instead.
                await node.until(lambda: node.leader_id and not node.leads, HAND_OVER_S * node.config.timeout_scale)

    def waits_for(self) -> str:
        """Return "" if this member votes and has caught up, and otherwise the reason why not."""
        membership = self.membership
        return membership.waits_for() or (membership.why_no_vote() if self.node.leader_id else "no leader is known")

    def collect(self) -> Iterator[Metric]:
        """Yield etcd's metrics without those of the process, which the caller's registry already has."""
        return self.pages.metrics.of_member()

    def stats(self) -> ServerStats:
        return {"node_id": self.config.node_id, **self.node.stats(), "raft": self.node.host.stats()}
