"""The part of a database that its batches and iterators use."""

from typing import Protocol

from nokv.compat.order import Order
from nokv.engine.db import DB as Engine


class Owner(Protocol):
    _db: Engine
    _order: Order | None
    """None if the keys are in byte order."""

    @property
    def closed(self) -> bool: ...

    def _check(self) -> None:
        """Raise RuntimeError if the database is closed."""

    def _compare(self, a: bytes, b: bytes) -> int: ...
