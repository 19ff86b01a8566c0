from typing import Any

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.base.ranges import Ranges
from nokv._ext.sst.dictionary import Dictionary
from nokv._ext.sst.packqueue import PackQueue
from nokv._ext.sst.valuefile import ValueSink
from nokv._ext.sst.versionfilter import VersionFilter
from nokv.env.ports import WritableFile

class TableBuilder:
    entries: int
    deletes: int
    compression: str
    def __init__(
        self,
        file: WritableFile,
        *,
        compression: str = "none",
        level: int = 1,
        block_bytes: int = 4096,
        restart_interval: int = 16,
        bloom_bits: int = 10,
        created_ms: int = 0,
        external: bool = False,
        families: bytes = b"",
        sink: ValueSink | None = None,
        version: int = 2,
        dictionary: Dictionary | None = None,
        queue: PackQueue | None = None,
        deltas: bool = False,
        zstd_dictionary: bytes = b"",
        sync_bytes: int = 0,
    ) -> None: ...
    def fill(
        self, source: OwnedCursor, versions: VersionFilter, table_bytes: int, end: bytes | None = None
    ) -> bool: ...
    def add(self, prefix: bytes, value: bytes | None, sequence: int = 0, kind: int = 1) -> None: ...
    def set_ranges(self, ranges: Ranges) -> None: ...
    def finish(self) -> dict[str, Any]: ...
