"""A server that speaks Redis, over a directory or a cluster.

Owns: how Redis' types lie in ordered keys (`layout.py`), the commands (`commands/`), and the connections. Does not own:
how a step becomes atomic and durable (`nokv/gateway/atomic.py`). A request goes from `connection.py` through
`database.py` to a command, which works on a `Call`. Read `keyspace.py` first.
"""
