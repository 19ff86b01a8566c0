"""Calls the members of an etcd cluster. It chooses the member, logs in, and translates each kind of failure."""

import asyncio
import os
import ssl
from typing import Any
from urllib.parse import unquote

from nokv.client.address import Address
from nokv.client.engines.base import AnswerTooLarge
from nokv.client.routing.attempt import Again, unanswered
from nokv.errors import (
    Busy,
    Corruption,
    Indeterminate,
    NoKVError,
    NotAllowed,
    NotFound,
    NotSupported,
    NotTrusted,
    PreconditionFailed,
    ReadOnly,
    Unavailable,
    UsageError,
)
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.etcd import EtcdStub
from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.tls import Tls, split_address
from nokv.rpc.transport import is_oversize

ANSWER_BYTES_MAX = 64 << 20
ATTEMPT_TIMEOUT_S = 1.0
"""If there are several members, a connection or a read moves on to the next after this time. It doubles each time."""
PASSWORD_VARIABLE = "NOKV_ETCD_PASSWORD"

_LOGIN = f"connect to etcd://USER@HOST:PORT, with the password in {PASSWORD_VARIABLE}"
_LARGE = "write less at once, or raise etcd's --max-request-bytes (1.5 MiB by default)"
_REFUSALS: tuple[tuple[str, type[NoKVError], str], ...] = (
    ("has been compacted", PreconditionFailed, "etcd has compacted that revision: read a newer one"),
    ("future revision", PreconditionFailed, "use a timestamp that this etcd gave"),
    ("too many operations", NotSupported, "write fewer keys at once, or raise etcd's --max-txn-ops (128 by default)"),
    ("request is too large", NotSupported, _LARGE),
    ("larger than max", NotSupported, _LARGE),
    ("too large lease TTL", NotSupported, "use a shorter ttl"),
    ("database space exceeded", ReadOnly, "compact and defragment etcd, then: etcdctl alarm disarm"),
    ("lease not found", NotFound, ""),
    ("permission denied", NotAllowed, "grant the user a role for these keys"),
    ("user name is empty", NotAllowed, _LOGIN),
    ("authentication failed", NotAllowed, _LOGIN),
    ("authentication is not enabled", UsageError, "leave the user out of the address"),
    ("corrupt cluster", Corruption, "etcdctl alarm list"),
)
"""The etcd errors that a retry cannot fix: a part of etcd's message, our error class, and a hint."""
_NOT_PROPOSED = ("no leader", "too many requests", "proposal dropped", "not supported for learner")
"""Parts of the messages which prove that a write has not entered etcd's log, so that it may be repeated."""
_OLD_TOKEN = ("invalid auth token", "revision of auth store is old", "revision in header is old")
"""Parts of the messages after which the client must log in again."""


class Members:
    """The connections to the members of one etcd, for one event loop. All calls go to one member until it fails."""

    def __init__(self, address: Address, tls: Tls | None) -> None:
        default_context = _system_context if address.scheme == "etcds" else None
        context = tls.client_context if tls else default_context
        self._hosts = address.hosts
        self._channels = [
            Channel(split_address(host), message_bytes_max=ANSWER_BYTES_MAX, context=context) for host in address.hosts
        ]
        self._stubs = [EtcdStub(channel) for channel in self._channels]
        self._current = 0
        self._attempt_timeout_s = ATTEMPT_TIMEOUT_S
        user, _, password = address.login.partition(":")
        password = unquote(password) or os.environ.get(PASSWORD_VARIABLE, "")
        self._login = pb.AuthenticateRequest(name=unquote(user), password=password)
        self._logging_in = asyncio.Lock()
        self._token = ""

    async def attempt(self, name: str, request: Any, deadline: float, *, write: bool) -> Any:
        """Make one call to one member, and return its answer.

        Raises Again if the call may be repeated, and Indeterminate if a write may have happened.
        """
        member = self._current
        sent = False
        loop = asyncio.get_running_loop()
        # The time at which the next member is tried. A write that was sent waits until the deadline instead, because
        # giving up would leave its outcome unknown.
        moves_on = deadline if len(self._hosts) == 1 else min(deadline, loop.time() + self._attempt_timeout_s)
        try:
            async with asyncio.timeout_at(moves_on):
                await self._channels[member].wait_for_slot()
                metadata = await self._metadata(member)
            sent = True
            timeout_s = (deadline if write else moves_on) - loop.time()
            answer = await getattr(self._stubs[member], name)(request, timeout=timeout_s, metadata=metadata)
        except TimeoutError:
            raise self._failure(member, RpcError(StatusCode.DEADLINE_EXCEEDED, "no answer"), wrote=False) from None
        except RpcError as error:
            raise self._failure(member, error, wrote=write and sent and not error.unprocessed) from None
        self._attempt_timeout_s = ATTEMPT_TIMEOUT_S
        return answer

    async def _metadata(self, member: int) -> list[tuple[str, str]]:
        """Return the headers of a call. Log in first if there is a user name and no token yet."""
        metadata = [("hasleader", "true")]  # a partitioned member then refuses at once, and we try another
        if self._login.name:
            async with self._logging_in:
                self._token = self._token or (await self._stubs[member].Authenticate(self._login)).token
            metadata.append(("token", self._token))
        return metadata

    def _failure(self, member: int, error: RpcError, *, wrote: bool) -> Exception:
        """Return the exception for a failed call, and turn to the next member if this one is at fault.

        `wrote` says that the call is a write which may have reached the member.
        """
        details = error.details()
        message = f"etcd at {self._hosts[member]}: {details.removeprefix('etcdserver: ')}"

        # 1. Failures that would be the same at every member. Only an old token is worth a retry.
        if is_oversize(details) and not wrote:
            return AnswerTooLarge(message)
        for words, kind, hint in _REFUSALS:
            if words in details:
                if wrote and kind is ReadOnly:  # etcd applies the write that exceeds its quota before it reports this
                    return Indeterminate(message, hint=f"read the key to learn whether the write happened; {hint}")
                return kind(message, hint=hint)
        if error.code() is StatusCode.UNIMPLEMENTED:
            return NotSupported(message, hint="does this address speak version 3 of etcd's API?")
        if any(words in details for words in _OLD_TOKEN):
            self._token = ""
            return Again(Unavailable(message))
        if "certificate verify failed" in details and len(self._hosts) == 1:
            return NotTrusted(message, hint="name etcd's CA in ca.crt of --tls-dir, or in SSL_CERT_FILE")

        # 2. This member is at fault. Turn to the next, unless a concurrent call has done so already.
        if self._current == member:
            self._current = (member + 1) % len(self._hosts)
            if error.code() is StatusCode.DEADLINE_EXCEEDED:
                self._attempt_timeout_s *= 2

        # 3. Repeat the call, unless it is a write that may have happened.
        if any(words in details for words in _NOT_PROPOSED):
            return Again(Busy(message))
        if wrote:
            return unanswered(message)
        return Again(Unavailable(message))

    async def close(self) -> None:
        for channel in self._channels:
            await channel.close()


def _system_context() -> ssl.SSLContext:
    """Return the TLS settings for etcds:// without a certificate folder, which trust the system's authorities."""
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # It refuses an authority that `openssl req -x509` has made.
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["h2"])
    return context
