"""The compiled parts of the Redis server: the protocol, the row format, the data structures and the Lua bridge.

Read `keyspace.pyx` first. It builds on `unit.pyx` and `heads.pyx`, and `dispatch.pyx` runs commands on it.
"""
