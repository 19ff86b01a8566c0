"""The type and meaning of every metric. Both `/metrics` and the manual's pages are generated from these tables.

Pure: it does no IO. A name that ends with `*` stands for a family of names. The names follow the paths in
`/debug/vars`, and `counter_name` gives the name under which a counter is exported.
"""

from functools import lru_cache

GAUGE, COUNTER, HISTOGRAM = "gauge", "counter", "histogram"

SECTIONS: dict[str, dict[str, tuple[str, str]]] = {
    "Every server": {
        "nokv_build_info": (GAUGE, "Always 1. The label `version` is the release of NoKV."),
        "nokv_disk_free_bytes": (GAUGE, "Space that the server can still use on the disk of its directory."),
        "nokv_disk_size_bytes": (GAUGE, "Size of the disk of the server's directory."),
        "nokv_tls_certificate_expiry_timestamp_seconds": (
            GAUGE,
            "Expiry of the certificate in use (`certificate` is `own`) and of its authority (`ca`). "
            "A gateway's certificate for its cluster is `cluster` and `cluster-ca`, an etcd member's separate peer "
            "certificate `peer` and `peer-ca`, and the dashboard's for browsers `https`.",
        ),
        "nokv_tls_client_certificate_expiry_timestamp_seconds": (
            GAUGE,
            "Expiry of the certificate with which the `client` at `host` has last connected, for up to 1,000 clients.",
        ),
        "nokv_tls_certificate_start_timestamp_seconds": (GAUGE, "The time from which the certificate in use is valid."),
        "nokv_tls_reload_failed": (GAUGE, "1 if the certificate files have changed and could not be loaded."),
        "nokv_connections": (GAUGE, "Open gRPC and HTTP connections of clients and members."),
        "nokv_connections_limit": (GAUGE, "The most connections that the server takes."),
        "nokv_connections_refused_total": (COUNTER, "Connections that arrived while the server was at its limit."),
        "nokv_calls_refused_total": (COUNTER, "Calls that were refused because of a limit."),
        "nokv_request_duration_seconds": (HISTOGRAM, "Time from the arrival of a request to its answer, by `method`."),
        "nokv_fsync_duration_seconds": (HISTOGRAM, "Time of one sync of the Raft log."),
        "nokv_commit_duration_seconds": (
            HISTOGRAM,
            "Time from a leader's append to its commit, for one entry of each group at a time.",
        ),
        "nokv_peer_round_trip_seconds": (
            HISTOGRAM,
            "Round trip of a ping to another Raft member, one in 10 seconds for each.",
        ),
    },
    "Stores": {
        "nokv_store_store_id": (GAUGE, "The id of this store."),
        "nokv_store_regions": (GAUGE, "Replicas that this store hosts."),
        "nokv_store_leaders": (GAUGE, "Regions that this store leads."),
        "nokv_store_leaderless": (GAUGE, "Regions on this store that have no known leader."),
        "nokv_store_problems": (GAUGE, "Problems that keep replicas of this store from working."),
        "nokv_store_catch_up_done_bytes": (GAUGE, "Bytes of snapshots that have arrived in the current catch-up."),
        "nokv_store_catch_up_left_bytes": (
            GAUGE,
            "Bytes that this store still needs to catch up, or 0 if it is level.",
        ),
        "nokv_store_catch_up_left_seconds": (GAUGE, "Estimated time until this store has caught up, or 0 if unknown."),
        "nokv_store_control_failures": (COUNTER, "Failed heartbeats to the coordinator."),
        "nokv_store_replicas_lost": (GAUGE, "Replicas that have lost their data and wait to be rebuilt."),
    },
    "Coordinators": {
        "nokv_lease_holder": (GAUGE, "1 if this coordinator holds the lease."),
        "nokv_root_lag": (GAUGE, "Revisions by which this coordinator's metadata is behind the meta-root."),
        "nokv_regions": (GAUGE, "Regions of the cluster."),
        "nokv_stores": (GAUGE, "Stores that the cluster knows."),
        "nokv_stores_down": (GAUGE, "Stores in service whose heartbeats do not reach this coordinator."),
        "nokv_disks_sync_seconds": (GAUGE, "The usual time of a sync on the store in the label `store`."),
        "nokv_disks_slow": (GAUGE, "1 while the disk of the store in the label `store` is far slower than the others."),
        "nokv_watch_history_seconds": (GAUGE, "Age of the oldest position whose changes are kept for a watcher."),
    },
    "Meta-roots": {
        "nokv_node_id": (GAUGE, "The id of this member."),
        "nokv_leader_id": (GAUGE, "The id of the leading member, or 0 if none is known."),
        "nokv_leads": (GAUGE, "1 if this member leads."),
        "nokv_revision": (GAUGE, "The newest revision."),
        "nokv_damaged_checkpoints": (GAUGE, "Checkpoints that could not be read at the start."),
    },
    "Raft": {
        "nokv_raft_groups": (GAUGE, "Raft groups in this process."),
        "nokv_raft_groups_leading": (GAUGE, "Raft groups that this process leads."),
        "nokv_raft_groups_silenced": (COUNTER, "Raft groups that were stopped because their log was lost."),
        "nokv_raft_leader_changes": (COUNTER, "New leaders that the groups of this process have seen."),
        "nokv_raft_snapshots_failed": (COUNTER, "Raft snapshots that did not reach their peer."),
    },
    "Connections between stores": {
        "nokv_transport_dropped_messages": (COUNTER, "Raft messages dropped unsent."),
        "nokv_transport_queued_bytes": (GAUGE, "Bytes of Raft messages that wait to be sent."),
        "nokv_transport_watchdog_active": (GAUGE, "1 if some peer has failed as often in a row as the threshold."),
        "nokv_transport_peers_connected": (GAUGE, "1 if a Raft stream to the peer is open."),
    },
    "The engine": {
        "nokv_engine_entries_snapshots": (GAUGE, "Open snapshots."),
        "nokv_engine_write_puts": (COUNTER, "Keys written."),
        "nokv_engine_write_deletes": (COUNTER, "Keys deleted."),
        "nokv_engine_write_bytes": (COUNTER, "Bytes written by callers."),
        "nokv_engine_write_waits": (COUNTER, "Times that a writer had to wait for a flush or a compaction."),
        "nokv_engine_write_paused_ms": (COUNTER, "Time for which writers were slowed down."),
        "nokv_engine_write_read_only": (GAUGE, "1 if the engine refuses writes, as after a disk error."),
        "nokv_engine_read_gets": (COUNTER, "Point reads."),
        "nokv_engine_read_scans": (COUNTER, "Scans begun."),
        "nokv_engine_wal_bytes": (GAUGE, "Size of the write-ahead log."),
        "nokv_engine_compaction_bytes_written": (COUNTER, "Bytes that compactions have written."),
        "nokv_engine_cache_used_bytes": (GAUGE, "Bytes in the block cache."),
        "nokv_engine_cache_hits": (COUNTER, "Reads that found their block in the cache."),
        "nokv_engine_cache_misses": (COUNTER, "Reads that did not find their block in the cache."),
        "nokv_engine_values_live_bytes": (GAUGE, "Bytes of value files that keys still refer to."),
        "nokv_engine_values_dead_bytes": (GAUGE, "Bytes of value files that no key refers to."),
        "nokv_engine_lsm_levels_bytes": (GAUGE, "Size of the level."),
        "nokv_engine_lsm_l0_files": (GAUGE, "Tables in level 0. Writers are slowed down when there are many."),
    },
    "The gRPC data server": {
        "nokv_grpc_calls": (GAUGE, "Unary calls in progress."),
        "nokv_grpc_streams": (GAUGE, "Open scans and watches."),
        "nokv_grpc_failures_*": (COUNTER, "Calls that the service has answered with the status code in the name."),
    },
    "The Redis server": {
        "nokv_redis_commands_total": (COUNTER, "Commands executed."),
        "nokv_redis_commands_per_operation_*": (COUNTER, "Executions of the command in the name."),
        "nokv_redis_errors_total": (COUNTER, "Commands answered with an error."),
        "nokv_redis_conflicts_total": (COUNTER, "Commands that were repeated after a conflict."),
        "nokv_redis_connections_accepted": (COUNTER, "Connections accepted."),
        "nokv_redis_connections_rejected": (COUNTER, "Connections refused."),
        "nokv_redis_connections_active": (GAUGE, "Open connections."),
        "nokv_redis_cut_off": (GAUGE, "1 while the gateway cannot reach its cluster."),
        "nokv_redis_connections_blocked": (GAUGE, "Connections that wait in a blocking command."),
    },
    "The dashboard": {
        "nokv_dashboard_processes": (GAUGE, "Processes that the dashboard watches."),
        "nokv_dashboard_events": (GAUGE, "Events in its timeline."),
    },
    "Local clusters": {
        "nokv_partitioned": (GAUGE, "1 while a drill cuts this process off from the network."),
    },
}
"""The metrics for operators."""

INTERNAL_SECTIONS: dict[str, dict[str, tuple[str, str]]] = {
    "Stores": {
        "nokv_store_pending_root_events": (GAUGE, "Changes of regions that the meta-root has not recorded yet."),
        "nokv_store_snapshots_exported": (COUNTER, "Region snapshots that this store has built."),
        "nokv_store_snapshots_installed": (COUNTER, "Region snapshots that this store has installed."),
        "nokv_store_outdated_ranges": (GAUGE, "Key ranges whose old data is kept until its replacement arrives."),
        "nokv_store_rejected_entries": (GAUGE, "Log entries that the current replicas refused to apply."),
        "nokv_store_incarnation": (GAUGE, "The number by which the cluster tells the starts of this store apart."),
        "nokv_store_writes_kept": (
            GAUGE,
            "Writes whose earlier versions are kept for snapshots and scans. A large one counts once per 4 KiB.",
        ),
        "nokv_store_watch_fills": (COUNTER, "Passes over the stored versions of a range to index them for a watcher."),
        "nokv_operations_ended_*": (COUNTER, "Operations of the coordinator that ended with the outcome in the name."),
        "nokv_operations_pending": (GAUGE, "Operations that the coordinator has issued and that have not ended."),
        "nokv_operations_issued": (COUNTER, "Operations that the coordinator has issued to stores."),
        "nokv_operations_*": (
            COUNTER,
            "Operations of the coordinator that this store met with the outcome in the name.",
        ),
        "nokv_admissions_*": (
            COUNTER,
            "Requests by their kind and by whether the store admitted them, both in the name.",
        ),
    },
    "Coordinators": {
        "nokv_era": (GAUGE, "The era of the coordinators' lease."),
        "nokv_served_revision": (GAUGE, "The revision of the meta-root that this coordinator's metadata reflects."),
        "nokv_reads_served": (COUNTER, "Requests for routes that this coordinator has answered."),
        "nokv_id_next": (GAUGE, "The next id that this coordinator hands out."),
        "nokv_tso_last": (GAUGE, "The last timestamp that this coordinator has handed out."),
    },
    "Meta-roots": {
        "nokv_applied_index": (GAUGE, "The index of the last Raft entry that was applied."),
        "nokv_first_revision": (GAUGE, "The oldest revision that is still kept."),
        "nokv_appends": (COUNTER, "Appends to the rooted log."),
        "nokv_refusals": (COUNTER, "Appends that the meta-root has refused."),
        "nokv_tails": (GAUGE, "Clients that follow the rooted log."),
        "nokv_checkpoint_index": (GAUGE, "The Raft index of the newest checkpoint."),
    },
    "Raft": {
        "nokv_raft_groups_quiet": (GAUGE, "Idle Raft groups, which are not ticked."),
        "nokv_raft_ticks": (COUNTER, "Ticks of the Raft clock."),
        "nokv_raft_group_ticks": (COUNTER, "Ticks, summed over the groups that were awake."),
        "nokv_raft_beats_sent": (COUNTER, "Heartbeats sent on behalf of idle groups."),
        "nokv_raft_beats_received": (COUNTER, "Heartbeats received on behalf of idle groups."),
        "nokv_raft_turns": (COUNTER, "Batches of Raft work."),
        "nokv_raft_readies": (COUNTER, "Updates of single groups that those batches held."),
        "nokv_raft_checked_reads": (COUNTER, "Reads that a leader had confirmed by a check shared with other groups."),
        "nokv_raft_saves": (COUNTER, "Writes to the Raft log."),
        "nokv_raft_syncs": (COUNTER, "Syncs of the Raft log."),
        "nokv_raft_log_records": (COUNTER, "Records written to the Raft log."),
        "nokv_raft_log_rewrites": (COUNTER, "Times that live entries were copied forward to free an old log segment."),
        "nokv_raft_messages_received": (COUNTER, "Raft messages received."),
        "nokv_raft_messages_rejected": (COUNTER, "Raft messages that no replica here could take."),
        "nokv_raft_messages_unroutable": (COUNTER, "Raft messages for a peer whose process is not known."),
        "nokv_raft_proposals_dropped": (COUNTER, "Proposals that Raft dropped, as when there is no leader."),
        "nokv_raft_snapshots_sent": (COUNTER, "Raft snapshots that a peer accepted."),
        "nokv_raft_snapshots_installed": (COUNTER, "Raft snapshots installed here."),
    },
    "Connections between stores": {
        "nokv_transport_dials": (COUNTER, "Attempts to open a Raft stream."),
        "nokv_transport_dial_failures": (COUNTER, "Attempts to open a Raft stream that failed."),
        "nokv_transport_sends": (COUNTER, "Attempts to send a batch of Raft messages."),
        "nokv_transport_successes": (COUNTER, "Batches that were sent."),
        "nokv_transport_failures": (COUNTER, "Failures to send a batch."),
        "nokv_transport_retries": (COUNTER, "Repeated attempts to send a batch."),
        "nokv_transport_retry_exhausted": (COUNTER, "Batches that were given up after the last attempt."),
        "nokv_transport_sent_messages": (COUNTER, "Raft messages sent."),
        "nokv_transport_blocked_messages": (COUNTER, "Raft messages for a peer that is blocked."),
        "nokv_transport_received_batches": (COUNTER, "Batches of Raft messages received."),
        "nokv_transport_received_messages": (COUNTER, "Raft messages in those batches."),
        "nokv_transport_rejected_batches": (COUNTER, "Received batches that were refused."),
        "nokv_transport_snapshots_*": (COUNTER, "Snapshot transfers with the outcome in the name."),
        "nokv_transport_snapshot_bytes_received": (COUNTER, "Bytes of snapshot files that have arrived."),
        "nokv_transport_queued_messages": (GAUGE, "Raft messages that wait to be sent."),
        "nokv_transport_watchdog_consecutive": (GAUGE, "The most failures in a row of any peer."),
        "nokv_transport_watchdog_threshold": (GAUGE, "Failures in a row after which a peer is reported."),
        "nokv_transport_peers_queued_messages": (GAUGE, "Raft messages that wait for the peer."),
        "nokv_transport_peers_dropped_messages": (COUNTER, "Raft messages for the peer that were dropped."),
        "nokv_transport_peers_consecutive_failures": (GAUGE, "Failures in a row to send to the peer."),
    },
    "The engine": {
        "nokv_engine_entries_memtable": (GAUGE, "Entries in the memtables."),
        "nokv_engine_entries_sequence": (GAUGE, "The sequence number of the last write."),
        "nokv_engine_entries_families": (GAUGE, "Families in the directory."),
        "nokv_engine_write_range_deletes": (COUNTER, "Ranges deleted."),
        "nokv_engine_write_batches": (COUNTER, "Write batches applied."),
        "nokv_engine_write_pauses": (COUNTER, "Times that a writer was slowed down."),
        "nokv_engine_flush_count": (COUNTER, "Memtables written to tables."),
        "nokv_engine_flush_bytes": (COUNTER, "Bytes that flushes have written."),
        "nokv_engine_flush_pending": (GAUGE, "Full memtables that wait for a flush."),
        "nokv_engine_flush_memtable_bytes": (GAUGE, "Bytes used in the active memtable."),
        "nokv_engine_flush_memtable_spare_bytes": (GAUGE, "Bytes prepared for the next memtable."),
        "nokv_engine_flush_memtable_allocated_bytes": (GAUGE, "Bytes allocated by all memtables."),
        "nokv_engine_wal_segments": (GAUGE, "Segments of the write-ahead log."),
        "nokv_engine_wal_active_segment": (GAUGE, "The number of the segment that is being written."),
        "nokv_engine_wal_appended_records": (COUNTER, "Records appended to the write-ahead log."),
        "nokv_engine_wal_appended_bytes": (COUNTER, "Bytes appended to the write-ahead log."),
        "nokv_engine_wal_syncs": (COUNTER, "Syncs of the write-ahead log."),
        "nokv_engine_wal_rotations": (COUNTER, "Times that a new segment was begun."),
        "nokv_engine_wal_freed": (COUNTER, "Segments that were no longer needed."),
        "nokv_engine_wal_recycled": (COUNTER, "Segments that were used again."),
        "nokv_engine_wal_unsynced_records": (GAUGE, "Records that are not synced yet."),
        "nokv_engine_compaction_count": (COUNTER, "Compactions finished."),
        "nokv_engine_compaction_bytes_read": (COUNTER, "Bytes that compactions have read."),
        "nokv_engine_compaction_entries_dropped": (COUNTER, "Obsolete entries that compactions have removed."),
        "nokv_engine_compaction_entries_expired": (COUNTER, "Expired entries that compactions have removed."),
        "nokv_engine_cache_capacity_bytes": (GAUGE, "Capacity of the block cache."),
        "nokv_engine_cache_point_index_bytes": (GAUGE, "Size of the hash indexes in the tables."),
        "nokv_engine_values_files": (GAUGE, "Files that hold large values."),
        "nokv_engine_values_file_bytes": (GAUGE, "Size of the value files."),
        "nokv_engine_values_written_bytes": (COUNTER, "Bytes written to value files."),
        "nokv_engine_values_rewritten_bytes": (COUNTER, "Bytes copied out of value files that were mostly dead."),
        "nokv_engine_values_removed_files": (COUNTER, "Value files removed."),
        "nokv_engine_lsm_levels_files": (GAUGE, "Tables of the level."),
        "nokv_engine_lsm_levels_entries": (GAUGE, "Entries of the level."),
        "nokv_engine_lsm_obsolete_files": (GAUGE, "Replaced files that are not removed yet."),
        "nokv_engine_lsm_next_file_number": (GAUGE, "The number that the next file gets."),
        "nokv_engine_lsm_log_number": (GAUGE, "The oldest log segment that recovery needs."),
        "nokv_engine_lsm_last_sequence": (GAUGE, "The last sequence number that the manifest records."),
        "nokv_engine_lsm_manifest_bytes": (GAUGE, "Size of the manifest."),
        "nokv_engine_lsm_flushed_bytes_written": (COUNTER, "Bytes of flushed tables that were added to the tree."),
    },
}
"""The metrics that only make sense to someone who knows the design."""
_ALL = {name: row for rows in (*SECTIONS.values(), *INTERNAL_SECTIONS.values()) for name, row in rows.items()}


@lru_cache(maxsize=4096)
def describe(name: str) -> tuple[str, str] | None:
    """Return the type and the help text of a metric, or None if the table lacks it."""
    name = name.replace("nokv_root_raft_", "nokv_raft_", 1)  # a meta-root inside a coordinator
    families = (row for pattern, row in _ALL.items() if pattern.endswith("*") and name.startswith(pattern[:-1]))
    # Try the exact name, then a family, and then the name that a meta-root's metric has outside a coordinator.
    return _ALL.get(name) or next(families, None) or _ALL.get(name.replace("nokv_root_", "nokv_", 1))


def counter_name(name: str) -> tuple[str, float]:
    """Return the name that Prometheus' conventions give a counter, and the factor that converts to its unit."""
    if name.endswith("_ms"):
        return f"{name.removesuffix('_ms')}_seconds_total", 0.001
    return f"{name.removesuffix('_total').removesuffix('_count')}_total", 1.0


def pages() -> dict[str, str]:
    """Return the text of the manual's two pages of metrics, by their paths."""
    origin = "This page is generated from `nokv/server/catalog.py`."
    for_operators = [
        "# Metrics",
        "",
        f"{origin} [Monitoring](../guide/monitoring.md) says how to use them.",
        "On Linux every server also has the usual `process_*` metrics, such as `process_resident_memory_bytes`.",
        "[Further metrics](../internals/metrics.md) show the inner workings of the servers, Raft and the engine.",
    ]
    internal = [
        "# Internal metrics",
        "",
        f"{origin} [The reference](../reference/metrics.md) has the metrics for operators.",
    ]
    return {
        "docs/reference/metrics.md": _page(for_operators, SECTIONS),
        "docs/internals/metrics.md": _page(internal, INTERNAL_SECTIONS),
    }


def _page(introduction: list[str], sections: dict[str, dict[str, tuple[str, str]]]) -> str:
    lines = list(introduction)
    for title, rows in sections.items():
        lines += ["", f"## {title}", "", "| name | type | meaning |", "|---|---|---|"]
        for name, (kind, text) in rows.items():
            as_counter, _factor = counter_name(name)
            lines.append(f"| `{as_counter if kind == COUNTER else name}` | {kind} | {text} |")
    return "\n".join(lines) + "\n"
