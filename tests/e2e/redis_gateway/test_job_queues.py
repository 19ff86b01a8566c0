"""Celery and BullMQ reach two gateways of one cluster through a load balancer, and one gateway is killed."""

import contextlib
import gc
import hashlib
import itertools
import os
import selectors
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
from pathlib import Path
from random import Random

import pytest
from celery import chord

from bench.harness.redis_servers import Gateway
from nokv.cli.main import run
from nokv.local.cluster import LocalCluster
from tests.e2e.redis_gateway.celery_app import make_app
from tests.e2e.redis_gateway.workers import running
from tests.support.waiting import until
from tests.unit.gateways.redis.wire import Wire

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(300)]


class Forwarder(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError), self.connect() as gateway, selectors.DefaultSelector() as selector:
            selector.register(gateway, selectors.EVENT_READ, self.request)
            selector.register(self.request, selectors.EVENT_READ, gateway)
            while True:
                for key, _ in selector.select():
                    if not (data := key.fileobj.recv(1 << 20)):
                        return
                    key.data.sendall(data)

    def connect(self):
        gateway = next(each for each in self.server.gateways if each.process.poll() is None)
        return socket.create_connection(("127.0.0.1", gateway.port))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("queues") / "c"
    assert (
        run(
            [
                "cluster",
                "up",
                "--dir",
                str(folder),
                *["--meta-roots", "1", "--stores", "1", "--replicas", "1", "--detach"],
            ]
        )
        == 0
    )
    yield folder
    LocalCluster.load(folder).stop_all()


@pytest.fixture
def balancer(cluster):
    """Yields the balancer's port, and the gateway to kill. New connections go to the two gateways in turn."""
    with Gateway("--dir", cluster) as doomed, Gateway("--dir", cluster) as survivor:
        with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forwarder) as server:
            server.daemon_threads, server.gateways = True, itertools.cycle([doomed, survivor])
            threading.Thread(target=server.serve_forever).start()
            try:
                yield server.server_address[1], doomed
            finally:
                gc.collect()  # Celery's results unsubscribe when they are freed
                server.shutdown()


def kill_with_clients(gateway):
    with Wire(gateway.port) as wire:
        assert b"connected_clients:1\r" not in wire("INFO clients")
    gateway.kill()


def test_celery_loses_no_task_with_arguments_of_7_mb(balancer, tmp_path):
    port, doomed = balancer
    url, texts = f"redis://127.0.0.1:{port}/1", [Random(seed).randbytes(3_500_000).hex() for seed in range(3)]
    worker = [
        "-m",
        "celery",
        "-A",
        "tests.e2e.redis_gateway.celery_app",
        "worker",
        "--pool",
        "solo",
        "--without-mingle",
        "--without-gossip",
    ]
    with make_app(url) as app, running(sys.executable, *worker, env=os.environ | {"BROKER": url}):
        parts = [app.signature("digest", (text, str(tmp_path))) for text in texts]
        result_id = chord(parts, app.signature("collect"), app=app).delay().id
        until((tmp_path / "started").exists)
        kill_with_clients(doomed)
        (tmp_path / "killed").touch()
        with make_app(url) as later:
            digests = later.AsyncResult(result_id).get(timeout=200)
        assert digests == [hashlib.sha256(text.encode()).hexdigest() for text in texts]


def test_bullmq_loses_no_job_of_its_flows(balancer):
    if not shutil.which("node") or subprocess.run(["node", "-e", "require.resolve('bullmq')"]).returncode:
        pytest.skip("node does not find bullmq: npm install bullmq, and set NODE_PATH")
    port, doomed = balancer
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with running("node", Path(__file__).with_name("flows.js"), str(port), **pipes) as node:
        assert node.stdout.readline() == "halfway\n"
        kill_with_clients(doomed)
        assert node.communicate("go on\n", timeout=200)[0] == "complete\n"
