"""The dashboard as a server: binds the watcher, the board and the routes to one listening address. One event loop."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvicorn

from nokv.backup.catalog import newest
from nokv.dashboard.board import Board
from nokv.dashboard.client import Watcher
from nokv.dashboard.drills import DrillRunner
from nokv.dashboard.heard import Heard
from nokv.dashboard.service import DashboardService
from nokv.dashboard.tokens import Token
from nokv.errors import NoKVError, Unavailable, UsageError
from nokv.local.cluster import LocalCluster
from nokv.rpc.tls import CERTIFICATE_FILE, KEY_FILE, Tls, split_address

__all__ = ["DashboardConfig", "DashboardServer"]

UPDATE_S = 0.2
BACKUPS_S = 60.0
CONNECTIONS_MAX = 256
"""Further requests are answered with 503."""
LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True, slots=True, kw_only=True)
class DashboardConfig:
    address: str
    """Port 0 takes a free one."""
    tokens: list[Token]
    coordinators: Sequence[str] = ()
    cluster: LocalCluster | None = None
    """Its processes are watched also while no coordinator answers."""
    drills: bool = False
    workdir: str | None = None
    """A directory whose promotion is shown."""
    tls: Tls | None = None
    """For the connections to the cluster."""
    https_dir: Path | None = None
    """With tls.crt and tls.key, for the connections of browsers."""
    hosts: Sequence[str] = ()
    """Further names under which browsers reach the dashboard."""
    backups: str | None = None
    """A backup repository. The page shows the age of the newest backup of each source."""


class DashboardServer:
    """A `Daemon`. `failed` is set if one of its loops ends by itself, and `stop` then raises the reason."""

    def __init__(self, config: DashboardConfig) -> None:
        self.url = ""
        self.failed = asyncio.Event()
        self.board = Board(Heard(), _now_ms(), config.workdir)
        self._config = config
        self._watcher = _watcher(config, self.board.heard)
        self._drills: DrillRunner | None = None
        if config.drills:
            if config.cluster is None:
                raise UsageError("drills need a local cluster", hint="--dir DIR instead of --coordinator")
            self._drills = DrillRunner(config.cluster.directory, lambda news: self.board.note(news, _now_ms()))
        hosts = (*LOOPBACK_NAMES, split_address(config.address)[0], *config.hosts)
        self._service = DashboardService(self.board, config.tokens, hosts, self._drills)
        self._http = _HttpServer(_http_config(self._service, config.https_dir))
        self._loops: list[asyncio.Task[None]] = []
        self._serving: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        address = self._config.address
        host, port = split_address(address)
        try:
            listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        except OSError as error:
            raise Unavailable(f"cannot listen on {address}", hint="choose another port with --addr") from error
        scheme = "https" if self._config.https_dir else "http"
        self.url = f"{scheme}://{address.rpartition(':')[0]}:{listener.getsockname()[1]}"
        self._loops = [asyncio.create_task(self._watcher.run()), asyncio.create_task(self._update())]
        if self._config.backups:
            self._loops.append(asyncio.create_task(self._watch_backups(self._config.backups)))
        self._serving = [asyncio.create_task(self._http.serve([listener]))]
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

    def stats(self) -> dict[str, Any]:
        return {"dashboard": {"processes": len(self.board.heard.processes), "events": len(self.board.events)}}

    async def _update(self) -> None:
        while True:
            self.board.update(_now_ms(), self._drills.report() if self._drills is not None else None)
            self._service.publish()
            await asyncio.sleep(UPDATE_S)

    async def _watch_backups(self, place: str) -> None:
        while True:
            try:
                self.board.backups = {"newest_ms": await asyncio.to_thread(newest, place)}
            except (NoKVError, OSError) as error:
                self.board.backups = {"error": str(error)}
            await asyncio.sleep(BACKUPS_S)


class _HttpServer(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Signals belong to `run_daemon`."""
        yield


def _http_config(service: DashboardService, https_dir: Path | None) -> uvicorn.Config:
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
        ssl_certfile=https_dir and https_dir / CERTIFICATE_FILE,
        ssl_keyfile=https_dir and https_dir / KEY_FILE,
    )
    try:
        config.load()
    except OSError as error:
        raise UsageError(f"{https_dir} has no usable tls.crt and tls.key", hint="nokv cert issue --help") from error
    return config


def _watcher(config: DashboardConfig, heard: Heard) -> Watcher:
    watcher = Watcher(heard, config.tls, _now_ms)
    for record in config.cluster.records if config.cluster is not None else ():
        if record.role in ("meta-root", "store"):
            watcher.expect(record.role, record.id, record.address)
        elif record.role == "coordinator":
            watcher.expect(record.role, 0, record.address, record.name)
    for address in config.coordinators:
        split_address(address, "--coordinator")
        watcher.expect("coordinator", 0, address)
    return watcher


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
