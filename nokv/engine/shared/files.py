"""Files that pass between a member and the maintainer, which may see different file systems outside the directory.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members. `place` (sst/external.py) puts a table under a new name, as a hard link or else as a copy.
"""

import contextlib
import errno
import os
from collections.abc import Iterator
from typing import Any

from nokv.engine.directory.contents import SHARED_DIRECTORY
from nokv.env.files import OsFiles
from nokv.env.ports import Buffer


class PinnedFiles:
    """A file port that keeps its mappings, so that `place` can copy a file that the maintainer has removed."""

    def __init__(self, files: OsFiles) -> None:
        self._files = files
        self._mapped: dict[str, Buffer] = {}  # by path

    def map_file(self, path: str) -> Buffer:
        if path not in self._mapped:
            self._mapped[path] = self._files.map_file(path)
        return self._mapped[path]

    def link(self, source: str, target: str) -> None:
        """Make a hard link. If `source` has been removed but is still mapped, raise EXDEV."""
        try:
            self._files.link(source, target)
        except FileNotFoundError:
            if source not in self._mapped:
                raise
            # `place` then copies the file, as it does for a link to another file system.
            raise OSError(errno.EXDEV, "the file exists only as a mapping", source) from None

    def absolute(self, path: str) -> str:
        return self._files.absolute(path)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)


def scratch_path(directory: str) -> str:
    """Return a new name in `shared/`. The first and the last member remove what is left there."""
    return f"{directory}/{SHARED_DIRECTORY}/{os.urandom(8).hex()}.sst"


@contextlib.contextmanager
def staged(files: OsFiles, directory: str, groups: list[list[str]]) -> Iterator[list[list[str]]]:
    """Link or copy external tables into `shared/` for the duration of the block, where the maintainer can read them.

    `groups` has the paths of the tables, grouped as for an ingest. They are checked first. The block gets their
    names in `shared/`, in the same groups."""
    from nokv.engine.sst.external import check_group, place

    for group in groups:
        check_group(files, group)  # here, so that errors name the caller's paths
    targets = [[scratch_path(directory) for _ in group] for group in groups]
    try:
        for group, paths in zip(groups, targets, strict=True):
            for source, target in zip(group, paths, strict=True):
                place(files, source, target)
        yield [[os.path.basename(path) for path in paths] for paths in targets]
    finally:
        for paths in targets:
            for path in paths:
                with contextlib.suppress(FileNotFoundError):
                    files.remove(path)
