"""The HTTP server of `--metrics-addr`: `/metrics` (Prometheus), `/debug/vars` (JSON), `/healthz` and `/readyz`.

It runs on its own threads. `collect()` returns a nested dict and is called on those threads, so it must do its own
synchronization (`daemon.py` runs it on the event loop). Each number becomes a metric that is named by its path and
typed by `catalog.py`. Strings appear only in `/debug/vars`. A failed scrape returns status 500 and is counted.
"""

import contextlib
import json
import logging
import re
import selectors
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from http.server import BaseHTTPRequestHandler
from socketserver import BaseServer, ThreadingTCPServer
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from nokv.env.threads import ShieldedThread
from nokv.errors import NoKVError, UsageError
from nokv.rpc.listeners import open_listeners
from nokv.rpc.tls import split_address
from nokv.server.catalog import COUNTER, GAUGE, counter_name, describe

Collect = Callable[[], Mapping[str, object]]
Page = tuple[int, str, bytes]
"""Status, content type and body."""
CONNECTIONS_MAX = 64
CLIENT_TIMEOUT_S = 10.0
_NAME = re.compile(r"[^a-zA-Z0-9_]")  # the characters that the name of a metric cannot have
LABELLED = {
    "regions": "region",
    "groups": "group",
    "peers": "peer",
    "families": "family",
    "levels": "level",
    "disks": "store",
}
"""For a dict with one of these names, the label that its keys become."""


def flatten(stats: Mapping[str, object], prefix: str = "nokv") -> Iterator[tuple[str, dict[str, str], float]]:
    """Yield (metric name, labels, value) for every number. The keys under a name in `LABELLED` become labels."""

    def walk(
        value: object, name: str, labels: dict[str, str], labelled: bool = False
    ) -> Iterator[tuple[str, dict[str, str], float]]:
        """Yield the numbers in `value`. `labelled` means that its own key has just become a label."""
        if isinstance(value, bool | int | float):
            yield _NAME.sub("_", name), labels, float(value)
        elif isinstance(value, list) and all(isinstance(inner, dict) for inner in value):
            yield from walk(dict(enumerate(value)), name, labels)
        elif isinstance(value, dict):
            _, _, last_word = name.rpartition("_")
            label = None if labelled else LABELLED.get(last_word)
            for key, inner in value.items():
                if label is not None and isinstance(inner, dict | int | float):
                    yield from walk(inner, name, {**labels, label: str(key)}, labelled=True)
                else:
                    yield from walk(inner, f"{name}_{key}", labels)

    yield from walk(stats, prefix, {})


class _StatsCollector(Collector):
    """Turns the numbers of `collect()` into metrics at each scrape, and adds those of `more()`."""

    def __init__(self, collect: Collect, more: Callable[[], Iterable[Metric]]) -> None:
        self._collect = collect
        self._more = more

    def describe(self) -> list[GaugeMetricFamily]:
        return []  # The metrics are unknown before the first scrape.

    def collect(self) -> Iterator[Metric]:
        families: dict[tuple[str, tuple[str, ...]], GaugeMetricFamily | CounterMetricFamily] = {}

        def add(
            kind: type[GaugeMetricFamily | CounterMetricFamily],
            name: str,
            text: str,
            labels: dict[str, str],
            value: float,
        ) -> None:
            key = (name, tuple(labels))
            if key not in families:
                families[key] = kind(name, text, labels=list(labels))
            families[key].add_metric(list(labels.values()), value)

        for name, labels, value in flatten(self._collect()):
            kind, text = describe(name) or (GAUGE, f"The value {name.removeprefix('nokv_')} of /debug/vars.")
            if kind == COUNTER:
                counter, factor = counter_name(name)
                add(CounterMetricFamily, counter, text, labels, value * factor)
            else:
                add(GaugeMetricFamily, name, text, labels, value)
        yield from families.values()
        yield from self._more()


class _Listener(ThreadingTCPServer):
    """An HTTP server that closes its oldest connection at the limit, so that idle clients cannot lock out a probe.

    It is not an `http.server.HTTPServer`, which looks up the name of its own address. That can take half a minute."""

    daemon_threads = True
    timeout = 0  # `handle_request` returns if the client has gone meanwhile.

    def __init__(self, listener: socket.socket, handler: type[BaseHTTPRequestHandler]) -> None:
        BaseServer.__init__(self, listener.getsockname(), handler)  # `TCPServer` would create another socket.
        self.socket = listener
        self._open: dict[socket.socket, None] = {}  # an ordered set, oldest first
        self._lock = threading.Lock()
        self._closing, self._closer = socket.socketpair()
        self._thread = ShieldedThread(target=self._serve, name="nokv-metrics", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        """Accept connections until `close`. Unlike `serve_forever`, this does not wake up to poll."""
        with selectors.DefaultSelector() as selector:
            for source in (self.socket, self._closing):
                selector.register(source, selectors.EVENT_READ)
            while all(key.fileobj is self.socket for key, _ in selector.select()):
                self.handle_request()

    def close(self) -> None:
        self._closer.close()
        self._thread.join()
        self._closing.close()
        self.server_close()

    def process_request(self, request: Any, client_address: Any) -> None:
        with self._lock:
            if len(self._open) >= CONNECTIONS_MAX:
                oldest = next(iter(self._open))
                del self._open[oldest]
                with contextlib.suppress(OSError):  # The client may already have gone.
                    oldest.shutdown(socket.SHUT_RDWR)
            self._open[request] = None
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._open.pop(request, None)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):
            logging.getLogger("nokv.server").exception("a request to the metrics port failed")


class MetricsServer:
    """The metrics server, which listens as soon as it is created. `address` has the actual port."""

    def __init__(
        self,
        address: str,
        collect: Collect,
        *,
        alive: Callable[[], str],
        ready: Callable[[], str],
        more: Callable[[], Iterable[Metric]] = list,
        pages: Mapping[str, Callable[[str], Page]] | None = None,
    ) -> None:
        """`alive` serves /healthz and `ready` /readyz. "" gives status 200, a reason 503 and an exception 500."""
        host, port = split_address(address, "--metrics-addr")
        registry = CollectorRegistry()
        registry.register(_StatsCollector(collect, more))
        failures = 0

        class Handler(BaseHTTPRequestHandler):
            timeout = CLIENT_TIMEOUT_S

            def do_GET(self) -> None:
                nonlocal failures
                try:
                    status, kind, body = self._answer()
                except (NoKVError, TimeoutError, RuntimeError, ValueError) as error:
                    failures += 1
                    status, kind, body = 500, "text/plain", f"{error}\n".encode()
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def _answer(self) -> Page:
                path, _, query = self.path.partition("?")
                if pages and path in pages:
                    return pages[path](query)
                if path == "/metrics":
                    return 200, "text/plain; version=0.0.4; charset=utf-8", generate_latest(registry)
                if path == "/debug/vars":
                    stats = {**collect(), "scrape_failures": failures}
                    return 200, "application/json", json.dumps(stats, default=str).encode()
                if path in ("/healthz", "/livez", "/readyz"):
                    waits_for = ready() if path == "/readyz" else alive()
                    return (503 if waits_for else 200), "text/plain", f"{waits_for or 'ok'}\n".encode()
                return 404, "text/plain", b"/metrics /debug/vars /healthz /readyz\n"

            def log_message(self, format: str, *args: object) -> None:
                return  # Do not log the frequent scrapes.

        try:
            listeners = open_listeners(host, port)
        except OSError as error:
            raise UsageError(f"--metrics-addr {address}: {error.strerror}", hint="choose another port") from None
        shown = f"[{host}]" if ":" in host else host
        _, bound_port, *_ = listeners[0].getsockname()
        self.address = f"{shown}:{bound_port}"
        self._servers = [_Listener(listener, Handler) for listener in listeners]

    def close(self) -> None:
        for server in self._servers:
            server.close()
