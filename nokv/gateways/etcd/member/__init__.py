"""One member of an etcd cluster, which runs the state machine (`core`) on a directory and replicates it with Raft.

This package passes requests through the log, truncates the log, transfers snapshots and manages membership. The API's
methods are in `services`. Read `node.py` first.
"""
