"""The checks that precede every call: the size limit, the caller's identity and the member's state.

The KV methods are ordinary functions with a callback, because a task would cost more than their work. All other methods
are coroutines.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from hashlib import sha256
from typing import Any

from google.protobuf.message import DecodeError, Message

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.calls import Caller, Reply, Stream, Unary
from nokv.gateways.etcd.core.commands import Op, arguments
from nokv.gateways.etcd.core.members import NO_SPACE
from nokv.gateways.etcd.member.node import EtcdNode, replied
from nokv.rpc.etcd import METHODS
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.roles import Role

log = logging.getLogger("nokv.etcd")
audit = logging.getLogger("nokv.audit")

GRPC_OVERHEAD_BYTES = 512 << 10
"""etcd's gRPC layer accepts this much more than the request size limit."""

Direct = Callable[[Any, bytes, Caller, str, Reply], None]
"""A method that takes the request, its bytes, the caller, the user and the reply. It may raise RpcError instead."""
Handler = Callable[[Any, Caller], Awaitable[bytes | Message]]
"""A coroutine method, which returns either a complete response or a message that still needs its header."""


def token_digest(token: str) -> bytes:
    """Return the digest of a token, which is all that the log and the members store."""
    return sha256(token.encode(errors="replace")).digest()


def require(caller: Caller, role: Role) -> None:
    """Raise PERMISSION_DENIED unless the caller's certificate includes `role`."""
    if caller.role is None or not caller.role.includes(role):
        audit.warning("an etcd request, asked by %r: refused, it needs the role %s", caller.common_name, role)
        raise errors.PERMISSION_DENIED()


class Gate:
    """The table of a member's methods by their paths. It wraps each method in the checks that all calls share."""

    def __init__(self, node: EtcdNode) -> None:
        self.node = node
        self.unary: dict[str, Unary] = {}
        self.streams: dict[str, Stream] = {}
        self.cold_reads = node.cold_reads
        self._tasks: set[asyncio.Task[bytes]] = set()
        self._message_bytes_max = node.config.request_bytes_max + GRPC_OVERHEAD_BYTES

    # -- methods ------------------------------------------------------------------------------------------------------
    def add_direct(self, name: str, role: Role, method: Direct) -> None:
        """Add a method that runs without a task. Only a call that has to wait for `admit` gets one.

        `role` is the role that the caller's certificate needs.
        """
        node, kind = self.node, METHODS[name].request

        async def later(request: Any, data: bytes, caller: Caller) -> bytes:
            is_local_read = name == "Range" and request.serializable  # A learner serves only these.
            user = await self.admit(caller, learners=is_local_read)
            return await replied(partial(method, request, data, caller, user))

        def unary(data: bytes, caller: Caller, reply: Reply) -> None:
            try:
                require(caller, role)
                request, user = self.parse(kind, data), self._known_user(caller)
                # `admit` has to decide if the token is unknown here, if this member is a learner or knows no leader, or
                # if the cluster has not been founded yet.
                if user is None or node.is_learner or not (node.leader_id and node.machine.roster.cluster_id):
                    self.spawn(later(request, data, caller), reply)
                else:
                    method(request, data, caller, user, reply)
            except RpcError as error:
                reply(error)

        self.unary[METHODS[name].path] = unary

    def add(self, role: Role, **handlers: Handler) -> None:
        """Add coroutine methods by their names. They need a certificate with this role."""
        for name, handler in handlers.items():
            self.unary[METHODS[name].path] = partial(self._start, name, role, handler)

    def add_stream(self, name: str, stream: Stream) -> None:
        self.streams[METHODS[name].path] = stream

    def _start(self, name: str, role: Role, handler: Handler, data: bytes, caller: Caller, reply: Reply) -> None:
        """Serve one call of a coroutine method as a task. A successful call that needs an admin is logged."""

        async def serve() -> bytes:
            require(caller, role)
            response = await handler(self.parse(METHODS[name].request, data), caller)
            if role is Role.ADMIN:
                audit.info("%s, asked by %r: done", name, self._known_user(caller, on_keys=False) or caller.common_name)
            return response if isinstance(response, bytes) else self.node.header() + response.SerializeToString()

        self.spawn(serve(), reply)

    def spawn(self, work: Coroutine[Any, Any, bytes], reply: Reply) -> None:
        """Run `work` as a task that ends with the server, and reply with its result."""

        def done(task: asyncio.Task[bytes]) -> None:
            self._tasks.discard(task)
            error = errors.STOPPED() if task.cancelled() else task.exception()
            if error is not None and not isinstance(error, RpcError):
                log.error("a request failed", exc_info=error)
                error = RpcError(StatusCode.UNKNOWN, f"{type(error).__name__}: {error}")
            reply(error or task.result())

        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(done)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    # -- checks -------------------------------------------------------------------------------------------------------
    def parse(self, kind: Any, data: bytes) -> Any:
        """Decode a request of the protobuf class `kind`. Raise gRPC's own errors if it is too large or malformed."""
        if len(data) > self._message_bytes_max:
            text = f"grpc: received message larger than max ({len(data)} vs. {self._message_bytes_max})"
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, text)
        try:
            return kind.FromString(data)
        except DecodeError as error:
            raise RpcError(StatusCode.INTERNAL, f"grpc: error unmarshalling request: {error}") from None

    async def ready(self, caller: Caller, *, learners: bool = False) -> None:
        """Wait until this member has a state to serve from. A learner raises an error unless `learners` is true."""
        node = self.node
        if node.stopped:
            raise errors.STOPPED()
        if caller.needs_leader and not node.leader_id:
            raise errors.NO_LEADER()
        await node.until(lambda: node.machine.roster.cluster_id)
        if node.is_learner and not learners:
            raise errors.NOT_FOR_LEARNER()

    async def admit(self, caller: Caller, *, admin: bool = False, learners: bool = False, on_keys: bool = True) -> str:
        """Check the caller, wait for `ready`, and return the user name, which is "" for an anonymous caller.

        With `admin`, both the certificate and the user must be an admin's. `learners` is passed to `ready`. `on_keys`
        is true for a call that works on keys or leases. As in etcd, only such a call refuses a JWT that was issued
        before the last change of the users and roles, and an `admin` call never does.
        """
        require(caller, Role.ADMIN if admin else Role.READER)
        await self.ready(caller, learners=learners)
        if self._known_user(caller) is None:
            await self.node.barrier()  # Another member may have just issued the token.

        user = self._known_user(caller, on_keys=on_keys and not admin)
        accounts = self.node.machine.accounts
        if user is None and accounts.enabled:
            raise errors.INVALID_TOKEN()
        if admin:
            accounts.check_admin(user or "")
        return user or ""

    def _known_user(self, caller: Caller, *, on_keys: bool = True) -> str | None:
        """Return the caller's user name, "" for an anonymous caller, or None if its token is not valid here."""
        if not caller.token:
            return caller.common_name if self.node.config.certificate_users else ""
        machine, web_tokens = self.node.machine, self.node.config.web_tokens
        if web_tokens is not None:
            return web_tokens.user(caller.token, machine.accounts.revision if on_keys else None)
        return machine.tokens.use(token_digest(caller.token), machine.leases.now_s, self.node.config.token_idle_s)

    def write(self, op: Op, user: str, data: bytes, reply: Reply, *, grows: bool) -> None:
        """Submit a write. If it `grows` the store beyond its quota, raise the NOSPACE alarm instead."""
        node, config = self.node, self.node.config
        if len(data) > config.request_bytes_max:
            raise errors.TOO_LARGE()
        if not grows or node.machine.keyspace.size_bytes + len(data) <= config.quota_bytes:
            node.submit(op, user, data, reply)
        else:
            is_raised = True  # The same command clears an alarm.
            alarm = arguments(config.node_id, NO_SPACE, is_raised)
            node.submit(Op.ALARM, "", alarm, lambda _: reply(errors.NO_SPACE()))
