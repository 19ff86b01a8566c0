"""Splits a line into words, for the shell and for the operations of `nokv txn`.

    word := --option | 'any text' | {JSON} | [JSON] | a typed key (keytext.py) | a literal (literal.py)

JSON is a single word, including its spaces and quotes, exactly as it was typed. A `|`, `>` or `>>` between spaces
starts a redirection, which takes the rest of the line. A `#` between spaces starts a comment. In the command `patch`,
a word may begin with `FIELD=`.
"""

import json
import os
import re
from enum import Enum, auto
from typing import NamedTuple

from nokv.api.literal import format_literal, has_form, parse_literal, quote_bytes, quote_text
from nokv.cli.argument_bytes import decode_word
from nokv.cluster.keytext import format_key, is_text, is_uuid, parse_typed, typed_end
from nokv.errors import UsageError

_TOKEN = re.compile(
    r"""
      (?P<blank>  \s+ )
    | (?P<option> --[a-z][a-z0-9-]* =? )
    | (?P<single> '[^']*' (?=\s|\Z) )            # single quotes, without escapes, up to the end of a word
    | (?P<quoted> [b@]? " (?:[^"\\]|\\.)*+ " )   # double quotes, with backslash escapes
    | (?P<open>   '.* | b?".* )                  # any other quote takes the rest of the text
    | (?P<bare>   [^\s"]+ )
    """,
    re.DOTALL | re.VERBOSE,
)
# A redirection: |, > or >>, a space, and the rest of the line, which must not begin like an option.
_ONWARD = re.compile(r"(?:\||>>?)\s+[^\s-].*", re.DOTALL)
# An opening bracket, followed by a character that JSON allows there, or by the end of the line.
_JSON_BEGINS = re.compile(r"""\{\s*(?:["}]|\Z)|\[\s*(?:[-"\[\]{\dtfn]|\Z)""")
# Unclosed JSON continues on the next line only if it begins like this. `[1` may just as well be a key.
_JSON_GOES_ON = re.compile(r'\{\s*"|\[\s*[{"]|.\s*\n')
# A string or a bracket. Strings are matched so that the brackets inside them are skipped.
_JSON_PART = re.compile(r""""(?:[^"\\]|\\.)*+"?|[][{}]""", re.DOTALL)
# Text that `nokv` cannot mistake for an option or for another notation, so that it needs no quotes.
_PLAIN = re.compile(rb"(?!hex:|b64:|text:|0[xX])[\w/][\w/:. -]*")
_PUT = ("put", "set")
_PATCH = re.compile(r"\s*(?:nokv\s+)?patch\s", re.IGNORECASE)
_FIELD = re.compile(r"""[^\s"'=]+=(?=\S)""")
JSON_TRIES_MAX = 16
"""Maximum number of attempts to parse JSON in one line. Each attempt may read to the end of the line."""
READABLE_JSON_BYTES_MAX = 1 << 16
"""A longer value is printed as a literal, without a check whether it is JSON."""


class Forms(Enum):
    """Says which bare words stand for other bytes than their own text.

    Account addresses begin with 0x, and handles with @. So unless the user has asked for ALL, a word that could mean
    either its text or other bytes is refused."""

    NONE = auto()  # in a script
    NAMED = auto()  # at the prompt and in a step of `txn`: hex:, b64: and text:
    ALL = auto()  # with --decode: also 0x... and @file


class Token(NamedTuple):
    """One word as it was typed, with its offset in the line. `kind` is one of these:

    option       --name
    bare         a word without quotes
    quoted       "text", b"bytes" or @"file"
    single       'text'
    json         a JSON object or list
    typed        a typed key, such as ("ada", 450)
    field        FIELD= and one of the words above, in the command `patch`
    onward       a redirection, with the rest of the line
    open         a quote that is not closed
    unfinished   JSON that is not closed
    """

    kind: str
    text: str
    start: int

    def value(self, *, forms: Forms = Forms.NAMED) -> bytes:
        """Return the word as a key or value. Raise UsageError if it is malformed or ambiguous (see `Forms`)."""
        text = self.text
        if self.kind == "single":
            return text[1:-1].encode("utf-8", "surrogateescape")
        if text.startswith('@"'):
            return _contents(os.path.expanduser(os.fsdecode(parse_literal(text[1:]))))
        if text.startswith(("0x", "0X")) and forms is not Forms.ALL:
            is_short_hex = re.fullmatch(r"(?:[0-9a-fA-F]{2}){1,32}", text[2:])
            raise _ambiguous(text, "bytes", quote_bytes(parse_literal(text) if is_short_hex else b"\x00\xff"))
        if self.kind == "bare" and forms is not Forms.NONE:
            if has_form(text):
                return decode_word(text)
            if text.startswith("@") and "\0" not in text and os.path.isfile(path := os.path.expanduser(text[1:])):
                if forms is not Forms.ALL:
                    raise _ambiguous(text, "the contents of a file", file_word(text[1:]))
                return _contents(path)
        return parse_literal(text)

    def argument(self, *, is_value: bool = False, forms: Forms = Forms.NAMED, prompt: bool = False) -> str:
        """Return the argument of `nokv` that means the same as this key or value, with --decode.

        A word that is certainly typed gets the prefix `typed:`. For any other typed word, the stored data decides,
        because scripts use words such as `(1,2)` as text. A key is certain at a `prompt`, or if it has a space or a
        double quote. A value is certain only if it is `int(...)` at a `prompt`."""
        text = self.text
        if self.kind == "typed":
            if is_value:
                is_certain = prompt and text.startswith("int(")
            else:
                is_certain = prompt or bool(re.search(r'[\s"]', text))
            return f"typed:{text}" if is_certain else text
        if self.kind == "bare" and is_uuid(text):
            return text
        data = self.value(forms=forms)
        is_decoded = forms is not Forms.NONE and text.startswith(("hex:", "b64:", "@", "0x", "0X"))
        is_bytes = is_decoded or text.startswith('b"')
        if is_bytes or not is_text(data):
            return f"hex:{data.hex()}" if data else 'b""'
        return data.decode() if _PLAIN.fullmatch(data) and not is_uuid(data.decode()) else quote_text(data.decode())

    def assignment(self) -> str:
        """Return the argument of `nokv patch --decode` that means the same as this FIELD=VALUE."""
        if self.kind != "field":
            name, equals, text = self.value(forms=Forms.NONE).decode("utf-8", "surrogateescape").partition("=")
            return name + equals + (quote_bytes(os.fsencode(text)) if text.startswith(('"', 'b"')) else text)
        name, _, text = self.text.partition("=")
        value = _TOKEN.fullmatch(text)
        if value is not None and value.lastgroup in ("single", "quoted"):
            text = quote_bytes(Token(value.lastgroup, text, 0).value())
        return f"{name}={text}"

    def key(self, *, forms: Forms = Forms.NAMED) -> bytes:
        """Return the word as a key. Unlike a value, a key may be typed."""
        typed = parse_typed(self.text) if self.kind == "typed" else None
        return self.value(forms=forms) if typed is None else typed

    def word(self) -> str:
        """Return the word as a string, for a path, an address or a number."""
        text = self.value().decode("utf-8", "surrogateescape") if self.kind in ("single", "quoted") else self.text
        if "\0" in text:
            raise UsageError("only keys and values may hold a zero byte")
        return os.path.expanduser(text) if self.kind == "bare" else text


def _contents(path: str) -> bytes:
    from pathlib import Path  # Every data command imports this module, and few read a file.

    return Path(path).read_bytes()


def file_word(path: str) -> str:
    """Return the word that stands for the contents of a file."""
    return "@" + (quote_text(path) if path.isprintable() else quote_bytes(os.fsencode(path)).removeprefix("b"))


def _ambiguous(word: str, meaning: str, form: str) -> UsageError:
    """Return the error for a bare word that may be text, or may have this other `meaning`, which `form` spells out."""
    hint = f"write {format_literal(os.fsencode(word), limit=80)} for the text, or {form} for {meaning}"
    return UsageError(f"{word[:80]} may mean this text or {meaning}", hint=hint)


def tokenize(line: str) -> list[Token]:
    """Split any text into tokens. An unclosed quote extends to the end of the text."""
    tokens: list[Token] = []
    position = 0
    tries = 0
    is_patch = _PATCH.match(line) is not None
    while position < len(line):
        field = _FIELD.match(line, position) if is_patch and line[position] != "-" else None
        start = position if field is None else field.end()
        match = _TOKEN.match(line, start)
        assert match is not None, "the pattern covers every character"
        kind, end = match.lastgroup or "", match.end()
        if kind == "bare" and tokens:
            is_put_argument = tokens[0].text.lower() in _PUT and len(tokens) <= 2  # It may be the word | or >.
            if _ONWARD.match(line, position) and not is_put_argument:
                kind, end = "onward", len(line)
            elif (typed := typed_end(line, start)) and _ends_word(line, typed):
                kind, end = "typed", typed
            elif tries < JSON_TRIES_MAX and _JSON_BEGINS.match(line, start):
                tries += 1
                kind, end = _json_word(line, start) or (kind, end)
        if field is not None and kind not in ("open", "unfinished"):
            tokens.append(Token("field", line[position:end], position))
        elif kind != "blank":
            if field is not None:  # The open word begins after it, which is where the callers look for its end.
                tokens.append(Token("field", field[0], position))
            tokens.append(Token(kind, line[start:end], start))
        position = end
    return tokens


def _json_word(line: str, start: int) -> tuple[str, int] | None:
    """Return the kind and end of the JSON word at `start`. Return None if it is not JSON, as in `[1]:name`."""
    end = _brackets_end(line, start)
    if end is None:
        return ("unfinished", len(line)) if _JSON_GOES_ON.match(line, start) else None
    try:
        json.loads(line[start:end], parse_int=str)
    except ValueError, RecursionError:
        return None
    return ("json", end) if _ends_word(line, end) else None


def _ends_word(line: str, position: int) -> bool:
    """Return True if the line ends at `position`, or has white space there."""
    return position >= len(line) or line[position].isspace()


def _brackets_end(text: str, start: int) -> int | None:
    """Return the offset after the bracket that closes the one at `start`, or None if there is none."""
    depth = 0
    for part in _JSON_PART.finditer(text, start):
        if part.group() in ("{", "["):
            depth += 1
        elif part.group() in ("}", "]"):
            depth -= 1
        if depth == 0:
            return part.end()
    return None


def comment_start(line: str) -> int | None:
    """Return the offset of a comment at the end of a line: a word of only `#` signs, with text after it.

    A program after `|` gets its own comment, which the system's shell understands."""
    for token in tokenize(line)[1:]:
        is_hashes = token.kind == "bare" and not token.text.strip("#")
        if is_hashes and line[token.start + len(token.text) :].strip():
            return token.start
        if token.kind == "onward" and token.text[0] == ">" and (inner := comment_start(token.text)) is not None:
            return token.start + inner
    return None


def words_of(line: str) -> list[Token]:
    """Return the tokens of a line without its comment. A line that begins with `#` has none."""
    if line.lstrip().startswith("#"):
        return []
    return tokenize(line[: comment_start(line)] if "#" in line else line)


def is_complete(line: str) -> bool:
    """Return False if the line has an open quote or unfinished JSON, so that a prompt should read another line."""
    tokens = words_of(line)
    if not tokens:
        return True
    begins_json = tokens[0].text.lower() in _PUT and tokens[-1].text in ("{", "[")
    return not begins_json and tokens[-1].kind not in ("open", "unfinished")


def commands_of(text: str) -> list[str]:
    """Split multi-line text into commands. A line with an open quote or unfinished JSON continues on the next line."""
    commands: list[str] = []
    begin = 0  # the offset of the current command
    search_from = 0  # No line break before this offset can end the current command.
    while begin <= len(text):
        end = text.find("\n", search_from)
        line = text[begin:] if end < 0 else text[begin:end]
        if end < 0 or is_complete(line):
            commands.append(line)
            begin = search_from = begin + len(line) + 1
            continue
        # Skip to the end of the open word, because checking the command again after each line takes quadratic time.
        opened = begin + tokenize(line)[-1].start
        closed = _brackets_end(text, opened) if text[opened] in "{[" else next(_TOKEN.finditer(text, opened)).end()
        search_from = max(closed or len(text), end + 1)
    return commands


def require_closed(tokens: list[Token]) -> None:
    """Raise UsageError if the line ends inside a quote or inside JSON."""
    if not tokens:
        return
    last = tokens[-1]
    if last.kind == "unfinished":
        raise UsageError(f"the JSON that begins at column {last.start + 1} is not closed")
    if last.kind == "open":
        hint = 'put text that contains a \' in "..."' if last.text[0] == "'" else ""
        raise UsageError(f"a quote opened at column {last.start + 1} is not closed", hint=hint)


def readable(value: bytes, limit: int = 0, *, lines: bool = False) -> str:
    """Like `format_literal`, but return JSON unquoted, because the shell can parse that too.

    With `lines`, the JSON may span several lines.
    """
    if value[:1] in (b"{", b"[") and len(value) <= READABLE_JSON_BYTES_MAX:
        text = value.decode("utf-8", "surrogateescape")
        if (text.replace("\n", "") if lines else text).isprintable():
            token = tokenize(f"put {text}")[1]  # The first word of a line is never JSON.
            if token.kind == "json" and token.text == text:
                return text
    return format_literal(value, limit=limit)


def on_screen(value: bytes, limit: int = 0, *, lines: bool = False) -> str:
    """Format a value for a terminal. If `typed(value=int)` seems to have stored it, show the number."""
    if value.startswith(b"int(") or (len(value) == 8 and format_key(value).startswith("int(")):
        return format_key(value, limit=limit)
    return readable(value, limit, lines=lines)
