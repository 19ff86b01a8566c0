"""A directory with three families becomes a replicated cluster, and every way back to a directory keeps its data."""

import json
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.split import split_region
from nokv.cluster.keyspace import RESERVED, family_prefix
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import ok

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300), pytest.mark.long(ci=True)]

NAMES = ("users", "orders", "sessions")


def digest(*target: object) -> str:
    return str(json.loads(ok("digest", "--json", *target))["digest"])


def contents(path: Path) -> dict[str, Any]:
    with nokv.open(path, read_only=True) as db:
        found = {name: dict(db.family(name)) for name, number in db.families().items() if not 0 < number < 16}
        with db.family("sessions").iterator(prefix=b"expiring") as rows:
            return found | {"expires_at_ms": rows.seek_first() and rows.expires_at_ms}


def use_blocking_client(cluster: LocalCluster, wanted: dict[str, Any]) -> None:
    """Read the promoted families, and make changes that cancel each other."""
    with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
        assert {name: dict(db.family(name)) for name in db.families()}.items() <= wanted.items()
        orders, scratch = db.family("orders"), db.family("scratch", create=True)
        with db.transaction() as txn:
            txn.put(b"k", txn.get(b"299", family=orders), family=scratch)
            txn.delete_range(b"100", b"200", family=orders)  # in two regions
        assert (scratch.get(b"k"), len(orders)) == (b"orders" * 299, len(wanted["orders"]) - 100)
        orders.put_many({b"%03d" % n: b"orders" * n for n in range(100, 200)})
        db.drop_family("scratch")
        with pytest.raises(nokv.NotFound):
            scratch.put(b"late", b"")
        orders.compact()
        db.compact()


def test_three_families_are_promoted_replicated_and_collapsed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with nokv.open("data", families=("empty", *NAMES)) as db:
        for name in ("plain", *NAMES):
            db.family(name).put_many({b"%03d" % n: name.encode() * n for n in range(300)})
            db.family(name).put_many({b"": b"first", RESERVED + b"\0\0\0\x11": b"reserved", b"\xff" * 30: b"last"})
        db.family("sessions").put(b"expiring", b"x", ttl_ms=3_600_000)
        orders = db.family("orders").id
    before, wanted = digest("--workdir", "data"), contents(Path("data"))
    assert before != digest("--workdir", "data", "--family", "plain")

    ok("migrate", "init", "--workdir", "data")
    ok("migrate", "rollback", "--workdir", "data", "--confirm", "data")
    assert digest("--workdir", "data") == before

    ok("migrate", "guide", "--workdir", "data", "--dir", "c", "--meta-roots", 1, "--confirm", "data")
    cluster = LocalCluster.load("c")
    try:
        summary = json.loads(Path("artifacts/migration/summary.json").read_text())
        assert summary["ok"] and summary["digest_before"] == summary["client_digest"]
        stages = [stage["name"] for stage in summary["stages"]]
        assert stages == ["plan", "init", "control", "serve", "stores", "expand", "verify"]
        connect_admin(cluster.coordinator_addresses, wait_s=60.0, poll_s=0.05).run(
            split_region, family_prefix(orders) + b"150"
        )
        ok("region", "check", "--dir", "c")
        use_blocking_client(cluster, wanted)
        assert ok("get", "001", "--family", "users", "--dir", "c").strip() == "users"
        assert ok("get", "hex:" + (RESERVED + b"\0\0\0\x11").hex(), "--decode", "--dir", "c").strip() == "reserved"
        cluster.kill("store-1")  # from here on, only what was replicated can be read
        assert digest("--dir", "c") == before

        ok("migrate", "collapse", "--dir", "c", "--workdir", "collapsed")
        ok("backup", "create", "backups", "--dir", "c")
        ok("backup", "restore", "backups", "--workdir", "restored")
        ok("copy", "c", "copied")
        for name in ("collapsed", "restored", "copied"):
            assert digest("--workdir", name) == before, name
            assert contents(Path(name)) == wanted, name

        with nokv.open("copied") as db:
            db.family("new", create=True).put(b"k", b"v")
            db.family("orders").delete_range(b"100", b"200")
        ok("copy", "copied", "c", "--replace", "--confirm", cluster.coordinator_addresses[0])
        assert digest("--dir", "c") == digest("--workdir", "copied") != before
    finally:
        cluster.stop_all()
