"""Tests of output destinations: links, named pipes and descriptors, and what is left behind after an error."""

import gzip
import os
import stat
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import nokv
from nokv.backup.transfer.destination import writing
from nokv.cli.main import run
from nokv.errors import PreconditionFailed, UsageError

ROW = '{"key": "a", "value": "1"}\n'


@pytest.fixture
def workdir(tmp_path: Path) -> str:
    with nokv.open(tmp_path / "db") as db:
        db.put(b"a", b"1")
    return str(tmp_path / "db")


def test_an_export_of_public_data_keeps_the_mode_of_the_old_file(shared_path: Path) -> None:
    (shared_path / "db").mkdir()
    (shared_path / "db").chmod(0o755)
    nokv.open(shared_path / "db").close()
    old = shared_path / "old.jsonl"
    old.write_text("old\n")
    old.chmod(0o640)
    assert run(["export", str(old), "--workdir", str(shared_path / "db"), "--force"]) == 0
    assert stat.S_IMODE(old.stat().st_mode) == 0o640


def test_a_link_is_followed(tmp_path: Path, workdir: str) -> None:
    (tmp_path / "real.jsonl").write_text("old\n")
    (tmp_path / "real.jsonl").chmod(0o640)
    (tmp_path / "link.jsonl").symlink_to("real.jsonl")
    assert run(["export", str(tmp_path / "link.jsonl"), "--workdir", workdir]) == 4
    assert run(["export", str(tmp_path / "link.jsonl"), "--workdir", workdir, "--force"]) == 0
    assert (tmp_path / "link.jsonl").is_symlink()
    assert (tmp_path / "real.jsonl").read_text() == ROW
    assert stat.S_IMODE((tmp_path / "real.jsonl").stat().st_mode) == 0o600  # Only we can reach the source.
    (tmp_path / "dangling").symlink_to("new.jsonl")
    assert run(["export", str(tmp_path / "dangling"), "--workdir", workdir]) == 0
    assert (tmp_path / "new.jsonl").read_text() == ROW


def test_a_named_pipe_is_written_into(tmp_path: Path, workdir: str) -> None:
    os.mkfifo(tmp_path / "pipe")
    got: list[str] = []
    reader = threading.Thread(target=lambda: got.append((tmp_path / "pipe").read_text()))
    reader.start()
    assert run(["export", str(tmp_path / "pipe"), "--workdir", workdir]) == 0
    reader.join()
    assert got == [ROW]
    assert stat.S_ISFIFO((tmp_path / "pipe").lstat().st_mode)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("target", ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1", "out.jsonl"])
def test_standard_output_is_written_where_it_stands(tmp_path: Path, workdir: str, target: str) -> None:
    """Earlier output of a script is kept, even if standard output is the named file itself."""
    with open(tmp_path / "out.jsonl", "a") as out:
        out.write("before\n")
        out.flush()
        command = [sys.executable, "-m", "nokv.cli", "export", target, "--workdir", workdir]
        subprocess.run(command, stdout=out, cwd=tmp_path, check=True, env={**os.environ, "PYTHONPATH": os.getcwd()})
    assert (tmp_path / "out.jsonl").read_text() == "before\n" + ROW


def test_an_empty_file_needs_no_force_and_gz_is_packed(tmp_path: Path, workdir: str) -> None:
    (tmp_path / "made.jsonl").touch()
    assert run(["export", str(tmp_path / "made.jsonl"), "--workdir", workdir]) == 0
    assert run(["export", str(tmp_path / "a.csv.gz"), "--workdir", workdir]) == 0
    assert gzip.decompress((tmp_path / "a.csv.gz").read_bytes()) == b"key,value\na,1\n"


def test_after_an_error_gzip_is_closed_and_a_pipe_gets_no_trailer(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe.gz"
    os.mkfifo(pipe)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        with pytest.raises(KeyboardInterrupt), writing(str(pipe), force=False) as text:
            text.write("half")
            raise KeyboardInterrupt
        assert text.stream.closed  # otherwise its finalizer writes to the closed file
        with pytest.raises(EOFError):
            gzip.decompress(reader.read())


def test_after_an_error_everything_is_as_before(tmp_path: Path) -> None:
    (tmp_path / "old").write_text("precious")
    for name in ("old", "new", "new.gz"):
        with pytest.raises(KeyboardInterrupt), writing(str(tmp_path / name), force=True) as text:
            text.write("half")
            raise KeyboardInterrupt
    assert [path.name for path in tmp_path.iterdir()] == ["old"]
    assert (tmp_path / "old").read_text() == "precious"
    with pytest.raises(PreconditionFailed), writing(str(tmp_path / "old"), force=False):
        pass
    with pytest.raises(UsageError, match="is a directory"), writing(str(tmp_path), force=True):
        pass


@pytest.mark.sample(7)
@pytest.mark.parametrize(
    "name", ["a.parquet.gz", "a.XLSX", "a.zip", "a.csv.zst", "a.tar.gz", "a.csv.gz.gz", "a.sqlite"]
)
@pytest.mark.parametrize("command", ["export", "export --format csv", "redis export", "etcd export"])
def test_a_name_that_stands_for_another_format_is_refused(tmp_path: Path, workdir: str, name, command, capsys) -> None:
    assert run([*command.split(), str(tmp_path / name), "--workdir", workdir]) == 2
    assert "stands for" in capsys.readouterr().err and os.listdir(tmp_path) == ["db"]


def test_each_export_takes_only_the_names_of_its_own_formats(tmp_path: Path, workdir: str, capsys) -> None:
    for command, name in (("export", "a.rdb"), ("redis export", "a.csv"), ("etcd export", "a.db.gz")):
        assert run([*command.split(), str(tmp_path / name), "--workdir", workdir]) == 2
    for name in ("rows", "rows.txt", "rows.2026-03-01", "rows.gz"):
        assert run(["export", str(tmp_path / name), "--workdir", workdir]) == 0
    assert "warning" not in capsys.readouterr().err
    for words in (["a.json", "--format", "jsonl"], ["a.csv", "--format", "jsonl"]):
        assert run(["export", str(tmp_path / words[0]), *words[1:], "--workdir", workdir]) == 0
        assert "gets JSON Lines" in capsys.readouterr().err
