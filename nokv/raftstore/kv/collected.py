"""The local record of the timestamp below which a region's versions may have been removed."""

from __future__ import annotations

from functools import partial
from typing import Any

from nokv.raftstore.localmeta import decode_number, encode_number, stored_record

__all__ = ["collected_key", "decode_collected", "encode_collected", "read_collected"]

_KIND_COLLECTED = 16


def collected_key(region_id: int) -> bytes:
    """Return the key, in the family `local`, of the region's collected timestamp."""
    return b"collected/" + region_id.to_bytes(8, "big")


encode_collected = partial(encode_number, _KIND_COLLECTED)
decode_collected = partial(decode_number, _KIND_COLLECTED, what="what was collected")


def read_collected(view: Any, region_id: int) -> int:
    """Return the timestamp below which versions of the region may be missing in `view`, a DB or a snapshot."""
    record = stored_record(view, collected_key(region_id))
    return 0 if record is None else decode_collected(record)
