"""HTTP/2 without a socket: frames, flow control, header blocks and the framing of gRPC messages.

Read `http2.pyx` first.
"""
