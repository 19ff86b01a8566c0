"""Removes the data that an ingest has replaced, so that the new tables can move down without being rewritten.

The ingest has put a table of range deletes into level 0, and the new tables above it. Ordinary compactions would carry
both down through every level. Instead, the older tables are rewritten without the deleted entries. These are only those
at the edges of the ranges and in the upper levels, because the others are dropped whole. The range deletes then hide
nothing, and go too.

Readers see the same after each step. If the work is not done, for example after a restart, the ordinary compactions
get the same result.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from nokv._ext.base.ranges import Ranges
from nokv._ext.read.version import Version
from nokv.engine.manifest.edit import FileMeta, touching
from nokv.engine.sst.external import touches
from nokv.engine.tree.versions import VersionSet

__all__ = ["remove_replaced"]


def remove_replaced(versions: VersionSet, snapshots: Sequence[int], after_step: Callable[[], None]) -> bool:
    """Finish the first replacement that all readers see. Return False if there is none.

    `snapshots` has the sequences of all readers, and the present one. The caller holds the compaction lock, and
    has dropped the covered tables."""
    if not versions.replacements:
        return False
    number, linked = versions.replacements[0]
    level0 = {table.meta.number: table for table in versions.current.levels[0]}
    if number in level0 and level0[number].meta.max_sequence > min(snapshots):
        return False
    del versions.replacements[0]
    if number not in level0:  # An ordinary compaction has come first.
        return remove_replaced(versions, snapshots, after_step)
    deletes, sequence = level0[number].ranges(), level0[number].meta.max_sequence
    assert deletes is not None
    for meta in _tables_under(versions.current, deletes, sequence):
        if versions.runner.stopped:
            return False
        versions.purge(meta, deletes, snapshots, 0)
        after_step()
    versions.drop_tables([level0[number]])
    older = _before(versions.current, sequence)
    for meta in (level0[one].meta for one in linked if one in level0):
        # An older range delete has survived the rewriting, and must not get above the table.
        versions.sinking[meta.number] = not touches(older, meta.smallest, meta.largest + b"\0")
    return True


def _tables_under(version: Version, deletes: Ranges, sequence: int) -> list[FileMeta]:
    """Return the tables with entries that `deletes` hide. While those are in level 0, none has newer entries too."""
    spans = [fragment[:2] for fragment in deletes.fragments()]
    return [
        table.meta
        for level in _before(version, sequence).levels
        for table in level
        if any(touching([table.meta], *span) and touches(Version([[table]]), *span) for span in spans)
    ]


def _before(version: Version, sequence: int) -> Version:
    return Version([[table for table in level if table.meta.min_sequence < sequence] for level in version.levels])
