"""Damages valid encodings. A case depends only on the seed and its number, so one command replays it."""

import random
import struct
import zlib
from collections.abc import Callable, Sequence

BYTES = (0, 1, 2, 3, 4, 8, 16, 63, 64, 127, 128, 129, 191, 192, 254, 255)
NUMBERS = (0, 1, 2, 7, 8, 15, 16, 255, 256, 65535, 65536, 1 << 20, (1 << 31) - 1, 1 << 31, (1 << 32) - 1, 1 << 32)
NUMBERS += ((1 << 56) - 1, 1 << 56, (1 << 63) - 1, 1 << 63, (1 << 64) - 16, (1 << 64) - 1)
VARINTS = (b"\x80", b"\x80\x00", b"\xff\x7f", b"\xff\xff\xff\xff\x07", b"\xff\xff\xff\xff\x0f", b"\xff" * 9 + b"\x01")
VARINTS += (b"\xff" * 9 + b"\x02", b"\xff" * 10, b"\x80" * 9 + b"\x00")
WIDTHS = ("<B", "<H", "<I", "<Q", ">Q")
BLOCKS = (1, 4, 8, 16, 64, 512)
SEALED_SHARE = 0.8  # the share of cases that get correct checksums
Damage = Callable[[random.Random, bytearray], None]


def below(rng: random.Random, n: int) -> int:
    return int(rng.random() * n)


def flip(rng: random.Random, data: bytearray) -> None:
    data[below(rng, len(data))] ^= 1 << below(rng, 8)


def byte(rng: random.Random, data: bytearray) -> None:
    data[below(rng, len(data))] = rng.choice(BYTES)


def any_byte(rng: random.Random, data: bytearray) -> None:
    data[below(rng, len(data))] = below(rng, 256)


def near(rng: random.Random, data: bytearray) -> None:
    """Change a byte by a small amount, like a length that is slightly off."""
    place = below(rng, len(data))
    data[place] = (data[place] + below(rng, 9) - 4) & 255


def number(rng: random.Random, data: bytearray) -> None:
    """Overwrite a fixed-width field with an extreme value, or one close to the size of the input."""
    layout = rng.choice(WIDTHS)
    width = struct.calcsize(layout)
    if len(data) < width:
        return
    value = rng.choice(NUMBERS) if rng.random() < 0.6 else len(data) + below(rng, 33) - 16
    struct.pack_into(layout, data, below(rng, len(data) - width + 1), value & (1 << 8 * width) - 1)


def varint(rng: random.Random, data: bytearray) -> None:
    place, value = below(rng, len(data)), rng.choice(VARINTS)
    data[place : place + (len(value) if rng.random() < 0.5 else 1)] = value


def cut(rng: random.Random, data: bytearray) -> None:
    del data[below(rng, len(data)) :]


def remove(rng: random.Random, data: bytearray) -> None:
    start = below(rng, len(data))
    del data[start : start + 1 + below(rng, 24)]


def repeat(rng: random.Random, data: bytearray) -> None:
    start = below(rng, len(data))
    place = below(rng, len(data))
    data[place:place] = data[start : start + 1 + below(rng, 48)]


def insert(rng: random.Random, data: bytearray) -> None:
    place = below(rng, len(data))
    data[place:place] = rng.randbytes(1 + below(rng, 12))


def zeros(rng: random.Random, data: bytearray) -> None:
    start, size = below(rng, len(data)), 1 + below(rng, 64)
    end = min(len(data), start + size)
    data[start:end] = bytes(end - start)


def swap(rng: random.Random, data: bytearray) -> None:
    """Swap two aligned blocks."""
    size = rng.choice(BLOCKS)
    count = len(data) // size
    if count < 2:
        return
    a, b = below(rng, count) * size, below(rng, count) * size
    data[a : a + size], data[b : b + size] = data[b : b + size], data[a : a + size]


DAMAGES: tuple[Damage, ...] = (
    flip, flip, byte, any_byte, near, near, number, number, varint, cut, remove, repeat, insert, zeros, swap,
)  # fmt: skip


class Mutations:
    """The cases of one target: first the unchanged corpus, then an endless series of mutations."""

    def __init__(self, name: str, corpus: Sequence[bytes], seal: Callable[[bytearray], None] | None, seed: int) -> None:
        self.corpus = corpus
        self.seal = seal
        self.base = zlib.crc32(name.encode()) << 64 | (seed & 0xFFFFFF) << 40
        self.rng = random.Random()

    def case(self, at: int) -> tuple[bytes, bool]:
        """Return the bytes of case `at`, and whether they are an unchanged encoding."""
        if at < len(self.corpus):
            return self.corpus[at], True
        rng = self.rng
        rng.seed(self.base | at)
        data = bytearray(rng.choice(self.corpus))
        if rng.random() < 0.1:  # Splice the start of one input to the end of another.
            other = rng.choice(self.corpus)
            data[below(rng, len(data) + 1) :] = other[below(rng, len(other) + 1) :]
        while data:
            rng.choice(DAMAGES)(rng, data)
            if rng.random() < 0.5:
                break
        if self.seal is not None and rng.random() < SEALED_SHARE:
            self.seal(data)
        return bytes(data), False
