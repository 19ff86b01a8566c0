"""Hashes. The rows and the most frequent commands are in `nokv/_ext/redis/containers.pyx`. Pure."""

from itertools import islice

from nokv._ext.redis.containers import FIELDS, hash_put, hget, hgetall, hincrby, hmget, hmset, hset
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import add_floats
from nokv.gateways.redis.commands.cursors import scan_members
from nokv.gateways.redis.commands.draws import draw, parse_draws, random_row
from nokv.gateways.redis.commands.strings import float_sum
from nokv.gateways.redis.core.arguments import NOT_A_FLOAT
from nokv.gateways.redis.core.call import Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.field_expiry import remove_field
from nokv.gateways.redis.storage.layout import HASH, Pair, span

family = Family("hash")

_FIELDS_PER_DRAW = 512
"""HRANDFIELD reads the whole hash unless it has more than this many fields for each one that is asked for."""
_FALLBACK_ROWS_PER_DRAW = 64
"""If the draws find too few distinct fields, HRANDFIELD chooses among the first rows, this many for each field."""

family.writes("HSET key field value [field value ...]")(hset)
family.writes("HMSET key field value [field value ...]")(hmset)
family.writes("HINCRBY key field increment")(hincrby)
family.reads("HGET key field")(hget)
family.reads("HMGET key field [field ...]")(hmget)
family.reads("HGETALL key")(hgetall)


@family.writes("HSETNX key field value")
def hsetnx(call: Call, key: bytes, field: bytes, value: bytes) -> Reply:
    return 0 if hexists(call, key, field) else hset(call, key, field, value)


@family.reads("HEXISTS key field")
def hexists(call: Call, key: bytes, field: bytes) -> Reply:
    return hget(call, key, field) is not None


@family.reads("HSTRLEN key field")
def hstrlen(call: Call, key: bytes, field: bytes) -> Reply:
    return len(hget(call, key, field) or b"")


@family.reads("HLEN key")
def hlen(call: Call, key: bytes) -> Reply:
    return call.size(key, HASH)


@family.reads("HKEYS key")
def hkeys(call: Call, key: bytes) -> Reply:
    return list(hgetall(call, key))


@family.reads("HVALS key")
def hvals(call: Call, key: bytes) -> Reply:
    return list(hgetall(call, key).values())


@family.writes("HDEL key field [field ...]")
def hdel(call: Call, key: bytes, *fields: bytes) -> Reply:
    entry = call.open(key, HASH)
    found = call.present(entry, FIELDS, fields)
    for field in found:
        remove_field(call, entry, field)
    if found:
        call.save(entry, b"hdel")
    return len(found)


@family.writes("HINCRBYFLOAT key field increment")
def hincrbyfloat(call: Call, key: bytes, field: bytes, amount: bytes) -> Reply:
    # Check the increment by itself. The sum is None if a text is no number, and empty if it is not finite.
    change = add_floats(b"0", amount)
    if not change:
        raise CommandError(NOT_A_FLOAT if change is None else "ERR value is NaN or Infinity")
    entry = call.open(key, HASH)
    old = call.present(entry, FIELDS, [field]).get(field, b"0")
    total = float_sum(old, amount, "ERR hash value is not a float")
    hash_put(call, entry, (field, total), keeps_expiries=True)
    call.save(entry, b"hincrbyfloat")
    return total


@family.reads("HSCAN key cursor [MATCH pattern] [COUNT count]")
def hscan(call: Call, key: bytes, *words: bytes) -> Reply:
    cursor, rows = scan_members(call, key, HASH, FIELDS, words)
    return cursor, [part for row in rows for part in row]


@family.reads("HRANDFIELD key [count [WITHVALUES]]")
def hrandfield(call: Call, key: bytes, *words: bytes) -> Reply:
    count = parse_draws(words, b"WITHVALUES") if words else 1
    rows = _random_fields(call, call.open(key, HASH), count)
    if not words:  # Without a count, the reply is a single field instead of an array.
        if not rows:
            return None
        field, _ = rows[0]
        return field
    with_values = len(words) == 2
    return call.pairs(rows) if with_values else [field for field, _ in rows]


def _random_fields(call: Call, entry: Entry, count: int) -> list[Pair]:
    """Return `count` distinct fields with their values. A negative count asks for that many, with repetitions."""
    # A single draw costs several scans, so a hash that is not far larger than the count is read as a whole.
    if abs(count) * _FIELDS_PER_DRAW >= entry.size:
        rows = list(hgetall(call, entry.key).items())
        return [rows[rank] for rank in draw(call, entry.size, count)]

    # Twice as many draws as needed leave room for those that hit the same field.
    prefix = entry.rows + FIELDS
    draws = filter(None, (random_row(call, prefix) for _ in range(abs(count) * 2)))
    if count <= 0:
        return list(islice(draws, -count))
    distinct = dict(draws)
    if len(distinct) < count:  # among uneven names, most draws can hit the same field
        first = call.unit.scan(*span(prefix), limit=count * _FALLBACK_ROWS_PER_DRAW)
        distinct.update((row[len(prefix) :], value) for row, value in call.state.random.sample(first, count))
    return list(distinct.items())[:count]
