"""Serves every method as a JSON POST under /v3/. Bytes are base64, and a stream has one JSON object per line."""

import asyncio
import base64
import json
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from http import HTTPStatus
from itertools import islice
from typing import Any

from google.protobuf import json_format

from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.front.waiting import each
from nokv.gateways.etcd.services import Services
from nokv.rpc.etcd import METHODS, EtcdMethod
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.http2.web import Response

VALUES_MAX = 20_000
"""Maximum number of values in one body, estimated from its commas and braces. Each value costs event-loop time."""
INLINE_BYTES_MAX = 32 << 10
"""A larger response is converted to JSON on a thread, so that Raft's heartbeats continue."""

# The name of the gRPC method for each route below /v3/. In the comprehensions, `n` is the part of the name that the
# route repeats in lower case: "cluster/member/add" is MemberAdd. Some lease routes also exist below "kv/".
_NAMES = {
    "kv/range": "Range",
    "kv/put": "Put",
    "kv/deleterange": "DeleteRange",
    "kv/txn": "Txn",
    "kv/compaction": "Compact",
    "watch": "Watch",
    "lease/grant": "LeaseGrant",
    "lease/keepalive": "LeaseKeepAlive",
    **{f"{old}lease/{n.lower()}": f"Lease{n}" for n in ("Revoke", "TimeToLive", "Leases") for old in ("", "kv/")},
    **{f"cluster/member/{n.lower()}": f"Member{n}" for n in ("Add", "Remove", "Update", "List", "Promote")},
    **{f"maintenance/{n.lower()}": n for n in ("Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot")},
    "maintenance/transfer-leadership": "MoveLeader",
    **{f"auth/{n.lower()}": f"Auth{n}" for n in ("Enable", "Disable", "Status")},
    "auth/authenticate": "Authenticate",
    **{f"auth/{of}/{n}".lower(): of + n for of in ("User", "Role") for n in ("Add", "Get", "List", "Delete")},
    "auth/user/changepw": "UserChangePassword",
    "auth/user/grant": "UserGrantRole",
    "auth/user/revoke": "UserRevokeRole",
    "auth/role/grant": "RoleGrantPermission",
    "auth/role/revoke": "RoleRevokePermission",
    **{f"lock/{n.lower()}": n for n in ("Lock", "Unlock")},
    **{f"election/{n.lower()}": n for n in ("Campaign", "Proclaim", "Leader", "Observe", "Resign")},
}
ROUTES = {f"/{version}/{route}": METHODS[name] for route, name in _NAMES.items() for version in ("v3", "v3beta")}

# The HTTP status for each gRPC code. All others get 500.
_STATUS = {
    StatusCode.INVALID_ARGUMENT: 400,
    StatusCode.OUT_OF_RANGE: 400,
    StatusCode.FAILED_PRECONDITION: 412,
    StatusCode.UNAUTHENTICATED: 401,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.NOT_FOUND: 404,
    StatusCode.RESOURCE_EXHAUSTED: 429,
    StatusCode.UNIMPLEMENTED: 501,
    StatusCode.UNAVAILABLE: 503,
    StatusCode.DEADLINE_EXCEEDED: 504,
}
_JSON = "application/json"
_NOT_SPACE = re.compile(r"\S")


def _encode(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _encode_in_pieces(value: Any) -> bytes:
    """Like `_encode`, but let other threads run. `json.dumps` holds the GIL until it has encoded the whole value."""
    texts, pieces = json.JSONEncoder(separators=(",", ":")).iterencode(value), []
    while piece := "".join(islice(texts, 1000)):
        pieces.append(piece.encode())
    return b"".join(pieces)


def json_response(value: Any, status: int = 200) -> Response:
    return Response(status, _encode(value), _JSON)


async def answer(services: Services, method: EtcdMethod, body: bytes, caller: Caller) -> Response:
    """Call a method with the requests in `body`, and return the HTTP response."""
    try:
        requests = read_requests(method, body)
        if method.path in services.unary:
            return Response(200, await _as_json(method, await services.call(method.path, requests[0], caller)), _JSON)
        # Some methods with one response, such as Lock, are also implemented as streams.
        answers = services.streams[method.path](each(*requests), caller)
        if not method.response_streaming:
            async with aclosing(answers):
                return Response(200, await _as_json(method, await anext(answers)), _JSON)
    except RpcError as error:
        grpc_code = error.code().value[0]  # The value of a status code begins with its number.
        failure = {"error": error.details(), "code": grpc_code, "message": error.details()}
        return json_response(failure, _STATUS.get(error.code(), 500))

    # The first line of a stream is awaited here, so that an error at its start still gets its HTTP status.
    lines = _lines(method, answers)
    first = await anext(lines, b"")
    status = json.loads(first)["error"]["http_code"] if first.startswith(b'{"error"') else 200
    return Response(status, first, _JSON, lines)


async def _as_json(method: EtcdMethod, data: bytes) -> bytes:
    """Convert an encoded response of `method` to JSON."""

    def convert(encode: Callable[[Any], bytes]) -> bytes:
        return encode(json_format.MessageToDict(method.response.FromString(data), preserving_proto_field_name=True))

    return convert(_encode) if len(data) <= INLINE_BYTES_MAX else await asyncio.to_thread(convert, _encode_in_pieces)


async def _lines(method: EtcdMethod, answers: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Yield a line for each response of a stream, and a last one for its error, as grpc-gateway does."""
    try:
        async with aclosing(answers):
            async for data in answers:
                yield b'{"result":%b}\n' % await _as_json(method, data)
    except RpcError as error:
        status = HTTPStatus(_STATUS.get(error.code(), 500))
        grpc_code = error.code().value[0]
        codes = {"grpc_code": grpc_code, "http_code": status.value}
        yield _encode({"error": {**codes, "message": error.details(), "http_status": status.phrase}}) + b"\n"


def read_requests(method: EtcdMethod, body: bytes) -> list[bytes]:
    """Convert the JSON objects in `body` to protobuf. Raises RpcError if they are not requests of `method`."""
    requests = []
    at = 0  # the end of the last object that was decoded
    decoder = json.JSONDecoder()
    try:
        if body.count(b",") + body.count(b"{") > VALUES_MAX:
            raise ValueError(f"the body has more than {VALUES_MAX} values")
        text = body.decode()
        while start := _NOT_SPACE.search(text, at):
            value, at = decoder.raw_decode(text, start.start())
            known = _known_fields(method.request.DESCRIPTOR, value)
            requests.append(json_format.ParseDict(known, method.request()).SerializeToString())
        if len(requests) > 1 and not method.request_streaming:
            raise ValueError("the method takes only one request")
    except (ValueError, RecursionError, OverflowError, json_format.Error) as error:
        raise RpcError(StatusCode.INVALID_ARGUMENT, str(error)[:300]) from None
    return requests or [b""]  # An empty body is one request with default values.


def _known_fields(message: Any, value: Any) -> dict[str, Any]:
    """Drop unknown fields and reject bad enum values and base64, as etcd does. protobuf's parser has no such mode.

    `message` is the protobuf descriptor of the JSON object `value`."""
    if not isinstance(value, dict):
        raise ValueError(f"a {message.name} must be a JSON object")
    known = {}
    for field in message.fields:
        inner = value.get(field.name, value.get(field.json_name))
        if inner is None:
            continue
        if field.message_type is not None and field.is_repeated and isinstance(inner, list):
            inner = [_known_fields(field.message_type, item) for item in inner]
        elif field.message_type is not None:
            inner = _known_fields(field.message_type, inner)
        elif field.type == field.TYPE_BYTES:
            try:
                inner = re.sub("[\r\n]", "", inner)  # The base64 program wraps its lines.
                base64.b64decode(inner, validate=True)
            except ValueError, TypeError:
                raise ValueError(f"illegal base64 data in the field {field.name}") from None
        elif field.enum_type is not None and not all(map(_may_be_enum, inner if isinstance(inner, list) else [inner])):
            raise ValueError(f"unknown value in the field {field.name}")
        known[field.name] = inner
    return known


def _may_be_enum(value: Any) -> bool:
    """Reject values that protobuf's parser mishandles: it takes true and 1.5 for 1, and fails on a lone surrogate."""
    return type(value) is int or (isinstance(value, str) and value.isascii())
