"""One contract for every way to reach a keyspace: plain, family, typed, shared, asyncio and transaction."""

import asyncio
import contextlib
import inspect
import itertools
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import nokv

WRAPPERS = ["db", "family", "typed", "family typed"]
KINDS = [f"{face} {wrapper}" for face in ("own", "shared", "aio", "aio shared") for wrapper in WRAPPERS]
TRANSACTIONS = [f"{face} txn{typed}" for face in ("own", "shared", "aio") for typed in ("", " typed")]


def wait(answer):
    async def awaited():
        return await answer

    return asyncio.run(awaited()) if inspect.isawaitable(answer) else answer


def items(scan):
    async def collect():
        async with scan:
            return [item async for item in scan]

    if hasattr(scan, "__aiter__"):
        return wait(collect())
    with scan:
        return list(scan)


@contextlib.contextmanager
def opened(path, kind):
    words = kind.split()
    handle = db = wait((nokv.aio.open if "aio" in words else nokv.open)(path, shared="shared" in words))
    try:
        if "family" in words:
            handle = wait(db.family("f", create=True))
        if "txn" in words:
            handle = db.transaction()
        yield handle.typed(key=bytes, value=bytes) if "typed" in words else handle
    finally:
        wait(db.close())


@pytest.mark.sample(5)
@pytest.mark.parametrize("kind", KINDS + TRANSACTIONS)
def test_the_same_calls_give_the_same_answers(tmp_path, kind):
    with opened(tmp_path, kind) as handle:
        pairs = [(b"a", b"1"), (b"b1", b"2"), (b"b2", b"3"), (b"c", b"4"), (b"d", b"")]
        wait(handle.put_many(pairs))
        earlier = handle.scan()
        assert wait(handle.count(prefix=b"b")) == 2
        assert wait(handle.setdefault(b"a", b"no")) == b"1"
        assert wait(handle.setdefault(b"e", b"5")) == b"5"
        assert wait(handle.popitem()) == (b"a", b"1")
        assert wait(handle.pop(b"d")) == b""
        assert wait(handle.pop(b"d", None)) is None
        with pytest.raises(nokv.NotFound):
            wait(handle.pop(b"d"))
        wait(handle.delete_range(prefix=b"b"))
        assert items(handle.scan(reverse=True)) == [(b"e", b"5"), (b"c", b"4")]
        wait(handle.clear())
        with pytest.raises(nokv.NotFound):
            wait(handle.popitem())
        assert items(earlier) == pairs


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("kind", KINDS)
def test_each_job_and_each_name_goes_to_one_thread(tmp_path, kind):
    jobs = [b"%03d" % number for number in range(20 if "aio" in kind else 150)]

    def take(_me):
        taken = []
        with contextlib.suppress(nokv.NotFound):
            while True:
                taken.append(wait(handle.popitem())[0])
        return taken

    def claim(me):
        return [name for name in jobs if wait(handle.setdefault(name, me)) == me]

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with opened(tmp_path, kind) as handle, ThreadPoolExecutor(3) as pool:
            wait(handle.put_many(dict.fromkeys(jobs, b"")))
            for work in (take, claim):
                assert sorted(itertools.chain(*pool.map(work, [b"x", b"y", b"z"]))) == jobs
    finally:
        sys.setswitchinterval(interval)


@pytest.mark.parametrize("shared", [False, True])
def test_nothing_of_a_dropped_family_reaches_the_next_one_with_its_id(tmp_path, shared):
    names = [f"f{number}" for number in range(239)]
    with nokv.open(tmp_path, shared=shared, families=["a", *names]) as db:
        old = db.family("a")
        old.put(b"old", b"a")
        number, put, get = old.id, old.put, old.get
        snapshot, scan, txn, late = db.snapshot(), old.scan(), db.transaction(), db.transaction()
        txn.put(b"txn", b"a", family="a")
        batch, block = nokv.WriteBatch(), db.write_batch()
        batch.put(b"batch", b"a", old)
        block.__enter__().put(b"block", b"a", number)
        with nokv.open(tmp_path, read_only=True) as reader:
            read = reader.family("a")
            db.drop_family("a")
            new = db.family("b", create=True)
            new.put(b"new", b"b")
            assert new.id == number
            reader.refresh()
            stale = [txn.commit, lambda: db.write(batch), lambda: block.__exit__(None, None, None)]
            for call in [*stale, lambda: put(b"k", b"a"), lambda: get(b"new"), lambda: read.get(b"new")]:
                with pytest.raises(nokv.NotFound):
                    call()
        assert dict(new) == {b"new": b"b"}
        assert dict(snapshot.family("b")) == {} and late.get(b"old", family="b") is None
        assert list(snapshot.family("a").scan()) == list(scan) == [(b"old", b"a")]


@pytest.mark.parametrize("shared", [False, True])
def test_handles_describe_themselves(tmp_path, shared):
    with nokv.open(tmp_path, shared=shared, durability="sync", families=["f"]) as db:
        assert db.durability == "sync"
        for handle in (db, db.family("f")):
            assert list(inspect.signature(handle.put).parameters) == ["key", "value", "ttl", "ttl_ms", "expect", "sync"]
        assert "prefix" in inspect.signature(db.scan).parameters
