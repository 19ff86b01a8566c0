"""Reads and writes etcd's snapshot files, to move data from and to etcd (docs/internals/formats/etcd_snapshot.md).

The state in a file is represented by `core/dump.py`. Read `snapshot.py` first.
"""
