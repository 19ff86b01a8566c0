"""One HTTP/2 connection without its socket, and what the owner of a call hears from it. Pure.

The connection itself is compiled: nokv/_ext/rpc/http2.pyx.
"""

from __future__ import annotations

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
    """The owner of a stream. It hears nothing after `failed`."""

    def on_headers(self, headers: Headers) -> None:
        """Of the answer, and perhaps once more at its end."""

    def on_message(self, message: bytes) -> None: ...

    def on_end(self) -> None:
        """The other side has sent everything."""

    def on_oversize(self, size: int) -> None:
        """A message of so many bytes would arrive now. The handler ends the stream."""

    def on_drained(self) -> None:
        """What waited for the other side's window has been sent."""

    def on_failure(self, code: int, why: str) -> None:
        """The stream is gone. `code` is one of HTTP/2's; -1 if the connection is gone."""


def encode_headers(headers: Headers) -> bytes:
    """Literals that no table remembers. UnicodeEncodeError if one is not ASCII."""
    out = bytearray()
    for pair in headers:
        out.append(0)
        for text in pair:
            raw = text.encode("ascii")
            size = len(raw)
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
