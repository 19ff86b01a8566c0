from collections.abc import Iterable

from nokv._ext.base.ranges import Ranges

class VersionFilter:
    dropped: int
    expired: int
    read_bytes: int
    read_bytes_max: int
    stopped: bool
    @property
    def after(self) -> bytes: ...
    def __init__(
        self,
        snapshots: Iterable[int] = (),
        *,
        bottom: bool = False,
        export: bool = False,
        tombstones: bool = False,
        on_top: bool = False,
        now_ms: int = 0,
        ranges: Ranges | None = None,
        newest: int = 0,
    ) -> None: ...
