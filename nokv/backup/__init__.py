"""Copies of data: a running cluster as a fresh directory, and backups of either.

    collapse.py   a cluster, whatever its size, becomes a standalone directory as of one timestamp
    bulk.py       rows in key order become a database; equal rows become equal tables
    create.py     a directory or a cluster is copied to a place, which keeps many backups and shares their files
    place.py      what lies there, and which backup is whole (docs/formats/backup.md)
    copy.py       any store becomes equal to one moment of another; ends.py opens the two
    restore.py    reads a backup back, or only checks it

Does not own: opening databases, nor how a cluster is read (gateway).
"""
