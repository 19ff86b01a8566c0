"""The system's libzstd and the package zstandard each read what the other wrote, whatever else the process has loaded.

A process chooses its implementation once, so each case runs in a new one.
"""

import ctypes.util
import shutil
import subprocess
import sys

import pytest

from nokv.env.platform import LINUX

pytestmark = pytest.mark.skipif(not ctypes.util.find_library("zstd"), reason="the system has no libzstd")

PROGRAM = """
import json, random, sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
import nokv
from nokv._ext.sst import zstd

def value(number):
    words = "some words, %d " % (number * 7919 % 1000) * (2000 if number % 200 == 0 else number % 5 * 9 + 3)
    return json.dumps({"id": number, "text": words}).encode()

PAIRS = {b"k%06d" % number: value(number) for number in range(2000)}

def write(path, table_format):
    options = {"compression": "zstd", "upper_compression": "none", "value_file_threshold": 20_000}
    with nokv.open(path, table_format=table_format, **options) as db:
        db.put_many(PAIRS)
        db.compact()
        assert sum(table.stat().st_size for table in Path(path).glob("*.sst")) < 200_000  # of 700 kB

def read(path):
    def work(seed):
        assert all(db.get(key) == PAIRS[key] for key in random.Random(seed).sample(list(PAIRS), 500))
        assert dict(db.items()) == PAIRS

    with nokv.open(path) as db, ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
        assert not db.verify().damaged
"""
ONLY_LIBRARY = "sys.modules['zstandard'] = None"
ONLY_PACKAGE = "zstd.libraries = list"
HOSTS = {
    "only the library": (ONLY_LIBRARY, False),
    "only the package": (ONLY_PACKAGE, True),
    "a host that links the library": (
        "import ctypes, ctypes.util; ctypes.CDLL(ctypes.util.find_library('zstd'), ctypes.RTLD_GLOBAL)",
        False,
    ),
    "a host that exports its own copy": (
        "import ctypes; zstd.libraries = lambda: ['./libsystem.so']; ctypes.CDLL('./libhost.so', ctypes.RTLD_GLOBAL)",
        True,
    ),
}
"""For each kind of process, the code that sets it up, and whether it must then use the package."""


def run(folder, *lines):
    done = subprocess.run(
        [sys.executable, "-c", "\n".join([PROGRAM, *lines])], cwd=folder, capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    folder = tmp_path_factory.mktemp("zstd")
    run(folder, "write('library', 4)", "write('format 2', 2)")
    run(folder, ONLY_LIBRARY, "write('without a dictionary', 4)")
    run(folder, ONLY_PACKAGE, "write('package', 4)")
    for name in ("library", "package"):
        assert any(b"\x37\xa4\x30\xec" in table.read_bytes() for table in (folder / name).glob("*.sst")), (
            "no dictionary"
        )
    return folder


@pytest.mark.sample(1)
@pytest.mark.parametrize("host", HOSTS)
def test_every_process_reads_all_data(written, host):
    setup, uses_package = HOSTS[host]
    if "libsystem.so" in setup:
        if not LINUX:
            pytest.skip("only Linux lets one library take over the calls of another")
        ctypes.CDLL("libzstd.so.1")
        with open("/proc/self/maps") as maps:
            library = next(line.split()[-1] for line in maps if "/libzstd.so" in line)
        for name in ("libsystem.so", "libhost.so"):
            shutil.copy(library, written / name)
    reads = [f"read({name!r})" for name in ("library", "format 2", "without a dictionary", "package")]
    run(written, setup, *reads, f"assert (sys.modules.get('zstandard') is not None) == {uses_package}")
