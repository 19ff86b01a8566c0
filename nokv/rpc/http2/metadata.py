"""What gRPC puts into HTTP/2 headers: metadata, deadlines, the status at the end."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable
from urllib.parse import quote, unquote

from nokv.rpc.http2.core import Headers, encode_headers
from nokv.rpc.http2.status import StatusCode

__all__ = [
    "Metadata",
    "from_headers",
    "opening",
    "status_headers",
    "status_of",
    "timeout_header",
    "timeout_s",
    "to_headers",
]

Metadata = tuple[tuple[str, str | bytes], ...]

_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_BY_NUMBER = {code.value[0]: code for code in StatusCode}
_OWN = frozenset({"content-type", "te", "user-agent", "grpc-timeout", "grpc-status", "grpc-message"})
_OWN |= {":method", ":scheme", ":path", ":authority"}
_SAID = "".join(map(chr, range(32, 127))).replace("%", "")  # what a status message holds as it is


def opening(address: tuple[str, int], path: str, *, secure: bool) -> bytes:
    """The headers that every call of a method at this address begins with."""
    host, port = address
    authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    scheme = "https" if secure else "http"
    headers: Headers = [(":method", "POST"), (":scheme", scheme), (":path", path), (":authority", authority)]
    return encode_headers([*headers, ("te", "trailers"), ("content-type", "application/grpc"), ("user-agent", "nokv")])


def to_headers(metadata: Iterable[tuple[str, str | bytes]] | None) -> Headers:
    """A key that ends with -bin has bytes, any other one text. ValueError if gRPC would not carry it."""
    found: Headers = []
    for key, value in metadata or ():
        if key.endswith("-bin"):
            raw = value.encode() if isinstance(value, str) else value
            value = base64.b64encode(raw).decode("ascii").rstrip("=")
        elif isinstance(value, bytes):
            value = value.decode("ascii")
        if key != key.lower() or not (key.isascii() and value.isascii() and value.isprintable()):
            raise ValueError(f"metadata {key!r} cannot be sent: {value!r}")
        found.append((key, value))
    return found


def from_headers(headers: Headers) -> Metadata:
    """Without what belongs to gRPC itself. ValueError if a value is malformed."""
    found: list[tuple[str, str | bytes]] = []
    for key, value in headers:
        if key in _OWN or key.startswith(":"):
            continue
        if key.endswith("-bin"):
            try:
                found.append((key, base64.b64decode(value + "=" * (-len(value) % 4), validate=True)))
            except binascii.Error as error:
                raise ValueError(f"metadata {key!r} is malformed: {error}") from None
        else:
            found.append((key, value))
    return tuple(found)


def timeout_header(seconds: float) -> str:
    """At most eight digits and a unit."""
    micros = max(int(seconds * 1e6), 1)
    for unit, size in (("u", 1), ("m", 1_000), ("S", 1_000_000), ("M", 60_000_000)):
        if micros // size < 100_000_000:
            return f"{-(-micros // size)}{unit}"
    return "99999999H"


def timeout_s(text: str) -> float:
    """ValueError if it is none."""
    digits, unit = text[:-1], text[-1:]
    if not digits.isdigit() or len(digits) > 8 or unit not in _UNITS:
        raise ValueError(f"{text!r} is no timeout")
    return int(digits) * _UNITS[unit]


def status_headers(code: StatusCode, details: str, metadata: Metadata | None = None) -> Headers:
    said = [("grpc-message", quote(details, safe=_SAID))] if details else []
    return [("grpc-status", str(code.value[0])), *said, *to_headers(metadata)]


def status_of(headers: Headers) -> tuple[StatusCode, str] | None:
    """None if these headers are not the last ones."""
    said = dict(headers)
    if "grpc-status" not in said:
        return None
    number = said["grpc-status"]
    code = _BY_NUMBER.get(int(number)) if number.isdigit() else None
    return code or StatusCode.UNKNOWN, unquote(said.get("grpc-message", ""))
