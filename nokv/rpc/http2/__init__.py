"""gRPC over HTTP/2 for asyncio: one event loop, and no thread beside it.

Owns: connections, calls, and their limits (docs/formats/http2.md). Does not own: what a message means. Read `core.py`
first: the connection without its socket. `wire.py` has the socket, `secure.py` TLS on it, `server.py` and `channel.py`
the two halves of a call, `metadata.py` what gRPC puts into headers, `status.py` how a call ends. `calls.py` has the
server's calls, `web.py` ordinary HTTP on the same port.
"""
