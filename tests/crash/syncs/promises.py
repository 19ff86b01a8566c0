"""The promises that a scenario makes about one path. `check` gets that path on a disk that has lost its power."""

import zlib
from pathlib import Path

import nokv
from nokv.backup.building import check_free
from nokv.engine.directory.mode import read_mode
from nokv.engine.wal import ReadOnlyWal
from nokv.env.files import OsFiles


class Database:
    """The directory opens, and has these values. With `once`, that need only hold if it has a file of that name."""

    def __init__(self, path, values, *, once=None):
        self.path = path
        self.checksums = {key: zlib.crc32(value) for key, value in values.items()}
        self.once = once

    def check(self, path):
        if self.once is not None and not (path / self.once).exists():
            return
        with nokv.open(path, read_only=True, mode=read_mode(str(path), OsFiles()).mode) as db:
            found = {key: zlib.crc32(value) for name in db.families() for key, value in db.family(name).scan()}
        lost = [key for key, checksum in self.checksums.items() if found.get(key) != checksum]
        assert not lost, f"{lost} are lost"


class Repairable(Database):
    """Another repair brings the values back."""

    def check(self, path):
        nokv.repair(path)
        super().check(path)


class Restorable(Database):
    """The directory is complete, or another restore accepts it. A staging folder that is not marked yet is exempt."""

    def check(self, path):
        if (path / "CURRENT").exists():
            super().check(path)
        elif any(entry.name not in ("PARTIAL", "UNFINISHED") for entry in path.rglob("*")):
            check_free(str(path), OsFiles())


class Logged:
    """The log of a server has records that contain each of these byte strings."""

    def __init__(self, path, needles):
        self.path = path
        self.needles = list(needles)

    def check(self, path):
        records = b"".join(payload for _, _, payload in ReadOnlyWal(OsFiles(), f"{path}/wal").replay(None))
        lost = [needle for needle in self.needles if needle not in records]
        assert not lost, f"{lost} are lost"


class Exactly:
    """The file or the files below the folder are as they are now, or absent if there are none now.

    Lock files, logs and the list of stretches do not count, because their unsynced parts mean nothing."""

    def __init__(self, path):
        self.path = path
        self.files = _checksums(Path(path))

    def check(self, path):
        differing = _checksums(path).items() ^ self.files.items()
        assert not differing, f"{sorted(dict(differing))} differ"


class Outlasts:
    """The folder has the name `last` for as long as it has the name `first`."""

    def __init__(self, path, last, first):
        self.path = path
        self.last = last
        self.first = first

    def check(self, path):
        assert (path / self.last).exists() or not (path / self.first).exists()


class Keeps:
    """The present contents of these files stay somewhere below the folder, under any name."""

    def __init__(self, path, files):
        self.path = path
        self.checksums = {zlib.crc32(file.read_bytes()): file.name for file in files}

    def check(self, path):
        found = {zlib.crc32(file.read_bytes()) for file in path.rglob("*") if file.is_file()}
        lost = [name for checksum, name in self.checksums.items() if checksum not in found]
        assert not lost, f"{lost} are lost"


def _checksums(path):
    files = [file for file in (path, *path.rglob("*")) if file.is_file()]
    files = [file for file in files if file.name not in ("LOCK", "NOKV-ANCESTRY") and file.parent.name != "wal"]
    return {str(file.relative_to(path)): zlib.crc32(file.read_bytes()) for file in files}
