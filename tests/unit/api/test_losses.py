"""When a call of `run` gets priority, which keys it claims, and when it stops."""

import logging
import random

import pytest

from nokv.api.arguments import successor
from nokv.api.losses import Losses
from nokv.api.ranges import coarsened, contains, first_overlap, merged
from nokv.errors import Conflict

KEYS = [b"", *(bytes([a, *b]) for a in b"ab\xff" for b in (b"", b"\0", b"x", b"xy", b"\xff"))]


def one(key):
    return key, key + b"\0"


def new(attempts_max=1000):
    return Losses(attempts_max, 0.0, lambda key: (key[:1], successor(key[:1])))


def lose(losses, now_s, *keys, attempt_s=0.1):
    losses.add(Conflict("lost", first=b"k", end=b"k\0", hint="old"), list(map(one, keys)), attempt_s, now_s)


def keys_in(ranges):
    return {key for key in KEYS for first, end in ranges if first <= key and (end is None or key < end)}


def test_sets_of_ranges_agree_with_sets_of_keys():
    rng = random.Random(1)

    def draw():
        first, end = sorted(rng.sample(KEYS, 2))
        return rng.choice([one(first), one(end), (first, end), (end, None)])

    for _ in range(500):
        ranges, wanted = [draw() for _ in range(rng.randrange(6))], draw()
        keys = merged(ranges)
        assert keys_in(keys) == keys_in(ranges)
        assert not contains(keys, wanted) or keys_in([wanted]) <= keys_in(keys)
        assert all(contains(keys, each) for each in ranges)
        assert first_overlap(keys, [wanted]) == min(keys_in(keys) & keys_in([wanted]), default=None)
        coarse = coarsened(keys, lambda fewer: len(fewer) <= 2)
        assert len(coarse) <= 2 and all(contains(coarse, each) for each in ranges)


def test_a_coarse_set_leaves_out_the_keys_between_its_clusters():
    keys = merged(one(b"%s:%04d" % (kind, n) + bytes(200)) for kind in (b"account", b"user") for n in range(1000))
    coarse = coarsened(keys, lambda fewer: len(fewer) <= 4)
    assert all(contains(coarse, each) for each in keys) and first_overlap(coarse, [one(b"log:1")]) is None


@pytest.mark.parametrize(("step_s", "free"), [(0.00011, 10), (0.001, 7), (0.3, 3), (15.0, 1)])
def test_priority_comes_after_three_losses_but_later_for_quick_calls_and_sooner_for_slow_ones(step_s, free):
    losses = new()
    while not losses.wants_priority:
        lose(losses, (losses.count + 1.001) * step_s, b"ab", attempt_s=step_s)
    assert (losses.count, losses.claim, losses.hold_s) == (free, [one(b"ab")], 2 + 2 * step_s)


def test_a_quick_function_gets_no_priority_for_having_waited_in_its_commits():
    losses = new()
    while not losses.wants_priority:
        losses.add(Conflict("lost", first=b"k", end=b"k\0"), [one(b"ak")], 0.1, losses.count / 10, function_s=0.001)
    assert losses.count == 7


def test_a_claim_that_has_missed_keys_grows_to_their_prefix_and_then_to_their_family():
    losses = new()
    for number in range(1, 4):
        lose(losses, number, b"ajob-%d" % number)
    lose(losses, 4, b"ajob-3")
    assert losses.claim == [one(b"ajob-1"), one(b"ajob-2"), one(b"ajob-3")]
    lose(losses, 5, b"ajob-4")
    assert losses.claim == [(b"ajob-", b"ajob.")]
    lose(losses, 6, b"aother")
    assert losses.claim == [(b"a", b"b")]


@pytest.mark.parametrize(
    ("attempts_max", "step_s", "said"),
    [(1, 0.1, "once in 0.1 s"), (5, 0.1, "5 times in 0.5 s"), (1000, 0.5, "120 times"), (1000, 30, "10 times")],
)
def test_a_call_gives_up_in_time_and_says_how_often_and_where(attempts_max, step_s, said, caplog):
    losses = new(attempts_max)
    with caplog.at_level(logging.WARNING), pytest.raises(Conflict, match=f"lost {said}.*at the key b'k'") as raised:
        for number in range(1, 1001):
            lose(losses, number * step_s, b"ak")
    assert len(caplog.records) == (attempts_max == 1000) and len(raised.value.__notes__) == 1


def test_a_call_gives_up_when_its_attempts_keep_outlasting_their_claims():
    losses = new()
    with pytest.raises(Conflict, match="lost 6 times") as raised:
        for number in range(1, 10):
            lose(losses, number, b"ak", attempt_s=losses.hold_s + 0.1 if losses.wants_priority else 0.1)
    assert "must not wait" in raised.value.hint


@pytest.mark.parametrize(
    ("attempts_max", "function_s", "attempt_s", "step_s", "met", "losses_needed"),
    [
        pytest.param(1000, 0.04, 0.04, 0.1, 0, 3, id="no claim"),
        pytest.param(1000, 0.04, 0.04, 0.1, 5, 8, id="the claims end"),
        pytest.param(1000, 0.04, 0.04, 0.5, 99, 20, id="ten seconds have passed"),
        pytest.param(1000, 0.04, 0.5, 0.5, 99, 4, id="the claims are long"),
        pytest.param(1000, 0.2, 0.2, 0.2, 99, 3, id="the function is long"),
        pytest.param(10, 0.04, 0.04, 0.1, 99, 5, id="half of the attempts are gone"),
    ],
)
def test_only_a_short_call_gives_way_and_not_for_long(attempts_max, function_s, attempt_s, step_s, met, losses_needed):
    losses = new(attempts_max)
    while not losses.wants_priority:
        now_s, is_behind = (losses.count + 1) * step_s, losses.count < met
        losses.add(Conflict("lost"), [one(b"ak")], attempt_s, now_s, function_s, is_behind_claim=is_behind)
    assert (losses.count, losses.claim, losses.gives_way) == (losses_needed, [one(b"ak")], False)


def test_pauses_keep_growing_while_a_call_gives_way():
    losses = new()
    for _ in range(9):
        losses.add(Conflict("lost"), [one(b"ak")], 0.001, 1.0, is_behind_claim=True)
    assert losses.pause_s == 1.0
