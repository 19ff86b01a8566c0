"""Tests of shell scripts in the encodings that people use, read from a file and from standard input."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from prompt_toolkit.history import InMemoryHistory

import nokv
from nokv.cli.main import run
from nokv.local.cluster import LocalCluster
from nokv_shell.opening import open_target
from nokv_shell.script import piped_lines, run_lines
from nokv_shell.session import Session
from nokv_shell.terminal import open_history

ROOT = Path(__file__).parents[3]


def shell(workdir: Path, *arguments: str, script: bytes = b"", file: Path | None = None) -> tuple[int, str, dict]:
    """Run the shell, and return its exit code, its stderr and the contents of the database afterwards."""
    nokv.open(workdir).close()
    command = [sys.executable, "-m", "nokv_shell.main", "--write", str(workdir), *arguments]
    path = os.pathsep.join([str(ROOT), str(ROOT / "shell")])
    environment = {**os.environ, "PYTHONPATH": path}
    if file is None:
        done = subprocess.run(command, env=environment, capture_output=True, check=False, input=script)
    else:
        with open(file, "rb") as stdin:
            done = subprocess.run(command, env=environment, capture_output=True, check=False, stdin=stdin)
    with nokv.open(workdir) as db:
        return done.returncode, done.stderr.decode(), dict(db.scan())


TEXT = 'put user:1 Jörg\r\n# don\'t\r\nput "a key" \'Ada "L" \\n\'\r\nput note "one\u2028two\x0cthree"\r\n'
STORED = {b"user:1": "Jörg".encode(), b"a key": b'Ada "L" \\n', b"note": "one\u2028two\x0cthree".encode()}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_script_from_a_file_and_from_standard_input(tmp_path: Path, encoding: str) -> None:
    script = tmp_path / "script.nokv"
    script.write_bytes(TEXT.encode(encoding))
    assert shell(tmp_path / "a", "-f", str(script)) == (0, "", STORED)
    assert shell(tmp_path / "b", script=script.read_bytes()) == (0, "", STORED)
    assert shell(tmp_path / "c", file=script) == (0, "", STORED)


@pytest.mark.long(ci=True)
def test_an_error_names_its_line(tmp_path: Path) -> None:
    script = tmp_path / "script.nokv"
    script.write_bytes(b"put a 1\n\nput b\nput c 3\n")
    for arguments, file, name in ((["-f", str(script)], None, str(script)), ([], script, "standard input")):
        code, error, _ = shell(tmp_path / "db", *arguments, file=file)
        assert code == 2 and error.startswith(f"error: {name}:3: put takes 2 arguments"), error
    code, error, stored = shell(tmp_path / "db", "-f", str(script), "--keep-going")
    assert code == 2 and stored == {b"a": b"1", b"c": b"3"}


@pytest.mark.long(ci=True)
def test_what_is_not_utf8_is_refused(tmp_path: Path) -> None:
    script = tmp_path / "script.nokv"
    script.write_bytes(b"put a 1\nput b J\xfcrgen\n")
    code, error, stored = shell(tmp_path / "a", "-f", str(script))
    assert (code, stored) == (2, {}), "a file is read before its first line runs"
    assert f"{script}:2: this is not UTF-8" in error and "iconv" in error
    code, error, stored = shell(tmp_path / "b", script=script.read_bytes())
    assert (code, stored) == (2, {b"a": b"1"})
    assert "standard input:2: this is not UTF-8" in error


def test_a_reading_session_sees_what_the_writer_wrote(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db") as db:
        db.put(b"a", b"1")
        target = open_target(str(tmp_path / "db"))
        try:
            said: list[str] = []
            session = Session(target, said.append)
            session.run("get a")
            db.put(b"a", b"2")
            session.run("get a")
            assert said == ["1\n", "2\n"]
        finally:
            target.close()


def test_the_directory_of_a_local_cluster_is_that_cluster(tmp_path: Path) -> None:
    # created but not started, as opening sends no request.
    LocalCluster.create(tmp_path / "c", meta_roots=1, stores=1)
    target = open_target(str(tmp_path / "c"))
    try:
        assert target.name == f"nokv://{LocalCluster.load(tmp_path / 'c').coordinator_addresses[0]}"
    finally:
        target.close()


@pytest.mark.parametrize("line", ["status", "regions", "stores", "lease"])
def test_a_target_answers_as_nokv_does_on_the_same_directory(
    tmp_path: Path, line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The targets are a database directory and the directory of a local cluster that is not running."""
    nokv.open(tmp_path / "db").close()
    LocalCluster.create(tmp_path / "c", meta_roots=1, stores=1)
    commands = {
        "lease": ["coordinator", "status", "--dir", str(tmp_path / "c")],
    }
    cases = [(tmp_path / "c", commands.get(line, [line, "--dir", str(tmp_path / "c")]))]
    if line == "regions":
        cases.append((tmp_path / "db", ["regions", "--workdir", str(tmp_path / "db")]))
    for place, command in cases:
        target = open_target(str(place))
        try:
            said: list[str] = []
            code = run_lines(Session(target, said.append, output="jsonl"), [line])
            assert run([*command, "--output", "jsonl"]) == code
            assert "".join(said) == capsys.readouterr().out
        finally:
            target.close()


def test_a_home_that_cannot_be_written_keeps_nobody_out(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, "/proc/nowhere")
    assert isinstance(open_history("nokv://h:1"), InMemoryHistory)


def test_lines_that_were_read_together_share_a_refresh_and_later_ones_see_later_writes(tmp_path, monkeypatch):
    monkeypatch.setattr("nokv_shell.session.REFRESH_S", 1e9)
    reading, writing = os.pipe()
    said: list[str] = []
    with nokv.open(tmp_path / "db") as db, open(reading) as stdin, open(writing, "wb", buffering=0) as pipe:
        monkeypatch.setattr(sys, "stdin", stdin)
        db.put(b"k", b"0")

        def answered(text: str) -> None:
            """Change the key after each answer, and send the last line only when the others are answered."""
            said.extend(text.split())
            db.put(b"k", b"%d" % len(said))
            if text and len(said) == 4:
                pipe.write(b"get k\nexit\n")

        session = Session(open_target(str(tmp_path / "db")), answered)
        session.reads_ahead = True
        pipe.write(b"get k\nget k\ncount\nget k\n")
        try:
            assert run_lines(session, piped_lines(session)) == 0
        finally:
            session.close()
    assert said == ["0", "0", "1", "3", "4"]
