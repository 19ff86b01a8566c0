from collections.abc import Callable
from typing import Any

from nokv._ext.base.batch import WriteBatch
from nokv._ext.db.db import Core
from nokv._ext.shared.controlpage import ControlPage
from nokv._ext.wal.segment import LiveSegmentReader, SegmentWriter
from nokv.env.ports import Buffer

def read_changes(
    segment: LiveSegmentReader, end: int, after: int, target: int, prefixes: list[bytes], out: Any
) -> int: ...
def mark_batches(
    segment: LiveSegmentReader, end: int, sequence: int, gap_bytes: int, marks: list[tuple[int, int, int]]
) -> bool: ...

class TailCore(Core):
    flushed: int
    record_bytes_max: int
    oversized: bool
    manifest: int
    may_skip: bool
    skipped: bool
    broken: bool
    def _follow(self, segment: LiveSegmentReader, end: int, target: int) -> bool: ...
    def _forget_log(self) -> None: ...

class SharedCore(Core):
    _is_unfinished: bool
    _read_port: Any
    _page: ControlPage | None
    _tail: Any  # a subclass of TailCore, or None
    _writer: SegmentWriter | None
    _epoch: int
    _names: int
    _check_at_ns: int
    _delete_check_at_ns: int
    _queued_until_ns: int
    def _fresh(self) -> Any: ...
    def _see_families(self) -> None: ...
    def _mark(self, epoch: int, kind: int, payload: bytes) -> None: ...
    def _append_to(self, writer: SegmentWriter | None, epoch: int) -> None: ...
    def _write_checked(self, batch: WriteBatch, check: Callable[[], None], sync: bool | None) -> bool: ...

def family_get(self: Any, key: Buffer, default: Any = None) -> Any: ...
