"""The metrics that every server has: version, process, disk, certificate, connections and latencies."""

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

_HELP = {name: text for name, (_, text) in SECTIONS["Every server"].items()}

_Series = dict[tuple[str, ...], latencies.Histogram]
"""Histograms by the values of their labels."""


def vitals(options: DaemonOptions) -> Iterator[Metric]:
    """Yield the common metrics. Call this on the server's event loop."""
    yield from PROCESS_COLLECTOR.collect()
    yield _labelled("nokv_build_info", "version", {__version__: 1})

    # The gauges. Those of the disk and the certificates exist only if the server has them.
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
        yield from _certificate_expiries(options)
        starts = (tls.material().starts_at_s for tls in options.identities)
        gauges["nokv_tls_certificate_start_timestamp_seconds"] = max(starts)
        gauges["nokv_tls_reload_failed"] = any(tls.reload_error for tls in options.identities)
    for name, value in gauges.items():
        yield GaugeMetricFamily(name, _HELP[name], value)

    # The counters.
    for name, count in (
        ("nokv_connections_refused_total", limits.refused_connections),
        ("nokv_calls_refused_total", limits.refused_calls),
    ):
        yield CounterMetricFamily(name, _HELP[name], count)

    # The latencies. The empty tuple stands for a histogram without labels.
    by_method: _Series = {(path.removeprefix("/"),): histogram for path, histogram in latencies.REQUESTS.items()}
    yield _histogram("nokv_request_duration_seconds", by_method, "method")
    yield _histogram("nokv_fsync_duration_seconds", {(): latencies.FSYNCS})
    yield _histogram("nokv_commit_duration_seconds", {(): latencies.COMMITS})
    yield _histogram("nokv_peer_round_trip_seconds", {(): latencies.PEER_ROUND_TRIPS})


def _certificate_expiries(options: DaemonOptions) -> Iterator[Metric]:
    """Yield when the certificates of this process expire, and when those of its clients do."""
    ends: dict[str, int] = {}
    for label, tls in {"own": options.tls, **options.other_tls}.items():
        if tls is not None:
            material = tls.material()
            ends[label] = material.expires_at_s
            ends["ca" if label == "own" else f"{label}-ca"] = material.ca_expires_at_s
    known = {label: end_s for label, end_s in ends.items() if end_s}  # The system's authorities have the time 0.
    yield _labelled("nokv_tls_certificate_expiry_timestamp_seconds", "certificate", known)

    name = "nokv_tls_client_certificate_expiry_timestamp_seconds"
    clients = GaugeMetricFamily(name, _HELP[name], labels=["client", "host"])
    for client, end_s in client_expiries().items():
        clients.add_metric(client, end_s)
    yield clients


def _labelled(name: str, label: str, values: dict[str, int]) -> Metric:
    """Return a gauge with one label, which has a sample for each key of `values`."""
    family = GaugeMetricFamily(name, _HELP[name], labels=[label])
    for text, value in values.items():
        family.add_metric([text], value)
    return family


def _histogram(name: str, series: _Series, *labels: str) -> Metric:
    """Return a histogram in Prometheus' form, in which each bucket includes all lower ones."""
    family = HistogramMetricFamily(name, _HELP[name], labels=labels)
    bounds = [*map(str, latencies.BOUNDS_S), "+Inf"]
    for values, histogram in series.items():
        buckets = list(zip(bounds, itertools.accumulate(histogram.counts), strict=True))
        family.add_metric(values, buckets, histogram.sum_s)
    return family
