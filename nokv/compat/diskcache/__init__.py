"""The interface of the package diskcache, on `nokv.Cache`. docs/reference/cache.md lists the differences.

Read core.py first, which has `Cache`. disk.py has the serializer hooks, ordering.py the order of keys and queues,
persistent.py `Deque` and `Index`, and recipes.py the locks and decorators. memoizing.py has the two decorators that
store results, and importing.py reads the directories that diskcache has written.
"""

from nokv.compat.diskcache.core import (
    DEFAULT_SETTINGS,
    ENOVAL,
    EVICTION_POLICY,
    UNKNOWN,
    Cache,
    Disk,
    EmptyDirWarning,
    JSONDisk,
    Timeout,
    UnknownFileWarning,
)
from nokv.compat.diskcache.fanout import FanoutCache
from nokv.compat.diskcache.persistent import Deque, Index
from nokv.compat.diskcache.recipes import Averager, BoundedSemaphore, Lock, RLock, barrier, memoize_stampede, throttle

__all__ = [
    "DEFAULT_SETTINGS",
    "ENOVAL",
    "EVICTION_POLICY",
    "UNKNOWN",
    "Averager",
    "BoundedSemaphore",
    "Cache",
    "Deque",
    "Disk",
    "EmptyDirWarning",
    "FanoutCache",
    "Index",
    "JSONDisk",
    "Lock",
    "RLock",
    "Timeout",
    "UnknownFileWarning",
    "barrier",
    "memoize_stampede",
    "throttle",
]
