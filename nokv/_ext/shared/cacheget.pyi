from typing import Any

class StoreCore:
    db: Any
    due: float
    read: set[bytes]

class CacheCore:
    _store: Any
    _entries: Any
    _texts: bytes
    _hits: int
    _misses: int
    def get(self, key: Any, default: Any = None) -> Any: ...

class FrontCore:
    _cache: Any
    _disk: Any
    _full_get: Any
    _plain_disk: Any
    _record_type: Any
    _views: set[object]
    def get(
        self,
        key: Any,
        default: Any = None,
        read: bool = False,
        expire_time: bool = False,
        tag: bool = False,
        retry: bool = False,
    ) -> Any: ...
