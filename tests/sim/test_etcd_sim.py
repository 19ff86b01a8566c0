"""etcd members in the simulator: random faults, planted bugs, and what operators do to a cluster."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

from nokv._ext.sst.residency import NotInMemory
from nokv.cluster.multiraft.membership.driver import RENEW_S, MembershipDriver
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.core.commands import Op
from nokv.gateways.etcd.core.leases import Leases
from nokv.gateways.etcd.core.machine import Machine
from nokv.gateways.etcd.core.watches import Watches, WatchStream
from nokv.gateways.etcd.member.expiries import Expiries
from nokv.gateways.etcd.member.node import LEASE_GRACE_S, SWEEP_WAIT_S_MAX, EtcdNode
from nokv.gateways.etcd.member.peers import Introduction, MemberStatus
from nokv.gateways.etcd.member.requests import answer
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError
from tests.counts import count
from tests.sim.control.disks import copied
from tests.sim.etcd_world import SLOW_WRITE, EtcdWorld, simulate
from tests.support.fakes.files import CrashFiles
from tests.support.knobs import drawn_from
from tests.support.knobs.table import ENGINE, ETCD, RAFT_LOG


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.timeout(7200)
def test_random_faults() -> None:
    play = drawn_from(ENGINE, ETCD, RAFT_LOG)(simulate)
    seen = sum(map(play, range(count(5, 100, 3000))), Counter())
    assert all(seen[name] for name in ("snapshots", "expiries", "compactions", "events", "disk", "renewals")), seen


def _applies_copies(self: Machine, index: int, term: int) -> None:
    self.applied.index, self.applied.term, self.applied.sequences = index, term, {}


def _expires_at_once(self: Expiries, leases: Leases) -> list[tuple[int, int]]:
    return leases.due(200, leases.now_s, ())


BUGS = {
    "forgets renewals at an election": (Leases, "end_term", lambda _: None, "early"),
    "ignores waiting renewals": (Expiries, "due", _expires_at_once, "waiting"),
    "reads without a read index": (EtcdNode, "read", lambda _, read, reply: answer(read, reply), "stale read"),
    "applies a proposal twice": (Machine, "advance", _applies_copies, "twice"),
    "watchers skip a snapshot": (
        Watches,
        "replace",
        lambda self, new: setattr(self, "keyspace", new),
        "reliable|resum",
    ),
    "answers before the sync": (RaftLog, "sync", lambda _: None, "lost|log|stale"),
}


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    *patch, finding = BUGS[bug]
    monkeypatch.setattr(*patch)
    with pytest.raises(Exception, match=finding):
        for seed in range(100):
            simulate(seed)


def scenario(size: int = 3, **options: Any) -> Callable[[Any], Callable[[], None]]:
    """Decorate a test so that it runs in a healthy cluster that contains the key `k`."""

    def decorate(steps: Any) -> Callable[[], None]:
        async def prepared(world: EtcdWorld) -> None:
            await world.whole()
            await world.call(1, "Put", key=b"k", value=b"v")
            await steps(world)

        def test() -> None:
            EtcdWorld(0, size, **options).run(prepared)

        return test

    return decorate


async def value(world: EtcdWorld, node_id: int, key: bytes = b"k", **fields: Any) -> bytes | None:
    return next((kv.value for kv in (await world.call(node_id, "Range", key=key, **fields)).kvs), None)


async def refused(text: str, call: Any) -> None:
    with pytest.raises(RpcError, match=text):
        await call


async def each(*requests: Any, pause_s: float = 0.0) -> Any:
    for request in requests:
        yield request
        await asyncio.sleep(pause_s)


@scenario(1)
async def test_one_member_grows_to_three_and_shrinks_to_another_one(world: EtcdWorld) -> None:
    assert (await world.call(1, "MemberAdd", peerURLs=["http://m2:2379"])).member.ID == 2
    await refused("already exists", world.call(1, "MemberAdd", peerURLs=["http://m2:2379"]))
    await refused("not enough started", world.call(1, "MemberRemove", ID=1))
    await world.call(1, "MemberAdd", peerURLs=["http://elsewhere:1"], isLearner=True)
    moved = await world.call(1, "MemberUpdate", ID=3, peerURLs=["http://m3:2379"])
    assert moved.members[2] == pb.Member(ID=3, peerURLs=["http://m3:2379"], isLearner=True)
    await refused("in sync with leader", world.call(1, "MemberPromote", ID=3))
    for node_id in (2, 3):
        world.machine(node_id, node_id, joins=True).start()
    await asyncio.sleep(3)
    assert await value(world, 3, serializable=True) == b"v"
    await refused("not supported for learner", world.call(3, "Put", key=b"k"))
    await refused("bad leader transferee", world.call(1, "MoveLeader", targetID=3))
    await world.call(2, "MemberPromote", ID=3)
    world.ids += [2, 3]
    await world.whole()
    for asked, leaving in ((1, 1), (3, 2)):
        await world.call(asked, "MemberRemove", ID=leaving)
        await world.until(lambda leaving=leaving: "was removed" in str(world.members[leaving].refusal))
        world.ids.remove(leaving)
    world.members[3].crash_mode = "drop"
    world.members[3].kill()
    await world.whole()
    assert await value(world, 3) == b"v"
    assert (await world.call(3, "MemberAdd", peerURLs=["http://m2:2379"])).member.ID == 4


@scenario()
async def test_a_removal_that_would_cost_the_majority_is_refused(world: EtcdWorld) -> None:
    world.members[3].kill()
    await refused("unhealthy", world.call(1, "MemberRemove", ID=2))
    await world.call(1, "MemberRemove", ID=3)
    world.members[3].start()
    await world.until(lambda: "was removed" in str(world.members[3].refusal))


@scenario()
async def test_strangers_and_twins_are_refused(world: EtcdWorld) -> None:
    stranger, twin, empty = world.machine(4, 4, joins=True), world.machine(5, 2), world.machine(6, 2)
    twin.files = copied(world.members[2].files, 1)
    for one, text in ((stranger, "and not 4"), (twin, "runs at m2:2379"), (empty, "runs at m2:2379")):
        one.start()
        await world.until(lambda one=one: one.refusal)
        assert text in str(one.refusal) and world.is_whole()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("original_at", "restored"), [(4, ()), (4, (1, 2)), (3, (2, 3))])
def test_a_twin_is_refused_without_a_leader(original_at: int, restored: tuple[int, ...]) -> None:
    """The original has moved to an address that the roster lacks, or is itself restored and votes."""

    @scenario()
    async def steps(world: EtcdWorld) -> None:
        backups = {node_id: copied(world.members[node_id].files, node_id) for node_id in restored}
        # In simulated time, the members run on for longer than RENEW_S, so that the backups become outdated.
        await asyncio.sleep(RENEW_S + 2 if restored else 0)
        for node_id, member in world.members.items():
            member.kill()
            member.files = backups.get(node_id, member.files)
        if original_at != 3:
            world.machine(original_at, 3).files = world.members.pop(3).files
        world.network.loss = 1.0  # The members answer questions, but elect no leader.
        for member in world.members.values():
            member.start()
        await asyncio.sleep(10)  # Simulated time passes without a leader, and the members begin to vote.
        assert all(member.server.node.raft for member in world.members.values())

        twin = world.machine(5, 3)
        twin.files = copied(world.members[original_at].files, 1)
        twin.start()
        await world.until(lambda: twin.refusal or (twin.running and twin.server.node.raft))
        assert f"member 3 runs at m{original_at}:2379" in str(twin.refusal)

    steps()


@pytest.mark.long(ci=True)
@scenario()
async def test_an_old_copy_and_a_lagging_member_do_not_outvote_a_write(world: EtcdWorld) -> None:
    old = copied(world.members[2].files, 1)
    await asyncio.sleep(RENEW_S + 2)  # A newer copy looks like the disk after a power cut.
    world.members[3].kill()
    await world.call(1, "Put", key=b"k", value=b"new")
    world.members[1].kill()
    world.members[2].kill()
    world.members[2].files = old
    world.members[2].start()
    world.members[3].start()
    await asyncio.sleep(1)
    await refused("timed out", value(world, 3))
    await world.whole()
    assert [await value(world, node_id) for node_id in world.ids] == [b"new"] * 3


@pytest.mark.long(ci=True)
def test_the_old_copy_does_harm_if_incarnations_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MembershipDriver, "met", lambda *arguments: None)
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        test_an_old_copy_and_a_lagging_member_do_not_outvote_a_write()


@scenario()
async def test_two_empty_disks_found_no_new_cluster(world: EtcdWorld) -> None:
    for node_id in (1, 2, 3):
        world.members[node_id].kill()
    for node_id in (2, 3):
        world.members[node_id].files = CrashFiles()
    for node_id in (2, 3, 1):
        world.members[node_id].start()
        await asyncio.sleep(2)
    await refused("timed out", value(world, 2))
    assert await value(world, 1, serializable=True) == b"v"


@scenario()
async def test_all_directories_are_moved_together(world: EtcdWorld) -> None:
    for member in world.members.values():
        member.kill()
        member.files = copied(member.files, member.node_id)
    await world.whole()
    assert await value(world, 3) == b"v"


@scenario()
async def test_a_write_at_a_follower_survives_the_leader(world: EtcdWorld) -> None:
    leader = world.leader()
    world.members[leader].kill()
    assert (await world.call(leader % 3 + 1, "Put", key=b"k")).header.revision == 3


@scenario()
async def test_a_stalled_leader_revokes_no_lease_that_is_renewed(world: EtcdWorld) -> None:
    leader, answers = world.leader(), []
    await world.call(1, "LeaseGrant", ID=7, TTL=2)
    await world.call(1, "Put", key=b"k", value=b"held", lease=7)
    world.members[leader].life.pause()
    world.loop.call_later(6, world.members[leader].life.resume)
    renewals = each(*[pb.LeaseKeepAliveRequest(ID=7)] * 15, pb.LeaseKeepAliveRequest(ID=8), pause_s=0.6)
    await world.watch(leader % 3 + 1, renewals, answers.append, "LeaseKeepAlive")
    assert [one.TTL for one in answers] == [2] * 15 + [0] and await value(world, leader) == b"held"
    await asyncio.sleep(1)
    assert await value(world, leader) is None


async def renewed(world: EtcdWorld, node_id: int, lease_id: int = 7) -> int:
    answers = []
    await world.watch(node_id, each(pb.LeaseKeepAliveRequest(ID=lease_id)), answers.append, "LeaseKeepAlive")
    return answers[0].TTL


def logged(world: EtcdWorld) -> int:
    return world.members[world.leader()].server.node.machine.counts[Op.RENEW]


@scenario()
async def test_only_the_first_renewal_of_a_term_is_logged(world: EtcdWorld) -> None:
    await world.call(1, "LeaseGrant", ID=7, TTL=2)
    for node_id in world.ids * 5:
        assert await renewed(world, node_id) == 2
        await asyncio.sleep(0.4)
    assert logged(world) == 1
    await world.call(1, "LeaseRevoke", ID=7)
    assert [await renewed(world, node_id) for node_id in world.ids] == [0] * 3


@scenario()
async def test_the_next_leader_honours_renewals_that_it_has_not_seen(world: EtcdWorld) -> None:
    old = world.leader()
    for lease_id, ttl_s in ((7, 10), (8, 14)):
        await world.call(1, "LeaseGrant", ID=lease_id, TTL=ttl_s)
        await world.call(1, "Put", key=b"%d" % lease_id, value=b"held", lease=lease_id)
    for _ in range(3):
        await renewed(world, old)
        await asyncio.sleep(3)
    await renewed(world, old)
    world.members[old].kill()
    await asyncio.sleep(9.8)
    assert await value(world, old % 3 + 1, b"7") == b"held"
    assert await value(world, old % 3 + 1, b"8") is None  # the election has not prolonged a lease without renewals
    await asyncio.sleep(3)
    assert await value(world, old % 3 + 1, b"7") is None


async def hold(world: EtcdWorld, node_id: int, ttl_s: int) -> None:
    """Attach `k` to lease 7, and renew that until the leader does so in memory."""
    await world.call(node_id, "LeaseGrant", ID=7, TTL=ttl_s)
    await world.call(node_id, "Put", key=b"k", value=b"held", lease=7)
    assert [await renewed(world, node_id) for _ in range(2)] == [ttl_s] * 2


async def keep_alive(world: EtcdWorld, node_id: int, times: int, pause_s: float) -> list[int]:
    """Renew lease 7 as a client that waits for each answer, and that tries again after an error."""
    ttls = []
    while len(ttls) < times:
        with suppress(RpcError):
            ttls.append(await renewed(world, node_id))
        await asyncio.sleep(pause_s)
    return ttls


@scenario()
async def test_a_leader_that_cannot_commit_yet_expires_nothing(world: EtcdWorld) -> None:
    old = world.leader()
    await hold(world, old, 10)
    await keep_alive(world, old, 4, 3.0)
    for node_id in world.ids:
        world.network.lag(node_id, 5)
    world.members[old].kill()
    await asyncio.sleep(6)
    assert await value(world, old % 3 + 1) == b"held"


@pytest.mark.sample(1)
@pytest.mark.parametrize("at_leader", [True, False])
@pytest.mark.parametrize("seconds", [8, pytest.param(24, marks=pytest.mark.long(ci=True))])
def test_a_renewal_behind_a_backlog_keeps_its_lease(at_leader: bool, seconds: int) -> None:
    async def steps(world: EtcdWorld) -> None:
        node_id = world.leader() if at_leader else world.leader() % 3 + 1
        await asyncio.sleep(LEASE_GRACE_S)
        await hold(world, node_id, 2)
        backlog = asyncio.ensure_future(world.backlog(world.leader(), seconds))
        await asyncio.sleep(1.6)
        assert await keep_alive(world, node_id, 3, 0.6) == [2] * 3
        await backlog

    scenario(apply_slice_cost=1)(steps)()


@pytest.mark.long(ci=True)
@scenario(1, apply_slice_cost=1)
async def test_a_backlog_costs_no_lease_of_a_stream_that_has_many(world: EtcdWorld) -> None:
    async def at_once() -> Any:
        for lease_id in ids:
            yield pb.LeaseKeepAliveRequest(ID=lease_id)

    ids, answers = range(1, 1301), []
    await asyncio.sleep(LEASE_GRACE_S)
    await asyncio.gather(*(world.call(1, "LeaseGrant", ID=lease_id, TTL=3) for lease_id in ids))
    backlog = asyncio.ensure_future(world.backlog(1, 10))
    await asyncio.sleep(2.5)
    await world.watch(1, at_once(), answers.append, "LeaseKeepAlive")
    assert [one.TTL for one in answers] == [3] * len(ids)
    await backlog


@scenario(1, apply_slice_cost=1)
async def test_a_lease_without_renewals_expires_during_a_lasting_backlog(world: EtcdWorld) -> None:
    async def load() -> None:
        while world.members[1].server.node.machine.leases.live:
            await world.call(1, "Txn", SLOW_WRITE)

    await hold(world, 1, 2)
    world.members[1].slice_s = 0.03
    async with asyncio.timeout(15):
        writers = []
        for _ in range(10):
            writers.append(asyncio.ensure_future(load()))
            await asyncio.sleep(0.05)
        await asyncio.gather(*writers)


@scenario(election_ticks=100)
async def test_a_leader_that_hears_no_majority_expires_nothing(world: EtcdWorld) -> None:
    leader = world.leader()
    await asyncio.sleep(25)  # until the grace of a new leader is over
    await hold(world, leader % 3 + 1, 2)
    followers = [member.life for member in world.members.values() if member.node_id != leader]
    for life in followers:
        life.pause()
        world.loop.call_later(3, life.resume)
    assert await renewed(world, leader % 3 + 1) == 2


@scenario()
async def test_a_follower_that_is_behind_passes_renewals_on(world: EtcdWorld) -> None:
    follower = world.leader() % 3 + 1
    world.network.lag(follower, 6)
    await hold(world, world.leader(), 2)
    async with asyncio.timeout(5):
        assert await keep_alive(world, follower, 6, 0.6) == [2] * 6


@scenario()
async def test_a_leader_that_was_replaced_meanwhile_renews_nothing(world: EtcdWorld) -> None:
    old = world.leader()
    await world.call(1, "LeaseGrant", ID=7, TTL=5)
    assert [await renewed(world, old) for _ in range(2)] == [5, 5]
    world.isolate(old)
    world.members[old].life.pause()
    await asyncio.sleep(4)
    world.members[old].life.resume()
    await refused("timed out", renewed(world, old))


@scenario()
async def test_members_of_a_release_before_0_4_are_refused(world: EtcdWorld) -> None:
    leader, follower = world.members[world.leader()], world.members[world.leader() % 3 + 1]
    with pytest.raises(RpcError, match="stop every process of the cluster"):
        await leader.server.membership.status(Introduction(follower.config.node_id, "", ""))
    # The patch drops the fields of later releases, so that the members answer as old ones do.
    with patch("nokv.gateways.etcd.member.membership.MemberStatus", lambda *fields, **_: MemberStatus(*fields)):
        follower.end()
        follower.start()
        await world.until(lambda: follower.refusal)
    assert "runs an earlier release than 0.10.0" in str(follower.refusal)


@scenario(progress_interval_s=1.0)
async def test_a_watch_that_needs_a_leader_ends_without_one(world: EtcdWorld) -> None:
    caller, responses = Caller(needs_leader=True), []
    world.loop.call_later(2, world.isolate, 1)
    request = pb.WatchRequest(create_request={"key": b"k", "progress_notify": True})
    await refused("no leader", world.watch(1, each(request), responses.append, caller=caller))
    assert [(one.created, one.header.revision) for one in responses[:2]] == [(True, 2), (False, 2)]
    await refused("no leader", world.call(1, "Put", caller=caller, key=b"k"))
    assert not world.members[1].server.node.watches.streams


@scenario(quota_bytes=50_000)
async def test_the_quota_raises_an_alarm_until_space_is_freed(world: EtcdWorld) -> None:
    for _ in range(4):
        await world.call(1, "Put", key=b"large", value=bytes(10_000))
    await refused("space exceeded", world.call(1, "Put", key=b"large", value=bytes(10_000)))
    await refused("space exceeded", world.call(2, "Put", key=b"small"))
    await world.call(2, "Compact", revision=(await world.call(2, "DeleteRange", key=b"large")).header.revision)
    await world.call(2, "Defragment")
    status = await world.call(2, "Status")
    assert status.dbSizeInUse < 200 and status.errors == ["memberID:1 alarm:NOSPACE "]
    await world.call(2, "Alarm", action="DEACTIVATE", memberID=1, alarm="NOSPACE")
    await world.call(2, "Put", key=b"large", value=bytes(40_000))


@scenario(1, keep_revisions=10)
async def test_old_revisions_are_compacted_if_asked(world: EtcdWorld) -> None:
    await asyncio.gather(*(world.call(1, "Put", key=b"k", value=b"v") for _ in range(28)))
    await asyncio.sleep(3)
    assert await value(world, 1, revision=20) == b"v"
    await refused("compacted", value(world, 1, revision=19))


@scenario(1, keep_revisions=10, keep_revisions_interval_s=30)
async def test_compaction_by_revision_waits_for_its_interval(world: EtcdWorld) -> None:
    await asyncio.gather(*(world.call(1, "Put", key=b"k", value=b"v") for _ in range(28)))
    await asyncio.sleep(20)
    assert await value(world, 1, revision=3) == b"v"
    await asyncio.sleep(12)
    assert await value(world, 1, revision=20) == b"v"
    await refused("compacted", value(world, 1, revision=19))


@scenario()
async def test_tokens_hold_at_every_member_and_guard_watches(world: EtcdWorld) -> None:
    await world.call(1, "UserAdd", name="root", password="secret")
    await world.call(1, "UserGrantRole", user="root", role="root")
    await world.call(1, "AuthEnable")
    world.isolate(3)
    root = Caller((await world.call(1, "Authenticate", name="root", password="secret")).token)
    world.network.heal()
    assert await value(world, 3, caller=root) == b"v"
    await refused("invalid auth token", value(world, 3, caller=Caller("guessed")))
    for method in ("Range", "Compact", "MemberRemove", "Defragment", "LeaseLeases", "UserList", "AuthDisable"):
        await refused("user name is empty", world.call(2, method, **({"key": b"k"} if method == "Range" else {})))
    for caller in (root, Caller(), Caller(common_name="nobody")):
        responses: list[Any] = []
        requests = each(pb.WatchRequest(create_request={"key": b"k"}))
        watching = asyncio.ensure_future(world.watch(2, requests, responses.append, caller=caller))
        await world.until(responses.__len__)
        watching.cancel()
        assert responses[0].canceled == (caller is not root)


def test_a_restarted_follower_tells_the_time_that_a_lease_has_left() -> None:
    async def scenario(world: EtcdWorld) -> None:
        await world.whole()
        follower = next(node_id for node_id in world.ids if node_id != world.leader())
        await world.call(world.leader(), "LeaseGrant", ID=5, TTL=60)
        await asyncio.sleep(30)
        world.members[follower].kill()
        await world.whole()
        assert 20 <= (await world.call(follower, "LeaseTimeToLive", ID=5)).TTL <= 30

    EtcdWorld().run(scenario)


@pytest.mark.parametrize("reads", [True, False])
@pytest.mark.parametrize("delay", ["disk", "large change"])
def test_a_compaction_waits_for_a_watcher_that_was_up_to_date(
    delay: str, reads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_disk(*_arguments: Any) -> None:
        raise NotInMemory

    async def steps(world: EtcdWorld) -> None:
        node, keys = world.members[1].server.node, [b"k%d" % number for number in range(5)]
        for key in keys:
            await world.call(1, "Put", key=key, value=b"old")
        stream = WatchStream(node.watches, lambda: None)
        stream.create(pb.WatchCreateRequest(key=b"k0", range_end=b"k9", prev_kv=True))
        if delay == "disk":
            monkeypatch.setattr(Watches, "_encode_all", on_disk)
        else:
            monkeypatch.setattr("nokv.gateways.etcd.core.watches.PUBLISHED_EVENTS_MAX", 3)
        await world.call(1, "DeleteRange", key=b"k0", range_end=b"k9")
        revision = (await world.call(1, "Put", key=b"done")).header.revision
        await world.call(1, "Compact", revision=revision)
        await asyncio.sleep(1)
        if not reads:
            await world.until(lambda: node.machine.keyspace.is_swept(revision), SWEEP_WAIT_S_MAX)
        stream.catch_up()
        _, response = map(pb.WatchResponse.FromString, iter(stream.take, None))
        assert response.canceled != reads
        assert [(one.kv.key, one.prev_kv.value) for one in response.events] == [(key, b"old") for key in keys] * reads
        await world.until(lambda: node.machine.keyspace.is_swept(revision), 1)

    scenario(1)(steps)()
