"""A client of the Redis gateway in the same process."""

import contextlib
from types import SimpleNamespace

import nokv


class Client:
    def __init__(self, db):
        self.db, self.now_ms, self.scans = db, 10**12, []  # the number of scans of each transaction that wrote
        self.scanned_rows = 0

    async def scan(self, **options):
        for row in list(self.db.scan(**options)):
            yield row

    async def delete_range(self, prefix):
        self.db.delete_range(prefix=prefix)

    @contextlib.asynccontextmanager
    async def write_batch(self):
        with self.db.write_batch() as batch:
            yield batch

    @contextlib.asynccontextmanager
    async def transaction(self, isolation):
        async def get_many(keys):
            return snapshot.get_many(keys)

        async def scan(*bounds, **options):
            scans.append(bounds)
            for pair in snapshot.scan(*bounds, **options):
                self.scanned_rows += 1
                yield pair

        async def commit():
            self.scans += [len(scans)] * bool(len(batch))
            self.db.write(batch)

        batch, scans = nokv.WriteBatch(), []
        with self.db.snapshot() as snapshot:
            reads = {"get_many": get_many, "scan": scan, "snapshot_ms": lambda: self.now_ms}
            yield SimpleNamespace(
                put=batch.put, delete=batch.delete, commit=commit, outside=contextlib.nullcontext, **reads
            )
