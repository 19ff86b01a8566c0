"""Computes a digest of a store's contents. Equal contents have equal digests.

See docs/internals/formats/region_digest.md.
"""

import hashlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from nokv._ext.cluster.mvcc import pack_pairs_for_digest
from nokv._ext.text.pages import page_bytes
from nokv.cluster.mvcc.walks import walks

if TYPE_CHECKING:
    from nokv.engine.db import DB

ALL_EXPIRED_MS = (1 << 64) - 1
"""A time by which every value with a time to live has expired."""


class ContentDigest:
    """A digest of entries as a client or an open directory shows them.

    It is therefore the same for a directory before it becomes a cluster, for each replica's store, and for the client.
    The default column family is called "plain". Each other one has its own hash, which `digest` adds at the end.
    """

    def __init__(self) -> None:
        self._state = hashlib.sha256()
        self._families: dict[str, ContentDigest] = {}
        self.keys = 0
        self.bytes = 0

    def add(self, entries: list[tuple[bytes, bytes]], family: str = "plain") -> None:
        """Add the next entries of a family. Families may come in any order, and empty ones do not count."""
        if family == "plain":
            self._state.update(pack_pairs_for_digest(entries))
        elif entries:
            self._families.setdefault(family, ContentDigest()).add(entries)
        self.keys += len(entries)
        self.bytes += page_bytes(entries)

    def add_packed(self, packed: bytes) -> None:
        """Hash entries that `pack_pairs_for_digest` has packed, without counting them."""
        self._state.update(packed)

    def add_page(self, packed: bytes, count: int, family: str) -> int:
        """Like `add`, for `count` entries that are packed already. Return the size of their keys and values."""
        if count:
            hashed = self if family == "plain" else self._families.setdefault(family, ContentDigest())
            hashed.add_packed(packed)
        size = len(packed) - 8 * count  # Each key and each value follows a length of four bytes.
        self.keys += count
        self.bytes += size
        return size

    def add_directory(self, db: DB, families: Iterable[str], expired_ms: int) -> Iterator[int]:
        """Add these families of a directory that is not written, without the values that expire by `expired_ms`.

        The work is done as the caller iterates. Each step reads one page, and yields the number of keys so far.
        """
        for name in families:
            for walk in walks(db, db.sequence, db.family(name).id, expired_ms=expired_ms):
                self.add_page(*walk.packed(), name)
                yield self.keys

    def through(self, entries: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the entries unchanged, and add each one to the digest."""
        for entry in entries:
            self.add([entry])
            yield entry

    @property
    def digest(self) -> str:
        """The digest of all entries so far, as "sha256:HEX"."""
        state = self._state.copy()
        for name, family in sorted((name.encode(), family.digest) for name, family in self._families.items()):
            # No key has this length, so it separates the other families from the default one.
            state.update(b"\xff" * 4 + pack_pairs_for_digest([(name, family.encode())]))
        return f"sha256:{state.hexdigest()}"
