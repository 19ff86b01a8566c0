"""Locates the data of a region in a store's engine: in the MVCC families, and in the promoted families.

A store serves only the engine families that its record of promoted families names. Other families of a promoted
directory were left behind. The record is written by a promotion, and by each snapshot that a store installs.
"""

from collections.abc import Iterable

from nokv._ext.cluster.mvcc import encode_key
from nokv.cluster.mvcc.promoted import PromotedData
from nokv.cluster.mvcc.view import FAMILY_DEFAULT, FAMILY_LOCK, FAMILY_WRITE, ReadView, RegionView
from nokv.cluster.raftstore.meta.localmeta import decode_record, encode_record, stored_record
from nokv.errors import Corruption
from nokv.rpc.region import Region

EngineRange = tuple[str, bytes | None, bytes | None]
"""(engine family, start, end), where None means no bound."""

_PROMOTED_KEY = b"promoted"
_KIND_PROMOTED = 18


def promoted_record(names: Iterable[str]) -> tuple[bytes, bytes]:
    """Return the key and value, in the family `local`, of the record that names the promoted families."""
    return _PROMOTED_KEY, encode_record(_KIND_PROMOTED, "\n".join(sorted(names)).encode())


def decode_promoted(data: bytes) -> list[str]:
    body = decode_record(_KIND_PROMOTED, data, "the promoted families")
    try:
        return body.decode().split("\n") if body else []
    except UnicodeDecodeError:
        raise Corruption("local metadata of the promoted families is malformed", found=data[:16].hex()) from None


def promoted_families(engine: ReadView) -> list[str]:
    """Return the names of the promoted families in `engine`, a DB or a snapshot."""
    record = stored_record(engine, _PROMOTED_KEY)
    return [] if record is None else decode_promoted(record)


def promoted_data(engine: ReadView) -> PromotedData:
    return PromotedData(engine, promoted_families(engine))


def region_view(engine: ReadView, region: Region) -> RegionView:
    """Return a view of the region, with the range records that `engine` has now."""
    return RegionView(engine, region.start_key, region.end_key, promoted_families(engine))


def region_ranges(engine: ReadView, region: Region) -> list[EngineRange]:
    """Return the ranges of `engine` that hold everything that belongs to the region."""
    low = encode_key(region.start_key) if region.start_key else None
    high = encode_key(region.end_key) if region.end_key else None
    promoted = promoted_data(engine).engine_ranges(region.start_key, region.end_key)
    return [*promoted, *((name, low, high) for name in (FAMILY_LOCK, FAMILY_WRITE, FAMILY_DEFAULT))]
