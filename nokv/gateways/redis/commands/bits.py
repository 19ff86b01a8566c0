"""Strings as arrays of bits. Bit 0 is the highest bit of the first byte. Pure.

Every command works on *fields*: runs of `width` bits that begin at the bit `at`, read as big-endian numbers. Bits
beyond the end of the string are 0, and writing them extends the string.
"""

import operator
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import reduce

from nokv._ext.redis import strings
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import to_integer
from nokv.gateways.redis.commands.strings import clamped
from nokv.gateways.redis.core.arguments import choice, integer, options, syntax_error
from nokv.gateways.redis.core.call import Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.layout import STRING

family = Family("bitmap")

BITS_AT_ONCE = 8 << 20
"""BITCOUNT and BITPOS read a range in fields of this width, so that a long string is never in memory as a whole."""


@family.reads("GETBIT key offset")
def getbit(call: Call, key: bytes, offset: bytes) -> Reply:
    at = _offset(offset)
    return _read(call, call.open(key, STRING), at, width=1)


@family.writes("SETBIT key offset value")
def setbit(call: Call, key: bytes, offset: bytes, value: bytes) -> Reply:
    at, bit = _offset(offset), integer(value, "bit is not an integer or out of range", low=0, high=1)
    entry = call.open(key, STRING)
    old = _read(call, entry, at, width=1)
    changed = _flip(call, entry, at, width=1, mask=old ^ bit)
    if changed:
        call.save(entry, b"setbit")
    return old


@family.reads("BITCOUNT key [start end [BYTE|BIT]]")
def bitcount(call: Call, key: bytes, *words: bytes) -> Reply:
    if (entry := call.find(key, STRING)) is None:
        return 0
    if len(words) not in (0, 2, 3):
        raise syntax_error()
    start, end = map(integer, words[:2]) if words else (0, -1)
    if end < start < 0:  # As in Redis, this is empty even if both indexes are before the string.
        return 0
    return sum(_read(call, entry, at, width).bit_count() for at, width in _split(entry, start, end, _unit_bits(words)))


@family.reads("BITPOS key bit [start [end [BYTE|BIT]]]")
def bitpos(call: Call, key: bytes, wanted: bytes, *words: bytes) -> Reply:
    if (bit := integer(wanted)) not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")
    if (entry := call.find(key, STRING)) is None:
        return -1 if bit else 0  # An absent key counts as an endless run of zeros.
    if len(words) > 3:
        raise syntax_error()
    has_end = len(words) > 1
    start = integer(words[0]) if words else 0
    unit_bits = _unit_bits(words)
    end = integer(words[1]) if has_end else -1

    field_end = -1
    for at, width in _split(entry, start, end, unit_bits):
        field_end = at + width
        field = _read(call, entry, at, width)
        matches = field if bit else field ^ _ones(width)  # It has a 1 wherever the field has the wanted bit.
        if matches:
            return field_end - matches.bit_length()
    # As in Redis, a range without an end continues with zeros after the string, unless it is empty.
    return -1 if bit or has_end else field_end


@family.writes("BITOP AND|OR|XOR|NOT destination key [key ...]")
def bitop(call: Call, name: bytes, destination: bytes, *keys: bytes) -> Reply:
    operations = (operator.and_, operator.or_, operator.xor, None)  # NOT has no operator of two arguments.
    operation = operations[choice(name, b"AND", b"OR", b"XOR", b"NOT")]
    if operation is None and len(keys) > 1:
        raise CommandError("ERR BITOP NOT must be called with a single source key.")
    entries = [call.open(key, STRING) for key in keys]
    size = max(entry.size for entry in entries)
    # As little-endian numbers, the strings line up at their first bytes, and the shorter ones end in zeros.
    numbers = (int.from_bytes(strings.read(call, entry), "little") for entry in entries)
    result = reduce(operation, numbers) if operation else next(numbers) ^ _ones(size * 8)
    old = call.find(destination)
    if size:
        expires_ms = 0  # The result never expires.
        strings.store(call, destination, old, result.to_bytes(size, "little"), expires_ms, b"set")
    elif old:
        call.delete(old)
    return size


@dataclass(slots=True)
class _Field:
    """One GET, SET or INCRBY of a BITFIELD request."""

    operation: bytes
    at: int
    width: int
    lowest: int
    """The lowest value of the field's type: 0 if it is unsigned, and negative if it is signed."""
    operand: int
    overflow: bytes
    """WRAP, SAT or FAIL."""

    def wrapped(self, value: int) -> int:
        """Return the value of the field's type that has the same low bits as `value`."""
        return (value - self.lowest) % (1 << self.width) + self.lowest

    def after(self, old: int) -> int | None:
        """Return the new value, or None if it overflows under OVERFLOW FAIL."""
        if self.operation == b"INCRBY":
            new = old + self.operand
        else:  # Redis casts the operand of an unsigned field to 64 bits, so a negative one is too high, not too low.
            new = self.operand if self.lowest else self.operand % (1 << 64)
        if self.overflow == b"WRAP" or new == self.wrapped(new):
            return self.wrapped(new)
        if self.overflow == b"FAIL":
            return None
        return self.lowest if new < self.lowest else self.lowest + _ones(self.width)


@family.reads("BITFIELD_RO key [GET type offset ...]")
@family.writes("BITFIELD key [GET type offset|SET type offset value|INCRBY type offset increment|OVERFLOW mode ...]")
def bitfield(call: Call, key: bytes, *words: bytes) -> Reply:
    fields = list(_fields(words))
    if not call.command.writes and any(field.operation != b"GET" for field in fields):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    entry = call.open(key, STRING)
    replies: list[int | None] = []
    changed = succeeded = False
    for field in fields:
        old = field.wrapped(_read(call, entry, field.at, field.width))
        if field.operation == b"GET":
            replies.append(old)
            continue
        new = field.after(old)
        succeeded |= new is not None
        differing_bits = 0 if new is None else (old ^ new) & _ones(field.width)
        changed |= _flip(call, entry, field.at, field.width, differing_bits)
        replies.append(old if new is not None and field.operation == b"SET" else new)
    if changed:  # the string grows even for a write that fails
        call.save(entry, b"setbit" if succeeded else b"", new_version=succeeded)
    return replies


def _fields(words: Sequence[bytes]) -> Iterator[_Field]:
    """Parse the arguments of BITFIELD. An OVERFLOW applies to the operations that follow it."""
    overflow = b"WRAP"
    for name, values in options(words, {b"GET": 2, b"SET": 3, b"INCRBY": 3, b"OVERFLOW": 1}):
        if name == b"OVERFLOW":
            if (overflow := values[0].upper()) not in (b"WRAP", b"SAT", b"FAIL"):
                raise CommandError("ERR Invalid OVERFLOW type specified")
            continue

        # A type is `i` for signed or `u` for unsigned, followed by the width, as in `i16`.
        type_, offset = values[:2]
        sign, width = type_[:1], to_integer(type_[1:]) or 0
        if not 0 < width <= {b"i": 64, b"u": 63}.get(sign, 0):
            raise CommandError(
                "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
            )
        # An offset that begins with # counts fields of this width instead of bits.
        at = _offset(offset[1:], width) if offset.startswith(b"#") else _offset(offset)
        lowest = -(1 << (width - 1)) if sign == b"i" else 0
        operand = 0 if name == b"GET" else integer(values[2])
        yield _Field(name, at, width, lowest, operand, overflow)


def _offset(word: bytes, unit_bits: int = 1) -> int:
    """Parse an offset in units of `unit_bits`, and return it in bits."""
    highest = (strings.STRING_BYTES_LIMIT * 8 - 1) // unit_bits
    return unit_bits * integer(word, "bit offset is not an integer or out of range", low=0, high=highest)


def _unit_bits(words: Sequence[bytes]) -> int:
    """Return how many bits one index of `start end [BYTE|BIT]` stands for."""
    counts_bits = len(words) == 3 and choice(words[2], b"BYTE", b"BIT") == 1
    return 1 if counts_bits else 8


def _split(entry: Entry, start: int, end: int, unit_bits: int) -> Iterator[tuple[int, int]]:
    """Split the range between two inclusive indexes into fields. Yield the first bit and the width of each."""
    start, stop = clamped(start, end, entry.size * 8 // unit_bits)
    stop_bit = stop * unit_bits
    for at in range(start * unit_bits, stop_bit, BITS_AT_ONCE):
        yield at, min(BITS_AT_ONCE, stop_bit - at)


def _ones(width: int) -> int:
    return (1 << width) - 1


def _bytes_around(call: Call, entry: Entry, at: int, width: int) -> tuple[bytes, int]:
    """Return the whole bytes that contain a field, and how many bits of the last one follow the field."""
    start, stop = at // 8, (at + width + 7) // 8
    data = strings.read(call, entry, start, stop).ljust(stop - start, b"\0")
    return data, stop * 8 - (at + width)


def _read(call: Call, entry: Entry, at: int, width: int) -> int:
    """Return a field as an unsigned number."""
    data, trailing_bits = _bytes_around(call, entry, at, width)
    return (int.from_bytes(data) >> trailing_bits) & _ones(width)


def _flip(call: Call, entry: Entry, at: int, width: int, mask: int) -> bool:
    """Invert the bits of `mask` in a field, and extend the string to hold it. Return False if nothing has changed."""
    if not mask and at + width <= entry.size * 8:
        return False
    data, trailing_bits = _bytes_around(call, entry, at, width)
    flipped = int.from_bytes(data) ^ (mask << trailing_bits)
    strings.write(call, entry, at // 8, flipped.to_bytes(len(data)))
    return True
