"""The meta-root: a replicated log of typed events that holds the cluster's metadata, called the rooted truth.

This package has the events, the state that results from applying them, the Raft replica, its gRPC service and its
client. Routing views belong to the coordinator, and user data to the raftstore. Read `state.py` first, then
`region_events.py`.
"""
