"""Counts the rows of an import that replace an earlier row of the same input, exactly and in bounded memory.

Recent keys are in a set. When that is full, its keys move to a temporary file, in parts that their hashes choose. Equal
keys have the same part, so the parts are searched one at a time at the end, as in a Grace hash join. A part that does
not fit into the set is divided again.
"""

import tempfile
from array import array
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import accumulate, starmap
from typing import IO

from nokv._ext.text.keyset import LEVELS, KeySet

KEY_OVERHEAD_BYTES = 80  # for its header and its slots, also while the set grows or is split
MEMORY_BYTES_MAX = 24 << 20  # at this bound the keys are moved to the temporary file


class RepeatedKeys:
    """Counts repeated keys. The methods raise OSError if the temporary folder is full.

    After `finish`, `count` is the number of keys given less the number of distinct ones, and `example` is a key that
    was given more than once."""

    def __init__(self) -> None:
        self.count = 0
        self.example: bytes | None = None
        self._recent = KeySet()
        self._spilled = _Spilled(level=0)

    def add(self, keys: list[bytes]) -> None:
        """Take the keys of the next rows, and count those that are among the recent ones."""
        earlier, within = self._recent.add(keys)
        self.count += len(earlier) + len(within)
        if self.example is None and self.count:
            self.example = earlier[0] if earlier else min(within)
        if _is_full(self._recent):
            self._spilled.take(self._recent)

    def finish(self) -> None:
        """Find the repeats that are far apart in the input."""
        least: list[bytes] = []
        for repeated in filter(None, _search(self._spilled, self._recent)):
            self.count += len(repeated)
            least = [min(least + repeated)]
        if self.example is None and least:
            self.example = least[0]
        self._recent = KeySet()  # Storing the rows needs the memory and the disk next.
        self.close()

    def close(self) -> None:
        self._spilled.close()


def _is_full(keys: KeySet) -> bool:
    return keys.key_bytes + KEY_OVERHEAD_BYTES * len(keys) > MEMORY_BYTES_MAX


def _search(spilled: _Spilled, keys: KeySet) -> Iterator[list[bytes]]:
    """Yield lists of the keys that several sets had. The last set is still in `keys`, which this empties."""
    if spilled.is_empty:
        keys.clear()
        return
    spilled.take(keys)
    for pieces in spilled.parts():
        with closing(_Spilled(spilled.level + 1)) as divided:
            for piece in pieces:
                if _is_full(keys) and divided.level < LEVELS:
                    divided.take(keys)
                yield keys.add_records(piece)
            yield from _search(divided, keys)


class _Spilled:
    """Sets of keys in a temporary file that has no name. Each is split into the same parts."""

    def __init__(self, level: int) -> None:
        self.level = level
        self._file: IO[bytes] | None = None
        self._offsets: list[array[int]] = []  # for each set, where its piece of each part begins, and where it ends

    @property
    def is_empty(self) -> bool:
        return self._file is None

    def take(self, keys: KeySet) -> None:
        """Move the keys to the file."""
        self._file = self._file or tempfile.TemporaryFile(prefix="nokv-import-")  # noqa: SIM115
        pieces = keys.split(self.level)
        self._offsets.append(array("Q", accumulate(map(len, pieces), initial=self._file.tell())))
        self._file.writelines(pieces)
        keys.clear()

    def parts(self) -> Iterator[Iterable[bytes]]:
        """Yield the pieces of each part that more than one set has. The others cannot have a repeated key."""
        for part in range(len(self._offsets[0]) - 1):
            spans = [(offsets[part], offsets[part + 1]) for offsets in self._offsets]
            spans = [(start, end) for start, end in spans if start < end]
            if len(spans) > 1:
                yield starmap(self._read, spans)

    def _read(self, start: int, end: int) -> bytes:
        assert self._file is not None
        self._file.seek(start)
        return self._file.read(end - start)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
