"""Runs a server as a process: reports readiness, serves metrics and probes, and stops cleanly on a signal."""

import asyncio
import logging
import os
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from nokv.env.collector import end_startup
from nokv.errors import InvariantError, Locked
from nokv.rpc.tls import Tls
from nokv.server.directory import private_directory
from nokv.server.metrics import MetricsServer, Page
from nokv.server.options import DaemonOptions
from nokv.server.partition import LOCAL_VARIABLE, PartitionInjector
from nokv.server.systemd import notify, watchdog_interval_s
from nokv.server.vitals import vitals

if TYPE_CHECKING:
    from nokv.server.stats import ServerStats

CERTIFICATE_CHECK_S = 10.0
EXPIRY_WARNING_S = 3600.0
"""The interval at which the warning about an expiring certificate is repeated."""
PROBE_TIMEOUT_S, PAGE_TIMEOUT_S = 5.0, 30.0
"""How long a thread of the metrics port waits for the event loop: for a probe or a scrape, and for another page."""
logger = logging.getLogger("nokv.server")


class Daemon(Protocol):
    """A server. `start` returns once it is serving. `stop` is idempotent, and returns once everything is closed."""

    async def start(self) -> None: ...
    async def stop(self) -> None: ...
    def stats(self) -> ServerStats: ...


def run_loop[T](main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but with uvloop, which delivers data without any Python in between."""
    from uvloop import run

    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)}
    try:
        return run(main)
    finally:  # uvloop leaves its handlers installed, and they would swallow these signals.
        for number, handler in before.items():
            if signal.getsignal(number) is not handler:
                signal.signal(number, handler)


async def run_daemon(
    server: Daemon,
    ready: Callable[[], str],
    options: DaemonOptions,
    waits_for: Callable[[], str] = lambda: "",
    refused: asyncio.Event | None = None,
    *,
    collectors: Sequence[Collector] = (),
    pages: Mapping[str, Callable[[str], Awaitable[Page]]] | None = None,
) -> None:
    """Start `server`, report that it is ready, and stop it on SIGTERM or SIGINT. `stop` runs in every case.

    `ready()` gives the text that follows the word "ready" in the line that is printed after the start.

    After the start, `waits_for` returns the reason why the server is not ready, or "". Setting `refused`, which means
    that the cluster rejects this member, also stops the server. SIGHUP reloads the certificates. An InvariantError in
    any task ends the process immediately without another write, and the other replicas carry on.

    `collectors` add metrics. `pages` add or replace paths on the metrics port, where `page(query)` returns the status,
    content type and body. Both run on the event loop, and only while the server is started.
    """
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    not_serving: str | None = "starting"  # the reason that probes report, or None while the server is started

    # 1. Handle signals, and errors that no task has caught.
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    loop.add_signal_handler(signal.SIGHUP, _reload, options.identities)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # A supervisor starts its servers with it blocked.

    def unhandled(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        logger.error("unhandled: %s", context.get("message"), exc_info=error)
        if isinstance(error, InvariantError):
            os._exit(1)

    loop.set_exception_handler(unhandled)

    # The threads of the metrics port call the next three functions.
    def on_loop[T](function: Callable[[], T]) -> T:
        async def run() -> T:
            return function()

        return asyncio.run_coroutine_threadsafe(run(), loop).result(timeout=PROBE_TIMEOUT_S)

    def more_metrics() -> list[Metric]:
        sources = () if not_serving else collectors
        return [*vitals(options), *(metric for source in sources for metric in source.collect())]

    def page_of(page: Callable[[str], Awaitable[Page]], query: str) -> Page:
        async def run() -> Page:
            return (503, "text/plain", f"{not_serving}\n".encode()) if not_serving else await page(query)

        return asyncio.run_coroutine_threadsafe(run(), loop).result(timeout=PAGE_TIMEOUT_S)

    # 2. Start the background work, and open the metrics port.
    background = [loop.create_task(work) for work in (*map(_watch_certificate, options.identities), _feed_watchdog())]
    partition_stats = _allow_partitions(loop)
    metrics: MetricsServer | None = None
    try:
        if options.metrics_addr is not None:  # Open this before the start, which may have a long log to replay.
            metrics = MetricsServer(
                options.metrics_addr,
                lambda: on_loop(lambda: {} if not_serving else server.stats() | partition_stats()),
                alive=lambda: on_loop(lambda: ""),  # A loop that runs this in time is alive.
                ready=lambda: on_loop(lambda: not_serving or waits_for()),
                more=lambda: on_loop(more_metrics),
                pages={path: partial(page_of, page) for path, page in (pages or {}).items()},
            )

        # 3. Start the server, and report that it is ready.
        try:
            with private_directory(options.workdir):
                await server.start()
        except Locked as error:
            raise Locked(str(error), hint="that process serves it: stop it first") from None
        not_serving = None
        end_startup()
        where = f" metrics={metrics.address}" if metrics is not None else ""
        print(f"ready {ready()}{where} pid={os.getpid()}", flush=True)
        notify("READY=1")

        # 4. Serve until a signal or a refusal arrives.
        ends = [loop.create_task(event.wait()) for event in (stop, refused) if event is not None]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        for task in ends:
            task.cancel()
        not_serving = "stopping"
        logger.info("stopping")
        notify("STOPPING=1")
    finally:
        for work in background:
            work.cancel()
        if metrics is not None:
            await asyncio.to_thread(metrics.close)
        await server.stop()


def _reload(identities: Sequence[Tls]) -> None:
    """Handle SIGHUP: read the certificate files again, and log the outcome."""
    if not identities:
        logger.info("SIGHUP: there is no certificate to reload; other options change only at a restart")
        return
    for tls in identities:
        tls.material(reread=True)
        if tls.reload_error:
            logger.warning("SIGHUP: the previous certificate stays in use: %s", tls.reload_error)
    if not any(tls.reload_error for tls in identities):
        logger.info("SIGHUP: the certificate files were read again; other options change only at a restart")


async def _watch_certificate(tls: Tls) -> None:
    """Check the certificate files even if no client connects, so that a failed renewal is logged before it matters."""
    quiet_until_s = 0.0
    while True:
        warning = tls.expiry_warning(time.time())
        if not warning:
            quiet_until_s = 0.0
        elif time.monotonic() >= quiet_until_s:
            quiet_until_s = time.monotonic() + EXPIRY_WARNING_S
            logger.warning("%s", warning)
        await asyncio.sleep(CERTIFICATE_CHECK_S)


async def _feed_watchdog() -> None:
    """Notify systemd's watchdog from the event loop, so that a process with a stuck loop is restarted."""
    interval_s = watchdog_interval_s()
    while interval_s is not None:
        notify("WATCHDOG=1")
        await asyncio.sleep(interval_s)


def _allow_partitions(loop: asyncio.AbstractEventLoop) -> Callable[[], ServerStats]:
    """In a local cluster, let drills partition this process. Return a function that gives the related metrics."""
    if not os.environ.get(LOCAL_VARIABLE):
        return dict  # `dict()` gives no metrics.
    injector = PartitionInjector(loop)
    injector.handle_signals()
    return lambda: {"partitioned": injector.partitioned}
