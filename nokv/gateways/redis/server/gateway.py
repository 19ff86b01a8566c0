"""The state that all connections share: the database, the settings, the clients and the statistics.

A gateway serves either a directory or a cluster. Over a directory it has `directory`, `fast_path` and `space`. Over a
cluster it has `peers` and `quota`. The others are None. The fast path is the compiled code that serves simple commands,
`space` and `quota` enforce `maxmemory`, and `peers` are the other gateways of the cluster.

A job may be discarded, so its commands must not tell other clients of their effects. They record them in their `Call`,
and the database hands that to `committed` and `answered`. These two methods deliver the messages, fail the
transactions that watch a changed key, and wake the blocked clients.
"""

import asyncio
import logging
import socket
import tempfile
import time
from collections import Counter, deque
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from nokv._ext.redis.dispatch import FastPath
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.state import Stats
from nokv.errors import NoKVError
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.core.client import PEER_REQUESTS, Client
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.core.table import every_command
from nokv.gateways.redis.core.tracking import Tracker
from nokv.gateways.redis.core.users import (
    DEFAULT_USER,
    DENIED_TO_WRITERS,
    SUBSCRIBING,
    User,
    denied_commands,
    stored_users,
)
from nokv.gateways.redis.rdb.dumping import has_expiring_fields, stored_keys
from nokv.gateways.redis.rdb.writer import write_rdb
from nokv.gateways.redis.server.cluster import ClusterDatabase
from nokv.gateways.redis.server.database import Database, DirectoryDatabase
from nokv.gateways.redis.server.peers import Peers
from nokv.gateways.redis.server.quota import ClusterQuota
from nokv.gateways.redis.server.space import DiskSpace
from nokv.gateways.redis.server.waiting import Waiting
from nokv.rpc.roles import Role, role_of_units
from nokv.server.logins import RefusedLogins

if TYPE_CHECKING:
    from nokv.server.stats import ServerStats

logger = logging.getLogger("nokv.redis")

ERROR_CODES_MAX = 128
"""Maximum number of error codes that are counted separately. A script can invent any number of them."""
RESUMPTIONS_PER_TURN = 8
"""The first throttled client moves to the end of the queue after this many resumptions."""
SLOW_US_MAX = 1 << 50
"""A higher `slowlog-log-slower-than` is cut to this, so that it fits into 64 bits as nanoseconds."""


class CommandStats(NamedTuple):
    calls: int
    ns: int
    rejected: int
    failed: int


class Sample(NamedTuple):
    """The totals at one moment. INFO computes rates from two samples."""

    time_s: float
    commands: int
    input_bytes: int
    output_bytes: int


class Gateway:
    """The state of one gateway. It belongs to the event loop on which it is created."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self.loop = asyncio.get_running_loop()
        self.database = database
        self.state = database.state
        self.run_id = self.state.random.randbytes(20).hex()
        self.began_s = self.now_s = time.monotonic()
        self.saved_s = int(time.time())

        self.last_client_id = 0
        self.clients: dict[int, Client] = {}
        self.watchers: dict[bytes, set[tuple[int, Client]]] = {}  # the watchers of absent keys, with their databases
        self.waiting = Waiting(self.loop, database)
        self.throttled_clients: list[Client] = []
        self._resumptions = 0
        self.shutdown = asyncio.Event()

        self.directory = database if isinstance(database, DirectoryDatabase) else None
        self.peers: Peers | None = None
        self.fast_path: FastPath | None = None
        self.space: DiskSpace | None = None
        self.quota: ClusterQuota | None = None
        if isinstance(database, ClusterDatabase):
            self.quota = ClusterQuota(database, self.ask_peers, self._resume_throttled)
            self.peers = Peers(database, self.waiting, self._answer_peer, self._drop_subscribers)
        elif isinstance(database, DirectoryDatabase):
            self.fast_path = FastPath(database.new_call(), database.db, self, self.watchers, self.waiting.queues)
            self.space = DiskSpace(database, self._resume_throttled)

        self.tracker = Tracker(self._report_changes)
        self.users: dict[bytes, User] = {}
        self.refused_logins = RefusedLogins()
        self.is_discovered = False  # True once a client has used this gateway as a Sentinel
        self._awaiting_sync: dict[Client, None] = {}  # the clients whose replies the next sync releases
        self._synced_sequence = 0  # the engine's sequence number at the last such sync

        self.configure(settings)
        self.reset_stats()
        database.committed = self.committed
        database.answered = self.answered

    def configure(self, settings: Settings) -> None:
        """Apply new settings, at the start or after a change."""
        self.settings = self.state.settings = settings
        self.state.events = settings.events
        self.state.slow_ns = min(settings.slow_us, SLOW_US_MAX) * 1000
        if self.directory is None:  # A cluster's commit is durable when it returns.
            settings.appendfsync = "always"
        self.syncs_first = self.directory is not None and settings.appendfsync == "always"
        if self.space is not None:
            self.space.configure()

    def request_shutdown(self) -> None:
        self.shutdown.set()

    def unready_reason(self) -> str:
        """Return why this gateway cannot serve, or "" if it can."""
        return "the gateway cannot reach its cluster" if self.peers is not None and self.peers.is_cut_off() else ""

    def other_gateways(self) -> dict[bytes, tuple[str, int]]:
        """Return the addresses at which the other gateways serve clients, by their names."""
        return {} if self.peers is None else self.peers.client_addresses

    # -- users --------------------------------------------------------------------------------------------------------
    async def load_users(self) -> bool:
        """Adopt the stored users. This is also a job for `repeat`, to which False means that it may pause."""
        self.adopt_users(await self.database.run(stored_users, writes=False))
        return False

    async def spread_users(self) -> None:
        """Load the stored users here, and have the other gateways load them too."""
        await self.load_users()
        await self.ask_peers([b"users"])

    def adopt_users(self, users: dict[bytes, User]) -> None:
        """Apply the stored users to the clients that are logged in as one of them.

        A client is disconnected if its user is gone, or if it has subscriptions and may no longer subscribe. Its open
        transaction fails if it has queued a command that is now denied."""
        if users == self.users:
            return
        self.users = users
        for client in [each for each in self.clients.values() if each.user != DEFAULT_USER]:
            if (user := users.get(client.user)) is not None:
                client.denied = denied_commands(user) | client.denied_by_role
                client.queue_failed |= any(command.name in client.denied for command, _ in client.queued or ())
            if user is None or (client.topics and not SUBSCRIBING.isdisjoint(client.denied)):
                client.drop()

    def _report_changes(self, wanted: bool) -> None:
        """Make the fast path report every change of a key while some client uses CLIENT TRACKING."""
        if self.fast_path is not None:
            self.fast_path.reports_changes = wanted

    # -- clients ------------------------------------------------------------------------------------------------------
    def admit(self, client: Client, transport: asyncio.BaseTransport) -> None:
        """Add a client, or raise the CommandError with which it is refused."""
        if len(self.clients) >= self.settings.clients_max:
            self.totals["connections_rejected"] += 1
            raise CommandError("ERR max number of clients reached")
        role = _role_of(transport.get_extra_info("peercert") or {})
        if role is None or not role.includes(Role.WRITER):
            self.totals["connections_rejected"] += 1
            self.refused_logins.log(client.address("peername"), "the certificate needs the role writer")
            raise CommandError("NOPERM the certificate needs the role writer")
        if not role.includes(Role.ADMIN):
            client.denied = client.denied_by_role = DENIED_TO_WRITERS
        self.totals["connections_accepted"] += 1
        self.clients[client.id] = client
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def remove(self, client: Client) -> None:
        del self.clients[client.id]
        self.totals["input_bytes"] += client.parser.fed_bytes
        self.totals["output_bytes"] += client.output.taken_bytes

    def schedule_fast_path(self) -> None:
        """Have the fast path serve its clients after this loop iteration."""
        assert self.fast_path is not None
        self.loop.call_soon(self.fast_path.serve_ready)

    def _resume_throttled(self) -> None:
        """Let each waiting client run one command, and the first ones as many more as there is room for.

        Clients keep their order, because a pipeline ends soonest if it need not share the room with later ones."""
        clients = self.throttled_clients
        self.throttled_clients = []
        self._resumptions += 1
        if self._resumptions % RESUMPTIONS_PER_TURN == 0:  # The first client may never run out of requests.
            clients = clients[1:] + clients[:1]
        for client in clients:
            self.loop.call_soon(client.resume)

    def _drop_subscribers(self) -> None:
        for client in list(self.clients.values()):
            if client.topics:
                client.drop()

    async def ask_peers(self, words: list[bytes]) -> list[Any]:
        """Send a request to the other gateways, and return the answers of those that know it."""
        answers = [] if self.peers is None else await self.peers.ask(words)
        return [answer for answer in answers if answer is not None]

    async def _answer_peer(self, words: list[bytes]) -> Any:
        """Answer a request of another gateway. Return None for one that this release does not know."""
        if words[0] == b"users":
            return await self.load_users()
        if words[0] == b"uses" and self.quota is not None:
            return await self.quota.ranks_for_peer(now_ms=int(words[1]), policy=words[2])
        try:
            return PEER_REQUESTS[words[0]](self, words[1:]) if words[0] in PEER_REQUESTS else None
        except CommandError:  # the asking gateway is of a later release
            return None

    # -- durability ---------------------------------------------------------------------------------------------------
    def sync(self) -> None:
        if self.directory is not None:
            self.directory.db.sync()

    def defer_until_synced(self, client: Client) -> bool:
        """Return True if the client's replies must wait for a sync. One sync serves all clients of a loop iteration."""
        assert self.directory is not None
        if self.directory.db.sequence == self._synced_sequence:
            return False
        if not self._awaiting_sync:
            self.loop.call_soon(self._sync)
        self._awaiting_sync[client] = None
        return True

    def _sync(self) -> None:
        """Sync the directory, and send the replies that have waited for that. After a failure, drop their clients."""
        assert self.directory is not None
        clients = self._awaiting_sync
        self._awaiting_sync = {}
        self._synced_sequence = self.directory.db.sequence
        try:
            self.sync()
        except (NoKVError, OSError) as error:
            logger.error("the sync has failed, so its writes are not acknowledged: %s", error)
            for client in clients:
                client.drop()
        for client in clients:
            client.flush()

    async def send_dump(self, client: Client) -> None:
        """Send an RDB file of all data, as Redis sends it to a new replica."""

        def dump(write: Any, call: Call) -> None:
            write_rdb(stored_keys(call), write, expiring_fields=has_expiring_fields(call))

        def send(data: bytes) -> None:
            asyncio.run_coroutine_threadsafe(client.send_raw(data), self.loop).result()

        # This client takes a file of unknown size, which ends with a random mark. So it is sent as it is written.
        if b"eof" in client.replication.get(b"capa", b"").split():
            mark = self.state.random.randbytes(20).hex().encode()
            await client.send_raw(b"$EOF:%b\r\n" % mark)
            await self.database.read_snapshot(partial(dump, send))
            await client.send_raw(mark)
            return
        with tempfile.TemporaryFile() as file:  # this client needs the size first
            await self.database.read_snapshot(partial(dump, file.write))
            await client.send_raw(b"$%d\r\n" % file.tell())
            file.seek(0)
            while piece := file.read(1 << 20):
                await client.send_raw(piece)

    # -- after a commit -----------------------------------------------------------------------------------------------
    def committed(self, call: Call) -> None:
        """Apply the effects of a commit that must precede its replies."""
        self.state.expired_keys += len(call.expired)
        self.state.changes += len(call.changed)
        if self.peers is not None:
            self.peers.committed(call)
        else:
            for message in call.messages:
                self.state.subscriptions.deliver(message.topic, message.payload)
        if (limit := self.space or self.quota) is not None:
            limit.committed(call)

        # Fail the transactions that watch a changed key.
        if self.watchers:
            for db, key in call.changed:
                if key is None:  # EXEC itself notices a change of a whole database.
                    continue
                for watched_db, client in self.watchers.get(key, ()):
                    client.watch_failed |= db == watched_db

        for words, us, sender in call.slow:
            self.log_slow(words, us, sender)

    def answered(self, call: Call) -> None:
        """Apply the effects of a commit that must follow its replies."""
        if self.tracker.sessions:  # after the replies, which may hold a value that the same unit has replaced
            self.tracker.invalidate([key for _, key in call.changed + call.expired], call.client)
        if queues := self.waiting.queues:
            changed = call.changed + call.expired
            # The key None stands for a whole database, which has been flushed or replaced.
            everything = any(key is None for _, key in changed)
            self.waiting.wake(list(queues) if everything else [(db, key) for db, key in changed if key is not None])

    # -- statistics ---------------------------------------------------------------------------------------------------
    def log_slow(self, words: list[bytes], us: int, client: Client | None) -> None:
        if client is not None:
            address, name = client.address("peername"), client.labels.get("name", "")
            self.state.slow_log.add(words, int(time.time()), us, address, name, self.settings.slow_entries_max)

    def count_error(self, error: CommandError) -> None:
        """Count an error reply under its first word, or under ERR if that word cannot be a code."""
        self.totals["errors_total"] += 1
        word, _, _ = str(error)[:32].partition(" ")
        code = word if word.isascii() and word.isalnum() else "ERR"
        if code in self.errors or len(self.errors) < ERROR_CODES_MAX:
            self.errors[code] += 1

    def reset_stats(self) -> None:
        self.state.stats = Stats()
        self.state.expired_keys = self.state.evicted_keys = self.database.conflicts = 0
        self.errors: Counter[str] = Counter()
        self.totals = dict.fromkeys(("errors_total", "connections_accepted", "connections_rejected"), 0)
        # `sample` adds the counts of the open connections, so these begin below zero by as much.
        self.totals["input_bytes"] = -sum(client.parser.fed_bytes for client in self.clients.values())
        self.totals["output_bytes"] = -sum(client.output.taken_bytes for client in self.clients.values())
        self.samples: deque[Sample] = deque(maxlen=4)

    def sample(self) -> Sample:
        """Return the present totals. Any thread may call this, so it copies the list of clients."""
        clients = list(self.clients.values())
        return Sample(
            time.monotonic(),
            sum(stats.calls for stats in self.command_stats().values()),
            self.totals["input_bytes"] + sum(client.parser.fed_bytes for client in clients),
            self.totals["output_bytes"] + sum(client.output.taken_bytes for client in clients),
        )

    def command_stats(self) -> dict[str, CommandStats]:
        """Return the counters of each command that was used, by its name."""
        every = {command.name: CommandStats(*self.state.stats.of_command(command.index)) for command in every_command()}
        return {name: stats for name, stats in every.items() if stats.calls or stats.rejected}

    def stats(self) -> ServerStats:
        calls = {name: counts.calls for name, counts in self.command_stats().items()}
        metrics = {name: count for name, count in self.totals.items() if not name.endswith("_bytes")} | {
            "commands_total": sum(calls.values()),
            "conflicts_total": self.database.conflicts,
            "cut_off": int(bool(self.unready_reason())),
            "connections_active": len(self.clients),
            "connections_blocked": sum(client.wait is not None for client in list(self.clients.values())),
        }
        return {"redis": metrics | {"commands_per_operation": calls}}


def _role_of(certificate: dict[str, Any]) -> Role | None:
    """Return the role that a client's certificate names in its organizational units."""
    fields = (field for part in certificate.get("subject", ()) for field in part)
    return role_of_units(value for name, value in fields if name == "organizationalUnitName")
