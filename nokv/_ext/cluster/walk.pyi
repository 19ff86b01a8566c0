from typing import Self, final

from nokv._ext.read.view import Store

type _Sum = tuple[int, int, int]

@final
class Walk:
    def __new__(
        cls,
        core: Store,
        sequence: int,
        family: int,
        start: bytes | None,
        end: bytes | None,
        *,
        bytes_max: int,
        expired_ms: int = 0,
    ) -> Self: ...
    @property
    def next_key(self) -> bytes | None: ...
    @property
    def read_bytes(self) -> int: ...
    def larger(self, key_max: int, value_max: int) -> list[tuple[bytes, int]]: ...
    def expiring(self, rows_max: int, found_max: int) -> list[tuple[bytes, int]]: ...
    def packed(self) -> tuple[bytes, int]: ...
    def checksums(self, hidden: list[bytes]) -> tuple[_Sum, _Sum]: ...
    def commits(self, ts: int, floor: int, default_family: int, uncounted: bytes) -> tuple[_Sum, list[bytes]]: ...

def unmap_pages(core: Store) -> None: ...
