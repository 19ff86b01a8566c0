"""Runs Raft groups: a durable log shared by all groups, the message codec, the transport and the Ready loop.

The meta-root runs one group on this package and a store runs many; the meaning of the entries is up to them. Read
`host.py` first, which ticks the groups and handles their Ready values with one sync for all. `raftlog.py` stores the
logs in the engine's WAL, `wire.py` encodes messages, and `transport.py` sends them.
"""
