"""Writes the files of an arriving snapshot, for the owners of groups."""

import os
from collections.abc import Callable

from nokv._ext.base.crc32c import crc32c
from nokv.env.files import write_uncached
from nokv.env.ports import Buffer, Files, WritableFile
from nokv.env.whole import write_all
from nokv.errors import Corruption

UNCACHED_BYTES = 64 << 10
"""Larger writes bypass the page cache. That saves a copy, and a new replica does not displace the data in use."""


class IncomingFiles:
    """Writes arriving chunks into `directory`, without syncing them.

    `on_closed(name)` is called for a file when the next one begins.
    """

    def __init__(self, files: Files, directory: str, on_closed: Callable[[str], None] = lambda _name: None) -> None:
        self.written: dict[str, tuple[int, int]] = {}
        """The size and the checksum of each file so far, so that it need not be read again."""
        self._files = files
        self._directory = directory
        self._on_closed = on_closed
        self._name = ""
        self._file: WritableFile | None = None

    def write(self, name: str, data: Buffer) -> None:
        """Append `data` to a file. Raises Corruption if another file was written since its previous chunk."""
        if self._file is None or name != self._name:
            if name in self.written:
                raise Corruption(f"the chunks of {name} do not follow each other")
            if self._file is not None:
                self.close()
                self._on_closed(self._name)
            self._name, self._file = name, self._files.create(os.path.join(self._directory, name))
            self.written[name] = 0, 0
        view = memoryview(data)
        # Only whole blocks can bypass the page cache. Whatever is left takes an ordinary write.
        whole_bytes = len(view) - len(view) % UNCACHED_BYTES
        written_bytes = write_uncached(self._file, view[:whole_bytes]) if whole_bytes else 0
        write_all(self._file, view[written_bytes:])
        size, checksum = self.written[name]
        self.written[name] = size + len(view), crc32c(data, checksum)

    def close(self) -> None:
        """Close the current file. A second call does nothing."""
        file, self._file = self._file, None
        if file is not None:
            file.close()
