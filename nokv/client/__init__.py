"""The clients of a NoKV cluster, of etcd and of TiKV, for asyncio and for blocking callers.

Read `aio.py` first, which has the API, and then `backend.py`, which is the interface between that API and a kind of
server. From the top down:

    blocking.py         the API for blocking callers, on loop_thread.py; direct.py lets their threads send small calls
    aio.py              the API for asyncio; bulk.py has its large loads, and watch.py its watchers
    cluster_backend.py  the backend of a NoKV cluster; engines/ has those of etcd and TiKV
    txn/                snapshots, scans, transactions and their commit protocols
    backend.py          the interface of all backends
    routing/            finds the leader of a key's region, retries until a deadline, and spares a store that is behind
    transport.py        the streams to the stores

The client caches routes but never relies on them, because every request carries the region's epoch and the store
checks it. Importing this package loads neither grpc nor asyncio.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import os
from typing import TYPE_CHECKING, Any, cast

from nokv.api.types import timedelta
from nokv.client.address import Address, AddressLike, locate
from nokv.client.opening import connect_async, open_directory

if TYPE_CHECKING:
    from nokv.client.aio import AsyncClusterClient
    from nokv.client.arguments import ReadFrom, Versions
    from nokv.client.blocking import ClusterClient

__all__ = ["AsyncClusterClient", "ClusterClient", "connect", "connect_async"]


def connect(
    coordinators: AddressLike = "127.0.0.1:2379",
    *,
    shared: bool = False,
    timeout_s: float | timedelta = 5.0,
    tls_dir: str | os.PathLike[str] | None = None,
    read: ReadFrom = "leader",
    versions: Versions = "unique",
) -> ClusterClient:
    """Return a blocking handle of the store at this address, which is a cluster, a directory, an etcd or a TiKV.

    A cluster is named by the "host:port" of its coordinators, or by the folder of a local cluster. "file:PATH" and
    other paths name a directory, and "etcd://host:port" and "tikv://host:port" those servers
    (docs/reference/client.md). Only "file:PATH" creates a database. A malformed address raises UsageError, and so does
    any other path that has neither a database nor a cluster.

    With `shared=True`, several processes may use a directory at once, as they always may use a server. The handle then
    survives a fork and can be pickled, whatever the address is.

    A directory ignores the other arguments. A client sends nothing before the first call, so that is where an
    unreachable cluster shows. `timeout_s` bounds each call as a whole. `tls_dir` is the directory of this client's
    certificate (docs/guide/security.md). With `read="follower"`, followers answer reads by default. The version of a
    key never comes back, as in a directory. With `versions="counted"`, it is the number of the key's writes instead."""
    address = locate(coordinators)
    if not isinstance(address, Address):
        return cast("ClusterClient", open_directory(coordinators, address, shared=shared))
    try:
        from nokv.client.blocking import ClusterClient
    except ModuleNotFoundError as error:
        from nokv.errors import UsageError

        hint = "in a clone of NoKV, run: pip install '.[server]'"
        raise UsageError(f"a cluster client needs {error.name}", hint=hint) from None
    tls_dir = address.tls_dir if tls_dir is None else tls_dir
    return ClusterClient(address.url, timeout_s=timeout_s, tls_dir=tls_dir, read=read, versions=versions)


def __getattr__(name: str) -> Any:
    if name == "AsyncClusterClient":
        from nokv.client.aio import AsyncClusterClient

        return AsyncClusterClient
    if name == "ClusterClient":
        from nokv.client.blocking import ClusterClient

        return ClusterClient
    raise AttributeError(f"module 'nokv.client' has no attribute {name!r}")
