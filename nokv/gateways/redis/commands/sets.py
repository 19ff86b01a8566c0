"""Sets. Their members are counted (`nokv/_ext/redis/ranks.pyx`), so that a random one is a fair choice. Pure."""

from collections.abc import Callable, Collection, Sequence

from nokv._ext.redis.heads import Entry
from nokv._ext.redis.ranks import ITEMS, Ranked, sadd
from nokv._ext.redis.replies import CommandError, Members
from nokv._ext.redis.text import to_integer
from nokv.gateways.redis.commands.cursors import scan_members
from nokv.gateways.redis.commands.draws import draw, parse_draws
from nokv.gateways.redis.commands.sorted_sets import count_common
from nokv.gateways.redis.core.arguments import integer, natural, options, syntax_error
from nokv.gateways.redis.core.call import Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.layout import SET

family = Family("set")

INTSET_MEMBERS_MAX = 512
"""Redis stores a set of at most this many integers as a sorted array."""
_Operation = Callable[[Call, Sequence[Entry]], list[bytes]]

family.writes("SADD key member [member ...]")(sadd)


@family.writes("SREM key member [member ...]")
def srem(call: Call, key: bytes, *names: bytes) -> Reply:
    entry = call.open(key, SET)
    found = call.present(entry, ITEMS, names)
    _remove(call, entry, found, b"srem")
    return len(found)


@family.writes("SMOVE source destination member")
def smove(call: Call, source: bytes, destination: bytes, name: bytes) -> Reply:
    if call.find(source, SET) is None:
        return 0
    call.find(destination, SET)  # This raises WRONGTYPE even if the source lacks the member.
    if source == destination:
        return sismember(call, source, name)
    if moved := srem(call, source, name):
        sadd(call, destination, name)
    return moved


@family.reads("SCARD key")
def scard(call: Call, key: bytes) -> Reply:
    return call.size(key, SET)


@family.reads("SMISMEMBER key member [member ...]")
def smismember(call: Call, key: bytes, *names: bytes) -> Reply:
    return [row is not None for row in call.lookup(call.open(key, SET), ITEMS, names)]


@family.reads("SISMEMBER key member")
def sismember(call: Call, key: bytes, name: bytes) -> Reply:
    return smismember(call, key, name)[0]


@family.reads("SSCAN key cursor [MATCH pattern] [COUNT count]")
def sscan(call: Call, key: bytes, *words: bytes) -> Reply:
    cursor, rows = scan_members(call, key, SET, ITEMS, words)
    return cursor, [name for name, _ in rows]


@family.reads("SRANDMEMBER key [count]")
def srandmember(call: Call, key: bytes, *words: bytes) -> Reply:
    if len(words) > 1:
        raise syntax_error()
    count = parse_draws(words, b"") if words else 1
    entry = call.open(key, SET)
    names = Ranked(call, entry).pick(draw(call, entry.size, count))
    return names if words else next(iter(names), None)


@family.writes("SPOP key [count]")
def spop(call: Call, key: bytes, *words: bytes) -> Reply:
    if len(words) > 1:
        raise syntax_error()
    count = natural(words[0]) if words else 1
    entry = call.open(key, SET)
    names = Ranked(call, entry).pick(draw(call, entry.size, count))
    _remove(call, entry, names, b"spop")
    return Members(names) if words else next(iter(names), None)


def members(call: Call, entry: Entry) -> list[bytes]:
    """Return all members. Programs rely on Redis to list a small set of integers in numerical order."""
    names = Ranked(call, entry).between()
    return sorted(names, key=int) if len(names) <= INTSET_MEMBERS_MAX and None not in map(to_integer, names) else names


def _union(call: Call, entries: Sequence[Entry]) -> list[bytes]:
    return list({name: None for entry in entries for name in members(call, entry)})


def _intersection(call: Call, entries: Sequence[Entry]) -> list[bytes]:
    smallest, *others = sorted(entries, key=lambda entry: entry.size)
    names = members(call, smallest)
    for entry in others:
        names = list(call.present(entry, ITEMS, names))
    return names


def _difference(call: Call, entries: Sequence[Entry]) -> list[bytes]:
    names = dict.fromkeys(members(call, entries[0]))
    for entry in entries[1:]:
        # A small set is read as a whole. In a larger one, only the remaining members are looked up.
        for name in members(call, entry) if entry.size < len(names) else call.present(entry, ITEMS, list(names)):
            names.pop(name, None)
    return list(names)


@family.reads("SMEMBERS key", operation=_intersection)
@family.reads("SINTER key [key ...]", operation=_intersection)
@family.reads("SUNION key [key ...]", operation=_union)
@family.reads("SDIFF key [key ...]", operation=_difference)
def combine(call: Call, *keys: bytes, operation: _Operation) -> Members:
    return Members(operation(call, [call.open(key, SET) for key in keys]))


@family.writes("SINTERSTORE destination key [key ...]", operation=_intersection)
@family.writes("SUNIONSTORE destination key [key ...]", operation=_union)
@family.writes("SDIFFSTORE destination key [key ...]", operation=_difference)
def combine_into(call: Call, destination: bytes, *keys: bytes, operation: _Operation) -> Reply:
    names = combine(call, *keys, operation=operation)
    with call.result(destination, SET, call.command.name.encode()) as entry:
        Ranked(call, entry).change(added=names)
    return len(names)


@family.reads("SINTERCARD numkeys key [key ...] [LIMIT limit]")
def sintercard(call: Call, numkeys: bytes, *words: bytes) -> Reply:
    number, limit = integer(numkeys, "numkeys should be greater than 0", 1), 0
    if number > len(words):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    for _, (value,) in options(words[number:], {b"LIMIT": 1}):
        limit = integer(value, "LIMIT can't be negative", 0)
    return count_common(call, [call.open(key, SET) for key in words[:number]], limit)


def _remove(call: Call, entry: Entry, names: Collection[bytes], event: bytes) -> None:
    if names:
        Ranked(call, entry).change(removed=names)
        call.save(entry, event)
