# cython: embedsignature.format=clinic
"""One family of a transaction or a batch, which `txn.family(name)` returns on every kind of store."""

cimport cython


@cython.final
@cython.freelist(8)
cdef class TransactionFamily:
    """The methods of a transaction or a batch, `whole`, for one `family` of it. They are awaited wherever those of `whole` are.

    Its first call raises NotFound if there is no such family."""

    cdef readonly object whole, family
    cdef object known                   # the compiled type of the class with which a typed view writes, or None

    _can_summarize = False

    def __cinit__(self, whole, family, known=None):
        self.whole, self.family, self.known = whole, family, known

    @property
    def _kind(self):
        return self.whole._kind

    @property
    def _home(self):
        return self.whole._home

    def _for_class(self, known):
        """Return a handle whose puts keep the stored fields that this class lacks."""
        return TransactionFamily.__new__(TransactionFamily, self.whole, self.family, known)

    cdef dict passed(self, dict options):
        """Add the family to the options of a call. A view of a whole transaction may have been given one."""
        if self.family is not None or "family" not in options:
            options["family"] = self.family
        return options

    cdef dict writing(self, dict options):
        self.passed(options)
        if self.known is not None:
            self.whole._written_by(self.known, options["family"])
        return options

    def typed(self, *, key, value):
        """Return a view with keys and values of these types instead of bytes."""
        return self.whole.typed(key=key, value=value).family(self.family)

    def get(self, key, default=None):
        return self.whole.get(key, default, family=self.family)

    def get_many(self, keys):
        return self.whole.get_many(keys, family=self.family)

    def contains(self, key):
        return self.whole.contains(key, family=self.family)

    def ttl(self, key):
        return self.whole.ttl(key, family=self.family)

    def scan(self, *bounds, **options):
        return self.whole.scan(*bounds, **self.passed(options))

    def count(self, *bounds, **options):
        return self.whole.count(*bounds, **self.passed(options))

    def put(self, key, value, **options):
        if options:
            return self.whole.put(key, value, **self.writing(options))
        if self.known is not None:
            self.whole._written_by(self.known, self.family)
        return self.whole.put(key, value, family=self.family)

    def put_many(self, pairs, **options):
        return self.whole.put_many(pairs, **self.writing(options))

    def delete(self, key, **options):
        return self.whole.delete(key, **self.passed(options))

    def delete_many(self, keys, **options):
        return self.whole.delete_many(keys, **self.passed(options))

    def delete_range(self, *bounds, **options):
        return self.whole.delete_range(*bounds, **self.passed(options))

    def clear(self):
        """Delete every key of the family."""
        return self.whole.delete_range(prefix=b"", family=self.family)

    def pop(self, key, *default):
        return self.whole.pop(key, *default, family=self.family)

    def popitem(self):
        return self.whole.popitem(family=self.family)

    def setdefault(self, key, default=None, **options):
        return self.whole.setdefault(key, default, **self.passed(options))

    def increment(self, key, by=1, **options):
        return self.whole.increment(key, by, **self.passed(options))

    def touch(self, key, **options):
        return self.whole.touch(key, **self.passed(options))

    def _modify(self, key, change, **options):
        return self.whole._modify(key, change, **self.writing(options))

    def _scan_index(self, query, **options):
        return self.whole._scan_index(query, **self.passed(options))

    def _notes(self):
        return self.whole._notes(self.family)

    def _checked_scan(self, begin):
        return begin(self)

    def _check_zones(self, begin, writer):
        return self.whole._check_zones(begin, writer, family=self.family)

    def __repr__(self):
        return f"{self.family!r} within {self.whole!r}"
