"""`AsyncClusterClient` is the asyncio client of a NoKV cluster. `sync.py` has the blocking one."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Sequence

from nokv.client.aio import AsyncClient
from nokv.client.arguments import ReadFrom, Versions
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.routing.routes import Route
from nokv.rpc.tls import Tls

__all__ = ["AsyncClusterClient"]


class AsyncClusterClient(AsyncClient):
    """A client of a NoKV cluster, with the methods of a directory as coroutines. It belongs to one event loop.

    `coordinators` is one "host:port" or several. `timeout_s` bounds each call as a whole. `tls_dir` is a directory with
    ca.crt, tls.crt and tls.key. With `read="follower"`, followers answer reads by default. With
    `versions="unique"`, the versions of keys never come back, as in a directory.

    A call raises NotTrusted at once if the TLS handshake fails with every coordinator. If it fails with a store, the
    call is retried, and the error at the deadline gives the reason."""

    backend: ClusterBackend

    def __init__(
        self,
        coordinators: str | Sequence[str],
        *,
        timeout_s: float = 5.0,
        tls_dir: str | os.PathLike[str] | Tls | None = None,
        read: ReadFrom = "leader",
        versions: Versions = "counted",
        randrange: Callable[[int], int] = random.randrange,
    ) -> None:
        backend = ClusterBackend(coordinators, timeout_s=timeout_s, tls_dir=tls_dir, randrange=randrange)
        super().__init__(backend, read, versions)
        self.tls, self.cluster = backend.tls, backend.cluster

    @property
    def seen_ts(self) -> int:
        """The newest timestamp that this client has read or committed at."""
        return self.backend.sender.seen_ts

    async def known_route(self, key: bytes) -> Route | None:
        """Return the cached route of `key` without calling a coordinator."""
        return self.backend.sender.cache.find(key)
