"""Starts an etcd member, and the API server of Kubernetes."""

import datetime
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nokv.rpc.certificates import init_ca, issue
from tests.e2e.etcd_clients.kubernetes import Kubernetes


@contextmanager
def member(folder: Path, *flags: str, **variables: str) -> Iterator[None]:
    """Run a member during the block, which starts once the member listens."""
    command = [sys.executable, "-m", "nokv.cli", "etcd", *flags]
    with (
        open(folder / "etcd.log", "ab") as log,
        subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=log, cwd=folder, env=os.environ | variables
        ) as process,
    ):
        try:
            assert process.stdout.readline().startswith(b"ready"), (folder / "etcd.log").read_text()
            yield
        finally:
            process.kill()


@contextmanager
def api_server(folder: Path, *options: str) -> Iterator[Kubernetes]:
    now = datetime.datetime.now(datetime.UTC)
    init_ca(folder / "ca", now=now)
    issue(folder / "ca", "api", ["127.0.0.1"], now=now)
    api = Kubernetes(folder, folder / "ca" / "api")
    with api.apiserver(*options):
        yield api
