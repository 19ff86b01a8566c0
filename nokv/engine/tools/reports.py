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
    type: int
    name: str
    group: int
    records: int
    bytes: int


class RecordCounts(TypedDict):
    types: dict[str, int]
    records: int
    unreadable: int
    rows: list[TypeCount]


class TableRow(TypedDict):
    level: int
    number: int
    size: int
    entries: int
    max_sequence: int
    smallest: bytes
    largest: bytes


class ValueFileRow(TypedDict):
    number: int
    size: int
    records: int
    value_bytes: int
    dead_bytes: int


class ManifestReport(TypedDict):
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
    file: int
    offset: int
    family: int
    key: bytes
    sequence: int
    size: int
    crc32c: int
