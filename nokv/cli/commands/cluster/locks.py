"""`nokv region locks`: the keys that transactions have locked."""

from typing import Any

import click

from nokv.cli.output import bound, emit, limit_option, note_more, output_option, table
from nokv.cli.target import cluster_options, current_tls_dir


@click.command()
@cluster_options
@limit_option("locks, in key order", 100)
@output_option
def locks(coordinators: list[str], limit: int, output: str) -> None:
    """List the keys that transactions have locked.

    A lock usually lasts for milliseconds. An old lock belongs to a client that died while committing, and the next read
    or write of its key removes it.
    """
    import asyncio

    rows = asyncio.run(_find(coordinators, limit + 1 if limit else None))  # One more shows whether there are more.
    emit("region-locks", {"locks": rows[: limit or None]}, output, _text)
    if 0 < limit < len(rows):
        note_more(limit)


async def _find(coordinators: list[str], limit: int | None) -> list[dict[str, Any]]:
    from nokv.client.aio import AsyncClusterClient
    from nokv.client.txn.locks import scan_locks
    from nokv.cluster.timestamps import physical_ms

    async with AsyncClusterClient(coordinators, tls_dir=current_tls_dir()) as db:
        locked = await scan_locks(db.backend.sender, limit)
        now_ms = physical_ms(await db.timestamp()) if locked else 0
    return [
        {"key": key, "primary": lock.primary, "start_ts": lock.start_ts, "age_ms": now_ms - physical_ms(lock.start_ts)}
        for key, lock in locked
    ]


def _text(payload: dict[str, Any]) -> str:
    rows = [
        (bound(lock["key"]), bound(lock["primary"]), lock["start_ts"], f"{lock['age_ms'] / 1000:.1f} s")
        for lock in payload["locks"]
    ]
    return table(("key", "primary", "start_ts", "age"), rows) if rows else "no key is locked"
