"""Opens a backup repository, which is a folder or a bucket."""

from __future__ import annotations

import os
import re

from nokv.backup.storage import FolderStorage, Storage
from nokv.env.paths import local_path
from nokv.errors import UsageError

__all__ = ["Repository", "open_storage"]

Repository = str | os.PathLike[str] | Storage
"""A repository: its path, its URL, or its open storage."""

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:(/|.*://)|(s3a?|gs|gcs|az|azure|sftp|rclone|b2):", re.IGNORECASE)


def open_storage(place: Repository) -> Storage:
    """Return the storage of a path or a URL, without touching it. Raises UsageError for an unsupported URL."""
    if not isinstance(place, (str, os.PathLike)):
        return place
    text = os.fspath(place)
    if not text:
        raise UsageError("the path of the backup repository is empty")
    if not _URL.match(text):
        return FolderStorage(local_path(text))
    from nokv.backup.objects import ObjectStorage  # it needs an optional dependency

    return ObjectStorage(text)
