"""The type of a directory's `db.stats()`. The manual's pages of metrics describe each value. Pure."""

from typing import NotRequired, TypedDict


class EntryStats(TypedDict):
    memtable: int
    sequence: int
    snapshots: int
    families: int


class WriteStats(TypedDict):
    puts: int
    deletes: int
    range_deletes: int
    batches: int
    bytes: int
    waits: int
    pauses: int
    paused_ms: int
    read_only: bool


class ReadStats(TypedDict):
    gets: int
    scans: int


class FlushStats(TypedDict):
    count: int
    bytes: int
    pending: int
    memtable_bytes: int
    memtable_spare_bytes: int
    memtable_allocated_bytes: int
    last_error: str


class LevelStats(TypedDict):
    files: int
    bytes: int
    entries: int


class TreeStats(TypedDict):
    levels: list[LevelStats]
    l0_files: int
    obsolete_files: int
    remove_error: str
    damage: str
    next_file_number: int
    log_number: int
    last_sequence: int
    manifest_bytes: int
    flushed_bytes_written: int


class SharedStats(TypedDict):
    holder_pid: int
    is_holder: bool
    takeovers: int


class TableStats(TypedDict):
    compaction: dict[str, int]
    cache: dict[str, int]
    values: dict[str, int]
    lsm: TreeStats


class Stats(TableStats):
    """Counters and gauges, grouped by subject. It is a plain dict, and can be written as JSON."""

    entries: EntryStats
    write: WriteStats
    read: ReadStats
    flush: FlushStats
    wal: dict[str, int]
    shared: NotRequired[SharedStats]  # with `shared=True`
    reader: NotRequired[dict[str, int]]  # with `read_only=True`
