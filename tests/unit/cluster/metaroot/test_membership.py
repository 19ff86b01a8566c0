"""Membership tests with real meta-roots on loopback.

Members lose their disk, come back with an old one, move, are added and are removed.
"""

import asyncio
import os
import random
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from nokv.admin.maintenance.facts import Facts, RootFacts
from nokv.admin.maintenance.health import judge as judge_health
from nokv.cluster.metaroot.audit import audit
from nokv.cluster.metaroot.client import RootClient
from nokv.cluster.metaroot.directory import read_stopped
from nokv.cluster.metaroot.events import (
    Allocator,
    AllocatorFenced,
    HandoffClosed,
    HandoffConfirmed,
    LeaseGranted,
    RootLeft,
    RootPeer,
    StoreJoined,
    StoreStarted,
)
from nokv.cluster.metaroot.recovery import IDS_AHEAD, TIMESTAMPS_AHEAD, StoreReport, rebuild, recover, survey
from nokv.cluster.metaroot.server import RootConfig, RootServer, ServerPorts
from nokv.cluster.metaroot.state import Incarnation, fold
from nokv.cluster.multiraft.membership.decide import Floor, LocalMember, Report, Verdict, judge, next_peer_id, node_of
from nokv.cluster.multiraft.membership.directory import (
    Incarnations,
    MemberRecord,
    read_incarnations,
    read_member,
    write_incarnations,
    write_member,
)
from nokv.cluster.timestamps import compose, physical_ms
from nokv.env.files import OsFiles
from nokv.errors import Corruption, MemberRefused, PreconditionFailed
from nokv.rpc.region import Peer, Region, RegionEpoch, Store
from tests.support.addresses import free_addresses
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.metaroot.harness import Roots, eventually


def store(n: int) -> StoreJoined:
    return StoreJoined(Store(n, f"127.0.0.1:{20000 + n}"))


# -- the decision -----------------------------------------------------------------------------------------------------
NEW = LocalMember(3, 0, "c")
OLD = LocalMember(3, 3, "c", last_index=50, last_term=2, term=2)
COPY = LocalMember(3, 3, "c", last_index=50, last_term=2, term=2, copied=True)
EMPTY_1, EMPTY_2 = Report(1, empty=True), Report(2, empty=True)
ROOTS = {i: RootPeer(i, i, f"a:{i}", "abc"[i - 1]) for i in (1, 2, 3)}
LOG_1 = Report(1, empty=False, last_index=60, last_term=3, term=4, roots=ROOTS, members=(1, 2, 3))
LOG_2 = Report(2, empty=False, last_index=40, last_term=2, term=5, roots=ROOTS, members=(1, 2, 3))
LEADS = Report(1, empty=False, leads=True, knows_leader=True, last_index=60, last_term=3, term=4, roots=ROOTS)
MOVED_1, MOVED_2 = replace(LOG_1, copied=True), replace(LOG_2, copied=True)
FOUNDED = Report(1, empty=False, last_index=1, founders={1: "a", 2: "b", 3: "c"}, members=(1, 2, 3))
REPLACED = Report(1, empty=False, last_index=60, roots={3: RootPeer(3, next_peer_id(3), "a:3", "x")})
GONE = Report(1, empty=False, last_index=60, roots={3: RootPeer(3, 3, "", "")}, members=(1, 2))
REMEMBERS = Report(1, empty=False, last_index=60, matches={3: 51})
FIFTH = replace(OLD, incarnation=5)
KNOWS_5, KNOWS_6 = (replace(LOG_1, incarnations={"c": number}) for number in (5, 6))

CASES: list[tuple[str, LocalMember, list[Report], Verdict]] = [
    ("the first start, all are here", NEW, [EMPTY_1, EMPTY_2], Verdict.FOUND),
    ("the first start, one is missing", NEW, [EMPTY_1], Verdict.WAIT),
    ("the first start, another was quicker", NEW, [FOUNDED], Verdict.FOUND),
    ("a copy from before the first start", NEW, [replace(FOUNDED, incarnations={"c": 1})], Verdict.REJOIN),
    ("such a copy, and its witness is silent now", replace(NEW, copied=True), [FOUNDED], Verdict.REJOIN),
    (
        "such a copy, and only its original has a log",
        NEW,
        [EMPTY_1, replace(EMPTY_2, incarnations={"c": 1})],
        Verdict.WAIT,
    ),
    ("two such copies", replace(NEW, copied=True), [EMPTY_1, replace(EMPTY_2, copied=True)], Verdict.FOUND),
    ("a new disk since the first start", LocalMember(3, 0, "z"), [FOUNDED], Verdict.REJOIN),
    ("a new disk, one old member answers", LocalMember(3, 0, "z"), [LOG_2], Verdict.REJOIN),
    ("a new disk, the other lost its own too", LocalMember(3, 0, "z"), [EMPTY_1, LOG_2], Verdict.REJOIN),
    ("the log is gone, the file is not", LocalMember(3, 3, "c"), [FOUNDED], Verdict.REJOIN),
    ("never was a member", LocalMember(4, 0, "z"), [LOG_1], Verdict.REFUSE),
    ("was removed", LocalMember(3, 0, "z"), [GONE], Verdict.REFUSE),
    ("an ordinary restart", OLD, [LOG_1], Verdict.RUN),
    ("an ordinary restart, nobody answers", OLD, [], Verdict.WAIT),
    ("an older log than it acknowledged", OLD, [REMEMBERS], Verdict.REJOIN),
    ("the old disk returns after it was replaced", OLD, [REPLACED], Verdict.REJOIN),
    ("was removed, and still has its log", OLD, [GONE], Verdict.REFUSE),
    ("a restored copy, a leader is there", COPY, [LEADS], Verdict.REJOIN),
    ("a restored copy, one other without a leader", COPY, [LOG_2], Verdict.WAIT),
    ("a restored copy, the others will elect a leader", COPY, [LOG_1, LOG_2], Verdict.WAIT),
    ("a restored copy, and a new disk", COPY, [MOVED_1, EMPTY_2], Verdict.WAIT),
    ("all were moved together", COPY, [MOVED_1, MOVED_2], Verdict.RUN),
    ("the newest incarnation", FIFTH, [KNOWS_5], Verdict.RUN),
    ("an earlier incarnation, no leader", FIFTH, [KNOWS_6], Verdict.WAIT),
    ("an earlier incarnation, a leader", FIFTH, [LEADS, replace(KNOWS_6, node_id=2)], Verdict.REJOIN),
]


@pytest.mark.parametrize(("me", "reports", "verdict"), [case[1:] for case in CASES], ids=[case[0] for case in CASES])
def test_what_a_meta_root_may_do_when_it_starts(me: LocalMember, reports: list[Report], verdict: Verdict) -> None:
    found = judge(me, reports, (1, 2))
    assert found.verdict is verdict
    assert bool(found.reason) is (verdict not in (Verdict.RUN, Verdict.FOUND))


def test_a_copy_among_copies_votes_above_a_floor_only() -> None:
    assert judge(COPY, [MOVED_1, MOVED_2], (1, 2)).floor == Floor(3, 60, 5)
    assert judge(OLD, [LOG_1, LOG_2], (1, 2)).floor == Floor()
    assert (node_of(next_peer_id(next_peer_id(7))), node_of(7)) == (7, 7)


def change_metadata(directory: Path) -> None:
    """Change owners, modes and times, as Kubernetes does to a volume."""
    for path in directory.rglob("*"):
        os.chown(path, -1, path.stat().st_gid)
        path.chmod(path.stat().st_mode | 0o060)
        os.utime(path, (1, 1))


def change_inodes(directory: Path) -> None:
    for path in [path for path in directory.rglob("*") if path.is_file()]:
        shutil.copy(path, directory / "copy").rename(path)


def test_the_member_files_depend_only_on_their_content(tmp_path: Path) -> None:
    files = OsFiles()
    home = tmp_path / "root-1"
    (home / "root").mkdir(parents=True)
    assert read_member(str(home), files) is None
    written = write_member(str(home), MemberRecord("d", 7, {1: "d", 2: "e"}), files)
    assert read_member(str(home), files) == written == MemberRecord("d", 7, {1: "d", 2: "e"}, stamp=1)
    change_inodes(home)
    change_metadata(home)
    assert read_member(str(home), files) == written
    assert read_incarnations(str(home), files) == Incarnations()
    known = Incarnations(5, True, {2: ("e", 9)})
    write_incarnations(str(home), known, files)
    assert read_incarnations(str(home), files) == known
    for name in ("MEMBER.json", "INCARNATIONS.json"):
        path = home / "root" / name
        good = path.read_bytes()
        for position in range(len(good)):
            path.write_bytes(good[:position] + bytes([good[position] ^ 1]) + good[position + 1 :])
            with pytest.raises(Corruption):
                read_member(str(home), files), read_incarnations(str(home), files)
        path.write_bytes(good)


# -- real ones --------------------------------------------------------------------------------------------------------
def all_vote(roots: Roots) -> bool:
    """Return whether every member is running, is a voter and has the same state."""
    nodes = [server.node for server in roots.servers.values()]
    states = [node.machine.state for node in nodes if node is not None]
    return (
        len(states) == len(roots.peers)
        and all(state == states[0] for state in states)
        and all(node is not None and len(node.voters) == len(roots.peers) and not node.joint for node in nodes)
    )


def is_outdated(backup: Path, node_id: int, witness: Path) -> bool:
    """Return whether the directory `witness` knows of a later incarnation than that of a member's backup."""
    _, known = read_incarnations(str(witness), OsFiles()).others.get(node_id, ("", 0))
    return known > read_incarnations(str(backup), OsFiles()).own


@pytest.mark.long(ci=True)
async def test_an_empty_disk_is_filled_again_and_votes_then(tmp_path: Path) -> None:
    async with Roots(tmp_path, 3) as roots, asyncio.timeout(60):
        client = roots.client()
        for n in range(1, 20):
            await client.append([store(n)])
        for _ in range(2):  # it works a second time too
            leader = await roots.leader()
            follower = next(i for i in roots.peers if i != leader)
            await roots.stop(follower)
            shutil.rmtree(tmp_path / f"root-{follower}")
            await roots.start(follower)
            await eventually(lambda: all_vote(roots), "three voters again")
            status = await client.status(roots.peers[follower])
            assert (status.standing, node_of(status.peer_id)) == ("voter", follower)
            assert status.peer_id > 1 << 40
        await roots.stop(await roots.leader())  # the refilled member is now needed for the quorum
        await client.append([store(99)])
        await client.close()


@pytest.mark.long(ci=True)
async def test_committed_events_survive_a_wiped_and_a_stale_member(tmp_path: Path) -> None:
    """Member 3 was offline and member 2 lost its disk. They form a majority, but know less than member 1."""
    async with Roots(tmp_path, 3) as roots, asyncio.timeout(60):
        client = roots.client()
        await client.append([store(1)])
        await roots.stop(3)
        for n in range(2, 30):
            await client.append([store(n)])
        await roots.stop(1)
        await roots.stop(2)
        shutil.rmtree(tmp_path / "root-2")
        await roots.start(2)
        await roots.start(3)
        lost = roots.servers[2].member
        assert lost is not None
        await eventually(lambda: lost.standing == "lost", "member 2 knows that it lost its log")
        assert not any(server.node is not None and server.node.leads for server in roots.servers.values())
        await roots.start(1)
        await eventually(lambda: all_vote(roots), "three voters again")
        assert sorted((await client.snapshot()).stores) == list(range(1, 30))
        await client.close()


@pytest.mark.long(ci=True)
async def test_last_nights_copy_is_filled_again(tmp_path: Path) -> None:
    async with Roots(tmp_path, 3) as roots, asyncio.timeout(60):
        client = roots.client()
        await client.append([store(1)])
        leader = await roots.leader()
        follower = next(i for i in roots.peers if i != leader)
        await roots.stop(follower)
        shutil.copytree(tmp_path / f"root-{follower}", tmp_path / "backup")
        await roots.start(follower)
        for n in range(2, 20):
            await client.append([store(n)])
        await eventually(lambda: all_vote(roots), "all have it")
        await roots.stop(follower)
        shutil.rmtree(tmp_path / f"root-{follower}")
        shutil.copytree(tmp_path / "backup", tmp_path / f"root-{follower}")
        await roots.start(follower)
        await eventually(lambda: all_vote(roots), "three voters again")
        status = await client.status(roots.peers[follower])
        assert status.peer_id > 1 << 40
        await client.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("change", [change_metadata, change_inodes])
async def test_two_of_three_serve_after_a_change_of_metadata(tmp_path: Path, change) -> None:
    async with Roots(tmp_path, 3) as roots, asyncio.timeout(60):
        client = roots.client()
        await client.append([store(1)])
        for node_id in (3, 2, 1):
            await roots.stop(node_id)
        change(tmp_path)
        for node_id in (1, 2):
            await roots.start(node_id)
        await eventually(lambda: not any(roots.servers[i].waits_for() for i in (1, 2)), "both are ready")
        await client.append([store(2)])
        assert [roots.servers[i].driver.record.peer_id for i in (1, 2)] == [1, 2]
        await client.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("newest", [False, True])
async def test_a_copy_beside_the_original_is_refused(tmp_path: Path, newest: bool) -> None:
    async with Roots(tmp_path, 3) as roots, asyncio.timeout(60):
        leader = await roots.leader()
        follower = next(i for i in roots.peers if i != leader)
        await roots.stop(follower)
        shutil.copytree(tmp_path / f"root-{follower}", tmp_path / "copy")
        await roots.start(follower)
        await eventually(lambda: all_vote(roots), "all vote")
        if newest:
            shutil.copytree(tmp_path / f"root-{follower}", tmp_path / "copy", dirs_exist_ok=True)
        [elsewhere] = free_addresses(1)
        config = RootConfig(follower, elsewhere, str(tmp_path / "copy"), {**roots.peers, follower: elsewhere})
        second = RootServer(config, ports=ServerPorts(rng=random.Random(9)))
        await second.start()
        try:
            await second.refused.wait()
            assert isinstance(second.refusal, MemberRefused)
            assert f"meta-root {follower} runs at {roots.peers[follower]}" in str(second.refusal)
        finally:
            await second.stop()
        assert all_vote(roots)


@pytest.mark.long(ci=True)
async def test_a_copy_is_refused_when_its_original_has_moved_and_the_others_were_restored(tmp_path: Path) -> None:
    """Copies that meet only copies may vote, and there is no leader that could refuse this one."""
    live, backup = tmp_path / "live", tmp_path / "backup"
    async with Roots(live, 3) as roots, asyncio.timeout(60):
        await roots.close()
        shutil.copytree(live, backup)
        for node_id in roots.peers:
            await roots.start(node_id)
        await eventually(
            lambda: all(is_outdated(backup / f"root-{node_id}", node_id, live / "root-3") for node_id in (1, 2)),
            "member 3 knows that the others have run since the backup",
        )
        await roots.close()
        for node_id in (1, 2):
            shutil.rmtree(live / f"root-{node_id}")
            shutil.copytree(backup / f"root-{node_id}", live / f"root-{node_id}")
        roots.peers[3], elsewhere = free_addresses(2)
        roots.options["tick_interval_s"] = 3600  # No election starts, and no question times out.
        for node_id in (3, 2, 1):
            await roots.start(node_id)
        await eventually(
            lambda: all(is_outdated(backup / "root-3", 3, live / f"root-{node_id}") for node_id in (1, 2)),
            "the restored members have met the original",
        )
        await eventually(
            lambda: all(roots.servers[node_id].driver.record.copied for node_id in (1, 2)),
            "the restored members know that they are copies",
        )

        config = RootConfig(3, elsewhere, str(backup / "root-3"), {**roots.peers, 3: elsewhere})
        second = RootServer(config, ports=ServerPorts(rng=random.Random(9)))
        await second.start()
        try:
            await eventually(lambda: second.refusal or second.driver.takes_part, "the copy has decided")
            assert not second.driver.takes_part
            assert f"meta-root 3 runs at {roots.peers[3]}" in str(second.refusal)
        finally:
            await second.stop()


@pytest.mark.long(ci=True)
async def test_all_directories_moved_together_go_on(tmp_path: Path) -> None:
    async with Roots(tmp_path / "a", 3) as roots, asyncio.timeout(60):
        client = roots.client()
        await client.append([store(1)])
        await client.close()
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    moved = Roots(tmp_path / "b", 3)  # the addresses change too, and the root state has the old ones
    async with moved, asyncio.timeout(60):
        client = moved.client()
        await client.append([store(2)])

        def told() -> bool:
            states = [server.node.machine.state for server in moved.servers.values() if server.node is not None]
            return all({i: root.address for i, root in state.roots.items()} == moved.peers for state in states)

        await eventually(told, "the truth has the new addresses")
        assert sorted((await client.snapshot()).stores) == [1, 2]
        assert [server.driver.record.peer_id for server in moved.servers.values()] == [1, 2, 3]
        await client.close()


async def test_the_last_member_leads_after_a_power_loss_that_follows_a_removal(tmp_path: Path) -> None:
    roots, disks = Roots(tmp_path, 3), {node_id: CrashFiles() for node_id in (1, 2, 3)}

    async def start(node_id: int, disk: CrashFiles) -> None:
        config = replace(roots.config(node_id), workdir="root")
        roots.servers[node_id] = RootServer(config, ports=ServerPorts(files=disk))
        await roots.servers[node_id].start()

    client = roots.client()
    try:
        for node_id, disk in disks.items():
            await start(node_id, disk)
        await eventually(roots.named, "the cluster has its members")
        last = await roots.leader()
        for node_id in disks.keys() - {last}:
            await client.change_member("remove", node_id)
        await eventually(lambda: roots.servers[last].node.peers == {last}, "one member is left")
        after_power_loss = disks[last].crash_clone("drop")
        await roots.close()
        await start(last, after_power_loss)
        assert await roots.leader() == last
    finally:
        await client.close()
        await roots.close()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("removes_leader", [False, True])
async def test_a_removal_that_was_only_recorded_is_finished(tmp_path: Path, removes_leader: bool) -> None:
    """This is what a leader leaves behind if it fails between the two steps of a removal."""
    async with Roots(tmp_path, 3) as roots, asyncio.timeout(60):
        await eventually(lambda: all_vote(roots) and roots.named(), "three members")
        leader = await roots.leader()
        removed = leader if removes_leader else leader % 3 + 1
        await roots.servers[leader].node.append([RootLeft(removed)])
        await roots.servers[removed].refused.wait()
        for node_id in {1, 2, 3} - {removed}:
            node = roots.servers[node_id].node
            assert removed not in node.members and not node.machine.state.roots[removed].address


@pytest.mark.long(ci=True)
async def test_a_removed_member_leaves_the_invitation_to_its_successor(tmp_path: Path) -> None:
    async with Roots(tmp_path, 3, tick_interval_s=0.1) as roots, asyncio.timeout(60):
        await eventually(lambda: all_vote(roots) and roots.named(), "three members")
        leader, client, (address,) = await roots.leader(), roots.client(), free_addresses(1)
        removed = leader % 3 + 1
        await client.change_member("remove", removed)
        old_node = roots.servers[removed].node
        await eventually(lambda: not old_node.machine.state.roots[removed].address, "it knows of its removal")
        await client.change_member("add", removed, address)
        await roots.servers[removed].refused.wait()
        assert (await client.snapshot()).roots[removed].address == address
        await client.close()


@pytest.mark.long(ci=True)
async def test_a_removal_waits_while_the_vote_of_its_member_is_needed(tmp_path: Path) -> None:
    async with Roots(tmp_path, 3, tick_interval_s=0.2) as roots, asyncio.timeout(60):
        await eventually(lambda: all_vote(roots) and roots.named(), "three members")
        leader, client = await roots.leader(), roots.client()
        removed, dead = sorted({1, 2, 3} - {leader})
        await roots.stop(dead)
        node = roots.servers[leader].node
        await eventually(lambda: not node.raft_status().progress[dead].recent_active, "the leader misses it")
        await node.append([RootLeft(removed)])
        with pytest.raises(PreconditionFailed, match=f"{dead} did not answer"):
            await client.change_member("remove", removed)
        with pytest.raises(PreconditionFailed, match="still being removed"):
            await client.change_member("add", removed, roots.peers[removed])

        facts = Facts(0, meta_roots=[RootFacts(leader, "a:1"), RootFacts(dead, "b:1", error="refused")])
        facts.meta_roots[0].update(await client.status(roots.peers[leader]))
        health = judge_health(facts)
        assert any(f"removal of meta-root {removed} waits" in problem for problem in health["problems"])
        assert not any("root recover" in hint and "--help" not in hint for hint in health["next"])

        await roots.start(dead)
        await roots.servers[removed].refused.wait()
        await client.close()


@pytest.mark.long(ci=True)
async def test_one_grows_to_three_and_shrinks_again(tmp_path: Path) -> None:
    async with Roots(tmp_path, 1) as roots, asyncio.timeout(90):
        client = roots.client()
        await client.append([store(1)])
        roots.peers |= dict(zip((2, 3), free_addresses(2), strict=True))
        stranger = await roots.start(2)
        await stranger.refused.wait()
        assert "has the meta-roots [1], and not 2" in str(stranger.refusal)
        assert stranger.refusal is not None and "nokv root member add 2=" in stranger.refusal.hint
        await roots.stop(2)
        with pytest.raises(PreconditionFailed, match="the only one"):
            await client.change_member("remove", 1)
        for node_id in (2, 3):
            assert "may join" in await client.change_member("add", node_id, roots.peers[node_id])
            await roots.start(node_id)
            await eventually(lambda node_id=node_id: voters(roots) == set(range(1, node_id + 1)), "it votes")
        await eventually(lambda: all_vote(roots), "three members")
        await roots.stop(1)  # restart it with its original single-member configuration
        alone = RootConfig(1, roots.peers[1], str(tmp_path / "root-1"), tick_interval_s=0.02)
        roots.servers[1] = RootServer(alone, ports=ServerPorts(rng=random.Random(1)))
        await roots.servers[1].start()
        await client.append([store(2)])
        everywhere = roots.client()
        await everywhere.change_member("remove", 1)
        await eventually(lambda: voters(roots) == {2, 3}, "two are left")
        await roots.servers[1].refused.wait()
        assert "was removed" in str(roots.servers[1].refusal)
        await roots.stop(1)
        assert sorted((await everywhere.snapshot()).stores) == [1, 2]
        await client.close()
        await everywhere.close()


def voters(roots: Roots) -> set[int]:
    """Return the node ids of the voters, according to the leader."""
    for server in roots.servers.values():
        if server.node is not None and server.node.leads and not server.node.joint:
            return {node_of(peer_id) for peer_id in server.node.voters}
    return set()


@pytest.mark.long(ci=True)
# -- when no majority remembers ---------------------------------------------------------------------------------------
async def test_one_that_is_left_becomes_the_only_member(tmp_path: Path) -> None:
    async with Roots(tmp_path, 3) as roots, asyncio.timeout(90):
        client = roots.client()
        await client.append([store(n) for n in range(1, 9)])
        await client.append([LeaseGranted("c", "c:1", 1, 1_000), HandoffConfirmed("c", 1, 7, 9)])
        await eventually(lambda: all_vote(roots), "all have it")
        before = await client.snapshot()
        for node_id in (1, 2, 3):
            await roots.stop(node_id)
        workdir = str(tmp_path / "root-3")
        for number in range(2):  # recovery can be repeated
            recover(workdir, OsFiles(), directory=f"d{number}", time_ms=1_000_000)
        stopped = read_stopped(workdir, OsFiles())
        assert (stopped.members, stopped.undecided) == ((3,), 0)
        assert fold(stopped.records) == stopped.state
        assert audit(stopped.records).holds
        await roots.start(3)
        alone = RootClient([roots.peers[3]])
        state = await alone.snapshot()
        assert (state.cluster_id, state.stores) == (before.cluster_id, before.stores)
        assert state.lease is None and state.sealed is not None and state.sealed.era == 1
        assert state.id_fence >= before.id_fence + IDS_AHEAD and state.tso_fence > before.tso_fence
        assert state.tso_fence <= max(before.tso_fence, 1_000_000 << 18) + 2 * TIMESTAMPS_AHEAD  # no jump in time
        await alone.append([LeaseGranted("d", "d:1", 2, 1_000)])
        await alone.append([HandoffConfirmed("d", 2, state.id_fence, state.tso_fence), HandoffClosed("d", 2)])
        shutil.rmtree(tmp_path / "root-2")
        for node_id in (1, 2):  # One has its old directory, and the other an empty one.
            await roots.start(node_id)
            await eventually(lambda: len(voters(roots)) == len(roots.servers), "it votes")
        await eventually(lambda: all_vote(roots), "three again")
        await alone.close()
        await client.close()


@pytest.mark.long(ci=True)
async def test_a_majority_that_has_missed_the_recovery_yields_to_it(tmp_path: Path) -> None:
    async with Roots(tmp_path, 3) as roots, asyncio.timeout(90):
        client = roots.client()
        await client.append([store(1)])
        await eventually(lambda: all_vote(roots), "all have it")
        await roots.stop(3)
        recover(str(tmp_path / "root-3"), OsFiles(), directory="d", time_ms=1_000_000)
        await client.append([store(2)])
        for node_id in (1, 2):  # They now have to announce themselves to meta-root 3.
            await roots.stop(node_id)
            await roots.start(node_id)
        await client.append([store(3)])
        await roots.start(3)
        await eventually(lambda: all(one.driver.record.peer_id > 3 for one in roots.servers.values()), "they rejoin")
        await eventually(lambda: all_vote(roots), "three again")
        assert 3 not in (await client.snapshot()).stores
        await client.close()


WEST, EAST = (
    Region(1, b"", b"m", RegionEpoch(2, 3), (Peer(11, 1), Peer(12, 2))),
    Region(2, b"m", b"", peers=(Peer(21, 1),)),
)


async def test_a_lost_truth_is_rebuilt_from_the_stores(tmp_path: Path) -> None:
    older = Region(1, b"", b"", RegionEpoch(1, 1), (Peer(11, 1),))
    one = StoreReport(Store(1, "s:1"), (WEST, EAST), "c1", 7, "token", 99 << 18)
    two = StoreReport(Store(2, "s:2"), (older,), "c1")
    [address] = free_addresses(1)
    workdir = str(tmp_path / "new")
    rebuild(workdir, OsFiles(), [one, two], node_id=1, address=address, cluster_id="c1", directory="d", time_ms=1_000)
    server = RootServer(RootConfig(1, address, workdir))
    await server.start()
    client = RootClient([address])
    try:
        state = await client.snapshot()
        assert (state.cluster_id, state.regions) == ("c1", {1: WEST, 2: EAST})
        assert state.incarnations == {1: Incarnation(7, "token")}
        assert state.tso_fence > 1_000 << 18 and state.id_fence > IDS_AHEAD
        assert fold(await client.read(1)) == state
        await client.append([StoreStarted(1, 8, "next", "s:1")])
    finally:
        await client.close()
        await server.stop()


@pytest.mark.long(ci=True)
async def test_a_recovery_stays_above_a_lost_fence_if_the_clock_is_behind(tmp_path: Path) -> None:
    async with Roots(tmp_path, 1) as roots, asyncio.timeout(90):
        client = roots.client()
        await client.append([LeaseGranted("c", "c:1", 1, 1_000), HandoffConfirmed("c", 1, 7, 9)])
        known = compose(time.time_ns() // 1_000_000 + 2_400)
        await client.append([AllocatorFenced(Allocator.TSO, known, 1)])
        fenced_ms = (await client.read(1))[-1].time_ms
        await client.close()
        await roots.stop(1)

    def lead_ms(passed_ms):
        workdir = shutil.copytree(tmp_path / "root-1", tmp_path / f"after{passed_ms}")
        machine = recover(str(workdir), OsFiles(), directory="d", time_ms=fenced_ms + passed_ms)
        return physical_ms(machine.state.tso_fence - known)

    assert lead_ms(-3_600_000) == lead_ms(-5_000) == 60_000  # It cannot tell how much it has missed.
    assert lead_ms(10) >= 2_400  # The others may have committed the next fence without it.
    assert 30_000 <= lead_ms(30_000) < 50_000


@pytest.mark.parametrize(
    ("commit_ms", "heard_ms", "least_ms", "most_ms"),
    [
        (80_000, 90_000, 100_000, 102_400),  # The cluster's time was that of the clock.
        (80_000, 140_000, 142_400, 145_000),  # It was ahead, and had only readers.
        (120_000, 0, 180_000, 180_000),  # It was ahead, and its stores have restarted.
    ],
)
def test_a_rebuild_stays_above_a_cluster_that_was_ahead(tmp_path, commit_ms, heard_ms, least_ms, most_ms):
    report = StoreReport(Store(1, "s:1"), (EAST,), "c1", 7, "token", compose(commit_ms), heard_fence=compose(heard_ms))
    machine = rebuild(
        str(tmp_path), OsFiles(), [report], node_id=1, address="r:1", cluster_id="c1", directory="d", time_ms=100_000
    )
    assert least_ms <= physical_ms(machine.state.tso_fence) <= most_ms


SURVEYS: list[tuple[str, list[tuple[Region, ...]], list[int], int, int]] = [
    ("nothing", [()], [], 0, 1),
    ("whole", [(WEST, EAST)], [1, 2], 0, 0),
    ("a hole at the end", [(WEST,)], [1], 0, 1),
    (
        "a parent that did not hear of its split",
        [(EAST,), (Region(3, b"", b"", RegionEpoch(1, 2), (Peer(9, 1),)),)],
        [3],
        1,
        0,
    ),
    ("two ages of one region", [(Region(1, peers=(Peer(11, 1),)),), (WEST,)], [1], 0, 1),
]


@pytest.mark.parametrize(("regions", "kept", "over", "holes"), [s[1:] for s in SURVEYS], ids=[s[0] for s in SURVEYS])
def test_what_the_stores_know(regions: list[tuple[Region, ...]], kept: list[int], over: int, holes: int) -> None:
    reports = [StoreReport(Store(i, f"s:{i}"), found) for i, found in enumerate(regions, start=1)]
    found = survey(reports)
    assert [region.region_id for region in found.regions] == kept
    assert (len(found.passed_over), len(found.holes)) == (over, holes)
