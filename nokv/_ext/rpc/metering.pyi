from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, final

BOUNDS_S: tuple[float, ...]
SLOW_S: float
SLOW_REQUEST_MS: int

@final
class Histogram:
    @property
    def counts(self) -> list[int]: ...
    @property
    def sum_s(self) -> float: ...
    def observe(self, seconds: float, what: str = "") -> None: ...

def bucket_of(microseconds: int) -> int: ...

@final
class Meter:
    on_answer: Callable[[Any, bytes, str], None] | None
    on_slow: Callable[[Any, Any, str, Exception | None, int], None] | None
    @property
    def slow(self) -> int: ...
    @property
    def reads(self) -> int: ...
    @property
    def writes(self) -> int: ...
    @property
    def latencies_us(self) -> Counter[int]: ...

@final
class TimedReply:
    def __new__(
        cls,
        reply: Callable[[Any, Any, bytes, int], None],
        meter: Meter,
        histograms: Mapping[str, Histogram],
        group: object,
        client: str,
    ) -> TimedReply: ...
    def __call__(self, request: Any, error: Exception | None, results: bytes, commit_ts: int) -> None: ...
