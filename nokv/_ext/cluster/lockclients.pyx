"""Remembers the clients of transactions for `nokv blockers`, because a stored lock does not name its client.

Every step of every transaction passes through here. In Python, that took up to 4 % of a store's instructions.
"""

cimport cython


@cython.final
cdef class LockClients:
    """The clients of the latest transactions that have sent a step of one of the classes in `locking`, by `start_ts`.

    `group` is the class of the steps that have `members`. A transaction is remembered until `count` to twice `count`
    others have followed its last such step.
    """

    cdef object group
    cdef frozenset locking
    cdef Py_ssize_t count
    cdef dict newer, older

    def __cinit__(self, group, locking, Py_ssize_t count):
        self.group = group
        self.locking = frozenset(locking)
        self.count = count
        self.newer = {}
        self.older = {}

    def note(self, step, stream):
        """Record that `stream.client` has sent this step. A step of the store itself has None as its stream."""
        if stream is None:
            return
        client = stream.client
        for part in step.members if type(step) is self.group else (step,):
            if type(part) in self.locking:
                self.newer[part.start_ts] = client
        if len(self.newer) >= self.count:
            self.older = self.newer
            self.newer = {}

    def find(self, start_ts):
        """Return the client of a transaction, or "" if it is unknown."""
        return self.newer.get(start_ts) or self.older.get(start_ts, "")
