"""Helpers that run a real etcd for a test and connect to it."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.client.loop_thread import LoopThread
from nokv.local.cluster import free_ports
from nokv.rpc.etcd import METHODS, EtcdStub
from nokv.rpc.transport import open_channel

TIMEOUT_S = 40.0


def connect(address: str, **options: Any) -> Any:
    return nokv.connect(address, **{"timeout_s": TIMEOUT_S} | options)


@contextmanager
def real_etcd(directory: Path, *flags: str, scheme: str = "http") -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    """Start etcd, and yield its host:port and its process. A client's first read waits until it is ready."""
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed")
    host, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = [
        *("etcd", f"--data-dir={directory}/etcd", "--heartbeat-interval=10", "--election-timeout=100"),
        *(f"--listen-client-urls={scheme}://{host}", f"--advertise-client-urls={scheme}://{host}"),
        *(f"--listen-peer-urls=http://{peer}", f"--initial-advertise-peer-urls=http://{peer}"),
        *(f"--initial-cluster=default=http://{peer}", *flags),
    ]
    with (directory / "etcd.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield host, process
        finally:
            process.kill()


def ask_etcd(address: str, method: str, /, **fields: Any) -> Any:
    """Call a method of etcd's own API directly, as another client would."""

    async def ask() -> Any:
        async with open_channel(address.removeprefix("etcd://")) as channel:
            return await getattr(EtcdStub(channel), method)(METHODS[method].request(**fields), timeout=TIMEOUT_S)

    return LoopThread.shared().run(ask())
