"""The error of one row of an imported file, and the way in which errors quote the file. Pure."""

SHOWN_CHARACTERS = 40
MEMORY_HINT = "a row takes several times its size in memory: allow more, or cut the row into several keys"


class BadRow(ValueError):
    """An error in one row, with a hint on how to fix it."""

    def __init__(self, what: str, hint: str = "") -> None:
        super().__init__(what)
        self.hint = hint


def shown(text: str) -> str:
    """Quote a piece of the file on one line, with escapes for control characters and invalid bytes."""
    piece = text[:SHOWN_CHARACTERS] + "..." if len(text) > SHOWN_CHARACTERS else text
    # An invalid byte was decoded to a surrogate, such as \udcff, and is shown as \xff.
    return "'" + "".join(c if c.isprintable() else ascii(c)[1:-1].replace("\\udc", "\\x") for c in piece) + "'"
