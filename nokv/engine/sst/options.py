"""The options of tables, compaction and value files."""

from collections.abc import MutableMapping
from typing import Any, NamedTuple

from nokv.errors import UsageError

NEWEST_TABLE_FORMAT = 4
COMPRESSIONS = ("auto", "none", "lz4", "zstd")
BOUNDS = {
    "table_format": (0, NEWEST_TABLE_FORMAT),
    "block_bytes": (64, 4 << 20),
    "compressed_block_bytes": (64, 4 << 20),
    "restart_interval": (1, 1024),
    "bloom_bits": (0, 64),
    "zstd_level": (1, 19),
    "block_cache_bytes": (0, 1 << 50),
    "table_bytes": (1, 1 << 40),
    "l0_files_trigger": (1, 1000),
    "level_base_bytes": (1, 1 << 50),
    "level_growth": (2, 1000),
    "levels_max": (2, 16),
    "table_garbage_percent": (1, 100),
    "manifest_bytes_max": (1, 1 << 30),
    "value_file_threshold": (0, 1 << 30),
    "value_file_bytes": (1024, 1 << 40),
    "value_garbage_percent": (1, 100),
    "file_sync_bytes": (0, 1 << 40),
}


class LsmOptions(NamedTuple):
    """The options of tables and compactions.

    `compression` applies to level 2 and below, to `compact()` and to exported tables and value files.
    `upper_compression` applies to flushes and level 1. "lz4" selects the fast encodings of a table format, and "zstd"
    the small ones. "auto" means "lz4", except in format 2."""

    table_format: int = 0  # 2 or 4; 0 and 3 mean 4
    block_bytes: int = 4096  # format 2: the size of a block that is stored plain or as lz4
    compressed_block_bytes: int = 49152  # the size of a zstd block in format 2, and of any block in later ones
    restart_interval: int = 16  # the maximum number of consecutive keys that share prefixes
    bloom_bits: int = 10  # per key; 0 means no filter
    compression: str = "auto"
    upper_compression: str = "lz4"
    zstd_level: int = 1
    block_cache_bytes: int = 128 << 20  # for decoded zstd, blocks of formats 1 and 2, and hash indexes
    table_bytes: int = 32 << 20  # the approximate size of the tables that a compaction writes
    l0_files_trigger: int = 16  # each table costs a get one filter; a lower number causes more rewriting
    level_base_bytes: int = 128 << 20  # the capacity of level 1
    level_growth: int = 10
    levels_max: int = 7
    table_garbage_percent: int = 50  # this much waste is cleaned up at once, and 0.3 of it in time; 100: never
    manifest_bytes_max: int = 1 << 20  # a longer manifest is replaced by a fresh one
    value_file_threshold: int = 64 << 10  # values this large are stored in value files; 0 disables that
    value_file_bytes: int = 32 << 20  # the approximate size of a value file
    value_garbage_percent: int = 50  # a value file with more garbage than this is rewritten
    file_sync_bytes: int = 0  # tables and value files are synced in pieces of this size; 0 means only at their end

    @property
    def written_format(self) -> int:
        """The format of the tables that flushes and compactions write."""
        return 2 if self.table_format == 2 else NEWEST_TABLE_FORMAT

    def check(self) -> None:
        """Raise UsageError if an option has a bad value."""
        for name in ("compression", "upper_compression"):
            if getattr(self, name) not in COMPRESSIONS:
                raise UsageError(f"unknown {name} {getattr(self, name)!r}", hint="use 'auto', 'none', 'lz4' or 'zstd'")
        for name, (low, high) in BOUNDS.items():
            if type(value := getattr(self, name)) is not int or not low <= value <= high:
                raise UsageError(f"option {name}={value!r} must be an int from {low} to {high}")
        if self.table_format == 1:
            raise UsageError("option table_format must be 2 or 4, or 0 for the default")

    @classmethod
    def take(cls, options: MutableMapping[str, Any]) -> LsmOptions:
        """Remove the options of this class from `options`, check them, and return them."""
        taken = cls(**{name: options.pop(name) for name in cls._fields if name in options})
        taken.check()
        return taken


def codec_for(compression: str, table_format: int) -> str:
    """Return "none", "lz4" or "zstd" for the value of a compression option."""
    if compression != "auto":
        return compression
    return "zstd" if table_format <= 2 else "lz4"
