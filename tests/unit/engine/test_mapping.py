"""Databases, families and snapshots as mappings give the same results as a dict, using one scan of one view."""

import collections.abc
import copy
import pickle
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv

ROWS = {b"%04d" % n: b"v%d" % n for n in range(1000)}


@pytest.fixture
def db(tmp_path: Path) -> Iterator[nokv.DB]:
    with nokv.open(tmp_path / "db", families=["more"]) as db:
        db.put_many(ROWS)
        yield db


WHOLE: dict[str, Callable[[Any], object]] = {
    "list": list,
    "tuple": tuple,
    "sorted": sorted,
    "unpacked": lambda it: [*it],
    "len": len,
    "dict": dict,
    "merged": lambda it: {**it},
    "keys": lambda it: list(it.keys()),
    "values": lambda it: list(it.values()),
    "items": lambda it: list(it.items()),
    "set of items": lambda it: set(it.items()),
    "reversed": lambda it: list(reversed(it)),
    "equal": lambda it: it == ROWS,
    "unequal": lambda it: it == {b"a": b"1"},
    "items equal": lambda it: it.items() == ROWS.items(),
    "largest value": lambda it: max(it.values()),
}


@pytest.mark.sample(16)
@pytest.mark.parametrize("what", WHOLE)
@pytest.mark.parametrize("kind", ["database", "family", "snapshot", "family of a snapshot"])
def test_one_scan_answers_as_a_dict_does(db: nokv.DB, what: str, kind: str) -> None:
    family = db.family("more")
    family.update(ROWS)
    snapshot = db.snapshot()
    handle = {
        "database": db,
        "family": family,
        "snapshot": snapshot,
        "family of a snapshot": snapshot.family("more"),
    }[kind]
    before = db.stats()["read"]
    assert WHOLE[what](handle) == WHOLE[what](ROWS)
    after = db.stats()["read"]
    asks_for_length = what in ("list", "tuple", "sorted", "unpacked", "keys", "values", "items")
    assert 1 <= after["scans"] - before["scans"] <= 1 + asks_for_length
    assert after["gets"] == before["gets"]


def test_a_copy_reads_one_snapshot_and_a_lookup_the_present(db: nokv.DB) -> None:
    class Key(str):
        """`dict` hashes each key between two lookups, which is the moment for a concurrent write."""

        def __hash__(self) -> int:
            db.clear()
            return super().__hash__()

    view = db.typed(key=(str.encode, lambda data: Key(data.decode())), value=bytes)
    assert list(dict(view).values()) == list(ROWS.values())
    db.update(ROWS)
    keys = list(db.keys())
    db[keys[0]] = b"new"
    assert db[keys[0]] == b"new"


@pytest.mark.parametrize("what", ["items", "values"])
def test_what_is_deleted_meanwhile_breaks_no_loop(db: nokv.DB, what: str) -> None:
    found = []
    for item in getattr(db, what)():
        db.clear()
        found.append(item)
    assert found == list(getattr(ROWS, what)())


def test_a_length_is_that_of_now(db: nokv.DB) -> None:
    """The length is current even if one instruction calls both `iter` and `len`, as `list` does."""
    assert [f(db) if f is len else next(f(db)) for f in (iter, len, iter, len)] == [b"0000", 1000, b"0000", 1000]
    keys = iter(db)
    del db[b"0000"]
    assert len(db) == 999
    assert len(list(keys)) == 1000


def test_views_are_those_of_collections_abc(db: nokv.DB) -> None:
    assert isinstance(db, collections.abc.MutableMapping)
    assert isinstance(db.family("more"), collections.abc.MutableMapping)
    assert isinstance(db.snapshot(), collections.abc.Mapping)
    assert isinstance(db.items(), collections.abc.ItemsView)
    assert db.keys() & {b"0001", b"none"} == {b"0001"}
    assert (b"0001", b"v1") in db.items() and (b"0001", b"v2") not in db.items()
    assert b"v7" in db.values() and b"none" not in db.values()


def test_changes_through_the_mapping(db: nokv.DB) -> None:
    for handle in (db, db.family("more")):
        handle.clear()
        handle.update({b"a": b"1"})
        handle.update([(b"b", b"2"), (b"c", b"3")])
        assert handle.popitem() == (b"a", b"1")
        assert handle.pop(b"b") == b"2" and handle.pop(b"b", None) is None
        assert handle.setdefault(b"c", b"4") == b"3" and handle.setdefault(b"d", b"4") == b"4"
        assert dict(handle) == {b"c": b"3", b"d": b"4"}
        with pytest.raises(KeyError):
            handle.pop(b"none")
        handle.clear()
        with pytest.raises(KeyError):
            handle.popitem()
        assert handle and len(handle) == 0


def test_handles_are_told_apart_by_what_they_are(db: nokv.DB) -> None:
    snapshots = [db.snapshot(), db.snapshot(), db.snapshot()]
    snapshots[0].close()
    last = snapshots[2]
    snapshots.remove(last)
    assert last not in snapshots and snapshots[1] != db and len({db, *snapshots}) == 3


def test_a_handle_is_not_copied(db: nokv.DB) -> None:
    family, snapshot = db.family("more"), db.snapshot()
    for handle in (db, family, snapshot, snapshot.family("more"), db.transaction()):
        for attempt in (pickle.dumps, copy.copy, copy.deepcopy):
            with pytest.raises(TypeError, match="cannot be pickled or copied"):
                attempt(handle)


# -- families ---------------------------------------------------------------------------------------------------------
def test_too_many_families_make_none(tmp_path: Path) -> None:
    with pytest.raises(nokv.UsageError, match="at most 240") as caught:
        nokv.open(tmp_path / "db", families=[f"tenant-{n}" for n in range(300)])
    assert "drop_family" in caught.value.hint
    with nokv.open(tmp_path / "db", families=[f"tenant-{n}" for n in range(240)]) as db:
        assert len(db.families()) == 241
        with pytest.raises(nokv.UsageError):
            db.family("one more", create=True)
        db.drop_family("tenant-7")
        assert len(db.family("one more", create=True)) == 0


def test_a_dropped_family_is_gone_with_its_data(tmp_path: Path) -> None:
    path = tmp_path / "db"
    with nokv.open(path, families=["old", "kept"]) as db:
        old, kept = db.family("old"), db.family("kept")
        old.update(ROWS)
        kept.update(ROWS)
        late = nokv.WriteBatch()
        late.put(b"late", b"1", old)
        db.flush()
        db.drop_family("old")
        assert set(db.families()) == {"plain", "kept"}
        uses: list[Callable[[], object]] = [
            lambda: old.get(b"0001"),
            lambda: len(old),
            lambda: old.put(b"a", b"1"),
            lambda: late.put(b"a", b"1", old),
        ]
        for use in uses:
            with pytest.raises(nokv.NotFound, match="old"):
                use()
        with pytest.raises(nokv.NotFound):
            db.family("old")
        with pytest.raises(nokv.NotFound):
            db.write(late)  # The batch predates the drop, and must not reach the family that reuses the id.
        assert dict(kept) == ROWS
    with nokv.open(path, families=["new"]) as db:
        assert dict(db.family("new")) == {}
        assert dict(db.family("kept")) == ROWS
        assert db.family("new").id == 16
        db.family("new").put(b"a", b"1")
    with nokv.open(path, read_only=True) as db:
        assert db.family("new")[b"a"] == b"1"
        with pytest.raises(nokv.NotFound):
            db.family("old")


def test_the_plain_keyspace_is_not_dropped(db: nokv.DB) -> None:
    with pytest.raises(nokv.UsageError):
        db.drop_family("plain")
    with pytest.raises(nokv.NotFound):
        db.drop_family("none")
    assert dict(db) == ROWS
