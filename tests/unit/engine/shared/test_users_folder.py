"""A user's own folder named `shared` in the directory of a shared database."""

import os

import nokv


def test_its_files_and_permissions_stay(tmp_path):
    folder = tmp_path / "shared"
    folder.mkdir()
    folder.chmod(0o755)
    for names in ([], ["0123456789abcdef.sst", "models.py"]):
        for name in names:
            (folder / name).write_text("the only copy")
        before = folder.stat().st_mode
        with nokv.Cache(tmp_path) as one, nokv.Cache(tmp_path) as two:
            one["a"] = 1
            assert two["a"] == 1
        assert sorted(os.listdir(folder)) == names and folder.stat().st_mode == before
