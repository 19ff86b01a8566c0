"""Our CRC-32C against published vectors and another implementation."""

import random
from pathlib import Path

import google_crc32c
import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv._ext.base.crc32c import crc32c, crc32c_portable
from tests.support.knobs import knobs
from tests.support.knobs.table import NEVER

# RFC 3720, appendix B.4
VECTORS = [
    (b"", 0x00000000),
    (b"123456789", 0xE3069283),
    (bytes(32), 0x8A9136AA),
    (b"\xff" * 32, 0x62A8AB43),
    (bytes(range(32)), 0x46DD794E),
    (bytes(range(31, -1, -1)), 0x113FDB5C),
]


@pytest.mark.parametrize(("data", "expected"), VECTORS)
def test_known_vectors(data: bytes, expected: int) -> None:
    assert crc32c(data) == expected
    assert crc32c_portable(data) == expected


@given(st.binary(max_size=300), st.binary(max_size=300))
def test_agrees_with_another_implementation(a: bytes, b: bytes) -> None:
    assert crc32c(a + b) == google_crc32c.value(a + b) == crc32c_portable(a + b)
    assert crc32c(b, crc32c(a)) == crc32c(a + b)
    assert crc32c_portable(b, crc32c_portable(a)) == crc32c(a + b)


def test_every_short_size() -> None:
    data = bytes((i * i * 31 + i >> 3) & 255 for i in range(1600))
    for size in range(len(data)):
        assert crc32c(data[:size], 0x89ABCDEF) == google_crc32c.extend(0x89ABCDEF, data[:size])


LANES = (
    0,
    1,
    7,
    8,
    255,
    256,
    767,
    768,
    769,
    1535,
    1536,
    2047,
    2048,
    2049,
    4031,
    4032,
    4033,
    4096,
    4105,
    8064,
    8840,
    70_000,
)


@pytest.mark.parametrize("size", LANES)
def test_a_long_buffer_is_the_sum_of_its_lanes(size: int) -> None:
    data = bytes((i * i * 31 + i >> 3) & 255 for i in range(size))
    assert crc32c(data) == google_crc32c.value(data) == crc32c_portable(data)
    assert crc32c(data, crc32c(b"before")) == google_crc32c.value(b"before" + data)
    for at in range(0, size, max(1, size // 40)):  # Every byte counts, at any position.
        flipped = data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :]
        assert crc32c(flipped) == crc32c_portable(flipped) != crc32c(data)


@pytest.mark.parametrize("without", [["WIDE"], ["WIDE", "MEDIUM"], ["FOLDED"]], ids=["256 bits", "128 bits", "streams"])
def test_the_methods_of_older_processors_check_and_copy_alike(tmp_path: Path, without: list[str]) -> None:
    values = {b"%06d" % size: random.Random(size).randbytes(size) for size in LANES}
    with nokv.open(tmp_path, value_file_threshold=1, block_cache_bytes=0) as db:
        db.put_many(values)
        db.flush()
        with knobs({f"_ext.base.crc32c.{name}_MIN": NEVER for name in without}):
            assert dict(db.scan()) == values  # Reading a value file copies the bytes while it checks them.
            for data in values.values():
                assert crc32c(data, 0x89ABCDEF) == google_crc32c.extend(0x89ABCDEF, data)


def test_any_buffer_at_any_alignment() -> None:
    data = bytes(i * 7 & 255 for i in range(100_000))
    for start in range(9):
        assert crc32c(memoryview(data)[start:]) == crc32c_portable(data[start:])
    assert crc32c(bytearray(data)) == google_crc32c.value(data)
