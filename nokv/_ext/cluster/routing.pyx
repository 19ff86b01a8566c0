"""Finds the region of a key, and divides the keys of a client's call by region. nokv/client/routing keeps the routes. Pure."""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t

from nokv._ext.base.cursor cimport compare_bytes


@cython.final
cdef class _Target:
    """A region, and the group that takes its next items."""

    cdef object route
    cdef bytes start, end
    cdef list positions
    cdef Py_ssize_t room            # the bytes that this group can still take


cdef inline bint below(bytes key, bytes bound) noexcept:
    return compare_bytes(<const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key),
                         <const uint8_t*>PyBytes_AS_STRING(bound), PyBytes_GET_SIZE(bound)) < 0


cdef class SortedRoutes:
    """The base class of `RouteCache`. `_starts` has the start key of each of the `_routes`, in ascending order."""

    cdef readonly list _starts, _routes

    def __cinit__(self):
        self._starts, self._routes = [], []

    def find(self, bytes key not None):
        """Return the route of `key`, or None."""
        cdef Py_ssize_t low = 0, high = min(len(self._starts), len(self._routes)), middle
        while low < high:
            middle = (low + high) // 2
            if below(key, <bytes?>self._starts[middle]):
                high = middle
            else:
                low = middle + 1
        if low == 0:
            return None
        route = self._routes[low - 1]
        region = route.region       # Both bounds are checked, because another thread may be changing the lists.
        cdef bytes end = <bytes?>region.end_key
        return None if below(key, <bytes?>region.start_key) or (end and not below(key, end)) else route


@cython.final
cdef class Partition:
    """Adds the `positions` of `items`, which are (key, value or None), to `groups` in their order.

    A group is (route, positions). It has at most `count_max` items, and at most `bytes_max` bytes unless it has one item.
    """

    cdef readonly list groups
    cdef object items, positions, position
    cdef Py_ssize_t size, count_max, bytes_max
    cdef list targets               # sorted by their start
    cdef dict by_region

    def __cinit__(self, items, positions, Py_ssize_t count_max, Py_ssize_t bytes_max):
        self.items, self.positions = items, iter(positions)
        self.count_max, self.bytes_max = count_max, bytes_max
        self.groups, self.targets, self.by_region = [], [], {}

    def next_unrouted(self):
        """Add items until one needs `route`, and return its key. Return None when all are added."""
        cdef bytes key
        cdef _Target target
        cdef Py_ssize_t after
        for position in self.positions:
            key, value = self.items[position]
            self.position, self.size = position, len(key) + (0 if value is None else len(value))
            after = self.count_starts(key)
            if after == 0:
                return key
            target = <_Target>self.targets[after - 1]
            if target.end and not below(key, target.end):
                return key
            self.add(target)
        return None

    def route(self, route):
        """Add the item of the key that was just returned to `route`, which also takes the later keys of its range."""
        region = route.region
        cdef _Target target = self.by_region.get(region.region_id)
        if target is None or target.route is not route:
            target = _Target.__new__(_Target)
            target.route, target.start, target.end = route, bytes(region.start_key), bytes(region.end_key)
            self.by_region[region.region_id] = target
            self.targets.insert(self.count_starts(target.start), target)
        self.add(target)

    cdef Py_ssize_t count_starts(self, bytes key) noexcept:
        """Return the number of targets that start at or below `key`."""
        cdef Py_ssize_t low = 0, high = len(self.targets), middle
        while low < high:
            middle = (low + high) // 2
            if below(key, (<_Target>self.targets[middle]).start):
                high = middle
            else:
                low = middle + 1
        return low

    cdef int add(self, _Target target) except -1:
        if target.positions is None or len(target.positions) >= self.count_max or self.size > target.room:
            target.positions, target.room = [], self.bytes_max
            self.groups.append((target.route, target.positions))
        target.positions.append(self.position)
        target.room -= self.size
        return 0
