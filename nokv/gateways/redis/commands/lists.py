"""Lists. The rows and the most frequent commands are in `nokv/_ext/redis/containers.pyx`. Pure.

An insertion or a removal in the middle renumbers the elements between there and the nearer end.
"""

from collections.abc import Iterator
from itertools import islice

from nokv._ext.redis import containers
from nokv._ext.redis.containers import list_cut, list_extend, list_pop, list_row, list_slice, list_take, slice_bounds
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.replies import NULL_ARRAY, CommandError
from nokv.gateways.redis.core.arguments import INT_MAX, choice, integer, multi_pop, options, timeout_ms
from nokv.gateways.redis.core.call import OK, Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.layout import LIST

family = Family("list")

_ENDS = b"LEFT", b"RIGHT"
_LEFT, _RIGHT = False, True  # the values of the argument `right` of the compiled functions
# LTRIM estimates that a copy costs as much as removing this many times the copied elements, plus a fixed overhead.
_COPY_COST_FACTOR = 4
_COPY_OVERHEAD_ELEMENTS = 16

family.writes("LPUSH key element [element ...]")(containers.lpush)
family.writes("RPUSH key element [element ...]")(containers.rpush)
family.writes("LPOP key [count]")(containers.lpop)
family.writes("RPOP key [count]")(containers.rpop)
family.writes("RPOPLPUSH source destination")(containers.rpoplpush)
family.reads("LRANGE key start stop")(containers.lrange)


@family.writes("LPUSHX key element [element ...]", right=False)
@family.writes("RPUSHX key element [element ...]", right=True)
def pushx(call: Call, key: bytes, *values: bytes, right: bool) -> Reply:
    push = containers.rpush if right else containers.lpush
    return push(call, key, *values) if call.size(key, LIST) else 0


@family.writes("BLPOP key [key ...] timeout", "blocking", right=False)
@family.writes("BRPOP key [key ...] timeout", "blocking", right=True)
def blocking_pop(call: Call, *words: bytes, right: bool) -> Reply:
    keys, wait_ms = words[:-1], timeout_ms(words[-1])
    entry = call.first_of(keys, LIST)
    if entry:
        return [entry.key, *list_pop(call, entry, 1, right)]
    return call.block(keys, LIST, wait_ms)


@family.writes("LMPOP numkeys key [key ...] LEFT|RIGHT [COUNT count]", blocks=False)
@family.writes("BLMPOP timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]", "blocking", blocks=True)
def lmpop(call: Call, *words: bytes, blocks: bool) -> Reply:
    keys, right, count = multi_pop(words[1:] if blocks else words, *_ENDS)
    wait_ms = timeout_ms(words[0]) if blocks else 0
    if entry := call.first_of(keys, LIST):
        return entry.key, list_pop(call, entry, count, right)
    return call.block(keys, LIST, wait_ms) if blocks else NULL_ARRAY


@family.writes("LMOVE source destination LEFT|RIGHT LEFT|RIGHT")
@family.writes("BLMOVE source destination LEFT|RIGHT LEFT|RIGHT timeout", "blocking")
def lmove(call: Call, source: bytes, destination: bytes, take: bytes, give: bytes, *timeout: bytes) -> Reply:
    from_right, to_right = bool(choice(take, *_ENDS)), bool(choice(give, *_ENDS))
    wait_ms = timeout_ms(timeout[0]) if timeout else 0
    if (entry := call.first_of([source], LIST)) is None:
        return call.block([source], LIST, wait_ms) if timeout and call.may_block else None
    return containers.list_move(call, entry, destination, from_right, to_right)


@family.writes("BRPOPLPUSH source destination timeout", "blocking")
def brpoplpush(call: Call, source: bytes, destination: bytes, timeout: bytes) -> Reply:
    return lmove(call, source, destination, b"RIGHT", b"LEFT", timeout)


@family.reads("LLEN key")
def llen(call: Call, key: bytes) -> Reply:
    return call.size(key, LIST)


@family.reads("LINDEX key index")
def lindex(call: Call, key: bytes, index: bytes) -> Reply:
    entry = call.find(key, LIST)
    if entry is None or not -entry.size <= (at := integer(index)) < entry.size:
        return None
    return call.unit.get(list_row(entry, at % entry.size))


@family.writes("LSET key index element")
def lset(call: Call, key: bytes, index: bytes, value: bytes) -> Reply:
    entry = call.existing(key, LIST)
    if not -entry.size <= (at := integer(index)) < entry.size:
        raise CommandError("ERR index out of range")
    call.unit.put(list_row(entry, at % entry.size), value)
    call.save(entry, b"lset")
    return OK


@family.writes("LTRIM key start stop")
def ltrim(call: Call, key: bytes, first: bytes, last: bytes) -> Reply:
    start, stop = integer(first), integer(last)
    if entry := call.find(key, LIST):
        start, stop = slice_bounds(start, stop, entry.size)
        # If far more is removed than stays, it is cheaper to copy what stays and leave the old rows to the sweeper.
        if (stop - start + _COPY_OVERHEAD_ELEMENTS) * _COPY_COST_FACTOR < entry.size:
            kept = list_slice(call, entry, start, stop)
            call.discard(entry.rows)
            entry.rows = call.new_rows()
            entry.size = 0
            list_extend(call, entry, kept, _RIGHT)
        else:
            list_cut(call, entry, entry.size - stop, _RIGHT)
            list_cut(call, entry, start, _LEFT)
        call.save(entry, b"ltrim")
    return OK


@family.writes("LINSERT key BEFORE|AFTER pivot element")
def linsert(call: Call, key: bytes, where: bytes, pivot: bytes, value: bytes) -> Reply:
    offset = choice(where, b"BEFORE", b"AFTER")  # 0 or 1
    if (entry := call.find(key, LIST)) is None:
        return 0
    if (at := next(_positions(call, entry, pivot, backwards=False), None)) is None:
        return -1
    _splice(call, entry, at + offset, at + offset, [value])
    call.save(entry, b"linsert")
    return entry.size


@family.writes("LREM key count element")
def lrem(call: Call, key: bytes, number: bytes, value: bytes) -> Reply:
    count, entry = integer(number), call.open(key, LIST)
    from_right = count < 0
    # A queue's oldest job usually finishes first. Removing it needs no scan.
    end_index = entry.size - 1 if from_right else 0
    if abs(count) == 1 and entry.size and call.unit.get(list_row(entry, end_index)) == value:
        list_cut(call, entry, 1, from_right)
        call.save(entry, b"lrem")
        return 1

    removed_max = min(abs(count), entry.size) or None  # A count of 0 removes all.
    indexes = sorted(islice(_positions(call, entry, value, from_right), removed_max))
    if indexes:
        start, stop = indexes[0], indexes[-1] + 1
        _splice(call, entry, start, stop, [other for other in list_slice(call, entry, start, stop) if other != value])
        call.save(entry, b"lrem")
    return len(indexes)


@family.reads("LPOS key element [RANK rank] [COUNT count] [MAXLEN length]")
def lpos(call: Call, key: bytes, value: bytes, *words: bytes) -> Reply:
    rank, limits = 1, {}
    for name, (word,) in options(words, {b"RANK": 1, b"COUNT": 1, b"MAXLEN": 1}):
        if name != b"RANK":
            limits[name] = integer(word, f"{name.decode()} can't be negative", low=0) or None  # 0 means no limit.
        elif not (rank := integer(word, low=-INT_MAX)):
            raise CommandError(
                "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
                "or use negative to start from the end of the list"
            )

    # The result begins with the match number `rank`, counted from 1. A negative rank counts from the right.
    matches = _positions(call, call.open(key, LIST), value, backwards=rank < 0, within=limits.get(b"MAXLEN"))
    found = islice(matches, abs(rank) - 1, None)
    return list(islice(found, limits[b"COUNT"])) if b"COUNT" in limits else next(found, None)


def _splice(call: Call, entry: Entry, start: int, stop: int, values: list[bytes]) -> None:
    """Replace the elements start <= index < stop. Those up to the nearer end are popped, and then pushed again."""
    right = entry.size - stop < start
    outer = list_take(call, entry, entry.size - stop if right else start, right)
    list_cut(call, entry, stop - start, right)
    list_extend(call, entry, (values if right else values[::-1]) + outer[::-1], right)


def _positions(call: Call, entry: Entry, wanted: bytes, backwards: bool, within: int | None = None) -> Iterator[int]:
    """Return the indexes of the elements that equal `wanted`, among the first `within` from one end."""
    rows = islice(call.unit.walk(list_row(entry, 0), list_row(entry, entry.size), reverse=backwards), within)
    return (entry.size - 1 - at if backwards else at for at, (_, value) in enumerate(rows) if value == wanted)
