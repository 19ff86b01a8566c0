"""explain, doctor, watch, top, completion and man pages; and tables on a narrow terminal."""

import datetime
import json
import os
import shutil
import socket
import subprocess
from pathlib import Path

import click
import pytest

import nokv
from nokv.cli.layout import fit_table, width_of
from nokv.cli.tree import every_command
from nokv.engine.tools.explain import Lookup
from nokv.local import checkup
from nokv.rpc.certificates import init_ca, issue
from tests.e2e.applications.examples import program
from tests.e2e.helpers.commands import ROOT, call, ok


@pytest.fixture
def data(tmp_path: Path) -> Path:
    with nokv.open(tmp_path / "data") as db:
        db.put_many({b"%05d" % n: b"old" * 20 for n in range(0, 4000, 2)})
        db.flush()
        db.put_many({b"%05d" % n: b"new" for n in range(0, 4000, 10)})
        db.delete(b"00004")
        db.flush()
    return tmp_path / "data"


def test_the_explained_look_up_finds_what_a_get_finds(data: Path) -> None:
    with nokv.open(data) as db:
        lookup = Lookup(db)
        lookup.key("plain", b"02002")
        assert lookup.steps[-1].detail.endswith("bytes read: found") and "filter says no" in lookup.steps[1].detail
        db.put(b"00006", b"newest")
        for key in (b"", *(b"%05d" % n for n in range(4010))):
            entry = Lookup(db).key("plain", key)
            assert (entry[2] if entry and entry[1] else None) == db.get(key), key
        assert Lookup(db).first_with_prefix("plain", b"0201") == (b"\x0002010", 1, b"new")


def test_explain_says_when_a_stored_value_does_not_count(data: Path) -> None:
    with nokv.open(data) as db:
        db.delete_range(b"01", b"02")
        db.flush()
    found = json.loads(ok("explain", "get", "01002", "--workdir", data, "--json"))
    assert not found["found"] and "range was deleted" in found["steps"][-1]["detail"]


def test_doctor_finds_a_taken_port_and_leaves_nothing(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = call("doctor", "--workdir", tmp_path / "new", "--addr", f"127.0.0.1:{taken.getsockname()[1]}", "--json")
    states = {check["check"]: check["state"] for check in json.loads(done.stdout)["checks"]}
    assert states.keys() == {"versions", "limits", "ports", "clock", "disk", "certificates"}
    assert (done.returncode, states["ports"], os.listdir(tmp_path)) == (1, "problem", [])


def test_doctor_judges_certificates(tmp_path: Path) -> None:
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=10)
    for authority in ("ca", "other"):
        init_ca(tmp_path / authority, now=then)
    for state, days, hosts in (("problem", 5, []), ("warning", 20, []), ("ok", 200, ["localhost"])):
        identity = issue(tmp_path / "ca", state, hosts, days=days, now=then).directory
        assert [finding.state for finding in checkup.certificates(identity)] == [state]
    shutil.copy(tmp_path / "other" / "ca.crt", identity)
    assert [finding.state for finding in checkup.certificates(identity)] == ["problem"]


def test_watch_and_top_without_a_terminal(data: Path) -> None:
    watch, get = ("watch", "-n", 0.05), ("get", "00000", "--workdir", data)
    assert ok(*watch, "--times", 2, *get) == "new\nnew\n"
    assert ok(*watch, "--until", "new", *get) == "new\n"
    assert call(*watch, "--until", "other", "--times", 2, *get).returncode == 5
    assert call(*watch, "gett").returncode == 2
    assert (
        sum(level["files"] for level in json.loads(ok("top", "-n", 0.05, "--workdir", data, "--json"))["levels"]) == 2
    )


@pytest.mark.parametrize("width", [30, 60, 120])
def test_a_table_fits_and_loses_nothing(width: int) -> None:
    cells = [
        ["region", "start", "address", "peers"],
        ["1", "東京" * 5, "127.0.0.1:20160", "1:101, 2:201, 3:301 (not there)"],
    ]
    text = fit_table(cells, width)
    assert max(map(width_of, text.split("\n"))) <= width
    assert sorted(click.unstyle(text).split()) == sorted(word for row in cells for cell in row for word in cell.split())


def test_every_command_has_a_man_page(tmp_path: Path) -> None:
    ok("man", "--install", tmp_path)
    for path in [(), ("shell",), *(path for path, _ in every_command())]:
        page = (tmp_path / "man1" / f"{'-'.join(('nokv', *path))}.1").read_text()
        assert ".SH EXAMPLES" in page and "\b" not in page, path


@pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
def test_bash_completes(tmp_path: Path) -> None:
    program(tmp_path, "nokv", "nokv.cli")
    script = (
        ok("completion", "bash") + 'COMP_WORDS=(nokv backup re); COMP_CWORD=2; _nokv_completion nokv; echo "$COMPREPLY"'
    )
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    assert subprocess.check_output(["bash", "-c", script], env=environment, text=True) == "restore\n"
