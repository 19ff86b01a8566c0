"""Yields the processor, and tells whether a sandbox restricts system calls."""

cdef extern from "sandbox.h":
    bint nokv_unfiltered() noexcept nogil


def is_unfiltered():
    """Return False if a system call filter might kill this process for a call that services usually may not make."""
    return nokv_unfiltered()


def let_pass():
    """Yield the processor to a waiting thread. Background work calls this every 0.1 ms.

    Apart from a credit of 20 ms, a thread yields no more time than it has worked."""
    with nogil:
        nokv_pass()
