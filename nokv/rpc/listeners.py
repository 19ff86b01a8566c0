"""Opens the listening sockets of every server, so that an address means the same for all of them."""

import errno
import logging
import socket
from typing import Any

logger = logging.getLogger("nokv.rpc")

BACKLOG = 4096
PORTS_TRIED = 10
"""Maximum attempts to find a port that is free on all of a name's addresses, when any port is allowed."""
_MISSING = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)  # The machine lacks the address, perhaps because it has no IPv6.


def open_listeners(host: str, port: int) -> list[socket.socket]:
    """Return a non-blocking listening socket for each address of `host`, all on the same port. Raises OSError.

    The host "*" means all addresses of IPv4 and IPv6. So does "::", as in gRPC and Go, except that it leaves IPv4 to
    another server that has the port there. Each family has its own socket, so IPv4 clients keep their IPv4 addresses.
    """
    named = _resolve(None if host == "*" else host)
    implies_ipv4 = host != "*" and any(address == "::" for *_, (address, *_) in named)
    implied = _resolve("0.0.0.0") if implies_ipv4 else []

    # The port that the kernel picks for the first address may be taken on another. The last attempt raises its error.
    for _ in range(PORTS_TRIED - 1 if port == 0 else 0):
        try:
            return _bind_all(named, implied, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    return _bind_all(named, implied, port)


def _resolve(host: str | None) -> list[Any]:
    """Return the distinct results of `getaddrinfo` for listening on `host`. None means all interfaces."""
    return list(dict.fromkeys(socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)))


def _bind_all(named: list[Any], implied: list[Any], port: int) -> list[socket.socket]:
    """Listen on one port of all the addresses that this machine has. Those in `implied` may fail on a fixed port."""
    bound: list[socket.socket] = []
    missing = OSError(errno.EADDRNOTAVAIL, "the name has no address")
    for entry in (*named, *implied):
        family, kind, protocol, _, (host, _, *scope) = entry
        try:
            shared_port = port
            if bound:  # If the kernel has picked the port of the first socket, the others must use that.
                _, shared_port, *_ = bound[0].getsockname()
            bound.append(_bind(family, kind, protocol, (host, shared_port, *scope)))
        except OSError as error:
            if error.errno in _MISSING:
                missing = error  # It is raised only if no address is left.
            elif port and bound and entry in implied:
                logger.warning("port %d serves only IPv6, because IPv4 has failed: %s", port, error.strerror)
            else:
                for listener in bound:
                    listener.close()
                raise
    if not bound:
        raise missing
    return bound


def _bind(family: int, kind: int, protocol: int, sockaddr: tuple[Any, ...]) -> socket.socket:
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind(sockaddr)
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError:
        listener.close()
        raise
    return listener
