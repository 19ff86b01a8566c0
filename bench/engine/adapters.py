"""Adapters for NoKV and LMDB with the same durability: a finished call survives the death of the process."""

import itertools
from collections.abc import Iterable, Iterator

import nokv

Pair = tuple[bytes, bytes]


class NoKV:
    def __init__(self, path: str) -> None:
        self.db = db = nokv.open(path)
        self.put, self.get, self.delete = db.put, db.get, db.delete
        self.put_many, self.get_many, self.pairs = db.put_many, db.get_many, db.scan

    def scan(self, start: bytes, limit: int) -> list[Pair]:
        return list(self.db.scan(start, limit=limit))

    def settle(self) -> None:
        self.db.flush()
        self.db.compact()

    def close(self) -> None:
        self.db.close()


class LMDB:
    """LMDB with a writable map that the system syncs at its own pace. A finished call survives a killed process."""

    def __init__(self, path: str) -> None:
        import lmdb

        self.env = lmdb.open(
            path, map_size=1 << 38, writemap=True, sync=False, metasync=False, map_async=True, readahead=False
        )

    def put(self, key: bytes, value: bytes) -> None:
        with self.env.begin(write=True) as txn:
            txn.put(key, value)

    def delete(self, key: bytes) -> None:
        with self.env.begin(write=True) as txn:
            txn.delete(key)

    def get(self, key: bytes) -> bytes | None:
        with self.env.begin() as txn:
            value: bytes | None = txn.get(key)
            return value

    def put_many(self, pairs: Iterable[Pair]) -> None:
        with self.env.begin(write=True) as txn, txn.cursor() as cursor:
            cursor.putmulti(pairs)

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        with self.env.begin() as txn:
            return list(map(txn.get, keys))

    def scan(self, start: bytes, limit: int) -> list[Pair]:
        with self.env.begin() as txn, txn.cursor() as cursor:
            return list(itertools.islice(cursor.iternext(), limit)) if cursor.set_range(start) else []

    def pairs(self, start: bytes) -> Iterator[Pair]:
        cursor = self.env.begin().cursor()  # the transaction ends when the iterator is dropped
        return cursor.iternext() if cursor.set_range(start) else iter(())

    def settle(self) -> None:
        self.env.sync(True)

    def close(self) -> None:
        self.env.close()


ENGINES = {"nokv": NoKV, "lmdb": LMDB}
