"""The metrics that every server has: version, process, disk, certificate, connections and latencies."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator
from contextlib import suppress

from prometheus_client import PROCESS_COLLECTOR
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from nokv._version import __version__
from nokv.rpc import latencies
from nokv.rpc.expiries import client_expiries
from nokv.server.catalog import SECTIONS
from nokv.server.options import DaemonOptions

__all__ = ["vitals"]

_HELP = {name: text for name, (_, text) in SECTIONS["Every server"].items()}


def vitals(options: DaemonOptions) -> Iterator[Metric]:
    """Yield the common metrics. Call this on the server's event loop."""
    yield from PROCESS_COLLECTOR.collect()
    yield _labelled("nokv_build_info", "version", {__version__: 1})
    limits = options.limits
    gauges: dict[str, float] = {
        "nokv_connections": limits.connections,
        "nokv_connections_limit": limits.connections_max,
    }
    if options.workdir is not None:
        with suppress(FileNotFoundError):  # The server has not created it yet.
            disk = shutil.disk_usage(options.workdir)
            gauges |= {"nokv_disk_free_bytes": disk.free, "nokv_disk_size_bytes": disk.total}
    if options.identities:
        ends: dict[str, int] = {}
        for label, tls in {"own": options.tls, **options.other_tls}.items():
            if tls is not None:
                material, ca = tls.material(), "ca" if label == "own" else f"{label}-ca"
                ends |= {label: material.expires_at_s, ca: material.ca_expires_at_s}
        known = {which: end_s for which, end_s in ends.items() if end_s}
        yield _labelled("nokv_tls_certificate_expiry_timestamp_seconds", "certificate", known)
        name = "nokv_tls_client_certificate_expiry_timestamp_seconds"
        clients = GaugeMetricFamily(name, _HELP[name], labels=["client", "host"])
        for client, end_s in client_expiries().items():
            clients.add_metric(client, end_s)
        yield clients
        starts = (tls.material().starts_at_s for tls in options.identities)
        gauges["nokv_tls_certificate_start_timestamp_seconds"] = max(starts)
        gauges["nokv_tls_reload_failed"] = any(tls.reload_error for tls in options.identities)
    for name, value in gauges.items():
        yield GaugeMetricFamily(name, _HELP[name], value)
    for name, count in (
        ("nokv_connections_refused_total", limits.refused_connections),
        ("nokv_calls_refused_total", limits.refused_calls),
    ):
        yield CounterMetricFamily(name, _HELP[name], count)
    by_method: dict[tuple[str, ...], latencies.Histogram] = {
        (path[1:],): found for path, found in latencies.REQUESTS.items()
    }
    yield _histogram("nokv_request_duration_seconds", by_method, "method")
    yield _histogram("nokv_fsync_duration_seconds", {(): latencies.FSYNCS})
    yield _histogram("nokv_commit_duration_seconds", {(): latencies.COMMITS})
    yield _histogram("nokv_peer_round_trip_seconds", {(): latencies.PEER_ROUND_TRIPS})


def _labelled(name: str, label: str, values: dict[str, int]) -> Metric:
    family = GaugeMetricFamily(name, _HELP[name], labels=[label])
    for text, value in values.items():
        family.add_metric([text], value)
    return family


def _histogram(name: str, series: dict[tuple[str, ...], latencies.Histogram], *labels: str) -> Metric:
    family = HistogramMetricFamily(name, _HELP[name], labels=labels)
    bounds = [*map(str, latencies.BOUNDS_S), "+Inf"]
    for values, found in series.items():
        family.add_metric(values, list(zip(bounds, itertools.accumulate(found.counts), strict=True)), found.sum_s)
    return family
