from typing import Any

class StoreCore:
    db: Any
    due: float
    read: set[bytes]

class CacheCore:
    _store: Any
    _texts: bytes
    def get(self, key: Any, default: Any = None) -> Any: ...
