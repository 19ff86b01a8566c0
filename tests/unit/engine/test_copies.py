"""Unpickled handles open their directory once in a process, and still behave like handles of their own."""

import copy
import multiprocessing
import pickle
import shutil
from concurrent.futures import ProcessPoolExecutor

import pytest

import nokv
from nokv.engine import copies, opening
from nokv.engine.shared import opening as shared_opening
from tests.support.waiting import until


@pytest.fixture
def opens(monkeypatch):
    """The list of the paths that have been opened since the fixture was made."""
    paths = []
    for module in (opening, shared_opening):
        original = module.held_files

        def counted(path, *arguments, original=original, **options):
            paths.append(path)
            return original(path, *arguments, **options)

        monkeypatch.setattr(module, "held_files", counted)
    return paths


@pytest.mark.sample(1)
@pytest.mark.parametrize("option", ["shared", "read_only"])
def test_a_worker_opens_the_directory_once(tmp_path, opens, option):
    def worker():
        opens.clear()
        assert all(pickle.loads(data)["a"] == 1 for _ in range(20))  # noqa: S301
        held = [pickle.loads(data) for _ in range(20)]  # noqa: S301
        assert all(view["a"] == 1 for view in held) and len(opens) == 1

    with nokv.open(tmp_path, families=["f"]) as db:
        db.family("f").typed(key=str, value=int)["a"] = 1
    with nokv.open(tmp_path, **{option: True}) as db:
        data = pickle.dumps(db.family("f").typed(key=str, value=int))
        process = multiprocessing.get_context("fork").Process(target=worker)
        process.start()
        process.join()
    assert process.exitcode == 0


def test_each_copy_of_a_frozen_handle_shows_the_state_of_its_own_time(tmp_path, opens):
    with nokv.open(tmp_path) as db, opening.open_frozen(tmp_path) as reader:
        made = []
        for number in range(12):
            db.put_many({b"key": b"%d" % number, b"only %d" % number: b""})
            db.delete_range(prefix=b"only %d" % (number - 2)) if number % 2 else db.delete(b"only %d" % (number - 2))
            db.family(f"f{number}", create=True).put(b"a", b"", ttl_ms=1 << 30)
            if number % 5 == 4:
                db.compact()
            made.append((copy.copy(reader), dict(db), db.families()))
        assert len(opens) == 3
        for handle, content, families in made:
            assert dict(handle.scan()) == content and handle.families() == families
            assert handle.get(b"key") == content[b"key"] and handle.get_many(content) == list(content.values())
        first, content, _ = made[0]
        with first.snapshot() as before, first.scan() as scan:
            assert first.refresh() and not first.refresh()
            assert dict(first) == dict(db) and first.family("f11").ttl(b"a")
            assert dict(before) == dict(scan) == content and dict(made[1][0]) == made[1][1]
            assert first.stats()["entries"]["snapshots"] == 1 and first.check().tables
            first.close()
            for call in (first.get, before.get):
                with pytest.raises(nokv.Closed):
                    call(b"key")
    assert dict(made[1][0]) == made[1][1] and made[1][0].refresh()


def test_closing_one_shared_copy_leaves_the_others_open(tmp_path):
    with nokv.open(tmp_path, shared=True) as db:
        with copy.copy(db) as first:
            with copy.copy(db) as second:
                second[b"a"] = b"1"
            first[b"b"] = b"2"
        assert first.closed and len(db) == len(copy.copy(db)) == 2
        data = pickle.dumps(db)
    assert len(pickle.loads(data)) == 2  # noqa: S301
    nokv.open(tmp_path).close()  # no forgotten copy holds the directory


@pytest.mark.parametrize("option", ["shared", "read_only"])
def test_a_directory_that_has_been_replaced_is_opened_again(tmp_path, option):
    for name in ("old", "new"):
        with nokv.open(tmp_path / name) as db:
            db[b"name"] = name.encode()
    with nokv.open(tmp_path / "old", **{option: True}) as db:
        assert copy.copy(db)[b"name"] == b"old"
        (tmp_path / "old").rename(tmp_path / "gone")
        (tmp_path / "new").rename(tmp_path / "old")
        assert copy.copy(db)[b"name"] == b"new"
        shutil.rmtree(tmp_path / "old")
        with pytest.raises(nokv.NotFound):
            copy.copy(db)


def test_the_number_of_kept_handles_is_bounded(tmp_path, monkeypatch, opens):
    monkeypatch.setattr(copies, "KEPT_MAX", 1)
    monkeypatch.setattr(copies, "_kept", {})
    with nokv.open(tmp_path / "a", shared=True) as a, nokv.open(tmp_path / "b", shared=True) as b:
        opens.clear()
        assert [len(copy.copy(db)) for db in (a, a, b, a)] == [0] * 4
        assert len(opens) == 3


def test_the_copies_of_a_cache_open_it_once(tmp_path, opens):
    with nokv.Cache(tmp_path) as cache:
        opens.clear()
        assert [copy.copy(cache).incr("tasks") for _ in range(5)] == [1, 2, 3, 4, 5] and len(opens) == 1
        with copy.copy(cache) as first:
            copy.copy(cache).close()
            assert first["tasks"] == 5


def open_shared(path):
    return nokv.open(path, shared=True)


def store_and_pickle(handle, key):
    handle[key] = b"1"
    pickle.dumps(handle)  # this must not make the workers keep the directory for each other


def store_through_pickle(data):
    pickle.loads(data)[b"key"] = b"1"  # noqa: S301


@pytest.fixture
def pool(monkeypatch):
    """Two workers that were forked before anything was opened."""
    monkeypatch.setattr("nokv.engine.shared.folder.WORKERS_S", 60)
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool:
        pool.submit(int).result()
        yield pool


@pytest.mark.sample(1)
@pytest.mark.parametrize("open_handle", [open_shared, nokv.Cache])
def test_idle_workers_leave_when_the_sender_closes(tmp_path, pool, open_handle):
    keys = [b"%d" % number for number in range(6)]
    for _ in range(2):
        with open_handle(tmp_path) as handle:
            list(pool.map(store_and_pickle, [handle] * 6, keys))
            assert sorted(handle) == keys
        until(lambda: not (tmp_path / "shared").exists())  # a worker sends its result before it drops its arguments
    nokv.destroy(tmp_path)


def test_the_senders_close_waits_for_an_idle_worker(tmp_path, pool):
    with open_shared(tmp_path) as db:
        pool.submit(store_through_pickle, pickle.dumps(db)).result()
        assert db._page.has_others()
    assert not (tmp_path / "shared").exists()


def test_a_copy_whose_sender_has_closed_is_not_kept(tmp_path, pool):
    with open_shared(tmp_path) as db:
        data = pickle.dumps(db)
    pool.submit(store_through_pickle, data).result()
    assert not (tmp_path / "shared").exists()
