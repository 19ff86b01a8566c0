"""The server process: it listens for clients, and starts and stops the background work.

`repeat` runs each background job. A job returns True to run again at once, and False to pause first.
"""

import asyncio
import logging
import ssl
import time
from functools import partial

from nokv.errors import NoKVError, UsageError
from nokv.gateways.redis.core.call import NO_REPLY, Call
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.core.subscriptions import CHANNEL
from nokv.gateways.redis.server.connection import Connection
from nokv.gateways.redis.server.database import Database
from nokv.gateways.redis.server.gateway import Gateway
from nokv.gateways.redis.server.info import sections
from nokv.gateways.redis.server.position_saver import PositionSaver
from nokv.gateways.redis.server.sweeper import Sweeper, repeat
from nokv.rpc.listeners import open_listeners
from nokv.rpc.tls import Tls, server_context, split_address

logger = logging.getLogger("nokv.redis")

LOGIN_S_MAX = 60.0
"""A client that has not logged in is disconnected when it has been idle for this long."""
WARN_S = 10.0
"""At most one failed TLS handshake is logged in this time."""
TRIMMED_AT_ONCE = 1000
IDS_PER_GATEWAY = 10**10
"""Each gateway of a cluster gives out client ids from a range of its own, which has this size."""
GATEWAY_NUMBERS = 900_000
"""Client ids stay below 2**53, so that JavaScript and Lua hold them exactly."""


class RedisServer(Gateway):
    """A gateway that listens for clients. It closes the database when it stops."""

    def __init__(self, database: Database, address: str, settings: Settings, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(database, settings)
        self.address = address
        self.state.describe = partial(sections, self)
        self._position_saver = PositionSaver(database)
        self._tls = tls
        self._listeners: list[asyncio.Server] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._gateways: dict[bytes, tuple[str, int]] = {}  # as `_announce_changes` has seen them last
        self._was_cut_off = False  # likewise

    async def start(self) -> None:
        """Begin to serve. Raise UsageError if the address cannot be used."""
        # 1. Open the data, and store the settings that all gateways of a cluster share.
        host, port = split_address(self.address, "--addr")
        await self.database.start()
        await self.load_users()
        if self.settings.events:
            await self.database.run(lambda call: call.share_events(self.settings.events))
        if self.quota is not None:
            await self.database.run(self._share_limit)

        # 2. Bind the port. Clients are accepted only after the gateway has registered, which gives it its client ids.
        try:
            serve = partial(self.loop.create_server, lambda: Connection(self), ssl=self._tls, start_serving=False)
            # The backlog is Redis's default.
            self._listeners = [await serve(sock=sock, backlog=511) for sock in open_listeners(host, port)]
            host, self.settings.port = self._listeners[0].sockets[0].getsockname()[:2]
            if self.peers is not None:
                number = await self.peers.start(host, self.settings.port)
                id_range = number % GATEWAY_NUMBERS + 1  # A gateway without peers uses range 0.
                self.last_client_id = id_range * IDS_PER_GATEWAY
            for listener in self._listeners:
                await listener.start_serving()
        except OSError as error:
            raise UsageError(f"--addr {self.address}: {error.strerror}", hint="choose another address") from None
        given_host, _, _ = self.address.rpartition(":")
        self.address = f"{given_host}:{self.settings.port}"

        # 3. Start the background jobs, each with its pause in seconds. Those without one wait for their own events.
        sweeper, peers = Sweeper(self.database), self.peers
        jobs = [
            repeat(self.close_idle, pause_s=0.5),
            repeat(self._sample_rates, pause_s=0.5),
            repeat(self._trim_tracked_keys, pause_s=0.1),
            repeat(sweeper.remove_expired, pause_s=0.5 if peers else 0.1),
            repeat(sweeper.empty_trash, pause_s=0.5),
            repeat(sweeper.remove_unused_parts, pause_s=2.0 if peers else 0.5),
        ]
        if self.space:
            jobs += [repeat(self.space.reclaim, pause_s=0), repeat(self.space.keep_reserve, pause_s=0.5)]
        if self.quota:
            jobs += [repeat(self.quota.refresh, pause_s=0), repeat(self.quota.reclaim, pause_s=0)]
        if peers:
            jobs += [*peers.jobs(), repeat(sweeper.remove_watch_markers, pause_s=10.0)]
            jobs += [repeat(self._announce_changes, pause_s=0.25), repeat(self.load_users, pause_s=2.0)]
        self._tasks = [self.loop.create_task(job) for job in jobs]

    def _share_limit(self, call: Call) -> None:
        """Store this gateway's limit. Without `--maxmemory` or its policy, it leaves what the cluster has."""
        bytes_max, policy = self.settings.disk_bytes_max, self.settings.eviction_policy
        call.share_limit(bytes_max or call.quota.bytes_max, call.quota.policy if policy == "noeviction" else policy)

    async def stop(self) -> None:
        """Finish and answer the commands that are under way, except slow scripts, which are undone."""
        # 1. Take no more clients or commands, and end the background jobs.
        for listener in self._listeners:
            listener.close()
        self._send_clients_away()
        for script in list(self.state.scripts.running):
            script.killed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

        # 2. Leave the cluster. Even if that fails, close the database and send the last replies.
        try:
            if self.peers is not None:
                await self.peers.stop()
        except NoKVError as error:
            logger.warning("other gateways count our subscribers until the lease ends: %s", error)
        finally:
            if self.space is not None:
                self.space.close()
            self._position_saver.close()
            await self.database.close()
            for client in list(self.clients.values()):
                client.flush()

    async def _announce_changes(self) -> bool:
        """Tell the clients of Sentinel when another gateway has gone, or when this one has lost its cluster."""
        assert self.peers is not None
        before, self._gateways = self._gateways, self.other_gateways()
        for name in before.keys() - self._gateways.keys():
            self._announce_switch(before[name], self.peers.client_address)

        was_cut_off, self._was_cut_off = self._was_cut_off, self.peers.is_cut_off()
        if self._was_cut_off != was_cut_off:
            logger.warning("%s", self.unready_reason() or "the gateway reaches its cluster again")
        # This gateway has just lost its cluster, and its clients know how to find another gateway.
        if self._was_cut_off and not was_cut_off and self.is_discovered and self._gateways:
            self._send_clients_away()  # They ask Sentinel again only for a new connection.
            for client in list(self.clients.values()):
                client.flush()
        return False

    def _announce_switch(self, old: tuple[str, int], new: tuple[str, int]) -> None:
        """Publish Sentinel's message that the master has moved from `old` to `new`."""
        places = " ".join(map(str, (*old, *new))).encode()
        self.state.subscriptions.deliver(CHANNEL + b"+switch-master", b"%b %b" % (self.settings.sentinel_name, places))

    def _send_clients_away(self) -> None:
        """Name another gateway, and let no client begin another command."""
        if self.peers is not None and (others := list(self.other_gateways().values())):
            self._announce_switch(self.peers.client_address, others[0])
        for client in list(self.clients.values()):
            client.closing = True
            if client.wait is not None:
                client.wait.end(NO_REPLY)
            elif client.last_command is not None and client.last_command.name == "sync":
                client.drop()

    async def close_idle(self) -> bool:
        """Advance the gateway's coarse clock, and disconnect idle clients, but no subscriber or blocked client."""
        self.now_s = time.monotonic()
        for client in list(self.clients.values()):
            limit_s = self.settings.idle_s_max if client.parser.logged_in else LOGIN_S_MAX
            # A limit of 0 means none. The extra second allows for the coarse clock.
            if limit_s and not client.topics and client.wait is None and client.idle_s() > limit_s + 1:
                client.drop()
        return False

    async def _trim_tracked_keys(self) -> bool:
        """Shrink the table of tracked keys, but not during a slow script, which adds to it on another thread."""
        return self.directory is not None and self.directory.slow_job is None and self.tracker.trim(TRIMMED_AT_ONCE)

    async def _sample_rates(self) -> bool:
        self.samples.append(self.sample())
        return False


class _LoggingTls(ssl.SSLObject):
    """Logs a failed handshake, which the event loop would drop silently. The client's address is not known here."""

    quiet_until_s = 0.0

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLError as error:
            if error.errno == ssl.SSL_ERROR_SSL and time.monotonic() >= _LoggingTls.quiet_until_s:
                _LoggingTls.quiet_until_s = time.monotonic() + WARN_S
                logger.warning("the TLS handshake with a client failed: %s", error)
            raise


def listening_context(tls: Tls, *, checks_clients: bool) -> ssl.SSLContext:
    """Return a context that loads the current certificate files for each handshake."""

    def renew(connection: ssl.SSLObject | ssl.SSLSocket, _name: str | None, _context: object) -> None:
        connection.context = tls.server_context()

    context = server_context(tls)
    context.verify_mode = ssl.CERT_REQUIRED if checks_clients else ssl.CERT_NONE
    context.sni_callback = renew
    context.sslobject_class = _LoggingTls
    return context
