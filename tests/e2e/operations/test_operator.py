"""An operator handles failures of real processes. The commands' output must be true, and their hints must suffice."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import call, call_alone, follow_hint, ok
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Yield a cluster that was started from a folder in which a file shadows a standard library module."""
    (tmp_path / "queue.py").write_text("raise SystemExit('not the standard library')")
    directory = tmp_path / "my cluster"
    done = call_alone("nokv.cli", "cluster", "up", "--dir", directory, "--meta-roots", 1, "--detach", cwd=tmp_path)
    try:
        assert done.returncode == 0, done.stderr
        yield LocalCluster.load(directory)
    finally:
        LocalCluster.load(directory).stop_all()


def status(cluster: LocalCluster) -> dict[str, Any]:
    found = json.loads(call("cluster", "status", cluster.directory, "--json").stdout)
    assert isinstance(found, dict)
    return found


@pytest.mark.long(ci=True)
def test_a_dead_store_and_the_wrong_peer(cluster: LocalCluster) -> None:
    leader = until(lambda: (found := status(cluster))["healthy"] and found["regions"][0]["leader_peer"])
    dead, healthy = [peer for peer in (301, 201, 101) if peer != leader][:2]
    cluster.kill(f"store-{dead // 100}")
    region = ["--addr", cluster.get(f"store-{leader // 100}").address, "--region", 1]

    dry_run = ["migrate", "remove-peer", *region, "--peer", healthy, "--dry-run"]
    refused = until(lambda: (done := call(*dry_run)).returncode == 4 and done, "the leader misses the dead store")
    assert refused.returncode == 4 and f"peer {dead} on store {dead // 100}" in refused.stderr
    again = call("migrate", "remove-peer", *region, "--peer", healthy, "--wait", 0)
    assert again.returncode == 4 and again.stderr.endswith(refused.stderr)
    # Another process may be slow to answer for a moment, and then is listed first.
    found = until(lambda: f"store {dead // 100}" in (seen := status(cluster))["problems"][0] and seen)
    assert not found["healthy"]

    shown = call_alone("nokv_shell.main", cluster.directory, "--write", "-c", "put k v", "-c", "regions")
    assert shown.returncode == 0 and "not there" in shown.stdout, shown.stderr
    done = call("migrate", "remove-peer", *region, "--peer", dead)
    assert done.returncode == 0, done.stderr
    left = until(lambda: (seen := status(cluster)["regions"][0])["leader"] and seen, "the leader answers")
    assert [peer["peer_id"] for peer in left["peers"]] == sorted((leader, healthy))


@pytest.mark.long(ci=True)
def test_commands_and_their_hints_work_with_either_kind_of_target(cluster: LocalCluster) -> None:
    for target in (cluster.directory, cluster.coordinator_addresses[0]):
        at = ("--db", target)
        for line in (
            "region show 99",
            "region check 99",
            "region move 99 1",
            "region move 1 1 2 9",
            "region merge --key nowhere",
            "store drain 9",
            "store remove 9",
            "root member remove 9",
            "migrate transfer-leader --region 99 --peer 201",
        ):
            follow_hint(*line.split(), *at)
        for line in ("lease", "root status", "root verify", "migrate transfer-leader --peer 201 --dry-run"):
            ok(*line.split(), *at)
        assert "swap voters" in ok("execution", *at) and "store-1, store-2, store-3" in ok("regions", *at)
        transition = ok("execution", "store-1", *at).partition("for --transition:")[2].split()[0]
        chosen = json.loads(ok("execution", "store-1", "--transition", transition, "--json", *at))
        assert chosen["store_id"] == 1 and {change["transition_id"] for change in chosen["topology"]} == {transition}
        assert "it has store-1, store-2" in call("execution", "store-9", *at).stderr
        for key in ("a", "b", "user:1", "user:2", "z"):
            ok("put", key, "v", "--ttl", "1d", *at)
        ok("del", "a", "b", *at)
        ok("del", "--prefix", "user:", *at)
        assert ok("keys", *at) == "z\n" and "expires" in ok("ttl", "z", *at)
        assert call("ttl", "a", *at).returncode == 3
    with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
        db.family("other", create=True).put_many({b"x": b"1", b"y": b"2", b"z": b"3"})
    ok("del", "x", "z", "--family", "other", *at)
    assert ok("compact", *at) == "compacted\n"
    assert (ok("keys", "--family", "other", *at), ok("keys", *at)) == ("y\n", "z\n")
    cluster.kill("store-3")
    follow_hint("cluster", "kill", "store-3", "--db", cluster.directory)
