"""The records of `inspect.py`. They are plain dicts, whose keys are the fields of `--json`. Pure."""

from typing import NotRequired, TypedDict


class RecordDetails(TypedDict, total=False):
    """The description of a log record by its writer, such as Raft."""

    name: str
    readable: bool
    group: int
    entries: int
    first_index: int
    last_index: int


class RecordRow(RecordDetails, total=False):
    """One record of the write-ahead log. Only a batch has a `sequence` and a number of `operations`."""

    segment: int
    offset: int
    type: int | None  # None for an unreadable stretch, which has a reason and may have checksums
    size: int | None
    sequence: int
    operations: int
    payload: bytes
    reason: str
    expected: int
    found: int


class TypeCount(TypedDict):
    """The number and size of the log's records of one type and one Raft group, which is 0 if they have none."""

    type: int
    name: str
    group: int
    records: int
    bytes: int


class RecordCounts(TypedDict):
    """The totals of a log. `types` counts the records by the name of their type."""

    types: dict[str, int]
    records: int
    unreadable: int
    rows: list[TypeCount]


class TableRow(TypedDict):
    """A table as the manifest describes it. `smallest` and `largest` begin with the id of their family."""

    level: int
    number: int
    size: int
    entries: int
    max_sequence: int
    smallest: bytes
    largest: bytes


class ValueFileRow(TypedDict):
    """A value file as the manifest describes it. No table refers to `dead_bytes` of its `value_bytes`."""

    number: int
    size: int
    records: int
    value_bytes: int
    dead_bytes: int


class ManifestReport(TypedDict):
    """The state that a manifest's edits add up to. `torn_at` is the offset of an incomplete last record, if any."""

    path: str
    edits: int
    torn_at: int | None
    log_number: int
    last_sequence: int
    next_file_number: int
    families: dict[str, int]
    tables: list[TableRow]
    value_files: list[ValueFileRow]


class TableReport(TypedDict):
    """The properties of a table (docs/internals/formats/sst.md), with its path, its size and its compression ratio."""

    path: str
    format_version: int
    size: int
    ratio: float
    entries: int
    deletes: int
    min_sequence: int
    max_sequence: int
    raw_bytes: int
    blocks: int
    smallest: bytes
    largest: bytes
    codec: str
    created_ms: int
    external: bool
    expiring: int
    range_deletes: int
    range_block_bytes: int
    expiries: tuple[int, ...]
    hash_block_bytes: int
    dictionary_bytes: int
    dictionary: str
    groups: int
    value_bytes: int
    stored_value_bytes: int
    families: list[str]
    value_files: dict[str, int]
    checked: bool


class EntryRow(TypedDict):
    """One entry of a table. `size` is that of its value, even if that is in a value file."""

    family: int
    key: bytes
    sequence: int
    kind: str
    size: int
    expires_at_ms: NotRequired[int]
    value_file: NotRequired[int]  # This and the following are only for a value in a value file.
    offset: NotRequired[int]
    crc32c: NotRequired[int]


class ValueRow(TypedDict):
    """One record of the value file with the number `file`."""

    file: int
    offset: int
    family: int
    key: bytes
    sequence: int
    size: int
    crc32c: int
