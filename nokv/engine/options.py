"""The options of the write path, which `nokv.open` accepts in addition to its named arguments and `LsmOptions`."""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, TypedDict

from nokv.api.numeric import python_scalar
from nokv.api.ttl import milliseconds
from nokv.api.types import timedelta
from nokv.engine.sst.options import LsmOptions
from nokv.errors import UsageError

Durability = Literal["process", "interval", "sync"]
DURABILITIES = ("process", "interval", "sync")
DURABILITY_INTERVAL, DURABILITY_SYNC = 1, 2  # indexes into DURABILITIES, which the compiled store uses
Compression = Literal["auto", "none", "lz4", "zstd"]


class EngineOptions(NamedTuple):
    write_buffer_bytes: int = 20 << 20  # a memtable that uses this much memory is flushed
    wal_segment_bytes: int = 16 << 20  # the maximum size; a new log starts smaller
    wal_retainers: tuple[str, ...] = ()  # the names of other components that retain WAL segments
    sync_interval_ms: int = 100  # with durability="interval", a power loss takes at most this much
    immutables_max: int = 1  # writers wait when this many memtables wait for their flush
    l0_files_slow: int = 32  # writers are paced so that level 0 stays below this; if it does not, they wait
    l0_load_factor: int = 8  # a bulk load lets level 0 hold this many times more tables (background/bulk_load.py)
    single_machine: bool = False  # no other machine writes the directory, so the locks of any mount are enough


class Options(TypedDict, total=False):
    """The names of all options of `nokv.open`, for editors and type checkers.

    `EngineOptions` and `LsmOptions` describe them. A size may also be text such as "64MiB".
    """

    write_buffer_bytes: int | str
    wal_segment_bytes: int | str
    wal_retainers: tuple[str, ...]
    sync_interval_ms: int | timedelta
    immutables_max: int
    l0_files_slow: int
    l0_load_factor: int
    single_machine: bool
    table_format: int
    block_bytes: int | str
    compressed_block_bytes: int | str
    restart_interval: int
    bloom_bits: int
    compression: Compression
    upper_compression: Compression
    zstd_level: int
    block_cache_bytes: int | str
    table_bytes: int | str
    l0_files_trigger: int
    level_base_bytes: int | str
    level_growth: int
    levels_max: int
    table_garbage_percent: int
    manifest_bytes_max: int | str
    value_file_threshold: int | str
    value_file_bytes: int | str
    value_garbage_percent: int
    file_sync_bytes: int | str


DEFAULTS = (EngineOptions(), LsmOptions())

_MINIMUM = {
    "write_buffer_bytes": 4096,
    "wal_segment_bytes": 1024,
    "sync_interval_ms": 1,
    "immutables_max": 1,
    "l0_files_slow": 2,
    "l0_load_factor": 1,
}


def make_options(given: Mapping[str, Any]) -> tuple[EngineOptions, LsmOptions]:
    """Split the options into those of the write path and those of the tables. Raise UsageError for a bad one."""
    if not given:
        return DEFAULTS
    given = {name: _plain(name, value) for name, value in given.items()}
    # A caller that bounds level 0 relies on that bound, so by default a bulk load does not raise it.
    if given.keys() & {"l0_files_trigger", "l0_files_slow"}:
        given.setdefault("l0_load_factor", 1)

    # `take` checks the options of the tables and removes them from `given`. The rest must be ours.
    lsm = LsmOptions.take(given)
    every = EngineOptions._fields + LsmOptions._fields
    for name, value in given.items():
        if name not in EngineOptions._fields:
            import difflib

            close = difflib.get_close_matches(name, every, n=1)
            raise UsageError(
                f"unknown option {name!r}",
                hint=f"did you mean {close[0]}?" if close else "known: " + ", ".join(sorted(every)),
            )
        if name in _MINIMUM and (not isinstance(value, int) or isinstance(value, bool) or value < _MINIMUM[name]):
            raise UsageError(f"option {name}={value!r} must be an int of at least {_MINIMUM[name]}")
    if not isinstance(given.get("single_machine", False), bool):  # a text such as "0" must not count as true
        raise UsageError(f"option single_machine={given['single_machine']!r} must be True or False")
    if "wal_retainers" in given:
        given = {**given, "wal_retainers": tuple(given["wal_retainers"])}
    return EngineOptions(**given), lsm


def _plain(name: str, value: Any) -> Any:
    """Return the int that an option's size, `timedelta` or integer of numpy stands for. Others stay as they are."""
    if isinstance(value, str) and ("_bytes" in name or name == "value_file_threshold"):
        from nokv.api.units import byte_count

        return byte_count(value, name)
    if isinstance(value, timedelta) and name.endswith("_ms"):
        return milliseconds(value, None)
    return python_scalar(value)
