"""A write ends even if the kernel keeps only one page of the log writable at a time (nokv/_ext/wal/pagewise.pxd)."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.sanitizer import without_leaks

PROGRAM = """
import ctypes, random, nokv
library, rng = ctypes.CDLL("./pages.so"), random.Random(0)
for run in range(8):
    shared, expected = bool(run % 2), {b"first": b""}
    with nokv.open(f"db{run}", shared=shared, durability="process") as db:
        db.put(b"first", b"")
        writer = db._writer if shared else db._wal.active
        address = ctypes.addressof(ctypes.c_char.from_buffer(writer.file.map))
        library.restrict_mapping(ctypes.c_void_p(address), ctypes.c_size_t(writer.capacity))
        while writer.end < writer.capacity - 30_000:
            key = rng.randbytes(rng.randrange(9, 40))
            expected[key] = value = rng.randbytes(rng.randrange(9000 if rng.random() < 0.005 else 200))
            db.delete(key)
            db.put(key, value)
            db.put_many([(key, value)])
            with db.write_batch() as batch:
                batch.put(key, value)
        with nokv.open(f"db{run}", read_only=True) as reader:
            assert dict(reader.scan()) == expected
assert ctypes.c_int.in_dll(library, "faults").value > 8
"""


@pytest.mark.long(ci=True)
@pytest.mark.skipif(sys.platform != "linux", reason="other systems send another signal")
def test_no_store_needs_two_pages(tmp_path):
    source, environment = Path(__file__).with_name("one_writable_page.c"), without_leaks()
    subprocess.run(["cc", "-shared", "-fPIC", "-o", tmp_path / "pages.so", source], env=environment, check=True)
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment, check=True)
