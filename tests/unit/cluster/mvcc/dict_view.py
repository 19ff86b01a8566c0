"""A view of a region's families that keeps them in dicts."""

import bisect
from collections.abc import Iterator

from nokv.cluster.mvcc import FAMILY_DEFAULT, FAMILY_WRITE


class DictView:
    """A reference implementation of the engine's read methods on dicts."""

    def __init__(self, families: dict[str, dict[bytes, bytes]], name: str = "plain") -> None:
        self.families = families
        self.id = {FAMILY_WRITE: 2, FAMILY_DEFAULT: 3}.get(name, 0)
        self.rows = families.setdefault(name, {})

    def family(self, name: str) -> DictView:
        return DictView(self.families, name)

    def get(self, key: bytes, default: bytes | None = None) -> bytes | None:
        return self.rows.get(key, default)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return [self.rows.get(key) for key in keys]

    def scan(
        self,
        start: bytes | None = None,
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
        values: bool = True,
    ) -> Iterator[tuple[bytes, bytes] | bytes]:
        keys = sorted(self.rows)
        keys = keys[
            bisect.bisect_left(keys, start or b"") : len(keys) if end is None else bisect.bisect_left(keys, end)
        ]
        if reverse:
            keys.reverse()
        return iter([(key, self.rows[key]) if values else key for key in keys[:limit]])
