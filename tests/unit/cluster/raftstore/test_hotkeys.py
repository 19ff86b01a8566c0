"""Tests of finding the key that halves a region's load, and of the cases in which there is none."""

import random
from typing import Any, cast

import pytest

from nokv._ext.cluster.command import pack_writes
from nokv.cluster.mvcc.requests import (
    RollBack,
)
from nokv.cluster.raftstore.operations import hotkeys
from nokv.cluster.raftstore.operations.hotkeys import KeyNotes, load_middle
from nokv.cluster.raftstore.request import ReadRequest, StepRequest, WriteRequest

ONE_KEY, MOVES_ON = "most of its load goes to one key", "its load moves on from key to key"


def shuffled(**counts: int) -> list[bytes]:
    keys = [name.encode() for name, count in counts.items() for _ in range(count)]
    random.Random(7).shuffle(keys)
    return keys


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (shuffled(a=100, b=100, c=100, d=100), (b"c", "")),
        (shuffled(a=10, b=10, y=190, z=190), (b"z", "")),  # the middle of the load, not of the keys
        (shuffled(a=100, b=200, c=100), (b"b", "")),  # one key has exactly half of the load
        (shuffled(a=240, b=160), (b"b", "")),  # the median is the first key, so split above it
        (shuffled(a=90, b=220, c=90), (b"b", ONE_KEY)),
        (shuffled(a=310, b=90), (b"a", ONE_KEY)),
        (shuffled(a=1, b=399), (b"b", ONE_KEY)),
        (shuffled(a=400), (b"a", ONE_KEY)),
        ([b"%04d" % n for n in range(400)], (b"0200", MOVES_ON)),  # sequential writes, such as timestamps
        ([b"%04d" % n for n in reversed(range(400))], (b"0200", MOVES_ON)),
        ([b"%04d" % (n % 100) for n in range(400)], (b"0050", "")),  # repeated sequential passes
    ],
)
def test_the_middle_of_a_load(keys: list[bytes], expected: tuple[bytes, str]) -> None:
    assert load_middle(keys) == expected


@pytest.mark.sample(16)
@pytest.mark.parametrize("seed", range(50))
def test_each_part_gets_a_quarter_or_one_key_has_half(seed: int) -> None:
    rng = random.Random(seed)
    names = [b"%03d" % n for n in range(rng.randint(1, 40))]
    weights = [rng.random() ** rng.choice((1, 4, 16)) for _ in names]
    keys = rng.choices(names, weights, k=rng.randint(50, 500))
    middle, problem = load_middle(keys)
    if problem == ONE_KEY:
        assert 2 * keys.count(middle) > len(keys)
    elif not problem:
        below = sum(key < middle for key in keys)
        assert len(keys) <= 4 * below <= 3 * len(keys)


def request(request_type: Any, **given: Any) -> Any:
    return request_type(1, given.pop("commands", b""), cast(Any, None), 0, **given)


def test_the_keys_of_all_kinds_of_requests_are_noted(monkeypatch: pytest.MonkeyPatch) -> None:
    notes = KeyNotes()
    notes.note(request(WriteRequest, commands=pack_writes([(b"b", b"1"), (b"a", None)])))
    notes.note(request(ReadRequest, reads=[b"c", (b"d", b"x", 10, 0)]))
    notes.note(request(StepRequest, step=RollBack(1, [(b"e", None)])))
    assert notes.keys == [b"a", b"b", b"c", b"d", b"e"]
    monkeypatch.setattr(hotkeys, "NOTED_MAX", 6)
    notes.note(request(ReadRequest, reads=[b"f", b"g"]))
    notes.note(request(ReadRequest, reads=[b"h"]))
    assert notes.keys[5:] == [b"f"]


def test_long_keys_do_not_fill_the_memory() -> None:
    notes = KeyNotes()
    for _ in range(1_000):
        notes.note(request(ReadRequest, reads=[b"k" * 50_000]))
    assert len(notes.keys) == 84
