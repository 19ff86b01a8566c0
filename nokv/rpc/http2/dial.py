"""Opens a client connection by trying every address of a host name until a server sends its SETTINGS.

The name is resolved again for each connection. Attempts start a quarter of a second apart and run concurrently (RFC
8305). Each covers TCP, TLS and SETTINGS, so a dead or frozen address delays the next only by that interval.

The child of a fork gives up its copies of these connections. A server would otherwise not notice the death of the
parent, and keep what it holds for that client, such as the priority of a transaction.
"""

import asyncio
import contextlib
import ipaddress
import itertools
import os
import socket
import ssl
import weakref
from collections.abc import Callable

from nokv.env.descriptors import fill_standard_descriptors
from nokv.rpc.http2.connection import Connection
from nokv.rpc.http2.core import Core
from nokv.rpc.http2.secure import TlsTransport, wait_for_handshake
from nokv.rpc.threads import in_own_thread

STAGGER_S = 0.25

_descriptors: weakref.WeakKeyDictionary[Connection, tuple[int, os.stat_result]] = weakref.WeakKeyDictionary()


async def dial(
    address: tuple[str, int],
    context: ssl.SSLContext | None,
    message_bytes_max: int,
    on_lost: Callable[[Connection], None],
) -> Connection:
    """Return a connection on which the server's SETTINGS have arrived. Raises OSError if all addresses fail."""
    name, port = address
    waiting = await _resolve(name, port)
    running: set[asyncio.Task[Connection]] = set()
    failures: list[OSError] = []
    try:
        while waiting or running:
            # Start the next attempt. The one after it follows when an attempt fails, or after STAGGER_S.
            if waiting:
                attempt = _attempt((waiting.pop(0), port), name, context, message_bytes_max, on_lost)
                running.add(asyncio.create_task(attempt))
            wait_s = STAGGER_S if waiting else None
            done, _ = await asyncio.wait(running, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                running.remove(task)
                try:
                    return task.result()
                except OSError as error:
                    failures.append(error)
    finally:
        for task in running:
            task.cancel()
            task.add_done_callback(_discard)
    # "Connection refused" is the least informative failure, so prefer any other.
    raise min(failures, key=lambda error: isinstance(error, ConnectionRefusedError))


def _discard(attempt: asyncio.Task[Connection]) -> None:
    """Close the connection of an attempt that has succeeded although it is no longer needed."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().abort()


async def _resolve(name: str, port: int) -> list[str]:
    """Return the numeric addresses of `name`, alternating between IPv6 and IPv4."""
    try:
        return [str(ipaddress.ip_address(name))]
    except ValueError:
        pass
    try:
        infos = await in_own_thread(lambda: socket.getaddrinfo(name, port, type=socket.SOCK_STREAM))
    except UnicodeError as error:
        raise OSError(f"the name cannot be resolved: {error}") from None

    # Group the addresses by family, and take one of each in turn.
    families: dict[int, list[str]] = {}
    for family, _, _, _, sockaddr in infos:
        numeric = str(sockaddr[0])
        # The fourth field of an IPv6 address is its interface, which a link-local address needs.
        interface = sockaddr[3] if len(sockaddr) == 4 else 0
        scope = f"%{interface}" if interface and "%" not in numeric else ""
        families.setdefault(family, []).append(numeric + scope)
    hosts = [host for row in itertools.zip_longest(*families.values()) for host in row if host]
    if not hosts:
        raise OSError("the name has no address")
    return list(dict.fromkeys(hosts))


async def _attempt(
    sockaddr: tuple[str, int],
    name: str,
    context: ssl.SSLContext | None,
    message_bytes_max: int,
    on_lost: Callable[[Connection], None],
) -> Connection:
    """Connect to one numeric address of the host `name`, and wait for the server's SETTINGS."""
    loop = asyncio.get_running_loop()
    decided = asyncio.Event()  # SETTINGS or GOAWAY has arrived, or the connection was lost

    def lost(conn: Connection) -> None:
        decided.set()
        on_lost(conn)

    fill_standard_descriptors()
    conn = Connection(Core(None, message_bytes_max=message_bytes_max), lost)  # None: a client accepts no streams.
    conn.on_change = lambda _: decided.set()
    try:
        if context is None:
            await loop.create_connection(lambda: conn, *sockaddr)
        else:
            await wait_for_handshake(loop.create_connection(lambda: TlsTransport(conn, context, name), *sockaddr))
        if (number := conn.fileno()) >= 0:
            _descriptors[conn] = number, os.fstat(number)
        await decided.wait()
        if not conn.alive:
            raise ConnectionError(conn.core.broken or conn.core.goaway_reason or "the server is going away")
    except BaseException:
        conn.abort()
        raise
    return conn


def _after_fork_in_child() -> None:
    """Put a placeholder on each connection's descriptor. The inherited socket objects still own those numbers."""
    for number, opened in list(_descriptors.values()):
        with contextlib.suppress(OSError):  # The connection has been closed.
            if os.path.samestat(os.fstat(number), opened):
                with socket.socket() as unconnected:
                    os.dup2(unconnected.fileno(), number, inheritable=False)
    _descriptors.clear()


os.register_at_fork(after_in_child=_after_fork_in_child)
