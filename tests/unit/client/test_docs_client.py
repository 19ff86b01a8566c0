"""The examples of docs/guide/client.md, run in order against a real cluster."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.long(ci=True)
@pytest.mark.e2e
def test_the_examples_work(tmp_path: Path) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guide/client.md").read_text(), re.DOTALL)
    assert len(blocks) >= 4
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=1)
    try:
        first_start(cluster, [(1, 101)])
        program = "\n".join(blocks).replace("127.0.0.1:2379", cluster.coordinator_addresses[0])
        done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=60)
    finally:
        cluster.stop_all()
    assert (done.returncode, done.stderr) == (0, "")
