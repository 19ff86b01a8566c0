"""Frees a given amount of space on request, without ever needing much more. A cache keeps its size limit with this."""

from collections.abc import Callable, Iterable

from nokv.engine.compaction.picker import Compaction, merge_into, pick_compaction
from nokv.engine.tree.versions import VersionSet

GARBAGE_SHARE_MIN = 0.1  # a value file with less garbage is not worth copying
COPIED_SHARE_MAX = 0.12  # the share of the database that one merge may copy


def remove_garbage(
    versions: VersionSet, size: int, snapshots: Iterable[int], expired_ms: int, after_step: Callable[[], None]
) -> bool:
    """Try to make the database `size` bytes smaller, by compacting and by rewriting value files. Always return True.

    Garbage is the values that have been overwritten or deleted, which only a merge of their tables reveals.
    `snapshots` has the sequences of all readers, and values that had expired at `expired_ms` may be dropped.
    `after_step` is called after each compaction, and may let others run."""
    wanted_bytes = versions.current.stored_bytes() - size

    # 1. Finish a compaction that was interrupted.
    if versions.runner.unfinished is not None:
        versions.maybe_compact(snapshots, expired_ms)
        after_step()

    # 2. Merge level 0, and then run the compactions that this makes due. `l0_tables=0` keeps level 0 from being
    # chosen for its number of tables, and a `frugal` compaction copies no values that it need not.
    levels = versions.current.files()
    compaction: Compaction | None
    if _may_merge_level0(versions):
        compaction = merge_into(levels, levels[0], output_level=1, reason="asked for")
    else:
        compaction = pick_compaction(levels, versions.options, l0_tables=0)
    while compaction is not None:
        versions.run(compaction, snapshots, expired_ms, frugal=True)
        after_step()
        compaction = pick_compaction(versions.current.files(), versions.options, l0_tables=0)

    # 3. Collect value files, a few at a time, because their live values exist twice during the copy.
    while versions.current.stored_bytes() > wanted_bytes and (files := _worst_files(versions)):
        versions.collect_values(files, snapshots, expired_ms, after_step)
    return True


def _may_merge_level0(versions: VersionSet) -> bool:
    """Return False if level 0 would become so few tables that each one's next merge copies much of the database."""
    level0_bytes, *deeper = (sum(int(meta.size) for meta in level) for level in versions.current.files())
    # Each of the merged tables would later be merged with about an equal part of the deeper levels.
    tables = max(level0_bytes // versions.options.table_bytes, 1)
    return level0_bytes > 0 and sum(deeper) / tables <= COPIED_SHARE_MAX * versions.current.stored_bytes()


def _worst_files(versions: VersionSet) -> list[int]:
    """Return the value files with the largest shares of garbage, whose live values fill about one new file."""
    metas = versions.values.metas
    shares = {number: meta.dead_bytes / max(meta.value_bytes, 1) for number, meta in metas.items()}
    room = versions.options.value_file_bytes
    chosen: list[int] = []
    for number in sorted(shares, key=shares.__getitem__, reverse=True):
        meta = metas[number]
        room -= meta.value_bytes - meta.dead_bytes
        # The first file is taken even if its live values alone exceed the room.
        if shares[number] < GARBAGE_SHARE_MIN or (room < 0 and chosen):
            break
        chosen.append(number)
    return chosen
