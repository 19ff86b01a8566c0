"""Cuts a batch that is too large for one Raft entry into parts, and joins them when they are applied. Pure.

The parts of a batch are consecutive in the log, because nothing is proposed between them. A leader that dies in the
middle leaves only the first parts. Every replica notices this at the next entry and drops them. While parts are
missing, the apply state stays before the first one, so a restart reads them again and nothing has to be stored for
them.
"""

from collections.abc import Iterator

from nokv._ext.cluster.command import pack_parts, unpack_part

PART_BYTES = 1 << 20
WHOLE_BYTES_MAX = (4 << 20) + (64 << 10)
"""A larger group of writes is cut into parts."""
BATCH_BYTES_MAX = 66 << 20
"""Maximum size of a batch: a value of 64 MiB with its key and the framing."""


def cut(proposal_id: int, floor_ts: int, commit_ts: int, group: bytes) -> Iterator[bytes]:
    """Return the parts of a batch that holds only `group`. Propose them in order, with no entry between them."""
    return pack_parts(proposal_id, floor_ts, commit_ts, group, PART_BYTES)


NO_BATCH = b""
"""The payload that replaces a batch that will never be complete.

Every replica rejects it, like any other malformed entry.
"""


class PartJoiner:
    """Joins the parts of a batch on one replica.

    Call `take` for each part in log order, and `clear` at other entries.
    """

    __slots__ = ("_bytes", "_key", "_pieces")

    def __init__(self) -> None:
        self._key = (0, 0)  # the proposal id of the incomplete batch, and its number of parts
        self._pieces: list[bytes] = []
        self._bytes = 0

    def copy(self) -> PartJoiner:
        other = PartJoiner()
        other._key, other._pieces, other._bytes = self._key, self._pieces.copy(), self._bytes
        return other

    def clear(self) -> None:
        if self._pieces:
            self._pieces, self._bytes = [], 0

    def take(self, payload: bytes) -> bytes | None:
        """Add a part. Return the whole batch if this was its last part, and None if more parts follow.

        Return NO_BATCH if the payload is not a part, or does not follow the previous one.
        """
        part = unpack_part(payload)
        if part is None:
            self.clear()
            return NO_BATCH
        proposal_id, number, count, data = part
        if number == 0:
            self.clear()
            self._key = (proposal_id, count)
        is_next = number == len(self._pieces) and self._key == (proposal_id, count)
        if not is_next or self._bytes + len(data) > BATCH_BYTES_MAX:
            self.clear()
            return NO_BATCH
        self._pieces.append(data)
        self._bytes += len(data)
        if number + 1 < count:
            return None
        whole = b"".join(self._pieces)
        self.clear()
        return whole
