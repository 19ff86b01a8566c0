"""Clients for the tests: etcdctl, and JSON over HTTP."""

import http.client
import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest


@contextmanager
def running_etcdctl(address: str, line: str) -> Iterator[subprocess.Popen[str]]:
    if not shutil.which("etcdctl"):
        pytest.skip("etcdctl is not installed")
    command = ["etcdctl", f"--endpoints={address}", "--dial-timeout=30s", "--command-timeout=30s", *shlex.split(line)]
    pipes: Any = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, env={"PATH": os.environ["PATH"]}, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def etcdctl(address: str, line: str, typed: str = "") -> str:
    """Run etcdctl, and return its output without its log lines, followed by the exit code if that is not 0."""
    with running_etcdctl(address, line) as process:
        out, error = process.communicate(typed)
    shown = [said for said in error.splitlines(keepends=True) if not said.startswith('{"level"')]
    return out + "".join(shown) + (f"exit {process.returncode}\n" if process.returncode else "")


def comparable(text: bytes | str) -> Any:
    """Parse JSON, and drop the fields that differ between any two clusters."""
    own = ("cluster_id", "member_id", "raft_term", "clusterId", "memberId", "raftTerm")
    return json.loads(text, object_hook=lambda fields: {k: v for k, v in fields.items() if k not in own})


@contextmanager
def sent(address: str, path: str, body: Any = None, **headers: str) -> Iterator[http.client.HTTPConnection]:
    """Send a POST, or a GET if there is no body, and yield the connection."""
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        data = json.dumps(body) if isinstance(body, dict) else body
        connection.request("GET" if body is None else "POST", path, data, headers)
        yield connection


def ask(address: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
    with sent(address, path, body, **headers) as connection:
        response = connection.getresponse()
        data = response.read()
    return response.status, comparable(data) if data.startswith(b"{") else data.decode()
