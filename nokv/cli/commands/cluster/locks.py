"""`nokv region locks`: the keys that transactions have locked."""

from __future__ import annotations

from typing import Any

import click

from nokv.cli.output import bound, emit, note_more, output_option, table
from nokv.cli.target import POSITIVE, cluster_options, current_tls_dir

__all__ = ["locks"]


@click.command()
@cluster_options
@click.option(
    "--limit", type=POSITIVE, default=100, show_default=True, help="Maximum number of locks to list, in key order."
)
@output_option
def locks(coordinators: list[str], limit: int, output: str) -> None:
    """List the keys that transactions have locked.

    A lock usually lasts for milliseconds. An old lock belongs to a client that died while committing, and the next read
    or write of its key removes it.
    """
    import asyncio

    found = asyncio.run(_find(coordinators, limit + 1))
    emit("region-locks", {"locks": found[:limit]}, output, _text)
    if len(found) > limit:
        note_more(limit, "--limit shows more")


async def _find(coordinators: list[str], limit: int) -> list[dict[str, Any]]:
    from nokv.client.aio import AsyncClusterClient
    from nokv.client.txn.locks import scan_locks
    from nokv.timestamps import physical_ms

    async with AsyncClusterClient(coordinators, tls_dir=current_tls_dir()) as db:
        found = await scan_locks(db.backend.sender, limit)
        now_ms = physical_ms(await db.timestamp()) if found else 0
    return [
        {"key": key, "primary": lock.primary, "start_ts": lock.start_ts, "age_ms": now_ms - physical_ms(lock.start_ts)}
        for key, lock in found
    ]


def _text(payload: dict[str, Any]) -> str:
    rows = [
        (bound(one["key"]), bound(one["primary"]), one["start_ts"], f"{one['age_ms'] / 1000:.1f} s")
        for one in payload["locks"]
    ]
    return table(("key", "primary", "start_ts", "age"), rows) if rows else "no key is locked"
