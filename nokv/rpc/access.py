"""Checks each caller's role (`roles.py`), and logs admin operations and refusals with the caller's identity.

The check is made once, when a call starts. The messages of a stream do not pass through this module.
"""

import logging
import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import replace
from functools import lru_cache, partial
from itertools import islice
from typing import Any, NamedTuple

from nokv.api.literal import printable
from nokv.errors import NotAllowed
from nokv.rpc.errors import control_error_form
from nokv.rpc.http2.calls import Method
from nokv.rpc.http2.status import UNPROCESSED, StatusCode
from nokv.rpc.roles import Role, role_of_units, rule_of
from nokv.rpc.transport import peer_name

logger = logging.getLogger("nokv.audit")

REQUEST_CHARS_MAX = 500
ITEMS_MAX = 8
"""Maximum number of items of a repeated field that are logged."""
NAME_CHARS_MAX = 64
_OWN_AGENT = re.compile(r"nokv \(([\w.-]+\[\d+\])\)", re.ASCII)
"""Matches the user agent of a NoKV client, such as "nokv (worker.py[4711])", and captures program and pid."""


class Caller(NamedTuple):
    """The identity of a caller. Without TLS it has no name and full rights. `role` is None for an unknown role."""

    name: str
    role: Role | None
    peer: str

    def may(self, role: Role) -> bool:
        return self.role is not None and self.role.includes(role)

    def __str__(self) -> str:
        name = self.name if self.name.isprintable() else repr(self.name)
        return f"{name} ({self.role or 'unknown role'}) at {self.peer}" if name else self.peer

    def refused(self, what: str, role: Role) -> None:
        """Log that this caller was refused `what`, which requires `role`."""
        logger.warning("%s, asked by %s: refused, it needs the role %s", what, self, role)

    def lacks(self, what: str, role: Role) -> str:
        """Return the message that tells this caller that `what` requires `role`."""
        has = f"the role {self.role}" if self.role else "an unknown role"
        return f"{what} needs the role {role}, and the certificate of {self.name!r} has {has}"


def caller_of(context: Any) -> Caller:
    """Return the identity of the caller of a gRPC call, from its certificate and its address."""
    units = context.auth_context().get("x509_organizational_unit", ())
    return Caller(peer_name(context), role_of_units(unit.decode() for unit in units), context.peer())


def client_of(context: Any) -> str:
    """Return a printable name of the calling process for diagnostics, such as "alice/worker.py[4711]@10.0.0.8".

    The name in the certificate and the address are verified. The program and its process id are the client's own claim.
    """
    user_agent = getattr(context, "user_agent", "")  # Only the contexts of our own server have it.
    return _client_name(peer_name(context), user_agent[:NAME_CHARS_MAX], context.peer())


@lru_cache(maxsize=1024)
def _client_name(certificate: str, user_agent: str, peer: str) -> str:
    address = peer.removeprefix("ipv4:").removeprefix("ipv6:")
    if match := _OWN_AGENT.match(user_agent):
        program = match[1]
        address, _, _port = address.rpartition(":")  # Without it, all connections of a process get the same name.
    else:
        program, *_ = re.split(r"[^A-Za-z0-9_.-]", user_agent)  # the first word, such as grpc-go
    who = "/".join(filter(None, (certificate[:NAME_CHARS_MAX], program)))
    return printable(f"{who}@{address}" if who else address)


def guarded(call: str, handler: Any) -> Method:
    """Wrap the gRPC handler of `call`, such as "Admin/AddPeer", with the role check and audit logging."""
    rule = rule_of(call)
    method = handler if isinstance(handler, Method) else Method.of_handler(handler)
    serve = method.behavior
    if rule.logged:
        serve = partial(_logged_stream if method.response_streaming else _logged, call, serve)

    def checked(request: Any, context: Any) -> Any:
        caller = caller_of(context)
        if caller.may(rule.role):
            return serve(request, context)

        caller.refused(call, rule.role)
        message = caller.lacks(call, rule.role)
        name, status = control_error_form(NotAllowed(message))
        hint = f"use the --tls-dir that this makes: nokv cert issue CA NAME --role {rule.role}"
        return context.abort(StatusCode[status], message, (("nokv-error", name), ("nokv-hint", hint), UNPROCESSED))

    return replace(method, behavior=checked)


async def _logged(call: str, serve: Callable[..., Any], request: Any, context: Any) -> Any:
    with _audited(call, request, context):
        return await serve(request, context)


async def _logged_stream(call: str, serve: Callable[..., Any], request: Any, context: Any) -> AsyncIterator[Any]:
    with _audited(call, request, context):
        async with aclosing(serve(request, context)) as answers:
            async for answer in answers:
                yield answer


@contextmanager
def _audited(call: str, request: Any, context: Any) -> Iterator[None]:
    """Log the start and outcome of an admin operation. The start is logged first, so that it survives a crash."""
    what = f"{call}{_shown(request)[:REQUEST_CHARS_MAX]}, asked by {caller_of(context)}"
    logger.info("%s: begun", what)
    try:
        yield
    except BaseException as error:
        logger.warning("%s: failed: %r", what, str(error) or "the call was cancelled, and may still take effect")
        raise
    logger.info("%s: done", what)


def _shown(value: Any) -> str:
    """Format a protobuf message or field on one line. Bytes may be users' keys, so only their length is shown."""
    if isinstance(value, bytes):
        return f"<{len(value)} bytes>"
    if isinstance(value, (str, int, float)):
        return repr(value)[:REQUEST_CHARS_MAX]
    if hasattr(value, "ListFields"):
        return f"({', '.join(_field(field, inner) for field, inner in value.ListFields())})"
    items = [_shown(item) for item in islice(value, ITEMS_MAX)]
    return f"[{', '.join(items)}{', ...' if len(value) > ITEMS_MAX else ''}]"


def _field(field: Any, value: Any) -> str:
    """Format a field as name=value. The value of an enum is shown by its name."""
    named = field.enum_type.values_by_number.get(value) if field.enum_type and isinstance(value, int) else None
    return f"{field.name}={named.name if named else _shown(value)}"
