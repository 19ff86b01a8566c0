"""Parses the arguments that are keys or values, and decides when they are printed as typed values.

A program needs the exact bytes in the output, and its argument `(1, 2)` may be text. Typed keys are therefore printed
only on a terminal, and such an argument is a `Word` with two readings, between which the stored data decides
(`selection.py`). `--typed` and `--no-typed` override both rules. With `--decode`, the prefix `typed:` and quotes do so
for one word.

None of this applies to a declared family. Its types decide (`declared.py`), in pipes too, unless `--no-typed` is given.

A typed key is a sequence of parts, and the stored form of each part begins with a tag, one byte that gives its type.
"""

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from nokv._ext.typed.parts import begins_with_tag
from nokv.api.literal import format_literal, has_form
from nokv.cli.argument_bytes import Notation, own_bytes, parse_bytes
from nokv.cli.host import at_prompt
from nokv.cli.words import on_screen
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.cluster.keytext import format_key, is_text, is_uuid, parse_typed, typed_end, typed_text
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.cli.declared import DeclaredTypes

_TYPED, _NOTATION, _TYPES = "nokv.cli.typed", "nokv.cli.notation", "nokv.cli.types"
UUID_TEXT_BYTES_MAX, NUMBER_TEXT_BYTES_MAX = 4, 2
"""A longer word practically never begins the stored form of a UUID, or of a number or a time."""


def typed_option[F: Callable[..., Any]](function: F) -> F:
    """Add `--typed/--no-typed`, which the functions of this module obey."""

    def remember(ctx: click.Context, _param: click.Parameter, value: bool | None) -> None:
        ctx.meta[_TYPED] = value

    return click.option(
        "--typed/--no-typed",
        default=None,
        expose_value=False,
        callback=remember,
        help='Always, or never, treat the keys of arguments and listings as values such as ("ada", 450).',
    )(function)


def notation_options[F: Callable[..., Any]](function: F) -> F:
    """Add `--decode/--text` and `--typed/--no-typed`, for a command whose arguments are keys or values."""

    def remember(ctx: click.Context, _param: click.Parameter, decodes: bool | None) -> None:
        ctx.meta[_NOTATION] = {None: Notation.UNSTATED, False: Notation.TEXT, True: Notation.ENCODED}[decodes]

    return click.option(
        "--decode/--text",
        default=None,
        expose_value=False,
        callback=remember,
        help='Read keys and values as listings print them ("a b", b"\\x00") or as hex:00ff, or take any word as text.',
    )(typed_option(function))


any_shape_option = click.option(
    "--any-shape", is_flag=True, help="Store the value even if its shape differs from that of the stored data."
)


def typed_choice() -> bool | None:
    """Return True after --typed, False after --no-typed, and otherwise None."""
    ctx = click.get_current_context(silent=True)
    return None if ctx is None else ctx.meta.get(_TYPED)


def current_notation() -> Notation:
    """Return the notation of the running command. Words that are no arguments, such as those of a step, are encoded."""
    ctx = click.get_current_context(silent=True)
    return Notation.ENCODED if ctx is None else ctx.meta.get(_NOTATION, Notation.ENCODED)


def print_by(types: DeclaredTypes | None) -> None:
    """Make the running command print its keys and values by the types of this family."""
    if (ctx := click.get_current_context(silent=True)) is not None:
        ctx.meta[_TYPES] = types


def current_types() -> DeclaredTypes | None:
    """Return the types by which the running command prints, or None if it has to guess."""
    ctx = click.get_current_context(silent=True)
    return None if ctx is None else ctx.meta.get(_TYPES)


def value_types() -> DeclaredTypes | None:
    """Like `current_types`, but return None if only a codec of the program can read the values."""
    types = current_types()
    return types if types is not None and types.knows_values else None


def key_formatter(*, in_pipes: bool = False) -> Callable[..., str]:
    """Return the function with which the running command formats keys. It has the signature of `format_key`.

    With `in_pipes`, typed keys are the default even if the output does not go to a terminal."""
    if (types := current_types()) is not None and types.knows_keys:
        return types.key_text
    choice = typed_choice()
    return format_key if choice or (choice is None and (in_pipes or sys.stdout.isatty())) else format_literal


def key_text(key: bytes, *, limit: int = 0) -> str:
    """Format one key as the running command prints its keys."""
    return key_formatter()(key, limit=limit)


def value_text(value: bytes, limit: int = 0, *, in_pipes: Callable[..., str] = format_literal) -> str:
    """Format a value. A terminal shows an int as `int(450)`, and quotes text that looks like one."""
    if (types := value_types()) is not None:
        return types.value_text(value, limit)
    # A stored int has eight bytes.
    if (len(value) == 8 or value.startswith(b"int(")) and sys.stdout.isatty() and typed_choice() is not False:
        return on_screen(value, limit)
    return in_pipes(value, limit=limit)


def value_for_program(value: bytes) -> bytes:
    """Return what `get` writes to a pipe: the stored bytes, unless they are a declared number or tuple."""
    return value if (types := value_types()) is None else types.value_for_program(value)


def key_fields() -> Callable[[bytes], dict[str, Any]]:
    """Return a function that gives the fields of a key in JSON. A declaration or `--typed` adds `typed_key`."""
    if (types := current_types()) is not None and types.has_encoded_keys:
        return lambda key: {"key": key, "typed_key": types.key_text(key)}
    if typed_choice():
        return lambda key: {"key": key, "typed_key": typed_text(key)}
    return lambda key: {"key": key}


def value_fields() -> Callable[[bytes | None], dict[str, Any]]:
    """Like `key_fields`, for a value. A declared number or tuple also has `typed_value`."""
    if (types := current_types()) is not None and types.has_encoded_values:
        return lambda value: {"value": value, "typed_value": None if value is None else types.value_text(value)}
    return lambda value: {"value": value}


class Word(NamedTuple):
    """The readings of an argument. `typed` is None unless it is in the notation of typed keys."""

    plain: bytes
    typed: bytes | None = None
    is_certain: bool = False  # the user means `typed`, so the stored data need not decide
    is_text: bool = False  # `plain` was written as text, not as bytes

    @property
    def is_bytes(self) -> bool:
        """True if it was written as bytes. In a declared family, that names a stored key even if it does not fit."""
        text = self.plain.decode("utf-8", "surrogateescape")
        return not self.is_text and self.typed is None and typed_end(text) != len(text)

    @property
    def may_match_a_tag(self) -> bool:
        """True if this text, as a prefix, may begin typed keys by chance: ("amy",) is stored with the tag `s` first.

        A prefix such as `user:` or `file_` does not. It is more likely that binary keys under it only look typed."""
        # Any text may follow the tags of a string (s) and of bytes (b). After the other tags, only a short word can
        # match.
        tag = self.plain[:1]
        bytes_max = UUID_TEXT_BYTES_MAX if tag == b"u" else NUMBER_TEXT_BYTES_MAX
        if tag not in (b"s", b"b") and len(self.plain) > bytes_max:
            return False
        is_namespace = b":" in self.plain[2:] or b"/" in self.plain[2:]
        return self.is_text and begins_with_tag(self.plain) and not is_namespace and typed_choice() is not False


def key_word(text: str, family: str | None, what: str = "key") -> Word:
    """Parse a key, a prefix or a bound. A bare UUID in the plain family is text, as it usually is."""
    choice = typed_choice()
    if choice is False and not at_prompt():
        return Word(_word(text, what, choice).plain)
    # At the prompt, the stored keys decide even after --no-typed, so that a line names the row that it shows.
    if is_uuid(text) and (choice or (family not in (None, PLAIN_NAME) and current_notation() is not Notation.TEXT)):
        return Word(text.encode(), parse_typed(f"({text},)"), is_certain=bool(choice))
    return _word(text, what, choice)


def typed_reading(text: str, family: str | None) -> bytes | None:
    """Return the typed key that this text may stand for, whatever the options say, or None."""
    if is_uuid(text):
        return None if family in (None, PLAIN_NAME) else parse_typed(f"({text},)")
    try:
        return parse_typed(text)
    except UsageError:  # It only looks typed.
        return None


def value_word(text: str) -> Word:
    """Parse a value, or read it from standard input for `-`. Of the typed forms, --typed applies only to int(...)."""
    choice = typed_choice()
    if choice is False:
        return Word(_word(text, "value", choice).plain)
    return _word(text, "value", choice if text.startswith("int(") else None)


def _word(text: str, what: str, choice: bool | None) -> Word:
    """Parse an argument. `choice` is the value of --typed, and overrides the prefix `typed:` unless it is None."""
    notation = current_notation()
    body = text.removeprefix("typed:") if notation is Notation.ENCODED else text

    # The whole word is in the notation of typed keys, so it has both readings.
    if typed_end(body) == len(body) and (choice or notation is not Notation.TEXT):
        is_certain = body != text if choice is None else choice
        try:
            return Word(own_bytes(body), parse_typed(body), is_certain)
        except UsageError:
            if is_certain:
                raise
            return Word(own_bytes(body))  # It only looks typed, like a date in a thirteenth month.

    plain = parse_bytes(text, what, notation)
    is_written_as_text = text.startswith('"') or (has_form(text) and text.startswith("text:"))
    return Word(plain, is_text=plain == own_bytes(text) or (is_written_as_text and is_text(plain)))
