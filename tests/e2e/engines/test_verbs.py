"""One suite for a directory, our cluster, a real etcd, and TiKV's client package with a stand-in."""

import contextlib
import json
import os
import random
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.client import connect_async
from tests.e2e.engines.servers import TIMEOUT_S
from tests.e2e.helpers.commands import ROOT, call_alone, ok
from tests.support.waiting import until

pytestmark = pytest.mark.e2e
SERVERS = pytest.mark.parametrize("address", ["cluster", "etcd", "tikv"], indirect=True)
KEYS = [b"\0", b"\0\0", b"a", b"a\0", b"a\xff", b"b", b"m", b"n", b"\xff", b"\xff\xff"]


@pytest.mark.sample(1)
def test_the_program_of_the_docs(address: str) -> None:
    page = (ROOT / "docs/guide/moving_data.md").read_text()
    program = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0]
    done = subprocess.run([sys.executable, "-c", program, address], capture_output=True, text=True, cwd=ROOT)
    assert (done.returncode, done.stderr) == (0, "")
    printed = [line for line in done.stdout.splitlines() if " INFO connect to tikv endpoint: " not in line]
    assert printed == re.findall(r"print.*# (.*)", program)


def change(store: Any, model: dict[bytes, bytes], rng: random.Random) -> None:
    low, high = sorted(rng.sample(KEYS, 2))
    match rng.randrange(5):
        case 0:
            store.delete(low)
            model.pop(low, None)
        case 1:
            store.delete_range(low, high)
            for key in [key for key in model if low <= key < high]:
                del model[key]
        case _:
            pairs = [(key, rng.randbytes(rng.randrange(3))) for key in rng.choices(KEYS, k=4)]
            store.put_many(pairs)
            model.update(pairs)


def compare(store: Any, model: dict[bytes, bytes], rng: random.Random) -> None:
    keys = rng.choices([b"", *KEYS], k=4)
    assert store.get_many(keys) == [model.get(key) for key in keys]
    low, high = sorted(rng.choices(KEYS, k=2))
    reverse, limit = rng.random() < 0.5, rng.choice([None, 0, 1, 3])
    pairs = sorted(model.items(), reverse=reverse)
    for bounds, wanted in (
        ({"start": low, "end": high}, [pair for pair in pairs if low <= pair[0] < high]),
        ({"end": low}, [pair for pair in pairs if pair[0] < low]),
        ({"prefix": high}, [pair for pair in pairs if pair[0].startswith(high)]),
    ):
        assert list(store.scan(**bounds, reverse=reverse, limit=limit)) == wanted[:limit], bounds


@pytest.mark.sample(1)
def test_random_verbs_agree_with_a_dict(db: Any) -> None:
    seed = int(os.environ.get("NOKV_TEST_SEED", "1"))
    print(f"seed {seed}")
    rng, model = random.Random(seed), {}
    for _ in range(15):
        with db.snapshot() as snapshot:
            before = dict(model)
            change(db, model, rng)
            with db.transaction(isolation="snapshot" if db.mode == "tikv" else None) as txn:
                inside = dict(model)
                change(txn, inside, rng)
                compare(txn, inside, rng)
                compare(db, model, rng)
                if rng.random() < 0.3:
                    txn.rollback()
                else:
                    model = inside
            compare(snapshot, before, rng)
        assert dict(db) == model


def test_it_is_a_mapping(db: Any) -> None:
    db[b"a"] = b"1"
    assert db.setdefault(b"a", b"x") == b"1" and db.setdefault(b"b", b"") == b""
    assert (len(db), list(db), b"b" in db, b"c" in db) == (2, [b"a", b"b"], True, False)
    assert db.pop(b"a") == b"1" and db.popitem() == (b"b", b"")
    with pytest.raises(KeyError):
        db[b"a"]
    with pytest.raises(nokv.BytesRequired):
        db.put("text", b"")
    db.close()
    with pytest.raises(nokv.Closed):
        db.get(b"a")


@pytest.mark.long(ci=True)
def test_long_scans_show_one_moment(db: Any) -> None:
    pairs = [(b"%c%03d" % (letter, n), b"%d" % n) for letter in b"az" for n in range(400)]
    db.put_many(pairs, atomic=False)
    assert db.get_many(key for key, _ in pairs) == [value for _, value in pairs]
    forwards, backwards = db.scan(), db.scan(reverse=True)
    assert (next(forwards), next(backwards)) == (pairs[0], pairs[-1])
    db.clear()
    assert list(forwards) == pairs[1:] and list(backwards) == pairs[-2::-1]


@pytest.mark.long(ci=True)
def test_more_large_values_than_one_message_holds(db: Any) -> None:
    pairs = {b"%d" % n: bytes([n]) * 900_000 for n in range(5)}
    db.put_many(pairs, atomic=False)
    assert dict(db.scan()) == pairs and db.get_many(pairs) == list(pairs.values())


@pytest.mark.sample(4)
@pytest.mark.parametrize(("before", "between"), [(b"1", b"2"), (b"1", b"1"), (b"1", None), (None, b"1")])
def test_a_write_in_between_is_a_conflict(db: Any, before: bytes | None, between: bytes | None) -> None:
    if before:
        db.put(b"z", before)
    with pytest.raises(nokv.Conflict), db.transaction() as txn:
        assert txn.get(b"z") == before
        with txn.outside():
            db.put(b"z", between) if between else db.delete(b"z")
        txn.put_many({b"a": b"lost", b"z": b"lost"})
    assert db.get_many([b"a", b"z"]) == [None, between]
    with db.write_batch() as batch:
        batch.put(b"z", b"batch")
        db.put(b"z", b"other")
    assert db[b"z"] == b"batch"


def test_a_key_that_was_only_read_is_checked(db: Any) -> None:
    for before, between in ((b"1", b"2"), (b"1", None), (None, b"1")):
        db.put(b"z", before) if before else db.delete(b"z")
        with pytest.raises(nokv.Conflict), db.transaction() as txn:
            assert txn.get_many([b"", b"z"]) == [None, before]
            with txn.outside():
                db.put(b"z", between) if between else db.delete(b"z")
            txn.put(b"a", b"lost")
        assert b"a" not in db
    with db.transaction(isolation="serializable") as txn:
        txn.put(b"a", txn.get(b"z"))
    assert dict(db) == {b"a": b"1", b"z": b"1"}


@pytest.mark.parametrize("address", ["directory", "etcd"], indirect=True)
@pytest.mark.parametrize(
    ("options", "key", "value", "conflicts"),
    [
        ({}, b"on:b", b"", True),
        ({}, b"on:c", None, True),
        ({}, b"on:c", b"other", True),
        ({}, b"outside", b"", False),
        ({"limit": 1}, b"on:", b"", True),
        ({"limit": 1}, b"on:c", None, False),
        ({"limit": 1, "reverse": True}, b"on:c", None, True),
        ({"limit": 1, "reverse": True}, b"on:b", b"", False),
    ],
)
def test_a_scanned_range_is_checked(
    db: Any, options: dict[str, Any], key: bytes, value: bytes | None, conflicts: bool
) -> None:
    db.put_many({b"on:a": b"", b"on:c": b""})
    with pytest.raises(nokv.Conflict) if conflicts else contextlib.nullcontext(), db.transaction() as txn:
        assert list(txn.scan(prefix=b"on:", **options))
        with txn.outside():
            db.delete(key) if value is None else db.put(key, value)
        txn.put(b"result", b"")
    assert (b"result" in db) != conflicts


@pytest.mark.parametrize("address", ["directory", "etcd"], indirect=True)
@pytest.mark.parametrize("put", [b"in:put", b"outside"])
def test_a_range_delete_covers_the_keys_that_exist_at_the_commit(db: Any, put: bytes) -> None:
    db.put_many({b"in:old": b"", b"kept": b""})
    with db.transaction() as txn:
        txn.delete_range(prefix=b"in:")
        with txn.outside():
            db.put(b"in:late", b"")
        txn.put(put, b"")
    assert sorted(db) == sorted([put, b"kept"])


@pytest.mark.parametrize("address", ["etcd", "tikv"], indirect=True)
def test_a_range_delete_is_one_write(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    backend, counts = db._inner.backend, []
    db.put_many({b"%c%03d" % (letter, n): b"" for letter in b"az" for n in range(100)}, atomic=False)
    name = "_write_if" if db.mode == "etcd" else "_send"
    write = getattr(backend, name)

    async def counting(*arguments: Any, **options: Any) -> Any:
        answer = await write(*arguments, **options)
        counts.append(await db._inner.count())
        return answer

    monkeypatch.setattr(backend, name, counting)
    db.delete_range(b"a001")
    assert counts == [1]


@pytest.mark.long(ci=True)
def test_no_increment_is_lost(db: Any) -> None:
    def count(txn: Any) -> None:
        txn.put(b"n", b"%d" % (int(txn.get(b"n", b"0")) + 1))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(db.run, [count] * 24))
    assert db[b"n"] == b"24"


@pytest.mark.sample(1)
@pytest.mark.parametrize("address", ["directory", "cluster", "etcd"], indirect=True)
def test_values_expire_and_never_early(db: Any) -> None:
    began = time.time()
    db.put(b"goes", b"", ttl_ms=200)
    db.put(b"renewed", b"", ttl_ms=200)
    db.put(b"renewed", b"")
    with db.transaction() as txn:
        txn.put(b"goes too", b"", ttl_ms=200)
        txn.put(b"later", b"", ttl_ms=3_600_000)
    until(lambda: list(db) == [b"later", b"renewed"])
    assert time.time() - began >= 0.19


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("address", ["cluster", "etcd"], indirect=True)
def test_counted_versions(address: str) -> None:
    with nokv.connect(address, timeout_s=TIMEOUT_S, versions="counted") as db:
        assert db.put(b"k", b"1", expect=0) == 1
        db.put(b"k", b"2")
        with pytest.raises(nokv.Conflict) as raised:
            db.put(b"k", b"x", expect=1)
        assert raised.value.version == 2 and db.get_versioned(b"k") == (b"2", 2)
        with nokv.connect(address, timeout_s=TIMEOUT_S) as default, pytest.raises(nokv.Conflict, match="counted"):
            default.delete(b"k", expect=2)
        db.delete(b"k", expect=2)
        assert db.get_versioned(b"k") == (None, 0)


@pytest.mark.parametrize("address", ["directory", "cluster", "etcd"], indirect=True)
def test_a_version_never_comes_back(address: str) -> None:
    with nokv.connect(address, timeout_s=TIMEOUT_S) as db:
        first = db.put(b"k", b"1", expect=0)
        db.delete(b"k", expect=int(first))
        second = db.put(b"k", b"1", expect=0)
        with pytest.raises(nokv.Conflict) as raised:
            db.put(b"k", b"x", expect=int(first))
        assert raised.value.version == db.get_versioned(b"k")[1] == second > first


@SERVERS
async def test_asyncio_and_the_past(address: str) -> None:
    async with connect_async(address, timeout_s=TIMEOUT_S) as db:
        await db.typed(key=str, value=json).put("k", [1])
        then = await db.timestamp()
        async with db.transaction() as txn:
            txn.put(b"k", b"2")
        assert (await db.at(then).get(b"k"), await db.get(b"k")) == (b"[1]", b"2")


@pytest.mark.sample(1)
@SERVERS
def test_the_commands(address: str, tmp_path: Path) -> None:
    there = ("--coordinator", address)
    ok("put", "k", "v", *there)
    ok("export", tmp_path / "rows.jsonl", *there)
    ok("del", "k", *there)
    assert ok("scan", *there) == ""
    ok("import", tmp_path / "rows.jsonl", *there)
    assert ok("get", "k", *there) == "v\n"


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("address", ["etcd", "tikv"], indirect=True)
def test_the_shell(address: str, db: Any) -> None:
    db.put(b"k", b"stored")
    done = call_alone("nokv_shell.main", address, "--write", "-cbegin", "-cget k", "-cput new v", "-ccommit")
    assert done.returncode == 0 and "stored" in done.stdout, done.stderr
    assert db[b"new"] == b"v"


@pytest.mark.sample(1)
@pytest.mark.parametrize("address", ["etcd", "tikv"], indirect=True)
def test_the_redis_gateway(address: str) -> None:
    redis = pytest.importorskip("redis")
    command = [sys.executable, "-m", "nokv.cli", "redis", "--addr", "127.0.0.1:0", "--coordinator", address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as gateway:
        try:
            (host,) = re.findall(r"addr=(\S+)", gateway.stdout.readline())
            with redis.from_url(f"redis://{host}", socket_timeout=TIMEOUT_S) as client:
                steps = client.pipeline().set("n", 1, ex=3600).incr("n").zadd("board", {"ada": 2, "bob": 1})
                assert steps.rpush("queue", "a", "b").execute() == [True, 2, 2, 2]
                assert client.zrevrange("board", 0, -1) == [b"ada", b"bob"] and client.rpop("queue") == b"b"
                assert 3000 < client.ttl("n") <= 3600 and sorted(client.scan_iter()) == [b"board", b"n", b"queue"]
                assert client.flushdb() and client.dbsize() == 0
        finally:
            gateway.kill()


def test_counters_pages_and_deletes_of_many_keys(db: Any) -> None:
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(db.increment, [b"n"] * 12)) == list(range(1, 13))
    if db.mode == "etcd":
        assert db.touch(b"n", ttl_ms=3_600_000) and db.increment(b"n") == 13 and db.ttl(b"n") > 3_000_000
    db.put_many({b"a": b"", b"b": b"", b"c": b""})
    db.delete_many([b"b", b"n"])
    assert list(db.scan(after=b"a", values=False)) == [b"c"]


def test_the_log_of_the_tikv_package_stays_out_of_the_results(tikv: str) -> None:
    with nokv.connect(tikv) as db:
        db.put(b"k", b"stored")
    command = [sys.executable, "-m", "nokv.cli", "get", "k", "--db", tikv]
    assert subprocess.run(command, stdout=subprocess.PIPE, text=True, cwd=ROOT, check=True).stdout == "stored\n"
    command = [sys.executable, "-m", "nokv.cli", "shell", "--db", tikv, "-c", "get k | cat"]
    assert subprocess.run(command, stdout=subprocess.PIPE, text=True, cwd=ROOT, check=True).stdout == "stored\n"
