"""Encodes three facts in the fields of other events, for a rooted log in which cluster-v4 is still off. Pure.

| fact | event with cluster-v4 | encoding without it |
|---|---|---|
| a store is lost | `StoreLost` | a start whose token is the last one with a prefix |
| a store drains | `StoreDrainSet` | a start whose token has a suffix |
| how long clients hold timestamps | `HoldsAnnounced` | the logical part of the timestamp fence |

A *start* is the event that a store logs when it begins to serve, and its *token* is a random string that the store also
saves in its directory. The *timestamp fence* is the bound below which a coordinator may hand out timestamps. Like every
timestamp, it has a time and a counter, which is the *logical part*. A *hold* keeps the versions of a timestamp for a
reader or a watcher.

A log keeps its old records after the upgrade, so decoding is needed with cluster-v4 too.
"""

from __future__ import annotations

import math

from nokv.cluster.metaroot.events import HoldTimes

__all__ = ["decode_holds", "draining_token", "encode_holds", "granted_token", "lost_token", "says_drains", "says_lost"]

_LOST_PREFIX = "lost:"
_DRAINS_SUFFIX = ":drains"

# One number carries both hold times. The longest hold is rounded up to a multiple of _MODULUS_S, which leaves the
# remainder free for the longest hold of a reader, in units of _READER_STEP_S.
_MODULUS_S = 15
_READER_STEP_S = 45
_READERS_S_MAX = 600  # No reader's hold is longer.
assert _READERS_S_MAX <= (_MODULUS_S - 1) * _READER_STEP_S


def lost_token(token: str) -> str:
    """Return the token of the start that declares a store lost, given the token of its last start."""
    return _LOST_PREFIX + granted_token(token)


def granted_token(token: str) -> str:
    """Return the token as the store's directory has it."""
    return token.removeprefix(_LOST_PREFIX)


def says_lost(token: str) -> bool:
    return token.startswith(_LOST_PREFIX)


def draining_token(token: str) -> str:
    """Return the token with which a store starts if it gives its replicas away."""
    return token + _DRAINS_SUFFIX


def says_drains(token: str) -> bool:
    return token.endswith(_DRAINS_SUFFIX)


def encode_holds(holds: HoldTimes, announced: int) -> int:
    """Return the logical part of the next fence. `announced` is that of the last one.

    For example, if readers hold for 60 s and watchers for 1,000 s, the result is 1,005 + 2.
    """
    before = decode_holds(announced)
    longest_s = max(holds.readers_s, holds.watchers_s)
    if holds.readers_s > before.readers_s:
        # The result must exceed `announced`, because only that makes a new fence due at once.
        longest_s = max(longest_s, before.watchers_s + _MODULUS_S)
    # A remainder of 0 says that the longest hold may be a reader's.
    remainder = 0 if longest_s == holds.readers_s else math.ceil(holds.readers_s / _READER_STEP_S)
    return math.ceil(longest_s / _MODULUS_S) * _MODULUS_S + remainder


def decode_holds(announced: int) -> HoldTimes:
    """Return the hold times in the logical part of a fence."""
    remainder = announced % _MODULUS_S
    longest_s = announced - remainder
    if remainder:
        return HoldTimes(min(remainder * _READER_STEP_S, _READERS_S_MAX), longest_s)

    # The longest hold may be a reader's. If the fence says nothing at all, readers may hold for as long as possible.
    readers_s = min(longest_s or _READERS_S_MAX, _READERS_S_MAX)
    return HoldTimes(readers_s, longest_s if longest_s > readers_s else 0)
