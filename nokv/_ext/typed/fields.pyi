from collections.abc import Callable, Iterable, Sequence
from typing import Any, ClassVar, final

from nokv._ext.typed.kinds import Kind

@final
class Column:
    def __init__(
        self,
        name: str,
        source: str,
        form: str,
        *,
        position: int = 0,
        path: Sequence[tuple[Kind, int]] = (),
        kind: Kind | None = None,
        item_path: Sequence[tuple[Kind, int]] = (),
        item_kind: Kind | None = None,
        convert: Callable[[Any], Any] | None = None,
    ) -> None: ...
    @property
    def name(self) -> str: ...

@final
class FieldReader:
    def __init__(
        self,
        columns: Iterable[Column],
        *,
        entry_parts: int = 0,
        fallback: Callable[[Any], tuple[Any, ...]] | None = None,
        only_falls_back: bool = False,
    ) -> None: ...
    @property
    def columns(self) -> tuple[Column, ...]: ...
    def tuple_of(self, row: Any) -> tuple[Any, ...]: ...
    def first_of(self, row: Any) -> Any: ...
    def first_and_rest(self, row: Any) -> tuple[Any, tuple[Any, ...]]: ...
    def lists_of(self, rows: list[Any]) -> list[list[Any]]: ...

@final
class Summary:
    """The `count` of some rows, and the `sum`, `min`, `max` and `mean` of one field where it is not None."""

    __hash__: ClassVar[None]  # type: ignore[assignment]
    @property
    def count(self) -> int: ...
    @property
    def sum(self) -> Any: ...
    @property
    def min(self) -> Any: ...
    @property
    def max(self) -> Any: ...
    @property
    def mean(self) -> Any: ...
    def __eq__(self, other: object, /) -> bool: ...
    def _part(self) -> tuple[Any, ...]: ...
    def _add_part(
        self, count: int, value_count: int, least: Any, greatest: Any, exact: Any, real_sum: float | None, lost: float
    ) -> None: ...

@final
class Summarizer:
    def __init__(self, reader: FieldReader, group_count: int) -> None: ...
    @property
    def groups(self) -> dict[Any, Summary]: ...
    def add(self, rows: list[Any] | bytes) -> None: ...

def restored_summary(count: int, value_count: int, total: Any, least: Any, greatest: Any) -> Summary: ...
def row_bytes(rows: list[Any]) -> int: ...
