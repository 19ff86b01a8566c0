"""Opens a backup repository, which is a folder or a bucket."""

import os
import re

from nokv.backup.storage import FolderStorage, Storage
from nokv.env.paths import local_path
from nokv.errors import UsageError

Repository = str | os.PathLike[str] | Storage
"""A repository: its path, its URL, or its open storage."""

KEY_VARIABLE = "NOKV_BACKUP_KEY_FILE"
# This matches more than the supported URLs, so that a mistyped one is refused instead of becoming a local folder.
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:(/|.*://)|(s3a?|gs|gcs|az|azure|sftp|rclone|b2):", re.IGNORECASE)


def open_storage(place: Repository, *, key_file: str | os.PathLike[str] | None = None) -> Storage:
    """Return the storage of a path or a URL, without touching it. Raises UsageError for an unsupported URL.

    `key_file` unlocks an encrypted repository, and encrypts a new one. For a path or a URL, its default is the variable
    NOKV_BACKUP_KEY_FILE."""
    if isinstance(place, (str, os.PathLike)):
        if key_file is None:
            key_file = os.environ.get(KEY_VARIABLE) or None
        place = _open_unencrypted(os.fspath(place))
    if key_file is None:
        return place
    from nokv.backup.encryption import EncryptedStorage, read_key_file

    return EncryptedStorage(place, read_key_file(key_file))


def _open_unencrypted(text: str) -> Storage:
    if not text:
        raise UsageError("the path of the backup repository is empty")
    if not _URL.match(text):
        return FolderStorage(local_path(text))
    from nokv.backup.objects import ObjectStorage  # it needs an optional dependency

    return ObjectStorage(text)
