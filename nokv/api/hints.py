"""A hint is a command that NoKV suggests, together with what the user must know before running it. Pure.

The code that finds a problem knows the remedy, but not how the user has named the cluster. So it builds a hint without
a target, and the command line, the shell or the dashboard adds its own with `Hint.at`:

    Hint("store replace {}", store_id, condition="if it is lost for good").at(Target("prod", "ca/admin"))
    nokv store replace 3 --db prod --tls-dir ca/admin  # if it is lost for good

A hint is also the string of that line, because `NoKVError.hint` and the JSON field "next" are strings. This module is
the only place that builds the line, so a condition cannot be separated from its command. Words in capitals are for the
user to fill in, and `...` stands for a server's usual options. `tests/project/test_hints.py` parses every hint.
"""

import shlex
from collections.abc import Iterable, Mapping
from enum import Enum
from typing import NamedTuple, Self, TypedDict


class Needs(Enum):
    """The options with which a hint's command is told the user's target."""

    CLUSTER = "--db --tls-dir"
    FOLDER = "--db"  # The command works on a folder, and calls no server.
    CERTIFICATE = "--tls-dir"  # The words name a server by its address.
    NOTHING = ""  # The words are complete, or the command runs on another machine.


class Target(NamedTuple):
    """A cluster or a directory as the user has named it. A part that is empty is left out of commands."""

    db: str = ""
    tls_dir: str = ""
    implies_tls_dir: bool = False
    """True if `db` is a folder or a named connection that leads to this certificate by itself."""


NO_TARGET = Target()


class HintRow(TypedDict):
    """The JSON form of a hint. `words` and `target` together are the arguments of `nokv`."""

    words: list[str]
    target: list[str]
    condition: str
    note: str
    loses_data: bool


class Hint(str):
    """A suggested `nokv` command.

    `command` has the words after `nokv`. Each `{}` in it takes one of `arguments`, which is quoted as necessary.
    `condition` says when the command is right, as in "if it is lost for good", and `note` says what it does or where it
    runs. A hint that can lose data must have a condition.
    """

    words: tuple[str, ...]
    needs: Needs
    target: Target
    condition: str
    note: str
    loses_data: bool

    def __new__(
        cls,
        command: str,
        *arguments: object,
        needs: Needs = Needs.CLUSTER,
        target: Target = NO_TARGET,
        condition: str = "",
        note: str = "",
        loses_data: bool = False,
    ) -> Self:
        assert condition or not loses_data
        # The command is split before it is filled in, so an argument with a space stays one word.
        unused = iter(arguments)
        words = tuple(word.format(*(next(unused) for _ in range(word.count("{}")))) for word in command.split())
        line = shlex.join(["nokv", *words, *_options(needs, target)])
        remarks = "; ".join(filter(None, [condition, note, "this can lose data" if loses_data else ""]))
        self = super().__new__(cls, f"{line}  # {remarks}" if remarks else line)
        self.words, self.needs, self.target = words, needs, target
        self.condition, self.note, self.loses_data = condition, note, loses_data
        return self

    def at(self, target: Target) -> Hint:
        """Return the same hint for `target`."""
        return self._with(self.words, target)

    def followed_by(self, words: Iterable[object]) -> Hint:
        """Return the hint with further words, such as an option that is repeated for each of several values."""
        return self._with((*self.words, *words), self.target)

    def filled(self, values: Mapping[str, str], *, note: str) -> Hint:
        """Return the hint with values for some of its words in capitals, and with another note."""
        return self._with(tuple(values.get(word, word) for word in self.words), self.target, note)

    def _with(self, words: tuple[object, ...], target: Target, note: str | None = None) -> Hint:
        return Hint(
            "{} " * len(words),
            *words,
            needs=self.needs,
            target=target,
            condition=self.condition,
            note=self.note if note is None else note,
            loses_data=self.loses_data,
        )

    def for_prompt(self) -> str:
        """Return the line to type in the shell, whose session adds its own target."""
        return str(self) if self.needs is Needs.NOTHING else self.at(NO_TARGET).removeprefix("nokv ")

    def as_json(self) -> HintRow:
        return {
            "words": list(self.words),
            "target": _options(self.needs, self.target),
            "condition": self.condition,
            "note": self.note,
            "loses_data": self.loses_data,
        }

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        """Pickle and copy only the text, because an error may travel to a process of another release."""
        return str, (str(self),)


def aimed(hints: Iterable[Hint], target: Target) -> list[Hint]:
    """Return the hints for `target` in their order, each once."""
    return list(dict.fromkeys(hint.at(target) for hint in hints))


def _options(needs: Needs, target: Target) -> list[str]:
    """Return the options and their values with which a command is told `target`."""
    is_implied = target.implies_tls_dir and needs is Needs.CLUSTER
    values = {"--db": target.db, "--tls-dir": "" if is_implied else target.tls_dir}
    return [word for option in needs.value.split() if values[option] for word in (option, values[option])]
