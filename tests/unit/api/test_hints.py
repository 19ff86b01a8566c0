"""A hint keeps its condition and gets the right options, wherever it is printed."""

import json
import pickle
import shlex

import pytest

from nokv.api.hints import Hint, Needs, Target
from nokv.cli.output import json_text
from nokv.errors import Unavailable

RECOVER = Hint("region recover --all", condition="if they never come back", loses_data=True)


@pytest.mark.parametrize(
    ("needs", "implied", "options"),
    [
        (Needs.CLUSTER, False, " --db 'my c' --tls-dir ca"),
        (Needs.CLUSTER, True, " --db 'my c'"),
        (Needs.FOLDER, False, " --db 'my c'"),
        (Needs.CERTIFICATE, True, " --tls-dir ca"),
        (Needs.NOTHING, False, ""),
    ],
)
def test_a_hint_takes_the_parts_of_a_target_that_its_command_needs(needs, implied, options):
    hint = Hint("x", needs=needs, target=Target("other", "other"), note="why")
    assert hint.at(Target("my c", "ca", implied)) == f"nokv x{options}  # why"


@pytest.mark.parametrize("argument", ["a b", "it's", "{}", "{0.x}", "#x", "$(id); ls", ""])
def test_an_argument_stays_one_word(argument):
    hint = Hint("get {} --family=f{}", argument, 1).at(Target(argument))
    assert shlex.split(hint, comments=True)[:4] == ["nokv", "get", argument, "--family=f1"]


def test_every_form_has_the_condition_and_the_risk():
    hint = RECOVER.at(Target("c", "ca"))
    assert hint == "nokv region recover --all --db c --tls-dir ca  # if they never come back; this can lose data"
    assert hint.for_prompt() == "region recover --all  # if they never come back; this can lose data"
    document = json.loads(json_text("status", {"next": [hint]}))
    assert document["next"] == [hint]
    assert document["hints"] == [
        {
            "words": ["region", "recover", "--all"],
            "target": ["--db", "c", "--tls-dir", "ca"],
            "condition": "if they never come back",
            "note": "",
            "loses_data": True,
        }
    ]


def test_a_hint_that_can_lose_data_needs_a_condition():
    with pytest.raises(AssertionError):
        Hint("region recover", loses_data=True)


def test_a_pickled_error_can_be_read_by_a_release_without_hints():
    data = pickle.dumps(Unavailable("no majority", hint=RECOVER))
    assert b"nokv.api.hints" not in data
    assert pickle.loads(data).hint == RECOVER  # noqa: S301
