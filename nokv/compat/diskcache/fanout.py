"""diskcache's `FanoutCache`. Writers do not block each other here, so there are no shards."""

import os
from typing import Any

from nokv.api.units import byte_count
from nokv.compat.diskcache.core import ENOVAL, Cache, Disk
from nokv.compat.diskcache.persistent import Deque, Index
from nokv.engine.directory.checks import typed_os_errors
from nokv.env.files import OsFiles


class FanoutCache(Cache):
    """A `Cache` whose writes wait for a transaction instead of raising Timeout."""

    _patient = True

    def __init__(
        self, directory: Any = None, shards: int = 8, timeout: float = 0.01, disk: type[Disk] = Disk, **settings: Any
    ) -> None:
        super().__init__(directory, timeout, disk, **settings)
        self._shards = shards
        self._parts: dict[tuple[str, str], Any] = {}  # the named caches, deques and indexes, by kind and name

    def reset(self, key: str, value: Any = ENOVAL, update: bool = True) -> Any:
        """Store or read a setting. As in diskcache, the size limit here is that of one shard, not of the whole."""
        if key != "size_limit" or value is None:
            return super().reset(key, value, update)
        whole = super().reset(key, value if value is ENOVAL else byte_count(value, key) * self._shards, update)
        return None if whole is None else whole // self._shards

    def cache(self, name: str, timeout: float = 60, disk: type[Disk] | None = None, **settings: Any) -> Cache:
        """Return the cache of this name, which has a subdirectory."""
        if ("cache", name) not in self._parts:
            self._parts["cache", name] = self._part("cache", name, settings, timeout, disk)
        part: Cache = self._parts["cache", name]
        return part

    def deque(self, name: str, maxlen: int | None = None) -> Deque:
        """Return the deque of this name, which has a subdirectory."""
        if ("deque", name) not in self._parts:
            cache = self._part("deque", name, {"eviction_policy": "none"})
            self._parts["deque", name] = Deque.fromcache(cache, maxlen=maxlen)
        part: Deque = self._parts["deque", name]
        return part

    def index(self, name: str) -> Index:
        """Return the index of this name, which has a subdirectory."""
        if ("index", name) not in self._parts:
            cache = self._part("index", name, {"eviction_policy": "none"})
            self._parts["index", name] = Index.fromcache(cache)
        part: Index = self._parts["index", name]
        return part

    def _part(
        self, kind: str, name: str, settings: dict[str, Any], timeout: float = 60, disk: type[Disk] | None = None
    ) -> Cache:
        """Open the cache in the subdirectory for this kind and name."""
        path = os.path.join(self._cache.location, kind, *name.split("/"))
        if not self.read_only and self._arguments.get("create", True):
            with typed_os_errors(path):
                OsFiles().makedirs(path)  # The folder above decides which users may use it.
        return Cache(path, timeout, disk or type(self._disk), **self._arguments | settings)

    def close(self) -> None:
        super().close()
        for part in list(self._parts.values()):
            (part if isinstance(part, Cache) else part.cache).close()

    def __getstate__(self) -> tuple[Any, ...]:
        return self._cache.location, self._shards, self._timeout, type(self._disk)
