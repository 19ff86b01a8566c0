"""The record that only caches have written to a directory. Without it, a cache never removes the directory's files.

The record is a file of its own, so damage to the log or the manifest cannot make it say more than is true. Every other
writer removes it durably, after it has opened the database and before its first write. A cache makes it in three steps:

    1. create the file, empty, which records nothing
    2. check that no other writer has come so far
    3. fill the file through the descriptor of step 1

A writer that comes too late for step 2 removes the file of step 1, and step 3 cannot bring that back.
"""

import contextlib
import os
from collections.abc import Callable

from nokv.engine.directory.contents import CACHE_ONLY, CACHE_ONLY_MAGIC
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.files import OsFiles
from nokv.env.ownership import begins_with, read_part
from nokv.env.ports import Files


def record_cache_only(path: str, is_true: Callable[[], bool]) -> None:
    """Make the record if `is_true()`, which is step 2. After a failure of the disk, there simply is none."""
    file = f"{path}/{CACHE_ONLY}"
    fill_standard_descriptors()
    with contextlib.suppress(OSError):
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666)
        try:
            if not os.fstat(descriptor).st_size and is_true():
                os.pwrite(descriptor, CACHE_ONLY_MAGIC, 0)
        finally:
            os.close(descriptor)


def is_cache_only(path: str) -> bool:
    """Return True if the directory has the record."""
    return read_part(OsFiles(), f"{path}/{CACHE_ONLY}", 0, len(CACHE_ONLY_MAGIC) + 1) == CACHE_ONLY_MAGIC


def revoke_cache_only(files: Files, path: str) -> None:
    """Remove the record durably. Raises OSError."""
    file = f"{path}/{CACHE_ONLY}"
    if files.exists(file) and begins_with(files, file, CACHE_ONLY_MAGIC):
        with contextlib.suppress(FileNotFoundError):  # another writer was faster
            files.remove(file)
        files.sync_dir(path)
