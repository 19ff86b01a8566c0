"""Tests of the shell without a terminal: parsing, help, reads and writes, output formats and unsafe bytes."""

import json
import re
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prompt_toolkit.application import create_app_session
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput

import nokv
from nokv.api.literal import format_literal
from nokv.cli.argument_bytes import Notation, parse_bytes
from nokv.cli.main import COMMANDS, run
from nokv.cli.tree import every_command
from nokv.cli.words import Forms, commands_of, is_complete, readable
from nokv.engine.directory.mode import ModeRecord, write_mode
from nokv.env.files import OsFiles
from nokv.errors import NoKVError, NotFound, NotSupported, PreconditionFailed, ReadOnly, UsageError
from nokv_shell.commands import OWN, all_commands
from nokv_shell.grammar import parse
from nokv_shell.lexer import NoKVLexer
from nokv_shell.lookup import Lookup
from nokv_shell.runner import run_interruptibly
from nokv_shell.script import run_lines
from nokv_shell.sinks import Sink
from nokv_shell.terminal import history_path, interact, open_history
from tests.unit.shell.session import PIECES, Shell, offered, stored


@pytest.fixture
def shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shell]:
    root = Path(__file__).parents[3]
    monkeypatch.setenv("PYTHONPATH", f"{root}:{root / 'shell'}")
    monkeypatch.chdir(tmp_path)
    nokv.open("data").close()
    made = Shell()
    made("\\writemode on")
    yield made
    made.session.close()


BYTES = st.binary(max_size=40) | st.lists(st.sampled_from(PIECES), max_size=4).map(
    lambda parts: "".join(parts).encode()
)


@given(key=BYTES, value=BYTES)
def test_what_is_printed_can_be_typed(key: bytes, value: bytes) -> None:
    for shown in (format_literal, readable):
        command = parse(f"put {shown(key)} {shown(value)}")
        assert command is not None
        assert [parse_bytes(word, "key", Notation.ENCODED) for word in command.words()] == [key, value]


@pytest.mark.parametrize("word", ["hex:00ff", "b64:AP8=", 'b"\\x00"', "text:@file", '{"a": [1, "} | b"]}'])
def test_both_programs_read_a_value_alike(shell: Shell, word: str) -> None:
    Path("file").write_bytes(b"\xff\n")
    shell(f"put k {word}")
    assert stored() == {b"k": parse_bytes(word, "value", Notation.ENCODED)}


@pytest.mark.parametrize(("word", "decoded"), [("0x00ff", b"\0\xff"), ("@file", b"\xff\n")])
def test_an_ambiguous_word_is_decoded_only_on_request(shell: Shell, word: str, decoded: bytes) -> None:
    Path("file").write_bytes(b"\xff\n")
    with pytest.raises(UsageError, match="may mean this text or") as refused:
        shell(f"put k {word}")
    as_text, as_bytes = re.findall(r"(\S+) for the text, or (\S+) for", refused.value.hint)[0]
    shell(f"put text {as_text}")
    shell(f"put bytes {as_bytes}")
    shell.session.forms = Forms.ALL
    shell(f"put k {word}")
    assert stored() == {b"text": word.encode(), b"bytes": decoded, b"k": decoded}


def test_words_of_the_first_release_are_still_text(shell: Shell) -> None:
    for word in ("@alice", "text:1", "hex:red", "a|b", "|", ">", "-5", "-", "-h", "{user}:1", "[1]x", "{", "it's", "~"):
        shell(f"put {word} {word}")
        assert stored()[word.encode()] == word.encode()
    shell("put quoted 'hex:00'")
    shell.session.forms = Forms.NONE
    shell("put verbatim hex:00")
    assert stored()[b"quoted"] == stored()[b"verbatim"] == b"hex:00"


@given(st.text(max_size=60))
def test_any_line_is_parsed_or_refused(line: str) -> None:
    assert "".join(text for _, _, text in NoKVLexer().get_tokens_unprocessed(line)) == line
    try:
        parse(line)
    except UsageError:
        pass  # refused with a typed error: that is the other allowed outcome


def test_the_outdated_keys_of_a_promoted_directory_are_not_read(shell: Shell) -> None:
    shell("put a 1")
    shell("\\writemode off")
    write_mode("data", ModeRecord("cluster", store_id=1, region_id=1, peer_id=101), OsFiles())
    for line in ("get a", "scan"):
        with pytest.raises(NotSupported, match="part of a cluster"):
            shell(line)


def test_put_get_scan_count_delete(shell: Shell) -> None:
    for i in range(25):
        assert shell(f"put user:{i:02} v{i}") == "ok\n"
    assert shell("get user:03") == "v3\n"
    assert "(25 shown)" in shell("scan user:") and "more follow" in shell("scan user: --limit 20")
    assert shell("scan user: --limit 2 --reverse").splitlines()[0].split() == ["user:24", "v24"]
    assert shell("scan --start user:01 --end user:03 --keys").splitlines()[:2] == ["user:01", "user:02"]
    assert shell("count user:") == "25\n"
    shell("del user:03")
    with pytest.raises(NotFound):
        shell("get user:03")


def test_the_words_of_a_comment_are_no_keys(shell: Shell) -> None:
    shell("\\writemode on")
    for key in ("user", "admin", "a#b", "#tag", "#other", "#"):
        shell(f'put "{key}" 1')
    shell.session.interactive = True
    pasted = "del user  # the \"admin\nget admin > out.txt  ## it's | admin\nget a#b # --json"
    assert [shell(line) for line in commands_of(pasted)] == ["ok\n", "", "1\n"]
    with pytest.raises(UsageError, match="may begin a comment"):
        shell("del user #the admin")
    shell("del a#b #tag #other")
    assert shell("count") == "2\n" and shell("clear").startswith("\x1b[")

    shell.session.interactive = False
    shell('del "#" # admin')
    assert shell("keys") == "admin\n(1 shown)\n"
    with pytest.raises(UsageError, match="empties the screen"):
        shell("clear")


@pytest.mark.parametrize("output", ["", "--json", "--output jsonl", "| cat"])
def test_a_list_that_ends_early_says_so(shell: Shell, capsys: pytest.CaptureFixture[str], output: str) -> None:
    shell("\\writemode on")
    for key in "abc":
        shell(f"put list:{key} 1")
    for limit, command in [(2, "scan list:"), (3, "scan list:"), (2, "keys list:*")]:
        shell(f"{command} --limit {limit} {output}")
        assert ("more follow" in capsys.readouterr().err) == (limit == 2)
        assert run([*f"{command} --limit {limit} --db data {output.removesuffix('| cat')}".split()]) == 0
        assert ("more follow" in capsys.readouterr().err) == (limit == 2)


@pytest.mark.parametrize("line", ["put a b", "watch put a b", "txn 'put a b'", "migrate init", "repair", "begin"])
def test_writes_are_refused_until_allowed(shell: Shell, line: str) -> None:
    shell("\\writemode off")
    with pytest.raises(ReadOnly) as refused:
        shell(line)
    assert "\\writemode on" in refused.value.hint
    assert stored() == {}


def test_commands_as_users_of_redis_type_them(shell: Shell) -> None:
    for line in ("SET user:1 Ada", "PUT user:2 |", "Put other X", "BEGIN", "DEL user:2 other", "ROLLBACK"):
        shell(line)
    assert stored() == {b"user:1": b"Ada", b"user:2": b"|", b"other": b"X"}
    assert shell("keys *").split("\n")[:3] == ["other", "user:1", "user:2"]
    assert shell("KEYS user:[^1]") == "user:2\n(1 shown)\n"
    assert "total" in shell("EXPLAIN GET other")
    for line in ("begin", "del user:1 other", "del --prefix user:"):
        shell(line)
    assert shell("count") == "0\n" and len(stored()) == 3
    shell("commit")
    assert stored() == {}


def test_json_output(shell: Shell) -> None:
    shell("put a b")
    document = json.loads(shell("get a --output json"))
    assert document["schema_version"] == 1
    assert document["value"] == {"b64": "Yg==", "text": "b"}
    shell("\\set output json")
    assert json.loads(shell("scan"))["rows"][0]["key"]["text"] == "a"


def test_hostile_bytes_never_reach_the_terminal_raw(shell: Shell) -> None:
    shell('put "\\x1b]0;owned\\x07" b"\\x1b[2J\\xff"')
    assert "\x1b" not in shell("scan") + shell('get b"\\x1b]0;owned\\x07"')


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("gett a", "did you mean get?"),
        ("scan --limti 3", "did you mean --limit?"),
        ("get", "get KEY"),
        ("scan --limit", "help scan"),
        ("put a {'b': 1}", "not valid JSON"),
        ("region splt", "did you mean split?"),
        ('put a "open', ""),
        ("put a “two words”", "straight"),
        ("put a 'tis", '"..."'),
        ("put a 'rock 'n' roll'", '"..."'),
        ("scan --limit x", ""),
        ("scan a --start b", ""),
    ],
)
def test_mistakes_are_explained(shell: Shell, line: str, hint: str) -> None:
    with pytest.raises(UsageError) as refused:
        shell(line)
    assert hint in refused.value.hint


def test_every_command_has_help_whose_examples_parse(shell: Shell) -> None:
    assert set(all_commands()) - {"top"} <= set(shell("help").split())
    for name in [*OWN, *(" ".join(path) for path, _ in every_command())]:
        examples = shell(f"help {name}").partition("Example")[2].splitlines()[1:]
        assert examples and all(parse(line) for line in examples if line.strip().startswith(name)), name


def test_a_new_command_works_in_the_shell(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(COMMANDS, "tally", ("nokv.cli.commands.data.keys:count", "A new one."))
    assert "tally" in shell("help") and offered(shell, "tal") == ["tally"]
    assert offered(shell, "tally --pre") == ["--prefix"]


def test_commands_answer_as_nokv_does(shell: Shell, capsys: pytest.CaptureFixture[str]) -> None:
    shell("put a hex:ff")
    for line in ("get a", "scan", "count", "status", "regions", "digest"):
        assert run([*line.split(), "--workdir", "data", "--json"]) == 0
        assert shell(f"{line} --json") == capsys.readouterr().out
    with pytest.raises(NotSupported):
        shell("stores")


@pytest.mark.long(ci=True)
def test_a_command_of_its_own_gets_the_directory_and_gives_its_error_back(shell: Shell) -> None:
    with pytest.raises(PreconditionFailed, match="nothing was written"):
        shell("txn 'put b 1' 'expect a 1'")
    shell("put a 1")
    assert stored() == {b"a": b"1"}


def test_a_transaction_is_seen_by_others_when_it_commits(shell: Shell) -> None:
    for end, expected in (("rollback", {}), ("commit", {b"a": b"1"})):
        for line in ("begin", "put a 1", "put b 2", "del b"):
            shell(line)
        assert (shell("get a"), shell("count"), stored()) == ("1\n", "1\n", {})
        shell(end)
        assert stored() == expected


@pytest.mark.parametrize("rest", [[], ["put b", "commit"], ["put b 1 --workdir data", "commit"], ["repair", "commit"]])
def test_a_script_never_commits_half_a_transaction(shell: Shell, rest: list[str]) -> None:
    assert run_lines(shell.session, ["begin", "put a 1", *rest], stop_on_error=False) != 0
    assert stored() == {}


def test_scans_stream_into_programs_and_files(shell: Shell) -> None:
    shell.session.target.data(write=True).put_many([(b"%05d" % n, b"v" * 200) for n in range(5000)])
    shell("scan | head -1 > first")
    shell("scan --keys > 'all keys'")
    shell("put raw hex:ff00")
    shell("get raw --raw > raw")
    with pytest.raises(NotFound):
        shell("get missing > raw")
    assert Path("first").read_text() == f"00000  {'v' * 200}\n"
    assert len(Path("all keys").read_text().split()) == 5000 and Path("raw").read_bytes() == b"\xff\0"
    with pytest.raises(NoKVError, match="exit code 9"):
        shell("count | exit 9")


def test_why_looks_at_the_target(shell: Shell) -> None:
    assert "nothing has failed" in shell("\\why")
    shell("put user:01 Ada")
    with pytest.raises(NotFound):
        shell("get user:1")
    assert "the nearest keys are user:01" in shell("\\why")


def test_words_of_a_command_are_those_of_a_shell() -> None:
    command = parse("nokv migrate expand --target=2:201@h:1 --workdir 'a b' --addr 0xford:1")
    assert command is not None
    assert command.words() == ["--target", "2:201@h:1", "--workdir", "a b", "--addr", "0xford:1"]


def test_pasted_lines_are_commands_of_their_own() -> None:
    long = "put j " + json.dumps([{"n": n} for n in range(10_000)], indent=1)
    assert commands_of(f"{long}\nget j\n") == [long, "get j", ""] and parse(long)
    assert commands_of("put a 1\nput b 'two\nlines'\nget a") == ["put a 1", "put b 'two\nlines'", "get a"]


def test_a_command_is_left_alone_at_once() -> None:
    """The command is blocked in a wait that cannot be interrupted. Nothing that it prints later is shown."""
    said: list[str] = []
    sink, silenced = Sink(said.append), threading.Event()
    gate = threading.Lock()  # not an Event: an exception from another thread may leave its inner lock taken
    gate.acquire()

    def command() -> None:
        sink.write("begun")
        try:
            signal.raise_signal(signal.SIGINT)
            gate.acquire()
            sink.write("too late")
        finally:
            silenced.set()

    with pytest.raises(KeyboardInterrupt):
        run_interruptibly(command)
    sink.close(succeeded=False)
    gate.release()
    assert silenced.wait(10) and said == ["begun"]
    assert run_interruptibly(lambda: 7) == 7


def test_an_interrupt_at_any_line_leaves_the_shell_usable() -> None:
    said: list[str] = []
    left = 0

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        if frame.f_code is not run_interruptibly.__code__:
            return None
        left -= event == "line"
        if left == 0:
            raise KeyboardInterrupt
        return trace

    before, interrupted = sys.gettrace(), True
    while interrupted:
        left = len(said) + 1
        sys.settrace(trace)
        try:
            run_interruptibly(lambda: None)
            interrupted = False
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(before)
        said.append("ready")
        assert run_interruptibly(lambda: 7) == 7
    assert len(said) > 6


def test_a_slow_target_holds_no_key() -> None:
    came, goes = threading.Event(), threading.Event()

    def ask() -> dict[str, str]:
        goes.wait()
        return {"user:1": ""}

    lookup = Lookup(came.set, lambda: 0.0)
    for _ in range(3):  # asked again while the first answer is under way
        assert lookup("user:", ask) == {}
    goes.set()
    assert came.wait(10)
    assert lookup("user:", dict) == {"user:1": ""}


def test_completion_offers_commands_options_and_keys(shell: Shell) -> None:
    shell("put user:1 a")
    shell("put 'user 2' b")
    for text, words in {
        "ge": ["get"],
        "scan --l": ["--limit"],
        "get us": ['"user 2"', "user:1"],
        "watch explain get 'user ": ['"user 2"'],
        "help region sp": ["split"],
        "scan --output j": ["json", "jsonl"],
        "\\set theme l": ["light"],
        "backup create da": ["ta"],
        "put key us": [],
        "nonsense ": [],
    }.items():
        assert offered(shell, text) == words, text


def test_an_open_quote_is_incomplete() -> None:
    assert not is_complete('put a "b')
    assert is_complete('put a "b c"')
    assert not is_complete('put a {"b": [1,\n2]') and is_complete('put a {"b": [1,\n2]}')


def test_an_interrupt_of_a_piped_program_ends_the_script(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted_once(_process: object) -> None:
        patch.undo()
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("subprocess.Popen.wait", interrupted_once)  # a real signal cannot be aimed at this wait
        run_lines(shell.session, ["scan | cat > copy", "put copied yes"])
    assert stored() == {}


def test_a_command_does_not_run_if_its_file_cannot_be_opened(shell: Shell) -> None:
    for line in ("put a 1 > missing/log", "get a > log"):
        with pytest.raises(NotFound):
            shell(line)
    assert stored() == {} and not Path("log").exists()
    for line in ("help > log", "count > log", "count >> log", "count > /dev/null"):
        shell(line)
    assert Path("log").read_text() == "0\n0\n"


@pytest.mark.parametrize("line", ["\\connect missing", "\\c missing", "\\connect data --write"])
def test_a_script_does_not_go_on_with_the_wrong_target(shell: Shell, line: str) -> None:
    assert run_lines(shell.session, [line, "\\writemode on", "put a 1"], stop_on_error=False) != 0
    assert stored() == {}


@pytest.mark.parametrize("line", ["BEGIN;", "begin;", "begin --sync"])
def test_a_mistyped_begin_does_not_let_its_writes_through(shell: Shell, line: str) -> None:
    assert run_lines(shell.session, [line, "put a 1", "rollback", "put b 2"], stop_on_error=False) != 0
    assert stored() == {b"b": b"2"}


def test_no_word_is_dropped_or_taken_for_a_key(shell: Shell) -> None:
    for line in ("exit 1", "scan --reverse=true"):
        with pytest.raises(UsageError, match="takes no"):
            shell(line)
    assert "Ctrl-D" in shell("exit --help")
    assert not shell.session.run("exit")


def test_a_line_that_cannot_be_saved_is_still_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    history = open_history("nokv://h:1")
    history.append_string("get caf\udce9")
    (tmp_path / "nokv").rename(tmp_path / "moved")
    history.append_string("commit")
    assert history.get_strings() == ["get caf\udce9", "commit"]


def test_the_history_follows_the_target(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    nokv.open("other").close()
    with create_pipe_input() as keys, create_app_session(keys, DummyOutput()):
        keys.send_text("\\connect other\rcount\rexit\r")
        assert interact(shell.session) == 0
    assert ["count" in history_path(name).read_text() for name in ("data", "other")] == [False, True]


def test_a_redirection_refuses_a_name_that_stands_for_another_format(shell: Shell) -> None:
    shell("put a 1")
    for line in ("scan > a.csv", "scan > a.jsonl", "scan --json >> a.gz", "export - > a.parquet", "export - > a.csv"):
        with pytest.raises(NoKVError, match="stands for"):
            shell(line)
    assert not list(Path().glob("a.*"))
    for line in ("scan > a.txt", "scan --output jsonl > a.jsonl", "get a --raw > a.zip"):
        shell(line)


@pytest.mark.parametrize("shared", [False, True])
def test_a_resting_session_holds_no_lock_outside_a_transaction(shell, shared):
    shell("\\writemode on")
    shell("begin")
    shell("put state closed")
    shell.session.rest()
    with pytest.raises(nokv.Locked):
        nokv.open("data", shared=shared)
    shell("commit")
    shell.session.rest()
    with nokv.open("data", shared=shared) as service:
        assert service[b"state"] == b"closed"
        service[b"state"] = b"reopened"
        assert shell("get state") == "reopened\n"
        if shared:
            shell("put state solved")
        else:
            with pytest.raises(nokv.Locked):
                shell("put state solved")
        shell.session.rest()
    shell("put state archived")
    assert shell("get state") == "archived\n"


def test_the_options_for_the_notation_of_arguments_are_refused(shell):
    for option in ("--text", "--decode"):
        with pytest.raises(nokv.UsageError, match="not for the shell"):
            shell(f"get a {option}")
