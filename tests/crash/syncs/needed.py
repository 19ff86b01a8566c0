"""Every sync of a file or a directory in the product, and what fails without it. sites.py explains the names."""

# The scenario of scenarios.py that breaks a promise without the sync.
BY_SCENARIO = {
    "directory": [
        "engine/manifest/log.py:ManifestWriter.sync:1",
        "engine/sst/writing.py:write_table:1",
        "engine/tools/destroy.py:destroy:1",
        "engine/tree/versions.py:VersionSet._roll:1",
        "engine/tree/versions.py:VersionSet._write_or_discard:1",
        "engine/tree/versions.py:VersionSet.apply:1",
        "engine/wal/log.py:Wal._create:3",
        "engine/wal/log.py:Wal._sync_now:2",
        "engine/wal/log.py:Wal._sync_now:4",
        "env/files.py:MappedLogFile.sync:2",
        "env/files.py:OsFiles.makedirs:1",
        "env/files.py:OsFiles.sync_dir:1",
        "env/files.py:OsWritableFile.sync:1",
        "env/whole.py:_write_new:1",
        "env/whole.py:replace_file:1",
    ],
    "burst": [
        "engine/wal/log.py:Wal._sync_now:1",
        "engine/wal/log.py:Wal._sync_now:3",
        "env/files.py:MappedLogFile.sync:1",
    ],
    "restart": [
        "engine/tree/versions.py:VersionSet.make_durable:1",
        "engine/wal/found.py:renew:1",
        "engine/wal/found.py:renew:2",
        "env/files.py:OsFiles.sync_file:1",
    ],
    "tables": [
        "engine/directory/checkpoint.py:write_checkpoint:1",
        "engine/directory/checkpoint.py:write_manifest:1",
        "engine/sst/external.py:_copy:1",
        "engine/sst/external.py:export:1",
        "engine/sst/external.py:place:1",
    ],
    "shared": [
        "engine/shared/writer.py:SharedWriter._sync_alone:1",
    ],
    "migrate": [
        "admin/promotion/checkpoint.py:remove_checkpoint:1",
        "admin/promotion/rollback.py:_undo:1",
        "admin/promotion/seed.py:export_seed:1",
    ],
    "repair": [
        "engine/tools/repair.py:_Repair._keep_damaged_current:1",
        "engine/tools/repair.py:_Repair._move_away:1",
        "engine/tools/repair.py:_Repair._replace_log:1",
        "engine/tools/repair.py:_Repair.run:2",
    ],
    "store": [
        "env/whole.py:make_private_directory:1",
    ],
    "backup": [
        "backup/building.py:_claim:1",
        "backup/building.py:_move_up:1",
        "backup/building.py:_move_up:2",
        "backup/building.py:_move_up:3",
        "backup/building.py:_remove:1",
        "backup/storage.py:FolderStorage.delete:1",
        "backup/storage.py:_make_folder:1",
        "backup/storage.py:_sync:1",
        "backup/storage.py:write_new:1",
        "env/whole.py:replacing:1",
        "env/whole.py:replacing:2",
    ],
    "cache": [
        "cache/healing.py:replace_generation:1",
    ],
}

ANCESTRY = "tests/unit/engine/test_ancestry.py"
RARE = "tests/crash/syncs/test_rare_syncs.py"
RETENTION = "tests/crash/test_log_retention.py"
WAL = "tests/unit/engine/test_wal.py"

# The test of the gate that fails without the sync.
BY_TEST = {
    "engine/directory/cache_only.py:revoke_cache_only:1": (
        f"{RARE}::test_the_record_of_a_cache_is_gone_for_good_before_another_writer_begins"
    ),
    "engine/directory/mode.py:remove_mode:1": f"{RARE}::test_a_step_is_durable_before_the_next",
    "engine/keyversions.py:write_origin:1": f"{RARE}::test_a_step_is_durable_before_the_next",
    "engine/tree/ingest.py:link_tables:1": f"{RARE}::test_a_step_is_durable_before_the_next",
    "engine/tree/versions.py:VersionSet.make_durable:2": (
        f"{RARE}::test_on_a_full_disk_the_name_of_the_manifest_is_synced"
    ),
    "engine/wal/found.py:store_again:1": f"{RARE}::test_storing_again_ignores_the_error_of_an_earlier_write",
    "engine/wal/found.py:store_again:2": f"{RARE}::test_storing_again_ignores_the_error_of_an_earlier_write",
    "engine/wal/log.py:Wal._create:1": f"{RETENTION}::test_a_log_that_frees_what_was_not_synced_survives_any_crashes",
    "engine/wal/log.py:Wal._create:2": f"{RETENTION}::test_a_log_that_frees_what_was_not_synced_survives_any_crashes",
    "engine/wal/log.py:Wal._remove_outside:1": (
        f"{WAL}::test_a_crash_while_leftovers_are_removed_leaves_the_log_in_one_piece"
    ),
    "engine/wal/log.py:Wal._sync_cut:1": (
        f"{RARE}::test_the_cut_before_a_damaged_record_is_durable_before_records_follow"
    ),
    "engine/wal/log.py:Wal._sync_removals:1": (
        f"{RETENTION}::test_what_was_synced_behind_a_segment_that_went_unsynced_survives"
    ),
    "engine/wal/log.py:Wal._sync_nested:1": f"{RARE}::test_a_sync_inside_a_sync_is_durable",
    "engine/wal/log.py:Wal._sync_nested:2": f"{RARE}::test_a_sync_inside_a_sync_is_durable",
    "gateways/etcd/member/directory.py:Directory.leave_cluster:1": (
        f"{RARE}::test_a_member_that_leaves_its_cluster_forgets_its_identity_first"
    ),
    "cluster/metaroot/checkpoints.py:CheckpointFiles.set_aside:1": (
        f"{RARE}::test_the_checkpoints_of_a_discarded_log_stay_aside"
    ),
    "engine/directory/ancestry.py:_List.write_from:1": f"{ANCESTRY}::test_only_an_open_after_a_crash_syncs_the_list",
    **dict.fromkeys(
        (f"engine/directory/ancestry.py:make_durable:{number}" for number in (1, 2, 3)),
        f"{ANCESTRY}::test_a_backup_syncs_what_it_stores",
    ),
    "admin/promotion/seed.py:export_seed:2": f"{RARE}::test_a_step_is_durable_before_the_next",
    "cluster/raftstore/topology/snapshots.py:Staging._open_tables:1": (
        f"{RARE}::test_a_received_table_is_synced_before_its_ingest"
    ),
}

MOVED = "The target of the move has been synced, and a rename is atomic on journaling file systems."
EARLY = "The ingest syncs the table again. This sync only shortens that one."
TEMPORARY = "No start reads the folder of a snapshot."
PROBE = "It measures the disk, and stores no data."

# The reason why no promise depends on the sync.
NOT_NEEDED = {
    "backup/building.py:building:1": "The same folder is synced again before the restore returns.",
    "engine/tools/repair.py:_Repair._move_away:2": MOVED,
    "engine/tools/repair.py:_Repair._replace_log:2": MOVED,
    "engine/tools/repair.py:_Repair.run:1": "The record of the history syncs the same folder before a file is moved.",
    "engine/tools/repair.py:_Repair.run:3": MOVED,
    "env/files.py:OsFiles.open_log:1": "The log syncs a recycled file again with its header, before it uses it.",
    "gateways/etcd/member/snapshots.py:_Staging._sync:1": EARLY,
    "local/checkup.py:_sync_times_ms:1": PROBE,
    "local/checkup.py:_sync_times_ms:2": PROBE,
    "cluster/raftstore/topology/snapshots.py:Staging._open_tables:2": TEMPORARY,
    "cluster/raftstore/data/snapshot.py:export_region:1": TEMPORARY,
    "cluster/raftstore/data/snapshot.py:write_file:1": TEMPORARY,
    "server/stalls.py:_write_to_disk:1": PROBE,
}
