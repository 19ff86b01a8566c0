"""The settings that are stored with a cache: its size limit, and those of diskcache."""

import contextlib
from typing import Any

from nokv.cache.codec import Malformed, decode_value, encode_entry

Settings = dict[str, Any]

SIZE_LIMIT_DEFAULT, SIZE_LIMIT_MIN = 1 << 30, 1 << 20


def limit_of(settings: Settings) -> int | None:
    """Return the number of bytes beyond which entries are evicted, or None if they never are."""
    limit = cull_limit_of(settings)
    return None if limit is None or settings.get("cull_limit") == 0 else max(limit, SIZE_LIMIT_MIN)


def cull_limit_of(settings: Settings) -> int | None:
    """Return the size limit for an eviction on request, which diskcache's `cull_limit=0` still allows."""
    limit = settings.get("size_limit", SIZE_LIMIT_DEFAULT)
    return None if limit is None or settings.get("eviction_policy") == "none" else int(limit)


def decode_settings(data: bytes | None) -> Settings | None:
    """Return stored settings, or None if `data` is something else."""
    with contextlib.suppress(Malformed, ValueError, TypeError, OverflowError):
        if data and isinstance(settings := decode_value(data, None), dict) and "size_limit" in settings:
            limit_of(settings)  # this raises if the limit is not a number
            return settings
    return None


def encode_settings(settings: Settings) -> bytes:
    return encode_entry(settings, 0, 0, b"", None)
