"""Creates the asyncio client for an address."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, cast

from nokv.api.types import timedelta
from nokv.api.units import seconds
from nokv.client.address import Address, AddressLike, locate

if TYPE_CHECKING:
    from nokv.client.aio import AsyncClient
    from nokv.client.arguments import ReadFrom, Versions
    from nokv.rpc.tls import Tls

__all__ = ["connect_async"]


def connect_async(
    addresses: AddressLike,
    *,
    shared: bool = False,
    timeout_s: float | timedelta = 5.0,
    tls_dir: str | os.PathLike[str] | Tls | None = None,
    read: ReadFrom = "leader",
    versions: Versions = "counted",
) -> AsyncClient:
    """Return an asyncio handle of the store at this address. The arguments are those of `nokv.connect`.

    The result is not awaited, so a module may call this before there is an event loop. A directory is opened before the
    call returns, and gives the handle of `nokv.aio.open`."""
    address = locate(addresses)
    if not isinstance(address, Address):
        from nokv.aio.opening import open_now

        return cast("AsyncClient", open_now(address, shared=shared))
    tls_dir = address.tls_dir if tls_dir is None else tls_dir
    from nokv.client.aio import AsyncClient, AsyncClusterClient

    if address.scheme == "nokv":
        return AsyncClusterClient(address.hosts, timeout_s=timeout_s, tls_dir=tls_dir, read=read, versions=versions)
    if address.scheme == "tikv":
        from nokv.client.engines.tikv import TikvBackend

        return AsyncClient(TikvBackend(address, seconds(timeout_s, "timeout_s"), tls_dir), read, versions)
    from nokv.client.engines.etcd import EtcdBackend

    return AsyncClient(EtcdBackend(address, seconds(timeout_s, "timeout_s"), tls_dir), read, versions)
