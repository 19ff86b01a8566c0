"""Reads text files in the forms in which editors, Windows and spreadsheets save them.

A byte-order mark (UTF-8, UTF-16, UTF-32) and gzip compression are recognized. Text without a mark is UTF-8, or has the
encoding that the caller names. Known binary formats are refused by name. An encoding is never guessed.
"""

import codecs
import gzip
import io
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO, TextIO

from nokv.errors import UsageError

_GZIP = b"\x1f\x8b"
_BUFFER_BYTES = 1 << 17
_HEAD_BYTES = 64

# The byte-order marks. That of UTF-32-LE begins with that of UTF-16-LE, so it comes first.
_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
# The binary formats, each as (first bytes, description, hint).
_OTHER_KINDS = (
    (b"PK\x03\x04", "a zip archive or a spreadsheet's own file", 'save it as "CSV UTF-8", or unpack it'),
    (b"\xd0\xcf\x11\xe0", "a spreadsheet's own file", 'save it as "CSV UTF-8"'),
    (b"(\xb5/\xfd", "packed with zstd", "unpack it: zstdcat FILE"),
    (b"\xfd7zX", "packed with xz", "unpack it: xzcat FILE"),
    (b"BZh", "packed with bzip2", "unpack it: bzcat FILE"),
    (b"SQLi", "a database of SQLite", "have it write a CSV file"),
    (b"PAR1", "a Parquet file", "nokv import reads it unpacked, without --format"),
)


def _encoding(head: bytes, name: str, wanted: str | None) -> str:
    """Return the encoding of text that begins with `head`. Raise UsageError for a binary format or for unmarked
    UTF-16.

    `name` is the file's name for errors, and `wanted` is the encoding that the caller has named, if any."""
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding
    for mark, what, hint in _OTHER_KINDS:
        if head.startswith(mark):
            raise UsageError(f"{name}: this is {what}, not text", hint=hint)
    if wanted is not None:
        return wanted
    # In UTF-16, two ASCII characters have a zero in every second byte.
    start = head[:4]
    if start.count(0) == 2 and (start[0] == start[2] or start[1] == start[3]):
        encoding = "utf-16-be" if start[0] == 0 else "utf-16-le"
        raise UsageError(
            f"{name}: this is {encoding.upper()} without a byte-order mark",
            hint="save it as UTF-8, or name its encoding",
        )
    return "utf-8"


class _Rejoined(io.RawIOBase):
    """A stream whose first bytes have already been read. A pipe cannot be rewound."""

    def __init__(self, head: bytes, rest: BinaryIO) -> None:
        self._head = head
        self._rest = rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        chunk = self._head or self._rest.read1(len(buffer))  # type: ignore[attr-defined]
        taken = chunk[: len(buffer)]
        self._head = self._head[len(taken) :]
        buffer[: len(taken)] = taken
        return len(taken)


def _peek(raw: BinaryIO) -> tuple[bytes, BinaryIO]:
    """Return the first bytes of a stream, and a stream that still begins with them."""
    head = raw.read(_HEAD_BYTES)
    return head, io.BufferedReader(_Rejoined(head, raw), _BUFFER_BYTES)


def open_text(raw: BinaryIO, name: str, encoding: str | None = None) -> TextIO:
    """Return a text stream over the buffered file or pipe `raw`. Line endings are not translated.

    Invalid bytes become surrogates, which cannot be encoded, so that the reader can report their line. `encoding`
    applies if the file has no byte-order mark. Raises UsageError, naming the format, if the file is not text."""
    head, stream = _peek(raw)
    if head.startswith(_GZIP):
        with packed_errors(name):
            head, stream = _peek(gzip.GzipFile(fileobj=stream))  # type: ignore[arg-type]
    found = _encoding(head, name, encoding)
    wide = found.startswith(("utf-16", "utf-32"))
    return io.TextIOWrapper(stream, found, "surrogatepass" if wide else "surrogateescape", newline="")


def beginning(text: TextIO, skipped_lines: int = 0) -> str:
    """Return the first characters of an unread stream from `open_text`, without leading whitespace.

    They follow the first `skipped_lines` lines, as far as the stream's buffer reaches."""
    head = text.buffer.peek(_HEAD_BYTES)  # type: ignore[attr-defined]
    rest = codecs.decode(head, text.encoding, "ignore").split("\n", skipped_lines)[-1]
    return rest.lstrip("\ufeff \t\r\n")


@contextmanager
def packed_errors(name: str) -> Iterator[None]:
    """Convert the errors of reading a damaged gzip file to UsageError."""
    try:
        yield
    except EOFError:
        raise UsageError(f"{name}: the gzip file ends too early", hint="copy or download it again") from None
    except (zlib.error, gzip.BadGzipFile) as error:
        raise UsageError(f"{name}: the gzip file is damaged: {error}", hint="copy or download it again") from None


def decode_text(data: bytes, name: str) -> str:
    """Decode a whole small file, keeping its line endings. Raise UsageError, naming the line, for invalid bytes."""
    with packed_errors(name):
        text = open_text(io.BytesIO(data), name).read()
    try:
        text.encode()  # invalid bytes have become surrogates, on which this fails
    except UnicodeEncodeError as error:
        line = text.count("\n", 0, error.start) + 1
        near = text[max(error.start - 10, 0) : error.start + 10].encode("utf-8", "surrogateescape")
        raise UsageError(
            f"{name}:{line}: this is not UTF-8: {near!r}",
            hint=f"save it as UTF-8: iconv -f WINDOWS-1252 -t UTF-8 {name}",
        ) from None
    return text
