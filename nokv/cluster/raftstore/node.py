"""The process of one store: its directory, Raft log, host, transport and services, behind one listening address.

A start checks the directory's mode, opens the directory and the Raft log, loads the peers from `localmeta`, listens,
sets the mode to cluster, and reports that it is ready. A stop ends the tasks and the host, answers the waiting
requests, closes the transport and the server, and then flushes and closes the directory.

The traffic with the coordinators is in `nokv.cluster.raftstore.control`. The data path does not depend on it, so the
store keeps serving when the coordinator is down. Everything runs on the asyncio loop's thread, except the work that is
given to the threads of tasks.py.
"""

import asyncio
import contextlib
import logging
import random
import shlex
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import nokv
from nokv.cluster.multiraft.endpoint import MESSAGE_BYTES_MAX, TransportOptions, timeout_scale
from nokv.cluster.multiraft.history import LeaderHistory
from nokv.cluster.multiraft.host import MultiRaftHost, exit_process, exit_with_message
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.multiraft.syncs import LogSyncs
from nokv.cluster.multiraft.transport import RaftTransport
from nokv.cluster.raftstore.control.cleaner import OutdatedCleaner
from nokv.cluster.raftstore.control.link import ControlLink
from nokv.cluster.raftstore.control.stale_peers import StalePeerChecker
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.locks.cleanup import Piggyback, SendStep
from nokv.cluster.raftstore.locks.outcomes import OutcomeCollector
from nokv.cluster.raftstore.locks.reaper import FinishLock, LockReaper
from nokv.cluster.raftstore.operations.regions import RegionOperations
from nokv.cluster.raftstore.options import StoreOptions
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.replica.leadership import hand_over
from nokv.cluster.raftstore.runtime import Runtime, ThreadPool
from nokv.cluster.raftstore.service.admin import AdminService
from nokv.cluster.raftstore.service.kv import KvService
from nokv.cluster.raftstore.service.status import store_stats
from nokv.cluster.raftstore.service.txn import ClusterPort, TxnKvService
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.raftstore.tasks import StoreTasks, wait_until
from nokv.cluster.raftstore.upkeep import Upkeep
from nokv.engine import server_api
from nokv.engine.db import DB
from nokv.engine.directory.mode import CLUSTER, STANDALONE, ModeRecord, check_transition, read_mode, write_mode
from nokv.env import Clock, Files
from nokv.env.clock import SystemClock, elapsed_ns
from nokv.env.files import OsFiles
from nokv.errors import InvariantError, MemberRefused, ModeError, NoKVError, PreconditionFailed, ReadOnly, WrongCluster
from nokv.pb import admin_pb2, admin_pb2_grpc, kv_pb2
from nokv.rpc.cluster import ClusterId
from nokv.rpc.http2.server import Server
from nokv.rpc.region import Region
from nokv.rpc.server import open_server
from nokv.rpc.service import add_common_services
from nokv.rpc.tls import Tls
from nokv.rpc.transport import bind
from nokv.server.stats import ServerStats

logger = logging.getLogger("nokv.raftstore")

PEER_CALL_S = 3.0
"""The time limit of a call to another store's admin service, at the default election timeout."""
PROBLEMS_SHOWN_MAX = 5
PAUSE_TIMEOUTS_MAX = 3
"""A leader whose connection is open may be silent for at most this many election timeouts."""
REST_S_MAX = 0.5
"""The longest rest of an idle store. One that counts no tick for a second is taken to stand still (stalls.py)."""

# The time limits of the steps of a stop, in their order. A step that runs out of time is left unfinished.
CLEANUP_S = 0.2  # releasing the locks of committed transactions
HAND_OVER_S = 1.5  # transferring the leaderships
FINISH_WRITES_S = 1.5  # answering the accepted writes
STOP_GRACE_S = 0.5  # ending the server's calls

FAST_TICK_S = 0.005
"""The shortest fast tick interval. A commit that takes longer counts as stalled (docs/internals/raft.md)."""


def end_process(error: BaseException) -> None:
    """End the process after a fatal error. This is the default `on_fatal`.

    If the cluster has refused the store, only one line is printed, which tells the operator what to do.
    """
    if isinstance(error, (MemberRefused, WrongCluster)):
        exit_with_message(f"nokv: stopping: {error}; {error.hint}", error.exit_code)
    exit_process(error)


@dataclass(slots=True, kw_only=True)
class StoreConfig:
    workdir: str
    store_id: int
    address: str
    """The host:port that the store listens on and is known by. Port 0 selects any free port."""
    advertise_address: str = ""
    """The address that is advertised to other processes, if it differs from `address`."""
    store_addresses: dict[int, str] = field(default_factory=dict)
    """The addresses of stores that are known in advance. Others are learned from the coordinator and from AddPeer."""
    coordinators: Sequence[str] = ()
    """The coordinators' addresses. The directory records them for `nokv region recover`."""
    tick_interval_s: float = 0.1
    election_ticks: int = 10
    heartbeat_ticks: int = 2
    heartbeat_interval_s: float = 1.0
    read_lease: bool = False
    """Use read leases (nokv/cluster/raft/lease.py).

    Leaders on this store then answer reads without contacting a quorum, and its followers promise their leaders not to
    vote. This is safe as long as no store's clock runs a fifth faster than another's.
    """
    labels: dict[str, str] = field(default_factory=dict)
    """The store's labels. The coordinator puts the replicas of a region on stores with different `zone` labels."""
    snapshot_bytes_per_s: int = 0
    """The combined rate limit of all snapshots that this store sends. 0 means no limit."""
    allow_empty: bool = True
    """Turn a fresh directory into an empty store that waits for replicas."""
    options: StoreOptions | None = None
    engine_options: dict[str, Any] = field(default_factory=dict)
    tls: Tls | None = None


@dataclass(slots=True, kw_only=True)
class StorePorts:
    """The factories for a store's network connections, threads and clocks. The simulator passes its own."""

    server: Callable[[int, ClusterId], Any] = open_server
    transport: Callable[..., RaftTransport] = RaftTransport
    peers: Callable[..., PeerStores] = PeerStores
    tasks: Callable[[str, Callable[[BaseException], None]], StoreTasks] = StoreTasks
    lease_clock: Callable[[], int] = elapsed_ns
    cpu_clock: Callable[[], int] = time.thread_time_ns
    sync_clock: Callable[[], float] = time.perf_counter
    finish_lock: FinishLock | None = None
    send_step: SendStep | None = None
    client: ClusterPort | None = None
    """Without it, the store neither offers the service `TxnKv` nor collects the outcomes of transactions."""
    remove_seed: Callable[[str, Files], None] | None = None
    """Removes the seed snapshot of a promotion from the store's directory, if it has one."""


class StoreNode:
    """Runs one store. `start` creates the parts that are declared here."""

    db: DB
    store: RegionStore
    transport: RaftTransport
    host: MultiRaftHost
    link: ControlLink
    operations: RegionOperations

    def __init__(
        self,
        config: StoreConfig,
        control: ControlPort,
        *,
        files: Files | None = None,
        clock: Clock | None = None,
        rng: random.Random | None = None,
        on_fatal: Callable[[BaseException], None] = end_process,
        failpoint: Callable[[str], None] = lambda name: None,
        cluster: ClusterId | None = None,
        ports: StorePorts | None = None,
    ) -> None:
        ports = ports if ports is not None else StorePorts()
        self._ports = ports
        self.config = config
        self.control = control
        self.tls = config.tls
        self.files: Files = files if files is not None else OsFiles()
        self.clock: Clock = clock if clock is not None else SystemClock()
        self.address = config.address
        self.cluster = cluster if cluster is not None else ClusterId()
        self.ready = asyncio.Event()
        self.failure: BaseException | None = None
        self._rng = rng if rng is not None else random.Random()
        self._on_fatal = on_fatal
        self._failpoint = failpoint
        self._is_built = False  # True once `start` has created all the parts
        self._stopped = False
        self._tasks = ports.tasks(f"nokv-store-{config.store_id}", self._fail)
        self._scale = timeout_scale(config.tick_interval_s, config.election_ticks)
        self._peers = ports.peers(timeout_s=PEER_CALL_S * self._scale, tls=config.tls)
        self._upkeep: Upkeep | None = None
        self._closing: list[Callable[[], Awaitable[None] | None]] = []  # `stop` calls these, the latest first

    def regions(self) -> list[Region]:
        """Return the descriptors of the regions that this store hosts."""
        return [peer.region for peer in self.store.hosted()]

    def ticks(self) -> int | None:
        """Return the number of Raft ticks so far, or None unless the store serves. Any thread may call this."""
        return self.host.ticks if self.ready.is_set() else None

    def waits_for(self) -> str:
        """Return "" if the store gets timestamps and its replicas vote and have caught up, or else one line why not."""
        if not self.ready.is_set():
            return "recovering"
        if problems := self.link.problems():
            return "; ".join(problems[:PROBLEMS_SHOWN_MAX])
        if leaderless := self.store.leaders.leaderless():
            names = ", ".join(str(peer.region_id) for peer in leaderless[:PROBLEMS_SHOWN_MAX])
            return f"no leader in {len(leaderless)} of its regions: {names}"
        if behind := sorted({*self.store.replicas.catching_up.regions(), *self.store.storage.gaps.awaited}):
            names = ", ".join(map(str, behind[:PROBLEMS_SHOWN_MAX]))
            return f"it is catching up in {len(behind)} of its regions: {names}"
        return self.link.heartbeats.problem

    def stats(self) -> ServerStats:
        return {
            **store_stats(self.store, self.link, self.operations.runner),
            "raft": self.host.stats(),
            "transport": self.transport.stats(),
            "engine": self.db.stats(),
        }

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float, otherwise: str) -> None:
        await wait_until(self.clock, condition, timeout_s, otherwise)

    # -- start --------------------------------------------------------------------------------------------------------
    async def start(self) -> None:
        """Start the store, and return when it serves. If this raises, everything has been closed again."""
        try:
            await self._start()
        except BaseException:
            await self.stop()
            raise

    async def _start(self) -> None:
        # 1. Open the directory, and take the address. Each part joins `_closing` as soon as it needs to be closed.
        self._closing.append(self.control.close)
        record = self._mode_gate()
        raftlog = self._open_directory()
        server = self._ports.server(MESSAGE_BYTES_MAX, self.cluster)
        self._closing.append(lambda: server.stop(STOP_GRACE_S))
        self.address = bind(server, self.config.address, self.config.tls, self.config.advertise_address)

        # 2. Build the store, and make the first attempt to claim its id.
        self._make_store(Storage(self.config.store_id, self.address, self.db, raftlog, self.files))
        kv = KvService(self.store, self._peers, self._ports.finish_lock)
        self._closing += [self.transport.close, kv.end_streams, self.store.close, self.host.stop]
        self._open_store()
        self._connect(record.mode)
        self._is_built = True
        await self.link.registrar.begin()

        # 3. Serve. Only now does a promoted directory change its mode and lose its seed.
        await self._serve(server, kv)
        self._start_loops()
        self._become_cluster(record)
        self.store.outbox.add_descriptors(self.store.hosted())
        await self._remove_seed()
        self.ready.set()
        logger.info("store %d serves %d regions on %s", self.config.store_id, len(self.regions()), self.address)

    def _mode_gate(self) -> ModeRecord:
        """Check that the directory belongs to this store, and return its mode record.

        A fresh directory becomes an empty cluster store. A standalone directory must be promoted first.
        """
        config, files = self.config, self.files
        record = read_mode(config.workdir, files) if files.exists(config.workdir) else ModeRecord()
        if record.mode == STANDALONE:
            if files.exists(f"{config.workdir}/CURRENT") or files.exists(f"{config.workdir}/wal"):
                raise ModeError(
                    f"{config.workdir} is a standalone directory with data",
                    mode=record.mode,
                    hint=f"`nokv migrate run --db {shlex.quote(config.workdir)} --keep` promotes and serves it; "
                    f"to serve it yourself, first run: nokv migrate init --db {shlex.quote(config.workdir)}",
                )
            if not config.allow_empty:
                raise PreconditionFailed(f"{config.workdir} is empty")
            files.makedirs(config.workdir)
            record = ModeRecord(CLUSTER, config.store_id)
            write_mode(config.workdir, record, files)
        if record.role != "store":
            raise ModeError(f"{config.workdir} belongs to a {record.role}", mode=record.mode)
        if record.store_id != config.store_id:
            raise PreconditionFailed(
                f"{config.workdir} belongs to store {record.store_id}, not to store {config.store_id}",
                hint=f"use --store-id {record.store_id}, or another directory",
            )
        return record

    def _open_directory(self) -> RaftLog:
        config = self.config
        db = self.db = nokv.open(
            config.workdir,
            mode=CLUSTER,
            files=self.files,
            clock=self.clock,
            wal_retainers=("raft",),
            **config.engine_options,
        )
        self._closing += [db.close, self._flush_at_stop, self._tasks.join_thread]
        server_api.enable_cleanup(db)
        return RaftLog.open(server_api.wal_of(db))

    def _make_store(self, storage: Storage) -> None:
        """Create the store with its transport and Raft host."""
        config, loop = self.config, asyncio.get_running_loop()
        options = config.options or StoreOptions(
            election_ticks=config.election_ticks, heartbeat_ticks=config.heartbeat_ticks
        )
        runtime = Runtime(
            clock=self.clock,
            randrange=self._rng.randrange,
            schedule=loop.call_soon,
            call_later=loop.call_later,
            background=self._tasks.background,
            load_pages=self._tasks.cold_reads.load,
            options=options,
            failpoint=self._failpoint,
            busy_clock=self._ports.cpu_clock,
            lease_clock=self._ports.lease_clock,
        )
        transport = self.transport = self._ports.transport(
            config.store_id,
            lambda store_id: storage.other_stores.address_of(store_id) or None,
            options=TransportOptions(snapshot_bytes_per_s=config.snapshot_bytes_per_s).scaled(self._scale),
            tls=config.tls,
            identity=lambda: (self.cluster.value, self.link.incarnation),
            accepts=self._accepts,
        )
        # A leader whose connection is still open gets extra ticks before an election, because it may only be syncing.
        pause_ticks = round(options.pause_ms / 1000 / config.tick_interval_s)
        pause_ticks = min(pause_ticks, PAUSE_TIMEOUTS_MAX * options.election_ticks)
        grace_ticks = max(0, pause_ticks - options.election_ticks)
        # Two heartbeats fit into an election timeout with room to spare, so the loss of one starts no election.
        store_heartbeat_ticks = max(options.heartbeat_ticks, 2 * options.election_ticks // 5)
        # Each heartbeat is sent at the end of a rest, so the length of a rest divides their interval.
        rests = range(1, min(store_heartbeat_ticks, int(REST_S_MAX / config.tick_interval_s)) + 1)
        rest_ticks = max((ticks for ticks in rests if store_heartbeat_ticks % ticks == 0), default=1)
        make_host = partial(
            MultiRaftHost,
            storage.raftlog,
            transport,
            loop,
            tick_interval_s=config.tick_interval_s,
            on_fatal=self._on_fatal,
            syncs=LogSyncs(partial(self._tasks.background, pool=ThreadPool.SYNCS), self._ports.sync_clock),
            silent_ticks=options.election_ticks,
            store_heartbeat_ticks=store_heartbeat_ticks,
            rest_ticks=rest_ticks,
            lease_clock=self._ports.lease_clock,
            grace_of=lambda store_id: grace_ticks if transport.is_connected(store_id) else 0,
            shared_checks=True,
            fast_tick_s=FAST_TICK_S,
            fast_tick_s_max=config.tick_interval_s * options.election_ticks / 3,
            pauses_at_ticks=True,
            history=LeaderHistory("store", self.clock.time_ms),
        )
        # Subtract one tick, because the first tick of an election timeout may come immediately.
        promise_ns = int((options.election_ticks - 1) * config.tick_interval_s * 1e9) if config.read_lease else 0
        self.store = RegionStore(storage, runtime, make_host, vote_promise_ns=promise_ns)
        self.host = self.store.host
        transport.attach(self.host, self.store.snapshots)

    def _open_store(self) -> None:
        """Start the replicas that need no control plane, and record the addresses from the configuration."""
        config, storage = self.config, self.store.storage
        self.store.open(trusted=False)
        storage.other_stores.on_address = lambda store_id: self.transport.set_peer(store_id, None)
        storage.other_stores.learn_addresses(config.store_addresses)
        if config.coordinators and list(config.coordinators) != storage.meta.coordinators():
            storage.meta.save_coordinators(config.coordinators)
        self._upkeep = Upkeep(self.store, self._tasks)

    def _connect(self, mode: str) -> None:
        """Create the parts that talk to the coordinators and to other stores."""
        store, control = self.store, self.control
        self._stale_peers = StalePeerChecker(
            store.storage, store.replicas, store.new_replicas, store.host, self._peers, control, self._tasks
        )
        store.new_replicas.on_unknown_peer = self._stale_peers.on_unknown_peer
        self.operations = RegionOperations(store, control, self._peers, self._tasks)
        self.link = ControlLink(
            store,
            control,
            self._peers,
            self.cluster,
            self.operations,
            labels=self.config.labels,
            interval_s=self.config.heartbeat_interval_s,
            mode=mode,
            new_token=lambda: f"{self._rng.getrandbits(64):016x}",
            refused=self._refused,
        )

    async def _serve(self, server: Server, kv: KvService) -> None:
        """Register the services, start answering on the listening port, and start the Raft host."""
        self.transport.register(server)
        kv.register(server)
        admin = AdminService(self.store, self.operations, self.link, self._tasks, tls=self.tls, stats=self.stats)
        admin_pb2_grpc.add_AdminServicer_to_server(admin, server)
        names = [kv_pb2.DESCRIPTOR.services_by_name["Kv"].full_name]
        names += [admin_pb2.DESCRIPTOR.services_by_name["Admin"].full_name]
        if self._ports.client is not None:
            TxnKvService(self.store, self._ports.client).register(server)
            names.append(TxnKvService.name)
        await add_common_services(server, *names)
        await server.start()
        self.host.start()

    def _start_loops(self) -> None:
        assert self._upkeep is not None
        cleaner = OutdatedCleaner(
            self.store.storage, self._peers, self.control, self._tasks, lambda: self.link.cluster_id
        )
        self._tasks.loop(self._upkeep.run(self._stale_peers, cleaner))
        self.transport.on_refused(self._refused_by)
        self.link.start(self._tasks, self.transport)
        store, ports = self.store, self._ports
        if ports.finish_lock is not None:
            reaper = LockReaper(store.storage.locked_keys, store.leaders, store.timestamps.now_ms, ports.finish_lock)
            self._tasks.loop(reaper.run())
        if ports.client is not None and ports.send_step is not None:
            outcomes = OutcomeCollector(self.db, store.leaders, store.timestamps.now_ms, self._tasks.background)
            self._tasks.loop(outcomes.run(ports.client.lock_owners, ports.send_step))
        store.cleanup.forward = self._forward
        self.operations.start()

    def _forward(self, piggyback: Piggyback) -> None:
        if self._ports.send_step is not None and not self._stopped:
            self._tasks.spawn(self.store.cleanup.send_elsewhere(self._ports.send_step, piggyback))

    def _become_cluster(self, record: ModeRecord) -> None:
        """Change the mode of a seeded directory to cluster, now that the store serves."""
        if record.mode != CLUSTER:
            check_transition(record.mode, CLUSTER)
            cluster = ModeRecord(CLUSTER, record.store_id, record.region_id, record.peer_id)
            write_mode(self.config.workdir, cluster, self.files)
        self.link.mode = CLUSTER

    async def _remove_seed(self) -> None:
        """Remove the seed snapshot. Only `migrate init` reads it, and that refuses a directory in cluster mode."""
        if (remove := self._ports.remove_seed) is None:
            return
        try:
            await self._tasks.in_thread(lambda: remove(self.config.workdir, self.files), ThreadPool.JOBS)
        except OSError as error:
            logger.warning("the seed snapshot keeps its disk space until the next start: %s", error)

    # -- stop ---------------------------------------------------------------------------------------------------------
    async def stop(self) -> None:
        """Stop the store cleanly, leaving nothing running or open. It is safe to call this again."""
        if self._stopped:
            return
        if self.ready.is_set() and self.failure is None:
            await self._hand_over()
            await self._finish_writes()
        self._stopped = True
        if self._upkeep is not None:
            self._upkeep.stop()
        self.ready.clear()
        await self._tasks.stop()
        for close in reversed(self._closing):
            if (closing := close()) is not None:
                await closing

    def _flush_at_stop(self) -> None:
        """Flush after a clean stop, so that the next start has little to replay."""
        if self._is_built and self.failure is None and self.host.failure is None:
            with contextlib.suppress(NoKVError):  # The Raft log still has everything that was not flushed.
                self.db.flush()

    async def _hand_over(self) -> None:
        """Transfer all leaderships to other stores before stopping, so that clients do not wait for an election."""
        with contextlib.suppress(NoKVError):
            await self.wait_until(self.store.cleanup.flush, CLEANUP_S, "locks stay here")
        reason = f"store {self.config.store_id} was stopped"
        led = []
        for peer in self.store.leaders.led():
            has_successor = hand_over(peer, reason)
            if has_successor:
                led.append(peer)
        if led:
            with contextlib.suppress(NoKVError):
                timeout_s = HAND_OVER_S * self._scale
                await self.wait_until(lambda: not any(p.is_leader for p in led), timeout_s, "leaders stay here")

    async def _finish_writes(self) -> None:
        """Refuse new requests and wait for the accepted writes, whose outcome would otherwise be unknown.

        There are such writes in a region that had no successor, or whose leadership has only just arrived or left.
        """
        self.store.router.closed = True

        def finished() -> bool:
            return not any(peer.requests.writes.has_requests for peer in self.store.hosted())

        with contextlib.suppress(NoKVError):
            await self.wait_until(finished, FINISH_WRITES_S * self._scale, "writes are still under way")

    def _fail(self, error: BaseException) -> None:
        """Stop serving and call `on_fatal`, because a bug or the disk has ended a background task.

        Without that task the store would look ready but not work. The replicas on other stores carry on.
        """
        if not self._is_running:
            return
        while isinstance(error, BaseExceptionGroup):  # The first failure in a task group has cancelled the others.
            error = error.exceptions[0]
        self._end_serving(error)
        # A disk that fails in the middle of a change, such as the removal of a replica, is no bug of the store.
        if not isinstance(error, (ReadOnly, OSError)):
            logger.critical("a background loop of the store failed", exc_info=error)
            if not isinstance(error, InvariantError):
                wrapped = InvariantError(f"a background loop of the store failed: {type(error).__name__}: {error}")
                wrapped.__cause__ = error
                error = wrapped
        self._on_fatal(error)

    def _refused(self, error: NoKVError) -> None:
        """Stop voting and answering at once, because another process owns the store id."""
        if self._is_running:
            self._end_serving(error)
            logger.critical("%s; %s", error, error.hint)
            self._on_fatal(error)

    @property
    def _is_running(self) -> bool:
        return not self._stopped and self.failure is None

    def _end_serving(self, error: BaseException) -> None:
        """Record a fatal error and stop the Raft host."""
        self.failure = error
        self.ready.clear()
        self.host.stop()

    # -- while it serves ----------------------------------------------------------------------------------------------
    def _accepts(self, store_id: int, cluster_id: str, incarnation: int) -> str:
        """Return the reason to refuse a store that connects, or "" to accept it."""
        return self.cluster.refusal(cluster_id) or self.store.storage.other_stores.meets(store_id, incarnation)

    def _refused_by(self, store_id: int) -> None:
        if self.ready.is_set():
            self._tasks.spawn(self.link.registrar.check_refusal(store_id))
