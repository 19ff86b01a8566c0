"""Clients of engines that people already run: `etcd://` and `tikv://` (docs/engines.md).

Owns: how our verbs become the calls of each engine, and how its errors become ours. Keys and values are stored as they
are, so other clients of the engine see the same data. Does not own: the verbs themselves (`nokv/client/base.py`).
Read `base.py` first.
"""
