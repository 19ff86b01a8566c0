"""Computes how long a writer pauses so that flushes and compactions keep up. These are pure functions.

While a flush or a compaction of level 0 is behind, a writer gets the memtable in slices. After each slice it pauses for
a share of the time that it would otherwise wait later in one piece. RocksDB's delayed write rate has the same purpose.
If a flush takes longer than estimated, the writer continues past the memtable's size, with ever longer pauses and
ever smaller slices.

A pause takes a hundred times as long as a put. Slices are therefore made large enough that far fewer than one put in a
thousand pauses, as long as that keeps each pause below `RARE_PAUSE_S`. That leaves room in the slowest thousandth for
the puts that begin a log segment, hand over the GIL or take a page fault.

In all functions, `capacity` is the size at which a memtable is full. The *overshoot* is what it grows beyond that.
"""

SLICES = 96  # per memtable, unless `slice_bytes` joins or divides them
RARE_WRITES = 3000  # the single writes between two pauses, if their size allows it
RARE_SLICES_MAX = 16  # the ordinary slices that may be joined for that
RARE_FROM_WRITES = 1000  # pauses count as rare, beyond the 99.9th percentile, if this many writes lie between two
RARE_WRITES_MIN = 600  # at the slowest pace; writes that are not paced at all make up for it
RARE_PAUSE_S = 0.012  # the longest pause that is accepted for making pauses rare
PAUSE_S_MAX = 0.002  # the longest pause for a flush after one slice, whatever the estimate says
PAUSE_S_SHORT = 0.001  # the limit while pauses of this length are enough to outlast the flush
PAUSE_S_MIN = 0.00015  # shorter pauses are accumulated
LEVEL0_PAUSE_S_MAX = 0.05  # the slowest pace for compaction is a pause of this length for each ordinary slice
SLICES_AT_ONCE = 10  # the most that one pause makes up for, so that a put does not pay for the growth of an index
OVERSHOOT = 8  # a memtable may exceed its size by one part in this many while the one before it is being flushed
OVERSHOOT_SLICE = 16  # a slice of a full memtable takes at most one part in this many of the remaining room
FLUSH_RATE_GUESS = 150e6  # bytes per second, until a flush has been measured


def longest_pause_s(capacity: int, written: int) -> float:
    """Return the longest pause for a flush after `written` bytes."""
    return PAUSE_S_MAX * _slices(capacity, written)


def overshoot_pause_s(capacity: int, written: int, earlier: int) -> float:
    """Return the pause in a full memtable, after `earlier` such pauses. The end of the flush ends it."""
    # Each pause is twice as long as the one before. The exponent is bounded so that the power cannot overflow.
    return min(longest_pause_s(capacity, written) * 2.0 ** min(earlier, SLICES), RARE_PAUSE_S)


def overshoot_bytes(capacity: int, room: int) -> int:
    """Return the size of the next slice of a full memtable, which may still grow by `room` bytes.

    The slices shrink with the room, so that a late flush causes many bounded pauses before a writer has to stall."""
    return max(min(capacity // SLICES, room // OVERSHOOT_SLICE), 1)


def slice_bytes(*, capacity: int, write_bytes: float, pause_s_per_byte: float) -> int:
    """Return the size of the next slice.

    `write_bytes` is the size of a single write, or 0 for batches. `pause_s_per_byte` is the present pace: the pause
    that each written byte causes."""
    least = max(capacity // SLICES, 1)  # an ordinary slice
    # At a very slow pace, an ordinary slice would cause a long pause. Divide it, unless such pauses would be rare.
    if least * pause_s_per_byte > RARE_PAUSE_S and least < RARE_FROM_WRITES * write_bytes:
        return max(int(RARE_PAUSE_S / pause_s_per_byte), 1)
    wanted = min(RARE_WRITES * write_bytes, RARE_SLICES_MAX * least)
    # If the pauses cannot be rare, they should be short. They cannot if the largest slice holds too few writes, or if
    # the pause after even RARE_WRITES_MIN writes would be too long.
    if wanted < RARE_FROM_WRITES * write_bytes or RARE_WRITES_MIN * write_bytes * pause_s_per_byte > RARE_PAUSE_S:
        return least
    if pause_s_per_byte:
        wanted = min(wanted, RARE_PAUSE_S / pause_s_per_byte)
    return int(max(least, wanted))


def due_s(owed_s: float, pause_s: float) -> float:
    """Return how long to pause now. The pauses not yet made add up to `owed_s`, of which `pause_s` is the latest."""
    return 0.0 if owed_s < PAUSE_S_MIN else max(pause_s, PAUSE_S_MIN)


def pause_s(*, capacity: int, used: int, written: int, took_s: float, flush_left_s: float) -> float:
    """Return the pause for a flush after `written` bytes, which took `took_s`. That is a slice, or one larger batch.

    The running flush needs about `flush_left_s` more, and `capacity - used` bytes can be written in that time."""
    least = max(capacity / SLICES, 1.0)
    left = max(capacity - used, least)
    # These bytes get their share of the flush's remaining time, less the time that writing them took.
    pause = flush_left_s * min(written / left, 1.0) - took_s
    longest = longest_pause_s(capacity, written)
    # Short pauses are enough if one for each remaining slice, including those of the overshoot, outlasts the flush.
    if flush_left_s <= (left / least + SLICES / OVERSHOOT) * PAUSE_S_SHORT:
        longest *= PAUSE_S_SHORT / PAUSE_S_MAX
    return min(max(pause, 0.0), longest)


def level0_pause_s(*, capacity: int, room: int, written: int, took_s: float, compaction_s: float) -> float:
    """Return the pause for compaction after `written` bytes, which took `took_s`.

    `room` bytes can be written before level 0 is full, and emptying it takes about `compaction_s`. The pace is
    proportional to the room, so a writer has an eighth of it left after that time. If the estimate was too low, the
    writer keeps slowing down instead of stopping."""
    pause = compaction_s / 2 * written / max(room, written, 1) - took_s
    return min(max(pause, 0.0), LEVEL0_PAUSE_S_MAX * min(written * SLICES / capacity, SLICES_AT_ONCE))


def _slices(capacity: int, written: int) -> float:
    """Return the number of slices that `written` bytes count as, from 1 to SLICES_AT_ONCE."""
    return min(max(written * SLICES / capacity, 1.0), SLICES_AT_ONCE)
