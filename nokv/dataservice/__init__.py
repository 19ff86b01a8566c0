"""The server of `nokv grpc`, which offers a cluster or a shared directory to programs in any language (data.proto).

It uses only the interface of `nokv.api`, and stores nothing itself. Read `service.py` first, which has the six methods.
`server.py` adds roles, limits and status codes, and `families.py` finds the family that a request names.
"""
