"""The open directory of a store: its engine, its Raft log, and its local records as they are kept in memory."""

from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.mvcc import MVCC_FAMILIES
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.raftstore.data.outdated import OutdatedRanges
from nokv.cluster.raftstore.data.removal import Gaps, RemovedReplicas
from nokv.cluster.raftstore.meta.former_replicas import LostReplicas, MergedRegions
from nokv.cluster.raftstore.meta.localmeta import LocalMeta, StoreIdent
from nokv.cluster.raftstore.meta.other_stores import OtherStores
from nokv.engine.db import DB
from nokv.env import Files
from nokv.errors import PreconditionFailed


class Storage:
    """The stored state of the store `store_id`, which listens at `address`. Only the store's thread changes it."""

    def __init__(self, store_id: int, address: str, db: DB, raftlog: RaftLog, files: Files) -> None:
        self.store_id = store_id
        self.address = address
        self.db = db
        self.raftlog = raftlog
        self.files = files
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        self.locked_keys = LockedKeys()
        self.locked_keys.load(db)
        meta = self.meta = LocalMeta(db, create=True)
        self.other_stores = OtherStores(store_id, address, meta)
        self.lost = LostReplicas(meta)
        self.merged = MergedRegions(meta)
        self.outdated = OutdatedRanges(db, meta)
        self.removed = RemovedReplicas(store_id, db, meta, self.outdated)
        self.gaps = Gaps(meta, raftlog, self.removed)
        self.drains = meta.drains()
        """True if the store was told to give all its replicas away. Every heartbeat reports this."""

    def check_identity(self) -> None:
        """Record the store's id and address. Raises PreconditionFailed if the directory belongs to another store."""
        known = self.meta.ident()
        if known is not None and known.store_id != self.store_id:
            raise PreconditionFailed(
                f"{self.db.path} belongs to store {known.store_id}, not to store {self.store_id}",
                hint=f"use --store-id {known.store_id}, or another directory",
            )
        if known is None or (self.address and known.address != self.address):
            self.meta.save_ident(StoreIdent(self.store_id, self.address))

    def drain(self, wanted: bool) -> None:
        """Record durably whether the store is to give all its replicas away."""
        self.meta.save_drains(wanted)
        self.drains = wanted
