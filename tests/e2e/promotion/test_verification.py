"""A local promotion resumes, accepts writes and expiry, and notices a lost key without stopping its cluster."""

import json
from pathlib import Path

import pytest

import nokv
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import call, ok

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True), pytest.mark.timeout(400)]

RUN = ("migrate", "run", "--db", "data", "--dir", "c", "--meta-roots", 1, "--replicas", 2)
LATE_MS = 1 << 45


def _change_replica(value: bytes | None) -> None:
    LocalCluster.load("c").stop("store-2")
    with nokv.open("c/store-2", mode="cluster", wal_retainers=("raft",)) as db, db.write_batch() as batch:
        if value is None:
            batch.delete(b"0007", db.family("sessions"))
        else:
            batch.put(b"0007", value, db.family("sessions"), expires_at_ms=LATE_MS)


def test_only_a_real_difference_fails_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    summary = Path("artifacts/migration/summary.json")
    with nokv.open("data") as db, db.write_batch() as batch:
        for number in range(1000):
            batch.put(b"%04d" % number, b"right", db.family("sessions", create=True), expires_at_ms=LATE_MS)
        for number in range(20_000):
            db.put(b"%05d" % number, b"cached", ttl_ms=1 + 5 * number)
    try:
        with monkeypatch.context() as patch:
            patch.setenv("NOKV_FAILPOINT", "expand:error")
            assert "still running: meta-root-1, coordinator-1, store-1, store-2" in call(*RUN).stderr
        assert "not finished" in ok("migrate", "status", "--db", "data")
        assert "2 equal replicas" in ok("region", "check", "--db", "c")

        _change_replica(None)
        failed = call(*RUN)
        assert failed.returncode == 4 and "keys on store 2 differ" in failed.stderr, failed.stderr
        assert call("region", "check", "--db", "c").returncode == 1
        with nokv.connect("./c", timeout_s=60) as client:
            client.family("sessions").delete_range(b"0500", None)
            client.family("sessions").put(b"0001", b"changed")

        _change_replica(b"right")
        ok(*RUN)
        good = summary.read_text()
        assert json.loads(good)["ok"] and "client_digest" not in json.loads(good)
        ok(*RUN)
        assert call(*RUN, "--dir", "another").returncode == 4
        assert summary.read_text() == good
        assert {record.state for record in LocalCluster.load("c").records} == {"stopped"}
    finally:
        LocalCluster.load("c").stop_all()
