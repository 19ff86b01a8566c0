"""The compiled base classes of databases, families, snapshots and transactions, and the write path.

Read `db.pyx` first.
"""
