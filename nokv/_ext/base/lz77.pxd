"""Compression of long values. lz77.h documents the functions."""

from libc.stdint cimport uint8_t

cdef extern from "lz77.h" nogil:
    size_t lz77_compress "nokv_lz77_compress"(const uint8_t* source, size_t size, uint8_t* target, size_t room) noexcept nogil
    bint lz77_decompress "nokv_lz77_decompress"(const uint8_t* source, size_t size, uint8_t* target, size_t raw_size) noexcept nogil
