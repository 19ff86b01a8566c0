"""A declared family becomes part of a replicated cluster, and comes back by each way with its indexes."""

import json
from pathlib import Path

import pytest

import nokv
from nokv.backup.follow import follow_cluster
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import ok
from tests.support.declared import assert_carried, assert_sound, fill
from tests.support.following import following, hurry, restored_directory

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300), pytest.mark.long(ci=True)]


def digest(place: str) -> str:
    return str(json.loads(ok("digest", "--json", "--db", place))["digest"])


def test_a_declared_family_is_promoted_replicated_and_brought_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    hurry(monkeypatch)
    with nokv.open("data") as db:
        fill(db)
    before = digest("data")

    ok("migrate", "guide", "--workdir", "data", "--dir", "c", "--meta-roots", 1, "--confirm", "data")
    cluster = LocalCluster.load("c")
    try:
        ok("region", "check", "--dir", "c")
        cluster.kill("store-1")  # From here on, only the replicated rows and fences count.
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as client:
            assert_carried(client)
            collapsed = json.loads(ok("migrate", "collapse", "--dir", "c", "--workdir", "collapsed", "--json"))
            assert collapsed["digest"] == digest("collapsed") == before
            with following(cluster.coordinator_addresses, "backups", start=follow_cluster) as follower:
                fill(client, "later")
                follower.catch_up()
    finally:
        cluster.stop_all()
    ok("migrate", "collapse", "--db", cluster.get("store-2").workdir, "--workdir", "stopped")

    with nokv.open("collapsed") as db:
        assert_carried(db)
    with restored_directory("backups") as restored:
        for path in (restored, "stopped"):
            with nokv.open(path) as db:
                assert_carried(db)
                assert_carried(db, "later")

    ok("backup", "restore", "backups", "--dir", "again", "--stores", 1, "--meta-roots", 1)
    cluster = LocalCluster.load("again")
    try:
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as client:
            assert_sound(client)
            assert_carried(client, "later")
    finally:
        cluster.stop_all()
