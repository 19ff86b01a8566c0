"""Converts between a dump and the file of `etcdctl snapshot save`: a bbolt database followed by its SHA-256."""

import hashlib
import io
from collections.abc import Iterator
from contextlib import contextmanager
from struct import Struct
from struct import error as StructError
from typing import IO

from google.protobuf.message import DecodeError

from nokv._ext.cluster.etcdwire import key_value, nested
from nokv.errors import Corruption
from nokv.gateways.etcd.core.auth import Accounts, Permission, User
from nokv.gateways.etcd.core.dump import Change, Dump
from nokv.gateways.etcd.files.bbolt import Database, Pairs, write_database
from nokv.pb import etcd_pb2 as pb

DIGEST_BYTES = 32
SECTOR_BYTES = 512
"""The size of a database is a multiple of this, so the remainder shows whether a digest follows it."""
READ_BYTES = 1 << 20
_REVISION = Struct(">qcq")  # revision, "_", number of the change within it
_TOMBSTONE = b"t"  # follows the position of a deletion
_KEY_FIELD = 1  # of a KeyValue message
_COMPACTIONS = (b"finishedCompactRev", b"scheduledCompactRev")  # the keys of the compacted revision in `meta`


def write_snapshot(file: IO[bytes], dump: Dump) -> int:
    """Write `dump` to an empty file that is open for reading and writing, and return its size."""
    # 1. Build the buckets. Those of the alarms and the members stay empty, and the changes are converted lazily.
    meta = {b"consistent_index": dump.applied_index.to_bytes(8)}
    if dump.compacted > 0:
        meta |= dict.fromkeys(_COMPACTIONS, _REVISION.pack(dump.compacted, b"_", 0))
    leases = {
        lease.to_bytes(8, signed=True): pb.StoredLease(ID=lease, TTL=ttl_s).SerializeToString()
        for lease, ttl_s in dump.leases.items()
    }
    buckets: dict[bytes, Pairs] = dict.fromkeys((b"alarm", b"cluster", b"members", b"members_removed"), ())
    for name, pairs in {b"meta": meta, b"lease": leases, **_account_buckets(dump.auth)}.items():
        buckets[name] = sorted(pairs.items())
    buckets[b"key"] = map(_pair, dump.changes)

    # 2. Write the database, and append its digest.
    write_database(file, buckets)
    size = file.seek(0, io.SEEK_END)
    file.write(_digest(file, size))
    file.flush()
    return size + DIGEST_BYTES


def _pair(change: Change) -> tuple[bytes, bytes]:
    """Return the key and the value of a change in the bucket `key`. A deletion has a KeyValue with only its key."""
    position = _REVISION.pack(change.revision, b"_", change.sub)
    if change.deleted:
        return position + _TOMBSTONE, nested(_KEY_FIELD, change.key)
    numbers = change.create_revision, change.revision, change.version, change.lease
    return position, key_value(change.key, *numbers, change.value)


def _account_buckets(accounts: Accounts) -> dict[bytes, dict[bytes, bytes]]:
    """Return the pairs of etcd's three buckets for authentication, by the name of the bucket."""
    users, roles = {}, {}
    for name, user in accounts.users.items():
        options = pb.UserAddOptions(no_password=not user.password)
        stored = pb.StoredUser(name=name.encode(), password=user.password.encode(), roles=user.roles, options=options)
        users[stored.name] = stored.SerializeToString()
    for name, permissions in accounts.roles.items():
        role = pb.StoredRole(name=name.encode())
        for key, range_end, kind in permissions:
            role.keyPermission.add(permType=kind, key=key, range_end=range_end)
        roles[role.name] = role.SerializeToString()
    state = {b"authEnabled": bytes([accounts.enabled]), b"authRevision": accounts.revision.to_bytes(8)}
    return {b"auth": state, b"authUsers": users, b"authRoles": roles}


def _digest(file: IO[bytes], size: int) -> bytes:
    """Return the SHA-256 of the first `size` bytes, and leave the file positioned after them."""
    digest = hashlib.sha256()
    file.seek(0)
    for offset in range(0, size, READ_BYTES):
        digest.update(file.read(min(READ_BYTES, size - offset)))
    return digest.digest()


def read_snapshot(file: IO[bytes], path: str, *, check_hash: bool = True) -> Dump:
    """Return the dump in a snapshot file, which must stay open while the dump's changes are read.

    A damaged file raises Corruption, either now or while the changes are read.
    """

    def read(count: int, offset: int) -> bytes:
        file.seek(offset)
        return file.read(count)

    # 1. Check that the file is etcd's, and that it ends with the right digest.
    size = file.seek(0, io.SEEK_END)
    database = Database(read, size, path)
    if not {b"key", b"meta"} <= database.buckets.keys():
        raise Corruption("it is a bbolt database, but not etcd's", path=path)
    if check_hash and size % SECTOR_BYTES != DIGEST_BYTES:
        hint = "a copy of member/snap/db has none: if etcd was stopped when it was copied, add --skip-hash-check"
        raise Corruption("the snapshot has no checksum", path=path, hint=hint)
    if check_hash and _digest(file, size - DIGEST_BYTES) != file.read(DIGEST_BYTES):
        raise Corruption("the snapshot's checksum is wrong", path=path, hint="copy or save it again")

    # 2. Read the revisions, the leases and the accounts. The changes are read later.
    with _records(path):
        meta = dict(database.pairs(b"meta"))
        # etcd refuses reads below a compaction as soon as it is scheduled.
        compactions = (_REVISION.unpack(meta[name]) for name in _COMPACTIONS if name in meta)
        compacted = max([0, *(revision for revision, _, _ in compactions)])
        positions = (_REVISION.unpack_from(position) for position, _ in database.pairs(b"key"))
        newest = max((revision for revision, _, _ in positions), default=1)
        leases = [pb.StoredLease.FromString(value) for _, value in database.pairs(b"lease")]
        ttls = {lease.ID: lease.TTL for lease in leases}
        return Dump(max(newest, compacted), compacted, _changes(database, path), ttls, _accounts(database))


@contextmanager
def _records(path: str) -> Iterator[None]:
    """Report a record that cannot be decoded as Corruption."""
    try:
        yield
    except (DecodeError, StructError, UnicodeDecodeError) as error:
        raise Corruption(f"a record of the snapshot cannot be read: {error}", path=path) from None


def _changes(database: Database, path: str) -> Iterator[Change]:
    with _records(path):
        for position, value in database.pairs(b"key"):
            deleted = position[_REVISION.size :] == _TOMBSTONE
            revision, _, sub = _REVISION.unpack(position[:-1] if deleted else position)
            kv = pb.KeyValue.FromString(value)
            if kv.key or deleted:  # `etcdutl snapshot restore --bump-revision` leaves an empty record
                yield Change(revision, sub, kv.key, deleted, kv.value, kv.create_revision, kv.version, kv.lease)


def _accounts(database: Database) -> Accounts:
    state = dict(database.pairs(b"auth"))
    enabled = state.get(b"authEnabled") == b"\1"
    revision = int.from_bytes(state.get(b"authRevision", b"")[:8]) or 1  # It begins at 1, and may not be stored.
    accounts = Accounts(enabled=enabled, revision=revision)
    for name, value in database.pairs(b"authUsers"):
        user = pb.StoredUser.FromString(value)
        accounts.users[name.decode()] = User("" if user.options.no_password else user.password.decode(), [*user.roles])
    for name, value in database.pairs(b"authRoles"):
        granted = pb.StoredRole.FromString(value).keyPermission
        accounts.roles[name.decode()] = [Permission(each.key, each.range_end, each.permType) for each in granted]
    return accounts
