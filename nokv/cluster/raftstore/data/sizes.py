"""Estimates the size and the middle key of a region from the indexes of tables and the places of their large values.

Unflushed data is not counted, while old versions and deletes are. The estimates therefore measure how much work a
region causes, not how much data a reader sees.

An *outline* divides a range into *pieces*, each with a key and an estimated size, without reading the data. A
*promoted* table is one that the directory had before it became a store.
"""

from typing import NamedTuple

from nokv._ext.cluster.mvcc import split_versioned_key
from nokv.cluster.mvcc import FAMILY_DEFAULT, FAMILY_LOCK, FAMILY_WRITE, MVCC_FAMILIES
from nokv.cluster.mvcc.promoted import PromotedData
from nokv.cluster.raftstore.data.views import promoted_data, region_ranges
from nokv.cluster.raftstore.plans.split import divides
from nokv.engine import server_api
from nokv.engine.db import DB
from nokv.errors import PreconditionFailed
from nokv.rpc.region import Region

GROUP_BYTES = 8
"""An encoded key consists of groups of this size. Each is followed by a byte that is 0xFF minus its padding."""
PIECES = 64
"""The region is outlined in about this many pieces to find its middle."""
SMALL_BYTES = 1 << 20
"""To find the middle of a region that is smaller than this, its keys are read."""
WHOLE_KEY_BYTES_MAX = 128
"""A longer key becomes the bound of a region in its shortened form."""
EDGE_ERROR_MAX = 0.18
"""The lower part of a split may grow or shrink by this share to end at the edge of a promoted table, which can then be
sent as it is."""


class RegionSize(NamedTuple):
    used_bytes: int = 0
    keys: int = 0
    """The estimated number of keys. A key with a long value counts twice, because the value is stored separately."""


def region_size(db: DB, region: Region, *, quick: bool = False) -> RegionSize:
    """Estimate the size of a region. Any thread may call this, but the event loop only with `quick`.

    A quick estimate relies on the other calls, such as those of `RegionSizes`, to have located the large values."""
    pieces = server_api.outline(db, region_ranges(db, region), quick=quick)
    return RegionSize(sum(piece.size for piece in pieces), round(sum(piece.entries for piece in pieces)))


def unflushed_size(db: DB, region: Region) -> RegionSize:
    """Estimate the data of a region that `region_size` leaves out because it is only in memory. This reads no file."""
    keys = used_bytes = 0
    for family, start, end in region_ranges(db, region):
        if family != FAMILY_LOCK:
            entries, size = server_api.unflushed_size(db, family, start, end)
            used_bytes += size
            keys += 0 if family == FAMILY_DEFAULT else entries  # A long value has its key in another family too.
    return RegionSize(used_bytes, keys)


def middle_key(db: DB, region: Region, share: float = 0.5) -> bytes:
    """Return a key that has about this share of the region's bytes below it.

    It flushes the engine, and may run on any thread.
    """
    db.flush()
    pieces = server_api.outline(db, region_ranges(db, region), PIECES)
    total = sum(piece.size for piece in pieces)
    if total < SMALL_BYTES:
        return _middle_of_all(db, region)

    # The best key is the nearest edge of a promoted table. Without one, it is the first key beyond the share.
    promoted = promoted_data(db)
    choices = []  # The smallest is the best: edges sort first, and then the smaller error.
    passed = 0  # the bytes of the pieces so far
    for key, piece in sorted((user_key(piece.family, piece.key, promoted), piece) for piece in pieces):
        passed += piece.size
        error = abs(passed / (total * share) - 1)
        is_near_edge = piece.edge and piece.family not in MVCC_FAMILIES and error < EDGE_ERROR_MAX
        if (is_near_edge or passed >= total * share) and divides(region, key):
            choices.append((not is_near_edge, error, key, piece))
    if not choices:
        return _middle_of_all(db, region)
    _, _, key, piece = min(choices)

    # An index shortens its keys, and a part of a typed key could not be shown as a value.
    for stored in db.family(piece.family).scan(prefix=piece.key, limit=1, values=False):
        whole = user_key(piece.family, stored, promoted)
        if len(whole) <= WHOLE_KEY_BYTES_MAX and divides(region, whole):
            return whole
    return key


def user_key(family: str, stored: bytes, promoted: PromotedData) -> bytes:
    """Return the raw key for a key of an engine family. Index keys may be truncated, so it is decoded leniently."""
    if family not in MVCC_FAMILIES:
        return promoted.raw_key(family, stored)
    key = b""
    for offset in range(0, len(stored), GROUP_BYTES + 1):
        group = stored[offset : offset + GROUP_BYTES + 1]
        padding = 0xFF - group[GROUP_BYTES] if len(group) > GROUP_BYTES else 0
        key += group[: max(0, GROUP_BYTES - padding)]
        if padding:
            break
    return key


def _middle_of_all(db: DB, region: Region) -> bytes:
    """Read all keys of the region, and return their median. Raises PreconditionFailed if that cannot divide it."""
    low, high = next((low, high) for family, low, high in region_ranges(db, region) if family == FAMILY_WRITE)
    with db.snapshot() as view:
        keys = {key for key, _ in promoted_data(view).scan(region.start_key, region.end_key)}
        versioned = view.family(FAMILY_WRITE).scan(low, high, values=False)
        keys.update(key for key, _ in map(split_versioned_key, versioned))
    middle = sorted(keys)[len(keys) // 2] if keys else b""
    if not divides(region, middle):
        raise PreconditionFailed(f"region {region.region_id} has too few keys to have a middle", hint="name a key")
    return middle
