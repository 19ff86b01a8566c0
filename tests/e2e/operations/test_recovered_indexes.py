"""A recovery takes the records of a declared family back to a state that its indexes have left long ago."""

import json
from pathlib import Path

import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.split import split_region
from nokv.cluster.keyspace import family_prefix
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.local.host import open_stopped_store
from tests.e2e.helpers.commands import ok
from tests.support.declared import Person, assert_sound, declare_people, fill, person
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]


def test_the_store_rebuilds_the_indexes_and_the_fence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, coordinators=1, stores=5)
    try:
        first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
            # The records stay in a region of the stores 1 to 3. The catalog and the entries move to 3 to 5.
            db._hidden_family()
            family = db.family("people", create=True)
            family.typed(key=int, value=Person).put(3, person(3))
            admin = connect_admin(cluster.coordinator_addresses, wait_s=60.0, poll_s=0.05)
            admin.run(split_region, family_prefix(family.id))
            lower = min(admin.run(lambda admin: admin.state()).routes, key=lambda route: route.region.start_key)
            ok("region", "move", lower.region.region_id, 3, 4, 5, "--db", "c")
            ok("region", "check", "--db", "c")

            # Store 3 misses the fence and all later records.
            cluster.stop("store-3")
            family.clear()
            fill(db)
        cluster.kill("store-1")
        cluster.kill("store-2")
        store = cluster.get("store-3")
        ok("region", "recover", "--db", store.workdir, "--all", "--confirm", "recover all")
        cluster.start("store-3")
        until(lambda: "were built again: city, tag, name" in Path(store.log).read_text())

        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
            db.family("people").put(encode_int(4), json.dumps({"id": 4, "name": "raw"}).encode())
            assert_sound(db)
            assert list(declare_people(db).index("name").scan(values=False)) == [3, 4]
    finally:
        cluster.stop_all()
    db, _ = open_stopped_store(store.workdir)
    with db:
        assert not LocalMeta(db).must_reindex()
