from typing import Any

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.base.ranges import Ranges
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.dictionary import Dictionary
from nokv._ext.sst.tableproperties import PROPERTIES as PROPERTIES
from nokv.env.ports import Buffer

MAGIC: bytes
FORMAT_VERSION: int
FORMAT_VERSION_PLAIN: int
FORMAT_VERSION_BLOCKS: int
FORMAT_VERSION_RECORDS: int

class Table:
    path: str
    meta: Any
    properties: dict[str, Any]
    version: int
    def __init__(
        self, buffer: Buffer, path: str, cache: BlockCache, *, meta: object = None, global_sequence: int | None = None
    ) -> None: ...
    @property
    def mapping(self) -> object: ...
    def raise_status(self, status: int) -> None: ...
    def get(self, prefix: bytes, sequence: int = ...) -> tuple[int, bytes] | None: ...
    def ranges(self) -> Ranges | None: ...
    def dictionary(self) -> Dictionary | None: ...
    def cursor(self) -> OwnedCursor: ...
    def outline(self, low: bytes, high: bytes, most: int) -> list[tuple[bytes, int]]: ...
    def verify(self) -> int: ...
