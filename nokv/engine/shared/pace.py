"""How fast the members may write while compaction is behind. Pure.

Members can write many times faster than one thread compacts. If nothing held them back until level 0 is full, they
would then all stand still for many seconds. So the room that is left in level 0 is spread over the time that the due
compactions will take. A wrong guess of that time corrects itself: the less room is left, the slower the pace.
"""

from __future__ import annotations

from nokv.engine.compaction.picker import Levels, level_bytes_max
from nokv.engine.options import EngineOptions
from nokv.engine.sst.options import LsmOptions

__all__ = ["pace_ns_per_kib"]

COMPACTION_RATE_GUESS = 200e6  # bytes of input a second
ROOM_MIN = 1 / 64  # of a memtable: with level 0 full, writes still go on


def pace_ns_per_kib(levels: Levels, unflushed_bytes: int, options: EngineOptions, lsm_options: LsmOptions) -> int:
    """What a KiB of log costs; 0: nothing."""
    if len(levels[0]) < lsm_options.l0_files_trigger:
        return 0
    room = (options.l0_files_slow - len(levels[0])) * options.write_buffer_bytes - unflushed_bytes
    due_s = _due_bytes(levels, lsm_options) / COMPACTION_RATE_GUESS
    return int(1e9 * due_s * 1024 / max(room, ROOM_MIN * options.write_buffer_bytes))


def _due_bytes(levels: Levels, options: LsmOptions) -> float:
    """What compactions will read until level 0 is empty. Deeper levels that exceed their bounds may go first."""
    sizes = [sum(f.size for f in level) for level in levels]
    due: float = sizes[0] + sizes[1]
    for level in range(1, options.levels_max - 1):
        if (excess := sizes[level] - level_bytes_max(level, options)) > 0:
            due += excess * (1 + sizes[level + 1] / sizes[level])
    return due
