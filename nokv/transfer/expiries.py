"""Asks the leader of a region when its values expire."""

from __future__ import annotations

from nokv.errors import Unavailable
from nokv.operator.leader import find_leader
from nokv.rpc.tls import load_tls

__all__ = ["Expiries", "ask_leader"]

Expiries = dict[bytes, int]


def ask_leader(
    address: str, region_id: int, low: bytes, end: bytes, read_ts: int, *, tls_dir: str | None
) -> tuple[Expiries, bytes]:
    """Return the expiry times of the keys from `low` on, and the key up to which that list is complete.

    This is one blocking attempt, which starts at the store at `address`.
    """
    leader, _ = find_leader(address, region_id, load_tls(tls_dir))
    with leader:
        answer = leader.expiries(region_id, low, end, read_ts)
        region = leader.region_status(region_id).region
    if region is None or low < region.start_key or (region.end_key and low >= region.end_key):
        raise Unavailable(f"region {region_id} was split or moved while it was read")
    return answer
