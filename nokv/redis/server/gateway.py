"""The state that all connections share: the database, the settings, the clients and the statistics."""

from __future__ import annotations

import asyncio
import logging
import socket
import tempfile
import time
from collections import Counter, deque
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv._ext.redis.dispatch import FastPath
from nokv._ext.redis.keyspace import Stats
from nokv._ext.redis.replies import CommandError
from nokv.errors import NoKVError
from nokv.redis.core.call import Call
from nokv.redis.core.client import PEER_REQUESTS, Client
from nokv.redis.core.settings import Settings
from nokv.redis.core.table import every_command
from nokv.redis.core.tracking import Tracker
from nokv.redis.core.users import DEFAULT_USER, DENIED_TO_WRITERS, SUBSCRIBING, User, denied_commands, stored_users
from nokv.redis.rdb.dumping import has_expiring_fields, stored_keys
from nokv.redis.rdb.writer import write_rdb
from nokv.redis.server.cluster import ClusterDatabase
from nokv.redis.server.database import Database, DirectoryDatabase
from nokv.redis.server.peers import Peers
from nokv.redis.server.quota import ClusterQuota
from nokv.redis.server.space import DiskSpace
from nokv.redis.server.waiting import Waiting
from nokv.rpc.roles import Role, role_of_units
from nokv.server.logins import RefusedLogins

if TYPE_CHECKING:
    from nokv.server.stats import ServerStats

logger = logging.getLogger("nokv.redis")

ERROR_CODES_MAX = 128
RESUMPTIONS_PER_TURN = 8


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
        self.is_discovered = False
        self._awaiting_sync: dict[Client, None] = {}
        self._synced_sequence = 0
        self.configure(settings)
        self.reset_stats()
        database.committed, database.answered = self.committed, self.answered

    def configure(self, settings: Settings) -> None:
        self.settings = self.state.settings = settings
        self.state.events, self.state.slow_ns = settings.events, min(settings.slow_us, 1 << 50) * 1000
        if self.directory is None:
            settings.appendfsync = "always"
        self.syncs_first = self.directory is not None and settings.appendfsync == "always"
        if self.space is not None:
            self.space.configure()

    def request_shutdown(self) -> None:
        self.shutdown.set()

    def unready_reason(self) -> str:
        return "the gateway cannot reach its cluster" if self.peers is not None and self.peers.is_cut_off() else ""

    def other_gateways(self) -> dict[bytes, tuple[str, int]]:
        return {} if self.peers is None else self.peers.client_addresses

    # -- users --------------------------------------------------------------------------------------------------------
    async def load_users(self) -> bool:
        self.adopt_users(await self.database.run(stored_users, writes=False))
        return False

    async def spread_users(self) -> None:
        await self.load_users()
        await self.ask_peers([b"users"])

    def adopt_users(self, users: dict[bytes, User]) -> None:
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
        clients, self.throttled_clients = self.throttled_clients, []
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
        answers = [] if self.peers is None else await self.peers.ask(words)
        return [answer for answer in answers if answer is not None]

    async def _answer_peer(self, words: list[bytes]) -> Any:
        if words[0] == b"users":
            return await self.load_users()
        if words[0] == b"uses" and self.quota is not None:
            return await self.quota.ranks_for_peer(int(words[1]), words[2])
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
        assert self.directory is not None
        held, self._awaiting_sync, self._synced_sequence = self._awaiting_sync, {}, self.directory.db.sequence
        try:
            self.sync()
        except (NoKVError, OSError) as error:
            logger.error("the sync has failed, so its writes are not acknowledged: %s", error)
            for client in held:
                client.drop()
        for client in held:
            client.flush()

    async def send_dump(self, client: Client) -> None:
        def dump(write: Any, call: Call) -> None:
            write_rdb(stored_keys(call), write, expiring_fields=has_expiring_fields(call))

        def send(data: bytes) -> None:
            asyncio.run_coroutine_threadsafe(client.send_raw(data), self.loop).result()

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
        self.state.expired_keys += len(call.expired)
        self.state.changes += len(call.changed)
        if self.peers is not None:
            self.peers.committed(call)
        else:
            for message in call.messages:
                self.state.subscriptions.deliver(message.topic, message.payload)
        if (limit := self.space or self.quota) is not None:
            limit.committed(call)
        if self.watchers:
            for db, key in call.changed:
                for watched_db, client in self.watchers.get(key, ()) if key is not None else ():
                    client.watch_failed |= db == watched_db
        for words, us, sender in call.slow:
            self.log_slow(words, us, sender)

    def answered(self, call: Call) -> None:
        if self.tracker.sessions:  # after the replies, which may hold a value that the same step has replaced
            self.tracker.invalidate([key for _, key in call.changed + call.expired], call.client)
        if queues := self.waiting.queues:
            changed = call.changed + call.expired
            everything = any(key is None for _, key in changed)
            self.waiting.wake(list(queues) if everything else [(db, key) for db, key in changed if key is not None])

    # -- statistics ---------------------------------------------------------------------------------------------------
    def log_slow(self, words: list[bytes], us: int, client: Client | None) -> None:
        if client is not None:
            address, name = client.address("peername"), client.labels.get("name", "")
            self.state.slow_log.add(words, int(time.time()), us, address, name, self.settings.slow_entries_max)

    def count_error(self, error: CommandError) -> None:
        self.totals["errors_total"] += 1
        code = str(error)[:32].partition(" ")[0]
        code = code if code.isascii() and code.isalnum() else "ERR"
        if code in self.errors or len(self.errors) < ERROR_CODES_MAX:
            self.errors[code] += 1

    def reset_stats(self) -> None:
        self.state.stats, self.state.expired_keys, self.database.conflicts = Stats(), 0, 0
        self.errors: Counter[str] = Counter()
        self.totals = dict.fromkeys(("errors_total", "connections_accepted", "connections_rejected"), 0)
        self.totals.update(input_bytes=0, output_bytes=0)
        self.totals.update(zip(("input_bytes", "output_bytes"), (-size for size in self.traffic()), strict=True))
        self.samples: deque[tuple[float, int, int, int]] = deque(maxlen=4)  # time, commands, bytes in, bytes out
        self.state.evicted_keys = 0

    def traffic(self) -> tuple[int, int]:
        """Return the bytes that were received from clients, and those that were sent to them."""
        clients = list(self.clients.values())
        return (
            self.totals["input_bytes"] + sum(client.parser.fed_bytes for client in clients),
            self.totals["output_bytes"] + sum(client.output.taken_bytes for client in clients),
        )

    def command_stats(self) -> dict[str, tuple[int, int, int, int]]:
        """Return (calls, nanoseconds, rejected calls, failed calls) for each command that was used."""
        counts = ((command.name, self.state.stats.of_command(command.index)) for command in every_command())
        return {name: each for name, each in counts if each[0] or each[2]}

    def stats(self) -> ServerStats:
        calls = {name: counts[0] for name, counts in self.command_stats().items()}
        metrics = {name: count for name, count in self.totals.items() if not name.endswith("_bytes")} | {
            "commands_total": sum(calls.values()),
            "conflicts_total": self.database.conflicts,
            "cut_off": int(bool(self.unready_reason())),
            "connections_active": len(self.clients),
            "connections_blocked": sum(client.wait is not None for client in list(self.clients.values())),
        }
        return {"redis": metrics | {"commands_per_operation": calls}}


def _role_of(certificate: dict[str, Any]) -> Role | None:
    fields = (field for part in certificate.get("subject", ()) for field in part)
    return role_of_units(value for name, value in fields if name == "organizationalUnitName")
