"""Opens blocking grpcio channels, for operator commands. Code on an event loop uses `transport.py`."""

from collections.abc import Sequence
from typing import Any

from nokv.rpc.forks import note_use  # before anything imports grpc

# isort: split
import grpc

from nokv.rpc.tls import Tls, TlsMaterial, split_address, tls_for

CHANNEL_OPTIONS: tuple[tuple[str, Any], ...] = (("grpc.enable_http_proxy", 0),)
"""Proxy variables in the environment are meant for web traffic, so they are ignored."""
Options = Sequence[tuple[str, Any]]


def open_blocking_channel(address: str, options: Options = (), tls: Tls | None = None) -> grpc.Channel:
    """Return a channel that connects on first use. Raises UsageError if `address` is not host:port."""
    note_use()
    split_address(address)
    options = (*CHANNEL_OPTIONS, *options)
    tls = tls_for(address, tls)
    if tls is None:
        return grpc.insecure_channel(address, options=options)
    return grpc.secure_channel(address, _channel_credentials(tls.material()), options=options)


def _channel_credentials(material: TlsMaterial) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(material.ca or None, material.key, material.certificate)
