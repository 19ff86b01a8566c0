"""SORT, which orders the members of a list, a set or a sorted set by themselves or by other keys. Pure."""

from typing import Any

from nokv._ext.redis import containers, strings
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import to_float
from nokv.gateways.redis.commands import sets, sorted_sets
from nokv.gateways.redis.core.arguments import integer, options
from nokv.gateways.redis.core.call import Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.layout import HASH, LIST, SET, STRING, ZSET

family = Family("generic")

_USAGE = "key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA]"
_OPTIONS = {b"BY": 1, b"LIMIT": 2, b"GET": 1, b"ASC": 0, b"DESC": 0, b"ALPHA": 0}


@family.reads(f"SORT_RO {_USAGE}", known=_OPTIONS)
@family.writes(f"SORT {_USAGE} [STORE destination]", known=_OPTIONS | {b"STORE": 1})
def sort(call: Call, key: bytes, *words: bytes, known: dict[bytes, int]) -> Reply:
    # 1. Parse the options. Only GET may be repeated with an effect each time.
    given, gets = {}, []
    offset, count, descending = 0, -1, False
    for name, values in options(words, known):
        given[name] = values
        if name == b"LIMIT":
            offset, count = max(integer(values[0]), 0), integer(values[1])
        elif name == b"GET":
            gets.append(values[0])
        elif name in (b"ASC", b"DESC"):
            descending = name == b"DESC"

    # 2. Read the members. LRANGE also handles an absent key, and refuses one of another type.
    entry = call.find(key)
    if entry and entry.kind in (SET, ZSET):
        items = sets.members(call, entry) if entry.kind == SET else list(sorted_sets.scores(call, entry))
    else:
        items = containers.lrange(call, key, b"0", b"-1")

    # 3. Sort them. A BY pattern without a star asks for the stored order.
    (by,) = given.get(b"BY", [b"#"])
    if b"BY" not in given or b"*" in by:
        items.sort(key=lambda item: (_weight(_fetch(call, by, item), alpha=b"ALPHA" in given), item))
    if descending:
        items.reverse()

    # 4. Apply LIMIT and GET, and return the result or store it.
    chosen = items[offset : None if count < 0 else offset + count]
    found = [_fetch(call, pattern, item) for item in chosen for pattern in gets or [b"#"]]
    if b"STORE" not in given:
        return found
    (destination,) = given[b"STORE"]
    at_right_end = True
    with call.result(destination, LIST, b"sortstore") as target:
        containers.list_extend(call, target, [value or b"" for value in found], at_right_end)
    return len(found)


def _weight(value: bytes | None, alpha: bool) -> Any:
    """Return what a value is sorted by. A missing one comes first with ALPHA, and otherwise counts as 0."""
    if alpha:
        return value is not None, value
    text, _, _ = (value or b"").partition(b"\0")  # As in Redis, the number ends at a zero byte.
    strict = False  # An empty text counts as 0.
    if (number := to_float(text, strict)) is None:
        raise CommandError("ERR One or more scores can't be converted into double")
    return number


def _fetch(call: Call, pattern: bytes, item: bytes) -> bytes | None:
    """Return what a pattern names for a member: `#` the member itself, `a*b` a string, and `a*b->c` a hash's field."""
    before, star, after = pattern.partition(b"*")
    if not star:
        return item if pattern == b"#" else None
    suffix, _, field = after.partition(b"->")
    entry = call.find(before + item + (suffix if field else after))
    if entry is None or entry.kind != (HASH if field else STRING):
        return None
    if not field:
        return strings.read(call, entry)
    (value,) = call.lookup(entry, containers.FIELDS, [field])
    return value
