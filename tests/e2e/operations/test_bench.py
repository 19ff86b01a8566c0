"""`nokv bench` on real processes reports every stage, the stages add up, and no key is left behind."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.e2e.helpers.commands import ROOT, ok

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    made = LocalCluster.create(tmp_path_factory.mktemp("bench") / "c", meta_roots=1)
    try:
        first_start(made, [(1, 101), (2, 201), (3, 301)])
        yield made
    finally:
        made.stop_all()


@pytest.mark.long(ci=True)
def test_the_stages_of_an_operation(cluster: LocalCluster) -> None:
    ok("put", "mine", "1", "--dir", cluster.directory)
    found = json.loads(ok("bench", "--dir", cluster.directory, "--callers", 1, "--seconds", 1, "--json"))
    put, get = found["rows"]
    on_store = ["queue", "log and sync", "followers", "apply", "answer"]
    assert [stage["stage"] for stage in put["stages"]] == ["client", "wire", *on_store]
    assert [stage["stage"] for stage in get["stages"]] == ["client", "wire", *(s for s in on_store if s[:3] != "log")]
    for row in (put, get):
        assert row["operations"] > 0 and 0 < row["p50_ms"] <= row["p99_ms"]
        assert all(stage["computing_us"] > 0 and stage["waiting_us"] >= 0 for stage in row["stages"])
    assert ok("scan", "--keys-only", "--dir", cluster.directory).split() == ["mine"]


@pytest.mark.long(ci=True)
def test_an_interrupt_leaves_no_key(cluster: LocalCluster) -> None:
    command = [sys.executable, "-m", "nokv.cli", "bench", "--dir", str(cluster.directory), "--seconds", "30"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env={"PYTHONPATH": str(ROOT)}) as bench:
        assert bench.stderr is not None
        assert bench.stderr.readline() == "put, 1 at a time\n"
        bench.send_signal(signal.SIGINT)
        rest = bench.stderr.read()
    assert bench.returncode == 130 and "interrupted" in rest
    assert "nokv-bench" not in ok("scan", "--keys-only", "--dir", cluster.directory)
