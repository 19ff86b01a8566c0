"""A folder below `<workdir>/raft` with one directory for each snapshot that is being sent or received."""

import logging
import os
from collections.abc import Callable
from contextlib import suppress

from nokv.cluster.raftstore.data.snapshot import MANIFEST_NAME, MANIFEST_START
from nokv.engine.directory.contents import remove_copies
from nokv.env import Files
from nokv.env.ownership import PARTIAL

logger = logging.getLogger("nokv.raftstore")

Background = Callable[[Callable[[], None], Callable[[object, BaseException | None], None]], object]


class SnapshotFolder:
    def __init__(self, files: Files, path: str, background: Background) -> None:
        self._files = files
        self._path = path
        self._background = background
        self._sequence = 0

    def open(self) -> None:
        """Create the folder, and remove what an earlier process has left in it."""
        self._files.makedirs(self._path)
        for name in self._files.listdir(self._path):
            self.remove(os.path.join(self._path, name))

    def new_path(self, region_id: int, index: int) -> str:
        """Return an unused path for a snapshot of the region. The caller creates it, and ends with `remove`."""
        self._sequence += 1
        return os.path.join(self._path, f"{PARTIAL}region-{region_id}-{index}-{self._sequence}")

    def remove(self, directory: str) -> None:
        with suppress(FileNotFoundError):  # The snapshot has failed before its directory was created.
            remove_copies(self._files, directory, MANIFEST_NAME, MANIFEST_START)

    def remove_later(self, directory: str, close: Callable[[], None] = lambda: None) -> None:
        """Call `close` and remove a snapshot in the background, because freeing its files takes time."""

        def remove() -> None:
            close()
            self.remove(directory)

        def done(_result: object, error: BaseException | None) -> None:
            if error is not None:
                logger.warning("%s keeps its disk space until the next start: %s", directory, error)

        self._background(remove, done)
