"""Regions split under a writer while their leaders' stores are killed. Every key must survive and be readable."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import views
from nokv.admin.maintenance.truth import read_truth
from nokv.cluster.metaroot.events import TransitionPhase
from nokv.errors import NoKVError
from nokv.local.cluster import LocalCluster
from scripts.demo.stages import Ledger, Writer, verify_entries
from tests.e2e.cluster.splitting import KEYS, leader_of, split
from tests.e2e.helpers.commands import ok
from tests.support.admin import AdminClient
from tests.support.waiting import until_resolved

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]

BORDERS = [b"c/", b"demo-writer/00000100", b"e/0030", b"g/", b"demo-writer/00000300", b"f/", b"b/0015"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    ok("cluster", "up", "--dir", tmp_path / "c", "--meta-roots", 1, "--detach")
    found = LocalCluster.load(tmp_path / "c")
    try:
        yield found
    finally:
        found.stop_all()


@pytest.mark.long(ci=True)
def test_regions_split_while_their_leaders_die(cluster: LocalCluster) -> None:
    ledger, coordinators = Ledger(), cluster.coordinator_addresses
    with nokv.connect(coordinators, timeout_s=30.0) as db:
        for key in KEYS:
            ledger.acknowledged(key, b"first " + key)
        db.put_many({key: b"first " + key for key in KEYS})
    writer = Writer(coordinators, ledger, KEYS)
    writer.start()
    try:
        for number, border in enumerate(BORDERS):
            writer.wait_for(10, 60.0)
            leader = leader_of(coordinators, border)
            command = threading.Thread(target=split, args=(coordinators, border))
            command.start()
            if number % 2:
                cluster.kill(leader)
                writer.wait_for(10, 60.0)
                cluster.start(leader)
            command.join()
            until_resolved(lambda border=border: split(coordinators, border))
        writer.wait_for(20, 60.0)
    finally:
        writer.halt()
    writer.stop()
    assert writer.acknowledged > 100
    found = connect_admin(coordinators).run(views.regions)["regions"]
    assert [region["start_key"] for region in found] == sorted([b"", *BORDERS])
    assert [region["end_key"] for region in found] == [*sorted(BORDERS), b""]
    with nokv.connect(coordinators, timeout_s=30.0) as db:
        keys, _ = verify_entries(ledger, db.scan())
        assert keys > len(KEYS) / 2
        backwards = [key for key, _ in db.scan(reverse=True)]
        assert backwards == sorted(backwards, reverse=True) and len(backwards) == keys
    for region in found:
        until_resolved(lambda region_id=region["id"]: differs(cluster, region_id))
    state = connect_admin().run(read_truth, [record.address for record in cluster.role("meta-root")]).state
    assert not state.pending_ranges
    ended = {change.phase for change in state.finished.values() if change.transition_id.startswith("split/")}
    assert ended == {TransitionPhase.COMPLETED}


def differs(cluster: LocalCluster, region_id: int) -> str:
    """Describe why the region's replicas are not equal yet, or return an empty string."""
    digests = set()
    for record in cluster.role("store"):
        with AdminClient(record.address) as store:
            try:
                digests.add(store.digest(region_id).digest)
            except NoKVError as error:
                return str(error)
    return "" if len(digests) == 1 else f"region {region_id} differs"
