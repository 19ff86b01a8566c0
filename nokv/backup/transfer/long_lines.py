"""Reads a very long line of an imported file, and refuses one that cannot be stored before it fills the memory."""

import re
import tempfile
from typing import TextIO

from nokv.backup.transfer.bad_rows import BadRow

ROW_BYTES_MAX = (1 << 30) + (1 << 19)  # the longest value, and room for a key and the names of the fields
PIECE_CHARACTERS = 1 << 20
IN_MEMORY_BYTES_MAX = 64 << 20
_ESCAPE_CHARACTERS = len(r"\u0000")
LINE = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")


class RowSize:
    """Adds up the fewest bytes that the text of one row can stand for, given that it may hold escapes or base64."""

    def __init__(self) -> None:
        self._bytes = 0
        self._base64 = False

    def add(self, text: str) -> None:
        """Count the next piece of the row. Raise BadRow once the row is certain to be too long."""
        self._base64 = self._base64 or "b64" in text
        # Each backslash may begin an escape that stands for one byte, and so does a doubled quote in CSV.
        escapes = (_ESCAPE_CHARACTERS - 1) * text.count("\\") + text.count('""')
        characters = max(len(text) - escapes, len(text) // _ESCAPE_CHARACTERS)
        self._bytes += characters * 3 // 4 if self._base64 else characters
        if self._bytes > ROW_BYTES_MAX:
            raise BadRow(f"this row is too long (at most {ROW_BYTES_MAX >> 20} MiB)", "cut it into several keys")


def finish_line(beginning: str, stream: TextIO) -> list[str]:
    """Return `beginning` with the rest of its line. Beyond IN_MEMORY_BYTES_MAX, it waits in a temporary file.

    The result is one line, unless a piece ends in a lone carriage return. The next line has then been read too.
    """
    size = RowSize()
    size.add(beginning)
    with tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES_MAX) as held:
        held.write(beginning.encode(errors="surrogatepass"))
        while piece := stream.readline(PIECE_CHARACTERS):
            size.add(piece)
            held.write(piece.encode(errors="surrogatepass"))
            if len(piece) < PIECE_CHARACTERS or piece.endswith("\n"):
                break
        held.seek(0)
        text = held.read().decode(errors="surrogatepass")
    return LINE.findall(text) if "\r" in text else [text]
