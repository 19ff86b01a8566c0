from typing import Any, final

from nokv._ext.typed.entries import IndexPlan
from nokv._ext.typed.parts import Parts

@final
class IndexQuery:
    plan: IndexPlan
    first: bytes
    last: bytes | None
    reverse: bool
    limit: int | None
    def __init__(
        self, plan: IndexPlan, first: bytes, last: bytes | None, reverse: bool, limit: int | None, rows: str
    ) -> None: ...

@final
class IndexRange:
    plan: IndexPlan
    query: IndexQuery
    low: bytes
    high: bytes
    limit: int | None
    needs_records: bool
    is_one_claim: bool
    left: int
    def __init__(self, plan: IndexPlan, query: IndexQuery) -> None: ...
    def entries(self, page: list[Any]) -> list[bytes]: ...
    def limited(self, entries: list[bytes]) -> list[bytes]: ...
    def keys(self, entries: list[bytes]) -> list[bytes]: ...
    def rows(self, entries: list[bytes], keys: list[bytes] | None, records: list[bytes | None] | None) -> list[Any]: ...

@final
class QueryMaker:
    def __init__(self, codec: object, plan: IndexPlan, parts: Parts, part_count: int) -> None: ...
    def query(
        self, start: Any, end: Any, prefix: Any, after: Any, reverse: bool, limit: int | None, rows: str
    ) -> tuple[IndexQuery, tuple[bytes | None, ...] | None]: ...
