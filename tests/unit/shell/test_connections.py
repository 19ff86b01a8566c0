"""`@NAME` works wherever a command takes a target, is completed there, and never creates anything."""

import os
from pathlib import Path

import click
import pytest

import nokv
from nokv.cli import locations
from nokv.cli.connections import connection_of, connections_path
from nokv.cli.main import run_command
from nokv.cli.paths import TargetPath
from nokv.cli.target import cluster_options, current_tls_dir
from nokv.cli.tree import context_of, every_command
from nokv.errors import NoKVError, NotFound
from nokv_shell.opening import open_target
from tests.e2e.helpers.commands import call, ok
from tests.unit.shell.scripts import script
from tests.unit.shell.session import offered

__all__ = ["script"]

TARGET_OPTIONS = {"--db", "--workdir", "--dir", "--seed", "--coordinator", "--coordinator-addr"}
CONNECTIONS = """
dev.address = "../data"
gone.address = "../gone"
prod = {address = "127.0.0.1:1,127.0.0.1:2", tls_dir = "certs"}
"""


@pytest.fixture(autouse=True)
def connections(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with nokv.open("data") as db:
        db.put(b"a", b"1")
    connections_path().parent.mkdir()
    connections_path().write_text(CONNECTIONS)


def parameters():
    """Yield each parameter of each command with the command's context, and whether it takes a target."""
    for path, _ in every_command():
        context = context_of(path)
        for one in context.command.params:
            yield path, context, one, bool(TARGET_OPTIONS & set(one.opts)) or isinstance(one.type, TargetPath)


def command_line(path, context, parameter, word):
    """Return the arguments that give `word` to this parameter, and something valid to the required ones."""
    words = list(path)
    for one in context.command.params:
        if one is parameter or one.required:
            is_folder = isinstance(one.type, click.Path)
            other = str(one.type.choices[0]) if isinstance(one.type, click.Choice) else "data" if is_folder else "1"
            words += [one.opts[0]] * isinstance(one, click.Option) + [word if one is parameter else other]
    return words


def test_every_target_of_every_command_is_resolved_and_completed(monkeypatch):
    def refuse(name):
        raise NotFound(f"resolving {name}")

    monkeypatch.setattr(locations, "connection_of", refuse)
    nokv.open("other").close()
    tried, ignored = set(), []
    for path, context, parameter, is_target in parameters():
        if not is_target:
            continue
        assert [item.value for item in parameter.shell_complete(context, "@p")] == ["@prod"], (path, parameter)
        if path == ("shell",) or (path, parameter.name) == (("region", "recover"), "addresses"):
            continue  # The first replaces the process, and the second needs the directory of a store.
        words = command_line(path, context, parameter, "@prod")
        if path == ("migrate", "run") and parameter.name == "to":
            words += ["--db", "data"]
        if path == ("migrate", "collapse") and parameter.name != "workdir":
            words += ["--workdir", "new"]
        if "resolving @prod" not in (said := call(*words).stderr):
            ignored.append((words, said))
        tried.add(path[0])
    assert not ignored
    assert tried >= {"get", "import", "copy", "backup", "migrate", "cluster", "serve", "redis", "wal"}


def test_no_other_path_becomes_a_file_or_folder_of_that_name():
    for path, context, parameter, is_target in parameters():
        if isinstance(parameter.type, click.Path) and not is_target:
            done = call(*command_line(path, context, parameter, "@prod"))
            assert "looks like a named connection" in done.stderr, done.args
    ok("export", "@rows.jsonl", "--db", "data")
    ok("copy", "data", "./@prod")
    connections_path().write_text('["prod.eu"]\naddress = "../data"\n')
    assert "looks like a named connection" in call("backup", "create", "@prod.eu", "--db", "data").stderr


def test_the_data_directory_of_etcd_is_resolved_too(monkeypatch):
    monkeypatch.setattr("nokv.server.daemon.run_loop", None)  # No server must start.
    assert "has no connection other" in call("etcd", "--data-dir", "@other").stderr


@pytest.mark.parametrize("has_file", [True, False])
@pytest.mark.parametrize("name", ["@other", "@other/", "@gone"])
def test_a_name_that_leads_nowhere_creates_nothing(name, has_file):
    if not has_file:
        connections_path().unlink()
    Path("rows.jsonl").write_text('{"key": "a", "value": "1"}\n')
    Path("grpc.toml").write_text(f'[grpc]\ndb = "{name}"\n')
    before = set(os.listdir())
    for words in (
        ["import", "rows.jsonl", "--db", name],
        ["import", "rows.jsonl", "--workdir", name],
        ["copy", "data", name],
        ["grpc", "--config-file", "grpc.toml", "--print-proto"],
    ):
        done = call(*words)
        assert done.returncode == NotFound.exit_code and "connections.toml" in done.stderr, words
    with pytest.raises(NotFound):
        open_target(name)
    assert set(os.listdir()) == before


def test_a_name_works_in_the_shell_and_with_each_alias(script, monkeypatch):
    assert script("\\connect @dev") == "connected to @dev\n"
    assert script("count") == ok("count", "--db", "@dev") == ok("count", "--workdir", "@dev") == "1\n"
    assert "@prod is an address" in call("check", "--workdir", "@prod").stderr
    assert "@dev is not a cluster" in call("stores", "--coordinator", "@dev").stderr
    assert "there is no folder source" in call("migrate", "run", "--db", "@dev", "--to", "source").stderr
    assert offered(script, "\\connect @p") == offered(script, "copy data @p") == ["@prod"]
    assert offered(script, "count --db @") == ["@dev", "@gone", "@prod"]
    assert "@prod" not in offered(script, "put a @p")


def test_a_folder_of_that_name_opens_with_a_warning(script, capsys):
    nokv.open("@dev").close()
    done = call("count", "--db", "@dev")
    assert done.stdout == "0\n" and "using the folder @dev" in done.stderr
    assert not call("count", "--db", "./@dev").stderr
    script("\\connect @dev")
    assert script("count") == "0\n" and capsys.readouterr().err.count("warning") == 1


@pytest.mark.parametrize("option", ["--db", "--coordinator"])
def test_the_certificate_of_a_name_overrides_only_the_variable(option, monkeypatch):
    seen = []
    command = click.command()(cluster_options(lambda coordinators: seen.append((coordinators, current_tls_dir()))))
    monkeypatch.setenv("NOKV_TLS_DIR", "inherited")
    for words in (["@prod"], ["@prod", "--tls-dir", "given"], ["127.0.0.1:1,127.0.0.1:2"]):
        assert run_command(command, [option, *words]) == 0
    folders = str(connections_path().parent / "certs"), "given", "inherited"
    assert seen == [(["127.0.0.1:1", "127.0.0.1:2"], folder) for folder in folders]


@pytest.mark.parametrize(
    "content", [b"\xff", b"[prod", b"prod = 1", b"[prod]\naddress = 1", b'[prod]\naddress = "a:1"\ntls = "x"']
)
def test_a_mistake_in_the_file_is_reported(content):
    connections_path().write_bytes(content)
    with pytest.raises(NoKVError, match=r"connections\.toml"):
        connection_of("@prod")
