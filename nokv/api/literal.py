"""One grammar for typing and printing bytes in the shell, the command line and reports. This module is pure.

    user:1        bare: UTF-8 text without blanks, quotes or a leading special character
    "a b\\n"       quoted: UTF-8 text with \\n \\t \\r \\\\ \\" and \\xNN for one byte
    b"\\x00\\xff"   bytes: printable ASCII and \\xNN for every other byte
    0xDEAD        hexadecimal, an even number of digits

`parse_literal` reads the output of `format_literal` back to the same bytes. That output never contains a control
character, so an escape sequence in a key cannot reach a terminal.
"""

import base64
import json
import re
from functools import cache

from nokv.errors import UsageError

_BARE = re.compile(r"[^\s\"'\\|>;$@\-][^\s\"'\\|>;]*")
"""A word without blanks, quotes, backslashes or the shell's | > and ; that does not begin with $, @ or a hyphen."""
_ASCII_CONTROL = r"[\x00-\x1f\x7f]"
_SIMPLE_ESCAPES = {"n": 0x0A, "t": 0x09, "r": 0x0D, "\\": 0x5C, '"': 0x22, "0": 0x00}
_PRINTED_ESCAPES = {0x0A: "\\n", 0x09: "\\t", 0x0D: "\\r", 0x5C: "\\\\", 0x22: '\\"'}
_FORM = (
    r"hex:(?:[0-9a-fA-F]{2})+"  # one or more bytes in hexadecimal
    r"|b64:(?=.)(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?"  # padded base 64, not empty
    r"|text:(?:hex:|b64:|text:|0[xX]|[@-]).*"  # text that would be misread without the prefix
)
"""A *form* is a word whose prefix names its encoding. Text that looks like one has to be printed in quotes."""


def has_form(word: str) -> bool:
    """Return True if a bare word is a valid hex:... or b64:... form, or has a text: prefix that it needs."""
    return word.startswith(("hex:", "b64:", "text:")) and re.fullmatch(_FORM, word) is not None


def parse_literal(text: str) -> bytes:
    """Return the bytes that a literal stands for. Raise UsageError, quoting the literal, if it is malformed."""
    if text.startswith(("0x", "0X")):
        digits = text[2:]
        if not digits or len(digits) % 2 or not re.fullmatch(r"[0-9a-fA-F]*", digits):
            raise UsageError(f"{text!r} is not hexadecimal", hint="0x and an even number of digits, for example 0x00ff")
        return bytes.fromhex(digits)
    if text.startswith('b"'):
        return _unescape(text, text[2:], as_bytes=True)
    if text.startswith('"'):
        return _unescape(text, text[1:], as_bytes=False)
    return text.encode("utf-8", "surrogateescape")


def _unescape(whole: str, body: str, *, as_bytes: bool) -> bytes:
    """Return the bytes of `body`, which is the literal `whole` after its opening quote."""
    if not body.endswith('"'):
        raise UsageError(f"{whole!r} has no closing quote")
    if not as_bytes and "\\" not in body and body.count('"') == 1:  # There is nothing to replace.
        return body[:-1].encode("utf-8", "surrogateescape")
    out = bytearray()
    position, end = 0, len(body) - 1
    while position < end:
        char = body[position]
        if char == '"':
            raise UsageError(f'{whole!r}: a quote inside is written \\"')

        # An ordinary character stands for its bytes in UTF-8.
        if char != "\\":
            if as_bytes and not " " <= char <= "~":
                raise UsageError(f'{whole!r}: only printable ASCII and \\xNN inside b"..."')
            out += char.encode("utf-8", "surrogateescape")
            position += 1
            continue

        # A backslash begins either \xNN or an escape of one character.
        escape = body[position + 1 : position + 2]
        if position + 1 >= end:
            raise UsageError(f"{whole!r} ends within an escape")
        if escape == "x":
            digits = body[position + 2 : min(position + 4, end)]
            if not re.fullmatch(r"[0-9a-fA-F]{2}", digits):
                raise UsageError(f"{whole!r}: \\x needs two hexadecimal digits")
            out.append(int(digits, 16))
            position += 4
        elif escape in _SIMPLE_ESCAPES:
            out.append(_SIMPLE_ESCAPES[escape])
            position += 2
        else:
            raise UsageError(f"{whole!r}: unknown escape \\{escape}", hint='known: \\n \\t \\r \\0 \\\\ \\" \\xNN')
    return bytes(out)


def format_literal(value: bytes, *, limit: int = 0) -> str:
    """Return the simplest literal for `value`. With `limit`, cut it after that many bytes and append its length."""
    shown = value if not limit or len(value) <= limit else value[:limit]
    mark = "" if len(shown) == len(value) else f"... ({len(value):,} bytes)"
    try:
        # The cut may have split a character. Its bytes are dropped, so that the rest is still shown as text.
        text = shown.decode("utf-8") if not mark else _decode_prefix(shown)
    except UnicodeDecodeError:
        return quote_bytes(shown) + mark
    if _is_bare(text):
        return text + mark
    if text.isascii() or text.isprintable() or re.sub(_ASCII_CONTROL, "", text).isprintable():
        return quote_text(text) + mark
    return quote_bytes(shown) + mark


def quote_text(text: str) -> str:
    """Return the literal "..." for `text`. A character that cannot be printed is written as its bytes in UTF-8."""
    text = text.replace("\\", "\\\\").replace('"', '\\"')
    if not text.isprintable():
        text = re.sub(_ASCII_CONTROL, _escape_match, text)
    if not text.isprintable():
        text = "".join(c if c.isprintable() else "".join(map(_escape_byte, c.encode())) for c in text)
    return f'"{text}"'


def quote_bytes(data: bytes) -> str:
    """Return the literal b"..." for `data`."""
    return 'b"' + data.decode("latin-1").translate(_escapes()) + '"'


def _is_bare(text: str) -> bool:
    """Return True if `text` reads back as itself without quotes, also in the shell."""
    if not _BARE.fullmatch(text) or not text.isprintable() or text.startswith(("0x", "0X")) or has_form(text):
        return False
    if text.startswith("typed:") and text.endswith(")"):  # With --decode, this may be a typed key.
        return False
    if not text.strip("#"):  # At the shell's prompt, such a word would begin a comment.
        return False
    # An unclosed bracket could be read as JSON that continues in the next word.
    return text[0] not in "[{" or text.count("[") + text.count("{") <= text.count("]") + text.count("}")


def _decode_prefix(data: bytes) -> str:
    """Decode UTF-8 whose last character may have been cut off."""
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError as error:
        # A character has at most four bytes, so a cut leaves at most three of them.
        if error.start < len(data) - 3 or error.reason != "unexpected end of data":
            raise
        return data[: error.start].decode("utf-8")


def _escape_byte(byte: int) -> str:
    return _PRINTED_ESCAPES.get(byte) or (chr(byte) if 0x20 <= byte <= 0x7E else f"\\x{byte:02x}")


def _escape_match(character: re.Match[str]) -> str:
    return _escape_byte(ord(character[0]))


@cache
def _escapes() -> list[str]:
    """Return the text of each byte inside b"..."."""
    return [_escape_byte(byte) for byte in range(256)]


def printable(text: str) -> str:
    """Return `text` with an escape in place of each character that a terminal would obey instead of showing it."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else _escape_char(char) for char in text)


def _escape_char(char: str) -> str:
    """Return Python's escape for a character. The slice removes the quotes that `ascii` adds."""
    return f"\\x{ord(char):02x}" if char <= "\xff" else ascii(char)[1:-1]


def printable_json(text: str) -> str:
    """Return the same JSON document with the control characters escaped that JSON itself allows, such as U+009B."""
    if text.replace("\n", "").isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else json.dumps(c)[1:-1] for c in text)


def json_bytes(value: bytes) -> dict[str, str]:
    """Return the JSON form of bytes: always `b64`, and also `text` if the value is printable UTF-8."""
    answer = {"b64": base64.b64encode(value).decode("ascii")}
    try:
        text = value.decode("utf-8")
    except UnicodeDecodeError:
        return answer
    if text.isprintable():
        answer["text"] = text
    return answer
