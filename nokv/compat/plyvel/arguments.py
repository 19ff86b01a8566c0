"""Checks arguments as plyvel does, and translates LevelDB's options to NoKV's."""

import os
from collections.abc import Callable
from typing import Any, NoReturn

BYTEWISE = b"leveldb.BytewiseComparator"  # the name of LevelDB's default order
INT_END = 1 << 31  # a C `int` is in [-INT_END, INT_END)
SIZE_T_END = 1 << 64
# Sizes outside these limits are moved to the nearest one, instead of being refused.
WRITE_BUFFER_BYTES_MIN = 64 << 10
BLOCK_BYTES_MIN, BLOCK_BYTES_MAX = 64, 4 << 20


def wrong(name: str, expected: str, value: object) -> NoReturn:
    """Raise plyvel's TypeError for the argument `name`, whose type should have been `expected`."""
    raise TypeError(f"Argument '{name}' has incorrect type (expected {expected}, got {type(value).__name__})")


def checked_bytes(value: object, name: str) -> bytes:
    if type(value) is not bytes:
        wrong(name, "bytes", value)
    return value


def flag(value: object, name: str) -> bool:
    """Return a boolean argument. None counts as False, and any other type is a TypeError."""
    if value is not None and type(value) is not bool:
        wrong(name, "bool", value)
    return bool(value)


def read_flags(verify_checksums: object, fill_cache: object) -> None:
    """Check the flags. They have no effect, because checksums are always verified and the cache has its own policy."""
    flag(verify_checksums, "verify_checksums")
    flag(fill_cache, "fill_cache")


def value_bytes(value: object) -> bytes:
    """Return the bytes of a value, which may be any contiguous buffer."""
    if type(value) is bytes:
        return value
    view = memoryview(value)  # type: ignore[arg-type]  # anything else is a TypeError, which is right
    if not view.c_contiguous:
        raise BufferError("the value's buffer is not C-contiguous")
    return bytes(view)


def check_not_none(value: object) -> None:
    if value is None:
        raise TypeError("Argument 'value' must not be None")


def number_of(value: Any, *, signed: bool = False) -> int:
    """Convert a number as plyvel's C code does: to a `size_t`, or with `signed` to an `int`."""
    if not isinstance(value, (int, float)):
        raise TypeError("an integer is required")
    number = int(value)
    if number < 0 and not signed:
        raise OverflowError("can't convert negative value to size_t")
    if number >= (INT_END if signed else SIZE_T_END) or number < -INT_END:
        raise OverflowError("value too large to convert")
    return number


def path_of(name: object) -> str:
    if not isinstance(name, (str, bytes, os.PathLike)):
        raise TypeError("'name' arg must be a byte string or a unicode string")
    return os.fsdecode(name)


def checked_comparator(
    comparator: Callable[[bytes, bytes], Any] | None, name: bytes | None
) -> tuple[Callable[[bytes, bytes], Any] | None, bytes]:
    """Return the comparator and its name. Names end at a NUL, as in plyvel."""
    if name is not None:
        checked_bytes(name, "comparator_name")
    if (comparator is None) != (name is None):
        raise ValueError("'comparator' and 'comparator_name' must be specified together")
    if comparator is None or name is None:
        return None, BYTEWISE
    if not callable(comparator):
        raise TypeError("custom comparator object must be callable")
    before_nul, _, _ = name.partition(b"\0")
    return comparator, before_nul


def engine_options(
    *,
    write_buffer_size: int | None = None,
    max_open_files: int | None = None,
    lru_cache_size: int | None = None,
    block_size: int | None = None,
    block_restart_interval: int | None = None,
    max_file_size: int | None = None,
    compression: object = "snappy",
    bloom_filter_bits: int = 0,
) -> dict[str, Any]:
    """Check LevelDB's options and return NoKV's equivalents. Those that have none are only checked."""
    options: dict[str, Any] = {}
    if write_buffer_size is not None:
        options["write_buffer_bytes"] = max(number_of(write_buffer_size), WRITE_BUFFER_BYTES_MIN)
    if max_open_files is not None:
        number_of(max_open_files, signed=True)
    if lru_cache_size is not None:
        options["block_cache_bytes"] = number_of(lru_cache_size)
    if block_size is not None:
        options["block_bytes"] = min(max(number_of(block_size), BLOCK_BYTES_MIN), BLOCK_BYTES_MAX)
    if block_restart_interval is not None:
        number_of(block_restart_interval, signed=True)
    if max_file_size is not None:
        number_of(max_file_size)

    # LevelDB has only snappy, which stands for NoKV's default compression here.
    if compression is None:
        options["compression"] = options["upper_compression"] = "none"
    elif not isinstance(compression, (str, bytes)):
        raise TypeError("'compression' must be None or a string")
    elif compression not in ("snappy", b"snappy"):
        raise ValueError("'compression' must be None or 'snappy'")
    number_of(bloom_filter_bits, signed=True)
    return options
