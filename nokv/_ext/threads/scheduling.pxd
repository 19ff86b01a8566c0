"""Lets background work yield the processor (scheduling.h)."""

cdef extern from "scheduling.h":
    void nokv_pass() noexcept nogil
