"""Removes the data that an ingest has replaced, so that the new tables can move down without being rewritten.

The ingest has put a table of range deletes into level 0, and the new tables above it. Ordinary compactions would carry
both down through every level. Instead, the older tables are rewritten without the deleted entries. These are only those
at the edges of the ranges and in the upper levels, because the others are dropped whole. The range deletes then hide
nothing, and go too.

Readers see the same after each step. If the work is not done, for example after a restart, the ordinary compactions
get the same result.

A *replacement* is the work that one such ingest has left in `versions.replacements`: the number of its table of
range deletes, and the numbers of the new tables that wait for it. A table in `versions.sinking` is to be moved from
level 0 to a deep level without a merge.
"""

from collections.abc import Callable, Sequence

from nokv._ext.base.ranges import Ranges
from nokv._ext.read.version import Version
from nokv.engine.manifest.edit import FileMeta, touching
from nokv.engine.sst.external import touches
from nokv.engine.tree.versions import VersionSet


def remove_replaced(versions: VersionSet, snapshots: Sequence[int], after_step: Callable[[], None]) -> bool:
    """Finish the first replacement that all readers see. Return False if there is none.

    `snapshots` has the sequences of all readers, and the present one. `after_step` is called after each rewritten
    table. The caller holds the compaction lock, and has dropped the tables that range deletes cover entirely."""
    # 1. Take the oldest replacement, unless a snapshot from before its ingest still reads the old data.
    if not versions.replacements:
        return False
    number, linked = versions.replacements[0]
    level0 = {table.meta.number: table for table in versions.current.levels[0]}
    if number in level0 and level0[number].meta.max_sequence > min(snapshots):
        return False
    del versions.replacements[0]
    if number not in level0:  # An ordinary compaction has come first.
        return remove_replaced(versions, snapshots, after_step)

    # 2. Rewrite the older tables without the deleted entries, and then drop the table of range deletes.
    deletes_table = level0[number]
    deletes = deletes_table.ranges()
    sequence = deletes_table.meta.max_sequence
    assert deletes is not None
    for meta in _tables_under(versions.current, deletes, sequence):
        if versions.runner.stopped:  # compactions have been told to stop
            return False
        versions.purge(meta, deletes, snapshots, expired_ms=0)
        after_step()
    versions.drop_tables([deletes_table])

    # 3. Let the new tables sink. True allows one to pass older tables, and False keeps it above those it overlaps.
    older = _before(versions.current, sequence)
    for meta in (level0[one].meta for one in linked if one in level0):
        # An older range delete may have survived the rewriting, and must not get above the table.
        versions.sinking[meta.number] = not touches(older, meta.smallest, meta.largest + b"\0")
    return True


def _tables_under(version: Version, deletes: Ranges, sequence: int) -> list[FileMeta]:
    """Return the tables with entries that `deletes` hide. While those are in level 0, none has newer entries too."""
    spans = [(start, end) for start, end, _sequences in deletes.fragments()]
    # `touching` compares only a table's bounds, and `touches` then looks inside it.
    return [
        table.meta
        for level in _before(version, sequence).levels
        for table in level
        if any(touching([table.meta], *span) and touches(Version([[table]]), *span) for span in spans)
    ]


def _before(version: Version, sequence: int) -> Version:
    """Return a version with only the tables that have entries older than `sequence`."""
    return Version([[table for table in level if table.meta.min_sequence < sequence] for level in version.levels])
