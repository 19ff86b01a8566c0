"""Serves /metrics, with the names that etcd's dashboards and alerts use."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector

from nokv.gateways.etcd.binding import Traffic
from nokv.gateways.etcd.member.node import EtcdNode
from nokv.gateways.etcd.services.maintenance import VERSION
from nokv.pb import etcd_pb2 as pb
from nokv.rpc import latencies
from nokv.rpc.etcd import METHODS

# The name and the help text of each metric, by its key in `EtcdNode.stats`.
_GAUGES = {
    "has_leader": ("etcd_server_has_leader", "1 if this member knows a leader."),
    "is_leader": ("etcd_server_is_leader", "1 if this member leads."),
    "is_learner": ("etcd_server_is_learner", "1 if this member is a learner."),
    "proposals_committed": ("etcd_server_proposals_committed_total", "The commit index."),
    "proposals_applied": ("etcd_server_proposals_applied_total", "The applied index."),
    "proposals_pending": ("etcd_server_proposals_pending", "Writes that wait for their answer."),
    "quota_bytes": ("etcd_server_quota_backend_bytes", "The space quota."),
    "db_bytes": ("etcd_mvcc_db_total_size_in_bytes", "The size of the store."),
    "db_bytes_in_use": ("etcd_mvcc_db_total_size_in_use_in_bytes", "The size that counts against the quota."),
    "revision": ("etcd_debugging_mvcc_current_revision", "The newest revision."),
    "compact_revision": ("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction."),
    "keys": ("etcd_debugging_mvcc_keys_total", "Keys that exist."),
    "watch_streams": ("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."),
    "watchers": ("etcd_debugging_mvcc_watcher_total", "Watchers."),
    "slow_watchers": ("etcd_debugging_mvcc_slow_watcher_total", "Watchers that are catching up."),
}
_COUNTERS = {
    "leader_changes": ("etcd_server_leader_changes_seen_total", "New leaders that this member has seen."),
    "proposals_failed": ("etcd_server_proposals_failed_total", "Writes that failed in Raft."),
    "puts": ("etcd_mvcc_put_total", "Put requests."),
    "deletes": ("etcd_mvcc_delete_total", "DeleteRange requests."),
    "ranges": ("etcd_mvcc_range_total", "Range requests."),
    "txns": ("etcd_mvcc_txn_total", "Txn requests that write."),
    "events": ("etcd_debugging_mvcc_events_total", "Events sent to watchers."),
    "leases_expired": ("etcd_debugging_server_lease_expired_total", "Leases that expired."),
}
_LABELS = ("grpc_service", "grpc_method", "grpc_type")
_BOUNDS = [*map(str, latencies.BOUNDS_S), "+Inf"]


def _histogram(name: str, text: str, series: Mapping[tuple[str, ...], latencies.Histogram], *labels: str) -> Metric:
    """Return the histograms in `series`, whose keys are the values of `labels`. Prometheus counts cumulatively."""
    family = HistogramMetricFamily(name, text, labels=labels)
    for values, histogram in series.items():
        family.add_metric(values, list(zip(_BOUNDS, accumulate(histogram.counts), strict=True)), histogram.sum_s)
    return family


class Metrics(Collector):
    """Collects a member's metrics. `collect` must run on the member's event loop.

    `traffic` has the counters of each method by its path, and `vitals()` returns further metrics of the process."""

    def __init__(self, node: EtcdNode, traffic: dict[str, Traffic], vitals: Callable[[], Iterable[Metric]]) -> None:
        self._node = node
        self._traffic = traffic
        self._vitals = vitals

    def collect(self) -> Iterator[Metric]:
        yield from self.of_member()
        yield from self._vitals()

    def of_member(self) -> Iterator[Metric]:
        """Yield all metrics except those of `vitals`."""
        stats = self._node.stats()
        yield from (GaugeMetricFamily(name, text, stats[ours]) for ours, (name, text) in _GAUGES.items())
        yield from (CounterMetricFamily(name, text, stats[ours]) for ours, (name, text) in _COUNTERS.items())

        for label, value in (("server_version", VERSION), ("server_id", f"{self._node.config.node_id:x}")):
            family = GaugeMetricFamily(f"etcd_{label}", "Always 1.", labels=[label])
            family.add_metric([value], 1)
            yield family

        alarms = GaugeMetricFamily("etcd_debugging_server_alarms", "Active alarms.", labels=["server_id", "alarm_type"])
        for node_id, kind in self._node.machine.roster.alarms:
            alarms.add_metric([f"{node_id:x}", pb.AlarmType.Name(kind)], 1)
        if alarms.samples:
            yield alarms

        yield _histogram("etcd_disk_wal_fsync_duration_seconds", "Syncs of the Raft log.", {(): latencies.FSYNCS})
        yield from self._calls()

    def _calls(self) -> Iterator[Metric]:
        """Yield the counts, times and bytes of the gRPC calls."""
        started = CounterMetricFamily("grpc_server_started_total", "Calls that began.", labels=_LABELS)
        ended = CounterMetricFamily("grpc_server_handled_total", "Calls that ended.", labels=[*_LABELS, "grpc_code"])
        for method in METHODS.values():
            # The index is the number of directions that stream. No method of etcd streams only its requests.
            kind = ("unary", "server_stream", "bidi_stream")[method.request_streaming + method.response_streaming]
            _, service, name = method.path.split("/")  # A path is /SERVICE/METHOD.
            labels = [service, name, kind]
            traffic = self._traffic[method.path]
            started.add_metric(labels, traffic.started)
            ended.add_metric([*labels, "OK"], traffic.succeeded)
            for code, count in traffic.failed.items():
                # The label has Go's spelling of the code, such as FailedPrecondition.
                ended.add_metric([*labels, code.name.title().replace("_", "").replace("Cancelled", "Canceled")], count)
        yield from (started, ended)

        # Only unary calls are timed. Their labels are again the service and the method from the path.
        timed = {(*path.split("/")[1:], "unary"): times for path, times in latencies.REQUESTS.items()}
        yield _histogram("grpc_server_handling_seconds", "Time until a call is answered.", timed, *_LABELS)
        received = sum(traffic.received_bytes for traffic in self._traffic.values())
        sent = sum(traffic.sent_bytes for traffic in self._traffic.values())
        yield CounterMetricFamily("etcd_network_client_grpc_received_bytes_total", "Bytes of unary requests.", received)
        yield CounterMetricFamily("etcd_network_client_grpc_sent_bytes_total", "Bytes of responses.", sent)
