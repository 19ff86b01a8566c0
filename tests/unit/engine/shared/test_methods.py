"""Several handles on one directory behave as one database."""

import asyncio
import contextlib
import json
import random
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import nokv
from nokv.engine.shared.folder import Word
from tests.counts import count
from tests.support.fakes.clock import FakeClock
from tests.support.knobs import drawn_from
from tests.support.knobs.table import ENGINE, SHARED
from tests.unit.engine.shared.processes import ENVIRONMENT, SMALL, both_maintainers

KEYS = [b"%d" % n for n in range(8)]


@pytest.mark.sample(1)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(2, 20, 400)))
@both_maintainers
@drawn_from(ENGINE, SHARED)
def test_handles_that_come_and_go_agree_with_a_dict(join, path, seed):
    rng, model, snapshots = random.Random(seed), {}, []
    options = {**SMALL, "write_buffer_bytes": 32 << 10, "wal_segment_bytes": 16 << 10}
    handles = [join(**options) for _ in range(3)]
    for step in range(1500):
        db, key, what = rng.choice(handles), b"%03d" % rng.randrange(300), rng.random()
        if what < 0.45:
            db[key] = model[key] = b"%d" % step * (30_000 if what < 0.002 else rng.randrange(200))
        elif what < 0.6:
            assert db.pop(key, None) == model.pop(key, None)
        elif what < 0.62:
            db.delete_range(prefix=key[:2])
            model = {k: v for k, v in model.items() if k[:2] != key[:2]}
        elif what < 0.64:
            snapshots = [*snapshots[-3:], (db, db.snapshot(), dict(model))]
        elif what < 0.646:
            rng.choice([db.flush, db.compact, db.sync, lambda db=db, key=key: db.compact(key, None)])()
        elif what < 0.65:
            db.close()
            handles[handles.index(db)] = join(**options)
        elif what < 0.75:
            assert list(db.scan(key, limit=20)) == sorted(pair for pair in model.items() if pair[0] >= key)[:20]
            assert all(owner.closed or dict(snapshot) == seen for owner, snapshot, seen in snapshots)
        else:
            assert db.get(key) == model.get(key)
        for handle in handles:
            handle._member.check()
    with nokv.open(path, read_only=True) as reader:
        assert dict(reader) == model
    for db in handles:
        db.close()
    assert not (path / "shared").exists()
    with nokv.open(path) as alone:
        assert dict(alone) == model
        alone.check()


@pytest.mark.parametrize(
    ("word", "message"),
    [
        (Word.MAINTAINER, "names another maintainer"),
        (Word.END, "ends outside its segment"),
        (Word.CLOSED, "counts as closed"),
    ],
)
def test_a_members_check_finds_a_broken_invariant(join, word, message):
    db = join(sync_interval_ms=60_000)
    db.flush()  # The maintainer is now idle, and does not touch the page meanwhile.
    member, page = db._membership()
    member.check()
    right = page[word]
    page[word] = 1 << 40
    try:
        with pytest.raises(AssertionError, match=message):
            member.check()
    finally:
        page[word] = right


@pytest.mark.sample(3)
@pytest.mark.parametrize("compact", [False, True])
@pytest.mark.parametrize("change", ["put", "delete", "range", "gap", "elsewhere"])
def test_a_commit_meets_what_another_handle_wrote(join, change, compact):
    one, two = join(), join()
    one.put_many({b"a": b"1", b"m1": b"1"})
    txn = two.transaction()
    txn.put(b"sum", txn.get(b"a") + b"".join(value for _, value in txn.scan(prefix=b"m")))
    {
        "put": lambda: one.put(b"a", b"2"),
        "delete": lambda: one.delete(b"a"),
        "range": lambda: one.delete_range(b"m", b"n"),
        "gap": lambda: one.put(b"m2", b"2"),
        "elsewhere": lambda: one.put(b"z", b"2"),
    }[change]()
    if compact:  # no trace of a delete is left
        one.compact()
    if change == "elsewhere":
        txn.commit()
    else:
        with pytest.raises(nokv.Conflict):
            txn.commit()
    assert one.get(b"sum") == (b"11" if change == "elsewhere" else None)


@pytest.mark.parametrize("conflicts", [2, 3])
def test_run_repeats_a_transaction_as_often_as_it_may(join, conflicts):
    db, other, seen = join(), join(), []

    def add(txn):
        seen.append(txn.get(b"n", b"0"))
        if len(seen) <= conflicts:
            with txn.outside():
                other[b"n"] = b"%d" % len(seen)
        txn.put(b"n", seen[-1] + b"!")

    with pytest.raises(nokv.Conflict) if conflicts == 3 else contextlib.nullcontext():
        db.run(add, attempts_max=3)
    assert seen == [b"0", b"1", b"2"] and db[b"n"] == (b"3" if conflicts == 3 else b"2!")


@both_maintainers
def test_threads_of_two_handles_count_together(join):
    handles = [join(**SMALL), join(**SMALL)]

    def work(db):
        for _ in range(500):
            db.run(lambda txn: txn.put(b"n", b"%0300d" % (int(txn.get(b"n", b"0")) + 1)))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, handles * 2))
    assert int(handles[0][b"n"]) == 2000


@both_maintainers
def test_families_are_made_and_dropped_for_all(join):
    one, two = join(), join(families=["jobs"])
    jobs = one.family("jobs")
    with two.write_batch() as batch:
        batch.put(b"1", b"a", "jobs")
    jobs.put_many({b"2": b"b"})
    assert dict(two.family("jobs")) == {b"1": b"a", b"2": b"b"} and not len(one)
    assert jobs.get_many([b"1"]) == [b"a"] and jobs.iterator().seek_first()
    before = one.snapshot()
    two.drop_family("jobs")
    with pytest.raises(nokv.NotFound):
        jobs.put(b"3", b"c")
    with pytest.raises(nokv.NotFound):
        one.family("jobs")
    assert before.family("jobs")[b"1"] == b"a"
    assert not len(one.family("jobs", create=True))
    with pytest.raises(nokv.UsageError):
        two.family("a\nb", create=True)


def test_values_expire_for_all_but_not_in_a_snapshot(join):
    clock = FakeClock()
    one, two = join(clock=clock), join(clock=clock)
    one.put(b"otp", b"1", ttl_ms=1000)
    one.flush()
    before = two.snapshot()
    clock.advance_ms(2000)
    one.compact()
    assert b"otp" not in two and before[b"otp"] == b"1"


def test_the_head_of_a_queue_is_found_without_a_walk(join):
    one, two = join(), join()
    one.put_many((b"%05d" % n, b"") for n in range(2000))
    assert [(one, two)[n % 2].popitem()[0] for n in range(2000)] == [b"%05d" % n for n in range(2000)]
    assert two._fresh().passed < 50_000


def test_the_maintainer_works_with_the_paths_of_the_member(start, join, tmp_path, monkeypatch):
    maintainer, db = start(), join()
    monkeypatch.chdir(tmp_path)
    db.typed(key=str, value=json)["a"] = [1]
    db.checkpoint("copy")
    with pytest.raises(nokv.PreconditionFailed) as caught:
        db.checkpoint("copy")
    assert caught.value.hint
    assert [table.smallest for table in db._link_tables("linked")] == [b"\0a"]
    tables = db.export_sst("tables")
    db.put(b"a", b"later")
    db.ingest_sst([f"tables/{table.name}" for table in tables])
    db.put(b"b", b"2")
    assert maintainer.run("answer = dict(db)") == dict(db) == {b"a": b"[1]", b"b": b"2"}
    assert db.stats()["shared"] == {"holder_pid": maintainer.pid, "is_holder": False, "takeovers": 0}
    db.check()
    with nokv.open("copy") as copy:
        assert dict(copy) == {b"a": b"[1]"}


@both_maintainers
def test_wrong_use_is_refused(join):
    db = join()
    with pytest.raises(nokv.UsageError):
        join(read_only=True)
    with pytest.raises(nokv.BytesRequired):
        db.put("text", b"")
    with pytest.raises(nokv.UsageError):
        db.put(bytes(70000), b"")
    for inside in (db.flush, db.close, lambda: db.put(b"a", b"")):
        with pytest.raises(nokv.UsageError):
            db.write_if(nokv.WriteBatch(), inside)
    snapshot = db.snapshot()
    db.close()
    for late in (db.flush, db.transaction, lambda: db.put(b"a", b""), lambda: db.get(b"a"), lambda: snapshot.get(b"a")):
        with pytest.raises(nokv.Closed):
            late()


@both_maintainers
async def test_asyncio(join, path):
    other = join()

    async def add(txn):
        txn.put(b"n", b"%d" % (int(await txn.get(b"n", b"0")) + 1))

    async with nokv.aio.open(path, shared=True, families=["f"]) as db:
        await asyncio.gather(*(db.run(add) for _ in range(10)))
        other.family("f")[b"k"] = other[b"n"]
        assert [pair async for pair in (await db.family("f")).scan()] == [(b"k", b"10")]


@pytest.mark.long(ci=True)
def test_the_examples_of_the_manual_work(tmp_path):
    page = (Path(__file__).parents[4] / "docs/guide/shared.md").read_text()
    program = "\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL))
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=ENVIRONMENT, check=True)
    assert (tmp_path / "data" / "CURRENT").exists()


@both_maintainers
def test_a_transaction_uses_a_family_that_is_younger(join):
    other, db = join(), join()
    with db.snapshot() as before, db.transaction() as txn:
        with txn.outside():
            other.family("jobs", create=True).put(b"later", b"")
        txn.put(b"a", txn.get(b"a", b"1", family="jobs"), family="jobs")
        assert dict(before.family("jobs")) == {}
        with pytest.raises(nokv.NotFound):
            before.family("other")
    assert other.family("jobs")[b"a"] == b"1"


def test_a_family_is_usable_while_the_maintainer_is_still_making_it(join):
    maintainer, db = join()._member.maintainer, join(families=["first"])
    db.family("first")
    with maintainer._alone() as engine:
        engine._make_families(["jobs"])
        jobs = db.family("jobs", create=True)
        with db.transaction() as txn:
            assert txn.get(b"a", family=jobs.id) is None


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(3))
def test_interleaved_transactions_conflict_exactly_when_a_read_key_was_written(join, seed):
    """The transactions use the compiled methods, and some of them switch to the general ones halfway."""
    rng, handles, model, versions = random.Random(seed), [join(), join()], {}, dict.fromkeys(KEYS, 0)
    running = []
    for number in range(1500):
        if len(running) < 3:
            running.append((rng.choice(handles).transaction(), dict(model), dict(versions), set(), {}))
        txn, seen, seen_versions, reads, writes = chosen = rng.choice(running)
        key, action = rng.choice(KEYS), rng.random()
        if action < 0.35:
            assert txn.get(rng.choice([key, key, key, bytearray(key)])) == (seen | writes).get(key)
            reads |= {key} - writes.keys()
        elif action < 0.6:
            writes[key] = b"%d" % number
            txn.put(key, writes[key], ttl_ms=rng.choice([None] * 9 + [10**9]))
        elif action < 0.7:
            writes[key] = None
            txn.delete(key)
        elif action < 0.73:
            rng.choice(handles).delete_range(prefix=key)
            model[key], versions[key] = None, versions[key] + 1
        else:
            running.remove(chosen)
            if writes and any(versions[key] != seen_versions[key] for key in reads):
                with pytest.raises(nokv.Conflict):
                    txn.commit()
            else:
                txn.commit()
                model |= writes
                versions |= {key: versions[key] + 1 for key in writes}
            assert txn.closed and handles[0].get_many(KEYS) == [model.get(key) for key in KEYS]
            with pytest.raises(nokv.Closed):
                rng.choice([txn.commit, txn.scan, txn.__enter__, lambda txn=txn: txn.put(b"a", b"")])()
        for handle in handles:
            handle._member.check()


def test_the_stats_of_the_cache_are_those_of_the_handle(join):
    maintainer, reader = join(compression="zstd"), join(compression="zstd", block_cache_bytes=1 << 20)
    maintainer.put_many({b"%06d" % number: b"%07d " % (number * 7919) * 12 for number in range(5000)})
    maintainer.compact()
    before, others = reader.stats()["cache"], maintainer.stats()["cache"]
    assert before["capacity_bytes"] <= 1 << 20 < others["capacity_bytes"]
    assert reader[b"000007"]
    assert reader.stats()["cache"]["misses"] > before["misses"] and maintainer.stats()["cache"] == others
