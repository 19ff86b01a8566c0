"""Keeps the rows of an import in a temporary file, between checking all of them and storing the first."""

import pickle
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress

from nokv.api.types import Row

MEMORY_BYTES_MAX = 1 << 20  # A smaller spool needs no file.
OPTIONAL_BYTES_MAX = 256 << 20
"""An optional spool in the temporary folder, which may be in memory, gives up at this size."""
OPTIONAL_FREE_SHARE = 1 / 8
"""One in another folder may take this share of the free space, which leaves enough for storing the same rows."""


class Spool:
    """Batches of rows in a file without a name in `folder`, or in the temporary folder if that is None.

    If the source can be read again, the spool is `optional`: it only saves parsing the source twice. It then gives up
    when it becomes large or cannot be written, and `is_complete` becomes False."""

    def __init__(self, folder: str | None, *, optional: bool) -> None:
        self.is_complete = True
        self._optional = optional
        self._bytes_max = OPTIONAL_BYTES_MAX if folder is None else shutil.disk_usage(folder).free * OPTIONAL_FREE_SHARE
        self._batches = 0
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX, prefix="nokv-import-", dir=folder)  # noqa: SIM115

    def add(self, batch: list[Row]) -> None:
        """Append a batch. Raise OSError if it cannot be written, unless the spool is optional."""
        if not self.is_complete:
            return
        try:
            pickler = pickle.Pickler(self._file, pickle.HIGHEST_PROTOCOL)  # Unlike marshal, it copies no large value.
            pickler.fast = True  # Rows have no cycles, so it need not remember each object.
            pickler.dump(batch)
            self._file.flush()
        except OSError:
            if not self._optional:
                raise
            self.close()
            return
        self._batches += 1
        if self._optional and self._file.tell() > self._bytes_max:
            self.close()

    def batches(self) -> Iterator[list[Row]]:
        """Yield the batches of a complete spool in their order."""
        self._file.seek(0)
        for _ in range(self._batches):
            yield pickle.load(self._file)  # noqa: S301  (only `add` can write to this file)

    def close(self) -> None:
        self.is_complete = False
        with suppress(OSError):  # It tries again to write what a full disk has refused, which is no longer needed.
            self._file.close()
