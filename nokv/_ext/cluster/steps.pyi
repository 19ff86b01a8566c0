from collections.abc import Callable, Container, Sequence
from typing import Any, final

from nokv._ext.read.view import Store

@final
class GroupRun:
    newest_ts: int
    commit_ts: int
    def __init__(self, records: list[tuple[int, bytes, bytes | None]], newest_ts: int) -> None: ...
    @property
    def records(self) -> list[tuple[int, bytes, bytes | None]]: ...
    @property
    def results(self) -> list[bytes | None]: ...
    @property
    def written(self) -> set[bytes]: ...
    @property
    def exclusive(self) -> set[bytes]: ...
    @property
    def released(self) -> dict[bytes, tuple[int, bytes]]: ...
    def run_usual(
        self,
        steps: Sequence[Any],
        core: Store,
        families: tuple[int, int, int],
        locked: Container[bytes],
        promoted_get: Callable[[bytes], bytes | None],
        digest_of: Callable[[bytes | None], bytes],
        collected_ts: int,
        now_ms: int,
        fenced: dict[bytes, int] | None = None,
    ) -> None: ...
