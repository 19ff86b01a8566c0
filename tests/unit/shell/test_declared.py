"""The shell on a declared family."""

from pathlib import Path

import pytest

import nokv
from nokv.cli.words import commands_of, is_complete
from nokv.errors import NotFound, ReadOnly, UsageError
from tests.unit.records.issues import declare, fill
from tests.unit.shell.scripts import prompt, script  # noqa: F401
from tests.unit.shell.session import Shell, offered


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with nokv.open("data") as db:
        fill(db)
        db.declare("counts", key=(str, int), value=int)["tea", 1] = 450
        db.family("other", create=True)


@pytest.mark.parametrize(
    ("words", "fields"),
    [
        ('title="two # words" points=3', {"title": "two # words", "points": 3}),
        ("title='say \"hi\"' # a comment", {"title": 'say "hi"'}),
        ("'title=a b' \"project=None\"", {"title": "a b", "project": "None"}),
        ('labels=["a b", "|"] title=a=b', {"labels": ["a b", "|"], "title": "a=b"}),
        ('labels=["a",\n"b"] title="x\\ty"', {"labels": ["a", "b"], "title": "x\ty"}),
        ("title= assignee=-4 project=0x1f", {"title": "", "assignee": -4, "project": "0x1f"}),
    ],
)
def test_patch_takes_the_words_of_the_shell(script, words, fields):  # noqa: F811
    line = f"patch 1 {words} "
    assert commands_of(f"{line}\nget 1") == [line, "get 1"] and not is_complete('patch 1 title="a')
    script("use issues")
    script(line)
    script.session.close()
    with nokv.open("data") as db:
        assert vars(declare(db)[1]).items() >= fields.items()


def test_a_transaction_sees_its_patch_through_an_index_and_refuses_a_misfit_at_once(prompt):  # noqa: F811
    for line in ("use issues", "begin", "patch 3 status=closed"):
        prompt(line)
    with pytest.raises(UsageError, match="'project' is missing"):
        prompt('put 4 {"id": 4}')
    assert prompt('count --index board ("web", "closed")') == "1\n"
    assert prompt("commit") == "committed 1 write\n"
    assert '"closed"' in prompt("get 3") and "board" in prompt("describe") and "counts" not in prompt("describe")
    with pytest.raises(NotFound):
        prompt("get 13")
    assert "the nearest keys are 11, 12" in prompt("\\why")


def test_values_are_printed_by_their_types_and_stay_text(prompt):  # noqa: F811
    assert prompt('get ("tea", 1) --family counts') == "450\n"
    prompt('get ("tea", 1) --family counts > out')
    assert Path("out").read_text() == "450\n"
    assert '("tea", 1)' in prompt("scan tea --family counts")
    prompt("use issues")
    lines = 'patch 1 title="\\x1b[2J\\xc2\\x9b"', "get 1", "scan", "scan --index board"
    printed = {line: prompt(line) for line in lines}
    assert all("\\u001b[2J\\u009b" in text for text in printed.values())
    assert not any("\x1b[2J" in text or "\x9b" in text or 'b"{' in text for text in printed.values())


def test_changes_need_the_write_mode_and_the_hidden_family_cannot_be_used():
    shell = Shell()
    for line in ("patch 1 points=2 --family issues", "index drop issues board", "index rebuild"):
        with pytest.raises(ReadOnly):
            shell(line)
    with pytest.raises(UsageError, match="holds the declarations"):
        shell("use nokv:records")
    shell.session.close()


def test_completion(script):  # noqa: F811
    assert offered(script, "describe ") == offered(script, "index add ") == ["counts", "issues"]
    assert offered(script, "index drop issues ") == ["board", "label", "assignee", "title"]
    assert offered(script, "index add issues mine project p") == ["project", "points"]
    assert offered(script, 'get --family counts ("t') == ['("tea", 1)']
    script("use issues")
    assert offered(script, "scan --index b") == ["board"]
    assert offered(script, "get 1") == ["1", "10", "11", "12"]
    assert offered(script, "patch 1 title=x s") == ["status="]
    assert offered(script, "scan --index board ") == []
