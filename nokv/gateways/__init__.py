"""The servers that offer NoKV's data in a protocol which other languages already speak.

`grpc` serves a directory or a cluster through the data API, and `redis` does so through Redis's protocol. `etcd` is a
replacement for an etcd cluster, with one Raft group of its own. None of them imports another.
"""
