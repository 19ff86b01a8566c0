"""Tests of reading key-value rows in the forms in which people, Windows and spreadsheets save them."""

import gzip
import io
import re
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.backup.transfer.rows import KINDS, Layout, NotRows, Row, kind_of, read_rows, write_rows
from nokv.env.text import beginning, open_text, packed_errors
from nokv.errors import UsageError

TWO = {b"user:1": "Jörg Müller".encode(), b"user:2": b"Ada"}


def rows(data: bytes, name: str = "x", encoding: str | None = None, **layout: object) -> list[Row]:
    """Return the rows that `nokv import` reads from a file with this content."""
    with packed_errors(name):
        text = open_text(io.BytesIO(data), name, encoding)
        return list(read_rows(text, kind_of(name, beginning(text)), name, Layout(**layout)))  # type: ignore[arg-type]


def pairs(data: bytes, name: str = "x", encoding: str | None = None, **layout: object) -> dict[bytes, bytes]:
    return {key: value for key, value, _ in rows(data, name, encoding, **layout)}


def refused(data: bytes, name: str = "x", encoding: str | None = None, **layout: object) -> str:
    """Assert that the file is rejected, and return the error and its hint on one line."""
    with pytest.raises(UsageError) as caught:
        rows(data, name, encoding, **layout)
    return f"{caught.value} | {caught.value.hint}"


TABLE = "key,value\r\nuser:1,Jörg Müller\r\nuser:2,Ada\r\n"
JSON = '{"key": "user:1", "value": "Jörg Müller"}\n{"key": "user:2", "value": "Ada"}\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("text", [TABLE, TABLE.replace(",", ";"), TABLE.replace(",", "\t"), JSON])
@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_what_a_file_marks_is_followed(text: str, encoding: str, pack: object) -> None:
    assert pairs(pack(text.encode(encoding))) == TWO  # type: ignore[operator]


@pytest.mark.parametrize(
    "text",
    [
        "sep=;\r\nkey;value\r\nuser:1;Jörg Müller\r\nuser:2;Ada\r\n",
        "\r\n,\r\nKey , VALUE\r\nuser:1,Jörg Müller\r\n,\r\n  \r\nuser:2,Ada\r\n,\r\n,\r\n",
        "key,value,,\r\nuser:1,Jörg Müller,,\r\nuser:2,Ada,,\r\n",
        "value,key\nJörg Müller,user:1\nAda,user:2\n",
        "key,value,expires_at_ms\nuser:1,Jörg Müller\nuser:2,Ada,\n",
        'key, value, expires_at_ms\nuser:1, "Jörg Müller", \nuser:2, Ada, \n',
        '"key","value"\n"user:1","Jörg Müller"\n"user:2","Ada"',
        TABLE.replace("\r\n", "\r"),
    ],
    ids=[
        "sep line",
        "empty rows",
        "empty columns",
        "order",
        "dropped cell",
        "blanks after commas",
        "quotes",
        "old Mac",
    ],
)
def test_spreadsheets_save_tables_in_many_ways(text: str) -> None:
    assert pairs(text.encode()) == TWO


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b"key,value\nuser:1,Ada\nsize:1,\"5\" pipe\nuser:2,G\n", ["x:3: a quote ends", '"5"" pipe"']),
        (b'key,value\na,1\nb,"open\nc,2\n', ["x:3: a quote that opens here is not closed"]),
        (b'key,value\na,"1\n2\n3"\nb\n', ["x:5: 1 columns instead of 2"]),
        (b"key,value\nprice,12,50\n", ["x:2: 3 columns instead of 2", "a comma inside a cell needs quotes"]),
        (b"key,value\n,Ada\n", ["x:2: the key is empty"]),
        (b"key,value\n4.91701E+11,Ada\n", ["x:2: '4.91701E+11'", "spreadsheet", "--verbatim"]),
        (b"key;value\nean;4,91701E+11\n", ["x:2: '4,91701E+11'", "--verbatim"]),
        (b"key,value\na,b64:?\n", ["x:2: '?' is not base64", "text:b64:"]),
        (b"key,value,expires_at_ms\na,1,1.9E+12\n", ["x:2: expires_at_ms", "'1.9E+12' lost its last digits"]),
        (b"key;value;expires_at_ms\na;1;1,9E+12\n", ["x:2: expires_at_ms", "'1,9E+12' lost its last digits"]),
        (b"key,value,expires_at_ms\na,1,18.12.2026 10:00\n", ["x:2:", "'18.12.2026 10:00' is a date"]),
        (b"key,value,expires_at_ms\na,1,1790000000\n", ["x:2:", "too small", "three more zeros"]),
        (b"key,value,expires_at_ms\na,1,46374\n", ["x:2:", "'46374' is too small"]),
        (b"Customers 2026\n\nkey,value\na,1\n", ["x:1: 'Customers 2026' is not a header", "line 3", "--skip-lines 2"]),
        (b"id,name,town\n1,Ada,Rome\n", ["x:1: the first line must name", "--columns key,value,-;", "--skip-lines 1"]),
        (b"key,value,town\n1,Ada,Rome\n", ["x:1: the column 'town'", "--skip-lines 1 --columns key,value,-"]),
        (b"key,value,value\n1,Ada,Rome\n", ["x:1: the column 'value' appears twice"]),
        (b"key,value\na,1\n\xef\xbb\xbfkey,value\nb,2\n", ["x:3: a second file begins here"]),
        (b"key,value\na,J\xfcrgen\n", ["x:2: this is not UTF-8: 'J\\xfcrgen'", "--encoding"]),
        ('{"key": "a", "value": "表"}\n'.encode("shift_jis"), ["x:1: this is not UTF-8", "--encoding"]),
        (TABLE.encode("utf-16-le"), ["UTF-16-LE without a byte-order mark"]),
        (b"PK\x03\x04....", ["a spreadsheet's own file", "CSV UTF-8"]),
        (b"(\xb5/\xfd....", ["packed with zstd"]),
        (gzip.compress(JSON.encode(), mtime=0)[:-9], ["the gzip file ends too early"]),
        (b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\x03not deflate", ["the gzip file is damaged"]),
        (b'{"key": "a", "value": "cut \\ud83d"}\n', ["x:1: half a character"]),
        ('{"key": "a", "value": "\ud83d"}\n'.encode("utf-16", "surrogatepass"), ["x:1: half a character"]),
        (b'{"key": "a", "value": "1", "value": "2"}\n', ["x:1: the field 'value' appears twice"]),
        (b'{"key": 5, "value": "a"}\n', ["x:1: key must be text"]),
        (b'{"key": "a", "value": "1"}\n{"key": "b"}\n', ["x:2: expected"]),
        (b'[["a", "1"]]\n', ["x:1: expected an object"]),
        (b'{\n"key": "a",\n"value": "1"}\n', ["x:1: ", "jq -c ."]),
        (b'{"key":"a","value":"1"} {"key":"b","value":"2"}\n', ["x:1: Extra data"]),
        (b"{" * 100_000, ["x:1: "]),
        (b'{"key": ' + b"[" * 100_000, ["x:1: "]),
    ],
    ids=lambda value: None if isinstance(value, bytes) else value[0][:40],
)  # fmt: skip
def test_what_is_wrong_is_named_with_its_line_and_the_way_out(data: bytes, says: list[str]) -> None:
    shown = refused(data)
    for text in says:
        assert text in shown


def test_options_settle_what_a_file_leaves_open() -> None:
    assert pairs(b"a,1\nb,2\n", "x.csv", columns=("key", "value")) == {b"a": b"1", b"b": b"2"}
    assert pairs(b"a\t1\n", "x.tsv", columns=("key", "value")) == {b"a": b"1"}
    assert pairs(b"a:1\n", "x.csv", columns=("key", "value"), separator=":") == {b"a": b"1"}
    assert pairs(b"id,name,town\n7,Ada,Rome\n", skip=1, columns=("key", "-", "value")) == {b"7": b"Rome"}
    assert pairs(b"Customers\n\nkey,value\na,1\n", skip=2) == {b"a": b"1"}
    assert pairs(TABLE.encode("cp1252"), encoding="cp1252") == TWO
    assert pairs(TABLE.encode("utf-16-le"), encoding="utf-16-le") == TWO
    assert pairs(TABLE.encode("utf-8-sig"), encoding="cp1252") == TWO, "a mark counts more"
    marked = b"key,value\n4.91701E+11,text:text:x\nb64:YQ==,b64:?\n"
    assert pairs(marked, verbatim=True) == {b"4.91701E+11": b"text:text:x", b"b64:YQ==": b"b64:?"}


def test_text_in_front_goes_only_where_export_put_it() -> None:
    table = b"key,value\n1,text: call back\n2,text:=1+1\n3,=1+1\n4,text:text:\n5,text:b64:YQ==\n6,text:\n"
    assert list(pairs(table).values()) == [b"text: call back", b"=1+1", b"=1+1", b"text:", b"b64:YQ==", b"text:"]


AWKWARD = (
    st.binary(max_size=20)
    | st.text(max_size=20).map(lambda text: text.encode("utf-8", "surrogatepass"))
    | st.sampled_from(
        b'|b64:|text:|text:=|"|a,b|a;b|a\tb|\n|\r|\0|key|4.9E+11|=1+1|+49|-5|@x|\t=1|sep=;| |\xef\xbb\xbfkey'.split(
            b"|"
        )
    )
)
EXPIRIES = st.none() | st.integers(10**11, 1 << 53)


@pytest.mark.long(ci=True)
@given(written=st.lists(st.tuples(AWKWARD, AWKWARD, EXPIRIES)), kind=st.sampled_from(KINDS))
def test_any_rows_there_and_back(written: list[Row], kind: str) -> None:
    stream = io.StringIO(newline="")
    assert write_rows(written, stream, kind, expiring=any(row[2] for row in written)) == len(written)
    assert rows(stream.getvalue().encode(), f"x.{kind}") == written


def outcome(data: bytes, name: str) -> list[Row] | str:
    try:
        return rows(data, name)
    except UsageError as error:
        return str(error)


@given(
    lines=st.lists(
        st.sampled_from(
            ["a,1", "b,", ",2", ",", "", "c,3,", "d", 'e,"5', '6"', "f,\udcff", "4.9E+11,1", "text:=a,b64:"]
        )
        | st.sampled_from(['{"key": "a", "value": "1"}', '{"key": "a"', '"value": "b"}', '{"key": "b"}', "[]", "{}"])
        | st.sampled_from(['{"key": "a", "value": "1"}, {"key": "b", "value": "2"}', '{"key": "a", "value": "1",}'])
    ),
    kind=st.sampled_from(["csv", "jsonl"]),
    size=st.sampled_from([1, 10, 1 << 17]),
)
def test_how_a_file_is_cut_into_batches_changes_nothing(lines: list[str], kind: str, size: int) -> None:
    """The result is also the same whether rows are parsed a batch at a time or one by one."""
    text = "\n".join(["key,value", *lines] if kind == "csv" else lines) + "\n"
    data = text.encode("utf-8", "surrogateescape")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nokv.backup.transfer.csv_rows._csv_in_bulk", lambda *_: None)
        patch.setattr("nokv.backup.transfer.json_rows._json_in_bulk", lambda *_: None)
        one_by_one = outcome(data, f"x.{kind}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nokv.backup.transfer.reading.BATCH_CHARACTERS", size)
        assert outcome(data, f"x.{kind}") == one_by_one


@pytest.mark.long(ci=True)
@given(written=st.lists(st.tuples(AWKWARD, AWKWARD, st.none())))
def test_a_spreadsheet_calculates_no_cell(written: list[Row]) -> None:
    stream = io.StringIO(newline="")
    write_rows(written, stream, "tsv")
    for cell in stream.getvalue().replace("\n", "\t").replace('"', "").split("\t"):
        # A cell that contains a separator or a line break is split into pieces here. Only its first piece matters.
        if cell.startswith(("=", "+", "-", "@")) and not re.fullmatch(r"[+-][0-9.,]+([eE][+-]?[0-9]+)?", cell):
            assert any(
                cell.encode() in part and not part.startswith(cell.encode()) for row in written for part in row[:2]
            )


@given(
    data=st.binary(max_size=80)
    | st.text(alphabet='key,value;\t"\r\n{}[]: b64text=1E+\\u\ufeff', max_size=80).map(str.encode),
    ending=st.sampled_from(["", ".csv", ".tsv", ".jsonl"]),
    mark=st.sampled_from([b"", b"key,value\n", b"\xef\xbb\xbf", b"\xff\xfe", b"\x1f\x8b\x08\0", b'{"key": "a", ']),
)
def test_any_file_is_read_or_refused(data: bytes, ending: str, mark: bytes) -> None:
    try:
        found = rows(mark + data, f"x{ending}")
    except UsageError as error:
        assert str(error).startswith(f"x{ending}:")
    else:
        assert all(isinstance(key, bytes) and isinstance(value, bytes) for key, value, _ in found)


@pytest.mark.long(ci=True)
def test_an_unclosed_quote_does_not_take_the_file_into_memory() -> None:
    text = io.StringIO('key,value\na,"open\n' + "b,value value value\n" * 1_000_000, newline="")
    tracemalloc.start()
    try:
        with pytest.raises(UsageError, match="x:2: a quote that opens here is not closed within 1 MiB"):
            list(read_rows(text, "csv", "x", Layout(cell_characters_max=1 << 20)))
        assert tracemalloc.get_traced_memory()[1] < 12 << 20
    finally:
        tracemalloc.stop()


def test_a_table_of_another_kind_is_told_from_a_damaged_one() -> None:
    for data in (b"date,item\n2024,tea\n", b'{"name": "Ada"}\n'):
        with pytest.raises(NotRows):
            rows(data)


@pytest.mark.parametrize(
    ("path", "start", "kind"),
    [
        ("a.CSV", "", "csv"),
        ("a.csv.GZ", "", "csv"),
        ("a.Tab", "", "tsv"),
        ("a.ndjson", "k", "jsonl"),
        ("-", "{", "jsonl"),
        ("-", "key", "csv"),
        ("a.txt", "key", "csv"),
        ("a.txt", "", "jsonl"),
    ],
)
def test_the_format_follows_the_ending_then_the_beginning(path: str, start: str, kind: str) -> None:
    assert kind_of(path, start) == kind
