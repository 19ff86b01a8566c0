"""A file system without fallocate, for which musl's posix_fallocate fails where glibc's writes the blocks."""

import os
import subprocess
import sys

import pytest

from nokv.env.platform import LINUX
from tests.support.sanitizer import without_leaks

LIBRARY = "#include <errno.h>\n" + "".join(
    f"int {name}(int fd, long at, long size) {{ return EOPNOTSUPP; }}\n"
    for name in ("posix_fallocate", "posix_fallocate64")
)
PROGRAM = """
import glob, os, nokv
for shared in (False, True):
    with nokv.open("data", shared=shared) as db:
        db.put(b"%d" % shared, bytes(300_000), sync=True)
        segments = [os.stat(name) for name in glob.glob("data/wal/*.wal")]
        assert segments and all(about.st_blocks * 512 >= about.st_size for about in segments)
with nokv.open("data") as db:
    assert len(db) == 2
"""


@pytest.mark.skipif(not LINUX, reason="needs LD_PRELOAD")
def test_the_log_is_filled_with_zeros(tmp_path):
    compiler = ["cc", "-shared", "-fPIC", "-o", tmp_path / "musl.so", "-xc", "-"]
    subprocess.run(compiler, input=LIBRARY.encode(), env=without_leaks(), check=True)
    preload = f"{os.environ.get('LD_PRELOAD', '')} {tmp_path}/musl.so"
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=os.environ | {"LD_PRELOAD": preload}, check=True)
