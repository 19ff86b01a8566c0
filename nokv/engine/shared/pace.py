"""Computes how fast the members may write while compaction is behind. This module is pure.

Members can write many times faster than one thread compacts. If they were not slowed until level 0 is full, they would
then all stall for many seconds. The remaining room in level 0 is therefore spread over the time that the pending
compactions will take. A wrong estimate of that time corrects itself, because the pace slows as the room shrinks.
"""

from nokv.engine.compaction.picker import Levels, due_bytes
from nokv.engine.options import EngineOptions
from nokv.engine.sst.options import LsmOptions

COMPACTION_RATE_GUESS = 200e6  # bytes of input per second
ROOM_MIN = 1 / 64  # as a fraction of a memtable, so that writes continue when level 0 is full


def pace_ns_per_kib(levels: Levels, unflushed_bytes: int, options: EngineOptions, lsm_options: LsmOptions) -> int:
    """Return the delay in nanoseconds for each KiB that is written to the log, or 0 for no delay."""
    if len(levels[0]) < lsm_options.l0_files_trigger:
        return 0
    room = (options.l0_files_slow - len(levels[0])) * options.write_buffer_bytes - unflushed_bytes
    due_s = due_bytes(levels, lsm_options) / COMPACTION_RATE_GUESS
    return int(1e9 * due_s * 1024 / max(room, ROOM_MIN * options.write_buffer_bytes))
