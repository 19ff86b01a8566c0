"""`nokv backup follow`: keep storing the changes of a directory or a cluster, until a signal arrives."""

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.commands.data.backup import must_exist_option, name_option, repository_argument
from nokv.cli.output import note
from nokv.cli.target import Target, current_tls_dir, database_options
from nokv.errors import NoKVError, Unavailable

if TYPE_CHECKING:
    from nokv.backup.follow import Follower
    from nokv.backup.storage import Storage


@click.command()
@repository_argument
@database_options
@click.option(
    "--keep", metavar="PERIOD", help="Keep every second of this period, such as 7d, and prune the rest.  [default: all]"
)
@must_exist_option
@name_option
@click.option("--metrics-addr", metavar="HOST:PORT", help="Serve /metrics, with the follower's lag, on this address.")
def follow(
    repository: Storage,
    target: Target,
    keep: str | None,
    must_exist: bool,
    source: str | None,
    metrics_addr: str | None,
) -> None:
    """Back up a directory or a running cluster to REPOSITORY, and then store its changes every second until stopped.

    `nokv backup restore` then gives the newest state, or with --at that of any second. The source is only read, and
    never waits for the follower. Gaps and stalls are reported on stderr.
    """
    from nokv.backup.follow import follow_cluster, follow_directory
    from nokv.backup.times import format_time, parse_seconds

    def say(text: str) -> None:
        note(f"{format_time(int(time.time() * 1000))} {text}")

    keep_s = 0 if keep is None else parse_seconds(keep)
    options: dict[str, Any] = {"keep_s": keep_s, "source": source, "must_exist": must_exist, "say": say}
    if target.workdir is not None:
        follower = follow_directory(target.workdir, repository, **options)
    else:
        follower = follow_cluster(partial(_coordinators, target), repository, tls_dir=current_tls_dir(), **options)
    if metrics_addr is not None:
        _serve_metrics(follower, metrics_addr)
    with _stopped_by_signals(follower):
        follower.run()


def _coordinators(target: Target) -> list[str]:
    """Return the addresses that the cluster's folder has now, which are others after a site has been replaced."""
    from nokv.local.cluster import LocalCluster

    if target.directory is None:
        return target.coordinators
    try:
        return LocalCluster.load(target.directory).coordinator_addresses
    except (NoKVError, OSError) as error:  # It may be in the middle of being copied.
        raise Unavailable(f"the cluster's folder cannot be read: {error}") from error


@contextmanager
def _stopped_by_signals(follower: Follower) -> Iterator[None]:
    """Make SIGTERM and Ctrl-C an ordinary end, as for a server. A second Ctrl-C does not wait for the repository."""

    def stop(_number: int, _frame: object) -> None:
        follower.stop()
        signal.signal(signal.SIGINT, signal.default_int_handler)

    is_main = threading.current_thread() is threading.main_thread()
    earlier = {}
    if is_main:  # Only the main thread may install signal handlers.
        for number in (signal.SIGTERM, signal.SIGINT):
            earlier[number] = signal.signal(number, stop)
    try:
        yield
    finally:
        for number, handler in earlier.items():
            signal.signal(number, handler)


def _serve_metrics(follower: Follower, address: str) -> None:
    """Serve the follower's lag for Prometheus, on a background thread."""
    from prometheus_client import CollectorRegistry, Gauge, start_http_server

    from nokv.rpc.tls import split_address

    registry = CollectorRegistry()
    text = "Age of the oldest write that may not be in the repository yet."
    Gauge("nokv_backup_lag_seconds", text, registry=registry).set_function(lambda: follower.lag_s)
    host, port = split_address(address, "--metrics-addr")
    start_http_server(port, host.strip("[]"), registry)
