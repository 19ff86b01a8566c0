"""Makes sure that a hit behaves like the first result."""

import sys
from typing import Any

from nokv.cache.codec import SCALARS, Exact, Serializer, decode_value, encode_entry
from nokv.errors import UsageError


def storable(result: Any, serializer: Serializer | None) -> Any:
    """Return what to store for a result. Raise UsageError if it would come back with other types.

    A program that has chosen a serializer gets whatever that returns."""
    if type(result) in SCALARS or serializer is not None:
        return result
    from nokv.cache.record_state import changed_type

    stored = Exact(result) if "numpy" in sys.modules else result
    found = decode_value(encode_entry(stored, access_time=0, expires_ms=0, tag=b"", serializer=None), None)
    if (change := changed_type([result], [found])) is not None:
        raise UsageError(
            f"its result cannot be stored, because {change}",
            hint='return the types that the cache keeps, or open it with serializer="pickle"',
        )
    return stored
