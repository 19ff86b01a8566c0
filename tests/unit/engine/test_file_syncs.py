"""The option `file_sync_bytes`."""

import errno
import os
from pathlib import Path

import pytest

import nokv
from nokv.env.files import OsFiles

MIB = 1 << 20
KINDS = pytest.mark.parametrize(("size", "suffix"), [(500, ".sst"), (100_000, ".val")])


class Disk(OsFiles):
    """Real files. It notes the size of a file with `suffix` at each sync, and can fail the first such sync."""

    def __init__(self, suffix, error=None):
        super().__init__()
        self.suffix, self.error, self.sizes = suffix, error, []

    def create(self, path):
        file = super().create(path)
        return Watched(file, self) if self.suffix in Path(path).suffixes else file


class Watched:
    def __init__(self, file, disk):
        self._file, self._disk = file, disk

    def __getattr__(self, name):
        return getattr(self._file, name)

    def sync(self):
        error, self._disk.error = self._disk.error, None
        if error:
            raise error
        self._disk.sizes.append(os.fstat(self._file.descriptor).st_size)
        self._file.sync()


def noise(size):
    return {b"%06d" % n: os.urandom(size) for n in range(12 * MIB // size)}


@pytest.mark.long(ci=True)
@KINDS
@pytest.mark.parametrize("compression", ["lz4", "zstd"])
@pytest.mark.parametrize("table_format", [2, 4])
def test_a_file_is_synced_in_pieces(tmp_path, size, suffix, compression, table_format):
    disk, pairs = Disk(suffix), noise(size)
    options = {"upper_compression": compression, "table_format": table_format}
    with nokv.open(tmp_path, files=disk, file_sync_bytes=2 * MIB, **options) as db:
        db.update(pairs)
        db.flush()
        assert dict(db) == pairs
    assert 4 <= len(disk.sizes) <= 7 and disk.sizes[-1] > 11 * MIB
    assert max(after - before for before, after in zip([0, *disk.sizes], disk.sizes, strict=False)) < 4.5 * MIB


@pytest.mark.sample(1)
@KINDS
def test_by_default_a_file_is_synced_once(tmp_path, size, suffix):
    with nokv.open(tmp_path, files=(disk := Disk(suffix))) as db:
        db.update(noise(size))
        db.flush()
    assert len(disk.sizes) == 1


@pytest.mark.sample(1)
@KINDS
def test_a_failed_sync_of_a_piece_fails_the_flush(tmp_path, size, suffix):
    """The kernel reports an error once, so the sync at the end of the file would succeed."""
    disk, pairs = Disk(suffix, OSError(errno.EIO, "the disk has failed")), noise(size)
    with nokv.open(tmp_path, files=disk, file_sync_bytes=2 * MIB) as db:
        db.update(pairs)
        with pytest.raises(nokv.ReadOnly, match="the disk has failed"):
            db.flush()
    with nokv.open(tmp_path) as db:
        assert dict(db) == pairs
