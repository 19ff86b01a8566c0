"""The definition of a fuzz target, and the memory that holds its input."""

import ctypes
import mmap
import resource
import struct
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nokv._ext.base.crc32c import crc32c
from nokv.env.platform import LINUX

SAVED = Path(__file__).resolve().parents[1] / "data" / "fuzz"
Seal = Callable[[bytearray], None]


@dataclass(slots=True)
class Target:
    """A parser with its corpus.

    `parse` must return or raise a NoKVError. `cases` is the number of cases, in thousands, for `make test`, `make
    test-full` and `make test-long`.
    """

    corpus: list[bytes]
    parse: Callable[[Any], Any]
    cases: tuple[float, float, float]
    reference: Callable[[bytes], Any] | None = None
    seal: Seal | None = None


def put32(data: bytearray, at: int, value: int) -> None:
    data[at : at + 4] = struct.pack("<I", value)


def seal_tail(data: bytearray) -> None:
    """Correct a trailing checksum that covers everything before it."""
    if len(data) >= 4:
        put32(data, len(data) - 4, crc32c(data[:-4]))


def varint(n: int) -> bytes:
    out = bytearray()
    while n >= 128:
        out.append(n & 127 | 128)
        n >>= 7
    return bytes((*out, n))


def resident() -> int:
    """Return the peak resident memory of this process, in bytes.

    On Linux, `ru_maxrss` starts at the size of the parent, which is a large test run, and would hide small growth.
    """
    if LINUX:
        with open("/proc/self/status", encoding="ascii") as status:
            return next(int(line.split()[1]) << 10 for line in status if line.startswith("VmHWM:"))
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


class Fence:
    """A buffer that is followed by a guard page, so that reading one byte past the input kills the process."""

    def __init__(self, size: int) -> None:
        page = mmap.PAGESIZE
        self.size = -(-size // page) * page
        self.map = mmap.mmap(-1, self.size + page)
        libc = ctypes.CDLL(None, use_errno=True)
        address = ctypes.addressof(ctypes.c_char.from_buffer(self.map))
        if libc.mprotect(ctypes.c_void_p(address + self.size), ctypes.c_size_t(page), 0) != 0:
            raise OSError(ctypes.get_errno(), "mprotect")
        self.view = memoryview(self.map)

    def holding(self, data: bytes) -> memoryview:
        start = self.size - len(data)
        self.view[start : self.size] = data
        return self.view[start : self.size]
