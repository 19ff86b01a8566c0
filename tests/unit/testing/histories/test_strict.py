"""The `strict` model, on known anomalies and against a search that tries every order."""

import json
import random
from itertools import permutations

import pytest

from nokv.errors import UsageError
from nokv.testing.histories import check


def op(call, ret, reads=None, writes=None):
    return {"call": call, "return": ret, "reads": reads or {}, "writes": writes or {}}


def finding(history):
    return check(map(json.dumps, history), "strict")[1]


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([op(0, 1, {"x": 1}), op(2, 3, None, {"x": 1})], id="a snapshot sees a later write"),
        pytest.param(
            [op(1, 2, None, {"x": 1}), op(3, 4, None, {"y": 1}), op(0, 5, {"x": None, "y": 1})],
            id="an effect without its cause",
        ),
        pytest.param(
            [op(0, 9, None, {"x": 1}), op(1, 2, {"x": 1}), op(3, 4, {"x": None})], id="a get passes an earlier write"
        ),
        pytest.param([op(0, 9, {"y": None}, {"x": 1}), op(0, 9, {"x": None}, {"y": 1})], id="write skew"),
        pytest.param([op(0, 1, None, {"x": 1}) | {"failed": True}, op(2, 3, {"x": 1})], id="a failed write is seen"),
    ],
)
def test_anomalies_are_found(history):
    assert "not strictly serializable" in finding(history).what


def test_malformed_lines_are_named():
    for line in ({"call": 0, "return": 1}, {"call": 0, "return": 1, "reads": []}):
        with pytest.raises(UsageError, match="line 1"):
            finding([line])


def explains(order):
    values = {}
    for at, each in enumerate(order):
        if any(later["return"] is not None and later["return"] < each["call"] for later in order[at:]):
            return False
        if any(values.get(key) != value for key, value in each["reads"].items()):
            return False
        values |= each["writes"]
    return True


def some_order_explains(history):
    required = sum(each["return"] is not None for each in history)
    return any(
        sum(each["return"] is not None for each in order) == required and explains(order)
        for size in range(required, len(history) + 1)
        for order in permutations(history, size)
    )


def test_it_agrees_with_trying_every_order():
    rng, verdicts = random.Random(1), []

    def pairs():
        return {key: rng.choice((None, None, 1, 2)) for key in rng.sample("xy", rng.choice((0, 1, 1, 2)))}

    for _ in range(1000):
        calls = [rng.randrange(8) for _ in range(rng.randrange(2, 6))]
        history = [op(call, rng.choice((None, call, call + 2, call + 6)), pairs(), pairs()) for call in calls]
        verdicts.append(some_order_explains(history))
        assert (finding(history) is None) == verdicts[-1], history
    assert 200 < sum(verdicts) < 800
