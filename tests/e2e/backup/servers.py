"""Starts the servers whose directories are backed up."""

import contextlib
import subprocess
import sys

from nokv.local.cluster import free_ports


@contextlib.contextmanager
def serving(kind, workdir):
    (port,) = free_ports(1)
    words = [sys.executable, "-m", "nokv.cli", kind, "--workdir", workdir, "--addr", f"127.0.0.1:{port}"]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as server:
        try:
            assert any(line.startswith(b"ready") for line in server.stdout)
            yield port
        finally:
            server.terminate()
