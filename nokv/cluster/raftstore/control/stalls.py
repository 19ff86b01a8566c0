"""Tells the coordinators why a store stands still, without using the store's event loop (nokv/server/stalls.py)."""

import asyncio
import contextlib
import json
import sys
from collections.abc import Sequence
from functools import partial

from nokv.cluster.clients.coordinator import CoordinatorClient
from nokv.errors import NoKVError
from nokv.rpc.callers import Dial, dial_with
from nokv.rpc.tls import Tls
from nokv.server.stalls import report_while_disk_hangs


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


def reporter_command(coordinators: Sequence[str], tls: Tls | None, store_id: int, directory: str) -> list[str]:
    """Return the command of a process that reports for the store while a write to `directory` hangs."""
    files = None if tls is None else [tls.files.certificate, tls.files.key, tls.files.ca]
    settings = json.dumps([list(coordinators), files, store_id, directory], default=str)
    return [sys.executable, "-B", "-P", "-m", __name__, settings]


def _main(settings: str) -> None:
    coordinators, files, store_id, directory = json.loads(settings)
    dial = dial_with(None if files is None else Tls.from_files(*files))
    report_while_disk_hangs(directory, partial(report_stall, coordinators, dial, store_id))


if __name__ == "__main__":
    _main(sys.argv[1])
