"""The compiled modules, which hold every loop that runs once per key, entry or byte. Policy stays in Python.

A module `x.pyx` has `x.pxd` beside it for other Cython modules, and `x.pyi` for type checkers. From the bottom up, the
engine consists of `threads`, `base`, `memtable`, `wal`, `sst`, `read`, `db` and `shared`. `cluster` encodes commands,
Raft messages and versions, `rpc` encodes HTTP/2, and `redis` serves the Redis server. `typed` has the codecs of
typed views, and `text` prints and parses rows. All of them use `runtime`.
"""
