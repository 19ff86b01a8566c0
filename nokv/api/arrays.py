"""Stores numpy's arrays as .npy files, which have the dtype and the shape (docs/internals/formats/typed.md).

numpy writes and parses each header. That takes much longer than copying a small array, and the arrays of a view mostly
have a few shapes, so the results are cached.
"""

import io
import sys
from functools import lru_cache
from tokenize import TokenError
from typing import Any, NamedTuple

HEADERS_CACHED_MAX = 256  # Beyond this many dtypes or headers, numpy handles the least recently used one again.
_VERSION_1 = b"\x93NUMPY\1\0"  # numpy writes a later version only if the header is too long, or is not Latin-1
_HEADER_START = len(_VERSION_1) + 2  # after the length of the header


class _Layout(NamedTuple):
    shape: tuple[int, ...]
    is_fortran_order: bool
    dtype: Any


def encode_array(array: Any) -> bytes:
    """Return the content of numpy's own .npy file. Objects are refused."""
    numpy = sys.modules["numpy"]
    if type(array) not in (numpy.ndarray, numpy.memmap):  # a mask or a unit would be lost
        raise TypeError(f"expected numpy.ndarray, not {type(array).__name__}")
    _check_dtype(array.dtype)
    if array.dtype.kind in "biufc" and array.flags.c_contiguous:
        return b"".join((_header_of_numbers(array.dtype.str, array.shape), array.reshape(-1).view("u1")))
    return _npy_file(array)


def decode_array(data: bytes) -> Any:
    """Return a new, writable array. Raise ValueError if `data` is no .npy file, or holds objects."""
    numpy = sys.modules["numpy"]
    try:
        if data.startswith(_VERSION_1):
            end = _HEADER_START + int.from_bytes(data[len(_VERSION_1) : _HEADER_START], "little")
            shape, is_fortran_order, dtype = _layout(data[len(_VERSION_1) : end])
            if dtype.kind in "biufc" and not is_fortran_order and min(shape, default=0) >= 0:
                return numpy.ndarray(shape, dtype, data, end).copy()
        # By default numpy refuses a header with more than a few hundred fields, although it writes one.
        return numpy.lib.format.read_array(io.BytesIO(data), allow_pickle=False, max_header_size=len(data))
    except (SyntaxError, TokenError, TypeError, OverflowError, MemoryError, RecursionError) as error:
        raise ValueError(f"its header is invalid, or the array does not fit into memory: {error}") from None


@lru_cache(maxsize=HEADERS_CACHED_MAX)
def _layout(header: bytes) -> _Layout:
    """Parse a header of version 1, which begins with its length."""
    parse = sys.modules["numpy"].lib.format.read_array_header_1_0
    return _Layout(*parse(io.BytesIO(header), max_header_size=len(header)))


@lru_cache(maxsize=HEADERS_CACHED_MAX)
def _header_of_numbers(description: str, shape: tuple[int, ...]) -> bytes:
    file, fields = io.BytesIO(), {"descr": description, "fortran_order": False, "shape": shape}
    sys.modules["numpy"].lib.format.write_array_header_1_0(file, fields)
    return file.getvalue()


@lru_cache(maxsize=HEADERS_CACHED_MAX)
def _check_dtype(dtype: Any) -> None:
    """Raise ValueError unless an array of this dtype comes back with it.

    numpy also writes the dtypes of other packages, such as bfloat16, but their names are not in the file."""
    empty = _npy_file(sys.modules["numpy"].ndarray((0,), dtype))
    try:
        comes_back = decode_array(empty).dtype == dtype
    except ValueError:
        comes_back = False
    if not comes_back:
        raise ValueError(f"a .npy file cannot name the dtype {dtype}; convert it with astype() or view()")


def _npy_file(array: Any) -> bytes:
    file = io.BytesIO()
    sys.modules["numpy"].lib.format.write_array(file, array, allow_pickle=False)
    return file.getvalue()
