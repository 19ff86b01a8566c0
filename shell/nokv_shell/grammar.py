"""Parses a line into a `Command`, or raises a UsageError that explains the mistake.

    line := [ "nokv" ] command { subcommand } { option | argument } [ "|" program | ">" file | ">>" file ]

`nokv.cli.words` splits the line into words. The click commands define the options and arguments. Command names are
case-insensitive. A token of the kind "onward" is the redirection, and a *typed key* is one such as `("ada", 450)`.
"""

from dataclasses import dataclass, field
from functools import cache
from itertools import pairwise

import click

from nokv.cli.main import cli
from nokv.cli.suggestions import nearest, suggested_command
from nokv.cli.tree import subcommand, summaries
from nokv.cli.words import Forms, Token, require_closed, words_of
from nokv.errors import UsageError
from nokv_shell.commands import ALIASES, DATA, OWN, all_commands


def takes_bytes(parameter: click.Parameter | None) -> bool:
    """Return True if the parameter is a key or a value, which may be written in any notation for bytes."""
    if parameter is None or parameter.type is not click.STRING:
        return False
    return parameter.name in ("key", "value", "prefix", "start", "end", "pattern")


@dataclass(slots=True)
class Command:
    """A parsed line, which may still be incomplete."""

    path: tuple[str, ...] = ()
    name: str = ""  # the words of `path`
    definition: click.Command = cli
    parts: list[tuple[Token, click.Parameter | None]] = field(default_factory=list)  # each word with its parameter
    given: dict[str, Token | None] = field(default_factory=dict)  # by the first long name of the option
    arguments: int = 0  # the number of positional arguments so far
    waiting: click.Option | None = None  # the option whose value comes next
    inner: Command | None = None  # the command that `watch` runs
    onward: str = ""  # the redirection at the end of the line, with its |, > or >>

    @property
    def options(self) -> dict[str, click.Option]:
        return _options_of(self.definition)

    @property
    def expected(self) -> click.Parameter | None:
        """The parameter that the next word would be a value of, or None."""
        if self.waiting is not None:
            return self.waiting
        found = _arguments_of(self.definition)
        if self.arguments < len(found):
            return found[self.arguments]
        return found[-1] if found and found[-1].nargs < 0 else None  # The last one may take any number of words.

    def option(self, name: str, default: str = "") -> str:
        """Return the value that the line gives to an option, or `default`."""
        token = self.given.get(name)
        return default if token is None else token.word()

    def words(self, *, forms: Forms = Forms.NAMED, prompt: bool = False) -> list[str]:
        """Return the options and arguments in the form that `nokv` accepts on its command line.

        `prompt` says that a user has typed the line, in which `int(5)` is then always a number."""
        words = []
        for token, parameter in self.parts:
            if parameter is not None and takes_bytes(parameter):
                words.append(token.argument(is_value=parameter.name == "value", forms=forms, prompt=prompt))
            elif parameter is not None and parameter.name == "changes":
                words.append(token.assignment())
            else:
                words.append(token.text.rstrip("=") if token.kind == "option" else token.word())
        return words


@cache
def _options_of(definition: click.Command) -> dict[str, click.Option]:
    found = [p for p in definition.params if isinstance(p, click.Option)]
    return {name: option for option in found for name in (*option.opts, *option.secondary_opts)}


@cache
def _arguments_of(definition: click.Command) -> list[click.Argument]:
    return [p for p in definition.params if isinstance(p, click.Argument)]


def read(tokens: list[Token]) -> Command:
    """Parse a line that may be unfinished. Raise UsageError for an unknown command or option."""
    command = Command()
    for index, token in enumerate(tokens):
        # In a data command, a word such as -5 or -h is a key or a value.
        may_be_option = command.name not in DATA and token.text[0] == "-"
        is_short_option = may_be_option and (token.text == "-h" or token.text in command.options)
        if token.kind == "onward":
            command.onward = token.text
        elif command.waiting is not None:
            if token.kind == "option":  # The value is missing. `waiting` stays set, so `parse` reports that.
                break
            command.given[_long_name(command.waiting)] = token
            command.parts.append((token, command.waiting))
            command.waiting = None
        elif token.kind == "option" or is_short_option:
            _take_option(command, token)
        elif isinstance(command.definition, click.Group) and not command.parts:
            if index or token.text.lower() != "nokv":  # a leading `nokv` is skipped, so that hints can be pasted
                _take_name(command, token.text.lower())
        elif command.name == "watch":
            command.inner = read(tokens[index:])
            command.onward = command.inner.onward
            break
        else:
            command.parts.append((token, command.expected))
            command.arguments += 1
    return command


def _long_name(option: click.Option) -> str:
    return next((name for name in option.opts if name.startswith("--")), option.opts[0])


def _hint(suggestion: str | None, otherwise: str) -> str:
    return f"did you mean {suggestion}?" if suggestion else otherwise


def _take_name(command: Command, name: str) -> None:
    """Descend to the command or subcommand `name`. Raise UsageError, with a suggestion, if there is none."""
    if command.path:
        found = subcommand(command.definition, name)
        if found is None:
            hint = _hint(nearest(name, summaries(command.definition)), f"help {command.name}")
            raise UsageError(f"{command.name} has no command {name[:80]!r}", hint=hint)
    else:
        name = ALIASES.get(name, name)
        found = OWN.get(name) or subcommand(cli, name)
        if found is None:
            suggestion = suggested_command(name, all_commands())
            hint = _hint(suggestion, "help lists the commands")
            raise UsageError(
                f"unknown command '{name[:80]}'", hint="| needs a space on each side" if "|" in name else hint
            )
    command.path, command.definition = (*command.path, name), found
    command.name = " ".join(command.path)


def _take_option(command: Command, token: Token) -> None:
    """Add an option to the command. If it takes a value, the command then waits for that."""
    name = token.text.rstrip("=")
    option = command.options.get(name)
    if option is None and name not in ("-h", "--help"):
        hint = _hint(nearest(name, command.options), f"help {command.name}")
        raise UsageError(f"{command.name or 'nokv'} has no option {name}", hint=hint)
    command.parts.append((token, None))
    command.given["--help" if option is None else _long_name(option)] = None
    if option is not None and not (option.is_flag or option.count):
        command.waiting = option
    elif token.text.endswith("="):
        raise UsageError(f"{name} takes no value", hint=f"help {command.name}")


def parse(line: str) -> Command | None:
    """Parse a complete line. Return None if it is blank or holds only a `#` comment."""
    tokens = words_of(line)
    if not tokens:
        return None
    require_closed(tokens)
    command = read(tokens)
    if command.name == "del":
        _refuse_unspaced_comment(command)

    # Check that the command is complete, unless it only asks for help.
    last = command.inner or command
    if "--help" in last.given:
        return command
    if last.waiting is not None:
        raise UsageError(f"{_long_name(last.waiting)} needs a value", hint=f"help {last.name}")
    if last.name == "exit" and last.arguments:
        raise UsageError("exit takes no argument", hint="a script's exit code is that of its first error")
    if last.name in DATA:
        _check_arguments(last)
    return command


def _refuse_unspaced_comment(command: Command) -> None:
    """Refuse `del user:1 #the former admin`, which may name four keys. Keys such as `#tag` are fine elsewhere."""
    keys = [token for token, parameter in command.parts if isinstance(parameter, click.Argument)]
    for token, following in pairwise(keys[1:]):
        if token.text.startswith("#") and not following.text.startswith("#"):
            hint = f'put a space after the # of a comment, or the key in quotes: "{token.text}"'
            raise UsageError(f"{token.text[:80]} may begin a comment, and nothing was deleted", hint=hint)


def intended_command(line: str) -> str:
    """Return the command that a line was meant to be, even if it does not parse: `BEGIN;` gives "begin"."""
    first_word, *_ = line.split(maxsplit=1) or [""]
    word = first_word.rstrip(";").lower()
    return ALIASES.get(word, word)


def _check_arguments(command: Command) -> None:
    """Raise UsageError for a wrong number of arguments, with a guess at how the words were split wrongly."""
    words = [token for token, _ in command.parts]
    for token, following in pairwise(words):
        # Otherwise `del ("ada", 45o)` would delete four keys, among them `ada`.
        touches = token.start + len(token.text) == following.start
        if touches and token.kind == "bare" and token.text.endswith("(") and following.kind == "quoted":
            raise UsageError(f"the typed key at column {token.start + 1} is malformed", hint="help values")

    # Count the arguments. A negative `nargs` means that the last one takes any number of words.
    wanted = _arguments_of(command.definition)
    required = sum(argument.required for argument in wanted)
    if required <= command.arguments and (command.arguments <= len(wanted) or wanted[-1].nargs < 0):
        return

    # The number is wrong, so guess why.
    hint = " ".join([command.name, *(argument.human_readable_name for argument in wanted)])
    first_characters = {token.text[0] for token, _ in command.parts if token.kind == "bare"}
    if first_characters & set("“”„«‘’"):
        hint = 'use straight quotes: "two words"'
    elif first_characters & set("{["):
        hint = "this is not valid JSON; put other text with spaces in quotes"
    elif "(" in first_characters or "--index" in command.given:
        hint = 'write several parts as a tuple, with each text in quotes: ("web", 7)'
    elif command.arguments > len(wanted):
        hint += "; put text with spaces in quotes"
    count = f"{'' if required else 'at most '}{len(wanted)} argument{'s' * (len(wanted) > 1)}"
    raise UsageError(f"{command.name} takes {count}, not {command.arguments}", hint=hint)
