"""A real etcd on loopback for comparison tests, which are skipped if etcd is not installed."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from nokv.local.cluster import free_ports
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.etcd import EtcdStub

OPTIONS = [
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
]


@contextmanager
def connected(address: str) -> Iterator[EtcdStub]:
    """Yield a blocking grpcio client for `address`."""
    with grpc.insecure_channel(address, OPTIONS) as channel:
        yield EtcdStub(channel)


@contextmanager
def real_etcd(folder: Path, *options: str) -> Iterator[str]:
    """Run a single etcd member with its data in `folder`/etcd, and yield its client address."""
    program = shutil.which("etcd")
    if program is None:
        pytest.skip("etcd is not installed")
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    command = [program, f"--data-dir={folder}/etcd", "--heartbeat-interval=10", "--election-timeout=50"]
    command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}", f"--listen-peer-urls={peer}"]
    command += [f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}", *options]
    with open(folder / "etcd.log", "ab") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            address = client.removeprefix("http://")
            with connected(address) as stub:
                stub.Status(pb.StatusRequest(), timeout=60, wait_for_ready=True)
            yield address
        finally:
            process.kill()
