"""`BulkRows` moves whole rows, with their absolute expiry times, for import, export, copy and backup.

It offers only what `nokv.api` does not, and all other code reads and writes through that API. `directory.py` implements
it for a directory, and `cluster.py` for a cluster, etcd and TiKV.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from nokv._ext.text.pages import paged
from nokv.api.hidden import RECORDS_FAMILY
from nokv.errors import NotFound, NotSupported

if TYPE_CHECKING:
    from nokv.api.encodings import Note
    from nokv.api.types import Row

Pair = tuple[bytes, bytes]
StageProgress = Callable[[str, int, int], None]
"""Receives the name of a stage, the bytes that are done, and their estimated total, which is 0 if it is unknown."""

PAGE_ROWS = 1000
PAGE_BYTES = 1 << 20


class PackedPage(NamedTuple):
    """Consecutive pairs in the form that a `ContentDigest` hashes. `next_key` is None for the last page."""

    data: bytes
    keys: int
    next_key: bytes | None


def is_full(rows: int, value_bytes: int) -> bool:
    """Return True if a page of a scan should end. The byte limit keeps only a few large values in memory at a time."""
    return rows >= PAGE_ROWS or value_bytes >= PAGE_BYTES


def pages_of[RowT: tuple[Any, ...]](rows: Iterable[RowT]) -> Iterator[list[RowT]]:
    """Group pairs or rows into pages, none of which is empty."""
    return paged(rows, PAGE_ROWS, PAGE_BYTES)


class BulkRows(ABC):
    """The rows of one family. The methods block, and a `with` block closes the directory or the connection.

    A write to a declared family keeps its indexes, as a program's would."""

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of the family."""

    @abstractmethod
    def put_many(self, rows: Sequence[Row]) -> None:
        """Store the rows in order. They are durable after the next `sync`. An error may leave some of them stored."""

    @abstractmethod
    def delete_many(self, keys: Sequence[bytes]) -> None:
        """Delete the keys. The deletes are durable after the next `sync`. An error may leave some keys deleted."""

    @abstractmethod
    def sync(self) -> None:
        """Make everything durable that was stored before the call."""

    @abstractmethod
    def rows(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> Iterator[Row]:
        """Yield the rows of one snapshot in key order. Nothing is read before the first `next`."""

    @abstractmethod
    def pairs(self, *, prefix: bytes | None = None, limit: int | None = None) -> Iterator[Pair]:
        """Like `rows`, but without the expiry times, which cost a cluster extra requests."""

    @abstractmethod
    def has_keys(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> bool:
        """Return True if this range is not empty."""

    @abstractmethod
    def expiring(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> bool:
        """Return True if a value of this range may expire."""

    @abstractmethod
    def estimate_bytes(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> int:
        """Estimate the size of the keys and values in this range from a sample. Return 0 if that is not possible."""

    @abstractmethod
    def families(self) -> list[str]:
        """Return the names of the families other than the default one and the hidden one."""

    @abstractmethod
    def family(self, name: str, *, create: bool = False) -> BulkRows:
        """Return the rows of one family. They share the connection and the snapshot, so close only one of the two."""

    def hidden_value(self, key: bytes) -> bytes | None:
        """Return a value of the family that has the declarations, from the same snapshot as the rows."""
        try:
            hidden = self.family(RECORDS_FAMILY)
        except NotFound, NotSupported:
            return None
        return dict(hidden.pairs(prefix=key, limit=1)).get(key)

    @abstractmethod
    def call[T](self, procedure: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
        """Run a procedure of `nokv.api.schema` on the whole database or client, and return its result."""

    @abstractmethod
    def note(self, encodings: Note) -> None:
        """Note that the next rows have these encodings, so that a typed view does not take them for others."""

    def bypass_log(self) -> None:  # noqa: B027  (only a directory has a log to bypass)
        """Let `put_many` write to the tables alone, which is faster. Watchers and backup followers would miss that."""

    def take_tables(self, source: BulkRows, progress: Callable[[int, int], None]) -> bool:
        """Copy some rows of all families of `source` as whole files, if both are directories and this one is empty.

        Return True if any were copied. The families of `source` must exist here. `progress` gets the bytes that
        are done, and their total."""
        return False

    def packed_pages(self) -> Iterator[PackedPage]:
        """Yield all pairs without an object for each, or nothing unless this is a directory in which none expires.

        Nobody may write to it meanwhile."""
        return iter(())

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
