"""Records of the family `lock`: locks, and outcomes of transactions over several regions.

An *outcome* is a record beside a transaction's primary key that holds its commit timestamp, for readers that meet its
other locks. A *parallel commit* counts as committed once all its keys are locked. Until it is decided, its outcome is
*pending* and lists those keys. See docs/internals/formats/mvcc.md.
"""

import struct
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from nokv._ext.cluster.mvcc import encode_key, lock_start_ts, versioned_key
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Corruption

SCAN_LOCK_OWNERS = 10
"""The flags of a scan command that asks for the transactions with locks (docs/internals/formats/command.md)."""
FEW_LOCKS_MAX = 256
"""With more locks in a store, finding those of a range in the engine is cheaper than going through all in memory."""
KIND_PUT = 1
KIND_DELETE = 2
_KIND_OUTCOME = 8
_KIND_RANGE = 9  # a range lock or a range tombstone, which ranges.py encodes
_VERSION = 1 << 4
"""The first byte of a record has the version of the format in its upper half, and the kind in its lower half."""
_KIND_MASK = 0x0F
_OUTCOME_TAG = bytes([_VERSION | _KIND_OUTCOME])
_OTHER_TAGS = (_OUTCOME_TAG, bytes([_VERSION | _KIND_RANGE]))
_LONG = 1  # a flag of a lock: the value is stored in the family `default`
_EXPIRES = 2  # a flag of a lock: the expiry time of the value follows the primary key
_LOCK = struct.Struct(">BQBIQI")  # version and kind, start_ts, flags, ttl_ms, min_commit_ts, length of the primary key
_MIN_COMMIT_TS = slice(14, 22)  # in a lock record
_OUTCOME = struct.Struct(">BQQ")  # version and kind, start_ts, commit_ts (0 while the outcome is pending)
_COMMIT_TS = slice(9, 17)  # in an outcome record


@dataclass(slots=True)
class Lock:
    """A transaction's lock on one key, with the write that it intends to commit."""

    start_ts: int
    primary: bytes
    """The primary key, whose commit or rollback decides the outcome of the whole transaction."""
    ttl_ms: int
    """The transaction's client counts as dead this many milliseconds after `start_ts`."""
    min_commit_ts: int
    """The transaction will not commit below this timestamp."""
    kind: int
    value: bytes | None
    """The value of a put, or None if the value is long and is stored in `default` at `start_ts`."""
    value_expires_ms: int = 0
    """The Unix time in milliseconds at which the value of a put expires, or 0 if it never does."""

    def expires_ms(self) -> int:
        """Return the Unix time in milliseconds after which the transaction's client counts as dead."""
        return physical_ms(self.start_ts) + self.ttl_ms


def lock_key(key: bytes) -> bytes:
    return encode_key(key)


def outcome_key(primary: bytes, start_ts: int) -> bytes:
    """Return the key of a transaction's outcome. It extends the primary key, so both are always in the same region."""
    return versioned_key(primary, start_ts)


def encode_lock(lock: Lock) -> bytes:
    """Encode a lock: the fixed fields, the primary key, the value's expiry if it has one, and a short value."""
    flags = _LONG if lock.kind == KIND_PUT and lock.value is None else 0
    expiry = b""
    if lock.value_expires_ms:
        flags |= _EXPIRES
        expiry = lock.value_expires_ms.to_bytes(8, "big")
    head = _LOCK.pack(_VERSION | lock.kind, lock.start_ts, flags, lock.ttl_ms, lock.min_commit_ts, len(lock.primary))
    return b"".join((head, lock.primary, expiry, lock.value or b""))


def decode_lock(record: bytes) -> Lock:
    """Decode a lock record. Raises Corruption if it is malformed."""
    if len(record) < _LOCK.size:
        raise _malformed(record)

    # 1. Check the fixed fields: the version, the kind and the flags must be known, and a delete has no flags.
    head, start_ts, flags, ttl_ms, min_commit_ts, size = _LOCK.unpack_from(record)
    kind = head & _KIND_MASK
    if head & ~_KIND_MASK != _VERSION or kind not in (KIND_PUT, KIND_DELETE) or flags & ~(_LONG | _EXPIRES):
        raise _malformed(record)
    if kind == KIND_DELETE and flags:
        raise _malformed(record)

    # 2. The primary key follows, then the expiry, which is never 0, and then the value if it is stored inline.
    primary_end = _LOCK.size + size
    value_at = primary_end + 8 if flags & _EXPIRES else primary_end
    inline = kind == KIND_PUT and not flags & _LONG
    if len(record) < value_at or (len(record) > value_at and not inline):
        raise _malformed(record)
    expires_ms = int.from_bytes(record[primary_end:value_at], "big")
    if flags & _EXPIRES and not expires_ms:
        raise _malformed(record)
    value = record[value_at:] if inline else None
    return Lock(start_ts, record[_LOCK.size : primary_end], ttl_ms, min_commit_ts, kind, value, expires_ms)


def blocks_reader(record: bytes, ts: int, passing: Container[int]) -> bool:
    """Return True if this lock's transaction may commit at or below `ts`. Those in `passing` are known not to."""
    start_ts = lock_start_ts(record)
    return start_ts <= ts and start_ts not in passing and int.from_bytes(record[_MIN_COMMIT_TS], "big") <= ts


def encode_outcome(start_ts: int, commit_ts: int) -> bytes:
    return _OUTCOME.pack(_VERSION | _KIND_OUTCOME, start_ts, commit_ts)


def decode_outcome(record: bytes) -> int:
    """Return the commit timestamp in an outcome record. Raises Corruption if the record is malformed."""
    if len(record) != _OUTCOME.size or not is_outcome(record):
        raise _malformed(record)
    return int.from_bytes(record[_COMMIT_TS], "big")


def encode_pending(start_ts: int, secondaries: Sequence[bytes]) -> bytes:
    """Encode the outcome record of a parallel commit that is not decided yet. It lists the keys beside the primary."""
    return b"".join((encode_outcome(start_ts, 0), *(len(key).to_bytes(4, "big") + key for key in secondaries)))


def decode_pending(record: bytes) -> list[bytes]:
    """Return the secondary keys in a pending outcome. Raises Corruption if the record is malformed."""
    if not is_pending(record):
        raise _malformed(record)
    keys, at = [], _OUTCOME.size
    while at < len(record):  # Each key follows its length, which has 4 bytes.
        end = at + 4 + int.from_bytes(record[at : at + 4], "big")
        if end > len(record):
            raise _malformed(record)
        keys.append(record[at + 4 : end])
        at = end
    return keys


def is_pending(record: bytes) -> bool:
    """Return True for the outcome of an undecided parallel commit, whose commit timestamp is still 0."""
    return is_outcome(record) and record[_COMMIT_TS] == bytes(8)


def is_lock(record: bytes) -> bool:
    """Return True unless this record of the family `lock` is an outcome or a range record."""
    return record[:1] not in _OTHER_TAGS


def is_outcome(record: bytes) -> bool:
    return record[:1] == _OUTCOME_TAG


class LockedKeys(set[bytes]):
    """The encoded keys that are locked on a store, kept in memory.

    The set is almost always empty, and a reader can then skip the family `lock`. It may still hold keys of a region
    that has left the store, so only the stored records are authoritative.
    """

    def load(self, view: Any) -> None:
        """Replace the contents with the locked keys of `view`, a DB or a snapshot."""
        self.clear()
        self.update(key for key, record in view.family("lock").scan() if is_lock(record))

    def frozen(self) -> LockedKeys:
        """Return the set for a snapshot that is taken now. The cost does not depend on the number of locks."""
        return LockedKeys(self) if len(self) <= FEW_LOCKS_MAX else _AnyKeys()

    def locks_in(self, family: Any, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the encoded key and the record of each lock in [low, high), in order. An empty `high` means no bound.

        `family` is the family `lock` of the view that this set describes.
        """
        start, end = lock_key(low), lock_key(high) if high else None
        if len(self) > FEW_LOCKS_MAX:
            yield from ((key, record) for key, record in family.scan(start, end, reverse=reverse) if is_lock(record))
            return
        self.intersection_update(self)  # This shrinks the table, which a large transaction has left nearly empty.
        for key in sorted((key for key in self if start <= key and (end is None or key < end)), reverse=reverse):
            if (record := family.get(key)) is not None:
                yield key, record


class _AnyKeys(LockedKeys):
    """Stands for a set that is too large to copy. It says that every key may be locked."""

    def __len__(self) -> int:
        return FEW_LOCKS_MAX + 1

    def __contains__(self, key: object) -> bool:
        return True

    def isdisjoint(self, keys: Iterable[object]) -> bool:
        return False


def _malformed(record: bytes) -> Corruption:
    return Corruption(f"malformed lock record: {record[:32].hex()} (docs/internals/formats/mvcc.md)")
