"""Sorted sets. The rows and the most frequent commands are in `nokv/_ext/redis/ranks.pyx`. Pure.

The commands work on *items*. An item is a score, encoded in SCORE_BYTES that sort like the number, followed by the
member's name. So items compare as Redis orders the members, and a range by score or by name is a range of items.
"""

import math
from collections.abc import Callable, Sequence
from itertools import takewhile

from nokv._ext.redis.containers import slice_bounds
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.keyspace import WRONG_TYPE
from nokv._ext.redis.ranks import (
    ITEMS,
    SCORES,
    Ranked,
    item_of,
    score_bound,
    score_of,
    scored,
    zadd,
    zrange_shortcut,
    zrangebyscore_shortcut,
    zscore,
    zset_change,
)
from nokv._ext.redis.replies import NULL_ARRAY, CommandError
from nokv.gateways.redis.commands.cursors import scan_members
from nokv.gateways.redis.commands.draws import draw, parse_draws
from nokv.gateways.redis.core.arguments import (
    choice,
    double,
    integer,
    multi_pop,
    natural,
    options,
    syntax_error,
    timeout_ms,
)
from nokv.gateways.redis.core.call import Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.layout import SCORE_BYTES, SET, ZSET

family = Family("sorted-set")

RANK, SCORE, LEX = b"BYRANK", b"BYSCORE", b"BYLEX"
_ABOVE_ALL = b"\xff" * SCORE_BYTES  # above every item, because no score has this encoding
_LIMIT = "[LIMIT offset count]"
_WEIGHTED = "numkeys key [key ...] [WEIGHTS weight ...] [AGGREGATE SUM|MIN|MAX]"


# -- single members ---------------------------------------------------------------------------------------------------
family.writes("ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]")(zadd)
family.reads("ZSCORE key member")(zscore)


@family.writes("ZINCRBY key increment member")
def zincrby(call: Call, key: bytes, amount: bytes, name: bytes) -> Reply:
    return zadd(call, key, b"INCR", amount, name)


@family.writes("ZREM key member [member ...]")
def zrem(call: Call, key: bytes, *names: bytes) -> Reply:
    entry = call.open(key, ZSET)
    return _remove(call, entry, _items(scores(call, entry, names)), b"zrem")


@family.reads("ZCARD key")
def zcard(call: Call, key: bytes) -> Reply:
    return call.size(key, ZSET)


@family.reads("ZMSCORE key member [member ...]")
def zmscore(call: Call, key: bytes, *names: bytes) -> Reply:
    return list(map(scores(call, call.open(key, ZSET), names).get, names))


@family.reads("ZRANK key member", reverse=False)
@family.reads("ZREVRANK key member", reverse=True)
def zrank(call: Call, key: bytes, name: bytes, *, reverse: bool) -> Reply:
    entry = call.open(key, ZSET)
    if (score := call.lookup(entry, SCORES, [name])[0]) is None:
        return None
    rank = Ranked(call, entry).rank(score + name)
    return entry.size - 1 - rank if reverse else rank


@family.reads("ZSCAN key cursor [MATCH pattern] [COUNT count]")
def zscan(call: Call, key: bytes, *words: bytes) -> Reply:
    cursor, rows = scan_members(call, key, ZSET, SCORES, words)
    pairs = scored(sorted(score + name for name, score in rows))
    return cursor, [part for name, score in pairs for part in (name, b"%.17g" % score)]


@family.reads("ZRANDMEMBER key [count [WITHSCORES]]")
def zrandmember(call: Call, key: bytes, *words: bytes) -> Reply:
    count = parse_draws(words, b"WITHSCORES") if words else 1
    entry = call.open(key, ZSET)
    items = Ranked(call, entry).pick(draw(call, entry.size, count))
    members = _reply(call, items, with_scores=len(words) == 2)
    return members if words else next(iter(members), None)  # Without a count, the reply is not an array.


# -- ranges -----------------------------------------------------------------------------------------------------------
class _Range:
    """The two ends of a range by rank, by score or by name, and the sorted set that they apply to.

    A range by rank has `_ranks`. The others contain the items with `_low <= item < _high`. A range by name is meant for
    a set whose members all have the same score, so its ends are built with the score of the lowest member."""

    def __init__(self, call: Call, key: bytes, by: bytes, first: bytes, last: bytes) -> None:
        # As in Redis, an invalid end is reported before a wrong type of key.
        self._ranks = (integer(first), integer(last)) if by == RANK else None
        if by == SCORE:
            self._low = score_bound(first, False)
            self._high = score_bound(last, True)
        elif by == LEX and not all(word in (b"-", b"+") or word.startswith((b"(", b"[")) for word in (first, last)):
            raise CommandError("ERR min or max not valid string range item")
        self.entry = call.open(key, ZSET)
        self._ranked = Ranked(call, self.entry)
        self._has_mixed_scores = False  # the range is by name, but the members have different scores
        if by == LEX:
            self._score = self._first_score(reverse=False)
            self._has_mixed_scores = self._score != self._first_score(reverse=True)
            self._low = _name_bound(self._score, first, upper=False)
            self._high = _name_bound(self._score, last, upper=True)

    def _first_score(self, *, reverse: bool) -> bytes:
        """Return the encoded score at one end of the set, or b"" if it is empty."""
        items = self._ranked.between(reverse=reverse, limit=1)
        return items[0][:SCORE_BYTES] if items else b""

    def count(self) -> int:
        if self._has_mixed_scores:
            return len(self.items())
        return max(self._ranked.rank(self._high) - self._ranked.rank(self._low), 0)

    def _by_name_over_mixed_scores(self, reverse: bool, offset: int) -> list[bytes]:
        """Names are not in order here. Like Redis, begin at the first name in the range, and stop at one beyond it."""

        def above_low(item: bytes) -> bool:
            return self._score + item[SCORE_BYTES:] >= self._low

        def below_high(item: bytes) -> bool:
            return self._score + item[SCORE_BYTES:] < self._high

        items = self._ranked.between()
        if self._low >= self._high or not above_low(items[-1]) or not below_high(items[0]):
            return []
        begins, goes_on = (below_high, above_low) if reverse else (above_low, below_high)
        items = items[::-1] if reverse else items
        first = next(at for at, item in enumerate(items) if begins(item))
        return list(takewhile(goes_on, items[first + offset :])) if goes_on(items[first]) else []

    def items(self, reverse: bool = False, offset: int = 0, count: int = -1) -> list[bytes]:
        """Return `count` items of the range, after skipping `offset`. A negative count stands for all."""
        ranked, size = self._ranked, self.entry.size
        if not size:
            return []
        if self._ranks is not None:
            start, stop = slice_bounds(*self._ranks, size)
            return ranked.slice(size - stop, size - start)[::-1] if reverse else ranked.slice(start, stop)
        if offset < 0:  # Redis returns nothing for a negative offset.
            return []
        count = size if count < 0 else min(count, size)
        offset = min(offset, size)
        if self._has_mixed_scores:
            return self._by_name_over_mixed_scores(reverse, offset)[:count]
        if not offset:
            return ranked.between(self._low, self._high, reverse=reverse, limit=count)
        # The ranks of the ends lead to the first wanted item without reading the skipped ones.
        start, stop = ranked.rank(self._low), ranked.rank(self._high)
        if reverse:
            return ranked.slice(max(start, stop - offset - count), stop - offset)[::-1]
        return ranked.slice(start + offset, min(stop, start + offset + count))


def _name_bound(score: bytes, word: bytes, *, upper: bool) -> bytes:
    """Return the lowest item of a range that begins with this word, or the first one beyond its `upper` end."""
    if word in (b"-", b"+"):
        return b"" if word == b"-" else _ABOVE_ALL
    item, is_excluded = score + word[1:], word.startswith(b"(")
    # An included upper end and an excluded lower end are both just above the name.
    return item + b"\0" if upper != is_excluded else item


@family.reads(f"ZRANGE key start stop [BYSCORE|BYLEX] [REV] {_LIMIT} [WITHSCORES]", shortcut=zrange_shortcut)
@family.reads("ZREVRANGE key start stop [WITHSCORES]", by=RANK, reverse=True)
@family.reads(f"ZRANGEBYSCORE key min max [WITHSCORES] {_LIMIT}", by=SCORE, shortcut=zrangebyscore_shortcut)
@family.reads(f"ZREVRANGEBYSCORE key max min [WITHSCORES] {_LIMIT}", by=SCORE, reverse=True)
@family.reads(f"ZRANGEBYLEX key min max {_LIMIT}", by=LEX)
@family.reads(f"ZREVRANGEBYLEX key max min {_LIMIT}", by=LEX, reverse=True)
@family.writes(f"ZRANGESTORE destination source start stop [BYSCORE|BYLEX] [REV] {_LIMIT}")
def zrange(call: Call, *words: bytes, by: bytes = b"", reverse: bool = False) -> Reply:
    """Run any of the range commands. `by` is empty for those that take the kind of range as an option."""
    stores = call.command.writes
    key, first, last, *option_words = words[1:] if stores else words
    known = {b"LIMIT": 2}
    if not stores:
        known[b"WITHSCORES"] = 0
    if not by:
        known |= {SCORE: 0, LEX: 0, b"REV": 0}
        by = RANK

    # An option that is deleted from `known` is a syntax error if it is given again.
    offset, count, with_scores = 0, -1, False
    for name, values in options(option_words, known):
        if name == b"LIMIT":
            offset, count = map(integer, values)
        elif name == b"WITHSCORES":
            with_scores = True
        elif name == b"REV":
            reverse = True
            del known[name]
        else:
            by = name
            del known[SCORE], known[LEX]

    if count != -1 and by == RANK:
        raise CommandError("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if with_scores and by == LEX:
        raise CommandError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    if reverse and by != RANK:  # The request names the higher end first.
        first, last = last, first
    items = _Range(call, key, by, first, last).items(reverse, offset, count)
    return _store(call, words[0], items) if stores else _reply(call, items, with_scores)


@family.reads("ZCOUNT key min max", by=SCORE)
@family.reads("ZLEXCOUNT key min max", by=LEX)
def zcount(call: Call, key: bytes, first: bytes, last: bytes, *, by: bytes) -> Reply:
    return _Range(call, key, by, first, last).count()


@family.writes("ZREMRANGEBYRANK key start stop", by=RANK)
@family.writes("ZREMRANGEBYSCORE key min max", by=SCORE)
@family.writes("ZREMRANGEBYLEX key min max", by=LEX)
def zremrange(call: Call, key: bytes, first: bytes, last: bytes, *, by: bytes) -> Reply:
    chosen = _Range(call, key, by, first, last)
    return _remove(call, chosen.entry, chosen.items(), call.command.name.encode())


# -- popping ----------------------------------------------------------------------------------------------------------
@family.writes("ZPOPMIN key [count]", highest=False)
@family.writes("ZPOPMAX key [count]", highest=True)
def zpop(call: Call, key: bytes, *words: bytes, highest: bool) -> Reply:
    if len(words) > 1:
        raise syntax_error()
    count = natural(words[0]) if words else 1
    pairs = _pop(call, call.open(key, ZSET), count, highest)
    return call.pairs(pairs) if words or not pairs else pairs[0]  # Without a count, even RESP3 has a flat array.


@family.writes("BZPOPMIN key [key ...] timeout", "blocking", highest=False)
@family.writes("BZPOPMAX key [key ...] timeout", "blocking", highest=True)
def blocking_zpop(call: Call, *words: bytes, highest: bool) -> Reply:
    keys, wait_ms = words[:-1], timeout_ms(words[-1])
    if (entry := call.first_of(keys, ZSET)) is None:
        return call.block(keys, ZSET, wait_ms)
    [(name, score)] = _pop(call, entry, 1, highest)
    return [entry.key, name, score]


@family.writes("ZMPOP numkeys key [key ...] MIN|MAX [COUNT count]", blocks=False)
@family.writes("BZMPOP timeout numkeys key [key ...] MIN|MAX [COUNT count]", "blocking", blocks=True)
def zmpop(call: Call, *words: bytes, blocks: bool) -> Reply:
    keys, highest, count = multi_pop(words[1:] if blocks else words, b"MIN", b"MAX")
    wait_ms = timeout_ms(words[0]) if blocks else 0
    if entry := call.first_of(keys, ZSET):
        return entry.key, _pop(call, entry, count, highest)
    return call.block(keys, ZSET, wait_ms) if blocks else NULL_ARRAY


def _pop(call: Call, entry: Entry, count: int, highest: bool) -> list[tuple[bytes, float]]:
    items = Ranked(call, entry).between(reverse=highest, limit=count)
    _remove(call, entry, items, b"zpopmax" if highest else b"zpopmin")
    return scored(items)


# -- several sets -----------------------------------------------------------------------------------------------------
_Weighted = Sequence[tuple[Entry, float]]
_Aggregate = Callable[[float, float], float]
_Operation = Callable[[Call, _Weighted, _Aggregate], dict[bytes, float]]


def _zero_if_nan(value: float) -> float:
    """Return 0 for NaN, as Redis does for the sum of two opposite infinities or an infinity with the weight 0."""
    return 0.0 if math.isnan(value) else value


def _sum(left: float, right: float) -> float:
    return _zero_if_nan(left + right)


def _union(call: Call, sources: _Weighted, aggregate: _Aggregate) -> dict[bytes, float]:
    """Combine all members. Like Redis, begin with the smallest set, because the order affects a sum's rounding."""
    result: dict[bytes, float] = {}
    for entry, weight in sorted(sources, key=lambda source: source[0].size):
        for name, score in scores(call, entry).items():
            weighted = _zero_if_nan(score * weight)
            result[name] = aggregate(result[name], weighted) if name in result else weighted
    return result


def _intersection(call: Call, sources: _Weighted, aggregate: _Aggregate) -> dict[bytes, float]:
    smallest, *others = sorted(sources, key=lambda source: source[0].size)
    result = _union(call, [smallest], aggregate)
    for entry, weight in others:
        found = scores(call, entry, list(result))
        result = {name: aggregate(result[name], score * weight) for name, score in found.items()}
    return result


def _difference(call: Call, sources: _Weighted, _aggregate: _Aggregate) -> dict[bytes, float]:
    first, *others = (entry for entry, _ in sources)
    result = scores(call, first)
    for entry in others:
        # A small set is read as a whole. In a larger one, only the remaining members are looked up.
        for name in scores(call, entry, None if entry.size < len(result) else list(result)):
            result.pop(name, None)
    return result


@family.reads(f"ZUNION {_WEIGHTED} [WITHSCORES]", operation=_union)
@family.reads(f"ZINTER {_WEIGHTED} [WITHSCORES]", operation=_intersection)
@family.reads("ZDIFF numkeys key [key ...] [WITHSCORES]", operation=_difference)
@family.reads("ZINTERCARD numkeys key [key ...] [LIMIT limit]", operation=_intersection)
@family.writes(f"ZUNIONSTORE destination {_WEIGHTED}", operation=_union)
@family.writes(f"ZINTERSTORE destination {_WEIGHTED}", operation=_intersection)
@family.writes("ZDIFFSTORE destination numkeys key [key ...]", operation=_difference)
def combine(call: Call, *words: bytes, operation: _Operation) -> Reply:
    # 1. Open the sources, which may be sets or sorted sets.
    command = call.command
    numkeys, *arguments = words[1:] if command.writes else words
    if (key_count := integer(numkeys)) < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{command.name}' command")
    if key_count > len(arguments):
        raise syntax_error()
    entries = [call.find(key) or call.open(key, ZSET) for key in arguments[:key_count]]
    if any(entry.kind not in (SET, ZSET) for entry in entries):
        raise CommandError(WRONG_TYPE)

    # 2. Parse the options. Each command takes those that its usage names.
    every_option = {b"WEIGHTS": key_count, b"AGGREGATE": 1, b"WITHSCORES": 0, b"LIMIT": 1}
    known = {name: count for name, count in every_option.items() if name.decode() in command.usage}
    aggregates: tuple[_Aggregate, ...] = _sum, min, max
    weights, aggregate = [1.0] * key_count, aggregates[0]
    with_scores, limit = False, 0
    for name, values in options(arguments[key_count:], known):
        if name == b"WEIGHTS":
            weights = [double(value, "ERR weight value is not a float") for value in values]
        elif name == b"AGGREGATE":
            aggregate = aggregates[choice(values[0], b"SUM", b"MIN", b"MAX")]
        elif name == b"LIMIT":
            limit = integer(values[0], "LIMIT can't be negative", 0)
        else:
            with_scores = True

    # 3. Combine the sources.
    if command.name == "zintercard":
        return count_common(call, entries, limit)
    result = operation(call, list(zip(entries, weights, strict=True)), aggregate)
    items = sorted(_items(result))
    return _store(call, words[0], items) if command.writes else _reply(call, items, with_scores)


def count_common(call: Call, entries: Sequence[Entry], limit: int) -> int:
    """Count the members that all of these sets or sorted sets have. Stop at `limit`, unless that is 0."""
    smallest, *others = sorted(entries, key=lambda entry: entry.size)
    ranked = Ranked(call, smallest)
    limit = min(limit or smallest.size, smallest.size)
    count, low = 0, b""
    page_size = limit  # One page suffices if all its members are common. Otherwise the pages grow fast.
    while count < limit and (items := ranked.between(low, limit=page_size)):
        names = items if smallest.kind == SET else [item[SCORE_BYTES:] for item in items]
        for entry in others:
            names = list(scores(call, entry, names))
        count += len(names)
        low = items[-1] + b"\0"
        page_size *= 4
    return min(count, limit)


# -- rows -------------------------------------------------------------------------------------------------------------
def scores(call: Call, entry: Entry, names: Sequence[bytes] | None = None) -> dict[bytes, float]:
    """Return the scores of these members, or of all. The members of an unsorted set have the score 1."""
    if names is None:
        items = Ranked(call, entry).between()
        return dict.fromkeys(items, 1.0) if entry.kind == SET else dict(scored(items))
    if entry.kind == SET:
        return dict.fromkeys(call.present(entry, ITEMS, names), 1.0)
    return {name: score_of(row) for name, row in call.present(entry, SCORES, names).items()}


def _items(members: dict[bytes, float]) -> list[bytes]:
    return [item_of(score, name) for name, score in members.items()]


def _reply(call: Call, items: list[bytes], with_scores: bool) -> Reply:
    return call.pairs(scored(items)) if with_scores else [item[SCORE_BYTES:] for item in items]


def _remove(call: Call, entry: Entry, items: list[bytes], event: bytes) -> int:
    if items:
        zset_change(call, entry, [], items)
        call.save(entry, event)
    return len(items)


def _store(call: Call, key: bytes, items: list[bytes]) -> int:
    with call.result(key, ZSET, call.command.name.encode()) as entry:
        zset_change(call, entry, items, [])
    return len(items)
