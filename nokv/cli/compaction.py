"""Runs `nokv compact`, and shows its progress on a terminal."""

import json
import threading
from contextlib import suppress
from typing import Any

from nokv.cli.progress import ProgressLine
from nokv.cli.selection import Selection, families_of
from nokv.cli.target import Target, current_admin
from nokv.cli.usage import estimate, estimate_selected
from nokv.engine.db import DB
from nokv.engine.server_api import compact_reporting
from nokv.env.threads import ShieldedThread
from nokv.errors import NoKVError

POLL_S = 1.0
"""The time between two readings of the counters."""
ASK_S = 5.0
"""The timeout of each request for an estimate or for counters."""


def compact_with_progress(target: Target, selection: Selection, bounds: dict[str, bytes]) -> None:
    """Compact the selected data within `bounds`, which are keywords of `compact`."""
    db = selection.data
    with ProgressLine() as line:
        line.update("compacting")
        if type(db) is DB and not bounds:
            compact_reporting(db, lambda done, total: line.update("compacting", done, total))
            return
        # Only a whole directory reports its own progress. For anything else, a thread watches the engines' counters.
        ended = threading.Event()
        follower = None
        try:
            if line.shown:
                with suppress(NoKVError):  # The compaction needs no estimate, and reports a failure by itself.
                    thread = ShieldedThread(target=_Counters(target, selection, bounds).follow, args=(line, ended))
                    thread.start()
                    follower = thread  # only a thread that has started can be joined
            db.compact(**bounds)
        finally:
            ended.set()
            if follower is not None:
                follower.join()


class _Counters:
    """Compares the bytes that compactions have read with the size of the tables, in a directory or on all stores."""

    def __init__(self, target: Target, selection: Selection, bounds: dict[str, bytes]) -> None:
        # The work to do is the selected data's share of all data, applied to the size of the tables.
        self._store = store = selection.store
        whole = sum(usage.size for usage in estimate(target, store, families_of(store), b"", ASK_S))
        part = estimate_selected(target, selection, bounds, ASK_S).size if bounds or selection.family else whole
        # The stores to ask, or None for a directory.
        self._addresses = None if target.workdir is not None else _store_addresses(target)
        self._read_before, table_bytes = self._ask()
        self._total = round(table_bytes * part / max(whole, 1))

    def follow(self, line: ProgressLine, ended: threading.Event) -> None:
        """Update the line until `ended` is set, and once more after that. This runs on its own thread."""
        is_last = False
        while not is_last:
            is_last = ended.wait(POLL_S)
            with suppress(NoKVError):  # The line stays as it is while a store does not answer.
                read_bytes, _ = self._ask()
                line.update("compacting", max(read_bytes - self._read_before, 0), self._total)

    def _ask(self) -> tuple[int, int]:
        """Return the bytes that compactions have read so far, and those of the tables."""
        engines = [self._store.stats()] if self._addresses is None else list(map(_engine_stats, self._addresses))
        return (
            sum(stats["compaction"]["bytes_read"] for stats in engines),
            sum(level["bytes"] for stats in engines for level in stats["lsm"]["levels"]),
        )


def _store_addresses(target: Target) -> list[str]:
    """Return the addresses of the stores that host at least one region."""

    answer = current_admin(target.coordinators).run(
        lambda admin: admin.ask_coordinators(lambda coordinator: coordinator.stores_message(), ASK_S)
    )
    return [view.store.address for view in answer.stores if view.stats.region_count]


def _engine_stats(address: str) -> Any:

    return json.loads(current_admin().run(lambda admin: admin.store(address, ASK_S).stats()).json)["engine"]
