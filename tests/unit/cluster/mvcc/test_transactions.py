"""Tests of transaction steps: every cell of the table in docs/internals/transactions.md, and random histories against a
model."""

import random
import re
from collections.abc import Callable
from contextlib import suppress
from itertools import product
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv._ext.base.batch import WriteBatch, decode_batch
from nokv._ext.cluster import transaction as codec
from nokv._ext.cluster.mvcc import encode_key
from nokv.cluster.mvcc import MvccReader
from nokv.cluster.mvcc.locks import Lock, decode_lock, decode_outcome, encode_lock, encode_outcome
from nokv.cluster.mvcc.requests import (
    Prewrite,
    Records,
    StepKind,
    carry_out,
    check_step,
    decode_answer,
    decode_step,
    encode_answer,
    encode_step,
)
from nokv.cluster.mvcc.steps import Answer, Outcome, scan_locks
from nokv.errors import Corruption, KeyLocked, KeyNotInRegion, UsageError
from tests.support.steps import packed_step
from tests.unit.cluster.mvcc.region import COMMIT_TS, KEY, LONG, OTHER, SECOND, START, Region

DOCS = Path(__file__).parents[4] / "docs/internals/transactions.md"


STATES: dict[str, Callable[[Region], object]] = {
    "free": lambda r: None,
    "plain record": lambda r: r.view.rows.update({KEY: b"plain"}),
    "locked": lambda r: r.do(StepKind.PREWRITE),
    "locked by another": lambda r: r.do(StepKind.PREWRITE, START - 7),
    "written since": lambda r: r.do(StepKind.COMMIT_AT_ONCE, START + 7),
    "committed": lambda r: (r.do(StepKind.PREWRITE), r.do(StepKind.COMMIT, ts=COMMIT_TS)),
    "rolled back": lambda r: r.do(StepKind.ROLL_BACK),
    "collected": lambda r: setattr(r, "collected_ts", START + 1),
}
STEPS: dict[str, Callable[[Region], Answer]] = {
    "prewrite": lambda r: r.do(StepKind.PREWRITE),
    "commit at once": lambda r: r.do(StepKind.COMMIT_AT_ONCE),
    "commit": lambda r: r.do(StepKind.COMMIT, ts=COMMIT_TS),
    "roll back": lambda r: r.do(StepKind.ROLL_BACK),
    "check status": lambda r: r.do(StepKind.CHECK_STATUS, ts=START + SECOND),
    "check status, expired": lambda r: r.do(StepKind.CHECK_STATUS, ts=START + 9 * SECOND, flag=True),
    "heartbeat": lambda r: r.do(StepKind.HEARTBEAT, ttl_ms=9000),
}


def table() -> list[tuple[str, str, str]]:
    """Return (state, step, outcome) for each cell of the table in the manual."""
    rows = [
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in DOCS.read_text().split("## The table")[1].split("\n## ")[0].splitlines()
        if line.startswith("|") and "---" not in line
    ]
    return [(row[0], step, cell) for row in rows[1:] for step, cell in zip(rows[0][1:], row[1:], strict=True)]


def test_the_table_is_complete() -> None:
    assert {(state, step) for state, step, _ in table()} == {(state, step) for state in STATES for step in STEPS}


@pytest.mark.parametrize(("state", "step", "outcome"), table())
def test_line(state: str, step: str, outcome: str) -> None:
    region = Region()
    STATES[state](region)
    answer = STEPS[step](region)
    assert answer.outcome.name.lower().replace("_", " ") == re.sub(r"[`*]", "", outcome)
    again = STEPS[step](region)  # a repetition changes nothing
    if answer.outcome is Outcome.DONE and step == "commit at once":
        assert again.outcome is Outcome.COMMITTED
        assert again.ts == answer.ts
    else:
        assert (again.outcome, again.ts) == (answer.outcome, answer.ts)


def test_a_long_value_and_a_delete() -> None:
    region = Region({KEY: b"plain"})
    region.do(StepKind.PREWRITE, START, value=LONG)
    with pytest.raises(KeyLocked):
        region.get()
    assert region.get(ts=START - 1) == b"plain"
    region.do(StepKind.COMMIT, START, ts=COMMIT_TS)
    assert region.get() == LONG
    assert region.get(ts=COMMIT_TS - 1) == b"plain"
    region.do(StepKind.PREWRITE, COMMIT_TS + 1, value=None)
    region.do(StepKind.COMMIT, COMMIT_TS + 1, ts=COMMIT_TS + 9)
    assert region.get() is None
    region.do(StepKind.PREWRITE, COMMIT_TS + 10, value=LONG)
    region.do(StepKind.ROLL_BACK, COMMIT_TS + 10)
    assert region.get() is None
    assert len(region.view.family("default").rows) == 1


def test_a_late_prewrite_after_a_rollback_is_refused() -> None:
    region = Region()
    assert region.do(StepKind.ROLL_BACK).outcome is Outcome.ROLLED_BACK
    assert region.do(StepKind.PREWRITE).outcome is Outcome.ROLLED_BACK
    region.view.family("write").rows.clear()  # swept
    region.collected_ts = START + 1
    assert region.do(StepKind.PREWRITE).outcome is Outcome.TOO_OLD


@pytest.mark.parametrize("kind", [StepKind.ROLL_BACK, StepKind.CHECK_STATUS])
def test_a_rollback_also_binds_a_leader_that_has_swept_less(kind: StepKind) -> None:
    region = Region()
    region.collected_ts = START + 1
    expected = Outcome.TOO_OLD if kind is StepKind.ROLL_BACK else Outcome.ROLLED_BACK
    assert region.do(kind, ts=TS_NOW, flag=True).outcome is expected
    region.collected_ts = 0
    assert region.do(StepKind.PREWRITE).outcome is Outcome.ROLLED_BACK


def test_a_reader_pushes_the_commit_behind_itself() -> None:
    region = Region()
    region.do(StepKind.PREWRITE)
    reader_ts = START + SECOND
    assert region.do(StepKind.CHECK_STATUS, ts=reader_ts, reader_ts=reader_ts) == Answer(Outcome.ALIVE, reader_ts + 1)
    assert region.do(StepKind.COMMIT, ts=reader_ts) == Answer(Outcome.TOO_EARLY, reader_ts + 1, KEY)
    assert region.do(StepKind.COMMIT, ts=reader_ts + 1) == Answer(Outcome.DONE, reader_ts + 1)


def test_the_outcome_outlives_the_records_of_the_primary() -> None:
    region = Region()
    region.do(StepKind.PREWRITE)
    region.do(StepKind.COMMIT, ts=COMMIT_TS, flag=True)
    region.view.family("write").rows.clear()  # overwritten and swept
    region.collected_ts = COMMIT_TS + SECOND
    asked = {"ts": START + 99 * SECOND, "flag": True}
    assert region.do(StepKind.CHECK_STATUS, **asked) == Answer(Outcome.COMMITTED, COMMIT_TS, KEY)
    assert region.do(StepKind.ROLL_BACK) == Answer(Outcome.COMMITTED, COMMIT_TS, KEY)
    assert region.get(ts=TS_NOW) is None  # a recorded outcome does not act as a lock
    assert MvccReader(region.view).scan() == ([], False)
    region.do(StepKind.FORGET)
    assert region.do(StepKind.CHECK_STATUS, **asked).outcome is Outcome.ROLLED_BACK


TS_NOW = START + 50 * SECOND


def test_resolve_reads_a_bounded_number_of_other_locks(monkeypatch) -> None:
    monkeypatch.setattr("nokv.cluster.mvcc.steps.LOCKS_SEEN_MAX", 3)
    region = Region()
    region.do(StepKind.PREWRITE, START, b"a", b"z")
    region.do(StepKind.PREWRITE, START + 5, b"b", b"c")
    assert region.do(StepKind.RESOLVE, START, b"a") == Answer(Outcome.DONE, 1)
    assert region.do(StepKind.RESOLVE, START, b"z") == Answer(Outcome.DONE, 1)


def test_resolve_finishes_what_a_dead_client_left() -> None:
    region = Region()
    keys = [b"a", b"b", b"c"]
    region.do(StepKind.PREWRITE, START, *keys)
    region.do(StepKind.PREWRITE, START + 5, OTHER)
    assert [key for key, _ in scan_locks(region.view)] == [*keys, OTHER]
    assert [key for key, _ in scan_locks(region.view, b"b", b"d")] == [b"b", b"c"]
    assert [key for key, _ in scan_locks(region.view, max_ts=START)] == keys
    assert region.do(StepKind.RESOLVE, START, b"c", ts=COMMIT_TS) == Answer(Outcome.DONE, 1)  # from this key on
    assert region.do(StepKind.RESOLVE, START, b"", ts=COMMIT_TS) == Answer(Outcome.DONE, 2)
    assert [region.get(key) for key in keys] == [b"v"] * 3
    assert region.do(StepKind.RESOLVE, START + 5, b"") == Answer(Outcome.DONE, 1)
    assert region.get(OTHER) is None
    assert region.do(StepKind.PREWRITE, START + 5, OTHER).outcome is Outcome.ROLLED_BACK


def test_all_keys_or_none() -> None:
    region = Region()
    region.do(StepKind.COMMIT_AT_ONCE, START + 5, b"b")
    before = {name: dict(rows) for name, rows in region.view.families.items()}
    for kind in (StepKind.PREWRITE, StepKind.COMMIT_AT_ONCE):
        answer = region.do(kind, START, b"a", b"b", b"c")
        assert (answer.outcome, answer.key) == (Outcome.CONFLICT, b"b")
        assert {name: dict(rows) for name, rows in region.view.families.items()} == before


@given(st.binary(max_size=60))
def test_hostile_bytes(data: bytes) -> None:
    for parse in (decode_lock, decode_outcome):
        with pytest.raises(Corruption):
            parse(b"\x77" + data)
    with pytest.raises(UsageError):
        decode_step(data, b"", b"")
    with pytest.raises(UsageError):
        decode_answer(data)
    assert codec.apply_records(data, WriteBatch(), 1, 2, 3, set()) is None


@given(st.integers(1, 1 << 60), st.binary(max_size=9), st.none() | st.binary(max_size=9), st.integers(0, (1 << 32) - 1))
def test_round_trips(start_ts: int, key: bytes, value: bytes | None, ttl_ms: int) -> None:
    lock = Lock(start_ts, key, ttl_ms, start_ts + 1, 2 if value is None else 1, value, 0 if value is None else ttl_ms)
    assert decode_lock(encode_lock(lock)) == lock
    assert decode_outcome(encode_outcome(start_ts, start_ts + 1)) == start_ts + 1
    step = Prewrite(start_ts, [(key, value), (b"x" + key, None)], primary=key, lock_ttl_ms=ttl_ms, after_ts=2)
    if value is not None and ttl_ms:
        step.expiries[key] = ttl_ms
    assert decode_step(encode_step(step), b"", b"") == step
    if key:
        with pytest.raises(KeyNotInRegion):
            decode_step(encode_step(step), b"", key)
    records = [(1, encode_key(b"a"), b"1"), (2, key, value), (3, b"", None), (1, b"c", None)]
    mark = (4, codec.COUNTS_VERSIONS, b"")
    assert codec.apply_records(codec.pack_records(7, 9, [mark]), WriteBatch(), 11, 12, 13, set()) == (7, 0, 9, True)
    payload, batch = codec.pack_records(7, 9, records), WriteBatch()
    locked = {b"b", b"c"}
    assert codec.apply_records(payload, batch, 11, 12, 13, locked) == (7, 4, 9, False)
    assert locked == {encode_key(b"a"), b"b"}
    assert [row[1:] for row in decode_batch(batch.payload(1))[1]] == [(10 + f, k, v) for f, k, v in records]
    broken = bytearray(payload)
    broken[random.Random(ttl_ms).randrange(len(broken))] ^= 1
    assert codec.apply_records(bytes(broken), WriteBatch(), 11, 12, 13, set()) is None


def test_who_has_read_nothing_does_not_mind_newer_writes() -> None:
    """A long value is normally stored at start_ts, and those positions must be in commit order."""
    region = Region()
    region.do(StepKind.COMMIT_AT_ONCE, START + 7)
    blind = region.do(StepKind.COMMIT_AT_ONCE, value=b"short", flag=True)
    assert blind.outcome is Outcome.DONE and blind.ts > START + 7
    assert region.get() == b"short"
    again = region.do(StepKind.COMMIT_AT_ONCE, value=b"short", flag=True)  # a retry after a lost response
    assert (again.outcome, again.ts) == (Outcome.COMMITTED, blind.ts)
    assert region.do(StepKind.COMMIT_AT_ONCE, START + 1, value=LONG, flag=True).outcome is Outcome.DONE
    assert region.get() == LONG
    earliest = region.do(StepKind.PREWRITE, START + 2, value=LONG + b"2", flag=True).ts
    assert region.do(StepKind.COMMIT, START + 2, ts=earliest).outcome is Outcome.DONE
    assert region.get() == LONG + b"2"
    assert not list(region.view.family("default").scan())  # sweeps rely on the order of what is stored there


def test_a_rolled_back_blind_prewrite_is_refused_by_a_commit_at_its_start_ts() -> None:
    """That commit occupies the position of the rollback record."""
    region = Region()
    start_ts = region.do(StepKind.COMMIT_AT_ONCE).ts
    assert region.do(StepKind.ROLL_BACK, start_ts).outcome is Outcome.ROLLED_BACK
    assert region.do(StepKind.PREWRITE, start_ts, flag=True).outcome is Outcome.CONFLICT
    assert not list(scan_locks(region.view))


def test_a_version_that_has_come_back_needs_a_later_timestamp() -> None:
    region = Region()
    region.counts = True
    assert region.do(StepKind.PUT_IF_VERSION, START, ts=0).version == 1
    region.do(StepKind.COMMIT_AT_ONCE, START + 50, value=None)
    region.do(StepKind.COMMIT_AT_ONCE, START + 60 * SECOND)
    since = region.do(StepKind.PUT_IF_VERSION, START + 55 * SECOND, ts=1, value=LONG)
    assert since.outcome is Outcome.TOO_EARLY and region.get(ts=START + 99 * SECOND) == b"v"
    assert region.do(StepKind.PUT_IF_VERSION, since.ts + 1, ts=1, value=LONG).version == 2


@pytest.mark.parametrize("kind", [kind for kind in StepKind if kind is not StepKind.LOCK_RANGES])
def test_an_absurd_step_is_answered_or_refused_with_a_usage_error(kind: StepKind) -> None:
    """Any other exception would fail the requests that the store handles together with this one."""
    huge = (1 << 64) - 1
    for keys, start_ts, ts, reader_ts, checks in product(
        ([], [(KEY, b"v")]), (START, huge), (0, huge), (0, huge), (None, {})
    ):
        region, records = Region(), Records()
        region.do(StepKind.PREWRITE, START, *([KEY] if checks is None else [OTHER]))
        packed = packed_step(kind, start_ts, keys, KEY, ts, reader_ts, 3000, checks=checks)
        with suppress(UsageError):
            step = decode_step(packed, b"", b"")
            check_step(step)
            answer = carry_out(step, region.view, records, next_ts=START + 1, collected_ts=0, start=b"", end=b"")
            assert decode_answer(encode_answer(answer)).ts < 1 << 63
