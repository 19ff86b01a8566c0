"""plyvel's WriteBatch."""

from types import TracebackType
from typing import Any, NoReturn

from nokv._ext.base.batch import WriteBatch as EngineBatch
from nokv.compat.order import Operation
from nokv.compat.plyvel.arguments import check_not_none, checked_bytes, flag, value_bytes, wrong
from nokv.compat.plyvel.errors import database_errors
from nokv.compat.plyvel.owner import Owner

# LevelDB's batch has a head, and then for each operation its kind, its key and, for a put, its value.
BATCH_HEAD_BYTES = 12
KIND_BYTES = 1


class WriteBatch:
    """Collects writes, which `write` or the end of a `with` block applies atomically.

    `prefix` is put before each key. With `transaction`, a block that raises writes nothing."""

    def __init__(self, db: Owner, prefix: bytes | None, transaction: bool, sync: bool) -> None:
        self._db = db
        self._prefix = prefix or b""
        self._transaction = flag(transaction, "transaction")
        self._sync = sync
        self._operations: list[Operation] = []
        self._size = 0  # the bytes that the operations would have in LevelDB

    def put(self, key: bytes, value: Any) -> None:
        checked_bytes(key, "key")
        check_not_none(value)
        self._db._check()
        key, value = self._prefix + key, value_bytes(value)
        self._operations.append((key, value))
        self._size += KIND_BYTES + _with_length(key) + _with_length(value)

    def delete(self, key: bytes) -> None:
        checked_bytes(key, "key")
        self._db._check()
        key = self._prefix + key
        self._operations.append((key, None))
        self._size += KIND_BYTES + _with_length(key)

    def clear(self) -> None:
        self._db._check()
        self._operations.clear()
        self._size = 0

    def write(self) -> None:
        """Apply the operations. The batch keeps them, so it can be written again."""
        self._db._check()
        with database_errors:
            if self._db._order is not None:  # the database has a comparator
                self._db._order.write(tuple(self._operations), sync=self._sync)
                return
            batch = EngineBatch()
            for key, value in self._operations:
                if value is None:
                    batch.delete(key)
                else:
                    batch.put(key, value)
            self._db._db.write(batch, sync=self._sync)

    def approximate_size(self) -> int:
        """Return the size that the batch would have in LevelDB."""
        self._db._check()
        return BATCH_HEAD_BYTES + self._size

    def append(self, source: WriteBatch) -> None:
        """Add the operations of `source`. Their keys keep the prefix of that batch."""
        if not isinstance(source, WriteBatch):
            wrong("source", "plyvel.WriteBatch", source)
        self._db._check()
        self._operations += source._operations
        self._size += source._size

    def __enter__(self) -> WriteBatch:
        self._db._check()
        return self

    def __exit__(self, kind: Any, error: BaseException | None, trace: TracebackType | None) -> None:
        self._db._check()
        if not (self._transaction and kind is not None):
            self.write()
        self.clear()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a write batch cannot be pickled or copied")


def _with_length(data: bytes) -> int:
    """Return the size of `data` with its length in front, as a varint: 7 bits in each byte, and at least one byte."""
    return len(data) + max((len(data).bit_length() + 6) // 7, 1)
