"""A server as a process: it says when it is ready, answers about itself, and stops in order on a signal."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import ipaddress
import logging
import os
import signal
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar

from nokv.errors import InvariantError, Locked, UsageError
from nokv.local.cable import Cable
from nokv.local.cluster import LOCAL_VARIABLE
from nokv.local.metrics import MetricsServer
from nokv.rpc.tls import split_address

__all__ = ["Daemon", "check_listen", "is_loopback", "run_daemon", "run_loop"]

T = TypeVar("T")
logger = logging.getLogger("nokv.server")


class Daemon(Protocol):
    """What a plane's server offers: `start` returns when it works; `stop` is idempotent and returns when all is
    closed.
    """

    async def start(self) -> None: ...
    async def stop(self) -> None: ...
    def stats(self) -> dict[str, Any]: ...


def run_loop(main: Coroutine[Any, Any, T]) -> T:
    """`asyncio.run` for the process of a server. On uvloop a message reaches its handler without a step in Python."""
    try:
        from uvloop import run
    except ModuleNotFoundError:  # an installation that has the packages of an earlier release
        return asyncio.run(main)
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        return run(main)
    finally:  # uvloop leaves its handlers behind, and they would swallow these signals
        for number, handler in before.items():
            if signal.getsignal(number) is not handler:
                signal.signal(number, handler)


async def run_daemon(
    server: Daemon,
    ready: Callable[[], str],
    metrics_address: str | None,
    waits_for: Callable[[], str] = lambda: "",
    refused: asyncio.Event | None = None,
) -> None:
    """Start, say so, wait for SIGTERM or SIGINT, stop. Whatever happens, `stop` runs.

    `waits_for` says, once the server has started, what work still waits for; empty: nothing. A broken invariant in any
    task ends the process at once, without another write: the replicas carry on. `refused` is set when the others do not
    take this process for what it says it is: it stops too.
    """
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    phase = "starting"
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)

    def unhandled(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        logger.error("unhandled: %s", context.get("message"), exc_info=error)
        if isinstance(error, InvariantError):
            os._exit(1)

    loop.set_exception_handler(unhandled)

    def on_loop(function: Callable[[], T]) -> T:
        async def run() -> T:
            return function()

        return asyncio.run_coroutine_threadsafe(run(), loop).result(timeout=5.0)

    about_cable = _lay_cable(loop)
    metrics: MetricsServer | None = None
    try:
        if metrics_address is not None:  # before the start, which may have a long log to replay
            metrics = MetricsServer(
                metrics_address,
                lambda: on_loop(lambda: {} if phase else server.stats() | about_cable()),
                alive=lambda: on_loop(str),
                ready=lambda: on_loop(lambda: phase or waits_for()),
            )
        try:
            await server.start()
        except Locked as error:
            raise Locked(str(error), hint="that process serves it: stop it first") from None
        phase = ""
        gc.freeze()  # modules stay, so no collection needs to walk them again
        where = f" metrics={metrics.address}" if metrics is not None else ""
        print(f"ready {ready()}{where} pid={os.getpid()}", flush=True)
        ends = [loop.create_task(event.wait()) for event in (stop, refused) if event is not None]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        for task in ends:
            task.cancel()
        phase = "stopping"
        logger.info("stopping")
    finally:
        if metrics is not None:
            await asyncio.to_thread(metrics.close)
        await server.stop()


def _lay_cable(loop: asyncio.AbstractEventLoop) -> Callable[[], dict[str, bool]]:
    """Let drills partition a process of a local cluster. The result gives what its metrics say about that."""
    if not os.environ.get(LOCAL_VARIABLE):
        return dict
    cable = Cable(loop)
    cable.obey_signals()
    return lambda: {"partitioned": cable.out}


def is_loopback(address: str, option: str = "--addr") -> bool:
    host, _ = split_address(address, option)
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def check_listen(address: str, insecure: bool, option: str = "--addr") -> None:
    """UsageError for an address that others could reach in plain text, unless the operator says so."""
    if not is_loopback(address, option) and not insecure:
        raise UsageError(
            f"refusing to listen on {address} in plain text: everybody who reaches it could read and write",
            hint="--tls-dir DIR, or listen on 127.0.0.1, or say --insecure-listen on a trusted network"
            if option == "--addr"
            else "listen on 127.0.0.1, or say --insecure-listen on a trusted network",
        )
