"""The store's part of `nokv migrate rollback`: find out whether the cluster has changed anything, and remove the store.

It removes what `bootstrap.py` and a first start have written, without an event loop. The families that the directory
had before its promotion are never touched. The *seed* is the state in which the promotion has left the directory.
"""

from collections.abc import Iterable
from contextlib import closing

from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.command import is_part
from nokv._ext.cluster.mvcc import apply_batch
from nokv._ext.cluster.transaction import holds_records
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.mvcc import FAMILY_LOCK, FAMILY_WRITE, MVCC_FAMILIES
from nokv.cluster.raft import Entry, EntryKind
from nokv.cluster.raft.types import NO_LIMIT
from nokv.cluster.raftstore.meta.collected import read_collected
from nokv.cluster.raftstore.meta.localmeta import FAMILY_LOCAL, LocalMeta
from nokv.cluster.raftstore.offline.bootstrap import SEED_KEYS, is_of_seed
from nokv.cluster.raftstore.plans.split import is_admin
from nokv.engine import server_api
from nokv.engine.db import DB
from nokv.errors import Corruption, NotFound
from nokv.rpc.region import Peer, Region

_SCRATCH_FAMILY = 1  # for a batch that is never written


def changed_since_seed(db: DB, region_id: int, peer: Peer) -> str:
    """Describe what a cluster has changed in this directory since its promotion, or return "" if it changed nothing.

    Anything doubtful counts as a change.
    """
    # 1. The store must still have the one intact replica of the one region.
    meta = LocalMeta.find(db)
    regions = meta.all_regions() if meta is not None else []
    if meta is None or not regions:
        return "its local catalog holds no region"
    if len(regions) > 1:
        return f"it has had several regions: {', '.join(str(region.region_id) for region in regions)}"
    if found := _not_alone(regions[0], region_id, peer):
        return found
    if meta.lost_replicas():
        return "its replica has lost a part of its log"

    # 2. The cluster's families must be empty, except for the records of the seed.
    for name in MVCC_FAMILIES:
        try:
            with closing(db.family(name).scan()) as records:
                written = not all(is_of_seed(key, value) for key, value in records)
        except NotFound:
            continue
        if written:
            return "the cluster has written to it"
    if read_collected(db, region_id):
        return "the cluster has written to it, and removed old versions since"

    # 3. No change may be waiting in the Raft log.
    applied = meta.applied(region_id)
    if applied is None:
        return f"region {region_id} has no apply state"
    return _unapplied(RaftLog.open(server_api.wal_of(db)), region_id, applied.index)


def _not_alone(region: Region, region_id: int, peer: Peer) -> str:
    """Describe how `region` differs from the seed, which has all keys and only `peer`. Return "" if it does not."""
    if region.region_id != region_id or region.start_key or region.end_key:
        return f"region {region.region_id} does not hold all keys"
    others = [str(other.store_id) for other in region.peers if other.store_id != peer.store_id]
    if others:
        return f"region {region_id} has replicas on other stores: {', '.join(others)}"
    return "" if region.peers == (peer,) else f"the store has given up its replica of region {region_id}"


def _unapplied(log: RaftLog, region_id: int, applied_index: int) -> str:
    """Describe why the Raft log may hold unapplied changes, or return "" if it holds none.

    A store that was killed has its newest writes only in the Raft log.
    """
    if not log.has_group(region_id):
        return f"region {region_id} has no Raft log"
    try:
        group = log.group(region_id)
    except Corruption as error:
        return f"its Raft log is damaged: {error}"
    first = max(applied_index + 1, group.first_index())
    entries = group.entries(first, group.last_index() + 1, NO_LIMIT) if first <= group.last_index() else []
    return "its Raft log holds changes that are not applied yet" if _change_anything(entries) else ""


def _change_anything(entries: Iterable[Entry]) -> bool:
    """Return True if an entry changes data. Empty entries of new leaders and batches without writes do not."""
    for entry in entries:
        if entry.kind is not EntryKind.NORMAL:
            return True
        if not entry.data:
            continue
        if is_part(entry.data) or is_admin(entry.data) or holds_records(entry.data):
            return True
        outcome = apply_batch(entry.data, WriteBatch(), _SCRATCH_FAMILY, _SCRATCH_FAMILY)
        if outcome is None:
            return True  # A malformed entry is doubtful.
        _, commands_per_group, _ = outcome
        if any(commands_per_group):
            return True
    return False


def forget_store(db: DB) -> None:
    """Durably remove the Raft groups and the records of the store. It is safe to repeat.

    The cluster's own families stay, and are empty.
    """
    log = RaftLog.open(server_api.wal_of(db))
    for group_id in log.group_ids():
        log.remove(group_id)
    try:
        local = db.family(FAMILY_LOCAL)
    except NotFound:
        return
    batch = WriteBatch()
    for key in local.scan(values=False):
        batch.delete(key, local)
    if FAMILY_WRITE in db.families():
        for key in SEED_KEYS:
            batch.delete(key, db.family(FAMILY_WRITE))
    if FAMILY_LOCK in db.families():
        for key, value in db.family(FAMILY_LOCK).scan():
            if is_of_seed(key, value):
                batch.delete(key, db.family(FAMILY_LOCK))
    db.write(batch, sync=True)
