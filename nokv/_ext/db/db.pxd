from libc.stdint cimport int64_t

from nokv._ext.db.apply cimport WritableStore

cdef class Core(WritableStore):
    cdef public int64_t _follow_due_ns      # see following.pxd
