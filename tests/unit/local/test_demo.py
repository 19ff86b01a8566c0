from pathlib import Path

import pytest

import nokv
from nokv.errors import NotFound, PreconditionFailed, UsageError
from scripts.demo.data import VALUE_MAX, Counts, default_source, read_entries
from scripts.demo.stages import Ledger, swap_across, verify_entries


def test_directory(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "small").write_bytes(b"x")
    (tmp_path / "big").write_bytes(b"y" * (VALUE_MAX + 1))
    (tmp_path / "broken").symlink_to("nowhere")
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "skipped").write_bytes(b"z")
    counts = Counts()
    found = dict(read_entries(tmp_path, counts))
    assert found == {b"a/small": b"x", b"big#0000": b"y" * VALUE_MAX, b"big#0001": b"y"}
    assert counts == Counts(files=2, unreadable=0, not_regular=1, chunked=1)


def entries(path: Path) -> dict[bytes, bytes]:
    return dict(read_entries(path, Counts()))


def test_a_file_gives_what_import_stores(tmp_path: Path) -> None:
    (tmp_path / "d.jsonl").write_text('{"key": {"b64": "AAH/"}, "value": "x"}\n')
    assert entries(tmp_path / "d.jsonl") == {b"\x00\x01\xff": b"x"}
    (tmp_path / "d.CSV").write_text("key;value\r\na;1\r\n;\r\n", encoding="utf-8-sig")
    assert entries(tmp_path / "d.CSV") == {b"a": b"1"}


def test_a_table_of_another_kind_loses_no_line(tmp_path: Path) -> None:
    """The first column of such a table may repeat, so it cannot be the key."""
    (tmp_path / "d.csv").write_text("date,item\n2024-03-05,tea\n2024-03-05,bread\n")
    assert entries(tmp_path / "d.csv") == {
        b"line/0000000001": b"date,item",
        b"line/0000000002": b"2024-03-05,tea",
        b"line/0000000003": b"2024-03-05,bread",
    }
    (tmp_path / "d.jsonl").write_text('{"name": "k1"}\n\n[2]\n')
    assert entries(tmp_path / "d.jsonl") == {b"line/0000000001": b'{"name": "k1"}', b"line/0000000003": b"[2]"}


def test_what_the_demo_cannot_read_is_named(tmp_path: Path) -> None:
    (tmp_path / "bad.jsonl").write_text("{\n")
    with pytest.raises(UsageError, match=r"bad\.jsonl:1:"):
        entries(tmp_path / "bad.jsonl")
    (tmp_path / "d.xml").write_text("")
    with pytest.raises(UsageError):
        entries(tmp_path / "d.xml")
    with pytest.raises(NotFound):
        entries(tmp_path / "none")


def test_the_default_is_the_standard_library() -> None:
    assert (default_source() / "asyncio" / "__init__.py").exists()


def test_the_ledger_finds_what_is_missing_wrong_or_extra() -> None:
    ledger = Ledger()
    ledger.acknowledged(b"a", b"1")
    ledger.acknowledged(b"b", b"2")
    ledger.acknowledged(b"c", None)
    assert verify_entries(ledger, [(b"a", b"1"), (b"b", b"2")]) == (2, 4)
    for wrong, says in (
        ([(b"a", b"1")], "b'b': missing"),
        ([(b"a", b"x"), (b"b", b"2")], "b'a': wrong value"),
        ([(b"a", b"1"), (b"b", b"2"), (b"c", b"3")], "b'c': wrong value"),
        ([(b"a", b"1"), (b"b", b"2"), (b"d", b"3")], "b'd': should not exist"),
    ):
        with pytest.raises(PreconditionFailed, match=says):
            verify_entries(ledger, wrong)


def test_an_unknown_outcome_allows_both() -> None:
    ledger = Ledger()
    ledger.acknowledged(b"a", b"1")
    ledger.unresolved(b"a", b"2")
    ledger.unresolved(b"n", b"x")
    verify_entries(ledger, [(b"a", b"1")])
    verify_entries(ledger, [(b"a", b"2"), (b"n", b"x")])
    with pytest.raises(PreconditionFailed):
        verify_entries(ledger, [(b"n", b"x")])
    ledger.acknowledged(b"a", b"3")
    with pytest.raises(PreconditionFailed):
        verify_entries(ledger, [(b"a", b"2")])


@pytest.mark.parametrize(
    ("border", "expected"),
    [
        (b"c", {b"b": b"2", b"d": b"1"}),
        (b"e", {b"b": b"", b"d": b"2", b"e": b"1"}),
        (b"a", {b"\0": b"2", b"b": b"1", b"d": b""}),
    ],
)
def test_the_swap_writes_to_both_regions_even_if_one_is_empty(tmp_path: Path, border: bytes, expected: dict) -> None:
    ledger = Ledger()
    with nokv.open(tmp_path) as db:
        for key, value in ((b"b", b"1"), (b"d", b"2")):
            db.put(key, value)
            ledger.acknowledged(key, value)
        swap_across(db, border, ledger)
        assert dict(db.scan()) == expected
        verify_entries(ledger, db.scan())
