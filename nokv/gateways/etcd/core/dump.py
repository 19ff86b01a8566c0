"""A storage-independent form of the state, for snapshot files and for hashes that are equal on all members.

In the keyspace (`keyspace.py`), a *position* is a revision and an index within it. The row `r` + position holds the
record of a change, and a *head* is the metadata of one version of a key. The *sweep* removes the rows that a
compaction has made unreachable, at a different time on each member.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from itertools import starmap
from typing import Any, NamedTuple

from nokv._ext.cluster.etcdwire import change_of
from nokv.errors import Corruption, NotSupported
from nokv.gateways.etcd.core.auth import Accounts
from nokv.gateways.etcd.core.commands import encode
from nokv.gateways.etcd.core.keyspace import POSITION, Keyspace
from nokv.gateways.etcd.core.leases import TTL_S_MAX
from nokv.gateways.etcd.core.machine import Machine
from nokv.gateways.etcd.errors import KEY_BYTES_MAX

BATCH_BYTES = 1 << 20
"""`load` has its rows written after about this many bytes of records."""


class Change(NamedTuple):
    """One put or deletion. `sub` is its number within its revision."""

    revision: int
    sub: int
    key: bytes
    deleted: bool
    value: bytes = b""
    create_revision: int = 0
    version: int = 0
    lease: int = 0


# This is `Change._make` without a call of Python code, because it runs for each record of the history.
_change: Callable[[tuple[Any, ...]], Change] = partial(tuple.__new__, Change)


@dataclass(slots=True)
class Dump:
    """The state of a member.

    `changes` are ordered by (revision, sub) and can be iterated only once. `compacted` is 0 or less if there has been
    no compaction. `leases` maps lease ids to TTLs.
    """

    revision: int
    compacted: int
    changes: Iterable[Change]
    leases: dict[int, int] = field(default_factory=dict)
    auth: Accounts = field(default_factory=Accounts)
    applied_index: int = 0
    term: int = 0
    cluster_id: int = field(default=0, compare=False)  # of the cluster that was dumped; loading ignores it


def dump_of(machine: Machine) -> Dump:
    """Return a lazy dump of `machine`, which must not change while the dump is read."""
    keyspace, applied = machine.keyspace, machine.applied
    leases = {lease_id: lease.ttl_s for lease_id, lease in sorted(machine.leases.live.items())}
    changes = _changes(keyspace)
    position = applied.index, applied.term, machine.roster.cluster_id
    return Dump(keyspace.revision, keyspace.compacted, changes, leases, machine.accounts, *position)


def _changes(keyspace: Keyspace) -> Iterator[Change]:
    """Yield the changes that would remain after a complete sweep."""
    kept_from = 0 if keyspace.is_swept(keyspace.compacted) else keyspace.compacted
    first_kept = b"r" + POSITION.pack(max(kept_from, 0), 0)

    # Below an unfinished compaction, only the version that was current at the compacted revision remains. A head begins
    # with the position of its record.
    for row, record in keyspace.rows.scan(b"r", first_kept):
        change = _change(change_of(row, record))
        if (keyspace.head_at(change.key, keyspace.compacted) or b"").startswith(row[1:]):
            yield change
    yield from map(_change, starmap(change_of, keyspace.rows.scan(first_kept, b"s")))


def hash_changes(dump: Dump, revision: int) -> int:
    """Return the CRC-32 of the changes up to `revision`."""
    checksum = 0
    for change in dump.changes:
        if change.revision > revision:
            break
        checksum = zlib.crc32(encode(change), checksum)
    return checksum


def hash_all(dump: Dump) -> int:
    """Return the CRC-32 of all changes, the leases and the accounts."""
    return zlib.crc32(encode((dump.leases, dump.auth)), hash_changes(dump, dump.revision))


def load(machine: Machine, dump: Dump) -> Iterator[None]:
    """Load `dump` into an empty machine. At each yield, the caller must write the machine's pending rows."""
    keyspace = machine.keyspace
    digest = sha256(encode((dump.revision, dump.compacted, sorted(dump.leases.items()), dump.auth)))

    # 1. Write each change at its own position. The keyspace writes at the revision after its current one.
    last = (1, -1)  # The (revision, sub) of the previous change. It begins just before the lowest valid one.
    written_bytes = 0
    for change in dump.changes:
        _check(change, last)
        last = change.revision, change.sub
        digest.update(encode(change))
        keyspace.revision = change.revision - 1
        keyspace.changes = change.sub
        old = keyspace.head(change.key)
        if change.deleted:
            keyspace.write(change.key, value=b"", created=0, version=0, lease=0, old=old)
        else:
            keyspace.write(change.key, change.value, change.create_revision, change.version, change.lease, old)
        keyspace.events.clear()
        if keyspace.size_bytes > written_bytes + BATCH_BYTES:
            written_bytes = keyspace.size_bytes
            yield

    # 2. Store everything else. The digest shows whether all founders of a cluster have imported the same data.
    last_revision, _ = last
    keyspace.revision = max(dump.revision, dump.compacted, last_revision)
    keyspace.changes = 0
    if dump.compacted > 0:
        keyspace.compact(dump.compacted)
    for lease_id, ttl_s in dump.leases.items():
        machine.leases.grant(lease_id, min(ttl_s, TTL_S_MAX), index=0)
    machine.accounts = dump.auth
    machine.roster.origin = digest.hexdigest()[:16]
    machine.save_accounts()
    machine.save_roster()
    yield


def _check(change: Change, last: tuple[int, int]) -> None:
    """Refuse a change that cannot be stored after the one at position `last`."""
    if len(change.key) > KEY_BYTES_MAX:
        raise NotSupported(
            f"the key {change.key[:40]!r}... has {len(change.key)} bytes, and the limit is {KEY_BYTES_MAX}",
            hint="delete the key, compact, and save another snapshot",
        )
    # The numbers must also fit into a position, which has 32 bits for `sub`. Clients take revisions as signed 64 bits.
    in_order = (change.revision, change.sub) > last and change.revision < 1 << 63 and 0 <= change.sub < 1 << 32
    has_numbers = change.deleted or (change.version > 0 and change.create_revision > 0)
    if not (in_order and change.key and has_numbers):
        raise Corruption(f"the change at revision {change.revision} is out of order or incomplete")
