from collections.abc import Callable, Iterable
from typing import Any, final

from nokv._ext.typed.fields import FieldReader
from nokv._ext.typed.kinds import Kind
from nokv._ext.typed.parts import Part
from nokv.api.schema.model import Declaration, Definition, Type

FIELDS_IN_INDEX_MAX: int

@final
class IndexPlan:
    definition: Definition
    name: str
    prefix: bytes
    is_unique: bool
    is_ready: bool
    def __init__(
        self, definition: Definition, prefix: bytes, reader: FieldReader, parts: Iterable[Part], *, is_ready: bool
    ) -> None: ...
    def entries_of(self, key: bytes, value: bytes, *, is_stored: bool) -> list[bytes]: ...
    def owner_of(self, stored: bytes, value: bytes) -> bytes | None: ...

@final
class Keeper:
    declaration: Any  # a Declaration, or None if the stored one cannot be read
    name: str
    indexes: tuple[IndexPlan, ...]
    refusal: Callable[[], Exception] | None
    notes_expiry: bool
    def __init__(
        self,
        name: str,
        declaration: Declaration | None,
        *,
        indexes: Iterable[IndexPlan] = (),
        kind: Kind | None = None,
        decode_value: Callable[[bytes], Any] | None = None,
        key_reader: FieldReader | None = None,
        encode_key: Callable[[Any], bytes] | None = None,
        decode_key: Callable[[bytes], Any] | None = None,
        is_covered: Callable[[Type], bool] | None = None,
        refusal: Callable[[], Exception] | None = None,
    ) -> None: ...
    def copy(self) -> Keeper: ...
    def admits(self, key: bytes, value: bytes | None, known: Kind | None) -> bool: ...
    def check(self, key: bytes, value: bytes) -> None: ...
    def find(self, wanted: IndexPlan) -> IndexPlan | None: ...
    def shown_key(self, key: bytes) -> str: ...

@final
class Changes:
    needs_old: bool
    writes: list[tuple[bytes, bytes | None, int | None]]
    def __init__(
        self,
        keeper: Keeper | None,
        classes: Iterable[Kind] | None = None,
        merge: Callable[[Kind, bytes, bytes], bytes] | None = None,
        *,
        indexes: Iterable[IndexPlan] | None = None,
    ) -> None: ...
    def write(
        self,
        key: bytes,
        old: bytes | None,
        new: bytes | None,
        expiry: int | None,
        has_new_expiry: bool,
        is_reborn: bool,
    ) -> bytes | None: ...
    def enter(self, rows: list[tuple[bytes, bytes]], expiries: list[int | None]) -> None: ...
    def unique_entries(self) -> list[bytes]: ...
    def finish(self, owners: Iterable[bytes | None]) -> None: ...
