"""An export of a cluster keeps the expiry times of values that were written before its promotion."""

import json
from pathlib import Path

import pytest

import nokv
from nokv.admin.core.system import connect_admin
from nokv.local.promote.goal import MigrationGoal
from nokv.local.promote.host import LocalHost
from nokv.local.promote.run import MigrationRun, promote
from nokv.local.promote.summary import Summary
from tests.e2e.helpers.commands import ok

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


@pytest.mark.long(ci=True)
def test_a_cluster_exports_when_values_expire(tmp_path: Path) -> None:
    late = 1 << 45
    with nokv.open(tmp_path / "data") as db, db.write_batch() as batch:
        batch.put(b"otp", b"123456", expires_at_ms=late)
        batch.put(b"plain", b"1")
    run = MigrationRun(
        LocalHost(), tmp_path / "data", tmp_path / "cluster", Summary("test"), MigrationGoal(replicas=1, meta_roots=1)
    )
    try:
        connect_admin().run(promote, run)
        at = ["--coordinator", run.running.coordinator_addresses[0]]
        ok("put", "later", "2", *at)
        ok("export", tmp_path / "all.jsonl", *at)
        ok("export", tmp_path / "some.csv", *at, "--prefix", "o")
        ok("export", tmp_path / "others.csv", *at, "--start", "p")
        ok("import", tmp_path / "all.jsonl", *at)  # from now on these are values that the cluster has written
        ok("export", tmp_path / "again.jsonl", *at)
    finally:
        if run.cluster is not None:
            run.cluster.stop_all()
    rows = {row["key"]: row for row in map(json.loads, (tmp_path / "all.jsonl").read_text().splitlines())}
    assert list(rows) == ["later", "otp", "plain"]
    assert [row.get("expires_at_ms") for row in rows.values()] == [None, late, None]
    assert (tmp_path / "some.csv").read_text() == f"key,value,expires_at_ms\notp,123456,{late}\n"
    assert (tmp_path / "others.csv").read_text() == "key,value\nplain,1\n"
    assert (tmp_path / "again.jsonl").read_text() == (tmp_path / "all.jsonl").read_text()
