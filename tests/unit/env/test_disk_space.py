"""The free space and the size of a directory's disk."""

import os
import shutil

from nokv.env.files import OsFiles, disk_space


def test_the_size_is_that_of_the_file_system(tmp_path):
    free, size = disk_space(OsFiles(), str(tmp_path))
    assert size == shutil.disk_usage(tmp_path).total
    assert 0 < free <= size


def test_a_held_directory_is_measured_after_it_has_moved(tmp_path):
    (tmp_path / "before" / "wal").mkdir(parents=True)
    held = OsFiles().hold(str(tmp_path / "before"))
    os.rename(tmp_path / "before", tmp_path / "after")
    assert disk_space(held, f"{tmp_path}/before/wal")[1] == shutil.disk_usage(tmp_path).total
    assert disk_space(OsFiles(), f"{tmp_path}/before/wal") == (0, 0)
