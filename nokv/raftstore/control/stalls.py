"""Tells the coordinators why a store stands still, without using the store's event loop (nokv/server/stalls.py)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from nokv.admin.coordinator import CoordinatorClient
from nokv.errors import NoKVError
from nokv.rpc.callers import Dial

__all__ = ["report_stall"]


def report_stall(coordinators: Sequence[str], dial: Dial, store_id: int, detail: str) -> None:
    """Send one report on new connections. A failure is not logged, because the log may be on a disk that hangs."""

    async def send() -> None:
        client = CoordinatorClient(coordinators, dial=dial)
        try:
            await client.report_stall(store_id, detail)
        finally:
            await client.close()

    with contextlib.suppress(NoKVError, OSError):  # The next check sends another report.
        asyncio.run(send())
