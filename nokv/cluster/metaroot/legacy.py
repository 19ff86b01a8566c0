"""Decodes three facts that rooted logs from before cluster-v4 have in the fields of other events. Pure.

| fact | event with cluster-v4 | encoding without it |
|---|---|---|
| a store is lost | `StoreLost` | a start whose token is the last one with a prefix |
| a store drains | `StoreDrainSet` | a start whose token has a suffix |
| how long clients hold timestamps | `HoldsAnnounced` | the logical part of the timestamp fence |

A *start* is the event that a store logs when it begins to serve, and its *token* is a random string that the store also
saves in its directory. The *timestamp fence* is the bound below which a coordinator may hand out timestamps. Like every
timestamp, it has a time and a counter, which is the *logical part*. A *hold* keeps the versions of a timestamp for a
reader or a watcher.

A log keeps its old records when the cluster is converted.
"""

from nokv.cluster.metaroot.events import HoldTimes

_LOST_PREFIX = "lost:"
_DRAINS_SUFFIX = ":drains"

# One number carries both hold times. The longest hold is rounded up to a multiple of _MODULUS_S, which leaves the
# remainder free for the longest hold of a reader, in units of _READER_STEP_S.
_MODULUS_S = 15
_READER_STEP_S = 45
_READERS_S_MAX = 600  # No reader's hold is longer.
assert _READERS_S_MAX <= (_MODULUS_S - 1) * _READER_STEP_S


def granted_token(token: str) -> str:
    """Return the token as the store's directory has it."""
    return token.removeprefix(_LOST_PREFIX)


def says_lost(token: str) -> bool:
    return token.startswith(_LOST_PREFIX)


def says_drains(token: str) -> bool:
    return token.endswith(_DRAINS_SUFFIX)


def decode_holds(announced: int) -> HoldTimes:
    """Return the hold times in the logical part of a fence."""
    remainder = announced % _MODULUS_S
    longest_s = announced - remainder
    if remainder:
        return HoldTimes(min(remainder * _READER_STEP_S, _READERS_S_MAX), longest_s)

    # The longest hold may be a reader's. If the fence says nothing at all, readers may hold for as long as possible.
    readers_s = min(longest_s or _READERS_S_MAX, _READERS_S_MAX)
    return HoldTimes(readers_s, longest_s if longest_s > readers_s else 0)
