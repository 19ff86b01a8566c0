"""Every command that a message of the product suggests is accepted by that command's own parser."""

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from nokv.api.hints import Hint, Needs, Target
from nokv.cli.hints import COMMAND, parse
from nokv.cli.main import COMMANDS, cli

ROOT = Path(__file__).parents[2]
FILLED = "\N{WHITE SQUARE}"
"""Stands for an expression in an f-string."""
SENTENCE_GOES_ON = re.compile(r"  |[,.):] |\)$| \(| (?:does|has|makes|starts) ")
COMPUTED_NAME = re.compile(f"^migrate {FILLED}|--[a-z-]*{FILLED}")
"""Finds a subcommand or an option whose name is not written out."""


def text_of(node: ast.AST) -> str | None:
    if isinstance(node, ast.JoinedStr):
        return "".join(text_of(part) or FILLED for part in node.values)
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None


@pytest.fixture(scope="module")
def nodes() -> list[tuple[str, ast.AST]]:
    """The calls and the strings of the product with their places, without docstrings and the parts of f-strings."""

    def below(node: ast.AST) -> Iterator[ast.AST]:
        for child in ast.iter_child_nodes(node):
            if text_of(child) is None:
                yield from [child] * isinstance(child, ast.Call)
                yield from below(child)
            elif not isinstance(node, ast.Expr):
                yield child

    sources = {path: path.read_text() for folder in ("nokv", "shell") for path in (ROOT / folder).rglob("*.py")}
    return [
        (f"{path.relative_to(ROOT)}:{node.lineno}", node)
        for path, source in sources.items()
        if re.search(r'Hint\(|"[^"\n]*nokv [a-z]', source) and path.name != "hints.py"
        for node in below(ast.parse(source))
    ]


def refusal(words: list[str]) -> str:
    try:
        command, _ = parse([word for word in words if word != "..."], cli)
    except click.UsageError as error:
        return "" if "--help" in words and "arguments" in str(error) else error.format_message()
    is_group = isinstance(command, click.Group) and not command.invoke_without_command
    return "it names no command" if is_group and "--help" not in words else ""


def test_every_hint_parses_with_its_target(nodes):
    refused, count = [], 0
    for place, node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "Hint":
            command = text_of(node.args[0])
            assert command and FILLED not in command, f"{place}: write the command out, with {{}} for its arguments"
            assert command.count("{}") == len(node.args) - 1, place
            needs = next((Needs[one.value.attr] for one in node.keywords if one.arg == "needs"), Needs.CLUSTER)
            hint = Hint(command, *"1" * command.count("{}"), needs=needs, target=Target("c", "ca"))
            count += 1
            if problem := refusal(shlex.split(hint)[1:]):
                refused.append(f"{place}: {hint}: {problem}")
    assert not refused, "\n".join(refused)
    assert count > 30


def test_every_command_in_a_message_parses(nodes):
    """A message may also just mention a command, so only those with an option count."""
    refused, count = [], 0
    for place, node in nodes:
        for line in (text_of(node) or "").splitlines():
            for found in COMMAND.finditer(line):
                command = SENTENCE_GOES_ON.split(found[1])[0]
                if " --" in command and command.split()[0] in COMMANDS and not COMPUTED_NAME.search(command):
                    count += 1
                    words = shlex.split(command)
                    # An expression at the end may hold further options.
                    if (problem := refusal(words)) and not (words[-1] == FILLED and not refusal(words[:-1])):
                        refused.append(f"{place}: nokv {command}: {problem}")
    assert not refused, "\n".join(refused)
    assert count > 50


@pytest.mark.parametrize(
    "line", ["regions --no-such-option", "store replace --db c", "regoins", "store", "cluster start a b", "stores --db"]
)
def test_a_wrong_command_is_noticed(line):
    assert refusal(line.split())
