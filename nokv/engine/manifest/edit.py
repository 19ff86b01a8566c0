"""Version edits, which are the records of the manifest, and their encoding (docs/internals/formats/manifest.md). This
module is pure.

payload = version (1) | field ... | 0xA5
field   = varint tag | varint length | that many bytes
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from nokv._ext.base.fields import FieldReader
from nokv._ext.base.varint import varint
from nokv.api.hidden import RECORDS_FAMILY
from nokv.errors import Corruption, NotSupported

EDIT_VERSION = 1  # every release reads this version
DROPS_VERSION = 2  # the version of an edit that drops a family
RECORDS_VERSION = (
    3  # that of an edit which names the family of declarations, so that no earlier release writes past them
)
END = 0xA5  # never zero: tells a record that ends in zeros from one whose end was not written
FAMILIES_MAX = 255
LEVELS_MAX = 16
SEQUENCE_BITS = 56  # a key's trailer has 64 bits, of which the kind of the entry takes 8
# The tags of the fields.
LOG_NUMBER, NEXT_FILE_NUMBER, LAST_SEQUENCE, ADD_FILE, REMOVE_FILE, FAMILY = 1, 2, 3, 4, 5, 6
ADD_VALUES, REMOVE_VALUES, DEAD_VALUES, DROP_FAMILY = 7, 8, 9, 10


class FileMeta(NamedTuple):
    """The metadata of one table. `smallest` and `largest` are family || user key. If `global_sequence` is set, it is
    the sequence of every entry."""

    number: int
    level: int
    size: int
    crc32c: int  # covers the whole file
    entries: int
    smallest: bytes
    largest: bytes
    min_sequence: int
    max_sequence: int
    global_sequence: int | None = None


def touching(files: Sequence[FileMeta], lower: bytes, upper: bytes | None) -> list[FileMeta]:
    """Return the tables with keys in lower <= key < upper. `upper` may be None."""
    return [f for f in files if f.largest >= lower and (upper is None or f.smallest < upper)]


class ValueFileMeta(NamedTuple):
    """One value file. `dead_bytes` of its `value_bytes` belong to values that no table refers to.

    The manifest stores the fields in this order."""

    number: int
    size: int
    records: int
    value_bytes: int
    dead_bytes: int = 0

    @property
    def live_bytes(self) -> int:
        return self.value_bytes - self.dead_bytes


class VersionEdit:
    """A change to the set of files. A file number in both `removed` and `added` moves to another level."""

    def __init__(
        self,
        *,
        log_number: int | None = None,
        next_file_number: int | None = None,
        last_sequence: int | None = None,
        added: Iterable[FileMeta] = (),
        removed: Iterable[int] = (),
        families_dropped: Iterable[int] = (),
        families: Mapping[str, int] | None = None,
        values_added: Iterable[ValueFileMeta] = (),
        values_removed: Iterable[int] = (),
        values_dead: Mapping[int, int] | None = None,
    ) -> None:
        self.log_number = log_number  # the first WAL segment that the engine still needs
        self.next_file_number = next_file_number
        self.last_sequence = last_sequence
        self.added = list(added)
        self.removed = list(removed)
        self.families_dropped = list(families_dropped)  # before `families`, which may use the ids again
        self.families = dict(families or {})
        self.values_added = list(values_added)
        self.values_removed = list(values_removed)
        self.values_dead = dict(values_dead or {})  # the new number of dead bytes of each file

    def __eq__(self, other: object) -> bool:
        return isinstance(other, VersionEdit) and vars(self) == vars(other)

    def __repr__(self) -> str:
        return f"VersionEdit({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"

    def with_added(self, tables: list[FileMeta]) -> VersionEdit:
        """Return a copy of this edit that also adds `tables`."""
        fields: dict[str, Any] = {**vars(self), "added": self.added + tables}
        return VersionEdit(**fields)


def counted(data: bytes) -> bytes:
    """Return `data` with its length in front."""
    return varint(len(data)) + data


def encode_edit(edit: VersionEdit) -> bytes:
    version = DROPS_VERSION if edit.families_dropped else EDIT_VERSION
    out = bytearray([RECORDS_VERSION if RECORDS_FAMILY in edit.families else version])
    for tag, number in (
        (LOG_NUMBER, edit.log_number),
        (NEXT_FILE_NUMBER, edit.next_file_number),
        (LAST_SEQUENCE, edit.last_sequence),
    ):
        if number is not None:
            out += varint(tag) + counted(varint(number))
    for family in edit.families_dropped:
        out += varint(DROP_FAMILY) + counted(varint(family))
    for name, family in edit.families.items():
        out += varint(FAMILY) + counted(varint(family) + name.encode())
    for number in edit.removed:
        out += varint(REMOVE_FILE) + counted(varint(number))
    for meta in edit.added:
        out += varint(ADD_FILE) + counted(encode_file(meta))
    for value in edit.values_added:
        out += varint(ADD_VALUES) + counted(b"".join(map(varint, value)))
    for number in edit.values_removed:
        out += varint(REMOVE_VALUES) + counted(varint(number))
    for number, dead in edit.values_dead.items():
        out += varint(DEAD_VALUES) + counted(varint(number) + varint(dead))
    out.append(END)
    return bytes(out)


def encode_file(meta: FileMeta) -> bytes:
    numbers = (meta.number, meta.level, meta.size, meta.crc32c, meta.entries, meta.min_sequence, meta.max_sequence)
    global_sequence = 0 if meta.global_sequence is None else meta.global_sequence + 1  # 0 stands for None
    return b"".join(map(varint, (*numbers, global_sequence))) + counted(meta.smallest) + counted(meta.largest)


def decode_edit(payload: bytes, *, path: str = "", offset: int = 0) -> VersionEdit:
    """Decode an edit. Raise Corruption for anything that `encode_edit` would not write, and NotSupported for a newer
    version."""
    if len(payload) < 2 or payload[-1] != END:
        raise Corruption("a version edit does not end as it should", path=path, offset=offset)
    if payload[0] not in (EDIT_VERSION, DROPS_VERSION, RECORDS_VERSION):
        raise NotSupported(
            f"{path}: manifest edit version {payload[0]}, this program reads up to {RECORDS_VERSION}",
            hint="open the directory with the release that wrote it, or a newer one",
        )
    fields = FieldReader(payload, path, offset, 1, len(payload) - 1)
    edit = VersionEdit()
    while fields.left():
        tag = fields.varint()
        field = fields.inner()
        if tag == LOG_NUMBER:
            edit.log_number = field.varint()
        elif tag == NEXT_FILE_NUMBER:
            edit.next_file_number = field.varint()
        elif tag == LAST_SEQUENCE:
            edit.last_sequence = field.varint()
        elif tag == REMOVE_FILE:
            edit.removed.append(field.varint())
        elif tag == ADD_FILE:
            edit.added.append(decode_file(field))
        elif tag == ADD_VALUES:
            meta = ValueFileMeta(*field.varints(len(ValueFileMeta._fields)))
            if not meta.dead_bytes <= meta.value_bytes <= meta.size or not meta.records:
                raise field.damaged("a version edit describes an impossible value file")
            edit.values_added.append(meta)
        elif tag == REMOVE_VALUES:
            edit.values_removed.append(field.varint())
        elif tag == DEAD_VALUES:
            number = field.varint()
            edit.values_dead[number] = field.varint()
        elif tag == DROP_FAMILY and payload[0] >= DROPS_VERSION:
            edit.families_dropped.append(field.varint())
        elif tag == FAMILY:
            family = field.varint()
            try:
                name = field.take(field.left()).decode()
            except UnicodeDecodeError:
                raise field.damaged("a family's name is not UTF-8") from None
            if family > FAMILIES_MAX or not name:
                raise field.damaged("a family has an impossible id or no name")
            edit.families[name] = family
        else:
            raise field.damaged(f"a version edit has an unknown field {tag}")
        field.finish()
    return edit


def decode_file(field: FieldReader) -> FileMeta:
    number, level, size, crc, entries, low, high, global_sequence = field.varints(8)
    smallest, largest = field.counted(), field.counted()
    has_valid_bounds = b"" < smallest <= largest and low <= high < 1 << SEQUENCE_BITS
    if level >= LEVELS_MAX or crc >= 1 << 32 or not has_valid_bounds:
        raise field.damaged("a version edit describes an impossible table")
    return FileMeta(
        number=number,
        level=level,
        size=size,
        crc32c=crc,
        entries=entries,
        smallest=smallest,
        largest=largest,
        min_sequence=low,
        max_sequence=high,
        global_sequence=global_sequence - 1 if global_sequence else None,
    )
