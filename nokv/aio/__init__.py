"""The embedded engine for asyncio. `nokv.aio.open` has the methods of `nokv.open` as coroutines.

This package decides which thread runs a call, and handles cancellation and closing. Read `db.py` first, then
`threads.py`. The asyncio client of a cluster is in `nokv.client`."""

from nokv.aio.db import AsyncDB
from nokv.aio.handles import AsyncFamily, AsyncSnapshot, AsyncSnapshotFamily
from nokv.aio.opening import open
from nokv.aio.scan import AsyncIterator, AsyncScan
from nokv.aio.transaction import AsyncTransaction
from nokv.api.async_typed import AsyncTyped, TransactionTyped

__all__ = [
    "AsyncDB",
    "AsyncFamily",
    "AsyncIterator",
    "AsyncScan",
    "AsyncSnapshot",
    "AsyncSnapshotFamily",
    "AsyncTransaction",
    "AsyncTyped",
    "TransactionTyped",
    "open",
]
