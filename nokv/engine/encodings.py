"""Keeps the notes on the encodings of a directory's families (nokv/api/encodings.py) as the names of empty files.

Any process may create such a file at any time, and earlier releases pass over it. So the notes change no format.
"""

import contextlib
import re
import weakref
from typing import TYPE_CHECKING, Any

from nokv._ext.base.crc32c import crc32c
from nokv.env.ports import Files

if TYPE_CHECKING:
    from nokv.api.encodings import Note

_NOTE_FILE = r"TYPES-([0-9a-f]{8})-([a-z]+)-([a-z]+)"  # the CRC of the family's name, and the two encodings


def is_note_file(name: str) -> bool:
    return re.fullmatch(_NOTE_FILE, name) is not None


class Notebook:
    """The notes of all families of one open directory. It does not keep the database alive."""

    def __init__(self, db: Any) -> None:
        self.db = weakref.ref(db)
        self.files: Files = db._files
        self.path: str = db.path
        self._families: dict[str, FamilyNotes] = {}

    def of(self, family: str) -> FamilyNotes:
        found = self._families.get(family)
        return found or self._families.setdefault(family, FamilyNotes(self, family))

    def forget(self, family: str) -> None:
        """Remove the notes of a family that has been dropped."""
        notes = self.of(family)
        del self._families[family]
        with contextlib.suppress(OSError):  # Notes that stay are merely out of date.
            for note in notes.read():
                self.files.remove(notes.path_of(note))


class FamilyNotes:
    """See `Notes`."""

    def __init__(self, book: Notebook, family: str) -> None:
        self.codecs: dict[Any, Any] = {}
        self._db, self._files, self._path = book.db, book.files, book.path
        self._family = family
        self._mark = f"{crc32c(family.encode(errors='replace')):08x}"

    def path_of(self, note: Note) -> str:
        return f"{self._path}/TYPES-{self._mark}-{note.key}-{note.value}"

    def read(self) -> list[Note]:
        from nokv.api.encodings import Note

        try:
            names = self._files.listdir(self._path)
        except OSError:  # The tables of a directory that has been removed can still be read.
            return []
        found = filter(None, (re.fullmatch(_NOTE_FILE, name) for name in names))
        return [Note(each[2], each[3]) for each in found if each[1] == self._mark]

    def add(self, note: Note) -> None:
        from nokv.api.encodings import notes_to_add

        db = self._db()
        if db is None or db.closed or db._access.read_only:
            return  # Nothing can be written, as the write itself will say.
        # An event loop may be the caller, so it must not wait for another process. The family may then hold anything.
        db._see_families()
        can_read = db._catch_up_alone()
        if can_read and self._family not in db.families():
            return
        stored = self.read()
        is_empty = can_read and not stored and not db.family(self._family).scan(limit=1, values=False).fetch(1)
        for each in notes_to_add(note, stored, is_empty):
            with contextlib.suppress(OSError):  # Another process was first, or the write itself will fail.
                self._files.create(self.path_of(each)).close()
