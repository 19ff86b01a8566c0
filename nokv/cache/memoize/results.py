"""Makes sure that a hit has the types of the first result."""

from __future__ import annotations

import sys
from typing import Any

from nokv.cache.codec import PICKLE, SCALARS, Exact, Serializer, decode_value, encode_entry
from nokv.errors import UsageError

__all__ = ["read_back", "require_same_types", "storable"]


def storable(result: Any, serializer: Serializer | None) -> Any:
    """Return what to store for a result. Raise UsageError, or any error of the serializer, if it cannot be stored so
    that it comes back with its types."""
    if type(result) in SCALARS or (serializer is not None and serializer.kind == PICKLE):
        return result
    stored = Exact(result) if serializer is None and "numpy" in sys.modules else result
    require_same_types(result, read_back(stored, serializer))
    return stored


def read_back(stored: Any, serializer: Serializer | None) -> Any:
    """Return what a read would give after `stored` was written."""
    entry = encode_entry(stored, access_time=0, expires_ms=0, tag=b"", serializer=serializer, uses_columns=True)
    return decode_value(entry, serializer)


def require_same_types(result: Any, found: Any) -> None:
    """Raise UsageError unless two values have the same types at every depth."""
    from nokv.cache.record_state import changed_type

    if (change := changed_type([result], [found])) is not None:
        raise UsageError(
            f"its result cannot be stored, because {change}",
            hint='return the types that the serializer keeps, or open the cache with serializer="pickle"',
        )
