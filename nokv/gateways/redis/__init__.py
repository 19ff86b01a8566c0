"""A server that speaks the Redis protocol, over a directory or a cluster.

The folders import downwards in this order: `server`, `commands`, `lua` and `rdb`, `core`, `storage`. Below them,
`nokv/_ext/redis` has the protocol, the row format and the most frequent commands. A request goes from
`server/connection.py` through `server/database.py` to a command, which works on a `Call`. Read `core/call.py` first.
"""
