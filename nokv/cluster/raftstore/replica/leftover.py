"""Reads what is left of a replica that no longer runs: its data, and the end of its log."""

from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.raft import Entry, EntryKind
from nokv.cluster.raftstore.data.outdated import OutdatedRange
from nokv.cluster.raftstore.meta.localmeta import ApplyState, LocalMeta
from nokv.cluster.raftstore.plans.merge import MergeEntry
from nokv.cluster.raftstore.plans.split import is_admin
from nokv.cluster.raftstore.replica.applier import Applier
from nokv.engine.db import DB
from nokv.errors import Corruption, InvariantError
from nokv.rpc.region import Region

REPLAY_BYTES = 4 << 20
"""The entries of a stopped replica are applied in batches of this size."""


def log_end(log: RaftLog, region_id: int, applied: ApplyState) -> tuple[int, int] | None:
    """Return the (index, term) of the last entry, or None if the log is damaged or does not continue the data."""
    if not log.has_group(region_id):
        return None
    try:
        group = log.group(region_id)
    except Corruption:
        return None
    last = group.last_index()
    if not group.first_index() - 1 <= applied.index <= last or group.term(applied.index) != applied.term:
        return None
    return last, group.term(last)


def as_outdated(applier: Applier) -> OutdatedRange:
    """Describe the data of a replica as it is now."""
    return OutdatedRange(applier.hosted_region, applier.state, applier.collected_ts, applier.counts_versions)


def apply_writes_left(db: DB, meta: LocalMeta, log: RaftLog, region: Region, state: ApplyState) -> OutdatedRange:
    """Apply the writes in the rest of a replica's log, committed or not. The replica must never run again.

    After a crash, everything since the last flush is only in that log. This stops at a split or a merge, which would
    change other replicas of a running store. Little is lost by that, because a store flushes after each of them.
    """

    def no_source(_step: MergeEntry) -> Applier:
        raise InvariantError("a merge was applied to a replica that has ended")

    applier = Applier(db, meta, region.region_id, 0, region, state, lambda _: state.conf_state, LockedKeys(), no_source)
    last_index, _ = log_end(log, region.region_id, state) or (0, 0)
    index = state.index + 1
    while index <= last_index:
        writes: list[Entry] = []
        for entry in log.group(region.region_id).entries(index, last_index + 1, REPLAY_BYTES):
            if entry.kind is EntryKind.NORMAL and is_admin(entry.data):
                last_index = 0  # This also ends the outer loop, after the writes before the entry are applied.
                break
            # A membership change becomes an empty entry, because the members no longer matter.
            writes.append(entry if entry.kind is EntryKind.NORMAL else Entry(term=entry.term, index=entry.index))
        applier.apply(writes)
        index += len(writes)
    return as_outdated(applier)
