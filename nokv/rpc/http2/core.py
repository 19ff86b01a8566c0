"""The HTTP/2 state machine of one connection, and the callbacks for its streams. Pure: it does no IO.

The state machine itself is compiled, in nokv/_ext/rpc/http2.pyx.
"""

from enum import IntEnum
from typing import Protocol

from nokv._ext.rpc.http2 import PREFACE, Core, Stream

__all__ = ["PREFACE", "Core", "ErrorCode", "Handler", "Headers", "Stream", "encode_headers"]

Headers = list[tuple[str, str]]


class ErrorCode(IntEnum):
    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Handler(Protocol):
    """The callbacks of one stream. None is called after `on_failure`."""

    def on_headers(self, headers: Headers) -> None:
        """Receive the response headers, or later the trailers."""

    def on_message(self, message: bytes) -> None: ...

    def on_end(self) -> None:
        """Called when the peer has ended its side of the stream."""

    def on_oversize(self, size: int) -> None:
        """Called in place of a message of `size` bytes that exceeds the limit. The handler must end the stream."""

    def on_drained(self) -> None:
        """Called when the data that was waiting for the peer's window has been sent."""

    def on_failure(self, code: int, why: str) -> None:
        """Called when the stream is reset. `code` is an HTTP/2 error code, or -1 if the connection was lost."""


def encode_headers(headers: Headers) -> bytes:
    """Encode headers as HPACK literals without indexing. Raises UnicodeEncodeError if one is not ASCII."""
    out = bytearray()
    for pair in headers:
        out.append(0)  # a literal with a new name (RFC 7541, 6.2.2)
        for text in pair:
            raw = text.encode("ascii")
            size = len(raw)
            # A length has seven bits. If all are set, the remainder follows in base 128 (RFC 7541, 5.1).
            if size < 127:
                out.append(size)
            else:
                out.append(127)
                size -= 127
                while size > 127:
                    out.append(size & 127 | 128)
                    size >>= 7
                out.append(size)
            out += raw
    return bytes(out)
