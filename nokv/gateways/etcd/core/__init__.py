"""etcd's state machine: revisions, transactions, compaction, leases, watches, users and members.

Pure: the caller supplies the time, the order of requests and the storage (`rows.Source`). Requests arrive as parsed
messages, responses are returned as protobuf bytes, and the state is kept in rows
(docs/internals/formats/etcd_store.md). Read `machine.py` first, then `keyspace.py`.
"""
