"""Failed runs, hints, control characters and ambiguous input, as a user of the commands meets them."""

import io
import json
import os
import shlex
import shutil

import pytest

import nokv
from nokv.backup.transfer.reading import LONG_LINE_CHARACTERS
from nokv.backup.transfer.rows import KINDS, Layout, read_rows, write_rows
from nokv.cli.hints import completed
from nokv.cli.main import cli
from nokv.cli.output import fitted, table, to_json
from tests.e2e.helpers.commands import call, follow_hint, ok

HOSTILE = "\x1b[2J\x1b]0;title\x07\x9b2J\u202e\x7f"


@pytest.fixture(autouse=True)
def databases(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("my data", "my seed"):
        with nokv.open(name) as db:
            db.put(b"k", HOSTILE.encode())


def rows(text, kind, **layout):
    return [row[:2] for row in read_rows(io.StringIO(text, newline=""), kind, "f", Layout(**layout))]


def is_harmless(text):
    return text.replace("\n", "").replace("\t", "").isprintable()


def test_the_summary_of_a_run_that_fails_before_its_first_stage_has_the_error(tmp_path):
    assert call("migrate", "run", "--workdir", "missing").returncode != 0
    summary = json.loads((tmp_path / "artifacts/migration/summary.json").read_text())
    assert not summary["ok"] and "missing" in summary["error"]


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "line",
    [
        "get k --dir 'my data'",
        "cluster up --dir 'my data' --detach",
        "sst show 'my data'",
        "put k v --workdir 'my seed'",
        "cert issue 'my ca' node",
        "get --no-such-option",
        "stores --db 'my data'",
        "help regoin",
        "man regoin",
        "migrate init --db 'my seed' --store 2",
        "cluster up --db new --seed 'my data'",
        "blob show 'my data'",
    ],
)
def test_a_hint_works_as_printed(line):
    ok("migrate", "init", "--workdir", "my seed")
    follow_hint(*shlex.split(line))
    assert not os.path.exists("my data/cluster.json")


@pytest.mark.parametrize("line", ["check --db 'my data'", "get k --db 'my data'", "put k v --workdir 'my data'"])
def test_the_hint_for_a_lost_log_repairs_the_directory(line):
    shutil.rmtree("my data/wal")
    follow_hint(*shlex.split(line))
    ok("check", "--db", "my data")


@pytest.mark.parametrize(
    ("hint", "line", "wanted"),
    [
        ("nokv region list", "region show 9 --dir 'a b'", "nokv region list --dir 'a b'"),
        ("see: nokv regions --db HOST:PORT", "x --coordinator=h:1", "see: nokv regions --coordinator h:1"),
        ("or: nokv repair", "get k --workdir d", "or: nokv repair --workdir d"),
        ("nokv cluster start s", "cluster drill pause s --dir c", "nokv cluster start s --dir c"),
        ("nokv import --from-leveldb l", "import l --workdir d", "nokv import --from-leveldb l --workdir d"),
        ("nokv import --from-leveldb l --db NEW", "get k --workdir l", "nokv import --from-leveldb l --db NEW"),
        ("nokv regions --db h:1", "get k --dir c", "nokv regions --db h:1"),
        ("nokv stores", "store drain 9", "nokv stores"),
        ("`nokv hot` shows it", "get k --db h:1 --tls-dir t", "`nokv hot --db h:1 --tls-dir t` shows it"),
        ("nokv blockers  # why", "put k v --db h:1", "nokv blockers --db h:1  # why"),
        ("nokv regions --db h:1", "get k --db h:1 --tls-dir t", "nokv regions --db h:1 --tls-dir t"),
        ("nokv root member list", "root member add 4=h:4 --addr h:1", "nokv root member list --addr h:1"),
        ("nokv stores", "migrate expand --addr h:1", "nokv stores"),
        ("nokv region recover", "store replace 1 --db h:1", "nokv region recover"),
        ("nokv backup create r --db HOST:PORT", "backup create r --db d", "nokv backup create r --db HOST:PORT"),
        ("nokv serve --coordinator-addr h:1", "x --db h:1 --tls-dir t", "nokv serve --coordinator-addr h:1"),
        ("nokv manifest show DIR", "manifest show --db d", "nokv manifest show DIR"),
        ("copy it: nokv export, nokv import", "serve --workdir d", "copy it: nokv export, nokv import"),
        ("nokv status shows the cause", "get k --db d", "nokv status shows the cause"),
    ],
)
def test_a_hint_gets_the_target_of_the_failed_command(hint, line, wanted):
    assert completed(hint, shlex.split(line), cli) == wanted


@pytest.mark.parametrize("kind", KINDS)
def test_an_export_to_a_terminal_is_harmless_and_reads_back(kind):
    stream, row = io.StringIO(newline=""), (HOSTILE.encode(), HOSTILE.encode(), None)
    write_rows([row], stream, kind, terminal=True)
    assert is_harmless(stream.getvalue()) and rows(stream.getvalue(), kind) == [row[:2]]
    screen, terminal = os.openpty()
    try:
        ok("export", os.ttyname(terminal), "--format", kind, "--workdir", "my data")
        os.write(terminal, b"END")
        shown = b""
        while not shown.endswith(b"END"):
            shown += os.read(screen, 1 << 16)
    finally:
        os.close(screen)
        os.close(terminal)
    assert b"key" in shown and is_harmless(shown.decode().replace("\r\n", "\n"))


def test_errors_tables_notes_and_json_are_harmless():
    assert is_harmless(call("get", "k", "--workdir", HOSTILE).stderr)
    assert is_harmless(ok("watch", "--times", 1, "get", "k", "--raw", "--workdir", "my data"))
    assert is_harmless(table(["name"], [[HOSTILE]]) + fitted(HOSTILE, io.StringIO()))
    assert is_harmless(text := to_json({"name": HOSTILE})) and json.loads(text) == {"name": HOSTILE}


@pytest.mark.parametrize("values", [['"To be', "or not", 'to be"'], ['"text"'], ['""'], ['"open'], ['"5" pipe']])
def test_a_tsv_whose_quotes_may_be_text_needs_an_option(values):
    text = "key\tvalue\n" + "".join(f"k\t{value}\n" for value in values)
    with pytest.raises(nokv.UsageError, match="--verbatim"):
        rows(text, "tsv")
    assert rows(text, "tsv", verbatim=True) == [(b"k", value.encode()) for value in values]


def test_a_tsv_with_quoted_cells():
    assert rows('key\tvalue\nk\t"a"\n', "tsv", quoted=True) == rows('"key"\t"value"\nk\t"a"\n', "tsv") == [(b"k", b"a")]
    stream, written = io.StringIO(newline=""), [(b"k", value, None) for value in (b"a\nb\tc", b'"a"', b"a\nb", b"a\tb")]
    write_rows(written, stream, "tsv")
    assert rows(stream.getvalue(), "tsv") == [row[:2] for row in written]


def test_import_tells_of_fields_and_rows_that_it_does_not_keep(tmp_path):
    with pytest.raises(nokv.UsageError, match="'ttl' would be ignored"):
        rows('{"key": "k", "value": "v", "ttl": 60}', "jsonl")
    (tmp_path / "f.jsonl").write_text('{"key": "k", "value": "v", "owner": 1, "expires_at_ms": 1500000000000}')
    assert "'owner' would not be stored" in call("import", "f.jsonl", "--workdir", "new").stderr
    assert "1 row had expired" in call("import", "f.jsonl", "--drop-fields", "--workdir", "new").stderr


@pytest.mark.parametrize("value", ['{"name": "Adé", "value": 1.10}', "[1, 1e400]", "5", "true", '{"b64": "", "n": 1}'])
def test_a_json_value_is_stored_as_it_is_written(value):
    assert rows(f'{{"key": "value", "value" : {value} }}\n', "jsonl") == [(b"value", value.encode())]


def test_a_key_column(tmp_path):
    (tmp_path / "f.csv").write_text('id;Name\n7;"Ada; L"\n')
    assert "--key-column" in call("import", "f.csv", "--workdir", "new").stderr
    assert "'id', 'Name'" in call("import", "f.csv", "--workdir", "new", "--key-column", "nr").stderr
    ok("import", "f.csv", "--workdir", "new", "--key-column", "id")
    assert json.loads(ok("get", "7", "--workdir", "new")) == {"id": "7", "Name": "Ada; L"}
    assert rows('{"id": 7, "ttl": 1}\n', "jsonl", key_column="id") == [(b"7", b'{"id": 7, "ttl": 1}')]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("kind", "start", "piece"),
    [
        ("jsonl", "[", '{"key":"a","value":"b"},'),
        ("jsonl", '{"key":"a","value":"b"}\n{"rows":[', '{"key":"a","value":"b"},'),
        ("jsonl", "", '{"key":"a","value":"b"}'),
        ("csv", "[", '{"key":"a","value":"b"},'),
        ("csv", "key,value\n", "a,b,"),
    ],
)
def test_a_long_line_that_is_no_row_is_refused_before_its_end(kind, start, piece):
    stream = io.StringIO(start + piece * (3 * LONG_LINE_CHARACTERS // len(piece)), newline="")
    with pytest.raises(nokv.UsageError):
        list(read_rows(stream, kind, "f"))
    assert stream.tell() < 2 * LONG_LINE_CHARACTERS


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", KINDS)
def test_a_long_row_is_read_whole(kind):
    stream, written = io.StringIO(newline=""), [(b"k", b"v," * LONG_LINE_CHARACTERS, None), (b"l", b"w", None)]
    write_rows(written, stream, kind)
    assert rows(stream.getvalue(), kind) == [row[:2] for row in written]
