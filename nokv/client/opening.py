"""Opens the directory, or creates the asyncio client, that an address names."""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import os
from typing import TYPE_CHECKING, cast

from nokv.api.types import timedelta
from nokv.api.units import seconds
from nokv.client.address import Address, AddressLike, directory_of, locate
from nokv.errors import NotFound, UsageError

if TYPE_CHECKING:
    from nokv.client.aio import AsyncClient
    from nokv.client.arguments import ReadFrom, Versions
    from nokv.engine.db import DB
    from nokv.rpc.tls import Tls


def connect_async(
    addresses: AddressLike,
    *,
    shared: bool = False,
    timeout_s: float | timedelta = 5.0,
    tls_dir: str | os.PathLike[str] | Tls | None = None,
    read: ReadFrom = "leader",
    versions: Versions = "unique",
) -> AsyncClient:
    """Return an asyncio handle of the store at this address. The arguments are those of `nokv.connect`.

    The result is not awaited, so a module may call this before there is an event loop. A directory is opened before the
    call returns, and gives the handle of `nokv.aio.open`."""
    address = locate(addresses)
    if not isinstance(address, Address):
        from nokv.aio.opening import async_form_of

        return cast("AsyncClient", async_form_of(open_directory(addresses, address, shared=shared)))
    tls_dir = address.tls_dir if tls_dir is None else tls_dir
    from nokv.client.aio import AsyncClient, AsyncClusterClient

    if address.scheme == "nokv":
        return AsyncClusterClient(address.hosts, timeout_s=timeout_s, tls_dir=tls_dir, read=read, versions=versions)
    if address.scheme == "tikv":
        from nokv.client.engines.tikv import TikvBackend

        return AsyncClient(TikvBackend(address, seconds(timeout_s, "timeout_s"), tls_dir), read, versions)
    from nokv.client.engines.etcd import EtcdBackend

    return AsyncClient(EtcdBackend(address, seconds(timeout_s, "timeout_s"), tls_dir), read, versions)


def open_directory(address: AddressLike, path: str, *, shared: bool) -> DB:
    """Open the database in `path`, which `address` names. Only an address that begins with "file:" creates one.

    Any other path may be meant as the folder of a cluster, which is missing because the program runs in another working
    directory or a volume is not mounted. A new database would then take the writes that were meant for the cluster."""
    from nokv.engine.opening import open_db

    create = isinstance(address, str) and directory_of(address) is not None
    try:
        return open_db(path, shared=shared, create=create)
    except NotFound:
        if create:
            raise
        raise UsageError(
            f"there is no database and no cluster in {os.path.abspath(path)}",
            hint=f"check the path and the working directory, or connect to file:{path} to create a database",
        ) from None
