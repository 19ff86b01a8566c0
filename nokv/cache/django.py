"""A Django cache backend: "BACKEND": "nokv.cache.django.Backend". OPTIONS are the arguments of `nokv.Cache`."""

import threading
from typing import Any

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.utils.safestring import SafeString

from nokv.cache.cache import Cache
from nokv.env.locks import interrupt_safe
from nokv.errors import NotFound

IGNORED_OPTIONS = ("MAX_ENTRIES", "CULL_FREQUENCY")  # Django's own; `size_limit` takes their place

# Django makes a backend for each thread or task, and closes it after each request. All of them share one open cache.
_caches: dict[tuple[str, str], Cache] = {}
_opening = interrupt_safe(threading.Lock())


class Backend(BaseCache):  # type: ignore[misc]
    """Django's cache interface on a `nokv.Cache`. LOCATION is a directory or the address of a cluster."""

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        given = params.get("OPTIONS", {})
        options = {name.lower(): value for name, value in given.items() if name not in IGNORED_OPTIONS}
        identity = str(location), repr(options)
        if identity not in _caches:
            with _opening:
                if identity not in _caches:  # another thread may have opened it meanwhile
                    _caches[identity] = Cache(location, **options)
        self.cache = _caches[identity]

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        return self.cache.get(self.make_and_validate_key(key, version), default)

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self.cache.set(self.make_and_validate_key(key, version), self._storable(value), self._expire(timeout))

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self.cache.add(self.make_and_validate_key(key, version), self._storable(value), self._expire(timeout))

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self.cache.touch(self.make_and_validate_key(key, version), self._expire(timeout))

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        try:
            return self.cache.incr(self.make_and_validate_key(key, version), delta, default=None)
        except NotFound:
            raise ValueError(f"Key '{key}' not found") from None

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        """Run `incr` on a thread. The inherited method reads and then writes, which is not atomic."""
        from asgiref.sync import sync_to_async

        return await sync_to_async(self.incr)(key, delta, version)

    def delete(self, key: str, version: int | None = None) -> bool:
        return self.cache.delete(self.make_and_validate_key(key, version))

    def has_key(self, key: str, version: int | None = None) -> bool:
        return self.make_and_validate_key(key, version) in self.cache

    def clear(self) -> None:
        self.cache.clear()

    def _expire(self, timeout: Any) -> Any:
        return self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout

    def _storable(self, value: Any) -> Any:
        """Turn a SafeString into plain text, which needs no serializer. The template tag {% cache %} stores those."""
        return str.__str__(value) if type(value) is SafeString and not self.cache._serializer else value
