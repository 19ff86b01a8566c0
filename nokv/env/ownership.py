"""Tells NoKV's own files from a user's files of the same name. Nothing else may be removed or overwritten."""

import stat

from nokv.env.files import file_mode
from nokv.env.ports import Files
from nokv.errors import UsageError

SECTOR_BYTES = 512
PARTIAL = "nokv-partial-"  # begins the name of a file or folder whose content does not show yet who has made it


def partial_path(path: str) -> str:
    """Return a temporary name beside `path` that shows the file to be ours, even while its content does not."""
    folder, slash, name = path.rpartition("/")
    return f"{folder}{slash}{PARTIAL}{name}"


def is_file(files: Files, path: str) -> bool:
    """Return True if `path` is a regular file. NoKV makes no symbolic links."""
    return stat.S_ISREG(file_mode(files, path))


def is_socket(files: Files, path: str) -> bool:
    return stat.S_ISSOCK(file_mode(files, path))


def read_part(files: Files, path: str, start: int, size: int) -> bytes | None:
    """Return some bytes of a file, counted from its end if `start` is negative.

    Return None if `path` is missing, is a folder or a symbolic link, or may not be read. Other errors are raised."""
    try:
        if not is_file(files, path):
            return None
        data = memoryview(files.map_file(path))
    except FileNotFoundError, PermissionError:
        return None
    if start < 0:
        start = max(0, len(data) + start)
    return bytes(data[start : start + size])


def begins_with(files: Files, path: str, magic: bytes) -> bool:
    """Return True if `path` is a file that begins with `magic`, or is what a crash leaves of such a file: a part of the
    magic, or a first sector of zeros."""
    head = read_part(files, path, 0, SECTOR_BYTES)
    return head is not None and (head.startswith(magic) or magic.startswith(head.rstrip(b"\0")))


def check_replaceable(files: Files, path: str, magic: bytes) -> None:
    """Raise UsageError unless `path` is missing, or `begins_with` shows that it is ours."""
    if file_mode(files, path) and not begins_with(files, path, magic):
        raise in_the_way(path)


def make_folder(files: Files, path: str) -> None:
    """Create a folder unless it exists. Raise UsageError if a file or a broken link has its name."""
    files.makedirs(path)
    try:
        files.listdir(path)
    except NotADirectoryError, FileNotFoundError:
        raise in_the_way(path) from None


def in_the_way(path: str, inside: str = "") -> UsageError:
    """Return the error for a user's file that has a name which NoKV needs, or is `inside` a folder of such a name."""
    what = f"{inside} in it" if inside else "what is there"
    hint = "move it away, or give NoKV a directory of its own"
    return UsageError(f"NoKV needs the name {path}, and does not recognise {what}", hint=hint)
