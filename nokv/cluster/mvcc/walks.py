"""Reads a whole family of a directory in compiled pages, for a command that is the directory's only reader."""

from collections.abc import Iterator

from nokv._ext.cluster.walk import Walk, unmap_pages
from nokv._ext.read.view import Store

PAGE_BYTES = 4 << 20
RESIDENT_PAGES_MAX = 8
"""The mapped tables are released after this many pages, so the process does not grow with the directory."""


def walks(
    db: Store, sequence: int, family: int, *, expired_ms: int = 0, page_bytes: int | None = None
) -> Iterator[Walk]:
    """Yield a walk for each page. The caller runs one before it takes the next. Resident memory stays bounded."""
    start: bytes | None = b""
    pages = 0
    while start is not None:
        walk = Walk(db, sequence, family, start, None, bytes_max=page_bytes or PAGE_BYTES, expired_ms=expired_ms)
        yield walk
        start, pages = walk.next_key, pages + 1
        if start is None or pages % RESIDENT_PAGES_MAX == 0:
            unmap_pages(db)
