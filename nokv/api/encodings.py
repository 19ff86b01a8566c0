"""Notes the encodings with which views have written to a family, so that a view does not misread another's bytes.

Most codecs refuse the bytes of the others. But any eight bytes are an `int`, and an encoded tuple is often valid text.
A view asks the notes only when it meets such doubtful bytes, which ordinary numbers and texts are not. It refuses them
if its own encoding has never been written to the family, and they are valid in one that has. So a note that is missing
or out of date leaves every ordinary value readable, and the notes need no sync, no backup and no lock.

docs/internals/formats/typed.md says where directories and clusters keep them.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Any, NamedTuple, Protocol

ENCODINGS = ("int", "str", "parts", "json", "other", "any")
"""With "other" a program has used its own codec. "any" stands for bytes, and for all that was stored before the first
note."""


class Note(NamedTuple):
    """The encodings of the keys and the values of one view."""

    key: str
    value: str


UNKNOWN = Note("any", "any")


def notes_to_add(note: Note, stored: Collection[Note], is_empty: bool) -> list[Note]:
    """Return what a view must note before its first write. `is_empty` matters only for a family without notes."""
    if note in stored or UNKNOWN in stored:
        return []
    return [note] if stored or is_empty else [UNKNOWN]


def encoding_of_bytes(items: Iterable[bytes]) -> str:
    """Return the encoding to note for keys or values that were not encoded by a view."""
    joined = b"".join(items)
    return "str" if b"\0" not in joined and _is_valid("str", joined) else "any"


class NotesNeeded(Exception):
    """A view of an asyncio client must read the notes of its family before it can decode a row. It awaits `load`."""

    def __init__(self, load: Callable[[], Awaitable[None]]) -> None:
        super().__init__("the notes on the encodings of this family have not been read yet")
        self.load = load


async def with_notes[T](decode: Callable[[], T]) -> T:
    """Return the result of a function that has just raised NotesNeeded, or may do so."""
    while True:
        try:
            return decode()
        except NotesNeeded as need:
            await need.load()


class Notes(Protocol):
    """The notes of one family."""

    codecs: dict[Any, Any]
    """The codecs of the family's views, which `Codecs.noted_in` keeps here."""

    def read(self) -> Collection[Note]:
        """Return the notes as they are now. An asyncio client raises NotesNeeded first."""

    def add(self, note: Note) -> None:
        """See to it that the family has this note before the handle's next write."""


class Guard:
    """What one `RowCodec` does for its family: `note` before its first write, and `allows` for doubtful bytes."""

    def __init__(self, notes: Notes, own: Note) -> None:
        self._notes = notes
        self._own = own

    def note(self) -> None:
        self._notes.add(self._own)

    def allows(self, role: str, data: bytes) -> bool:
        """Raise ValueError if `data` is probably another kind of key or value. Return True if none can ever be."""
        own: str = getattr(self._own, role)
        if own == "str" and not _is_valid("parts", data):
            return False
        written = {getattr(note, role) for note in self._notes.read()}
        if not written or own in written or "any" in written:
            return True
        suspects = written & {"parts"} if own == "str" else written
        if any(_is_valid(encoding, data) for encoding in suspects):
            raise ValueError(f"views have written the {role}s of this family only as {_described(written)}")
        return False


def _is_valid(encoding: str, data: bytes) -> bool:
    if encoding == "parts":
        from nokv._ext.typed.parts import leading_parts

        return any(end == len(data) for _, end in leading_parts(data))
    try:
        if encoding == "json":
            import json

            json.loads(data)
        elif encoding == "str":
            data.decode()
    except ValueError:
        return False
    return True


def _described(encodings: set[str]) -> str:
    words = {"str": "text", "parts": "tuples or their parts", "json": "JSON", "other": "another codec's bytes"}
    return " and as ".join(words.get(each, each) for each in sorted(encodings))
