"""`nokv check-history` rejects impossible histories and names the right line."""

import json
import random
from itertools import permutations
from typing import Any

import pytest

from nokv.errors import UsageError
from nokv.testing.histories import check, list_append, read_records
from nokv.testing.histories.records import Finding


def judged(model: str, *operations: dict[str, Any]) -> Finding | None:
    return check([json.dumps(operation) for operation in operations], model)[1]


def op(call: int, ret: int | None, kind: str, value: Any = None, key: str = "x") -> dict[str, Any]:
    fields = {"call": call, "return": ret, "op": kind, "key": key}
    return fields if kind == "delete" else fields | {"value": value}


def txn(call: int, ret: int | None, *operations: list[Any], **more: Any) -> dict[str, Any]:
    return {"call": call, "return": ret, "txn": list(operations), **more}


@pytest.mark.parametrize(
    ("line", "operations"),
    [
        (0, [op(0, 1, "put", 1), op(2, 3, "get", 1), op(4, 5, "delete"), op(6, 7, "get", None)]),
        (0, [op(0, 9, "put", 1), op(2, 3, "get", 1), op(4, 5, "get", 1)]),
        (0, [op(0, None, "put", 1), op(2, 3, "get", None), op(4, 5, "get", 1)]),
        (2, [op(0, 1, "put", 1), op(2, 3, "get", None)]),
        (3, [op(0, 1, "put", 1), op(2, 3, "put", 2), op(4, 5, "get", 1), op(6, 7, "get", 2)]),
        (4, [op(0, 9, "put", 1), op(1, 9, "put", 2), op(2, 3, "get", 1), op(4, 5, "get", None)]),
        (4, [op(0, 1, "put", 1), op(2, 3, "delete"), op(4, 5, "get", None), op(6, 7, "get", 1)]),
        (1, [op(0, 1, "get", 7), op(2, 3, "put", 7)]),
        (2, [op(0, 1, "put", 1) | {"failed": True}, op(2, 3, "get", 1)]),
        (2, [op(0, 1, "put", 1, "a"), op(2, 3, "get", 1, "b")]),
    ],
)
def test_registers(line: int, operations: list[dict[str, Any]]) -> None:
    finding = judged("register", *operations)
    assert (finding.line if finding else 0) == line


def slow_registers(operations: list[dict[str, Any]]) -> bool:
    """Return True if some order of the operations is valid, by trying all of them."""
    for order in permutations(operations):
        value, time = None, 0
        for each in order:
            time = max(time, each["call"])
            if time > each["return"] or (each["op"] == "get" and each["value"] != value):
                break
            value = each["value"] if each["op"] == "put" else value
        else:
            return True
    return False


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(6))
def test_registers_agree_with_a_search_of_all_orders(seed: int) -> None:
    rng, possible = random.Random(seed), 0
    for _ in range(80):
        operations = []
        for number in range(6):
            call = rng.randrange(12)
            kind = rng.choice(["put", "get"])
            value = number if kind == "put" else rng.choice([None, *range(6)])
            operations.append(op(call, call + rng.randrange(1, 8), kind, value))
        wanted = slow_registers(operations)
        possible += wanted
        finding = judged("register", *operations)
        assert (finding is None) == wanted, f"seed {seed}: {operations}"
        if finding is not None:  # without it, and all that returned later, the rest is possible
            end = operations[finding.line - 1]["return"]
            rest = [
                each if each["return"] < end else each | {"return": None} for each in operations if each["call"] < end
            ]
            assert judged("register", *rest) is None, f"seed {seed}: {operations}"
    assert 0 < possible < 80


def test_bank() -> None:
    opened = {"call": 0, "return": 1, "op": "open", "accounts": {"a": 10, "b": 10}}

    def transfer(call: int, ret: int | None, amount: int) -> dict[str, Any]:
        return {"call": call, "return": ret, "op": "transfer", "from": "a", "to": "b", "amount": amount}

    def read(call: int, a: int, b: int) -> dict[str, Any]:
        return {"call": call, "return": call + 1, "op": "read", "accounts": {"a": a, "b": b}}

    assert judged("bank", opened, transfer(2, 3, 4), read(4, 6, 14)) is None
    assert judged("bank", opened, transfer(2, None, 4), read(4, 6, 14), read(6, 10, 10)) is None
    torn = judged("bank", opened, transfer(2, 9, 4), read(4, 6, 10))
    assert torn is not None
    assert (torn.line, torn.what) == (3, "the accounts hold 16, and were opened with 20")
    for a, b in ((10, 10), (2, 18)):  # lost, and made twice
        finding = judged("bank", opened, transfer(2, 3, 4), read(4, a, b))
        assert finding is not None
        assert "with all transfers until then it holds 6" in finding.what


@pytest.mark.parametrize(
    ("problem", "operations"),
    [
        ("", [txn(0, 1, ["append", "x", 1]), txn(2, 3, ["r", "x", [1]], ["append", "x", 2], ["r", "x", [1, 2]])]),
        ("", [txn(0, None, ["append", "x", 1]), txn(2, 3, ["r", "x", []]), txn(4, 5, ["r", "x", [1]])]),
        ("2 was never appended", [txn(0, 1, ["append", "x", 1]), txn(2, 3, ["r", "x", [1, 2]])]),
        ("failed", [txn(0, 1, ["append", "x", 1], failed=True), txn(2, 3, ["r", "x", [1]])]),
        ("twice", [txn(0, 1, ["append", "x", 1]), txn(2, 3, ["r", "x", [1, 1]])]),
        ("own append", [txn(0, 1, ["append", "x", 1], ["r", "x", []])]),
        ("two states", [txn(0, 9, ["append", "x", 1]), txn(2, 3, ["r", "x", []], ["r", "x", [1]])]),
        (
            "two orders",
            [
                txn(0, 9, ["append", "x", 1]),
                txn(0, 9, ["append", "x", 2]),
                txn(1, 9, ["r", "x", [1, 2]]),
                txn(1, 9, ["r", "x", [2, 1]]),
            ],
        ),
        # An acknowledged append that is missing, an inconsistent snapshot, and a lost update.
        ('line 2 read "x" without the append of line 1', [txn(0, 1, ["append", "x", 1]), txn(2, 3, ["r", "x", []])]),
        (
            "no snapshot isolation",
            [txn(0, 9, ["append", "x", 1], ["append", "y", 1]), txn(1, 9, ["r", "x", [1]], ["r", "y", []])],
        ),
        (
            "no snapshot isolation",
            [
                txn(0, 9, ["r", "x", []], ["append", "x", 1]),
                txn(0, 9, ["r", "x", []], ["append", "x", 2]),
                txn(10, 11, ["r", "x", [1, 2]]),
            ],
        ),
    ],
)
def test_list_append(problem: str, operations: list[dict[str, Any]]) -> None:
    finding = judged("list-append", *operations)
    if problem:
        assert finding is not None
        assert problem in finding.what
    else:
        assert finding is None


def test_write_skew_is_snapshot_isolation_and_not_serializable() -> None:
    skew = [txn(0, 9, ["r", "x", []], ["append", "y", 1]), txn(0, 9, ["r", "y", []], ["append", "x", 1])]
    records = read_records([json.dumps(each) for each in skew])
    assert list_append.check(records) is None
    assert list_append.check(records, serializable=True) is not None
    assert list_append.check(records[:1], serializable=True) is None


@pytest.mark.parametrize(
    ("model", "line"),
    [
        ("register", "{"),
        ("register", "[]"),
        ("register", '{"op": "get"}'),
        ("register", '{"call": 3, "return": 1, "op": "get", "key": "x", "value": 1}'),
        ("register", '{"call": 3, "return": 4, "op": "add", "key": "x", "value": 1}'),
        ("register", '{"call": 3, "return": 4, "op": "put", "key": "x"}'),
        ("bank", '{"call": 3, "return": 4, "op": "read", "accounts": {"a": 1}}'),
        ("bank", '{"call": 3, "return": 4, "op": "open", "accounts": [1]}'),
        ("list-append", '{"call": 3, "return": 4, "txn": [["r", "x"]]}'),
        ("list-append", '{"call": 3, "return": 4, "txn": [["append", "x", 1], ["append", "x", 1]]}'),
    ],
)
def test_malformed_lines_are_named(model: str, line: str) -> None:
    with pytest.raises(UsageError, match="line 1"):
        check([line], model)


SAMPLES = {
    "register": [op(0, 1, "put", 1), op(2, 3, "get", 1), op(4, None, "delete")],
    "bank": [
        {"call": 0, "return": 1, "op": "open", "accounts": {"a": 1, "b": 2}},
        {"call": 2, "return": 3, "op": "transfer", "from": "a", "to": "b", "amount": 1},
        {"call": 4, "return": 5, "op": "read", "accounts": {"a": 0, "b": 3}},
    ],
    "list-append": [txn(0, 1, ["append", "x", 1]), txn(2, 3, ["r", "x", [1]], ["append", "y", 2])],
}
ODD = [None, True, -1, 1e400, "", "x", [], [1], [[]], {}, {"a": []}, 1 << 70]


@pytest.mark.sample(1)
@pytest.mark.parametrize("model", SAMPLES)
def test_odd_lines_are_an_answer_or_a_usage_error(model: str) -> None:
    rng = random.Random(1)

    def changed(value: Any) -> Any:
        if rng.random() < 0.15:
            return rng.choice(ODD)
        if isinstance(value, dict):
            return {key: changed(each) for key, each in value.items() if rng.random() > 0.05}
        return [changed(each) for each in value] if isinstance(value, list) else value

    answers = 0
    for _ in range(1_500):
        lines = [json.dumps(changed(each)) for each in SAMPLES[model]]
        try:
            check(lines, model)
            answers += 1
        except UsageError:
            continue
    assert 0 < answers < 1_500


@pytest.mark.long(ci=True)
def test_long_histories_take_seconds() -> None:
    """The sizes are small here; each check is linear apart from sorting."""
    registers = [
        json.dumps(op(3 * n, 3 * n + 4, *(("put", n) if n % 2 else ("get", n - 1 if n else None))))
        for n in range(9_000)
    ]
    assert check(registers, "register") == (9_000, None)
    lists: dict[int, list[int]] = {}
    appends = []
    for n in range(9_000):
        seen = lists.setdefault(n // 20, [])
        appends.append(json.dumps(txn(3 * n, 3 * n + 4, ["r", n // 20, list(seen)], ["append", n // 20, n])))
        seen.append(n)
    assert check(appends, "list-append") == (9_000, None)
