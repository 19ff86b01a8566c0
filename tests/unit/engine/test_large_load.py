"""A load that is larger than the memory that the engine may take."""

import subprocess
import sys

import pytest

from nokv.env.platform import LINUX

RECORDS = 10_000_000  # Their keys and values have 1.16 GB.

# The pairs are computed instead of stored, so the program itself needs almost no memory.
PROGRAM = """
import pathlib, random, sys, nokv

def pair(number):
    word = number * 0x9E3779B97F4A7C15 % 2**64  # An odd factor gives each number its own word, in a scattered order.
    return b"%016x" % word, b"%050d" % word + b"v" * 50

records = int(sys.argv[2])
with nokv.open(sys.argv[1]) as db:
    for number in range(records):
        db.put(*pair(number))
    for key, value in map(pair, random.Random(1).sample(range(records), 200_000)):
        assert db.get(key) == value
print(pathlib.Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
"""


@pytest.mark.e2e
@pytest.mark.long(ci=False)
@pytest.mark.timeout(900)
@pytest.mark.skipif(not LINUX, reason="reads /proc")
def test_ten_million_single_puts_come_back_and_take_less_than_a_gibibyte(tmp_path):
    peak_kib = int(subprocess.check_output([sys.executable, "-c", PROGRAM, tmp_path / "data", str(RECORDS)]))
    assert peak_kib < 1 << 20
