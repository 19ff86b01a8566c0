"""Validates a server's listen address, and chooses the address that it advertises."""

import contextlib
import ipaddress
import itertools
import logging
import socket
from collections.abc import Iterable

from nokv.errors import UsageError
from nokv.rpc.tls import split_address

logger = logging.getLogger("nokv.server")


def is_loopback(address: str, option: str = "--addr") -> bool:
    host, _ = split_address(address, option)
    return is_loopback_host(host)


def is_loopback_host(host: str) -> bool:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def loopback_behind(host: str) -> str:
    """Return the address behind a name other than localhost that resolves only to loopback, and otherwise ""."""
    try:
        hosts = [str(numeric) for *_, (numeric, *_) in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except OSError, UnicodeError:  # The attempt to listen on it reports that.
        return ""
    return hosts[0] if not is_loopback_host(host) and all(map(is_loopback_host, hosts)) else ""


def loopback_warning(host: str) -> str:
    """Return a warning if a server that listens on this name cannot be reached under it, and otherwise ""."""
    if not (address := loopback_behind(host)):
        return ""
    return (
        f"{host} is the loopback address {address} here, so no other machine can reach a server that listens on it; "
        "give the name its real address in /etc/hosts, or use that address instead"
    )


def is_wildcard(address: str, option: str = "--addr") -> bool:
    """Return True for 0.0.0.0 and [::], which mean all interfaces and cannot be called from another machine."""
    host, _ = split_address(address, option)
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_unspecified
    return host == "0"  # The resolver reads this as 0.0.0.0.


def is_own_interface(host: str) -> bool:
    """Return True if `host` is the IP address of one of this machine's interfaces, other than loopback."""
    try:
        address = ipaddress.ip_address(host)
        with socket.socket(socket.AF_INET6 if address.version == 6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except ValueError, OSError:
        return False
    return not (address.is_loopback or address.is_unspecified)


def check_listen(address: str, insecure: bool, option: str = "--addr") -> None:
    """Raise UsageError for a plain-text address other than loopback, unless `insecure` allows it."""
    if not is_loopback(address, option) and not insecure:
        message = f"refusing to listen on {address} in plain text: any client that reaches it could read and write"
        hint = "listen on 127.0.0.1, or pass --insecure-listen on a trusted network"
        raise UsageError(message, hint=f"--tls-dir DIR, or {hint}" if option == "--addr" else hint)


def advertised_address(listen: str, advertise: str | None, peers: Iterable[str] = ()) -> str:
    """Return the address at which others can reach a server that listens on `listen`.

    If it listens on all interfaces and `advertise` is not given, use the address of the interface that leads to the
    first of its `peers`, or else that of its host name.
    """
    if advertise:
        if is_wildcard(advertise, "--advertise-addr"):
            hint = "give a name or an address of this machine"
            raise UsageError(f"no other machine can call --advertise-addr {advertise}", hint=hint)
        return advertise
    if not is_wildcard(listen):
        return listen

    # Ask the kernel which local address it would use to reach each target. Any port will do for that.
    host, port = split_address(listen)
    families = (socket.AF_INET6, socket.AF_INET) if ":" in host else (socket.AF_INET,)
    targets = [*(split_address(peer) for peer in peers), (socket.gethostname(), 1), ("localhost", 1)]
    for target, family in itertools.product(targets, families):
        with contextlib.suppress(OSError, UnicodeError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)  # This only selects a route, and sends nothing.
            own_host, *_ = probe.getsockname()
            chosen = f"[{own_host}]:{port}" if ":" in own_host else f"{own_host}:{port}"
            message = "listening on %s and advertising %s; --advertise-addr chooses another address"
            logger.warning(message, listen, chosen)
            return chosen
    raise UsageError(f"others cannot call {listen}", hint="add --advertise-addr HOST:PORT")
