"""Backups and other copies of data. Read create.py first.

The public functions are in `create`, `follow`, `restore` (with `verify`), `prune` and `catalog` (docs/guide/backup.md).

    create.py     backs up a directory, a cluster (cluster.py) or an etcd member (etcd.py)
    cluster.py    reads a snapshot: cluster_times.py checks its timestamp, and cluster_scans.py fetches its rows
    upload.py     chooses the backup to build on, stores the files of the new one, and commits it
    changes.py    finds the rows that have changed; runs.py stores them, with an index of frames.py
    repository.py opens a repository: a folder (storage.py), or S3, GCS or Azure (objects.py, aws.py, azure.py)
    listing.py    encodes the list of one backup's files; catalog.py finds all backups and chooses one
    history.py    places a backup in a history, and decides which history of a source is the current one
    restore.py    restores or checks a backup; building.py prepares the directory
    follow.py     runs one recording.py after the other: a base, and the chain.py of changes that follows it
    tail.py       reads the changes of a directory, and cluster_tail.py those of a cluster; replay.py restores them
    encryption.py encrypts the files of any repository
    prune.py      removes old backups
    collapse.py   turns a cluster, or stopped_store.py, into a directory; bulk.py turns sorted rows into tables
    copy.py       makes any store equal to a snapshot of another; endpoints.py opens the two
    opening.py    opens a directory for a command
    transfer/     imports and exports rows, as files or from other databases
"""
