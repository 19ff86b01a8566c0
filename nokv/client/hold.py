"""Holds keep the cluster from collecting the versions that a snapshot still reads."""

from __future__ import annotations

import asyncio
import contextlib
import weakref

from nokv.client.transport import Coordinators
from nokv.errors import NoKVError
from nokv.timestamps import physical_ms

__all__ = ["HOLD_MS", "SNAPSHOT_HOLD_MS", "Hold", "Holds"]

HOLD_MS = 15_000
"""The coordinator keeps the versions of a new scan or transaction for this long. Renewals come three times as often."""
SNAPSHOT_HOLD_MS = 75_000
"""The same time for a snapshot, and after each renewal. It outlasts a program that holds the GIL for a minute."""


class Hold:
    """A timestamp to read at. The versions that are visible at it are kept while this object is referenced."""

    renew_ms = SNAPSHOT_HOLD_MS
    released = False
    """Set when its transaction has ended. The traceback of an error may refer to the hold for much longer."""

    def __init__(self, timestamp: int, time_ms: int = 0) -> None:
        """`time_ms` is the Unix time of a timestamp that does not contain it, such as a revision of etcd."""
        self.timestamp = timestamp
        self.time_ms = time_ms or physical_ms(timestamp)


class Holds:
    """Renews the holds of one client for as long as they are referenced and not released."""

    def __init__(self, control: Coordinators) -> None:
        self._control = control
        self._holds: weakref.WeakSet[Hold] = weakref.WeakSet()
        self._renewing: asyncio.Task[None] | None = None

    def keep(self, hold: Hold) -> None:
        hold.released = False
        self._holds.add(hold)
        if self._renewing is None or self._renewing.done():
            self._renewing = asyncio.get_running_loop().create_task(self._renew())

    async def _renew(self) -> None:
        pause_s = HOLD_MS / 3000
        while True:
            await asyncio.sleep(pause_s)
            timestamps = {(hold.timestamp, hold.renew_ms) for hold in self._holds if not hold.released}
            if not timestamps:
                return
            renewed_ms: set[int] = set()
            refused: set[int] = set()
            for timestamp, renew_ms in sorted(timestamps):
                if renew_ms in renewed_ms:
                    continue  # The hold on an older timestamp keeps these versions too, and for as long.
                with contextlib.suppress(NoKVError):  # try again later; at worst a store reports it as too old
                    if await self._control.renew(timestamp, renew_ms, pause_s):
                        renewed_ms.add(renew_ms)
                    else:
                        refused.add(timestamp)
            # The next lease holder would not know that these have ended or were released, and would accept them.
            self._holds -= [hold for hold in self._holds if hold.timestamp in refused]

    async def close(self) -> None:
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.gather(self._renewing, return_exceptions=True)
