"""Implements `BulkRows` for a directory."""

from collections.abc import Callable, Coroutine, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

import nokv
from nokv._ext.text.pages import lasting_pairs, page_bytes, without_expiry
from nokv.api.arguments import scan_range
from nokv.api.encodings import Note
from nokv.backup.transfer.bulk import BulkRows, PackedPage, Pair, pages_of
from nokv.cluster.keyspace import FIRST_PROMOTED_ID, PLAIN_NAME
from nokv.engine.server_api import may_expire, new_batch

if TYPE_CHECKING:
    from nokv.api.types import Row

PACKED_PAGE_BYTES = 512 << 10  # A copy compares and hashes two such pages while they are in the processor's cache.
MAPPED_BYTES_MAX = 16 << 20
"""After this many bytes of rows the mapped tables are released, so the process does not grow with the directory."""


class DirectoryRows(BulkRows):
    """The rows of one family of an open directory."""

    def __init__(self, db: nokv.DB, family: str | None = None, *, create_family: bool = False) -> None:
        self._db = db
        self._family = db.family(family, create=create_family) if family is not None else None
        self._data = db if self._family is None else self._family
        self._is_logged = True
        self._moved_bytes = 0  # since the tables were last released

    @property
    def name(self) -> str:
        return PLAIN_NAME if self._family is None else self._family.name

    def call[T](self, procedure: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
        from nokv.api.schema.driving import finish

        return finish(procedure(self._db))

    def put_many(self, rows: Sequence[Row]) -> None:
        """Store all rows or none."""
        batch = new_batch(self._db)
        if len(pairs := lasting_pairs(rows)) == len(rows):
            batch.put_many(pairs, self._family)
        else:
            for key, value, expires_at_ms in rows:
                batch.put(key, value, self._family, expires_at_ms=expires_at_ms)
        self._db.write(batch, log=self._is_logged)
        self._count_moved(batch.size_bytes)

    def bypass_log(self) -> None:
        self._is_logged = False

    def _count_moved(self, size: int) -> None:
        self._moved_bytes += size
        if self._moved_bytes > MAPPED_BYTES_MAX:
            from nokv._ext.cluster.walk import unmap_pages

            unmap_pages(self._db)
            self._moved_bytes = 0

    def delete_many(self, keys: Sequence[bytes]) -> None:
        with self._db.write_batch() as batch:
            for key in keys:
                batch.delete(key, self._family)

    def note(self, encodings: Note) -> None:
        self._data._notes().add(encodings)

    def sync(self) -> None:
        self._db.sync()

    def rows(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> Iterator[Row]:
        return chain.from_iterable(self._pages(start, end, prefix))

    def _pages(self, start: bytes | None, end: bytes | None, prefix: bytes | None) -> Iterator[list[Row]]:
        pages: Iterator[list[Row]]
        if may_expire(self._db):
            pages = pages_of(self._rows_with_expiry(start, end, prefix))
        else:  # A scan is faster than an iterator, but does not report expiry times.
            pages = map(without_expiry, pages_of(self._data.scan(start, end, prefix=prefix)))
        for page in pages:
            yield page
            self._count_moved(page_bytes(page))

    def _rows_with_expiry(self, start: bytes | None, end: bytes | None, prefix: bytes | None) -> Iterator[Row]:
        with self._data.iterator(start, end, prefix=prefix) as position:
            valid = position.seek_first()
            while valid:
                yield position.key, position.value, position.expires_at_ms
                valid = position.next()

    def pairs(self, *, prefix: bytes | None = None, limit: int | None = None) -> Iterator[Pair]:
        return iter(self._data.scan(prefix=prefix, limit=limit))

    def has_keys(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> bool:
        return bool(list(self._data.scan(start, end, prefix=prefix, limit=1, values=False)))

    def expiring(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> bool:
        """Return True if any value of the directory may expire. The engine does not know that for a range."""
        return may_expire(self._db)

    def estimate_bytes(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> int:
        from nokv.engine.live_sample import sample_live

        bounds = self.name, *scan_range(start, end, prefix)
        samples = sample_live(self._db, [bounds], lambda _family, _key: None)
        return round(sum(sample.copies * (len(sample.key) + sample.value_bytes) for sample in samples))

    def families(self) -> list[str]:
        """List the named families. Those that a store uses internally count only if a program has put data in them."""
        db, standalone = self._db, self._db.mode == "standalone"
        return [
            name
            for name, number in db.families().items()
            # Number 0 is the default family. The others below FIRST_PROMOTED_ID are those that a store uses.
            if number >= FIRST_PROMOTED_ID or (number and standalone and list(db.family(name).scan(limit=1)))
        ]

    def family(self, name: str, *, create: bool = False) -> DirectoryRows:
        return DirectoryRows(self._db, name, create_family=create)

    def take_tables(self, source: BulkRows, progress: Callable[[int, int], None]) -> bool:
        if not isinstance(source, DirectoryRows) or source._family is not None or self._family is not None:
            return False
        from nokv.engine.tools.table_copy import copy_tables

        return copy_tables(source._db, self._db, progress) > 0

    def packed_pages(self) -> Iterator[PackedPage]:
        from nokv.cluster.mvcc.walks import walks

        if not may_expire(self._db):
            family = 0 if self._family is None else self._family.id
            for walk in walks(self._db, self._db.sequence, family, page_bytes=PACKED_PAGE_BYTES):
                data, keys = walk.packed()
                yield PackedPage(data, keys, walk.next_key)

    def close(self) -> None:
        self._db.close()
