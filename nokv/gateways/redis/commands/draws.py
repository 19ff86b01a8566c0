"""Random choices among keys and among the members of a collection, as for RANDOMKEY and SRANDMEMBER. Pure."""

from collections.abc import Sequence

from nokv._ext.redis.ranks import shared_length
from nokv._ext.redis.replies import CommandError, LimitError
from nokv.gateways.redis.core.arguments import INT_MAX, integer, syntax_error
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.storage.layout import Pair, span

DRAWS_MAX = 1 << 20
"""Maximum number of random members with repetitions in one reply."""
RANDOM_AMONG_ROWS_MAX = 32
"""`random_row` narrows its range until at most this many rows are left, and then draws one of them."""


def random_row(call: Call, prefix: bytes) -> Pair | None:
    """Return a random row with this prefix. Among many rows the chances are not equal, because none are counted."""
    unit, random = call.unit, call.state.random
    start, end = span(prefix)
    # Descend as in a trie. At the first byte in which the rows differ, draw one of its values, and keep that branch.
    while len(rows := unit.scan(start, end, limit=RANDOM_AMONG_ROWS_MAX + 1)) > RANDOM_AMONG_ROWS_MAX:
        first, _ = rows[0]
        [(last, _)] = unit.scan(start, end, reverse=True, limit=1)
        shared = shared_length(first, last)
        lowest = first[shared] if shared < len(first) else -1
        byte = random.randint(lowest, last[shared])
        if byte < 0:  # This stands for the first row, which ends before that byte.
            rows = rows[:1]
            break
        [(branch, _)] = unit.scan(last[:shared] + bytes([byte]), end, limit=1)  # the first one from that byte on
        start, end = span(branch[: shared + 1])
    if not rows:
        return None
    row, value = random.choice(rows)
    return row[len(prefix) :], value


def parse_draws(words: Sequence[bytes], option: bytes) -> int:
    """Parse `count [OPTION]` and return the count."""
    count = integer(words[0], low=-INT_MAX)
    if len(words) > 2 or (len(words) == 2 and words[1].upper() != option):
        raise syntax_error()
    if count < -DRAWS_MAX:
        raise LimitError("ERR value is out of range")
    if len(words) == 2 and count > INT_MAX // 2:  # As in Redis, the length of the reply must not overflow.
        raise CommandError("ERR value is out of range")
    return count


def draw(call: Call, size: int, count: int) -> list[int]:
    """Return random ranks. With a negative count they may repeat."""
    if count >= size or not size:
        return list(range(size))
    random = call.state.random
    return random.sample(range(size), count) if count >= 0 else random.choices(range(size), k=-count)
