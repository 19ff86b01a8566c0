"""Starts clusters and `nokv grpc` for the tests of the gRPC data API, and connects to them with grpcio."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.split import split_region
from nokv.admin.promotion.init import init
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.e2e.helpers.commands import ROOT


@contextlib.contextmanager
def promoted(seed: Path, *, stores: int = 1, tls_dir: Path | None = None) -> Iterator[LocalCluster]:
    """Promote a directory, and run its cluster in a folder beside it."""
    init(str(seed), store_id=1, region_id=1, peer_id=101)
    cluster = LocalCluster.create(
        seed.with_name("cluster"), meta_roots=1, stores=stores, seed=seed, tls_dir=tls_dir, no_tls=tls_dir is None
    )
    try:
        first_start(cluster, [(store, store * 100 + 1) for store in range(1, stores + 1)], seeded=True)
        yield cluster
    finally:
        cluster.stop_all()


def split(cluster: LocalCluster, key: bytes) -> None:
    connect_admin(cluster.coordinator_addresses, wait_s=60, poll_s=0.05).run(split_region, key)


@contextlib.contextmanager
def nokv_grpc(*options: object) -> Iterator[dict[str, str]]:
    """Run `nokv grpc` on a free port, and yield the fields of its ready line. It must stop cleanly."""
    command = [sys.executable, "-m", "nokv.cli", "grpc", "--addr", "127.0.0.1:0", *map(str, options)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as process:
        try:
            words = process.stdout.readline().split()
            assert words[:2] == ["ready", "grpc"]
            yield dict(word.split("=") for word in words[2:])
        finally:
            process.terminate()
    assert process.returncode == 0


def channel_to(address: str, tls_dir: Path | None = None) -> grpc.Channel:
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 500), ("grpc.http2.bdp_probe", 0)]
    if tls_dir is None:
        return grpc.insecure_channel(address, options)
    files = [(tls_dir / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")]
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), options)


@contextlib.contextmanager
def fails(status: str, text: str = "") -> Iterator[None]:
    """Expect a call to fail with this status, and with details that contain `text`."""
    with pytest.raises(grpc.RpcError) as raised:
        yield
    assert raised.value.code().name == status, raised.value.details()
    assert text in raised.value.details()
