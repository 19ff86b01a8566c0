"""The embedded storage engine: an LSM tree with a write-ahead log, snapshots, transactions and families.

The engine owns a directory, including its lock and its `MODE.json`. A raftstore keeps its data through the engine,
which knows nothing of Raft, regions or timestamps. The hot loops are in `nokv._ext`. Read `db.py` first.
`server_api.py` has the operations that servers use beyond the public methods, and `cache_api.py` those of a cache.
"""
