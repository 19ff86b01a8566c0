"""Creates the first region of a cluster in a directory, for `nokv migrate init`.

Apart from applying the log, this is the only way to create region truth. It writes the local catalog and the Raft state
of one region with one voter, without an event loop or a coordinator. Every function is durable when it returns, and may
be called again with the same arguments.

This first state is the *seed*. Writing it *promotes* a standalone directory: its data becomes that of the region.
"""

from collections.abc import Sequence

from nokv._ext.cluster.mvcc import encode_write, versioned_key
from nokv.api.hidden import RECORDS_FAMILY
from nokv.cluster.keyspace import CATALOG_KEY, HISTORY_KEY, Catalog, Keyspace, encode_catalog
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.mvcc import FAMILY_LOCK, FAMILY_WRITE, MVCC_FAMILIES
from nokv.cluster.mvcc.fences import fence_record
from nokv.cluster.mvcc.locks import KIND_PUT
from nokv.cluster.mvcc.ranges import RangeKind, decode_range, encode_range, is_range_record
from nokv.cluster.raft import ConfState
from nokv.cluster.raftstore.data.views import promoted_record
from nokv.cluster.raftstore.meta.localmeta import RAFT_INIT_INDEX, RAFT_INIT_TERM, ApplyState, LocalMeta, StoreIdent
from nokv.engine import server_api
from nokv.engine.db import DB
from nokv.engine.server_api import declared_families
from nokv.errors import PreconditionFailed
from nokv.rpc.region import PeerRole, Region

SEED_TS = 1
"""The timestamp of a seed. Every commit is later."""
SEED_FAMILIES_KEY = versioned_key(CATALOG_KEY, SEED_TS)
"""The commit record of the catalog of the promoted families."""
_SEED_HISTORY_KEY = versioned_key(HISTORY_KEY, SEED_TS)
SEED_KEYS = (SEED_FAMILIES_KEY, _SEED_HISTORY_KEY)
"""The only commit records that a promotion writes."""


def is_of_seed(key: bytes, value: bytes) -> bool:
    """Return True if a promotion has written this record of an MVCC family."""
    if not is_range_record(value):
        return key in SEED_KEYS
    record = decode_range(key, value)
    return record.kind is RangeKind.FENCE and record.commit_ts == SEED_TS


def _conf_state(region: Region) -> ConfState:
    if len(region.peers) != 1 or region.peers[0].role is not PeerRole.VOTER:
        raise PreconditionFailed("a seed region has exactly one voter")
    return ConfState(voters=(region.peers[0].peer_id,))


def write_seed_catalog(
    db: DB, region: Region, store_id: int, families: Sequence[str] = (), history: bytes = b""
) -> None:
    """Write the store's identity, the region, its apply state, and the named `families` that the cluster will serve.

    `history` tells backups which directory the cluster continues. Declared families get a fence, and so does the
    hidden one with them. A repeated call keeps the families and the history of the first one.

    Raises PreconditionFailed if the directory already belongs to another store or holds other regions.
    """
    for name in MVCC_FAMILIES:
        db.family(name, create=True)
    meta = LocalMeta(db, create=True)
    ident = meta.ident()
    if ident is not None and ident.store_id != store_id:
        raise PreconditionFailed(f"{db.path} belongs to store {ident.store_id}, not to store {store_id}")
    present = meta.all_regions()
    if present and present != [region]:
        raise PreconditionFailed(f"{db.path} holds regions already: {[r.region_id for r in present]}")

    state = ApplyState(RAFT_INIT_INDEX, RAFT_INIT_TERM, SEED_TS, from_snapshot=True, conf_state=_conf_state(region))
    meta.save_ident(StoreIdent(store_id, ident.address if ident is not None else ""))
    meta.save_converted()
    with meta.durably() as batch:
        meta.put_region(batch, region)
        meta.put_applied(batch, region.region_id, state)
        if history and not present:
            batch.put(_SEED_HISTORY_KEY, encode_write(KIND_PUT, SEED_TS, history), db.family(FAMILY_WRITE))
        if families and not present:
            catalog = encode_catalog(Catalog({name: db.family(name).id for name in families}))
            batch.put(SEED_FAMILIES_KEY, encode_write(KIND_PUT, SEED_TS, catalog), db.family(FAMILY_WRITE))
            key, record = promoted_record(families)
            batch.put(key, record, meta.family)
            declared = declared_families(db, families)
            for name in [*declared, RECORDS_FAMILY] if declared else ():
                fence = fence_record(Keyspace(name, db.family(name).id).bounds(b"", b""), SEED_TS)
                batch.put(fence.key, encode_range(fence), db.family(FAMILY_LOCK))


def read_seed_catalog(db: DB) -> list[Region]:
    """Return the regions in the local catalog, if there is one."""
    meta = LocalMeta.find(db)
    return meta.all_regions() if meta is not None else []


def init_raft_seed(db: DB, region: Region) -> None:
    """Write the Raft state of the single voter unless it exists. Raises PreconditionFailed if another state does."""
    conf_state = _conf_state(region)
    log = RaftLog.open(server_api.wal_of(db))
    others = [group_id for group_id in log.group_ids() if group_id != region.region_id]
    if others:
        raise PreconditionFailed(f"{db.path} holds raft groups already: {others}")
    if log.has_group(region.region_id):
        check_raft_seed(db, region)
        return
    log.group(region.region_id).initialise(RAFT_INIT_INDEX, RAFT_INIT_TERM, conf_state)


def check_raft_seed(db: DB, region: Region) -> None:
    """Raise PreconditionFailed unless both the Raft log and the apply state are those of a seed."""
    log = RaftLog.open(server_api.wal_of(db))
    meta = LocalMeta.find(db)
    applied = meta.applied(region.region_id) if meta is not None else None
    if not log.has_group(region.region_id):
        raise PreconditionFailed(f"region {region.region_id} has no raft log")
    group = log.group(region.region_id)
    if applied is None:
        raise PreconditionFailed(f"region {region.region_id} has no apply state in the local catalog")

    # The log of a seed has no entries: it begins and ends at the initial index.
    _, members = group.initial_state()
    snapshot_index = group.first_index() - 1
    found = (snapshot_index, group.last_index(), group.term(group.last_index()), members)
    expected = (RAFT_INIT_INDEX, RAFT_INIT_INDEX, RAFT_INIT_TERM, _conf_state(region))
    if found != expected:
        raise PreconditionFailed(
            f"the raft log of region {region.region_id} is not a seed: {found}, expected {expected}"
        )
    if (applied.index, applied.term, applied.conf_state) != (RAFT_INIT_INDEX, RAFT_INIT_TERM, members):
        raise PreconditionFailed(f"the apply state of region {region.region_id} is not a seed: {applied}")
