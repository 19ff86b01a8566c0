"""The interfaces of a client and of the server, for commands. `nokv/gateways/redis/server` implements both."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from nokv._ext.redis.dispatch import CommandCore
from nokv._ext.redis.parser import Parser
from nokv._ext.redis.replies import Output, Push
from nokv.gateways.redis.core.call import Reply, Request
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.core.state import GatewayState
from nokv.gateways.redis.core.tracking import Tracker, Tracking
from nokv.gateways.redis.core.users import User
from nokv.server.logins import RefusedLogins

DbKey = tuple[int, bytes]


@dataclass(frozen=True, slots=True)
class KeyVersion:
    """The state of a key at WATCH. EXEC fails if it has changed."""

    version_token: int | None
    """None if the key is absent."""
    marker: bytes | None
    """On a cluster: the id in the row that is deleted when the absent key is created."""
    swap: bytes | None
    """The id of the last SWAPDB of its database."""


@dataclass(slots=True)
class Later:
    """A reply that this function computes after the commit. A unit may run several times, but this runs once."""

    function: Callable[[Client], Reply]


@dataclass(slots=True)
class Awaited:
    """A reply that this coroutine function computes. The client's next request waits for it."""

    function: Callable[[], Awaitable[Reply]]


class BlockedCommand(Protocol):
    def end(self, reply: Reply = ...) -> None:
        """Stop waiting, and answer with `reply`. The default is the reply for a timeout."""


class Server(Protocol):
    """The gateway, as commands see it. A *gateway* is one Redis server process, and a cluster may have several."""

    state: GatewayState
    settings: Settings
    clients: dict[int, Client]
    saved_s: int
    """The Unix time that LASTSAVE returns."""
    tracker: Tracker
    users: dict[bytes, User]
    refused_logins: RefusedLogins
    is_discovered: bool
    """A client has found this gateway through the commands of Sentinel."""

    def configure(self, settings: Settings) -> None: ...
    def unready_reason(self) -> str:
        """Return why clients should go to another gateway, or ""."""

    def other_gateways(self) -> dict[bytes, tuple[str, int]]:
        """Return the addresses at which the other gateways serve clients, by their names."""

    async def spread_users(self) -> None:
        """Have this gateway and all others read the stored users again."""

    def reset_stats(self) -> None: ...
    def sync(self) -> None: ...
    def request_shutdown(self) -> None: ...
    async def ask_peers(self, words: list[bytes]) -> list[Any]:
        """Run one of PEER_REQUESTS at every other gateway, and return the answers of those that answer."""

    async def send_dump(self, client: Client) -> None:
        """Send an RDB file of all data, as Redis sends it to a new replica."""


class Client(Protocol):
    """One connection, as commands see it."""

    id: int
    db: int
    labels: dict[str, str]
    """The values of CLIENT SETNAME and CLIENT SETINFO."""
    replication: dict[bytes, bytes]
    """The options that the client has sent with REPLCONF."""
    began_s: float
    heard_s: float
    """When the client was last active. Like `began_s`, this is a reading of the monotonic clock."""
    last_command: CommandCore | None
    topics: dict[bytes, dict[bytes, None]]
    """The names of its subscriptions, by their kind."""
    closing: bool
    """No further request runs."""
    queued: list[Request] | None
    """The requests since MULTI, or None outside a transaction."""
    watched: dict[DbKey, KeyVersion]
    queue_failed: bool
    """A request since MULTI was refused, so EXEC aborts."""
    watch_failed: bool
    """A watched key is known to have changed, so EXEC runs nothing."""
    user: bytes
    denied: dict[str, str]
    """The error for each command that its user or its certificate may not run."""
    denied_by_role: dict[str, str]
    """The part of `denied` that comes from its certificate. No login lifts it."""
    tracking: Tracking | None

    @property
    def server(self) -> Server: ...
    @property
    def parser(self) -> Parser: ...
    @property
    def output(self) -> Output: ...
    @property
    def wait(self) -> BlockedCommand | None: ...
    def address(self, side: str) -> str:
        """Return the address of one end of the socket. `side` is "peername" or "sockname"."""

    def descriptor(self) -> int: ...
    def unsent_bytes(self) -> int: ...
    def idle_s(self) -> float: ...
    def push(self, message: Push) -> None: ...
    def flush(self) -> None: ...
    def drop(self) -> None:
        """Close the connection at once, without sending the remaining replies."""

    def reset(self) -> None: ...
    def resume(self) -> None: ...
    def unblock(self, reply: Reply) -> None: ...
    def announce(self, topics: list[bytes]) -> None:
        """Hold back the client's confirmation until the other gateways know that these subscriptions have changed."""

    def watch(self, versions: dict[bytes, KeyVersion]) -> None: ...
    def end_transaction(self) -> None: ...
    def settled(self, reply: Reply) -> Reply:
        """Return what is sent for the result of a command: a `Later` is computed, and an exception becomes an error."""

    async def send_raw(self, data: bytes) -> None: ...


PEER_REQUESTS: dict[bytes, Callable[[Server, list[bytes]], Any]] = {}
"""The requests between gateways, by name. An answer must be encodable as MessagePack."""


def everywhere(client: Client, request: list[bytes], own: Any, combine: Callable[[list[Any]], Reply]) -> Reply:
    """Return the reply that `combine` makes of this gateway's `own` answer and those of all other gateways."""
    if not client.server.state.has_peers:
        return combine([own])

    async def gather() -> Reply:
        return combine([own, *await client.server.ask_peers(request)])

    return Awaited(gather)
