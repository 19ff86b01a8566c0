"""A server for the etcd v3 API, running as one process or as 3 or 5 members over Raft (docs/guide/etcd.md).

`core` is the state machine, `member` replicates and stores it, and `services` has the gRPC methods. The server builds
on `nokv.cluster.multiraft`, `nokv.engine` and `nokv.rpc`, and uses no regions, stores or coordinator. Read `server.py`
first, then `core/machine.py`.
"""
