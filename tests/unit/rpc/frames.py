"""Builds and reads the frames of HTTP/2."""

import struct

from nokv.rpc.http2.core import PREFACE, Core
from tests.fuzz.http2_parsers import server

DATA, HEADERS, PRIORITY, RESET, SETTINGS, PUSH, PING, GOAWAY, WINDOW, CONTINUATION = range(10)


def frame(kind: int, flags: int, number: int, payload: bytes = b"") -> bytes:
    return struct.pack(">I", len(payload))[1:] + bytes((kind, flags)) + struct.pack(">I", number) + payload


def settings_received() -> tuple[Core, list]:
    side, heard = server()
    side.receive(PREFACE + frame(SETTINGS, 0, 0))
    side.take()
    return side, heard
