from libc.stdint cimport int64_t

from nokv._ext.redis.keyspace cimport Keyspace

cdef class CommandCore:
    cdef public str name
    cdef public object function, shortcut
    cdef public dict subcommands
    cdef public int index, arity, name_words
    cdef public bint writes, reads, grows, direct, scriptable

cdef class Executor(Keyspace):
    cdef public int64_t loop_ns_max
    cdef public CommandCore command
    cdef public object client
    cdef public int protocol
    cdef public bint may_block, was_blocked
    cdef public str refusal
    cdef readonly list slow
    cdef int depth
    cdef Py_ssize_t changed_before      # the length of `changed` when the outermost command began
    cdef object execute(self, CommandCore command, list words)

cpdef CommandCore find_command(list words)
