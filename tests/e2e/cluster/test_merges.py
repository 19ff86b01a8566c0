"""Regions merge under a writer while their leaders' stores are killed. Every key must survive and be readable."""

import asyncio
import json
import os
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv._ext.base.batch import WriteBatch
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import check, views
from nokv.admin.maintenance.leader import route_of, with_leader
from nokv.admin.maintenance.merge import merge_regions, regions_at
from nokv.admin.maintenance.truth import read_truth
from nokv.client import AsyncClusterClient
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.metaroot.events import TransitionPhase
from nokv.cluster.mvcc import FAMILY_WRITE
from nokv.cluster.mvcc.requests import (
    Prewrite,
)
from nokv.errors import NoKVError
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from scripts.demo.stages import Ledger, Writer, verify_entries
from tests.e2e.cluster.splitting import KEYS, leader_of, split
from tests.e2e.helpers.commands import call, ok
from tests.support.waiting import async_until, until, until_resolved

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]

BORDERS = [b"c/", b"demo-writer/00000100", b"e/0030", b"g/"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Yield a cluster whose coordinator moves no replicas, so that they stay where a test puts them."""
    found = LocalCluster.create(tmp_path / "c", meta_roots=1)
    try:
        first_start(found, [(1, 101), (2, 201), (3, 301)])
        yield found
    finally:
        found.stop_all()


def merge(coordinators: list[str], border: bytes) -> str:
    """Try to merge the regions at `border`. Return the error, or an empty string if the border is gone."""
    try:
        admin = connect_admin(coordinators)
        admin.run(merge_regions, *admin.run(regions_at, border))
    except NoKVError as error:
        return "" if "no region begins at this key" in str(error) else str(error)
    return ""


def compared(*options: object) -> subprocess.CompletedProcess[str]:
    """Run `nokv region check` until it has compared every region. It gives up on a replica that pauses."""
    return until(
        lambda: (done := call("region", "check", *options)).stdout and "not compared" not in done.stdout and done
    )


@pytest.mark.long(ci=True)
def test_regions_are_merged_while_their_leaders_die(cluster: LocalCluster) -> None:
    ledger, coordinators = Ledger(), cluster.coordinator_addresses
    with nokv.connect(coordinators, timeout_s=30.0) as db:
        for key in KEYS:
            ledger.acknowledged(key, b"first " + key)
        db.put_many({key: b"first " + key for key in KEYS})
    for border in BORDERS:
        until_resolved(lambda border=border: split(coordinators, border))
    writer = Writer(coordinators, ledger, KEYS)
    writer.start()
    try:
        for number, border in enumerate(BORDERS):
            writer.wait_for(10, 60.0)
            leader = leader_of(coordinators, border)
            command = threading.Thread(target=merge, args=(coordinators, border))
            command.start()
            if number % 2:
                cluster.kill(leader)
                writer.wait_for(10, 60.0)
                cluster.start(leader)
            command.join()
            until_resolved(lambda border=border: merge(coordinators, border))
        writer.wait_for(20, 60.0)
        checked = json.loads(compared("--coordinator", coordinators[0], "--output", "json").stdout)
        assert checked["ok"] and len(checked["regions"]) == 1  # while the writer runs
    finally:
        writer.halt()
    writer.stop()
    (region,) = connect_admin(coordinators).run(views.regions)["regions"]
    assert (region["start_key"], region["end_key"]) == (b"", b"")
    with nokv.connect(coordinators, timeout_s=30.0) as db:
        keys, _ = verify_entries(ledger, db.scan())
        assert keys > len(KEYS) / 2
    state = connect_admin().run(read_truth, [record.address for record in cluster.role("meta-root")]).state
    assert not state.pending_ranges
    ended = [change.phase for change in state.finished.values() if change.transition_id.startswith("merge/")]
    assert ended.count(TransitionPhase.COMPLETED) == len(BORDERS)


@pytest.mark.long(ci=True)
def test_neighbours_on_different_stores_are_merged(cluster: LocalCluster) -> None:
    where = ("--dir", cluster.directory)
    cluster.start(cluster.add_store().name)
    until(
        lambda: len(connect_admin(cluster.coordinator_addresses).run(views.stores)["stores"]) == 4,
        "the coordinator knows store 4",
    )
    with nokv.connect(cluster.coordinator_addresses, timeout_s=30.0) as db:
        db.put_many(dict.fromkeys(KEYS, b"value"))
        ok("region", "split", *where, "--key", "d/")
        assert "no store 9" in call("region", "move", "1", "2", "3", "9", *where).stderr
        assert "would be left with 1" in call("region", "move", "1", "4", *where).stderr
        assert "stores 2, 3, 4" in ok("region", "move", "1", "2", "3", "4", *where)
        until_resolved(lambda: merge(cluster.coordinator_addresses, b"d/"))
        assert dict(db.scan()) == dict.fromkeys(KEYS, b"value")
    (region,) = json.loads(compared(*where, "--output", "json").stdout)["regions"]
    assert region["state"] == "equal"
    assert sorted(replica["store_id"] for replica in region["replicas"]) == [2, 3, 4]


@pytest.mark.long(ci=True)
async def test_the_locks_of_a_dead_client_are_listed(cluster: LocalCluster) -> None:
    where = ("--dir", cluster.directory)
    await asyncio.to_thread(ok, "region", "split", *where, "--key", "m")

    async def locked(*options: str) -> list[str]:
        text = await asyncio.to_thread(ok, "region", "locks", *where, *options)
        return [line.split()[0] for line in text.splitlines()[1:]]

    async with AsyncClusterClient(cluster.coordinator_addresses, timeout_s=30.0) as db:

        async def prewrite(*keys: bytes, ttl_ms: int) -> None:
            start_ts = await db.timestamp()
            for key in keys:
                step = Prewrite(start_ts, [(key, b"v")], primary=keys[0], lock_ttl_ms=ttl_ms)
                await db.backend.steps.one(key, step, db.backend.deadlines.deadline(None))

        await prewrite(b"a", b"b", b"z", ttl_ms=600_000)  # The stores remove expired locks by themselves.
        assert await locked() == ["a", "b", "z"]
        assert await locked("--limit", "1") == ["a"]
        await prewrite(b"c", b"y", ttl_ms=1)
        assert await db.get(b"y") is None

        async def only_live_locks() -> bool:
            return await locked() == ["a", "b", "z"]

        await async_until(only_live_locks)


@pytest.mark.long(ci=True)
def test_check_names_the_store_that_differs(cluster: LocalCluster) -> None:
    coordinators = cluster.coordinator_addresses
    with nokv.connect(coordinators, timeout_s=30.0) as db:
        db.put_many(dict.fromkeys(KEYS, b"value"))
    ok("region", "split", "--dir", cluster.directory, "--key", "d/")
    whole = compared("--dir", cluster.directory)
    assert whole.returncode == 0 and whole.stdout.count("3 equal replicas") == 2
    damaged = cluster.role("store")[-1]
    cluster.stop(damaged.name)
    with nokv.open(damaged.workdir, mode="cluster", wal_retainers=("raft",)) as db:
        family, batch = db.family(FAMILY_WRITE), WriteBatch()
        batch.delete(next(iter(family.scan(reverse=True, values=False))), family)
        db.write(batch, sync=True)
    cluster.start(damaged.name)
    found = compared("--dir", cluster.directory)
    store_id = damaged.name.removeprefix("store-")
    assert found.returncode == 1
    assert f"differs on store {store_id}" in found.stdout and found.stdout.count("equal replicas") == 1


@pytest.mark.long(ci=True)
def test_transactions_go_on_over_regions_that_come_and_go(cluster: LocalCluster) -> None:
    """The sum is constant during transfers across a region boundary that is repeatedly created and removed."""
    coordinators, accounts, opening = (
        cluster.coordinator_addresses,
        [b"%s/account" % name for name in b"a b c d".split()],
        100,
    )
    stop, transfers, errors = threading.Event(), [0, 0], list[BaseException]()
    with nokv.connect(coordinators, timeout_s=30.0) as db:
        db.put_many(dict.fromkeys(accounts, b"%d" % opening))

        def transfer(number: int) -> None:
            source, target = accounts[number], accounts[-1 - number]

            def move(txn: Any) -> None:
                amounts = int(txn.get(source)), int(txn.get(target))
                txn.put(source, b"%d" % (amounts[0] - 1))
                txn.put(target, b"%d" % (amounts[1] + 1))

            try:
                while not stop.is_set():
                    db.run(move)
                    transfers[number] += 1
            except BaseException as error:
                errors.append(error)

        threads = [threading.Thread(target=transfer, args=(number,)) for number in (0, 1)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(5):
                until_resolved(lambda: split(coordinators, b"c/"))
                before = sum(transfers)
                until_resolved(lambda before=before: "" if sum(transfers) > before + 5 or errors else "none")
                assert sum(int(value) for _, value in db.scan(prefix=b"")) == opening * len(accounts)
                until_resolved(lambda: merge(coordinators, b"c/"))
                assert sum(int(value) for _, value in db.scan(prefix=b"")) == opening * len(accounts)
            until(lambda: min(transfers) > 10 or errors, "both threads make progress")
        finally:
            stop.set()
            for thread in threads:
                thread.join()
            assert not errors, errors


@pytest.mark.long(ci=True)
def test_commands_cover_all_parts_of_a_region(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("NOKV_STORE_OPTIONS", "part_bytes=300000")
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=4)
    coordinators, where = cluster.coordinator_addresses, ("--db", tmp_path / "c")
    try:
        first_start(cluster, [(1, 101), (2, 201), (3, 301)])
        with nokv.connect(coordinators, timeout_s=30.0) as db:
            db.put_many({b"k%03d" % number: os.urandom(1000) for number in range(1000)})
            db.compact()
        ok("region", "split", "--key", "a", *where)
        region_id = connect_admin(coordinators).run(route_of, b"k")[0].region_id
        merge, refusals = StoreCalls.merge_regions, [nokv.errors.PreconditionFailed("a member lags behind")]

        async def merge_after_a_refusal(*arguments):
            """A real member cannot be made to lag at just this step. The repeated merge is real."""
            if refusals:
                raise refusals.pop()
            return await merge(*arguments)

        monkeypatch.setattr(StoreCalls, "merge_regions", merge_after_a_refusal)
        ok("region", "move", region_id, 2, 3, 4, *where)
        assert "the region is copied in parts" in ok("root", "log", *where)
        (moved,) = until(
            lambda: [one for one in [connect_admin(coordinators).run(route_of, b"k")[0]] if not one.end_key]
        )
        assert (moved.region_id, moved.stores()) == (region_id, {2, 3, 4})
        assert any(line.endswith("operator") for line in ok("regions", *where).splitlines())

        async def divide(leader, status) -> None:
            if not status.region.end_key:
                await leader.split_region(region_id, b"k500", 30, for_copy=True)

        def divide_once(*_progress: object) -> None:
            connect_admin(wait_s=60.0).run(
                with_leader, connect_admin(coordinators).run(route_of, b"k")[1], region_id, divide
            )
            until(lambda: connect_admin(coordinators).run(route_of, b"k")[0].end_key)

        checked = connect_admin(coordinators, show=divide_once).run(check.check_regions, region_id)
        assert checked["ok"] and [one["replicas"][0]["keys"] for one in checked["regions"]] == [500, 500]
    finally:
        cluster.stop_all()


def test_migrate_status_after_the_first_region_has_merged_away(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    ok("cluster", "up", "--db", folder, "--meta-roots", 1, "--stores", 1, "--detach")
    try:
        child = json.loads(ok("region", "split", "--key", "k", "--db", folder, "--json"))["child"]["id"]
        ok("region", "merge", child, 1, "--db", folder)
        status = ("migrate", "status", "--db", folder / "store-1")
        found = json.loads(ok(*status, "--json"))
        assert found["cluster"]["region_id"] == child and "drain" not in found["resume_hint"]
        unasked = call(*status, "--tls-dir", tmp_path / "missing")
        assert unasked.returncode == 0 and "the cluster was not asked" in unasked.stderr
    finally:
        ok("cluster", "down", "--db", folder)
