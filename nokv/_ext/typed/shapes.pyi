from collections.abc import Callable, Iterable
from typing import Any, final

from nokv._ext.typed.rows import Decoder

@final
class Shape:
    @property
    def kind(self) -> type: ...
    @property
    def zone(self) -> type: ...
    @property
    def items(self) -> Shape | None: ...
    @property
    def fields(self) -> tuple[tuple[str, Shape], ...]: ...
    def __init__(
        self,
        kind: type,
        *,
        items: Shape | None = None,
        fields: Iterable[tuple[str, Shape]] = (),
        is_optional: bool = False,
        zone: type = ...,
    ) -> None: ...
    def fits(self, value: object) -> bool: ...

@final
class JsonCodec(Decoder):
    def __init__(
        self,
        shape: Shape | None,
        *,
        dump: Callable[[Any], bytes],
        load: Callable[[bytes], Any],
        checked_dump: Callable[[Any], bytes],
        lenient_load: Callable[[bytes], Any],
        refusal: type[Exception],
        times: tuple[tuple[Callable[[Any], object], Callable[[bytes, Any], None]], ...],
    ) -> None: ...
    def encode(self, value: Any) -> bytes: ...
