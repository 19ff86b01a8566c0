"""The same words name the same rows in every command: at the prompt, in a script and as arguments of `nokv`."""

import base64
import json
import os
import re
import tempfile
from contextlib import chdir, contextmanager
from datetime import date
from unittest import mock
from uuid import UUID

import click
import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

import nokv
from nokv.api.codecs import key_codec
from nokv.api.literal import quote_text
from nokv.cli.host import PROMPT_VARIABLE
from nokv.cli.selection import Selection
from nokv.cli.shapes import value_shape
from nokv.cli.tree import context_of, every_command
from nokv.cli.words import Forms, on_screen
from nokv.cluster.keytext import format_key, is_text, owner_of, typed_text
from nokv.errors import NoKVError, UsageError
from nokv_shell.grammar import takes_bytes
from tests.e2e.helpers.commands import call
from tests.support.addresses import free_addresses
from tests.unit.shell.session import PIECES, Shell

ROUTES = ("prompt", "script", "nokv")
NAMES = st.sampled_from(["sam", "amy", "amanda", "am", "a b", "s", "text", "hex", "*", "é\n", "int(5)", "(1,2)"])
TEXT = NAMES | st.lists(st.sampled_from(PIECES), min_size=1, max_size=3).map("".join)
NUMBERS = st.integers(-2, 50) | st.integers(-(2**63), 2**63 - 1)
KEYS = {
    str: TEXT,
    bytes: st.binary(min_size=1, max_size=9),
    int: NUMBERS,
    date: st.dates(),
    UUID: st.uuids(),
    (str, int): st.tuples(NAMES, NUMBERS),
    (int, str): st.tuples(NUMBERS, TEXT),
}
VALUES = [
    TEXT.map(str.encode),
    st.binary(max_size=9),
    NUMBERS.map(key_codec(int).encode),
    st.dictionaries(TEXT, NUMBERS, max_size=2).map(lambda record: json.dumps(record).encode()),
]


@st.composite
def families(draw):
    """Draw the rows of a family with one kind of keys and one of values, and some prefixes for it."""
    kind = draw(st.sampled_from([(str, int), *KEYS]))
    codec = key_codec(kind)
    records = draw(st.dictionaries(KEYS[kind], draw(st.sampled_from(VALUES)), min_size=1, max_size=5))
    rows = {codec.encode(key): value for key, value in records.items()}
    assume(not any(map(owner_of, rows)))  # Writes of these rows are refused (test_corrections.py).
    parts = [codec.encode_bound(key[:1]) for key in records if isinstance(key, tuple)]
    return rows, draw(st.sampled_from([*parts, *rows, *(key[:2] for key in rows), b"sam", b"s", b"u"]))


def _in_this_process(words, sink, *, reads_input, interactive):
    with mock.patch.dict(os.environ, {PROMPT_VARIABLE: "1" * interactive}):
        return call(*words).returncode


@contextmanager
def running(route, rows):
    """Store the rows in a new directory. Yield a function that runs a command, and returns None if that is refused."""

    def run(command, *printed):
        try:
            if route != "nokv":
                return shell(" ".join([command, *printed, "--family", "f"]))
            where = ["--family", "f", *([] if command.startswith("copy") else ["--db", "data"])]
            notation = [] if command == "txn" else ["--decode"]
            done = call(*command.split(), *printed, *notation, *where)
            return None if done.returncode else done.stdout
        except NoKVError:
            return None

    with (
        tempfile.TemporaryDirectory() as folder,
        chdir(folder),
        mock.patch("nokv_shell.child.run_child", _in_this_process),
    ):
        with nokv.open("data") as db:
            db.family("f", create=True).put_many(rows)
        shell = Shell()
        shell.session.interactive = route == "prompt"
        shell.session.forms = Forms.NAMED if route == "prompt" else Forms.NONE
        shell.session.allow_writes(route != "nokv")
        try:
            yield run
        finally:
            shell.session.close()


def rows_of(directory):
    with nokv.open(directory, read_only=True) as db:
        return dict(db.family("f").scan())


def check_selection(route, rows, prefix):
    word, wanted = format_key(prefix), {key: value for key, value in rows.items() if key.startswith(prefix)}
    commands = ("scan --json", "count", "export saved.jsonl", "copy data copied", "del")
    with running(route, rows) as run:
        answers = scanned, count, *_ = [run(f"{command} --prefix", word) for command in commands]
        if None in answers:
            assert answers == [None] * 5 and rows_of("data") == rows
            assert is_text(prefix) and any(map(typed_text, wanted))
            return
        assert not (is_text(prefix) and wanted and all(map(typed_text, wanted))), "text has selected typed keys"
        assert [base64.b64decode(row["key"]["b64"]) for row in json.loads(scanned)["rows"]] == sorted(wanted)
        assert int(count) == len(wanted) and rows_of("copied") == wanted
        assert rows_of("data").keys() == rows.keys() - wanted.keys()
        assert call("import", "saved.jsonl", "--db", "saved", "--family", "f").returncode == 0
        assert rows_of("saved") == wanted


def check_writing_back(route, rows):
    """Give each key the value of the next one, by `put` and then by `txn`, in the words that a terminal shows."""
    with running(route, rows) as run:
        for is_txn in (False, True):
            first, *others = rows.values()
            rows = dict(zip(rows, [*others, first], strict=True))
            for key, value in rows.items():
                words = format_key(key), on_screen(value)
                step = f"put {words[0]} {words[1]}"
                command = ("txn", step if route == "nokv" else quote_text(step)) if is_txn else ("put", *words)
                assert run(*command) is not None
            assert rows_of("data") == rows


def has_one_shape(family):
    return len({value_shape(value) for value in family[0].values()}) == 1


ORDERS = {key_codec((str, int)).encode((name, 1)): key_codec(int).encode(len(name)) for name in ("amanda", "sam")}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("route", ROUTES)
@settings(max_examples=60, deadline=None)
@given(families())
def test_all_commands_select_the_same_rows(route, family):
    check_selection(route, *family)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("route", ROUTES)
@settings(max_examples=40, deadline=None)
@given(families().filter(has_one_shape))
@example(({b"text": b"hex", b"int(5)": b"int(5)"}, b""))
@example(({b"#": b"##", b"##": b"sam"}, b""))
def test_what_is_printed_can_be_written_back(route, family):
    check_writing_back(route, family[0])


@pytest.mark.sample(1)
@pytest.mark.parametrize("route", ROUTES)
def test_the_orders_of_one_customer(route):
    check_selection(route, ORDERS, b"sam")
    check_selection(route, ORDERS, b"ssam\0")
    check_writing_back(route, ORDERS)


def test_every_key_of_every_command_goes_through_the_one_parser(tmp_path, monkeypatch):
    def meaning(_selection, word, **_):
        raise UsageError(f"parsed as {word.typed!r}")

    monkeypatch.chdir(tmp_path)
    nokv.open("data").close()
    monkeypatch.setattr(Selection, "meaning", meaning)
    (address,), tried = free_addresses(1), set()
    for path, _ in every_command():
        parameters = context_of(path).command.params
        names = {one.name for one in parameters}
        for parameter in parameters:
            looks_like_a_key = re.search(r"(?i)(\b|_)(keys?|prefix)\b", f"{parameter.name} {parameter.metavar}")
            if parameter.type is click.STRING and looks_like_a_key:
                assert takes_bytes(parameter), f"the shell does not take {parameter.name} of {path} for a key"
            if not takes_bytes(parameter) or parameter.name == "value":
                continue
            words = [*path, "--typed", *(["--db", "data" if "workdir" in names else address] if "db" in names else [])]
            for one in parameters:
                if one is parameter:
                    words += [one.opts[0]] * isinstance(one, click.Option) + ['("ada",)']
                elif one.required:
                    words.append("data" if one.name == "source" else "1")
            assert r"parsed as b'sada\x00'" in call(*words).stderr, words
            tried.add(path[0])
    assert tried >= {"scan", "count", "export", "copy", "del", "region"}
