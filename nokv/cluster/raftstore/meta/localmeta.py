"""The records that a store needs after a restart: its region catalog, apply states, identity and known addresses.

They are stored in the engine family `local` (docs/internals/formats/localmeta.md). They describe this store's own
state, which only apply and bootstrap advance, and are not authoritative for the cluster. `put_region` and `put_applied`
write into the *same* engine batch as the data that they describe, so replay from the flushed applied index is
consistent after a crash. Identity, addresses and tombstones are logged and synced separately. Only one thread may use
this module: the store's loop, or the caller of bootstrap.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from google.protobuf.message import DecodeError

from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster.applying import pack_applied
from nokv.cluster.metaroot.events import RootEvent
from nokv.cluster.metaroot.wire import event_from_pb, event_to_pb
from nokv.cluster.raft import ConfState
from nokv.cluster.raftstore.meta.undated import SPANS_MAX, Spans
from nokv.cluster.raftstore.plans.identity import StoreIdentity
from nokv.cluster.raftstore.plans.merge import Frozen, decode_frozen, encode_frozen
from nokv.cluster.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.engine import server_api
from nokv.engine.db import DB
from nokv.errors import Corruption, NotFound, UsageError
from nokv.pb import meta_pb2, root_pb2
from nokv.rpc.region import Region, RegionEpoch, RegionState
from nokv.rpc.region_wire import region_from_pb, region_to_pb

FAMILY_LOCAL = "local"
RAFT_INIT_INDEX, RAFT_INIT_TERM = 10, 5
"""The log of a new region starts as if a snapshot at this index and term had been installed (TiKV's convention).

A peer that joins with an empty log is therefore behind, and gets a snapshot.
"""

# A record is a version byte, a kind byte, its body and a CRC-32C. Other modules define the kinds that are missing here.
_VERSION = 1
_HEAD_BYTES = 2
_CHECKSUM = struct.Struct("<I")
_KIND_REGION = 1
_KIND_APPLIED = 2
_KIND_STORE = 3
_KIND_ADDRESS = 4
_KIND_EVENT = 5
_KIND_IDENTITY = 6
_KIND_LOST = 7
_KIND_STARTED = 8
_KIND_GAP = 9
_KIND_PROMISE = 10
_KIND_FROZEN = 11
_KIND_MERGED = 12
_KIND_VERSIONS = 17
_KIND_HEARTBEAT = 25
_KIND_COORDINATORS = 30
_KIND_WANTED = 34
_RECORD_BYTES_MAX = 1 << 20
_PEERS_MAX = 1024
_TEXT_BYTES_MAX = 1024
_ID_BYTES = 8

# The keys of the records that a store has once, and the prefixes of those that it has for each region or other store.
_STORE_KEY = b"store"
_IDENTITY_KEY = b"identity"
_HEARTBEAT_KEY = b"heartbeat"
_COORDINATORS_KEY = b"coordinators"
_PROMISE_KEY = b"promise"
_DRAINS_KEY = b"drains"
_REINDEX_KEY = b"reindex"
_FORMAT_KEYS = (b"format-v3", b"format-v4", b"format-v5")
_REGION = b"region/"
_APPLIED = b"applied/"
_ADDRESS = b"address/"
_EVENT = b"event/"
_LOST = b"lost/"
_WANTED = b"wanted/"
_STARTED = b"started/"
_GAP = b"gap/"
_FROZEN = b"frozen/"
_MERGED = b"merged/"
_VERSIONS = b"versions/"


@dataclass(slots=True)
class ApplyState:
    """The position up to which a region's log has been applied. It is written in the same batch as the data."""

    index: int = 0
    term: int = 0
    max_ts: int = 0  # no later commit of the region gets a timestamp at or below it
    from_snapshot: bool = False  # True if nothing was applied since a snapshot was installed at `index`
    conf_state: ConfState = field(default_factory=ConfState)
    # The periods in which the region was written without a coordinator (undated.py), or None if they are not recorded.
    undated: Spans | None = None


@dataclass(frozen=True, slots=True)
class StoreIdent:
    """The id and address of the store. Its place in a cluster is another record, the `StoreIdentity`."""

    store_id: int
    address: str = ""


def encode_record(kind: int, body: bytes) -> bytes:
    head = bytes((_VERSION, kind)) + body
    return head + _CHECKSUM.pack(crc32c(head))


def decode_record(kind: int, data: bytes, what: str) -> bytes:
    """Return the body of a record. Raises Corruption naming `what` if its version, kind, size or checksum is wrong."""
    body_end = len(data) - _CHECKSUM.size
    if body_end < _HEAD_BYTES or len(data) > _RECORD_BYTES_MAX or data[:_HEAD_BYTES] != bytes((_VERSION, kind)):
        raise Corruption(f"local metadata of {what} is malformed", found=data[:16].hex())
    (expected,) = _CHECKSUM.unpack_from(data, body_end)
    found = crc32c(data[:body_end])
    if expected != found:
        raise Corruption(f"local metadata of {what} has a wrong checksum", expected=expected, found=found)
    return data[_HEAD_BYTES:body_end]


def stored_record(view: Any, key: bytes) -> bytes | None:
    """Return a record from `view`, a DB or a snapshot, which need not have the family."""
    try:
        record: bytes | None = view.family(FAMILY_LOCAL).get(key)
    except NotFound:
        return None
    return record


@contextmanager
def _decoding(what: str) -> Iterator[None]:
    try:
        yield
    except (DecodeError, UsageError, ValueError, struct.error) as error:
        raise Corruption(f"local metadata of {what} is malformed: {error}") from error


def encode_region(region: Region, kind: int = _KIND_REGION) -> bytes:
    return encode_record(kind, region_to_pb(region).SerializeToString(deterministic=True))


def decode_region(data: bytes, what: str = "a region", kind: int = _KIND_REGION) -> Region:
    with _decoding(what):
        return region_from_pb(meta_pb2.Region.FromString(decode_record(kind, data, what)))


# The index, the term, max_ts, two flags, and the lengths of the four lists of peer ids that follow.
_APPLY_HEAD = struct.Struct("<QQQB5H")
_SPAN_COUNT = struct.Struct("<I")
_SPAN = struct.Struct("<QQ")


def applied_key(region_id: int) -> bytes:
    return _APPLIED + _key_id(region_id)


def encode_applied(state: ApplyState) -> bytes:
    return pack_applied(_VERSION, _KIND_APPLIED, state)


def decode_applied(data: bytes, what: str = "an apply state") -> ApplyState:
    """Decode the result of `encode_applied`. Raises Corruption, whose message names `what`."""
    body = decode_record(_KIND_APPLIED, data, what)
    if len(body) < _APPLY_HEAD.size:
        raise Corruption(f"local metadata of {what} is malformed")
    index, term, max_ts, from_snapshot, auto_leave, *sizes = _APPLY_HEAD.unpack_from(body)
    lists_fit = max(sizes) <= _PEERS_MAX and _APPLY_HEAD.size + _ID_BYTES * sum(sizes) <= len(body)
    if not lists_fit or from_snapshot > 1 or auto_leave > 1:
        raise Corruption(f"local metadata of {what} is malformed")

    # The four lists of peer ids follow the head, and the optional spans follow them.
    lists: list[tuple[int, ...]] = []
    at = _APPLY_HEAD.size
    for size in sizes:
        lists.append(struct.unpack_from(f"<{size}Q", body, at))
        at += _ID_BYTES * size
    voters, learners, outgoing, learners_next = lists
    conf_state = ConfState(voters, learners, outgoing, learners_next, bool(auto_leave))
    return ApplyState(index, term, max_ts, bool(from_snapshot), conf_state, _decode_spans(body[at:], what))


def _decode_spans(data: bytes, what: str) -> Spans | None:
    """Decode the optional end of an apply state: a count, and that many spans."""
    if not data:
        return None
    count, rest = divmod(len(data) - _SPAN_COUNT.size, _SPAN.size)
    if rest or count > SPANS_MAX or _SPAN_COUNT.unpack_from(data) != (count,):
        raise Corruption(f"local metadata of {what} is malformed")
    return tuple(_SPAN.iter_unpack(data[_SPAN_COUNT.size :]))


_EVENT_EPOCH = struct.Struct(">II")  # the number of range changes, which is `version - 1`, then `conf_version`


def event_key(region_id: int, epoch: RegionEpoch) -> bytes:
    """Return the key of the event that gave the region this epoch. Every change of a region has its own epoch."""
    return _EVENT + _key_id(region_id) + _EVENT_EPOCH.pack(epoch.version - 1, epoch.conf_version)


def encode_event(event: RootEvent) -> bytes:
    return encode_record(_KIND_EVENT, event_to_pb(event).SerializeToString(deterministic=True))


def decode_event(data: bytes, what: str = "an event") -> RootEvent:
    with _decoding(what):
        return event_from_pb(root_pb2.RootEvent.FromString(decode_record(_KIND_EVENT, data, what)))


_LOST_HEAD = struct.Struct("<QBB")  # the peer id, the reason, and whether its removal was asked for
_IDENTITY_HEAD = struct.Struct("<QBBBB")  # the incarnation, an unused flag, and the lengths of three texts


def encode_lost(replica: LostReplica) -> bytes:
    head = _LOST_HEAD.pack(replica.peer_id, replica.reason.value, replica.asked)
    return encode_record(_KIND_LOST, head + replica.detail.encode()[:_TEXT_BYTES_MAX])


def decode_lost(region_id: int, data: bytes) -> LostReplica:
    what = f"the lost replica of region {region_id}"
    body = decode_record(_KIND_LOST, data, what)
    with _decoding(what):
        peer_id, reason, asked = _LOST_HEAD.unpack_from(body)
        detail = body[_LOST_HEAD.size :].decode(errors="replace")
        return LostReplica(region_id, peer_id, LossReason(reason), detail, bool(asked))


def encode_identity(identity: StoreIdentity) -> bytes:
    texts = [text.encode("ascii") for text in (identity.cluster_id, identity.token, identity.next_token)]
    unused_flag = 0
    head = _IDENTITY_HEAD.pack(identity.incarnation, unused_flag, *map(len, texts))
    return encode_record(_KIND_IDENTITY, head + b"".join(texts))


def decode_identity(data: bytes) -> StoreIdentity:
    what = "the identity in its cluster"
    body = decode_record(_KIND_IDENTITY, data, what)
    with _decoding(what):
        incarnation, unused_flag, *sizes = _IDENTITY_HEAD.unpack_from(body)
        if len(body) != _IDENTITY_HEAD.size + sum(sizes) or unused_flag > 1:
            raise ValueError("wrong size or flag")
        texts = []
        at = _IDENTITY_HEAD.size
        for size in sizes:
            texts.append(body[at : at + size].decode("ascii"))
            at += size
        cluster_id, token, next_token = texts
        return StoreIdentity(cluster_id, incarnation, token, next_token)


def _encode_merge(kind: int, found: Frozen) -> bytes:
    return encode_record(kind, encode_frozen(found))


def _decode_merge(kind: int, data: bytes, region_id: int) -> Frozen:
    what = f"the merge of region {region_id}"
    with _decoding(what):
        return decode_frozen(decode_record(kind, data, what))


def encode_number(kind: int, number: int) -> bytes:
    return encode_record(kind, number.to_bytes(8, "little"))


def decode_number(kind: int, data: bytes, what: str) -> int:
    with _decoding(what):
        (number,) = struct.unpack("<Q", decode_record(kind, data, what))
        return int(number)


encode_promise = partial(encode_number, _KIND_PROMISE)
decode_promise = partial(decode_number, _KIND_PROMISE, what="promises not to vote")


def versions_record(region_id: int, counts: bool) -> tuple[bytes, bytes]:
    """Return the key and value of the record that says whether a region counts versions."""
    return _VERSIONS + _key_id(region_id), encode_record(_KIND_VERSIONS, bytes((counts,)))


def counts_versions(view: Any, region_id: int) -> bool:
    """Return True if the region counts versions according to `view`, a DB or a snapshot."""
    key, counting = versions_record(region_id, counts=True)
    _, not_counting = versions_record(region_id, counts=False)
    record = stored_record(view, key)
    if record is not None and record not in (counting, not_counting):
        raise Corruption("local metadata of counted versions is malformed", found=record[:16].hex())
    return record == counting


class LocalMeta:
    """Reads and writes the local records of one open DB.

    The constructor raises NotFound if the directory has no `local` family, unless `create` is true.
    """

    def __init__(self, db: DB, *, create: bool = False) -> None:
        self._db = db
        self.family = db.family(FAMILY_LOCAL, create=create)

    @classmethod
    def find(cls, db: DB) -> LocalMeta | None:
        try:
            return cls(db)
        except NotFound:
            return None

    # -- reading ------------------------------------------------------------------------------------------------------
    def all_regions(self) -> list[Region]:
        """Return every region descriptor, including tombstones, in the order of their ids."""
        return [decode_region(data, f"region {region_id}") for region_id, data in self._by_id(_REGION)]

    def regions(self) -> list[Region]:
        """Return the regions that this store hosts."""
        return [region for region in self.all_regions() if region.state is not RegionState.TOMBSTONE]

    def region(self, region_id: int) -> Region | None:
        """Return the region's descriptor, which may be a tombstone, or None."""
        data = self.family.get(_REGION + _key_id(region_id))
        return None if data is None else decode_region(data, f"region {region_id}")

    def applied(self, region_id: int) -> ApplyState | None:
        data = self.family.get(applied_key(region_id))
        return None if data is None else decode_applied(data, f"apply state of region {region_id}")

    def flushed_applied(self, region_id: int) -> ApplyState | None:
        """Return the apply state that a restart would find if the store crashed now."""
        data = server_api.flushed_get(self._db, FAMILY_LOCAL, applied_key(region_id))
        return None if data is None else decode_applied(data, f"flushed apply state of region {region_id}")

    def flushed_gone(self, region_id: int) -> bool:
        """Return True if the region's tombstone is flushed, so that the replica would still be gone after a crash."""
        data = server_api.flushed_get(self._db, FAMILY_LOCAL, _REGION + _key_id(region_id))
        return data is not None and decode_region(data, f"region {region_id}").state is RegionState.TOMBSTONE

    def frozen(self, region_id: int) -> Frozen | None:
        """Return the merge for which the region is frozen, or None."""
        data = self.family.get(_FROZEN + _key_id(region_id))
        return None if data is None else _decode_merge(_KIND_FROZEN, data, region_id)

    def merged(self) -> dict[int, Frozen]:
        """Return a map from the id of each region that was merged away to its merge."""
        return {source_id: _decode_merge(_KIND_MERGED, data, source_id) for source_id, data in self._by_id(_MERGED)}

    def ident(self) -> StoreIdent | None:
        data = self.family.get(_STORE_KEY)
        if data is None:
            return None
        body = decode_record(_KIND_STORE, data, "the store identity")
        if len(body) < _ID_BYTES:
            raise Corruption("local metadata of the store identity is malformed")
        return StoreIdent(int.from_bytes(body[:_ID_BYTES], "little"), _text(body[_ID_BYTES:], "the store identity"))

    def addresses(self) -> dict[int, str]:
        found = {}
        for store_id, data in self._by_id(_ADDRESS):
            what = f"the address of store {store_id}"
            found[store_id] = _text(decode_record(_KIND_ADDRESS, data, what), what)
        return found

    def coordinators(self) -> list[str]:
        """Return the addresses of the coordinators with which the store was last started."""
        data = self.family.get(_COORDINATORS_KEY)
        what = "the coordinators' addresses"
        return [] if data is None else _text(decode_record(_KIND_COORDINATORS, data, what), what).split()

    def events(self, region_id: int) -> list[tuple[RegionEpoch, RootEvent]]:
        """Return the region's events that this replica has applied and not seen published, the oldest first.

        Each event comes with the epoch that its change gave the region.
        """
        found = []
        for key, value in self.family.scan(prefix=_EVENT + _key_id(region_id)):
            range_changes, conf_version = _EVENT_EPOCH.unpack(key[-_EVENT_EPOCH.size :])
            epoch = RegionEpoch(conf_version, range_changes + 1)
            found.append((epoch, decode_event(value, f"an event of region {region_id}")))
        return found

    def identity(self) -> StoreIdentity:
        """Return this directory's identity in its cluster, or an empty identity if it has none yet."""
        data = self.family.get(_IDENTITY_KEY)
        return StoreIdentity() if data is None else decode_identity(data)

    def heartbeat_number(self) -> int:
        """Return the highest heartbeat number that was sent from this directory, or 0."""
        data = self.family.get(_HEARTBEAT_KEY)
        return 0 if data is None else decode_number(_KIND_HEARTBEAT, data, "the number of the last heartbeat")

    def starts_known(self) -> dict[int, int]:
        """Return, for each other store, the newest incarnation that has connected to this one."""
        return {
            store_id: decode_number(_KIND_STARTED, data, f"the start of store {store_id}")
            for store_id, data in self._by_id(_STARTED)
        }

    def gaps(self) -> list[Region]:
        """Return, for each region, the range that its replica gave up to children that were never created here."""
        records = self._by_id(_GAP)
        return [decode_region(data, f"the gap of region {region_id}", _KIND_GAP) for region_id, data in records]

    def vote_promise_ns(self) -> int:
        """Return for how long a replica of this store may have promised not to vote, or 0 if none ever has."""
        data = self.family.get(_PROMISE_KEY)
        return 0 if data is None else decode_promise(data)

    def is_converted(self) -> bool:
        """Return True if this store has learnt that its cluster has the newest format."""
        return self.family.get(_FORMAT_KEYS[-1]) is not None

    def drains(self) -> bool:
        """Return True if this store has been told to give all its replicas away."""
        return self.family.get(_DRAINS_KEY) is not None

    def must_reindex(self) -> bool:
        """Return True if a recovery on this store may have left the cluster's indexes wrong, or a fence missing."""
        return self.family.get(_REINDEX_KEY) is not None

    def lost_replicas(self) -> list[LostReplica]:
        wanted = {key: decode_region(data, "a wanted range", _KIND_WANTED) for key, data in self._by_id(_WANTED)}
        lost = [decode_lost(region_id, data) for region_id, data in self._by_id(_LOST)]
        return [replace(one, wanted=wanted.get(one.region_id)) if one.asked else one for one in lost]

    def _by_id(self, prefix: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the records under `prefix`, each with the id that ends its key."""
        return ((int.from_bytes(key[-_ID_BYTES:], "big"), data) for key, data in self.family.scan(prefix=prefix))

    # -- adding records to the caller's batch -------------------------------------------------------------------------
    def put_region(self, batch: WriteBatch, region: Region) -> None:
        batch.put(_REGION + _key_id(region.region_id), encode_region(region), self.family)

    def put_applied(self, batch: WriteBatch, region_id: int, state: ApplyState) -> None:
        batch.put(applied_key(region_id), encode_applied(state), self.family)

    def delete_applied(self, batch: WriteBatch, region_id: int) -> None:
        batch.delete(applied_key(region_id), self.family)

    def put_frozen(self, batch: WriteBatch, region_id: int, frozen: Frozen | None) -> None:
        """Record that the region is frozen for a merge or, if `frozen` is None, that it serves again."""
        record = None if frozen is None else _encode_merge(_KIND_FROZEN, frozen)
        self.put_records(batch, [(_FROZEN + _key_id(region_id), record)])

    def forget_merge(self, batch: WriteBatch, source_id: int) -> None:
        batch.delete(_MERGED + _key_id(source_id), self.family)

    def put_records(self, batch: WriteBatch, records: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Add (key, value) records to `batch`. A value of None is a delete."""
        for key, value in records:
            if value is None:
                batch.delete(key, self.family)
            else:
                batch.put(key, value, self.family)

    def end_records(self, tombstone: Region | None, frozen: Frozen) -> list[tuple[bytes, bytes | None]]:
        """Return the records which say that a region was merged away. `tombstone` is None if it was never here.

        Its unpublished events are deleted, because the meta-root already knew its last descriptor.
        """
        region_id = frozen.merge.source_id
        records: list[tuple[bytes, bytes | None]] = [
            (_MERGED + _key_id(region_id), _encode_merge(_KIND_MERGED, frozen)),
        ]
        if tombstone is not None:
            records.append((_REGION + _key_id(region_id), encode_region(tombstone)))
            records += [(prefix + _key_id(region_id), None) for prefix in (_APPLIED, _FROZEN)]
            records += [(key, None) for key in self.family.scan(prefix=_EVENT + _key_id(region_id), values=False)]
        return records

    def forget_lost(self, batch: WriteBatch, region_id: int) -> None:
        batch.delete(_LOST + _key_id(region_id), self.family)
        batch.delete(_WANTED + _key_id(region_id), self.family)

    def put_address(self, batch: WriteBatch, store_id: int, address: str) -> None:
        batch.put(_ADDRESS + _key_id(store_id), encode_record(_KIND_ADDRESS, address.encode()), self.family)

    def put_event(self, batch: WriteBatch, region: Region, event: RootEvent) -> None:
        """Add an unpublished event to `batch`. `region` is the descriptor after the change."""
        batch.put(event_key(region.region_id, region.epoch), encode_event(event), self.family)

    def delete_event(self, batch: WriteBatch, region_id: int, epoch: RegionEpoch) -> None:
        batch.delete(event_key(region_id, epoch), self.family)

    def snapshot_records(
        self, region: Region, state: ApplyState, gap: Region | None
    ) -> list[tuple[bytes, bytes | None]]:
        """Return the records to ingest with a snapshot, which make its region hosted. A value of None is a delete.

        `gap` is the range, if any, that the region has given up to children that were never created here.
        """
        region_id = region.region_id
        records: list[tuple[bytes, bytes | None]] = [
            (applied_key(region_id), encode_applied(state)),
            (_REGION + _key_id(region_id), encode_region(region)),
            (_FROZEN + _key_id(region_id), None),  # a frozen region sends no snapshots
        ]
        if gap is not None:
            records.append((_GAP + _key_id(region_id), encode_region(gap, _KIND_GAP)))
        return records

    def write_heartbeat_number(self, number: int) -> None:
        """Record the number. It is durable after the next sync of the database."""
        batch = WriteBatch()
        self.put_records(batch, [(_HEARTBEAT_KEY, encode_number(_KIND_HEARTBEAT, number))])
        self._db.write(batch, sync=False)

    # -- durable on return --------------------------------------------------------------------------------------------
    @contextmanager
    def durably(self) -> Iterator[WriteBatch]:
        """Yield a new batch, and write and sync it at the end of the block."""
        batch = WriteBatch()
        yield batch
        self._db.write(batch, sync=True)

    def _save(self, records: Mapping[bytes, bytes | None]) -> None:
        with self.durably() as batch:
            self.put_records(batch, records.items())

    def save_ident(self, ident: StoreIdent) -> None:
        """Record the store's id and address. `save_identity` records its place in the cluster."""
        body = ident.store_id.to_bytes(_ID_BYTES, "little") + ident.address.encode()
        self._save({_STORE_KEY: encode_record(_KIND_STORE, body)})

    def save_addresses(self, addresses: dict[int, str]) -> None:
        with self.durably() as batch:
            for store_id, address in addresses.items():
                self.put_address(batch, store_id, address)

    def save_coordinators(self, addresses: Sequence[str]) -> None:
        self._save({_COORDINATORS_KEY: encode_record(_KIND_COORDINATORS, " ".join(addresses).encode())})

    def save_identity(self, identity: StoreIdentity) -> None:
        self._save({_IDENTITY_KEY: encode_identity(identity)})

    def save_vote_promise(self, promise_ns: int) -> None:
        self._save({_PROMISE_KEY: encode_promise(promise_ns)})

    def save_converted(self) -> None:
        """Record that the cluster has the newest format, and therefore all earlier ones."""
        self._save(dict.fromkeys(_FORMAT_KEYS, b""))

    def save_drains(self, wanted: bool) -> None:
        self._save({_DRAINS_KEY: b"" if wanted else None})

    def save_must_reindex(self, wanted: bool) -> None:
        self._save({_REINDEX_KEY: b"" if wanted else None})

    def save_lost(self, replicas: Sequence[LostReplica]) -> None:
        records: dict[bytes, bytes | None] = {}
        for replica in replicas:
            key = _key_id(replica.region_id)
            records[_LOST + key] = encode_lost(replica)
            records[_WANTED + key] = None if replica.wanted is None else encode_region(replica.wanted, _KIND_WANTED)
        self._save(records)

    def save_start(self, store_id: int, incarnation: int) -> None:
        self._save({_STARTED + _key_id(store_id): encode_number(_KIND_STARTED, incarnation)})

    def save_gap(self, gap: Region) -> None:
        self._save({_GAP + _key_id(gap.region_id): encode_region(gap, _KIND_GAP)})

    def delete_gaps(self, region_ids: Sequence[int]) -> None:
        self._save({_GAP + _key_id(region_id): None for region_id in region_ids})

    def delete_lost(self, region_id: int) -> None:
        self._save({_LOST + _key_id(region_id): None, _WANTED + _key_id(region_id): None})


def _key_id(number: int) -> bytes:
    """Encode an id for a key. It is big-endian, so that the records sort by their ids."""
    return number.to_bytes(_ID_BYTES, "big")


def _text(data: bytes, what: str) -> str:
    with _decoding(what):
        return data.decode()
