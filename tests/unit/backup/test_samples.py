"""Stored repositories with version 1 of a follower's changes and of the encryption. They must stay readable."""

from pathlib import Path

import pytest

from nokv._ext.base.crc32c import crc32c
from nokv.backup.repository import open_storage
from nokv.backup.restore import verify
from tests.support.archives import extract
from tests.support.following import restored

KEY = bytes(range(32))
MIDDLE = 471615964170944511


@pytest.mark.parametrize("name", ["followed", "encrypted"])
def test_version_1(tmp_path, name):
    extract(Path(__file__).parents[2] / "data/backup/version1.tar.xz", tmp_path)
    (tmp_path / "key").write_text(f"nokv-backup-key-1 {KEY.hex()} {crc32c(KEY):08x}\n")
    place = open_storage(tmp_path / name, key_file=tmp_path / "key" if name == "encrypted" else None)
    assert restored(place, MIDDLE) == {
        "plain": [(b"a", b"1", None), (b"b", b"2", None), (b"c", b"3", None), (b"d", b"4", 4_102_444_800_000)],
        "more": [(b"k", b"v", None)],
    }
    assert restored(place) == {"plain": [(b"c", b"3", None)]}
    assert len(verify(place).whole) == 1
