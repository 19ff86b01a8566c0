"""The file COMPACTION, which records the progress of a compaction so that the next process can resume it.

    file = magic (8) | version (4) | fingerprint (4) | level (1) | flags (1) | counted key | version edit | CRC (4)

The *fingerprint* is a checksum of the directory's state, the level is that of the output, and the key, which has its
length in front, is the one at which the merge goes on.

The file holds no data, and is never synced. If it is damaged or does not fit the directory, only the work is lost. See
docs/internals/formats/compaction.md.
"""

import struct
from collections.abc import Mapping
from typing import NamedTuple

from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.fields import FieldReader
from nokv.engine.compaction.picker import Compaction, Levels
from nokv.engine.compaction.values import value_name
from nokv.engine.manifest.edit import ValueFileMeta, VersionEdit, counted, decode_edit, encode_edit
from nokv.engine.manifest.leftovers import PROGRESS_FILES, PROGRESS_MAGIC
from nokv.engine.sst.table import join, table_name
from nokv.env.files import file_mode
from nokv.env.ownership import begins_with
from nokv.env.ports import Files
from nokv.env.whole import replace_file
from nokv.errors import Corruption, NotSupported

MAGIC = PROGRESS_MAGIC
FORMAT_VERSION = 1
HEADER = struct.Struct("<8sIIBB")  # magic, version, fingerprint, level, flags
CHECKSUM = struct.Struct("<I")
BOTTOM, COMPRESS = 1, 2  # the bits of the flags, for the fields of `Compaction` with these names
FILE_BYTES_MAX = 16 << 20  # a larger file is ignored


class Progress(NamedTuple):
    """The progress of a compaction. The keys below `lower` have been merged, or none if it is None.

    `edit` removes all inputs, and adds the files that have been written and synced so far.
    """

    compaction: Compaction
    lower: bytes | None
    edit: VersionEdit

    def names(self) -> list[str]:
        """Return the names of the files that have been written."""
        edit = self.edit
        return [table_name(m.number) for m in edit.added] + [value_name(m.number) for m in edit.values_added]


class Record(NamedTuple):
    """The decoded contents of the file."""

    fingerprint: int
    output_level: int
    bottom: bool
    compress: bool
    lower: bytes
    edit: VersionEdit


def encode_record(record: Record) -> bytes:
    flags = (BOTTOM if record.bottom else 0) | (COMPRESS if record.compress else 0)
    head = HEADER.pack(MAGIC, FORMAT_VERSION, record.fingerprint, record.output_level, flags)
    body = head + counted(record.lower) + encode_edit(record.edit)
    return body + CHECKSUM.pack(crc32c(body))


def decode_record(data: bytes, path: str) -> Record:
    """Parse the file. Raise Corruption if it is malformed, and NotSupported if it has another version."""
    body = data[: -CHECKSUM.size]
    if len(body) < HEADER.size or not body.startswith(MAGIC) or not data.endswith(CHECKSUM.pack(crc32c(body))):
        raise Corruption("the progress of a compaction is damaged", path=path, offset=0)
    _, version, fingerprint, level, flags = HEADER.unpack_from(body)
    if version != FORMAT_VERSION:
        raise NotSupported(f"{path}: format version {version}, this program reads {FORMAT_VERSION}")

    fields = FieldReader(body, path, 0, HEADER.size)
    lower = fields.counted()
    edit = decode_edit(fields.take(fields.left()), path=path)
    # A compaction always has inputs, and saves its progress only at a key.
    has_unknown_flags = flags > BOTTOM | COMPRESS
    if has_unknown_flags or not lower or not edit.removed:
        raise fields.damaged("the progress of a compaction is impossible")
    return Record(fingerprint, level, bool(flags & BOTTOM), bool(flags & COMPRESS), lower, edit)


class ProgressFile:
    """The progress file of one directory. `levels` and `values` are the files that its manifest names."""

    def __init__(self, directory: str, files: Files) -> None:
        self._directory = directory
        self._files = files
        self._path, self._temporary = (join(directory, name) for name in PROGRESS_FILES)
        self._made = False  # `begin` has created the file

    def begin(self) -> None:
        """Create an empty file, which says that a compaction is running and needs no disk space."""
        if not file_mode(self._files, self._path):  # the mode is 0 if nothing has this name
            self._files.create(self._path).close()
            self._made = True

    def save(self, progress: Progress, levels: Levels, values: Mapping[int, ValueFileMeta]) -> None:
        """Record the progress, unless a user's file has the name."""
        assert progress.lower is not None
        if file_mode(self._files, self._path) and not self._is_ours(self._path):
            return
        step, fingerprint = progress.compaction, self._fingerprint(progress, levels, values)
        record = Record(fingerprint, step.output_level, step.bottom, step.compress, progress.lower, progress.edit)
        replace_file(self._path, encode_record(record), self._files, sync=False)

    def load(self, levels: Levels, values: Mapping[int, ValueFileMeta]) -> Progress | None:
        """Return the saved progress, or None if there is none that can be resumed."""
        try:
            if self._files.size(self._path) > FILE_BYTES_MAX:
                return None
            record = decode_record(self._files.read_file(self._path), self._path)

            # The inputs must all still be in the manifest, and the directory must be as it was at the save.
            named = {meta.number: meta for level in levels for meta in level}
            if not named.keys() >= set(record.edit.removed):
                return None
            inputs = tuple(named[number] for number in record.edit.removed)
            step = Compaction(
                inputs, record.output_level, record.bottom, move=False, compress=record.compress, reason="resumed"
            )
            progress = Progress(step, record.lower, record.edit)
            return progress if self._fingerprint(progress, levels, values) == record.fingerprint else None
        except OSError, Corruption, NotSupported:  # the inputs are all there, so this must not fail an open
            return None

    def remove(self) -> None:
        """Remove the file and its temporary copy, but not a user's files with these names."""
        for path in (self._path, self._temporary):
            if self._is_ours(path):
                self._files.remove(path)
        self._made = False

    def _is_ours(self, path: str) -> bool:
        """Return True if the file exists, and `begin` has created it or its first bytes show that it is ours."""
        if self._made and path == self._path:
            return self._files.exists(path)
        return begins_with(self._files, path, MAGIC)

    def _fingerprint(self, progress: Progress, levels: Levels, values: Mapping[int, ValueFileMeta]) -> int:
        """Return a checksum that changes if another compaction has run, or if an output was replaced by a copy.

        A copy may be incomplete. New tables in level 0 do not change the checksum."""
        words: list[int] = []
        for meta in (*progress.compaction.inputs, *(meta for level in levels[1:] for meta in level)):
            words += (meta.number, meta.level, meta.size, meta.crc32c)
        words += (values[number].dead_bytes for number in progress.edit.values_dead if number in values)
        for name in progress.names():
            device, inode, _, changed_ns, size = self._files.identity(join(self._directory, name))
            words += (device, inode, changed_ns, size)
        return crc32c(struct.pack(f"<{len(words)}Q", *words))
