"""Our servers beside the programs of a real deployment: systemd's socket, nghttp2, nginx and Prometheus."""

import datetime
import http.client
import json
import os
import re
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.local.cluster import free_ports
from nokv.rpc.certificates import init_ca, issue
from tests.e2e.deployment.examples import EXAMPLES, needs
from tests.support import waiting

pytestmark = [pytest.mark.e2e, pytest.mark.long]
NOKV = [sys.executable, "-m", "nokv.cli"]


@contextmanager
def running(words: list[Any], port: int, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    def listens() -> bool:
        assert process.poll() is None
        socket.create_connection(("127.0.0.1", port), 5).close()
        return True

    with subprocess.Popen(list(map(str, words)), **options) as process:
        try:
            until(listens)
            yield process
        finally:
            process.kill()


until = partial(waiting.until, limit_s=90, retry_on=ConnectionError)


def get(port: int, path: str) -> str:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    (port,) = free_ports(1)
    with running([*NOKV, "etcd", "--workdir", tmp_path_factory.mktemp("etcd"), "--addr", f"127.0.0.1:{port}"], port):
        yield port


@pytest.mark.long(ci=True)
@needs("nghttp")
@pytest.mark.parametrize("options", [[], ["-c", "0"], ["-w", "3", "-W", "4"], ["-b", "200"]])
def test_nghttp(etcd: int, options: list[str]) -> None:
    words = ["nghttp", *options, f"http://127.0.0.1:{etcd}/version"]
    assert "etcdserver" in subprocess.run(words, capture_output=True, text=True, timeout=60, check=True).stdout


@pytest.mark.long(ci=True)
@needs("h2load")
def test_h2load(etcd: int, tmp_path: Path) -> None:
    (tmp_path / "range").write_bytes(b"\0\0\0\0\3\n\1a")
    words = ["h2load", "-n", "5000", "-c", "2", "-m", "2000", "-d", tmp_path / "range"]
    words += ["-H", "content-type: application/grpc", f"http://127.0.0.1:{etcd}/etcdserverpb.KV/Range"]
    assert "5000 succeeded" in subprocess.run(words, capture_output=True, text=True, timeout=90, check=True).stdout


@pytest.mark.long(ci=True)
@needs("nginx")
def test_each_write_happens_once_behind_a_proxy_that_retires_connections(etcd: int, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    folders = " ".join(f"{kind}_temp_path {tmp_path};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (tmp_path / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {tmp_path}/pid; events {{}} http {{ access_log off; {folders} server {{"
        f"listen 127.0.0.1:{port} http2; keepalive_requests 7; location / {{ grpc_pass 127.0.0.1:{etcd}; }} }} }}"
    )
    with (
        running(["nginx", "-e", "stderr", "-c", tmp_path / "nginx.conf"], port),
        nokv.connect(f"etcd://127.0.0.1:{port}", timeout_s=60, versions="counted") as db,
    ):
        for number in range(100):
            db.put(b"counted", b"%d" % number)
        assert db.get_versioned(b"counted") == (b"99", 100)


@needs("prometheus")
def test_a_dead_store_a_full_disk_and_an_expiring_certificate_fire_their_alerts(tmp_path: Path) -> None:
    """The servers also start from a file, under a low limit of open files, and tell systemd that they are ready."""
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path / "ca", now=now)
    issue(tmp_path / "ca", "node", ["127.0.0.1"], days=2, now=now)
    coordinator, store, coordinator_metrics, store_metrics, web = free_ports(5)
    (tmp_path / "nokv.toml").write_text(
        'cert-file = "ca/node/tls.crt"\nkey-file = "ca/node/tls.key"\nca-file = "ca/ca.crt"\n'
        f'[coordinator]\nworkdir = "root"\naddr = "127.0.0.1:{coordinator}"\n'
        f'metrics-addr = "127.0.0.1:{coordinator_metrics}"\n'
        f'[serve]\nworkdir = "store"\nstore-id = 1\naddr = "127.0.0.1:{store}"\ncache-mib = 3\n'
        f'coordinator-addr = ["127.0.0.1:{coordinator}"]\nmetrics-addr = "127.0.0.1:{store_metrics}"\n'
    )
    (tmp_path / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 0s", (EXAMPLES / "alerts.yml").read_text()))
    panels = json.loads((EXAMPLES / "grafana.json").read_text())["panels"]
    rules = [{"record": f"panel{panel['id']}", "expr": panel["targets"][0]["expr"]} for panel in panels]
    (tmp_path / "panels.yml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    targets = [f"127.0.0.1:{port}" for port in (coordinator_metrics, store_metrics)]
    settings = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml", "panels.yml"],
        "scrape_configs": [{"job_name": "nokv", "static_configs": [{"targets": targets}]}],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps(settings))

    def firing() -> set[str]:
        text = get(web, "/api/v1/alerts")
        alerts = json.loads(text)["data"]["alerts"] if text.startswith("{") else []
        return {alert["labels"]["alertname"] for alert in alerts if alert["state"] == "firing"}

    with ExitStack() as stack:
        systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind(f"\0nokv-test-{web}")
        systemd.settimeout(90)
        variables = {"NOKV_CONFIG_FILE": str(tmp_path / "nokv.toml"), "NOTIFY_SOCKET": f"@nokv-test-{web}"}
        options = {
            "env": {**os.environ, **variables},
            "preexec_fn": lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (256, 1024)),
        }
        stack.enter_context(running([*NOKV, "coordinator"], coordinator, **options))
        process = stack.enter_context(running([*NOKV, "serve"], store, **options))
        assert [systemd.recv(100) for _ in range(2)] == [b"READY=1"] * 2
        words = ["prometheus", f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/tsdb"]
        stack.enter_context(running([*words, f"--web.listen-address=127.0.0.1:{web}"], web))
        process.send_signal(signal.SIGHUP)
        text = get(store_metrics, "/metrics")
        assert "\nnokv_connections_limit 512.0" in text and "# TYPE nokv_raft_syncs_total counter" in text
        assert not re.findall(r"# HELP (\S+) The value \S+ of /debug/vars", text + get(coordinator_metrics, "/metrics"))
        status = [*NOKV, "status", "--coordinator", f"127.0.0.1:{coordinator}", "--tls-dir", tmp_path / "ca/node"]
        until(lambda: subprocess.run(status, capture_output=True, text=True).stdout.count("expires in") == 2)
        until(lambda: "NoKVCertificateExpiring" in firing())
        until(lambda: "\nnokv_stores_down 0.0" in get(coordinator_metrics, "/metrics"))
        # 40 MB a second would fill the disk within four hours. At most 1 GiB is written.
        with open(tmp_path / "filler", "wb", buffering=0) as filler:
            until(
                lambda: filler.write(bytes(4 << 20) * (filler.tell() < 1 << 30)) >= 0 and "NoKVDiskFilling" in firing()
            )
        os.unlink(tmp_path / "filler")
        assert process.poll() is None
        process.kill()
        until(lambda: {"NoKVServerDown", "NoKVStoreDown"} <= firing())
