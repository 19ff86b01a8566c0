"""The dashboard's server: runs the watcher, the model and the HTTP service on one event loop.

The *watcher* repeats the cluster's status, and the *model* turns it into the data of the page.
"""

import asyncio
import contextlib
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import uvicorn

from nokv.admin.core.system import connect_admin
from nokv.api.hints import Target
from nokv.backup.catalog import newest
from nokv.cluster.keyspace import PLAIN, Keyspace
from nokv.cluster.keytext import format_raw_key
from nokv.dashboard.client import Watcher
from nokv.dashboard.drills import DrillRunner
from nokv.dashboard.model import Model
from nokv.dashboard.service import DashboardService
from nokv.dashboard.tokens import Token
from nokv.errors import NoKVError, Unavailable, UsageError
from nokv.local.cluster import LocalCluster
from nokv.rpc.listeners import open_listeners
from nokv.rpc.tls import Tls, server_context, split_address

if TYPE_CHECKING:
    from nokv.server.stats import ServerStats

UPDATE_S = 0.2  # the interval at which the model is updated and the pages get the news
BACKUPS_S = 60.0  # the interval at which the backup repository is read
CONNECTIONS_MAX = 256
"""Further requests are answered with 503."""
LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True, slots=True, kw_only=True)
class DashboardConfig:
    address: str
    """The listening address. Port 0 selects a free port."""
    tokens: list[Token]
    read_key: Callable[[str, str | None], bytes] = lambda text, _family: text.encode()
    """Returns the key that a word of the commands stands for, in a family or else among the plain keys."""
    coordinators: Sequence[str] = ()
    cluster: LocalCluster | None = None
    """A local cluster. Its processes are polled even while no coordinator answers."""
    drills: bool = False
    """Let an administrator cause failures in the local cluster from the page."""
    workdir: str | None = None
    """A directory whose promotion is shown."""
    tls: Tls | None = None
    """Certificates for the connections to the cluster."""
    https: Tls | None = None
    """The certificate for serving HTTPS to browsers."""
    hosts: Sequence[str] = ()
    """Further names under which browsers reach the dashboard."""
    backups: str | None = None
    """A backup repository. The page shows the age of the newest backup of each source."""


class DashboardServer:
    """A `Daemon`. `failed` is set if one of its tasks ends unexpectedly, and `stop` then raises the cause."""

    def __init__(self, config: DashboardConfig) -> None:
        self.url = ""
        self.failed = asyncio.Event()
        for address in config.coordinators:
            split_address(address, "--db")  # raises UsageError unless it is host:port
        self.watcher = Watcher(connect_admin(config.coordinators, config.tls), config.cluster, _target(config))
        self.model = Model(self.watcher.responses, self.watcher.sampler, _now_ms(), config.workdir)
        self._config = config
        self._drills: DrillRunner | None = None
        if config.drills:
            if config.cluster is None:
                raise UsageError("drills need a local cluster", hint="give its directory with --db, not an address")
            self._drills = DrillRunner(config.cluster.directory, lambda event: self.model.note(event, _now_ms()))
        own_host, _port = split_address(config.address)
        hosts = (*LOOPBACK_NAMES, own_host, *config.hosts)
        self._service = DashboardService(self.model, config.tokens, hosts, self._drills, self._find_key)
        self._http = _HttpServer(_http_config(self._service, config.https))
        self._loops: list[asyncio.Task[None]] = []  # the endless tasks, which `stop` cancels
        self._serving: list[asyncio.Task[None]] = []  # the HTTP server's task, which ends by itself when asked

    async def start(self) -> None:
        address = self._config.address
        try:
            listeners = open_listeners(*split_address(address))
        except OSError as error:
            raise Unavailable(f"cannot listen on {address}", hint="choose another port with --addr") from error
        scheme = "https" if self._config.https else "http"
        host, _, _ = address.rpartition(":")  # an IPv6 host keeps its brackets
        _, port, *_ = listeners[0].getsockname()  # the chosen port, if the address has port 0
        self.url = f"{scheme}://{host}:{port}"

        self._loops = [asyncio.create_task(self.watcher.run(self._publish)), asyncio.create_task(self._update())]
        if self._config.backups:
            self._loops.append(asyncio.create_task(self._watch_backups(self._config.backups)))
        self._serving = [asyncio.create_task(self._http.serve(listeners))]
        for task in (*self._loops, *self._serving):
            task.add_done_callback(lambda _: self.failed.set())

    async def stop(self) -> None:
        for task in self._loops:
            task.cancel()
        self._service.close()
        self._http.should_exit = True
        if self._drills is not None:
            await self._drills.close()
        for outcome in await asyncio.gather(*self._loops, *self._serving, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    def stats(self) -> ServerStats:
        return {"dashboard": {"processes": len(self.model.responses.processes), "events": len(self.model.events)}}

    async def _update(self) -> None:
        while True:
            self._publish()
            await asyncio.sleep(UPDATE_S)

    def _publish(self) -> None:
        self.model.update(_now_ms(), self._drills.report() if self._drills is not None else None)
        self._service.publish()

    async def _find_key(self, text: str) -> tuple[bytes, str]:
        """Read a key as the commands do. One in a family follows its name, as on the page: `orders: int(7)`."""
        name, separator, rest = text.partition(": ")
        if separator:
            for number, family in (await self.watcher.family_names()).items():
                if family == name:
                    raw = Keyspace(name, number).wrap(self._config.read_key(rest, name))
                    return raw, format_raw_key(raw, {number: name})
        raw = PLAIN.wrap(self._config.read_key(text, None))
        return raw, format_raw_key(raw, {})

    async def _watch_backups(self, repository: str) -> None:
        while True:
            try:
                self.model.backups = {"newest_ms": await asyncio.to_thread(newest, repository)}
            except (NoKVError, OSError) as error:
                self.model.backups = {"error": str(error)}
            await asyncio.sleep(BACKUPS_S)


class _HttpServer(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Install no signal handlers, because `run_daemon` handles signals."""
        yield


def _http_config(service: DashboardService, https: Tls | None) -> uvicorn.Config:
    config = uvicorn.Config(
        service.app(),
        ws="none",
        lifespan="off",
        log_config=None,
        log_level="warning",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        limit_concurrency=CONNECTIONS_MAX,
        timeout_graceful_shutdown=2,
    )
    config.load()
    if https is not None:
        config.ssl = _https_context(https)
    return config


def _https_context(tls: Tls) -> ssl.SSLContext:
    """Return a context that uses the current certificate files for each handshake."""

    def renew(connection: ssl.SSLObject | ssl.SSLSocket, _name: str | None, _context: object) -> None:
        current = tls.server_context()
        current.set_alpn_protocols(["http/1.1"])  # uvicorn does not speak HTTP/2.
        connection.context = current

    context = server_context(tls)
    context.sni_callback = renew
    return context


def _target(config: DashboardConfig) -> Target:
    """Return the names with which a `nokv` command reaches this cluster."""
    tls_dir = str(config.tls.directory or "") if config.tls else ""
    if config.cluster is None:
        return Target(",".join(config.coordinators), tls_dir)
    return Target(str(config.cluster.directory), tls_dir, implies_tls_dir=config.cluster.client_tls_dir is not None)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
