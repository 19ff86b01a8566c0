"""Conventions of the command line: help for every command, exit codes, one clear error, and no traceback."""

import errno
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import nokv
from nokv.cli.main import COMMON, LazyGroup, cli, run, run_command
from nokv.engine.directory.mode import CLUSTER, ModeRecord, write_mode
from nokv.env.files import OsFiles

SUBCOMMANDS = {"--help", "-h"}


def every_command(
    command: click.Command, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    yield path, command
    if isinstance(command, LazyGroup):
        context = click.Context(command)
        for name in command.lazy:
            inner = command.get_command(context, name)
            assert inner is not None
            yield from every_command(inner, (*path, name))


COMMANDS = list(every_command(cli))
LEAVES = [(path, command) for path, command in COMMANDS if not isinstance(command, LazyGroup)]
IDS = [" ".join(path) or "nokv" for path, _ in COMMANDS]


@pytest.mark.parametrize(("path", "command"), COMMANDS, ids=IDS)
def test_every_command_has_help(
    path: tuple[str, ...], command: click.Command, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([*path, "--help"]) == 0
    shown = capsys.readouterr().out
    assert shown.startswith("Usage:")
    assert command.help, path
    assert re.search(r"Examples?:\s+.*nokv ", shown), path
    for parameter in command.params:
        if isinstance(parameter, click.Option) and not parameter.hidden and parameter.opts[0] != "--help":
            assert parameter.help, (
                path,
                parameter.name,
            )


@pytest.mark.sample(26)
@pytest.mark.parametrize("path", [path for path, _ in LEAVES], ids=[" ".join(path) for path, _ in LEAVES])
def test_an_unknown_option_is_one_error(path: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    assert run([*path, "--no-such-option"]) == 2
    found = capsys.readouterr()
    assert found.out == ""
    assert found.err.startswith("nokv: error: ")
    assert "Traceback" not in found.err
    assert "  next: " in found.err


def test_a_typing_error_gets_a_suggestion(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["migrat"]) == 2
    assert "Did you mean `migrate`?" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "code", "says"),
    [
        (["get", "k"], 2, "nothing to work on"),
        (["get", "k", "--workdir", "a", "--coordinator", "127.0.0.1:1"], 2, "exclude each other"),
        (["get", "0xzz", "--workdir", "a"], 2, "0xzz"),
        (["get", "k", "--workdir", "/nonexistent/x"], 3, "/nonexistent/x"),
        (["scan", "--workdir", "/nonexistent/x"], 3, "/nonexistent/x"),
        (["stats"], 2, "exactly one of"),
        (["get", "k", "–workdir", "a"], 2, "retype the dashes of –workdir"),
        (["stats", "--expvar", "http://127.0.0.1:1"], 5, "127.0.0.1:1"),
        (["migrate", "plan", "--workdir", "/nonexistent/x"], 3, "/nonexistent/x"),
        (["migrate", "init", "--workdir", "/nonexistent/x"], 3, "/nonexistent/x"),
        (["migrate", "status", "--workdir", "/nonexistent/x"], 3, "/nonexistent/x"),
        (["migrate", "run", "--db", "/nonexistent/x", "--to", "127.0.0.1:1,", "--dry-run"], 3, "/nonexistent/x"),
        (["migrate", "report", "--workdir", "/nonexistent/x"], 3, "/nonexistent/x"),
        (["migrate", "init", "--workdir", "x", "--store", "0"], 2, "store"),
        (["migrate", "expand", "--addr", "127.0.0.1:1", "--target", "x"], 2, "<store>:<peer>"),
        (["migrate", "expand", "--addr", "nowhere", "--target", "2:201@h:1"], 2, "host:port"),
        (["migrate", "expand", "--addr", "127.0.0.1:1", "--target", "2:201"], 2, "has no address"),
        (["migrate", "expand", "--addr", "127.0.0.1:1", "--target", "2:201@127.0.0.1:2"], 5, "127.0.0.1:1"),
        (["migrate", "transfer-leader", "--addr", "127.0.0.1:1", "--peer", "201"], 5, "127.0.0.1:1"),
        (["migrate", "remove-peer", "--addr", "127.0.0.1:1", "--peer", "201"], 5, "127.0.0.1:1"),
        (["execution", "--addr", "127.0.0.1:1"], 5, "127.0.0.1:1"),
        (["regions", "--coordinator", "127.0.0.1:1"], 5, "127.0.0.1:1"),
        (["root", "log", "--addr", "127.0.0.1:1"], 5, "127.0.0.1:1"),
        (["root", "status", "--addr", "127.0.0.1:1"], 5, "127.0.0.1:1"),
        (["root", "snapshot"], 2, "no meta-root"),
        (["cluster", "status", "--dir", "/nonexistent/x"], 3, "holds no cluster"),
        (["cluster", "up", "--dir", "/tmp/x-never", "--meta-roots", "2"], 2, "1, 3 or 5"),
        (["config", "check", "--config", "/nonexistent/x"], 3, "/nonexistent/x"),
        (["serve", "--store-id", "1", "--workdir", "x", "--coordinator", "h:1", "--label", "rack=1"], 2, "a zone"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_bad_input(arguments: list[str], code: int, says: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == code
    found = capsys.readouterr()
    assert found.out == ""
    assert says in found.err
    assert found.err.startswith("nokv: error: ")
    assert "Traceback" not in found.err
    assert len(found.err.splitlines()) <= 3
    assert "hint:" not in found.err


@pytest.mark.parametrize("command", ["backup create", "redis import", "redis export", "status", "top", "digest"])
def test_help_offers_a_family_only_where_it_has_an_effect(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run([*command.split(), "--help"]) == 0
    assert ("--family NAME" in capsys.readouterr().out) == (command == "digest")


def test_missing_extra_prints_the_pip_line(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    for name in [
        name
        for name in sys.modules
        if name == "grpc" or name.startswith(("grpc.", "nokv.cli.commands.cluster.root", "nokv.admin.maintenance."))
    ]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "grpc", None)
    assert run(["root", "status", "--addr", "127.0.0.1:1"]) == 2
    assert "pip install '.[server]'" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [[], ["migrate"], ["config"]])
def test_a_group_without_a_command_shows_its_help(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == 0
    found = capsys.readouterr().out
    assert found.startswith("Usage: ") and ("\nCommands:\n" if arguments else "\nRead and write:\n") in found


@pytest.mark.sample(1)
@pytest.mark.parametrize("program", ["nokv.cli.main", "nokv.cli.config_query"])
def test_without_its_extra_a_program_says_what_to_install(program: str) -> None:
    script = f"import sys; sys.modules['click'] = None; from {program} import main; main()"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "pip install '.[server]'" in done.stderr and "Traceback" not in done.stderr
    for flag, shown in (("--version", f"nokv {nokv.__version__}\n"), ("--help", "Usage: nokv")):
        done = subprocess.run([sys.executable, "-c", script, flag], capture_output=True, text=True, check=True)
        assert done.stdout.startswith(shown) and "pip install '.[server]'" in done.stdout + done.stderr


@pytest.mark.sample(1)
@pytest.mark.parametrize("output", ["table", "json", "jsonl"])
def test_a_terminal_of_another_encoding_shows_what_it_can(tmp_path: Path, output: str) -> None:
    with nokv.open(tmp_path / "db") as db:
        db.put(b"k", "Jörg 東京".encode())
    command = [sys.executable, "-m", "nokv.cli", "scan", "--workdir", str(tmp_path / "db"), "--output", output]
    done = subprocess.run(command, capture_output=True, check=True, env={**os.environ, "PYTHONIOENCODING": "ascii"})
    assert b"\\u6771" in done.stdout
    if output != "table":
        assert "東京" in str(json.loads(done.stdout))


def test_version_is_quick_and_imports_little() -> None:
    script = (
        "import sys; from nokv.cli.main import run; run(['--version']); print(*sorted(sys.modules), file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True, env=os.environ)
    assert done.stdout.startswith("nokv ")
    loaded = set(done.stderr.split())
    assert not loaded & {"grpc", "asyncio", "zstandard", "msgspec", "prometheus_client", "structlog", "google.protobuf"}


def test_stats_of_a_directory_imports_no_cluster(tmp_path: Path) -> None:
    nokv.open(tmp_path).close()
    script = "import sys; from nokv.cli.main import run; run(sys.argv[1:]); print(*sys.modules, file=sys.stderr)"
    words = [sys.executable, "-c", script, "stats", "--db", tmp_path]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    assert done.stdout and "nokv.local.cluster" not in done.stderr.split()


def test_version_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["version", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["schema_version"] == 1
    assert found["kind"] == "version"


def test_a_closed_pipe_is_silent() -> None:
    command = f"{shlex.quote(sys.executable)} -m nokv.cli version --output json | true"
    done = subprocess.run(["bash", "-c", f"set -o pipefail; {command}"], capture_output=True, text=True, check=False)
    assert done.stderr == ""


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("arguments", ["scan --limit 0", "scan --limit 0 --output json", "get large", "export -"])
def test_a_reader_that_goes_away_early_is_no_failure(arguments: str, tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db") as db:
        db.put(b"large", b"v" * 500_000)
        db.put_many([(b"%06d" % n, b"v" * 100) for n in range(5000)])
    command = f"{shlex.quote(sys.executable)} -m nokv.cli {arguments} --workdir db | head -c 10"
    done = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {command}"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr, len(done.stdout)) == (0, "", 10)


@pytest.mark.parametrize(("path", "command"), LEAVES, ids=[" ".join(path) for path, _ in LEAVES])
def test_every_command_has_an_example_that_it_takes(
    path: tuple[str, ...], command: click.Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "history.jsonl").touch()  # the only file that is opened before its command runs
    shown = re.findall(r"(?m)^ +nokv (.+)$", f"{command.help}\n{command.epilog}".partition("Example")[2])
    examples = [shlex.split(line, comments=True) for line in shown]
    assert examples
    for words in examples:
        found, name = next((one, name) for name, one in reversed(COMMANDS) if tuple(words[: len(name)]) == name)
        found.make_context(" ".join(name), words[len(name) :])


def test_a_full_disk_is_called_one(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    @click.command()
    def fill() -> None:
        try:
            raise OSError(errno.ENOSPC, "No space left on device", "data/wal")
        except OSError as error:
            raise RuntimeError("task failed") from error

    assert run_command(fill, []) == 1
    said = capsys.readouterr().err
    assert "No space left on device: data/wal" in said and "free some space" in said and "bug" not in said


def test_a_directory_that_is_served_already(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    workdir = str(tmp_path)
    write_mode(workdir, ModeRecord(CLUSTER, 3), OsFiles())
    with nokv.open(workdir, mode=CLUSTER):
        served = ["serve", "--workdir", workdir, "--store-id", "3", "--addr", "127.0.0.1:0"]
        assert run([*served, "--coordinator-addr", "127.0.0.1:1"]) == 4
    assert "that process serves it: stop it first" in capsys.readouterr().err
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler, "Ctrl-C works again"


def test_an_interrupted_change_says_how_to_go_on(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("nokv.admin.promotion.expand.expand", interrupted)
    command = ["migrate", "expand", "--addr", "127.0.0.1:1", "--region", "1", "--target", "2:201@127.0.0.1:2"]
    assert run(command) == 130
    assert f"resume with: nokv {' '.join(command)}" in capsys.readouterr().err


def test_a_server_that_is_not_there_in_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["execution", "--addr", "127.0.0.1:1"]) == 5
    assert capsys.readouterr().err.splitlines()[0] == "nokv: error: no store answers at 127.0.0.1:1: connection refused"


def test_the_help_fits_one_screen_and_leads_to_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0
    short = capsys.readouterr().out
    assert len(short.splitlines()) < 24 and max(map(len, short.splitlines())) <= 80 and "`nokv help all`" in short
    common = [name for rows in COMMON.values() for names in rows for name in names.split(", ")]
    assert len(common) == 20 and set(common) <= cli.summaries().keys()
    assert run(["help", "all"]) == 0
    whole = capsys.readouterr().out
    assert all(re.search(rf"^  {name} ", whole, re.MULTILINE) for name in [*cli.summaries(), "--debug", "--version"])


@pytest.mark.parametrize("command", ["migrate", "migrate guide", "migrate init", "cluster up"])
def test_each_route_of_a_promotion_recommends_the_usual_one(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run([*command.split(), "--help"]) == 0
    assert "`nokv migrate run`" in " ".join(capsys.readouterr().out.split())
