"""Runs one script, and compares its actual outputs with the expected ones."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.unit.cluster.raft.datadriven.calculators import ConfChangeScript, QuorumScript
from tests.unit.cluster.raft.datadriven.interaction import Interaction
from tests.unit.cluster.raft.datadriven.script import Case, ScriptError, parse
from tests.unit.cluster.raft.datadriven.wording import without_wording


@dataclass(slots=True)
class Result:
    text: str
    cases: int
    mismatches: list[tuple[Case, str]]


def run_text(kind: str, text: str) -> Result:
    """Run a script from a fresh state. The result's text has the actual outputs in place of the expected ones."""
    handle = KINDS[kind]()
    out: list[str] = []
    count = 0
    mismatches = []
    for item in parse(text):
        if isinstance(item, str):
            out.append(item + "\n")
            continue
        count += 1
        try:
            actual = handle(item)
        except ScriptError as error:
            raise ScriptError(f"line {item.line}: {item.command}: {error}") from error
        if actual and not actual.endswith("\n"):
            actual += "\n"
        if not _agree(kind, actual, item.expected):
            mismatches.append((item, actual))
        out.extend(line + "\n" for line in item.before)
        if "" in actual.split("\n")[:-1]:
            out.append(f"----\n{actual}----\n----\n")
        else:
            out.append(actual)
    return Result("".join(out), count, mismatches)


def _agree(kind: str, actual: str, expected: str) -> bool:
    if kind == "quorum":  # These outputs contain no sentences of the product.
        return actual == expected
    return without_wording(actual) == without_wording(expected)


def run_file(kind: str, path: Path) -> Result:
    return run_text(kind, path.read_text(encoding="utf-8"))


KINDS: dict[str, Callable[[], Callable[[Case], str]]] = {
    "interaction": Interaction,
    "confchange": ConfChangeScript,
    "quorum": QuorumScript,
}
