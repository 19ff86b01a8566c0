from collections.abc import Callable, Iterator
from typing import TypeAlias

_Row: TypeAlias = tuple[bytes, bytes, int | None]
_Delete: TypeAlias = tuple[bytes, None, bytes, int]

def take_rows(
    family: int,
    source: Iterator[tuple[bytes, bytes] | _Row],
    rows: list[_Row],
    high: bytes,
    size: int,
    rows_max: int,
    bytes_max: int,
) -> tuple[_Row | None, int]: ...
def rows_size(rows: list[_Row]) -> int: ...
def join_parts(parts: list[bytes]) -> bytes: ...
def split_parts(data: bytes, count: int) -> list[bytes] | None: ...
def pack_rows(rows: list[_Row]) -> bytes: ...
def changed_rows(rows: list[_Row], old: dict[bytes, bytes], salt: bytes) -> tuple[list[_Row], list[bytes]]: ...
def apply_entries(fingerprints: dict[bytes, bytes], keys: list[bytes], items: list[bytes], low: bytes) -> None: ...
def add_deletes(
    rows: list[_Row], changed: list[_Row], fingerprints: list[bytes], gone: list[bytes], pending: _Delete | None
) -> tuple[list[_Row | _Delete], list[bytes], _Delete | None]: ...
def delete_item(last: bytes) -> bytes: ...
def add_rows(
    add: Callable[..., None],
    ranges: list[tuple[bytes, bytes, int]],
    entries: list[_Row | _Delete],
    start: int,
    sequence: int,
    size: int,
    table_bytes: tuple[int, int, int],
) -> tuple[int, int, bool]: ...
