"""Scripts that were written for the first release store what they stored then."""

import subprocess
import sys

import nokv


def test_a_script_decodes_words_only_when_told(tmp_path):
    nokv.open(tmp_path / "d").close()
    (tmp_path / "ada").write_bytes(b"a file")
    shell = [sys.executable, "-c", "from nokv_shell.main import main; main()", "d", "--write"]
    for options in ([], ["--decode"]):
        subprocess.run([*shell, *options, "-c", "put hex:ff0000 @ada"], cwd=tmp_path, check=True)
    with nokv.open(tmp_path / "d") as db:
        assert dict(db.scan()) == {b"hex:ff0000": b"@ada", b"\xff\0\0": b"a file"}
