"""Encodes and decodes gRPC's HTTP/2 headers: metadata, timeouts and the final status."""

import base64
import binascii
import os
import re
import sys
from collections.abc import Iterable
from urllib.parse import quote, unquote

from nokv.rpc.http2.core import Headers, encode_headers
from nokv.rpc.http2.status import StatusCode

Metadata = tuple[tuple[str, str | bytes], ...]

WINDOW_BITS = {"identity": 0, "deflate": 15, "gzip": 31}
"""The supported values of `grpc-encoding`, with zlib's `wbits` for each."""
ACCEPT_ENCODING = ("grpc-accept-encoding", ",".join(WINDOW_BITS))
DETAILS_BYTES_MAX = 4096
"""Longer status messages are truncated. gRPC libraries accept 8 KiB of trailers by default."""
PROGRAM_CHARS_MAX = 32
FIELD_OVERHEAD_BYTES = 32  # RFC 9113, section 6.5.2

_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_BY_NUMBER = {code.value[0]: code for code in StatusCode}  # The value of a code is (number, name).
# The headers that gRPC itself uses. They are not part of a call's metadata.
_OWN = frozenset({"content-type", "te", "user-agent", "grpc-timeout", "grpc-status", "grpc-message"})
_OWN |= {":method", ":scheme", ":path", ":authority", "grpc-encoding", "grpc-accept-encoding"}
_BY_HTTP_STATUS = {
    "400": StatusCode.INTERNAL,
    "401": StatusCode.UNAUTHENTICATED,
    "403": StatusCode.PERMISSION_DENIED,
    "404": StatusCode.UNIMPLEMENTED,
    **dict.fromkeys(("429", "502", "503", "504"), StatusCode.UNAVAILABLE),
}
_UNESCAPED = "".join(map(chr, range(32, 127))).replace("%", "")  # characters that need no percent-encoding


def opening(address: tuple[str, int], path: str, *, secure: bool) -> bytes:
    """Return the encoded headers with which every call of `path` at `address` starts."""
    host, port = address
    authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    scheme = "https" if secure else "http"
    headers: Headers = [(":method", "POST"), (":scheme", scheme), (":path", path), (":authority", authority)]
    headers += [("te", "trailers"), ("content-type", "application/grpc"), ("user-agent", user_agent())]
    return encode_headers(headers)


def user_agent() -> str:
    """Return a text such as "nokv (worker.py[4711])", by which a server's diagnostics name this process."""
    folder, program = os.path.split(str(sys.argv[0]) if sys.argv else "")
    if program == "__main__.py":
        program = os.path.basename(folder)
    if not program or program.startswith("-"):
        program = "python"
    safe_name = re.sub(r"[^A-Za-z0-9_.-]", "_", program[:PROGRAM_CHARS_MAX])  # A header must be plain ASCII.
    return f"nokv ({safe_name}[{os.getpid()}])"


def to_headers(metadata: Iterable[tuple[str, str | bytes]] | None) -> Headers:
    """Convert gRPC metadata to headers. Keys ending in -bin hold bytes. Raises ValueError for invalid metadata."""
    headers: Headers = []
    for key, value in metadata or ():
        if key.endswith("-bin"):
            raw = value.encode() if isinstance(value, str) else value
            value = base64.b64encode(raw).decode("ascii").rstrip("=")
        elif isinstance(value, bytes):
            value = value.decode("ascii")
        if key != key.lower() or not (key.isascii() and value.isascii() and value.isprintable()):
            raise ValueError(f"metadata {key!r} cannot be sent: {value!r}")
        headers.append((key, value))
    return headers


def from_headers(headers: Headers) -> Metadata:
    """Return the metadata in `headers`, without gRPC's own fields. Raises ValueError if a value is malformed."""
    metadata: list[tuple[str, str | bytes]] = []
    for key, value in headers:
        if key in _OWN or key.startswith(":"):
            continue
        if key.endswith("-bin"):
            padding = "=" * (-len(value) % 4)  # A sender may leave it out.
            try:
                metadata.append((key, base64.b64decode(value + padding, validate=True)))
            except binascii.Error as error:
                raise ValueError(f"metadata {key!r} is malformed: {error}") from None
        else:
            metadata.append((key, value))
    return tuple(metadata)


def timeout_header(seconds: float) -> str:
    """Format a `grpc-timeout` value, which has at most eight digits and a unit."""
    micros = max(int(min(seconds, 1e12) * 1e6), 1)  # `seconds` may be infinite
    for unit, size in (("u", 1), ("m", 1_000), ("S", 1_000_000), ("M", 60_000_000)):
        count = -(-micros // size)  # rounded up, so that the server does not give up before the client
        if count < 100_000_000:
            return f"{count}{unit}"
    return "99999999H"


def timeout_s(text: str) -> float:
    """Parse a `grpc-timeout` value into seconds. Raises ValueError if it is malformed."""
    digits, unit = text[:-1], text[-1:]
    if not (digits.isascii() and digits.isdigit()) or len(digits) > 8 or unit not in _UNITS:
        raise ValueError(f"{text!r} is not a valid timeout")
    return int(digits) * _UNITS[unit]


def list_bytes(headers: Headers) -> int:
    """Return the size of a header list as SETTINGS_MAX_HEADER_LIST_SIZE counts it."""
    return sum(len(name) + len(value) + FIELD_OVERHEAD_BYTES for name, value in headers)


def status_headers(
    code: StatusCode, details: str, metadata: Metadata | None = None, bytes_max: int = 1 << 30
) -> Headers:
    """Return the trailers of a call. The message is truncated so that they fit into `bytes_max`."""
    number, _name = code.value
    status = ("grpc-status", str(number))
    others = to_headers(metadata)

    # The limit applies after percent-encoding, so the message is cut in proportion until its encoding fits.
    room = max(0, min(DETAILS_BYTES_MAX, bytes_max - list_bytes([status, *others, ("grpc-message", "")])))
    details = details[:room]
    while len(quoted := quote(details, safe=_UNESCAPED, errors="replace")) > room:
        details = details[: len(details) * room // len(quoted)]
    return [status, ("grpc-message", quoted), *others] if quoted else [status, *others]


def status_of_other_answer(headers: Headers) -> tuple[StatusCode, str] | None:
    """Return a status for a response that is not gRPC, such as a proxy's error page, or None if it is gRPC."""
    fields = dict(headers)
    status, kind = fields.get(":status", ""), fields.get("content-type", "")
    if status != "200":
        return _BY_HTTP_STATUS.get(status, StatusCode.UNKNOWN), f"HTTP status {status[:16]!r}".replace("'", "")
    if not kind.startswith("application/grpc"):
        return StatusCode.UNKNOWN, f"the answer is not gRPC: its content type is {kind[:64]!r}"
    return None


def status_of(headers: Headers) -> tuple[StatusCode, str] | None:
    """Return the status and message in trailers, or None if `headers` are not trailers."""
    fields = dict(headers)
    if "grpc-status" not in fields:
        return None
    number = fields["grpc-status"]
    code = _BY_NUMBER.get(int(number)) if number.isascii() and number.isdigit() and len(number) < 4 else None
    return code or StatusCode.UNKNOWN, unquote(fields.get("grpc-message", ""))
