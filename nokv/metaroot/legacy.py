"""Encodes three facts in the fields of other events, for a rooted log in which cluster-v4 is still off. Pure.

| fact | event with cluster-v4 | encoding without it |
|---|---|---|
| a store is lost | `StoreLost` | a start whose token is the last one with a prefix |
| a store drains | `StoreDrainSet` | a start whose token has a suffix |
| how long clients hold timestamps | `HoldsAnnounced` | the logical part of the timestamp fence |

A log keeps its old records after the upgrade, so decoding is needed with cluster-v4 too.
"""

from __future__ import annotations

from nokv.metaroot.events import HoldTimes

__all__ = [
    "decode_holds",
    "draining_token",
    "encode_holds",
    "granted_token",
    "lost_token",
    "says_drains",
    "says_lost",
]

_LOST_PREFIX = "lost:"
_DRAINS_SUFFIX = ":drains"
_MODULUS_S = 15
_READER_STEP_S = 45
_READERS_S_MAX = 600
assert _READERS_S_MAX <= (_MODULUS_S - 1) * _READER_STEP_S


def lost_token(token: str) -> str:
    return _LOST_PREFIX + granted_token(token)


def granted_token(token: str) -> str:
    """Return the token as the store's directory has it."""
    return token.removeprefix(_LOST_PREFIX)


def says_lost(token: str) -> bool:
    return token.startswith(_LOST_PREFIX)


def draining_token(token: str) -> str:
    return token + _DRAINS_SUFFIX


def says_drains(token: str) -> bool:
    return token.endswith(_DRAINS_SUFFIX)


def encode_holds(holds: HoldTimes, announced: int) -> int:
    """Return the logical part of the next fence. It exceeds `announced`, that of the last one, if that is too short.

    The result is the longest hold in seconds, rounded up to a multiple of 15. If only watchers hold for so long, the
    remainder is the longest hold of a reader, in units of 45 s.
    """
    before, longest_s = decode_holds(announced), max(holds)
    if holds.readers_s > before.readers_s:
        longest_s = max(longest_s, before.watchers_s + _MODULUS_S)
    remainder = 0 if longest_s == holds.readers_s else -(-holds.readers_s // _READER_STEP_S)
    return longest_s + -longest_s % _MODULUS_S + remainder


def decode_holds(announced: int) -> HoldTimes:
    """Decode the logical part of a fence. Readers about which it says nothing count with the longest possible hold."""
    remainder = announced % _MODULUS_S
    longest_s = announced - remainder
    readers_s = min(remainder * _READER_STEP_S or longest_s or _READERS_S_MAX, _READERS_S_MAX)
    return HoldTimes(readers_s, longest_s if remainder or longest_s > readers_s else 0)
