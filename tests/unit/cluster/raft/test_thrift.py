"""A busy leader sends each entry to a quorum at once, and to the other members a little later."""

import pytest

from nokv.cluster.raft import ConfChange, ConfChangeKind
from nokv.cluster.raft.thrift import HELD_BYTES_MAX
from tests.unit.cluster.raft.counting import count


@pytest.fixture
def busy(make_cluster):
    """Return a function that builds a cluster in which member 1 leads and has just committed b"first".

    The members with the lowest ids answer first.
    """

    def make(size=3, **options):
        cluster = make_cluster(size, thrifty=True, skip_bcast_commit=True, heartbeat_ticks=5, **options)
        cluster.elect(1)
        cluster.tick()
        cluster.propose(b"first")
        return cluster

    return make


def missing(cluster):
    """Return the number of entries that each follower lacks."""
    last, *others = (member.storage.last_index() for member in cluster.members.values())
    return [last - index for index in others]


def pause(cluster):
    assert [cluster[1].raw.fast_tick() for _ in range(2)] == [True, False]
    cluster.settle()


@pytest.mark.parametrize(("size", "lag"), [(3, [0, 2]), (4, [0, 0, 2]), (5, [0, 0, 2, 2])])
def test_only_a_quorum_hears_until_the_pause(busy, size, lag):
    cluster = busy(size)
    assert not any(missing(cluster))
    for _ in range(2):
        assert count(cluster, lambda: cluster[1].raw.propose(b"a")) == 2 * lag.count(0)
    assert cluster[1].data == [b"first", b"a", b"a"]
    assert missing(cluster) == lag
    pause(cluster)
    assert not any(missing(cluster))


@pytest.mark.parametrize("fast_ticks", [3, 10])
def test_the_lag_is_bounded_without_a_pause(busy, fast_ticks):
    cluster, lags = busy(held_fast_ticks_max=fast_ticks), []
    for _ in range(20):
        assert cluster[1].raw.fast_tick()
        cluster.propose(b"a")
        lags.append(max(missing(cluster)))
    assert max(lags) == fast_ticks - 1


def test_a_member_of_the_quorum_applies_in_batches_unless_a_caller_waits_there(busy):
    cluster = busy()
    for data in (b"a", b"b", b"c"):
        cluster.propose(data)
    assert missing(cluster) == [0, 3] and cluster[2].data == [b"first"]
    cluster[2].raw.read_index(b"read")
    cluster.settle()
    assert cluster[2].data == [b"first", b"a", b"b", b"c"]
    cluster.propose(b"d")
    pause(cluster)
    cluster.tick()
    assert cluster[2].data == cluster[3].data == cluster[1].data


@pytest.mark.parametrize(
    "act",
    [
        lambda raw: raw.tick(),
        lambda raw: raw.tell_commit(),
        lambda raw: raw.propose(bytes(HELD_BYTES_MAX)),
        lambda raw: raw.propose_conf_change(ConfChange(ConfChangeKind.ADD_LEARNER, 3)),
        lambda raw: raw.transfer_leader(3),
    ],
    ids=["tick", "hurry", "large", "membership", "transfer"],
)
def test_what_ends_the_wait(busy, act):
    cluster = busy()
    cluster.propose(b"a")
    act(cluster[1].raw)
    cluster.settle()
    assert missing(cluster) == [0, 0]


def test_a_member_of_the_quorum_dies_and_only_one_write_waits(busy):
    cluster = busy()
    cluster.crash(2)
    cluster.propose(b"a")
    pause(cluster)
    for data in (b"a", b"b", b"c", b"d"):
        assert cluster[1].data[-1] == data
        cluster.propose(bytes([data[0] + 1]))


def test_a_member_of_the_quorum_that_stalls_under_steady_proposals_is_replaced_after_one_whole_fast_tick(busy):
    cluster = busy(held_fast_ticks_max=100)
    cluster.crash(2)
    for data in (b"a", b"b"):
        cluster.propose(data)
        assert cluster[1].data == [b"first"] and cluster[1].raw.fast_tick()
    cluster.propose(b"c")
    assert cluster[1].data == [b"first", b"a", b"b", b"c"]


@pytest.mark.parametrize(("size", "lag"), [(3, [1, 0]), (5, [0, 0, 2, 0])])
def test_who_forwards_a_proposal_does_not_wait(busy, size, lag):
    cluster = busy(size)
    cluster.propose(b"a")
    cluster.propose(b"b", size)
    assert cluster[size].data == [b"first", b"a", b"b"]
    assert missing(cluster) == lag


def test_another_member_is_spared_only_if_the_rest_is_a_quorum_that_keeps_up(busy):
    cluster = busy(held_fast_ticks_max=100)
    for members, lag in (([2, 3], [0, 1]), ([2], [1, 0])):
        cluster[1].raw.spare_instead(members)
        cluster.propose(b"a")
        assert missing(cluster) == lag
    cluster.crash(2)
    cluster.propose(bytes(HELD_BYTES_MAX))  # Member 2 does not acknowledge this release.
    cluster[1].raw.spare_instead([3])
    cluster.propose(b"last")
    assert cluster[1].data[-1] == b"last"


def test_who_forwards_a_read_does_not_wait(busy):
    cluster = busy(reads_ask_quorum=True)
    cluster.propose(b"a")
    cluster[3].raw.read_index(b"read")
    cluster.settle()
    assert cluster[3].reads == [(cluster[3].applied, b"read")]
    assert cluster[3].data == [b"first", b"a"]


def test_commits_are_told_at_once_after_a_pause_and_in_the_next_one(busy):
    cluster = busy(tell_commit_in_pauses=True)
    assert cluster[2].data == cluster[3].data == [b"first"]
    cluster.propose(b"a")
    assert cluster[2].data == cluster[3].data == [b"first"]
    pause(cluster)
    assert cluster[2].data == cluster[3].data == [b"first", b"a"]
    assert count(cluster, lambda: cluster[1].raw.propose(b"b")) == 6  # the commit index gets no response


def test_a_new_leader_tells_its_first_commit(busy):
    cluster = busy(tell_commit_in_pauses=True)
    pause(cluster)
    cluster[1].raw.transfer_leader(2)
    cluster.settle()
    assert {member.applied_term for member in cluster.members.values()} == {cluster[2].term}


def test_no_write_waits_for_a_member_that_is_known_to_be_away(busy):
    cluster = busy()
    cluster.crash(2)
    cluster[1].raw.report_unreachable(2)
    cluster.propose(b"a")
    assert cluster[1].data == [b"first", b"a"]


def test_a_group_stays_busy_with_the_others_unless_it_waits_for_a_commit(busy):
    cluster = busy()
    cluster.propose(b"a")
    assert all(cluster[1].raw.fast_tick(others_busy=True) for _ in range(9))
    cluster.propose(b"b")
    assert missing(cluster) == [0, 2]
    cluster[1].raw.propose(b"uncommitted")
    assert [cluster[1].raw.fast_tick(others_busy=True) for _ in range(2)] == [True, False]


def renew(cluster, *members):
    term = cluster[1].term
    for member in members:
        assert cluster[member].raw.hear_leader(term)
        cluster[1].raw.hear_member(member, term)


def test_the_drivers_heartbeats_replace_rafts_until_the_proposals_stop(busy):
    cluster, messages = busy(appends_as_heartbeats=True), 0
    for tick in range(30):
        if tick % 10 < 7:  # A later proposal would release the entries itself.
            cluster.propose(b"a")
        renew(cluster, 2, 3)
        messages += count(cluster, cluster[1].raw.tick)
        cluster.tick(only=(2, 3))
        assert max(missing(cluster)) < 10
    assert messages == 6  # In each election timeout, the spared member gets its entries and responds.
    assert [member.raw.state.leader for member in cluster.members.values()] == [1, 1, 1]
    for _ in range(10):
        renew(cluster, 2, 3)
        cluster.tick()
    assert not cluster[1].raw.busy and cluster[1].data == cluster[2].data == cluster[3].data


def test_a_member_that_the_driver_does_not_hear_gets_rafts_heartbeats(busy):
    cluster = busy(appends_as_heartbeats=True)
    for _ in range(30):
        cluster.propose(b"a")
        cluster.tick()
        assert cluster[3].raw.state.election_elapsed <= 4


def test_only_a_follower_of_the_same_term_hears_its_leader(busy):
    cluster = busy(appends_as_heartbeats=True)
    term = cluster[1].term
    assert not any(cluster[2].raw.hear_leader(other) for other in (term - 1, term + 1))
    assert not cluster[1].raw.hear_leader(term)
    cluster[3].raw.forget_leader()
    assert not cluster[3].raw.hear_leader(term)


def test_answers_from_an_earlier_term_do_not_keep_a_leader_in_office(busy):
    cluster = busy(appends_as_heartbeats=True)
    cluster.crash(2)
    cluster.crash(3)
    for _ in range(20):
        cluster[1].raw.hear_member(2, cluster[1].term - 1)
        cluster.tick()
    assert cluster[1].raw.state.leader == 0
