"""Tables as other programs write and read them: readable exports, named columns, folders, and bounded memory."""

import csv
import gzip
import io
import json
import re
import shlex
import subprocess
import sys
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import nokv
from nokv.backup.transfer import long_lines, parquet, parquet_sizes, reading
from nokv.backup.transfer.key_columns import KeyColumns
from nokv.backup.transfer.rows import KINDS, Layout, read_rows, write_rows
from nokv.env.platform import LINUX
from tests.e2e.helpers.commands import call, ok


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def imported(*words, into="db"):
    """Import a table, and return the stored pairs and the notes."""
    done = call("import", *words, "--workdir", into)
    assert done.returncode == 0, done.stderr
    with nokv.open(into, read_only=True) as db:
        return dict(db.scan()), done.stderr


def objects(*words, into="db"):
    pairs, said = imported(*words, "--number-rows", into=into)
    return [json.loads(value) for value in pairs.values()], said


def refused(*words):
    done = call("import", *words, "--workdir", "refused")
    assert done.returncode == 2, done.stderr
    return done.stderr


def write_part(path, **columns):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(columns), path)


# -- export -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("name", "separator"), [("f.csv", ","), ("f.tsv", "\t")])
def test_an_export_counts_the_cells_that_it_changes_and_can_leave_them(name, separator):
    def export(*options):
        said = call("export", name, "--force", "--db", "source", *options).stderr
        with open(name, newline="", encoding="utf-8") as file:
            return [row["value"] for row in csv.DictReader(file, delimiter=separator)], said

    plain = ["-5", "+1.5", "-.5e-3", "-1,50", 'a "b"', ""]
    escaped = ["=1+1", "-1+1", "see you ;-)", "a\rb", "a\r\n\t- b", "text:-5", "b64:YQ=="]
    pairs = {b"%02d" % number: text.encode() for number, text in enumerate(plain + escaped)}
    with nokv.open("source") as db:
        db.put_many(pairs)
    cells, said = export()
    assert [cell for cell, text in zip(cells, plain + escaped, strict=True) if cell == text] == plain
    assert "7 cells" in said and "--verbatim" in said
    assert imported(name)[0] == pairs
    cells, said = export("--verbatim")
    assert cells == plain + escaped and "warning" not in said
    assert imported(name, "--verbatim", into="verbatim")[0] == pairs
    ok("put", "z", "hex:ff", "--decode", "--db", "source")
    cells, said = export("--verbatim")
    assert cells[-1] == "b64:/w==" and "1 cell of binary data" in said


def test_a_number_that_an_earlier_release_escaped_reads_back():
    assert list(read_rows(io.StringIO("key,value\nk,text:-5\n"), "csv", "f")) == [(b"k", b"-5", None)]


# -- headers ----------------------------------------------------------------------------------------------------------
def test_a_table_without_a_header():
    Path("f.csv").write_text("5.1,x,setosa\n4.9,y,virginica\n")
    assert re.search("(?s)5.1, x.*--columns", refused("f.csv", "--number-rows"))
    found, said = objects("f.csv", "--columns", "Length,-,kind")
    assert found == [{"Length": "5.1", "kind": "setosa"}, {"Length": "4.9", "kind": "virginica"}]
    assert "header" not in said
    assert "no column 'id'" in refused("f.csv", "--columns", "a,b,c", "--key-column", "id")
    Path("f.csv").write_text("Ada;London\nGrace;Arlington\n")
    assert "the header is 'Ada, London'" in objects("f.csv")[1]
    assert "--separator semicolon" in refused("f.csv", "--columns", "a,b", "--number-rows")


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["f.csv", "f.parquet"])
def test_the_hint_for_duplicate_names_works(name):
    Path("f.csv").write_text("id;my note;my note\n1;a;b\n")
    pq.write_table(pa.table([["1"], ["a"], ["b"]], ["id", "my note", "my note"]), "f.parquet")
    options = shlex.split(re.search("to rename them: ([^;\n]*)", refused(name, "--number-rows"))[1])
    assert objects(name, *options)[0] == [{"id": "1", "my note": "a", "my note_3": "b"}]


def test_columns_choose_keys_and_values_from_parquet():
    write_part("t/0.parquet", a=["v"], b=[1], c=["k"])
    assert imported("t", "--columns", "value,-,key")[0] == {b"k": b"v"}
    assert "there are 3 columns" in refused("t", "--columns", "key,value")
    write_part("t/1.parquet", c=["k"], b=[1], a=["v"])
    assert "columns differ" in refused("t", "--columns", "value,-,key")


@pytest.mark.parametrize("separator", ",;\t|")
def test_separators_and_line_breaks_inside_cells_do_not_make_a_title(separator):
    for cell in ("f() {\n\ta;b\n\tc;d\n\te;f\n}", '"x"\n' + "| a | b |\n" * 30, "a\r\nb,c\r\nd,e", "  indented"):
        for header in (["text"], ["id", "text"], ["text", "weight\n(kg)"]):
            table = [dict.fromkeys(header, "") | {"text": cell}] * 3
            stream = io.StringIO(newline="")
            csv.writer(stream, delimiter=separator).writerows([header, *(row.values() for row in table)])
            for key_column in ((), "text"):
                stream.seek(0)
                found = read_rows(stream, "csv", "f", Layout(key_column=key_column, number_rows=True, quoted=True))
                assert [json.loads(row[1]) for row in found] == table


def test_a_title_is_still_noticed_above_cells_of_several_lines():
    text = 'Report\n"of\nMarch"\nid;text\n' + '1;"a\nb\nc\nd"\n' * 3
    with pytest.raises(nokv.UsageError) as caught:
        list(read_rows(io.StringIO(text), "csv", "f", Layout(number_rows=True)))
    assert "--skip-lines 3;" in caught.value.hint


@pytest.mark.parametrize("title", ["Customer", "customer;;", "Customer, March"])
def test_a_title_that_names_the_key_column_is_noticed(title):
    text = f'{title}\n\n"customer";city\nc1;Oslo\n'
    with pytest.raises(nokv.UsageError) as caught:
        list(read_rows(io.StringIO(text), "csv", "f", Layout(key_column="customer")))
    assert "--skip-lines 2;" in caught.value.hint


@pytest.mark.parametrize("layout", [Layout(key_column="ID"), Layout(number_rows=True)])
@pytest.mark.parametrize(("separator", "name"), [("\t", 'width, "'), (";", 'width,"'), (",", 'width|"')])
def test_a_quote_after_another_separator_is_part_of_a_name(separator, name, layout):
    row = {"id": "a", name: "24", "weight, kg" if separator == "\t" else "weight": "3"}
    text = f"{separator.join(row)}\n{separator.join(row.values())}\n"
    found = read_rows(io.StringIO(text), "tsv" if separator == "\t" else "csv", "f", layout)
    assert [json.loads(value) for _, value, _ in found] == [row]


# -- folders and pandas -----------------------------------------------------------------------------------------------
@pytest.mark.parametrize("log", ["_delta_log/0.json", ".hoodie/hoodie.properties", "metadata/v1.metadata.json"])
def test_no_part_of_a_table_with_a_log_is_imported_in_silence(log):
    write_part("t/data/day=a/0.parquet", n=[1])
    Path("t", log).parent.mkdir()
    Path("t", log).write_text("{}")
    Path("link").symlink_to("t/data")
    for path in (".", "t", "t/data", "t/data/day=a/", "link", "t/data/day=a/0.parquet"):
        assert "rows that were deleted" in refused(path, "--number-rows")
    assert objects("t", "--ignore-table-log")[0] == [{"n": 1, "day": "a"}]


def test_one_partition_does_not_lose_the_column_of_its_path(monkeypatch):
    write_part("t/day=a/0.parquet", n=[1])
    write_part("whole/day=a/0.parquet", n=[1], day=["a"])
    for path in ("t/day=a/0.parquet", "t/day=a"):
        assert "'day' of its path would not be stored" in refused(path, "--number-rows")
        assert objects(path, "--drop-fields")[0] == [{"n": 1}]
    assert objects("whole/day=a/0.parquet")[0] == [{"n": 1, "day": "a"}]
    monkeypatch.chdir("t/day=a")
    assert "'day' of its path" in refused("0.parquet", "--number-rows")


def test_a_description_of_plain_files_is_no_iceberg_table():
    write_part("exports/0.parquet", n=[1])
    Path("metadata").mkdir()
    Path("metadata/sales.metadata.json").write_text('{"title": "Sales"}')
    assert objects("exports")[0] == [{"n": 1}]
    Path("metadata/sales.metadata.json").write_text('{"format-version": 2, "table-uuid": "1"}')
    assert "Iceberg" in refused("exports", "--number-rows")


def test_files_without_rows_do_not_block_a_folder():
    write_part("t/0.parquet", n=[1])
    write_part("t/1.parquet", n=[])
    write_part("t/2.parquet")
    Path("t/3.parquet").touch()
    Path("t/README.md").write_text("Sales")
    found, said = objects("t")
    assert found == [{"n": 1}] and "t/3.parquet, t/README.md" in said
    Path("t/3.parquet").write_bytes(bytes(100))
    assert "t/3.parquet: this cannot be read" in refused("t", "--number-rows")


def test_the_user_gives_the_types_that_no_file_records():
    write_part("t/zip=10115/paid=false/town=Berlin/0.parquet", n=[1])
    assert re.findall(r"warning.*'(\w+)'.*--partition-type", objects("t")[1]) == ["zip", "paid"]
    found, said = objects("t", "--partition-type", "zip:str", "--partition-type", "paid:bool")
    assert found == [{"n": 1, "zip": "10115", "paid": False, "town": "Berlin"}] and not said
    for option, says in (("town:int", "not of the type"), ("n:int", "no partition column"), ("zip", "NAME:TYPE")):
        assert says in refused("t", "--number-rows", "--partition-type", option)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("backend", [None, "numpy_nullable", "pyarrow"])
def test_a_folder_of_pandas_is_imported_like_its_single_file(backend):
    import pandas

    columns = {
        "zip": ["10115", None],
        "paid": [False, True],
        "year": [-1, 2**62],
        "rate": [1.0, 2.5],
        "price": [Decimal(1), Decimal(2)],
        "day": [date(2024, 1, 2)] * 2,
        "at": [datetime(2024, 1, 2, 3), datetime(2024, 1, 2, 3, 4, 5, 6)],
        "utc": [datetime(2024, 1, 2, 3, tzinfo=UTC)] * 2,
        "fine": [pandas.Timestamp("2024-01-02 03:04:05.000000007")] * 2,
    }
    table = pandas.DataFrame({"n": [0, 1], **columns})
    if backend:
        table = table.convert_dtypes(dtype_backend=backend)
    table.to_parquet("f.parquet")
    table.to_parquet("t", partition_cols=list(columns))
    found, said = imported("t", "--key-column", "n")
    assert found == imported("f.parquet", "--key-column", "n", into="single")[0] and "warning" not in said


@pytest.mark.long(ci=True)
def test_keys_and_values_with_any_index_of_pandas():
    import pandas

    table = pandas.DataFrame({"key": list("abc"), "value": list("123")})
    shuffled = table.iloc[[2, 0, 1]]
    for number, frame in enumerate([shuffled, table.rename_axis("row"), shuffled.set_index("key", append=True)]):
        frame.to_parquet("f.parquet")
        is_named = frame.index.name is not None
        if is_named:
            assert "'row' of pandas would not be stored" in refused("f.parquet")
        found, _ = imported("f.parquet", *["--drop-fields"] * is_named, into=f"db{number}")
        assert found == {b"a": b"1", b"b": b"2", b"c": b"3"}
    table.set_axis(["Ada", "Grace", "Alan"]).to_parquet("f.parquet")
    assert "--drop-fields" in refused("f.parquet")


# -- memory -----------------------------------------------------------------------------------------------------------
LONG = "x" * 10_000
PACKED_COLUMNS = {
    "numbers": ([[0] * 500] * 300, None),
    "late numbers": ([[]] * 3000 + [[0] * 500] * 100, None),
    "text": ([LONG] * 300, None),
    "late text": ([None, "a"] * 200 + [LONG] * 300, pa.large_string()),
    "categories": ([LONG] * 300, pa.dictionary(pa.int32(), pa.string())),
    "nested text": ([{"a": []}] + [{"a": [LONG]}] * 300, None),
    "maps": ([[("a", LONG)]] * 300, pa.map_(pa.string(), pa.string())),
    "fixed": ([LONG.encode()] * 300, pa.binary(len(LONG))),
    "prefixes": ([LONG] * 300, None),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", PACKED_COLUMNS)
def test_batches_are_small_however_well_the_rows_are_packed(name, monkeypatch):
    monkeypatch.setattr(parquet_sizes, "BATCH_BYTES", 100_000)
    monkeypatch.setattr(parquet_sizes, "REPEATED_BYTES_MAX", 200_000)
    cells, kind = PACKED_COLUMNS[name]
    encoding = {"use_dictionary": False, "column_encoding": {"cell": "DELTA_BYTE_ARRAY"}} if name == "prefixes" else {}
    file = io.BytesIO()
    pq.write_table(pa.table({"n": range(len(cells)), "cell": pa.array(cells, kind)}), file, **encoding)
    options = parquet.ReadOptions(KeyColumns(["n"]), None, {}, pytest.fail)
    before = pa.total_allocated_bytes()
    numbers = []
    for batch in parquet.read_parquet(file, "f", options):
        assert pa.total_allocated_bytes() - before < 2_000_000
        assert sum(len(value) + 50 * value.count(b"0,") for _, value, _ in batch) < 150_000
        numbers += [int(key) for key, _, _ in batch]
    assert numbers == list(range(len(cells)))


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(reading, "BATCH_CHARACTERS", 30)
    monkeypatch.setattr(reading, "LONG_LINE_CHARACTERS", 50)
    monkeypatch.setattr("nokv.backup.transfer.json_array.CHUNK_CHARACTERS", 50)
    monkeypatch.setattr(long_lines, "PIECE_CHARACTERS", 50)
    monkeypatch.setattr(long_lines, "IN_MEMORY_BYTES_MAX", 500)
    monkeypatch.setattr(long_lines, "ROW_BYTES_MAX", 1200)


LONG_ROWS = [
    ("csv", "key,value\na,b\nk,", Layout()),
    ("csv", "\n\nk,", Layout(columns=("key", "value"), skip=2)),
    ("jsonl", '\n\n{"key": "k", "value": "', Layout()),
    ("json", '[\n\n{"key": "k", "value": "', Layout()),
    ("csv", 'key,value\n\nk,"' + "x" * 40 + "\n", Layout(cell_characters_max=1000)),
]


@pytest.mark.parametrize(("kind", "start", "layout"), LONG_ROWS)
def test_a_row_beyond_the_limit_is_refused_before_its_end(small_limits, kind, start, layout):
    stream = io.StringIO(start + "x" * 10_000)
    with pytest.raises(nokv.UsageError, match=r"f:3: .*(too long|not closed)"):
        list(read_rows(stream, kind, "f", layout))
    assert stream.tell() < 2500


@pytest.mark.parametrize("kind", KINDS)
def test_escapes_do_not_count_towards_the_limit(small_limits, kind):
    written = [(b"k", byte * 1000, None) for byte in (b"\xff", b"\1", b'"', b"\\", b"x")]
    stream = io.StringIO(newline="")
    write_rows(written, stream, kind)
    stream.seek(0)
    assert list(read_rows(stream, kind, "f")) == written


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_long_line_may_end_anywhere_in_a_piece(small_limits, end):
    for length in range(40, 160):
        stream = io.StringIO(f"k,{'x' * length}{end}" * 3, newline="")
        found = read_rows(stream, "csv", "f", Layout(columns=("key", "value")))
        assert list(found) == [(b"k", b"x" * length, None)] * 3


CAPPED_COMMAND = """
import resource, sys
from nokv.cli.main import run
resource.setrlimit(resource.RLIMIT_DATA, (200 << 20, 200 << 20))
sys.exit(run(sys.argv[1:]))
"""


@pytest.mark.long(ci=True)
@pytest.mark.skipif(not LINUX, reason="only Linux applies this limit to mapped memory")
@pytest.mark.parametrize(("kind", "start"), [row[:2] for row in LONG_ROWS if row[2] == Layout()])
def test_a_row_beyond_the_memory_gets_a_plain_refusal(kind, start):
    Path("f.gz").write_bytes(gzip.compress(start.encode()) + gzip.compress(b"x" * (1 << 20)) * 130)
    command = [sys.executable, "-c", CAPPED_COMMAND, "import", "f.gz", "--format", kind, "--workdir", "db", "--dry-run"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and "f.gz:3: this row is too long for the available memory" in done.stderr
