"""The decisions of `cluster add` and `cluster replace`, against a cluster in which no new machine ever joins."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.core.system import connect_admin
from nokv.errors import DeadlineExceeded, PreconditionFailed, UsageError
from nokv.local import changes
from nokv.local.changes import SiteChange, SiteGoal, change_site
from nokv.local.cluster import Machine
from nokv.local.host import LocalSite
from nokv.local.site import edit_site, load_site, write_site
from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse, StoreView
from nokv.pb.meta_pb2 import Store


class Cluster:
    """The machines 10.0.0.1 to 10.0.0.3, of which the last is lost."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.roots = {number: f"10.0.0.{number}:2380" for number in (1, 2, 3)}
        self.stores = {number: f"10.0.0.{number}:20160" for number in (1, 2, 3)}
        self.liveness: dict[int, str] = {}
        self.said: list[str] = []
        machines = [Machine(f"10.0.0.{number}") for number in (1, 2, 3)]
        write_site(directory, edit_site(load_site(directory), print, machines), print)

    async def state(self) -> ClusterState:
        status = CoordinatorStatusResponse(meta_roots=[{"node_id": n, "address": at} for n, at in self.roots.items()])
        stores = {
            number: StoreView(store=Store(store_id=number, address=address), liveness=self.liveness.get(number, "up"))
            for number, address in self.stores.items()
        }
        return ClusterState("10.0.0.1:2379", status, stores, [])

    async def change_member(self, _admin: Admin, _roots: list[str], action: str, number: int, address: str) -> None:
        if action == "add":
            self.roots[number] = address
        else:
            del self.roots[number]

    def change(self, host: str, replaced: str | None = None, *, dry_run: bool = False) -> SiteChange | None:
        goal = SiteGoal(add=[Machine(host)], replaced=replaced, dry_run=dry_run)
        with suppress(DeadlineExceeded):
            return connect_admin(wait_s=0, say=self.said.append).run(
                change_site, LocalSite(self.directory, print), goal
            )
        return None


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    made = Cluster(tmp_path / "site")
    monkeypatch.setattr(Admin, "state", made.state)
    monkeypatch.setattr(changes, "change_member", made.change_member)
    monkeypatch.setattr(changes, "root_answers", AsyncMock(return_value=False))
    return made


@pytest.mark.parametrize("named", ["10.0.0.3", "10.0.0.44"])
def test_a_mistyped_successor_is_corrected_and_the_lost_machine_still_leaves(cluster: Cluster, named: str) -> None:
    cluster.change("10.0.0.44", "10.0.0.3")
    assert cluster.roots.keys() == {1, 2, 4}
    planned = cluster.change("10.0.0.4", named, dry_run=True)
    assert planned.machines == ["10.0.0.1", "10.0.0.2", "10.0.0.4"]
    assert {"remove meta-root 4", "retire store 3; its directory can never join again"} <= set(planned.plan)
    for _ in range(2):
        cluster.change("10.0.0.4", named)
        assert cluster.roots.keys() == {1, 2, 5}
        assert len(load_site(cluster.directory).nodes) == 5


def test_a_successor_that_has_joined_is_replaced_only_by_its_own_name(cluster: Cluster) -> None:
    cluster.change("10.0.0.4", "10.0.0.3")
    cluster.stores[4] = "10.0.0.4:20160"
    with pytest.raises(UsageError, match="has replaced") as refusal:
        cluster.change("10.0.0.5", "10.0.0.3")
    assert "nokv cluster replace SITE 10.0.0.4 --with 10.0.0.5" in refusal.value.hint


@pytest.mark.parametrize("liveness", ["offline", "tombstone"])
def test_a_successor_whose_store_was_taken_out_is_not_waited_for(cluster: Cluster, liveness: str) -> None:
    cluster.change("10.0.0.4", "10.0.0.3")
    cluster.stores[4], cluster.liveness[4] = "10.0.0.4:20160", liveness
    with pytest.raises(PreconditionFailed, match="for good") as refusal:
        cluster.change("10.0.0.4", "10.0.0.3")
    assert refusal.value.hint == "nokv cluster replace SITE 10.0.0.4 --with NEW_HOST"
    planned = cluster.change("10.0.0.5", "10.0.0.4", dry_run=True)
    assert planned.machines == ["10.0.0.1", "10.0.0.2", "10.0.0.5"]
    assert "retire store 3; its directory can never join again" in planned.plan


def test_machines_that_are_added_at_once_get_folders_of_their_own(cluster: Cluster) -> None:
    hosts = [f"10.0.0.{number}" for number in range(4, 8)]
    with ThreadPoolExecutor(len(hosts)) as pool:
        list(pool.map(cluster.change, hosts))
    added = load_site(cluster.directory).nodes[3:]
    assert sorted(node.machine.host for node in added) == hosts
    for node in added:
        assert any(f"node-{node.machine.number} to {node.machine.host} now" in line for line in cluster.said)
