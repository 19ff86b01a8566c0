"""The compiled loop for usual steps agrees with nokv/cluster/mvcc/steps.py on random histories of a few keys."""

import random
from collections import Counter

import pytest

import nokv
from nokv._ext.cluster.steps import GroupRun
from nokv.cluster.mvcc import MVCC_FAMILIES, MvccReader
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.mvcc.requests import (
    CommitAtOnce,
    CommitLocks,
    Prewrite,
    Records,
    StepKind,
    carry_out,
    carry_out_usual,
    decode_step,
    digest_of,
    encode_answer,
    encode_step,
)
from nokv.cluster.mvcc.steps import scan_locks
from nokv.cluster.mvcc.view import RegionView
from tests.support.steps import decoded_step

KEYS = [b"", b"a", b"12345678", b"promoted", b"z" * 40]
MS = 1 << 18
FAMILIES = {number: name for name, number in Records.FAMILIES.items()}


def random_step(rng, db, now_ts, earlier):
    locks = list(scan_locks(db))
    if locks and rng.random() < 0.6:
        key, lock = rng.choice(locks)
        keys = [(each, None) for each, other in locks if other.start_ts == lock.start_ts or rng.random() < 0.1]
        kind = rng.choice([StepKind.COMMIT] * 4 + [StepKind.ROLL_BACK, StepKind.FORGET])
        commit_ts = lock.min_commit_ts + rng.randrange(-1, 4)
        return decoded_step(
            kind, lock.start_ts, rng.choice([keys, [(key, None)]]), ts=commit_ts, flag=rng.random() < 0.5
        )
    if earlier and rng.random() < 0.15:
        return rng.choice(earlier[-8:])
    keys = rng.sample(KEYS, rng.choice([1, 1, 2, 3]))
    writes = [
        (key, rng.choice([None, b"", rng.randbytes(9), rng.randbytes(1024), rng.randbytes(1025)])) for key in keys
    ]
    kind = rng.choice([StepKind.COMMIT_AT_ONCE, StepKind.PREWRITE])
    start_ts = now_ts - rng.choice([0, 0, 1, 2, 5, 3 * MS, 30 * MS])
    step = decoded_step(kind, start_ts, writes, ttl_ms=rng.randrange(1 << 32), flag=rng.random() < 0.5)
    step.expiries = {key: now_ts // MS + rng.randrange(9) for key, _ in writes if rng.random() < 0.3}
    if kind is StepKind.PREWRITE:
        step.primary, step.secondaries = rng.choice([keys[0], b"elsewhere"]), rng.choice([None, [], KEYS[1:3]])
    if rng.random() < 0.7:
        read = rng.sample(KEYS, rng.randrange(3)) + keys[: rng.randrange(3)]
        values = MvccReader(db).get_many(read, rng.choice([now_ts, now_ts, now_ts - 2 * MS]))
        step.checks = {
            key: digest_of(one if type(one) is bytes else None) for key, one in zip(read, values, strict=True)
        }
        step.after_ts = rng.choice([0, start_ts, now_ts - MS, now_ts])
        if kind is StepKind.COMMIT_AT_ONCE:
            step.value_ttl_ms = rng.choice([0, 0, 3, 1 << 62])
    return step


def write(db, records):
    for family, key, value in records:
        handle = db.family(FAMILIES[family])
        handle.delete(key) if value is None else handle.put(key, value)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(2))
def test_the_compiled_steps_write_and_answer_the_same(tmp_path, seed):
    rng, now_ts, earlier, usual, locked = random.Random(seed), 1000 * MS, [], Counter(), LockedKeys()
    with nokv.open(tmp_path / "db") as db:
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        db.put(b"promoted", b"from the directory")
        view = RegionView(db)
        for number in range(800):
            step = decode_step(encode_step(random_step(rng, db, now_ts, earlier)), b"", b"")
            earlier.append(step)
            locked.load(db)
            times = {"collected_ts": now_ts - 20 * MS, "now_ms": now_ts // MS + rng.randrange(-1, 2)}
            records, run = Records(), GroupRun([], now_ts)
            answer = carry_out(step, view, records, next_ts=now_ts + 1, start=b"", end=b"", **times)
            carry_out_usual(run, [step], view, locked, **times)
            if run.results:
                usual[step.kind] += 1
                assert (run.results, run.records) == ([encode_answer(answer)], records), (number, step)
                visible = step.kind in (StepKind.COMMIT_AT_ONCE, StepKind.COMMIT) or step.is_parallel
                assert run.commit_ts == (answer.ts if visible else 0)
                assert run.newest_ts == max(now_ts, run.commit_ts, step.start_ts)
            else:
                assert not run.records and not run.written and run.newest_ts == now_ts
            write(db, records)
            if number % 300 == 150:
                db.flush()
            if rng.random() < 0.03:  # as the sweep of an expired key does
                for key, _ in list(db.family("write").scan(b"promoted", b"q")):
                    db.family("write").delete(key)
            now_ts = max(now_ts, answer.ts if records else 0) + rng.choice([0, 1, MS])
    assert len(usual) == 4 and min(usual.values()) > 10


def test_a_prewrite_behind_a_commit_in_one_run_does_what_it_would_do_after_it(tmp_path):
    rng, now_ts, earlier, followed, locked = random.Random(5), 1000 * MS, [], 0, LockedKeys()
    with nokv.open(tmp_path / "db") as db:
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        view = RegionView(db)
        for _ in range(600):
            # 1. Choose a commit of all locks of one transaction, and a prewrite that may have read what they hold.
            steps, values = [], {}
            if locks := list(scan_locks(db)):
                _, lock = rng.choice(locks)
                keys = [(key, None) for key, other in locks if other.start_ts == lock.start_ts]
                steps.append(CommitLocks(lock.start_ts, keys, commit_ts=now_ts + rng.randrange(3)))
                values = {
                    key: value for one in earlier if one.start_ts == lock.start_ts for key, value in one.mutations
                }
            writes = [(key, rng.choice([None, rng.randbytes(9), rng.randbytes(1025)])) for key in rng.sample(KEYS, 2)]
            step = Prewrite(now_ts + rng.randrange(-3, 3), writes, primary=b"a", lock_ttl_ms=1, secondaries=[])
            step.expiries = {
                key: now_ts // MS + rng.randrange(3) for key, value in writes if value and rng.random() < 0.3
            }
            if rng.random() < 0.8:
                step.checks = {key: digest_of(values[key]) for key, _ in writes if key in values}
                step.checks |= {key: digest_of(b"stale") for key in step.checks if rng.random() < 0.1}
                step.after_ts = rng.choice([0, now_ts, now_ts + 2])
            steps.append(rng.choice(earlier[-3:]) if earlier and rng.random() < 0.2 else step)
            earlier.append(steps[-1])

            # 2. Run both together, and then one after the other.
            locked.load(db)
            run, expected, answers = GroupRun([], now_ts), Records(), []
            carry_out_usual(run, steps, view, locked, collected_ts=0, now_ms=0)
            for step in steps:
                records = Records()
                answer = carry_out(step, view, records, next_ts=now_ts + 1, collected_ts=0, start=b"", end=b"")
                write(db, records)
                now_ts = max(now_ts, answer.ts, step.start_ts) if records else now_ts
                if len(answers) < len(run.results):
                    answers.append(encode_answer(answer))
                    expected += records
            assert (run.results, run.records) == (answers, expected), steps
            followed += len(run.results) == 2 and not set(steps[0].keys).isdisjoint(steps[1].keys)
            now_ts += rng.choice([0, 1, MS])
    assert followed > 50


def test_a_run_stops_at_a_key_that_it_has_written(tmp_path):
    with nokv.open(tmp_path / "db") as db:
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        first = CommitAtOnce(5, [(b"a", b"")], checks={})
        for writes, checks in (([(b"a", b"")], {}), ([(b"b", b"")], {b"a": b""})):
            run, steps = GroupRun([], 9), [first, CommitAtOnce(6, writes, checks=checks)]
            carry_out_usual(run, steps, RegionView(db), set(), collected_ts=0, now_ms=0)
            assert len(run.results) == len(run.records) == 1 and run.written == {b"a"}
