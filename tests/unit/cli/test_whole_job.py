"""A command that exits with 0 has listed, imported, exported or restored everything, and has stored what was meant."""

import json
import os
import shlex
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import nokv
from nokv.backup.transfer import repeats, spool
from nokv.backup.transfer.directory import DirectoryRows
from nokv.cli.main import run
from nokv.env.platform import LINUX
from tests.e2e.helpers.commands import call, ok

AT = ("--db", "data")
NOKV = f"{shlex.quote(sys.executable)} -m nokv.cli"
SHELL = f"{shlex.quote(sys.executable)} -m nokv_shell.main data --write"
ROWS = {b"user:%03d" % n + b"k" * 70: b"%03d" % n * 50 for n in range(150)}


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    nokv.open("data").close()


def fill(pairs, family="plain"):
    with nokv.open("data") as db:
        db.family(family, create=True).put_many(pairs)


def stored(folder="data"):
    with nokv.open(folder, read_only=True) as db:
        return dict(db.scan())


def sh(line):
    return subprocess.run(["sh", "-c", line], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


# -- comments ---------------------------------------------------------------------------------------------------------
@pytest.mark.long(ci=True)
def test_a_comment_in_a_script_names_no_keys():
    fill(dict.fromkeys([b"a", b"b", b"c", b"admin", b"#"], b"1"))
    commands = shlex.quote("del a  # the admin's key\ndel b # admin")
    assert sh(f"{SHELL} -c {commands} -c 'del c #the admin'").returncode == 2
    assert stored().keys() == {b"c", b"admin", b"#"}


def test_a_step_may_end_in_a_comment():
    ok("txn", "put a 1  # the admin's\nput b '#' # and this", "# only a comment", *AT)
    assert stored() == {b"a": b"1", b"b": b"#"}


# -- arguments --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("word", ["0x52aB", "0X52", "@config"])
def test_an_ambiguous_argument_is_refused_with_the_form_for_its_text(word):
    Path("config").write_text("password")
    for words in (["put", "k", word], ["put", word, "v"], ["get", word], ["del", word], ["scan", "--start", word]):
        refused = call(*words, *AT)
        assert refused.returncode == 2 and "--text" in refused.stderr
    for step in (f"put k {word}", f"expect k {word}", f"del {word}"):
        refused = call("txn", step, *AT)
        assert refused.returncode == 2 and f'"{word}"' in refused.stderr
    assert stored() == {}
    ok("put", "a", word, "--text", *AT)
    ok("txn", f'put b "{word}"', 'put c @"config"', "put d @nobody", *AT)
    assert stored() == {b"a": word.encode(), b"b": word.encode(), b"c": b"password", b"d": b"@nobody"}


@pytest.mark.parametrize("word", ["text:42", "hex:3432", "b64:NDI=", 'b"42"', '"42"', 'typed:"42"'])
def test_a_word_in_another_notation_changes_no_other_key(word):
    fill({b"42": b"customer", word.encode(): b"draft"})
    for command in (["del"], ["get"], ["expire", "1ms"], ["put", "new"], ["count"], ["del", "--prefix"]):
        words = [*command, word] if command[-1] == "--prefix" else [command[0], word, *command[1:]]
        refused = call(*words, *AT)
        assert refused.returncode == 2 and "--text" in refused.stderr and "--decode" in refused.stderr
    ok("del", word, "--text", *AT)
    assert stored() == {b"42": b"customer"}


def test_del_takes_every_line_of_keys():
    keys = [
        b"a b",
        b"text:42",
        b"hex:red",
        b"hex:00",
        b"typed:int(5)",
        b"(1,2)",
        b"\xff\0",
        b"-x",
        b"@a",
        b'"q"',
        b"a\n",
    ]
    fill(dict.fromkeys(keys, b"1"))
    lines = ok("keys", *AT).splitlines()
    fill({b"42": b"1", b"q": b"1"})
    for line in lines:
        ok("del", "--decode", line, *AT)
    assert stored().keys() == {b"42", b"q"}


def test_a_value_in_quotes_is_text():
    ok("put", "name", '"Ada"', *AT)
    assert stored() == {b"name": b'"Ada"'}


@pytest.mark.long(ci=True)
def test_a_dash_as_text_is_refused_beside_input():
    Path("lines").write_text("a -\n")
    assert sh(f"{NOKV} put @k - --text --db data < lines").returncode == 2
    assert sh(f"cat lines | {NOKV} put @k - --text --db data").returncode == 2
    assert sh(f'while read k v; do {NOKV} put --text "$k" "$v" --db data || exit; done < lines').returncode == 0
    assert stored() == {b"a": b"-"}


@pytest.mark.long(ci=True)
def test_a_dash_takes_only_input_that_is_meant_for_it():
    Path("lines").write_text("a -\nb 2\n")
    Path("empty").touch()
    assert sh(f"{NOKV} put k - --db data").returncode == 2
    assert sh(f'while read k v; do {NOKV} put "$k" "$v" --db data || exit; done < lines').returncode == 2
    assert sh(f"{NOKV} put file - --db data < empty && echo x | {NOKV} put pipe - --db data").returncode == 0
    assert stored() == {b"file": b"", b"pipe": b"x\n"}


# -- listings ---------------------------------------------------------------------------------------------------------
@pytest.mark.long(ci=True)
def test_a_pipe_gets_every_row_with_its_whole_key_and_value():
    fill(ROWS)
    lines = [f"{key.decode()}  {value.decode()}" for key, value in ROWS.items()]
    assert ok("scan", *AT).splitlines() == lines
    assert ok("keys", "user:*", *AT).split() == [key.decode() for key in ROWS]
    assert len(json.loads(ok("scan", "--json", *AT))["rows"]) == len(ROWS)
    assert sh(f"{SHELL} -c scan").stdout.splitlines() == [*lines, "(150 shown)"]
    assert ok("scan", "--limit", 3, *AT).splitlines() == lines[:3]


def test_a_terminal_has_a_default_limit(capsys, monkeypatch):
    fill(ROWS)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for options, count in (([], 100), (["--limit", "0"], 150)):
        assert run(["keys", *options, *AT]) == 0
        printed = capsys.readouterr()
        assert len(printed.out.splitlines()) == count and ("more follow" in printed.err) == (count == 100)


def test_a_pipe_gets_every_prefix():
    fill({b"%c:%d" % (letter, n): b"v" for letter in b"abcdefghijklmnop" for n in range(2)})
    (family,) = json.loads(ok("du", "--json", *AT))["families"]
    assert len(family["prefixes"]) == 16


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("redirection", ["2>&-", "2>/dev/full"])
def test_a_note_that_cannot_be_printed_fails_nothing(redirection):
    if "full" in redirection and not os.path.exists("/dev/full"):
        redirection = "2</dev/null"
    fill(ROWS)
    for line in (
        f"{NOKV} scan --limit 1 --db data",
        f"{NOKV} export all.csv --db data",
        f"{NOKV} import all.csv --db new",
    ):
        assert sh(f"{line} {redirection}").returncode == 0
    assert stored("new") == ROWS
    assert sh(f"{SHELL} -c 'scan --limit 1' {redirection}").returncode == 0
    assert sh(f"{SHELL} -c 'get absent' {redirection}").returncode == 3


@pytest.mark.long(ci=True)
def test_a_result_that_cannot_be_printed_is_a_failure_and_no_bug():
    fill(ROWS)
    for line in (f"{NOKV} scan --db data", f"{NOKV} export - --db data", f"{NOKV} count --db data", f"{SHELL} -c scan"):
        done = sh(f"{line} >&-")
        assert done.returncode == 1 and done.stderr.count("standard output is closed") == 1, done.stderr
        assert "bug" not in done.stderr
    assert sh(f"{NOKV} put k v --db data >&- && {NOKV} export all.csv --db data >&-").returncode == 0


@pytest.mark.long(ci=True)
@pytest.mark.skipif(not LINUX or not shutil.which("bash"), reason="needs /proc and bash")
@pytest.mark.parametrize("bash", ["bash", "bash -o pipefail -s argument"])
def test_the_rest_of_a_piped_script_is_no_value(bash):
    Path("script").write_text(
        f'put() {{ {NOKV} put "$1" - --db data; }}\n'
        f"put rest\n(put subshell; true)\n{NOKV} import - --number-rows --db data\n"
        "printf 1 | put piped\nput redirected < <(printf 2)\n"
        f"printf 3 | sh -c {shlex.quote(f'{NOKV} put wrapped - --db data; true')}\n"
    )
    assert sh(f"cat script | {bash}").stderr.count("holds the rest of the script") == 3
    assert stored() == {b"piped": b"1", b"redirected": b"2", b"wrapped": b"3"}


# -- import -----------------------------------------------------------------------------------------------------------
@pytest.fixture(params=["spooled", "read twice"])
def small_limits(request, monkeypatch):
    monkeypatch.setattr(repeats, "MEMORY_BYTES_MAX", 10_000)
    monkeypatch.setattr(spool, "MEMORY_BYTES_MAX", 1000)
    if request.param == "read twice":
        monkeypatch.setattr(spool, "OPTIONAL_FREE_SHARE", 200_000 / shutil.disk_usage(".").free)


def test_a_repeated_key_stops_an_import_before_anything_is_stored(small_limits):
    fill({b"0": b"old"})
    rows = {b"%d" % n: b"%0100d" % n for n in range(4000)}
    text = "key,value\n" + "".join(f"{key.decode()},{value.decode()}\n" for key, value in rows.items())
    Path("rows.csv").write_text(text + "7,again\n")
    for options in ([], ["--dry-run"]):
        refused = call("import", "rows.csv", *options, *AT)
        assert refused.returncode == 2 and "the key 7" in refused.stderr and "--keep-last" in refused.stderr
        assert stored() == {b"0": b"old"}
    ok("import", "rows.csv", "--keep-last", *AT)
    assert stored() == {**rows, b"7": b"again"}

    Path("rows.csv").write_text(text)  # Keys that the target has are no repeats.
    assert ok("import", "rows.csv", *AT) == "4000 rows imported\n" and stored() == rows


def test_a_pipe_is_checked_before_it_is_stored(small_limits):
    os.mkfifo("pipe")
    text = "key,value\n" + "".join(f"{n},{n:0100}\n" for n in range(4000))
    for ending, code, count in (("bad\n", 2, 0), ("", 0, 4000)):
        writer = threading.Thread(target=Path("pipe").write_text, args=(text + ending,))
        writer.start()
        assert call("import", "pipe", *AT).returncode == code
        writer.join()
        assert len(stored()) == count


@pytest.mark.parametrize("field", ["unit", "kind", "schema_version"])
@pytest.mark.parametrize("template", ["{}\n", "[{}]"])
def test_a_field_that_would_be_dropped_stops_an_import(field, template):
    Path("rows.json").write_text(template.format(json.dumps({"key": "a", "value": "1", field: "kelvin"})))
    refused = call("import", "rows.json", *AT)
    assert refused.returncode == 2 and field in refused.stderr and stored() == {}
    ok("import", "rows.json", "--drop-fields", *AT)
    assert stored() == {b"a": b"1"}


def test_a_first_line_that_may_be_a_row_is_not_dropped():
    Path("rows.csv").write_text("Ada,1815\nGrace,1906\nAlan,1912\n")
    refused = call("import", "rows.csv", "--number-rows", *AT)
    assert refused.returncode == 2 and "--header" in refused.stderr and stored() == {}
    assert ok("import", "rows.csv", "--number-rows", "--header", *AT) == "2 rows imported\n"
    assert ok("import", "rows.csv", "--number-rows", "--columns", "name,born", *AT) == "3 rows imported\n"


# -- export -----------------------------------------------------------------------------------------------------------
def test_an_export_leaves_no_family_out_unasked():
    fill({b"user:1": b"Ada"})
    fill({}, "empty")
    assert ok("export", "-", *AT).count("\n") == 1
    fill({b"order:1": b"tea"}, "orders")
    refused = call("export", "all.jsonl", *AT)
    assert refused.returncode == 2 and "too: orders\n" in refused.stderr and not os.path.exists("all.jsonl")
    assert ok("export", "-", "--family", "plain", *AT) == ok("export", "-", "--prefix", "user:", *AT) != ""


def test_an_export_fails_if_its_header_has_no_column_for_an_expiry(monkeypatch):
    with nokv.open("data") as db:
        db.put(b"session", b"token", ttl_ms=3_600_000)
    monkeypatch.setattr(DirectoryRows, "expiring", lambda _self: False)  # as before another process wrote the row
    assert call("export", "all.csv", *AT).returncode == 4 and not os.path.exists("all.csv")


@pytest.mark.long(ci=True)
def test_an_export_fails_if_the_reader_of_its_file_stops():
    fill({b"%d" % n: b"x" * 1000 for n in range(1000)})
    os.mkfifo("pipe")
    assert sh(f"head -c 1 pipe & {NOKV} export pipe --db data").returncode == 1
    assert sh(f"({NOKV} scan --db data; echo $? >&2) | head -n 1").stderr == "0\n"
    assert sh(f"({SHELL} -c scan; echo $? >&2) | head -n 1").stderr == "0\n"
    assert sh(f"({SHELL} -c scan -c 'put a 1'; echo $? >&2) | head -n 1").stderr == "1\n"


# -- restore ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("option", ["--workdir", "--dir"])
@pytest.mark.parametrize("name", [".gitkeep", "CURRENT"])
def test_if_missing_does_not_take_other_files_for_a_database(option, name):
    ok("backup", "create", "backups", *AT)
    os.mkdir("volume")
    Path("volume", name).touch()
    refused = call("backup", "restore", "backups", option, "volume", "--if-missing")
    assert refused.returncode == 4 and "not empty" in refused.stderr
    assert "holds a database" in ok("backup", "restore", "backups", "--workdir", "data", "--if-missing")


@pytest.mark.long(ci=True)
def test_a_restored_cluster_is_skipped_and_gives_up_no_family_unasked():
    fill({b"user:1": b"Ada"})
    fill({b"order:1": b"tea"}, "orders")
    ok("backup", "create", "backups", *AT)
    restore = ["backup", "restore", "backups", "--dir", "c", "--stores", 1, "--meta-roots", 1, "--if-missing"]
    try:
        ok(*restore)
        assert "holds a cluster" in ok(*restore)
        assert "too: orders" in call("export", "-", "--db", "c").stderr
        assert ok("export", "-", "--prefix", "user:", "--db", "c") == ok("export", "-", "--family", "plain", *AT)
        assert "has a family orders too" in call("copy", "c", "copied", "--family", "orders").stderr
        assert not os.path.exists("copied")
    finally:
        ok("cluster", "down", "--db", "c")
    shutil.rmtree("c/store-1")
    assert call(*restore).returncode == 4
