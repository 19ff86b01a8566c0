"""The LZ4 block codec, and the LZ77 codec of long values: round trips, and no out-of-bounds access on any input."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nokv._ext.base.lz4 import compress, decompress
from nokv.errors import Corruption
from tests.fuzz import references

PIECES = st.one_of(
    st.binary(max_size=40), st.tuples(st.binary(min_size=1, max_size=9), st.integers(1, 300)).map(lambda p: p[0] * p[1])
)
DATA = st.lists(PIECES, max_size=20).map(b"".join)


@pytest.mark.long(ci=True)
@given(data=DATA)
@settings(max_examples=300, deadline=None)
def test_what_goes_in_comes_out(data: bytes) -> None:
    small = compress(data, len(data) + len(data) // 255 + 16)
    if not data:
        assert small is None
        return
    assert small is not None
    assert decompress(small, len(data)) == data
    for other in (len(data) - 1, len(data) + 1):
        with pytest.raises(Corruption):
            decompress(small, other)
    assert compress(data, len(small) - 1) is None or len(small) > len(data)


@pytest.mark.long(ci=True)
@given(data=DATA, place=st.integers(0, 1 << 16), byte=st.integers(0, 255), size=st.integers(0, 5000))
@settings(max_examples=500, deadline=None)
def test_damage_is_refused_or_gives_as_many_bytes(data: bytes, place: int, byte: int, size: int) -> None:
    block = bytearray(compress(data, 2 * len(data) + 16) or b"\0")
    block[place % len(block)] = byte
    for stored, raw in ((bytes(block), len(data)), (bytes(block), size), (data, size), (bytes(block[:-1]), len(data))):
        try:
            assert len(decompress(stored, raw)) == raw
        except Corruption:
            pass


def test_blocks_of_known_bytes() -> None:
    # These blocks were derived directly from the format's description.
    assert decompress(b"\x50hello", 5) == b"hello"
    assert decompress(b"\x1fa\x01\x00\x00\x50aaaaa", 25) == b"a" * 25
    assert decompress(b"\x40abcd\x04\x00\x50vwxyz", 13) == b"abcdabcdvwxyz"
    assert decompress(b"\xf0\x01" + b"0123456789abcdef", 16) == b"0123456789abcdef"
    for bad in (b"", b"\x50hell", b"\x10a\x00\x00\x50aaaaa", b"\x10a\x02\x00\x50aaaaa", b"\xf0\xff\xff", b"\x0f\x01"):
        with pytest.raises(Corruption):
            decompress(bad, 10)


def test_it_makes_half_compressible_data_half_as_large() -> None:
    rng = random.Random(7)
    data = b"".join(rng.randbytes(50) + b"x" * 50 for _ in range(160))
    small = compress(data, len(data))
    assert small is not None and len(small) < 0.6 * len(data)


def long_value(rng: random.Random) -> bytes:
    """Return literals and matches whose lengths and distances lie around the limits of the tokens."""
    value = bytearray(rng.randbytes(rng.choice([1, 15, 40, 17_000])))
    for _ in range(rng.randrange(40)):
        value += rng.randbytes(rng.choice([0, 0, 1, 5, 30, 31, 32, 62, 63, 248, 1023, 1024, 2047]))
        distance = min(rng.choice([1, 3, 15, 16, 17, 31, 32, 500, 16_383, 16_384, 65_535, 65_536]), len(value))
        length = rng.choice([6, 7, 8, 30, 31, 32, 33, 62, 63, 248, 249] * 4 + [65_535, 65_536, 140_000])
        value += (value[-distance:] * (length // distance + 1))[:length]
    return bytes(value)


@pytest.mark.sample(7)
@pytest.mark.parametrize("seed", range(30))
def test_long_values_come_back_and_damage_is_judged_like_the_reference(seed: int) -> None:
    rng = random.Random(seed)
    value = long_value(rng)
    block = compress(value, 2 * len(value) + 16, lz77=True)
    assert block is not None and decompress(block, len(value), lz77=True) == value == references.lz77(block, len(value))
    for room in (0, 1, len(block) // 2, len(block) - 1, len(block)):
        tight = compress(value, room, lz77=True)
        assert tight is None or (len(tight) <= room and decompress(tight, len(value), lz77=True) == value)
    for _ in range(20):
        damaged = bytearray(block[:1] + block[rng.choice([1, 1, 1, 2]) :])
        damaged[-1 - rng.randrange(min(len(damaged), 300))] ^= 1 << rng.randrange(8)
        try:
            expected = references.lz77(bytes(damaged), len(value))
        except references.Refused:
            with pytest.raises(Corruption):
                decompress(bytes(damaged), len(value), lz77=True)
        else:
            assert decompress(bytes(damaged), len(value), lz77=True) == expected


@pytest.mark.long(ci=True)
@given(data=DATA)
@settings(max_examples=200, deadline=None)
def test_short_inputs_of_lz77(data: bytes) -> None:
    block = compress(data, len(data) + 64, lz77=True)
    assert (block is None) == (not data)
    for stored in (block, compress(data, 2 * len(data) + 16)):  # the decoder also takes the blocks of LZ4
        assert stored is None or decompress(stored, len(data), lz77=True) == data


def test_lz77_blocks_of_known_bytes() -> None:
    def token(count: int, length: int, distance: int) -> bytes:
        return (count | length << 5 | distance << 10).to_bytes(3, "little")

    assert decompress(b"\0abcd!" + token(1, 0, 1) + token(4, 6, 4), 11, lz77=True) == b"abcdabcdab!"
    assert decompress(b"\0xy" + b"\x02\x00\x00\x01" + token(2, 0, 0), 258, lz77=True) == b"xy" * 129
    for bad in (b"ab" + token(2, 8, 3), b"ab" + token(3, 7, 1), b"abc" + token(2, 8, 1), b"ab" + token(2, 0, 0)):
        with pytest.raises(Corruption):
            decompress(b"\0" + bad, 10, lz77=True)
