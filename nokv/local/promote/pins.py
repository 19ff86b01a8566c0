"""Keeps what a promotion compares in the end: the promoted versions, and the replicas in the promoted directory."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.errors import NoKVError

logger = logging.getLogger("nokv.promotion")

HOLD_MS = 30_000
"""How long the coordinator keeps a pinned timestamp unless the pin is renewed."""
RENEW_S = 5.0
"""The interval at which `pinned` renews its pin."""


async def pin(admin: Admin, source_id: int, timestamp: int) -> int:
    """Keep the versions of `timestamp`, or of a new one if they may be gone, and return that timestamp.

    A `timestamp` of 0 asks for a new one. Automatic placement is paused too, because it could remove the replicas
    on the store `source_id` before they are compared with their copies. Both last for about HOLD_MS.
    """
    state = await admin.state()
    await _pause_placement(admin, state, source_id, is_paused=True)
    holder = admin.coordinator(state.holder)
    if timestamp and await holder.renew_hold(timestamp, HOLD_MS):
        return timestamp
    return await holder.tso(hold_ms=HOLD_MS)


@asynccontextmanager
async def pinned(admin: Admin, source_id: int, timestamp: int) -> AsyncIterator[None]:
    """Repeat `pin` in the background while the body runs. If the body succeeds, placement resumes at once."""

    async def renew() -> None:
        nonlocal timestamp
        timestamp = await pin(admin, source_id, timestamp)

    async with admin.repeating(renew, RENEW_S):
        yield
    try:
        await _pause_placement(admin, await admin.state(), source_id, is_paused=False)
    except NoKVError as error:
        logger.debug("placement resumes when the pause expires: %s", error)


async def _pause_placement(admin: Admin, state: ClusterState, source_id: int, *, is_paused: bool) -> None:
    if not state.status.replicas:
        return  # The coordinators move no replicas by themselves.
    holder = admin.coordinator(state.holder)
    await holder.pause_placement(f"the promotion of store {source_id}", is_paused=is_paused)
