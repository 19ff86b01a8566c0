"""A word from another database's shell gets the command that does the same here."""

import click
import pytest

from nokv.cli.main import cli
from nokv.cli.suggestions import FOREIGN_WORDS, SUBCOMMANDS
from nokv.errors import UsageError
from nokv_shell.grammar import parse
from tests.e2e.helpers.commands import call


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("INFO memory", "status"),
        ("dbsize", "count"),
        ("monitor", "tail"),
        ("clearrange a b", "del --start KEY --end KEY"),
        ("\\dt", "families"),
        (".tables", "families"),
        ("help dbsize;", "count"),
    ],
)
def test_the_shell_and_nokv_suggest_the_same(line, suggestion):
    with pytest.raises(UsageError) as raised:
        parse(line.removeprefix("help "))
    assert raised.value.hint == f"did you mean {suggestion}?"
    assert f"Did you mean `{suggestion}`?" in call(*line.split()).stderr


@pytest.mark.parametrize(
    ("word", "suggestion"),
    [
        ("restore", "backup restore, or cluster restore"),
        ("drain", "store drain"),
        ("promote", "migrate run"),
        ("gte", "get"),
    ],
)
def test_a_guessed_verb_leads_to_its_command(word, suggestion):
    with pytest.raises(UsageError) as raised:
        parse(word)
    assert raised.value.hint == f"did you mean {suggestion}?"
    assert f"Did you mean `{suggestion.replace(', or ', '` or `')}`?" in call(word).stderr


def test_each_word_is_unknown_and_each_suggestion_is_a_command():
    for line, words in FOREIGN_WORDS.items():
        for alternative in line.split(", or "):
            assert parse(f"{alternative} --help").path
        for word in words.split():
            with pytest.raises(UsageError) as raised:
                parse(word)
            assert raised.value.hint == f"did you mean {line}?"


def test_the_table_of_subcommands_is_current():
    context = click.Context(cli)
    commands = {name: cli.get_command(context, name) for name in cli.summaries()}
    groups = {name: command for name, command in commands.items() if isinstance(command, click.Group)}
    assert {name: " ".join(group.list_commands(context)) for name, group in groups.items()} == SUBCOMMANDS


def test_nokv_suggests_no_command_of_the_shell():
    assert "Did you mean" not in call("multi").stderr
