"""`db.stats()`: counters and gauges, in groups. Nothing is read from disk."""

from typing import TYPE_CHECKING, NamedTuple, cast

from nokv._ext.db.apply import WritableStore
from nokv.api.hidden import RECORDS_FAMILY
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal import ReadOnlyWal, Wal

if TYPE_CHECKING:
    from nokv.api.stats import Stats


class Work(NamedTuple):
    """Counters of background work and write stalls. The defaults are those of a read-only directory."""

    waits: int = 0
    pauses: int = 0
    paused_s: float = 0.0
    flushes: int = 0
    flushed_bytes: int = 0
    spare_bytes: int = 0
    refuses_writes: bool = True
    last_error: BaseException | None = None


def engine_stats(db: WritableStore, versions: VersionSet, work: Work) -> Stats:
    view = db._view
    immutables, tables = view.immutables, versions.stats()
    return {
        "entries": {
            "memtable": len(view.mem) + sum(len(table) for table in immutables),
            "sequence": db.sequence,
            "snapshots": len(db._snapshot_sequences()),
            "families": len(versions.families.keys() - {RECORDS_FAMILY}),
        },
        "write": {
            "puts": db._puts,
            "deletes": db._deletes,
            "range_deletes": db._range_deletes,
            "batches": db._batches,
            "bytes": db._written_bytes,
            "waits": work.waits,
            "pauses": work.pauses,
            "paused_ms": int(work.paused_s * 1000),
            "read_only": work.refuses_writes,
        },
        "read": {"gets": db._gets, "scans": db._scans},
        "flush": {
            "count": work.flushes,
            "bytes": work.flushed_bytes,
            "pending": len(immutables),
            "memtable_bytes": view.mem.used_bytes,
            "memtable_spare_bytes": work.spare_bytes,
            "memtable_allocated_bytes": view.mem.allocated_bytes + sum(t.allocated_bytes for t in immutables),
            "last_error": str(work.last_error or ""),
        },
        "wal": cast("Wal | ReadOnlyWal", db._wal).stats(),
        "compaction": tables["compaction"],
        "cache": tables["cache"],
        "values": tables["values"],
        "lsm": tables["lsm"],
    }
