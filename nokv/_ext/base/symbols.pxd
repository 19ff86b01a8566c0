"""Compression of single values with a dictionary of symbols. symbols.h documents the functions."""

from libc.stdint cimport uint8_t, uint32_t

cdef extern from "symbols.h" nogil:
    enum:
        SYMBOL_MIN "NOKV_SYMBOL_MIN"
        SYMBOL_MAX "NOKV_SYMBOL_MAX"
        SYMBOLS_MAX "NOKV_SYMBOLS_MAX"
        SLACK "NOKV_SLACK"

    ctypedef struct Symbol "nokv_symbol":
        uint8_t* bytes
        uint8_t size

    ctypedef struct Symbols "nokv_symbols":
        uint32_t count
        Symbol* items

    ctypedef struct Packer "nokv_packer":
        pass

    void packer_start "nokv_packer_start"(Packer* packer, const Symbols* symbols) noexcept
    size_t pack_bound "nokv_pack_bound"(size_t size) noexcept
    size_t pack "nokv_pack"(Packer* packer, const uint8_t* source, size_t size, uint8_t* target) noexcept
    Symbols* train_symbols "nokv_train"(const uint8_t* sample, const uint32_t* ends, size_t values) noexcept

# Return True if the tokens produce exactly `raw_size` bytes, which is less than 2 GiB. Any input is safe. Both buffers need slack.
cdef bint unpack(const Symbols* symbols, const uint8_t* source, size_t size, uint8_t* target, size_t raw_size) noexcept nogil
