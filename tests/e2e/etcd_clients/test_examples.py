"""Runs the manual's examples for Python's etcd clients. The comment after a `print` is its expected output."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from nokv.local.etcd import EtcdThread

pytestmark = pytest.mark.e2e

PAGE = Path(__file__).resolve().parents[3] / "docs/guide/etcd.md"


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("client", ["pyetcd", "aetcd", "etcd3gw", "etcd3"])
def test_example(client: str, tmp_path: Path) -> None:
    section = PAGE.read_text().partition("## Clients\n")[2].partition("\n## ")[0]
    (example,) = (one for one in re.findall(r"```python\n(.*?)```", section, re.DOTALL) if f"import {client}\n" in one)
    with EtcdThread(tmp_path) as etcd:
        program = example.replace("2379", str(etcd.port)) + "import nokv.pb.etcd_pb2"  # the names must not clash
        done = subprocess.run([sys.executable, "-c", program], env={}, capture_output=True, text=True)
    assert (done.returncode, done.stdout.splitlines()) == (0, re.findall(r"print.*  # (.*)", example)), done.stderr
