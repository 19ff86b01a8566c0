"""A cache whose files are removed or damaged goes on with misses. A store that does not evict raises."""

import contextlib
import os
import random
import shutil
import subprocess
import sys
import time

import pytest

import nokv
from nokv.cache import healing, layout
from nokv.cache.directory import DirectoryStore
from nokv.cache.keyspace import database_of
from nokv.compat import diskcache
from nokv.engine.directory.cache_only import is_cache_only, record_cache_only
from nokv.engine.shared.folder import Folder
from tests.counts import count
from tests.support.waiting import until
from tests.unit.engine.shared.processes import ENVIRONMENT

LIMIT = 4 << 20
FOREIGN = {"notes.txt": b"mine", "000999.sst": b"mine too", "nokv-generation-1/000001.sst": b"and this"}


def value(key, version=0):
    return random.Random(f"{key} {version}").randbytes(3000)


def fill(path, **options):
    """Leave tables, value files and a log. Key 0 has an older value, and key 1 was deleted."""
    with nokv.Cache(path, **{"size_limit": LIMIT} | options) as cache:
        cache.update({0: value(0, "old"), 1: value(1, "old")} | {n: value(n) for n in range(2, 100)})
        database_of(cache._store.db).flush()
        cache.update({0: value(0)} | {n: value(n) for n in range(100, 200)})
        del cache[1]
    with nokv.Cache(path) as cache:
        cache[200] = value(200)


def hits(cache):
    found = {n: cache.get(n) for n in range(201)}
    assert found[1] is None and all(each in (None, value(n)) for n, each in found.items())
    return sum(each is not None for each in found.values())


def files(path):
    return {file: file.read_bytes() for file in path.rglob("*") if file.is_file() and not file.is_symlink()}


def flip(path, offset=None):
    with open(path, "r+b") as file:
        offset = os.fstat(file.fileno()).st_size // 2 if offset is None else offset
        os.pwrite(file.fileno(), bytes([255 - (os.pread(file.fileno(), 1, offset) or b"\0")[0]]), offset)


def empty(path):
    for entry in list(path.iterdir()):
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()


HARMS = {"remove": os.unlink, "cut": lambda path: os.truncate(path, os.path.getsize(path) // 2), "flip": flip}


@pytest.fixture(scope="module")
def filled(tmp_path_factory):
    fill(path := tmp_path_factory.mktemp("filled"))
    return path


@pytest.fixture
def path(filled, tmp_path):
    return shutil.copytree(filled, tmp_path / "cache")


@pytest.mark.sample(1)
@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.parametrize("pattern", ["*.sst", "*.val", "MANIFEST-*", "CURRENT", "wal/*.wal", "NOKV-CACHE"])
def test_harm_to_a_closed_cache_causes_misses(filled, tmp_path, pattern, harm, caplog):
    for number, name in enumerate(sorted(filled.glob(pattern))[-2:]):
        path = shutil.copytree(filled, tmp_path / str(number))
        HARMS[harm](path / name.relative_to(filled))
        for foreign, content in FOREIGN.items():
            (path / foreign).parent.mkdir(exist_ok=True)
            (path / foreign).write_bytes(content)
        caplog.clear()
        with nokv.Cache(path) as cache:
            hits(cache)
            cache["new"] = 1
            assert cache.size_limit == LIMIT and cache["new"] == 1 and len(caplog.records) <= 1
        assert all((path / foreign).read_bytes() == content for foreign, content in FOREIGN.items())
        assert sum(map(len, files(path).values())) < 1.5 * sum(map(len, files(filled).values()))


def test_a_damaged_value_costs_one_entry_and_all_handles_go_on(path, caplog):
    file = next(file for file in path.glob("*.val") if value(50) in file.read_bytes())
    flip(file, file.read_bytes().index(value(50)) + 9)
    with nokv.Cache(path) as idle, nokv.Cache(path) as cache:
        assert idle[2] == value(2) and cache.get(50) is None and hits(cache) == 199
        cache[2] = "newer"
        assert idle[2] == "newer" and idle.incr("n") == cache["n"] == 1 and len(caplog.records) == 1
    assert not list(path.glob("*.val")) and nokv.check(layout.generation_path(str(path), 1)).healthy


def test_an_older_value_does_not_replace_a_damaged_one(path):
    file = next(file for file in path.glob("*.val") if value(0) in file.read_bytes())
    flip(file, file.read_bytes().index(value(0)) + 9)
    with nokv.Cache(path) as cache:
        assert cache.get(0) is None and hits(cache) == 199


@pytest.mark.sample(1)
@pytest.mark.parametrize("call", ["large write", "sync", "new maintainer"])
def test_an_older_value_does_not_come_back_when_the_newest_log_file_is_removed(tmp_path, call):
    with nokv.Cache(tmp_path, size_limit=64 << 20) as cache:
        cache["key"] = "old"
        cache["filler"] = bytes(300_000)  # this needs a second segment
        cache["key"] = "new"
        *older, newest = sorted(tmp_path.glob("wal/*.wal"))
        assert older
        newest.unlink()
        if call == "large write":
            cache["more"] = bytes(3 << 20)
        else:
            cache._store.run(lambda db: database_of(db).sync() if call == "sync" else database_of(db).flush())
        assert cache.get("key") in (None, "new")
    with nokv.Cache(tmp_path) as cache:
        assert cache.get("key") in (None, "new")


@pytest.mark.parametrize("call", [lambda cache: cache.incr("n"), lambda cache: cache.get("n", 1)], ids=["incr", "get"])
def test_a_lost_database_is_not_taken_for_a_dropped_family(path, call):
    with nokv.Cache(path) as cache:
        cache[300] = value(300)
        database_of(cache._store.db).flush()  # The next call has to read the manifest again.
        for pattern in ("CURRENT", "MANIFEST-*", "*.sst", "*.val"):  # as another process does after it has healed
            for file in path.glob(pattern):
                file.unlink()
        assert call(cache) == 1
        cache[301] = value(301)
        assert cache[301] == value(301)


def test_a_lost_value_file_costs_only_its_entries(path):
    next(file for file in path.glob("*.val") if value(0) in file.read_bytes()).unlink()
    with nokv.Cache(path) as cache:
        assert cache.get(0) is None and 100 < hits(cache) < 200


def test_a_lost_table_with_other_keys_is_not_taken_for_the_caches(path):
    with nokv.open(path) as db:
        db.put(b"users/eve", b"1")
        db.flush()
    max(path.glob("*.sst")).unlink()
    with pytest.raises(nokv.Corruption):
        nokv.Cache(path)


@pytest.mark.sample(2)
@pytest.mark.parametrize("first", ["newcomer", "member"])
@pytest.mark.parametrize("remove", [empty, shutil.rmtree, lambda path: path.rename(path.with_name("moved"))])
def test_all_handles_meet_again_after_the_directory_was_removed(path, remove, first, monkeypatch):
    monkeypatch.setattr("nokv.engine.shared.folder.DYING_S", 0.02)
    with contextlib.ExitStack() as stack:
        idle, member = (stack.enter_context(nokv.Cache(path)) for _ in range(2))
        remove(path)
        if first == "member":
            until(lambda: member.get(2) is None)
        newcomer = stack.enter_context(nokv.Cache(path, size_limit=LIMIT))
        newcomer["a"] = 1
        until(lambda: idle.get("a") == member.get("a") == 1)
        assert idle.incr("a") == 2 and member.incr("a") == newcomer["a"] == 3 and not hits(idle)


@pytest.mark.sample(2)
@pytest.mark.parametrize("forget", [False, True])
@pytest.mark.parametrize("kind", ["unlimited", "neighbour", "database", "mixed", "family"])
def test_data_that_may_not_be_lost_is_left_alone(tmp_path, kind, forget):
    if kind != "database":
        fill(tmp_path, **{"size_limit": None} if kind == "unlimited" else {})
    if kind == "neighbour":
        nokv.Cache(tmp_path, namespace="results", size_limit=None).close()
    elif kind != "unlimited":
        with nokv.open(tmp_path) as db:
            db.put(b"lost", b"1")
            db.flush()
            (db.family("users", create=True) if kind == "family" else db).put(b"users/eve", b"1")
    if forget:
        (tmp_path / "NOKV-CACHE").unlink(missing_ok=True)
    min(tmp_path.glob("*.sst")).unlink()
    if kind == "unlimited" and forget:  # its settings went with that table, so only the caller knows
        with pytest.raises(nokv.Corruption):
            nokv.Cache(tmp_path, size_limit=None)
        return
    before = files(tmp_path)
    with pytest.raises(nokv.Corruption):
        nokv.Cache(tmp_path)
    assert files(tmp_path) == before and layout.generations(str(tmp_path)) == [0]


@pytest.mark.sample(1)
@pytest.mark.parametrize("writer", ["before", "beside", "after", "after and shared", "of release 0.10.0"])
def test_data_that_damage_hides_stays_for_a_repair(tmp_path, writer):
    path, crashed = tmp_path / "data", tmp_path / "crashed"
    with contextlib.ExitStack() as stack:
        db = stack.enter_context(nokv.open(path, shared=True)) if writer == "before" else None
        cache = stack.enter_context(nokv.Cache(path))
        cache["page"] = "rendered page"
        assert is_cache_only(str(path)) == (db is None)
        if writer.startswith("after"):
            cache.close()
        db = db or stack.enter_context(nokv.open(path, shared=writer != "after"))
        assert not is_cache_only(str(path))
        for number in range(3):
            db.put(b"order:%d" % number, b"paid", sync=True)
        shutil.copytree(path, crashed, ignore=shutil.ignore_patterns("shared"))
    if writer == "of release 0.10.0":  # It knows nothing of the record.
        record_cache_only(str(crashed), lambda: True)
    log = next(file for file in crashed.glob("wal/*.wal") if b"rendered page" in file.read_bytes())
    flip(log, log.read_bytes().index(b"rendered page"))

    with contextlib.suppress(nokv.Corruption), nokv.Cache(crashed) as cache:
        assert cache.get("page") is None
    assert any(b"order:2" in file.read_bytes() for file in crashed.glob("wal/*.wal"))
    with pytest.raises(nokv.Corruption):
        nokv.open(crashed)


def test_the_files_of_a_cache_stay_if_the_record_is_missing(path):
    nokv.open(path).close()
    min(path.glob("*.val")).unlink()
    before = {file for file in files(path) if file.suffix in (".sst", ".val", ".wal")}
    with nokv.Cache(path) as cache:
        assert hits(cache) and before <= files(path).keys()
    assert is_cache_only(layout.generation_path(str(path), 1))


def test_a_writer_that_comes_while_the_record_is_made_prevents_it(tmp_path):
    record_cache_only(str(tmp_path), lambda: nokv.open(tmp_path).close() is None)
    assert not is_cache_only(str(tmp_path))


def test_a_store_that_does_not_evict_raises_when_it_is_removed(tmp_path):
    store = diskcache.Cache(tmp_path, eviction_policy="none")
    store["a"] = 1
    empty(tmp_path)
    with pytest.raises(nokv.Corruption, match="removed"):
        until(lambda: store.get("a") != 1)
    with pytest.raises(nokv.Corruption, match="removed"):
        store["b"] = 1
    with contextlib.suppress(nokv.ReadOnly):
        store.close()


def test_a_directory_that_another_program_has_open_is_left_alone(path, monkeypatch):
    monkeypatch.setattr("nokv.engine.shared.folder.DYING_S", 0.02)
    with nokv.open(path), pytest.raises(nokv.Locked):
        nokv.Cache(path)
    with pytest.raises(nokv.UsageError):
        nokv.Cache(path, no_such_option=1)
    with nokv.Cache(path) as cache:
        assert hits(cache) == 200 and layout.generations(str(path)) == [0]


def test_a_process_follows_a_generation_that_is_not_the_next_one(path, filled):
    with nokv.Cache(path) as cache:
        cache["only here"] = 1
        shutil.copytree(filled, layout.generation_path(str(path), 4))
        until(lambda: "only here" not in cache)


def test_the_directory_is_removed_during_the_open(path, monkeypatch):
    make, removals = Folder._make_folder, [path]
    monkeypatch.setattr(
        Folder, "_make_folder", lambda folder: (removals and shutil.rmtree(removals.pop()), make(folder))
    )
    with nokv.Cache(path) as cache:
        assert cache.incr("n") == 1 and not removals


@pytest.mark.sample(2)
@pytest.mark.parametrize("failure", [nokv.ReadOnly, nokv.NotFound, nokv.Unavailable, nokv.Corruption])
@pytest.mark.parametrize("step", ["load_settings", "replace_generation"])
def test_files_vanish_during_an_open_or_a_repair(path, monkeypatch, step, failure):
    owner = healing if step == "replace_generation" else DirectoryStore
    real, failures = getattr(owner, step), [failure("a file is gone")]

    def fail_once(*arguments):
        if failures:
            raise failures.pop()
        return real(*arguments)

    monkeypatch.setattr(owner, step, fail_once)
    min(path.glob("*.val")).unlink()
    with nokv.Cache(path) as cache:
        assert hits(cache) and not failures


def test_destroy_removes_the_label(path):
    assert nokv.destroy(path) == () and not path.exists()


def test_a_damaged_label_is_ignored(path):
    rng, data = random.Random(1), (path / "NOKV-CACHE").read_bytes()
    for _ in range(500):
        damaged, label = bytearray(data), layout.Label(str(path / "nowhere"))
        damaged[rng.randrange(len(data))] ^= rng.randrange(1, 256)
        label.decode(bytes(damaged[: rng.randrange(2 * len(data))]))
        assert not label.limits


WORKER = """
import logging, os, random, sys, nokv
logging.disable()
me, path, stop = int(sys.argv[1]), sys.argv[2], sys.argv[3]
rng, newest, calls = random.Random(me), {}, 0
def value(key, version):
    return b"%d %d " % (version, key) + bytes([key % 251]) * (key * 37 % 6000)
cache = nokv.Cache(path, size_limit=4 << 20)
print(flush=True)
while not os.path.exists(stop):
    key, action, calls = rng.randrange(1500), rng.random(), calls + 1
    if action < 0.5:
        cache[me, key] = value(key, calls)
        newest[key] = value(key, calls)
    elif action < 0.55:
        cache.delete((me, key))
        newest.pop(key, None)
    elif action < 0.6:
        assert cache.memoize(name="value")(value)(key, 0) == value(key, 0) and cache.incr("n") > 0
    elif action < 0.6005:
        cache.close()
        cache = nokv.Cache(path, size_limit=4 << 20)
    else:
        assert cache.get((me, key)) in (None, newest.get(key)), "an older value has come back"
cache["last", me] = calls
"""


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.timeout(3600)
def test_workers_go_on_while_files_are_removed_cut_and_damaged(tmp_path):
    seed = int(os.environ.get("SEED", 1))
    rng, path, stop = random.Random(seed), tmp_path / "cache", tmp_path / "stop"
    print("seed", seed)

    def present():
        return sorted(os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)

    def size():
        """Return the size of the current generation. Earlier ones stay if their record was harmed."""
        total, current = 0, layout.generation_path(str(path), layout.generations(str(path))[-1])
        for file in (file for file in present() if file.startswith(current)):
            with contextlib.suppress(FileNotFoundError):
                total += os.path.getsize(file)
        return total

    with contextlib.ExitStack() as stack:
        lines = ([sys.executable, "-c", WORKER, str(me), path, stop] for me in range(3))
        workers = [
            stack.enter_context(subprocess.Popen(line, env=ENVIRONMENT, stdout=subprocess.PIPE)) for line in lines
        ]
        stack.callback(stop.touch)
        assert all(worker.stdout.readline() for worker in workers)
        for _ in range(count(20, 60, 2000)):
            time.sleep(rng.uniform(0.05, 0.8))  # the load between two harms
            assert size() < 3 * LIMIT and all(worker.poll() is None for worker in workers)
            with contextlib.suppress(OSError, IndexError):  # a worker was faster
                if rng.random() < 0.15:
                    rng.choice([empty, shutil.rmtree])(path)
                elif (file := rng.choice(present())).endswith("board"):  # it is the processes' memory
                    rng.choice([os.unlink, lambda file: os.truncate(file, 0)])(file)
                else:
                    print(harm := rng.choice(list(HARMS)), file)
                    HARMS[harm](file)
    assert [worker.returncode for worker in workers] == [0, 0, 0]
    with nokv.Cache(path, size_limit=LIMIT) as cache:
        cache.update((n, value(n)) for n in range(4000))
    assert size() < 1.6 * LIMIT


@pytest.mark.parametrize("keeps_folder", [False, True])
def test_a_read_only_cache_forgets_a_removed_directory_and_finds_the_next(tmp_path, keeps_folder):
    with nokv.Cache(path := tmp_path / "cache", size_limit=LIMIT) as cache:
        cache["page"] = "old"
    with nokv.Cache(path, read_only=True) as reader:
        assert reader["page"] == "old"
        for each in list(path.iterdir()) if keeps_folder else [path]:
            shutil.rmtree(each) if each.is_dir() else each.unlink()
        until(lambda: reader.get("page") is None)
        with nokv.Cache(path, size_limit=LIMIT) as cache:
            cache["page"] = "new"
        until(lambda: reader.get("page") == "new")
