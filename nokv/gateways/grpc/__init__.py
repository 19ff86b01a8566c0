"""The server of `nokv grpc`, which offers a cluster or a shared directory to programs in any language (data.proto).

It stores nothing itself. Read `service.py` first, which has the methods. `directory.py` and `cluster.py` run its
transactions, and `families.py` finds the family that a request names. `server.py` adds roles, limits, status codes and
`health.py`.
"""
