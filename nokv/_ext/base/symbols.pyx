"""Chooses the decoder of packed values for this processor. symbols.h has the format, and widesymbols.h the faster decoder."""

from libc.stdint cimport uint8_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy

from nokv.errors import InvariantError

cdef extern from "widesymbols.h" nogil:
    bint unpack_narrow "nokv_unpack"(const Symbols* symbols, const uint8_t* source, size_t size, uint8_t* target, size_t raw_size) noexcept
    bint unpack_wide "nokv_unpack_wide"(const Symbols* symbols, const uint8_t* source, size_t size, uint8_t* target, size_t raw_size) noexcept
    bint can_unpack_wide "nokv_can_unpack_wide"() noexcept

cdef bint has_wide = can_unpack_wide()
cdef size_t WIDE_MIN = 96           # a value with fewer packed bytes does not make up for the wide decoder's longer start
_KNOBS = {"WIDE_MIN": <size_t>&WIDE_MIN}


cdef bint unpack(const Symbols* symbols, const uint8_t* source, size_t size, uint8_t* target, size_t raw_size) noexcept nogil:
    if size >= WIDE_MIN and has_wide:
        return unpack_wide(symbols, source, size, target, raw_size)
    return unpack_narrow(symbols, source, size, target, raw_size)


def decode(list dictionary not None, bytes tokens not None, size_t raw_size):
    """Return the bytes that `tokens` produce with these symbols, or None unless there are exactly `raw_size`. Tests use this."""
    cdef bytes symbol, source = tokens + bytes(<int>SLACK), fence = b"\xa5" * 64
    cdef bytearray target = bytearray(fence + bytes(raw_size + SLACK) + fence)
    cdef Symbols* symbols = <Symbols*>calloc(1, sizeof(Symbols) + len(dictionary) * sizeof(Symbol))
    if symbols == NULL:
        raise MemoryError
    try:
        for symbol in dictionary:
            if not SYMBOL_MIN <= len(symbol) <= SYMBOL_MAX or symbols.count == SYMBOLS_MAX:
                raise ValueError("these symbols are no dictionary")
            memcpy(symbols.items[symbols.count].bytes, <const char*>symbol, len(symbol))
            symbols.items[symbols.count].size = len(symbol)
            symbols.count += 1
        is_sound = unpack(symbols, source, len(tokens), <uint8_t*>target + len(fence), raw_size)
    finally:
        free(symbols)
    if not target.startswith(fence) or not target.endswith(fence):
        raise InvariantError("the decoder has written outside its buffer")
    return bytes(target[len(fence):len(fence) + raw_size]) if is_sound else None
