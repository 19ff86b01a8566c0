"""gRPC over HTTP/2 for asyncio, running entirely on the event loop without extra threads.

Read `core.py` first, which is the protocol without a socket. `connection.py` adds the socket and `secure.py` adds TLS.
`server.py` and `calls.py` are the server side, and `channel.py` is the client side. `metadata.py` has gRPC's headers,
`status.py` its status codes, and `web.py` serves ordinary HTTP on the same port.

See docs/internals/formats/http2.md.
"""
