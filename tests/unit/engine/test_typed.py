"""Typed keys and values on every kind of handle."""

import asyncio
import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import nokv
import nokv.aio

PEOPLE = {"Ada": {"born": 1815}, "Björn": {"tags": ["é", 1, None]}, "Žofie": 7, "中": "字"}


def test_text_and_json_over_every_handle(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db", families=["f"]) as db:
        for raw in (db, db.family("f")):
            people = raw.typed(key=str, value=json)
            people.update(PEOPLE)
            assert dict(people) == PEOPLE == {**people}
            assert list(people) == sorted(PEOPLE) == list(people.keys())
            assert list(people.items()) == sorted(PEOPLE.items())
            assert people["Ada"] == {"born": 1815} and people.get("none") is None and "Ada" in people
            assert people.get_many(["Ada", "none"]) == [{"born": 1815}, None]
            assert [key for key, _ in people.scan(prefix="B")] == ["Björn"]
            assert people.pop("Ada") == {"born": 1815} and people.pop("Ada", 1) == 1 and len(people) == 3
            people.put("Ada", [1], ttl=timedelta(minutes=1))
            with pytest.raises(KeyError):
                people["none"]
        with db.snapshot() as snapshot:
            assert snapshot.typed(key=str, value=json)["Ada"] == [1]
            assert snapshot.family("f").typed(key=str, value=json)["Ada"] == [1]
        with db.transaction() as txn:
            view = txn.typed(key=str, value=json)
            view["Ada"] = view["Ada"] + [2]
            assert view.pop("中") == "字"
        assert db.typed(key=str, value=json)["Ada"] == [1, 2]


def test_one_scan_as_of_bytes(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db") as db:
        people = db.typed(key=str, value=json)
        people.update(PEOPLE)
        for whole in (dict, list, lambda it: list(it.items()), lambda it: list(it.values())):
            before = db.stats()["read"]
            whole(people)
            after = db.stats()["read"]
            assert after["gets"] == before["gets"]


def test_numbers_keep_their_order(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db") as db:
        numbers = db.typed(key=int, value=str)
        numbers.update({n: str(n) for n in (5, -3, 1 << 40, 0, -(1 << 60))})
        assert list(numbers) == [-(1 << 60), -3, 0, 5, 1 << 40]
        with pytest.raises(nokv.UsageError):
            numbers[1 << 63] = "too large"


def test_what_does_not_fit_is_named(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db") as db:
        db[b"\xff"] = b"not text"
        db[b"a"] = b"not json"
        people = db.typed(key=str, value=json)
        for use in (lambda: people["a"], lambda: list(people)):
            with pytest.raises(nokv.Corruption, match="typed"):
                use()
        wrong: Any = 7
        with pytest.raises(nokv.UsageError):
            people[wrong] = 1
        with pytest.raises(nokv.UsageError):
            people["set"] = {1, 2}
        with pytest.raises(nokv.UsageError, match="codec"):
            db.typed(key=str, value=object())


def test_awaited(tmp_path: Path) -> None:
    async def main() -> None:
        async with nokv.aio.open(tmp_path / "db") as db:
            people = db.typed(key=str, value=json)
            await people.put_many(PEOPLE)
            await people.put("one", 1)
            assert await people.get("Ada") == {"born": 1815}
            assert await people.get_many(["one", "none"]) == [1, None]
            await people.delete("one")
            assert {key: value async for key, value in people.scan()} == PEOPLE

    asyncio.run(main())


def test_dir_shows_what_is_for_users(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db", families=["f"]) as db:
        for handle in (db, db.family("f"), db.snapshot()):
            names = {name for name in dir(handle) if not name.startswith("__")}
            assert {"get", "scan", "items", "typed"} <= names
            assert not {name for name in names if name.startswith("_")}
        assert not {"wal", "view", "room_bytes"} & set(dir(db))
        assert db._wal is not None  # and it still works
