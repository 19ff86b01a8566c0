"""The addresses of the other members, and the calls between members other than Raft's.

There are five calls (docs/internals/formats/etcd_store.md):

    Ask     returns the status of a member
    Join    asks the leader for a Raft peer id, for a member with an empty log
    Renew   asks the leader to renew leases in its memory
    Lease   asks the leader for the remaining seconds of a lease
    Hash    returns the hash of a member's data up to a revision

The *roster* is the replicated list of the members that the cluster should have.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc

from nokv.cluster.metaroot.server import ServerPorts
from nokv.cluster.multiraft.membership.decide import Report
from nokv.gateways.etcd.config import EtcdConfig, Urls
from nokv.gateways.etcd.core.commands import decode, encode
from nokv.gateways.etcd.member.directory import Directory
from nokv.rpc.callers import dial_with
from nokv.rpc.client import with_cluster
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.tls import Tls

log = logging.getLogger("nokv.etcd")

SERVICE = "nokv.v1.EtcdMember"
COMMIT_ASKS = 3
"""A call that makes its server commit an entry may take as long as this many questions."""
HASH_S = 60.0
"""Timeout of Hash, which reads all of a member's data."""


@dataclass(frozen=True, slots=True)
class Introduction:
    """Identifies the calling member.

    `directory` is the random id of its data directory. `incarnation` is a number that rises at least with each start,
    by which the others recognise an old copy of that directory. It is 0 unless the member takes part in Raft.
    """

    node_id: int
    address: str
    directory: str
    incarnation: int = 0
    extends: bool = False
    """True if the member honours the renewals that a leader has not logged. One that does not is refused."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The response to Ask. `origin` is the digest of the imported data."""

    report: Report
    directory: str
    origin: str
    applied_index: int
    token: str = ""
    """The member's --initial-cluster-token."""
    extends: bool = False
    """As in `Introduction`."""
    asker_addresses: tuple[str, ...] = ()
    """All addresses under which the member knows the asker. The roster lacks a new one until a leader records it."""


@dataclass(frozen=True, slots=True)
class Question:
    """A request. For Lease, `subject` is the lease id. For Hash it is a revision, and `compacted` is the caller's."""

    subject: int
    compacted: int = 0


@dataclass(frozen=True, slots=True)
class Admission:
    """The response to Join: a peer id, a final refusal, or neither if the caller should ask again."""

    peer_id: int = 0
    refusal: str = ""


_REQUESTS: dict[str, Any] = {"Ask": Introduction, "Join": Introduction, "Renew": list[int]}
"""The type of each method's request. The others take a Question."""


def serve_peers(server: Any, **methods: Callable[[Any], Awaitable[object]]) -> None:
    """Register the methods that other members call, by their names."""

    def handler(name: str, method: Callable[[Any], Awaitable[object]]) -> Any:
        parse = partial(decode, kind=_REQUESTS.get(name, Question))
        return grpc.unary_unary_rpc_method_handler(lambda request, _: method(request), parse, encode)

    server.add_registered_method_handlers(SERVICE, {name: handler(name, method) for name, method in methods.items()})


async def _unary(channel: Any, name: str, request: object, timeout_s: float) -> bytes:
    call = channel.unary_unary(f"/{SERVICE}/{name}", request_serializer=encode, response_deserializer=bytes)
    return bytes(await call(request, timeout=timeout_s))


class PeerCalls:
    """Calls members by their addresses, and logs each kind of failure once. `ask_s` is the timeout of a question.

    While a cluster switches to TLS, its members have different schemes. A member is called with the scheme that is
    recorded for it. If that fails, this member's own scheme is tried, because all may have switched at once.
    """

    def __init__(self, ports: ServerPorts, urls: Urls | None, ask_s: float) -> None:
        self.ask_s = ask_s
        self._ports = ports
        self._urls = urls
        self._logged_errors: dict[str, str] = {}  # the last error of each address
        self._connections: Counter[str] = Counter()  # how often `tls_for` was called for each address

    def _scheme(self, address: str) -> str:
        """Return "http" or "https" for the member at `address`, or "" if that is unknown."""
        return self._urls.schemes.get(address, "") if self._urls else ""

    def _identities(self, address: str) -> list[Tls | None]:
        """Return the certificates with which to call an address, in order. None stands for plain text."""
        own, scheme = self._ports.tls, self._scheme(address)
        if self._urls is None or not scheme:
            return [own]
        return list(dict.fromkeys([self._urls.peer_tls if scheme == "https" else None, own]))

    def tls_for(self, address: str) -> Tls | None:
        """Return the certificates for a Raft connection. Successive calls rotate through the possible ones."""
        identities, attempt = self._identities(address), self._connections[address]
        self._connections[address] += 1
        return identities[attempt % len(identities)]

    async def ask_at(self, address: str, me: Introduction) -> MemberStatus | None:
        """Return the status of the member at `address`, or None if the call fails."""
        return await self._call(address, "Ask", me, MemberStatus, self.ask_s)

    async def _call[T](self, address: str, name: str, me: Introduction, kind: type[T], timeout_s: float) -> T | None:
        """Return a member's response, or None if the call has failed."""
        try:
            return decode(await self._send(address, name, me, timeout_s), kind)
        except RpcError as error:
            if self._logged_errors.get(address) != error.details():
                self._logged_errors[address] = error.details()
                away = error.code() in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)
                log.log(logging.INFO if away else logging.WARNING, "the member at %s: %s", address, error.details())
            return None

    def _dial(self, address: str, tls: Tls | None) -> Any:
        """Open a channel with the certificates `tls`. The port's own `dial` has only those of this member."""
        ports = self._ports
        return (ports.dial if tls is ports.tls else with_cluster(dial_with(tls), ports.cluster))(address)

    async def _send(self, address: str, name: str, request: object, timeout_s: float) -> bytes:
        """Make one call on a new connection. Try the next certificates only if the member could not be reached."""
        failures = []
        for tls in self._identities(address):
            channel = self._dial(address, tls)
            try:
                return await _unary(channel, name, request, timeout_s)
            except RpcError as error:
                if error.code() is not StatusCode.UNAVAILABLE:
                    raise
                failures.append(error)
            finally:
                await channel.close(None)
        raise failures[0]


class Peers(PeerCalls):
    """Calls members by their ids. Their addresses come from the roster, from other members, or from the options."""

    def __init__(self, directory: Directory, config: EtcdConfig, ports: ServerPorts, ask_s: float) -> None:
        self.heard: dict[int, str] = {}
        """Addresses that members have announced. A member may have moved while there was no leader to record that."""
        super().__init__(ports, config.urls, ask_s)
        self._leader_id = 0  # the member that the last `renew` has called
        self._leader_channel: Any = None
        self._directory = directory
        self._configured = config.peers
        self._dialled: Counter[int] = Counter()  # how often `resolve` was called for each member

    def _scheme(self, address: str) -> str:
        members = self._directory.machine.roster.members.values()
        recorded = next((member.peer_scheme for member in members if member.peer_address == address), "")
        return recorded or super()._scheme(address)

    def known(self) -> set[int]:
        """Return the ids of all members that this one has heard of, except the removed ones."""
        roster = self._directory.machine.roster
        return {*roster.members, *self._configured, *self.heard} - roster.removed.keys()

    def addresses(self, node_id: int) -> list[str]:
        """Return a member's distinct addresses: the recorded one, the announced one, and the configured one."""
        member = self._directory.machine.roster.members.get(node_id)
        found = member.peer_address if member else "", self.heard.get(node_id), self._configured.get(node_id)
        return list(dict.fromkeys(address for address in found if address))

    def resolve(self, node_id: int) -> str | None:
        """Return an address for a Raft connection. Successive calls rotate through a member's known addresses."""
        addresses, attempt = self.addresses(node_id), self._dialled[node_id]
        self._dialled[node_id] += 1
        return addresses[attempt % len(addresses)] if addresses else None

    async def ask(self, nodes: Iterable[int], me: Introduction) -> list[MemberStatus]:
        """Return the responses of the `nodes` that answer in time, and learn missing addresses from them."""
        targets = [(node_id, address) for node_id in sorted(nodes) for address in self.addresses(node_id)]
        answers = await asyncio.gather(*(self.ask_at(address, me) for _, address in targets))
        found: dict[int, MemberStatus] = {}
        for (node_id, _), answer in zip(targets, answers, strict=True):
            # Another member may have taken over an old address, so the id in the answer is checked.
            if answer is not None and answer.report.node_id == node_id:
                found.setdefault(node_id, answer)
                for other in answer.report.roots.values():
                    if other.address and not self.addresses(other.node_id):
                        self.heard[other.node_id] = other.address
        return list(found.values())

    async def renew(self, node_id: int, lease_ids: list[int], timeout_s: float) -> list[int]:
        """Return the leader's answer to Renew, one call at a time. Raises RpcError. The connection stays open."""
        if self._leader_channel is None or self._leader_id != node_id:
            await self.close()
            if (address := self.resolve(node_id)) is None:
                return []
            self._leader_id = node_id
            preferred_tls, *_ = self._identities(address)
            self._leader_channel = self._dial(address, preferred_tls)
        try:
            return decode(await _unary(self._leader_channel, "Renew", lease_ids, timeout_s), list[int])
        except RpcError:
            await self.close()
            raise

    async def close(self) -> None:
        channel = self._leader_channel
        self._leader_channel = None
        if channel is not None:
            await channel.close(None)

    async def join(self, node_id: int, me: Introduction) -> Admission:
        """Ask the leader `node_id` for a peer id. After a failed call, the result says to ask again."""
        address = self.resolve(node_id) or ""
        return await self._call(address, "Join", me, Admission, COMMIT_ASKS * self.ask_s) or Admission()

    async def question(self, node_id: int, name: str, question: Question) -> int | None:
        """Return the member's answer to Lease or Hash, or None if it has none. Raises RpcError."""
        timeout_s = HASH_S if name == "Hash" else COMMIT_ASKS * self.ask_s
        response = await self._send(self.resolve(node_id) or "", name, question, timeout_s)
        (answer,) = decode(response, tuple[int | None])
        return answer
