"""Decides when the Raft logs of a store are truncated, and how far. docs/internals/execution.md has the table.

A log is never truncated above the index that the engine has flushed, because a crash loses the later changes and they
must be replayed from the log.

The budget for members that are away belongs to the store, and its logs share it in proportion to their sizes. So one
large region can use all of it.
"""

from collections.abc import Callable, Sequence

from nokv.cluster.multiraft.retention import awaits_member, needed_index
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.cluster.raftstore.options import StoreOptions
from nokv.cluster.raftstore.replica.peer import StorePeer

OUTAGE_SHARE = 0.25
"""The part of `logs_bytes_max` that members that are away may take. The rest is for those that are catching up."""

Exported = Callable[[int], int | None]
"""Returns the applied index of the outgoing snapshot of a region, or None if it has none."""


def cut_logs(peers: Sequence[StorePeer], meta: LocalMeta, options: StoreOptions, exported: Exported) -> None:
    """Truncate the logs that are too long.

    If all logs together exceed their limit, the longest are truncated first, and keep no entries for followers.
    """
    total = sum(peer.log.live_bytes for peer in peers)
    excess = total - options.logs_bytes_max
    share = OUTAGE_SHARE * options.logs_bytes_max / max(total, 1)
    if excess > 0:
        peers = sorted(peers, key=lambda peer: peer.log.live_bytes, reverse=True)
    for peer in peers:
        before = peer.log.live_bytes
        _cut_log(peer, meta, options, exported, share, crowded=excess > 0)
        excess -= before - peer.log.live_bytes


def _cut_log(
    peer: StorePeer, meta: LocalMeta, options: StoreOptions, exported: Exported, share: float, *, crowded: bool
) -> None:
    """Truncate one log. It may keep this `share` of its entries for a member that is away.

    `crowded` means that the logs of the store together exceed their limit, so that this one keeps nothing for others.
    """
    # 1. Decide whether a truncation is due. `stale` is the index up to which the log holds back old segments, or 0.
    log = peer.log
    first, last = log.first_index(), log.last_index()
    has_many_entries = last - first >= _usual_entries(options)
    has_many_bytes = log.live_bytes > options.log_bytes_max
    stale = log.stale_index()
    if not (has_many_entries or has_many_bytes or stale or (crowded and last > first)):
        return
    flushed = meta.flushed_applied(peer.region_id)
    if flushed is None:
        return  # The engine has flushed nothing of this region, so a restart needs the whole log.

    # 2. Choose the last entry to remove.
    target = flushed.index
    if not crowded:
        # Followers that are slightly behind keep the latest entries, and a member that is away keeps its share.
        wanted = peer.applied.index - options.log_entries_slack if has_many_entries else 0
        if has_many_bytes:
            wanted = max(wanted, log.suffix_start(options.log_bytes_max // 2) - 1)
        if last - first < options.log_entries_max and awaits_member(peer.raw.state, first):
            wanted = min(wanted, last - int(share * (last - first)))
        # A member that is catching up, from the log or from a snapshot, keeps everything that it still needs.
        needed = needed_index(peer.raw.state, first, exported(peer.region_id))
        target = min(target, max(wanted, stale), last if needed is None else needed)
    if target > first:
        log.compact(target, flushed.conf_state)


def logs_need_flush(peers: Sequence[StorePeer], meta: LocalMeta, options: StoreOptions) -> bool:
    """Return True if so much of a log is unflushed that the memtable should be flushed to allow its truncation."""
    # The limits are twice those at which a truncation is due.
    entries, size = 2 * _usual_entries(options), 2 * options.log_bytes_max
    for peer in peers:
        log = peer.log
        if log.last_index() - log.first_index() > entries or log.live_bytes > size:
            flushed = meta.flushed_applied(peer.region_id)
            if flushed is None or log.last_index() - flushed.index > entries:
                return True
            # The unflushed entries do not all fit into `size` bytes.
            if log.suffix_start(size, after=flushed.index) > flushed.index + 1:
                return True
    return False


def _usual_entries(options: StoreOptions) -> int:
    """Return the length at which a log is truncated if no member needs it."""
    return min(4 * options.log_entries_slack, options.log_entries_max)
