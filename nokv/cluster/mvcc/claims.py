"""The message by which a call of `run` claims keys at a store, or a write queues behind such claims. Pure.

nokv/api/losses.py explains claims. The layout of the bytes is in docs/internals/formats/command.md.
"""

import struct
from enum import Enum
from typing import NamedTuple

from nokv._ext.base.crc32c import crc32c
from nokv.api.types import Range
from nokv.errors import UsageError

RANGES_MAX = 4096
"""Maximum number of ranges in a message."""
BYTES_MAX = 1 << 20
ANSWER_S = 2.0
"""A store refuses a message that has waited for this long. Its sender keeps its place if it sends it again."""
PASSING_RANKS = 1 << 32
"""A write that has waited has a rank below this, and thus below every timestamp."""
_HEAD = struct.Struct("<2sQIH")  # kind, rank, hold_ms, and the number of ranges
_RANGE = struct.Struct("<II")  # the sizes of the bounds; an end of size 0 means no bound
_CHECKSUM_BYTES = 4


class ClaimKind(Enum):
    """The values are the version of packed messages, and the kind of this one."""

    POLL = b"\x01\x06"
    """A claim that is answered at once. Release 0.10.0 knows only this kind."""
    CLAIM = b"\x01\x07"
    WRITE = b"\x01\x08"
    """The wait of a write that was refused."""


_KINDS = tuple(kind.value for kind in ClaimKind)


class ClaimMessage(NamedTuple):
    rank: int
    """A timestamp, which also identifies the claim. A write names the rank with which it will come again."""
    hold_ms: int
    """The claim lasts this long from now on. 0 ends it."""
    keys: list[Range]
    """The raw ranges to add to it."""
    kind: ClaimKind = ClaimKind.CLAIM


def is_claim(commands: bytes) -> bool:
    """Return True if the header says that the commands are a claim. It may still be malformed."""
    return commands.startswith(_KINDS)


def encode_claim(claim: ClaimMessage) -> bytes:
    parts = [_HEAD.pack(claim.kind.value, claim.rank, claim.hold_ms, len(claim.keys))]
    for first, end in claim.keys:
        parts += _RANGE.pack(len(first), len(end or b"")), first, end or b""
    body = b"".join(parts)
    return body + crc32c(body).to_bytes(_CHECKSUM_BYTES, "little")


def decode_claim(data: bytes) -> ClaimMessage:
    """Decode a claim. Raises UsageError if it is malformed."""
    body, checksum = data[:-_CHECKSUM_BYTES], int.from_bytes(data[-_CHECKSUM_BYTES:], "little")
    malformed = UsageError("malformed claim")
    if len(data) > BYTES_MAX or checksum != crc32c(body):
        raise malformed
    keys: list[Range] = []
    try:
        kind, rank, hold_ms, count = _HEAD.unpack_from(body)
        at = _HEAD.size
        for _ in range(min(count, RANGES_MAX)):
            first_size, end_size = _RANGE.unpack_from(body, at)
            first, end = struct.unpack_from(f"{first_size}s{end_size}s", body, at + _RANGE.size)
            at += _RANGE.size + first_size + end_size
            keys.append((first, end or None))
    except struct.error:
        raise malformed from None
    if kind not in _KINDS or rank == 0 or count > RANGES_MAX or at != len(body):
        raise malformed
    return ClaimMessage(rank, hold_ms, keys, ClaimKind(kind))
