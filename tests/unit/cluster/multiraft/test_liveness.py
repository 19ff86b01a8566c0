"""Tests of `StoreLiveness`, which lets idle groups stay quiet: silent processes, disagreement and the encoding."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.cluster.multiraft.liveness import (
    BUCKETS,
    StoreHeartbeat,
    StoreLiveness,
    decode_heartbeat,
    digest,
    encode_heartbeat,
)
from nokv.errors import Corruption, UsageError

SILENT = 10


class Pair:
    """Two processes, 1 and 2, whose connection can be cut."""

    def __init__(self) -> None:
        self.sides = {1: StoreLiveness(silent_ticks=SILENT), 2: StoreLiveness(silent_ticks=SILENT)}
        self.woken: list[tuple[int, str, int]] = []
        self.heartbeats = 0
        self.cut: set[tuple[int, int]] = set()

    def rest(self, group_id: int, *, term: int = 5, leader: int = 1) -> None:
        """Add a quiet group whose leader is peer 10 in process `leader` and whose follower is peer 20 in the other."""
        other = 3 - leader
        self.sides[leader].add_quiet_leader(group_id, term, 10, {20: other})
        self.sides[other].add_quiet_follower(group_id, term, 10, 20, leader)

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            for number, side in self.sides.items():
                verdict = side.tick()
                self.woken += [(number, "wake", group) for group in verdict.wake]
                self.woken += [(number, "doubt", group) for group in verdict.doubt]
                for group in verdict.wake:
                    side.wake(group)
                for to, data in verdict.heartbeats:
                    self.heartbeats += 1
                    if (number, to) not in self.cut:
                        for group in self.sides[to].handle_heartbeat(number, decode_heartbeat(data)):
                            self.woken.append((to, "disagree", group))
                            self.sides[to].wake(group)
                side.check()


@pytest.mark.long(ci=True)
def test_agreeing_processes_wake_no_group_and_write_the_same_for_any_number_of_groups() -> None:
    pair = Pair()
    for group in range(1, 1001):
        pair.rest(group, leader=1 + group % 2)
    pair.tick(1000)
    assert not pair.woken
    assert pair.heartbeats == 1000  # each side sends a heartbeat on every second tick


def test_a_silent_process_wakes_followers_and_makes_leaders_doubt() -> None:
    pair = Pair()
    pair.rest(1, leader=1)
    pair.rest(2, leader=2)
    pair.tick(20)
    pair.cut = {(1, 2), (2, 1)}
    pair.tick(SILENT - 2)
    assert not pair.woken
    pair.tick(4)
    assert sorted(pair.woken) == [(1, "doubt", 1), (1, "wake", 2), (2, "doubt", 2), (2, "wake", 1)]
    pair.tick(100)
    assert len(pair.woken) == 4  # once


def test_any_word_counts_as_life() -> None:
    side = StoreLiveness(silent_ticks=SILENT)
    side.add_quiet_follower(1, 5, 10, 20, 2)
    for _ in range(100):
        assert not side.tick().wake
        side.heard(2)
    assert not side.is_silent(2)


@pytest.mark.parametrize("who", ["leader", "follower", "term"])
def test_what_only_one_side_knows_is_woken_there_and_nothing_else(who: str) -> None:
    pair = Pair()
    for group in range(1, BUCKETS):
        pair.rest(group)
    if who == "leader":  # the follower missed the notice or is gone
        pair.sides[1].add_quiet_leader(1000, 5, 10, {20: 2})
        expected = {(1, "disagree", 1000), (1, "disagree", 1000 % BUCKETS), (2, "disagree", 1000 % BUCKETS)}
    elif who == "follower":  # the leader is gone or was never told
        pair.sides[2].add_quiet_follower(1000, 5, 10, 20, 1)
        expected = {(2, "disagree", 1000), (1, "disagree", 1000 % BUCKETS), (2, "disagree", 1000 % BUCKETS)}
    else:  # the two members are in different terms
        pair.sides[1].add_quiet_leader(BUCKETS, 5, 10, {20: 2})
        pair.sides[2].add_quiet_follower(BUCKETS, 4, 10, 20, 1)
        expected = {(1, "disagree", BUCKETS), (2, "disagree", BUCKETS)}
    pair.tick(3 * SILENT - 2)
    assert not pair.woken
    pair.tick(10)
    assert {one for one in pair.woken if one[2] in (1000, BUCKETS)} == {
        one for one in expected if one[2] in (1000, BUCKETS)
    }
    assert set(pair.woken) <= expected  # only groups in the same bucket may wake with it


def test_a_short_disagreement_wakes_no_group() -> None:
    pair = Pair()
    for round_ in range(20):
        pair.sides[1].add_quiet_leader(7, round_, 10, {20: 2})
        pair.tick(3)
        pair.sides[2].add_quiet_follower(7, round_, 10, 20, 1)
        pair.tick(SILENT)
        pair.sides[1].wake(7)
        pair.tick(3)
        pair.sides[2].wake(7)
        pair.tick(3)
    assert not pair.woken


def test_a_process_that_forgot_everything_still_answers() -> None:
    """A restarted process has no quiet groups because its members are awake. The leader's side must find that out."""
    pair = Pair()
    pair.rest(1, leader=1)
    pair.tick(10)
    pair.sides[2] = StoreLiveness(silent_ticks=SILENT)
    pair.tick(3 * SILENT + 10)
    assert (1, "disagree", 1) in pair.woken
    pair.tick(3 * SILENT)
    heartbeats = pair.heartbeats
    pair.tick(100)
    assert pair.heartbeats == heartbeats  # the two sides do not keep answering each other's answers


def test_unheard_ticks_are_ticks_since_it_went_quiet() -> None:
    """The ticks count against a promise made when the group went quiet, so earlier ticks must not be included."""
    pair = Pair()
    pair.rest(1)
    pair.tick(20)
    assert pair.sides[2].unheard_ticks(1) <= 2
    pair.cut = {(1, 2)}
    pair.tick(5)
    assert 5 <= pair.sides[2].unheard_ticks(1) <= 7
    pair.sides[2].add_quiet_follower(2, 5, 10, 20, 1)
    pair.tick(2)
    assert pair.sides[2].unheard_ticks(2) == 2
    assert pair.sides[1].unheard_ticks(1) == 0  # this side is the leader
    assert pair.sides[1].unheard_ticks(99) == 0


@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(10))
def test_random_walk_keeps_the_sums(seed: int) -> None:
    rng = random.Random(seed)
    side = StoreLiveness(silent_ticks=SILENT)
    for _ in range(500):
        group = rng.randrange(1, 40)
        what = rng.randrange(4)
        if what == 0:
            side.add_quiet_leader(group, rng.randrange(3), 1, {2: 2, 3: 3})
        elif what == 1:
            side.add_quiet_follower(group, rng.randrange(3), 2, 1, rng.randrange(2, 4))
        elif what == 2:
            side.wake(group)
        else:
            side.handle_heartbeat(rng.randrange(2, 5), StoreHeartbeat([0] * BUCKETS, [0] * BUCKETS))
            side.tick()
        side.check()


def test_digests_differ() -> None:
    seen = {digest(g, t, a, b) for g in range(1, 60) for t in range(10) for a in range(1, 5) for b in range(1, 5)}
    assert len(seen) == 59 * 10 * 16
    assert digest(1, 2, 3, 4) == 0x1331FC3D325DE8C3  # the value is part of the protocol and must not change


def test_options_are_checked() -> None:
    with pytest.raises(UsageError):
        StoreLiveness(silent_ticks=2, store_heartbeat_ticks=2)
    with pytest.raises(UsageError):
        StoreLiveness(silent_ticks=2, store_heartbeat_ticks=0)


# -- the bytes --------------------------------------------------------------------------------------------------------
U64 = st.integers(0, (1 << 64) - 1)
DIGESTS = st.lists(U64, min_size=BUCKETS, max_size=BUCKETS)


@pytest.mark.long(ci=True)
@given(DIGESTS, DIGESTS)
def test_a_beat_survives_the_wire(leading: list[int], following: list[int]) -> None:
    data = encode_heartbeat(StoreHeartbeat(leading, following))
    assert len(data) == 1 + 16 * BUCKETS
    found = decode_heartbeat(data)
    assert list(found.leading) == leading and list(found.following) == following


@given(st.binary(max_size=2 * (1 + 16 * BUCKETS)))
def test_hostile_bytes_are_corruption_or_a_beat(data: bytes) -> None:
    try:
        heartbeat = decode_heartbeat(data)
    except Corruption:
        return
    assert encode_heartbeat(heartbeat) == data


def test_corruption_names_what_is_wrong() -> None:
    good = encode_heartbeat(StoreHeartbeat([0] * BUCKETS, [0] * BUCKETS))
    with pytest.raises(Corruption, match="1024 bytes, not 1025"):
        decode_heartbeat(good[:-1])
    with pytest.raises(Corruption, match="version 9 at byte 0"):
        decode_heartbeat(b"\x09" + good[1:])
