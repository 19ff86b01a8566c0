"""A simulated store process. It runs a real `StoreNode` over simulated ports, and keeps its disk across restarts."""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv.client.unlocking import Unlocker
from nokv.cluster.clients.coordinator import CoordinatorClient
from nokv.cluster.multiraft.ports import MessageSink, SnapshotOffer, SnapshotReceiver, SnapshotStaging
from nokv.cluster.multiraft.wire import GroupMessage
from nokv.cluster.raftstore.node import StoreConfig, StoreNode, StorePorts
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.runtime import ThreadPool
from nokv.cluster.raftstore.tasks import StoreTasks
from nokv.errors import Busy, MemberRefused, NoKVError
from nokv.rpc.client import with_cluster
from nokv.rpc.cluster import ClusterId
from tests.sim.cluster.clients import connect
from tests.sim.cluster.streams import StoreChannel
from tests.sim.control.host import THREAD_HOP_NS, Life, VirtualLoop, unwind
from tests.sim.control.node import Process, abandon
from tests.sim.control.transport import RaftPort, RpcNetwork
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.faults import Fault, FaultFiles
from tests.support.fakes.files import CrashFiles, CrashMode, CrashPoint
from tests.support.fakes.network import SimNetwork

if TYPE_CHECKING:
    from nokv.cluster.raftstore.replica.peer import StorePeer

FAST_SYNC_S = 0.0001
"""The time that a store measures for a sync on a fast disk."""


class SlowFiles(FaultFiles):
    """A disk on which each sync of the log takes `sync_s`.

    Virtual time cannot pass inside a callback. A sync on the event loop therefore pauses the process afterwards.
    """

    def __init__(self, inner: CrashFiles, block: Callable[[float], None]) -> None:
        super().__init__(inner)
        self.sync_s = 0.0
        self.next_sync_s = 0.0
        """If this is not 0, it replaces `sync_s` for one sync."""
        self.spent_s = 0.0
        self.is_in_thread = False
        self.block = block

    def hold(self, path: str) -> FaultFiles:
        held = super().hold(path)
        held._strike = self._strike  # type: ignore[method-assign]
        return held

    def take_sync_s(self) -> float:
        took_s, self.next_sync_s = self.next_sync_s or self.sync_s, 0.0
        return took_s

    def _strike(self, kind: str, path: str) -> Fault | None:
        if kind == "sync" and path.endswith(".wal") and not self.is_in_thread:
            took_s = self.take_sync_s()
            self.spent_s += took_s or FAST_SYNC_S
            if took_s:
                self.block(took_s)
        return super()._strike(kind, path)


class SimTasks(StoreTasks):
    """Runs the work of a background thread on the event loop, all at once and after a short delay.

    The delay of a sync is its whole duration, so a power loss meanwhile loses everything that it was to write.
    """

    def __init__(
        self, loop: VirtualLoop, files: SlowFiles, name: str, on_failure: Callable[[BaseException], None]
    ) -> None:
        super().__init__(name, on_failure)
        self._loop = loop
        self._files = files
        self._syncs_end_s = 0.0
        self.cold_reads.load = lambda read, retry: self.background(read, lambda _result, _error: retry())

    def background(
        self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None], pool: object = None
    ) -> Callable[[], None]:
        def run() -> None:
            if self._stopped:
                return
            try:
                result = work()
            except Exception as error:
                done(None, error)
            else:
                done(result, None)

        now_s, delay_s = self._loop.time(), THREAD_HOP_NS / 1e9
        if pool is ThreadPool.SYNCS:
            took_s = self._files.take_sync_s() or FAST_SYNC_S
            work = partial(self._sync, work, took_s)
            self._syncs_end_s = max(self._syncs_end_s, now_s) + took_s
            delay_s = self._syncs_end_s - now_s
        self._loop.call_later(delay_s, run)
        return lambda: self._files.block(now_s + delay_s - self._loop.time())

    def _sync(self, work: Callable[[], float], took_s: float) -> float:
        self._files.is_in_thread = True
        try:
            return work() + took_s
        finally:
            self._files.is_in_thread = False


class StorePeers(PeerStores):
    """Makes the calls between stores over the simulated network."""

    def __init__(self, rpc: RpcNetwork, life: Life, *, timeout_s: float = 3.0, tls: Any = None) -> None:
        super().__init__(timeout_s=timeout_s, dial=lambda address, _tls: StoreChannel(rpc, life, address))
        self._rpc = rpc

    async def is_store(self, address: str, store_id: int) -> bool | None:
        """Like the real method, check first whether anything listens on the port."""
        if address not in self._rpc.servers:
            return False
        try:
            return await self.start_known(address, store_id) >= 0
        except NoKVError:
            return None


class _Receiver:
    """Writes incoming snapshots in the context of the receiving process, and only while that process runs."""

    def __init__(self, life: Life, inner: SnapshotReceiver) -> None:
        self._life = life
        self._inner = inner

    def begin(self, offer: SnapshotOffer) -> SnapshotStaging:
        return _Staging(self, self.run(self._inner.begin, offer))

    def run(self, act: Callable[..., Any], *arguments: Any) -> Any:
        if self._life.paused or not self._life.alive:
            raise Busy("the process does not run")
        try:
            return self._life.context.run(act, *arguments)
        except (CrashPoint, OSError) as error:
            raise Busy(f"the disk failed: {error}") from error


class _Staging:
    def __init__(self, receiver: _Receiver, inner: SnapshotStaging) -> None:
        self._receiver = receiver
        self._inner = inner

    def write(self, file: str, data: bytes) -> None:
        self._receiver.run(self._inner.write, file, data)

    def finish(self) -> None:
        self._receiver.run(self._inner.finish)

    def abort(self) -> None:
        self._receiver.run(self._inner.abort)


class StorePort(RaftPort):
    """Carries Raft messages between stores. As on a real stream, the receiver first checks the sender's identity."""

    speakers: dict[int, StorePort]

    def __init__(
        self,
        network: SimNetwork,
        life: Life,
        speakers: dict[int, StorePort],
        *,
        identity: Callable[[], tuple[str, int]],
        accepts: Callable[[int, str, int], str],
        **_: Any,
    ) -> None:
        super().__init__(network, life)
        self.identity = identity
        self._accepts = accepts
        self._on_refused: Callable[[int], None] = lambda node_id: None
        self.speakers = speakers
        speakers[life.node_id] = self

    def attach(self, sink: MessageSink, receiver: SnapshotReceiver | None = None) -> None:
        assert receiver is not None
        super().attach(sink, _Receiver(self._life, receiver))

    def send(self, node_id: int, messages: list[GroupMessage]) -> bool:
        if self._life.paused:  # The running callback has waited for the disk, so it sends only after that time.
            self._life.call_soon(super().send, node_id, messages)
            return True
        return super().send(node_id, messages)

    def receive(self, from_node: int, messages: list[GroupMessage]) -> None:
        self._life.call_soon(self._received, from_node, self.speakers[from_node].identity(), messages)

    def _received(self, from_node: int, identity: tuple[str, int], messages: list[GroupMessage]) -> None:
        assert self._sink is not None
        try:
            refusal = self._accepts(from_node, *identity)
        except NoKVError:  # A full disk cannot record the sender's identity. A real stream would end here.
            return
        if not refusal:
            self._sink.receive(from_node, messages)
        elif (sender := self.speakers[from_node]).identity() == identity:
            sender._life.call_soon(sender._on_refused, self._life.node_id)

    def on_refused(self, callback: Callable[[int], None]) -> None:
        self._on_refused = callback

    def is_connected(self, node_id: int) -> bool:
        return node_id in self.speakers and self.speakers[node_id]._life.alive

    def set_peer(self, node_id: int, address: str | None) -> None:
        """Do nothing, because the simulated network already knows every node."""

    def hang_up(self, node_id: int) -> None:
        """Do nothing, because there are no streams. Each message identifies its sender."""

    def stats(self) -> dict[str, Any]:
        return {}


class StoreProcess(Process):
    """A store process. Its `disk` outlives it, but can lose unsynced data in a crash."""

    def __init__(
        self,
        *arguments: Any,
        network: SimNetwork,
        speakers: dict[int, StorePort],
        config: StoreConfig,
        coordinators: list[str],
    ) -> None:
        super().__init__(*arguments)
        self.network = network
        self.speakers = speakers
        self.config = config
        self.coordinators = coordinators
        self.disk = CrashFiles(seed=self.rng.getrandbits(32))
        self.files = SlowFiles(self.disk, self._block)
        self.node: StoreNode | None = None
        self.crash_mode: CrashMode = "process"
        self.may_be_fenced = False
        self.is_expected_end: Callable[[BaseException], bool] = lambda _error: False
        self.dead_nodes: list[StoreNode] = []
        self.cpu_clock: Callable[[], int] = lambda: 0

    async def _start(self, life: Life) -> None:
        rng = random.Random(self.rng.getrandbits(64))
        cluster = ClusterId()
        control = CoordinatorClient(
            self.coordinators,
            rng=random.Random(rng.getrandbits(64)),
            dial=with_cluster(partial(StoreChannel, self.rpc, life), cluster),
        )
        self.config.engine_options["executor"] = StepExecutor(inline=True)
        # This executor would run the interval sync at once, ahead of the syncs on which the store has to rely.
        self.config.engine_options["durability"] = "process"
        node = self.node = StoreNode(
            self.config,
            control,
            files=self.files,
            clock=self.clock,
            rng=rng,
            on_fatal=partial(self._on_fatal, life),
            cluster=cluster,
            ports=self._with_unlocker(self._store_ports(life), life),
        )
        try:
            await node.start()
        except (NoKVError, OSError) as error:
            self._on_fatal(life, error)
        self.starting = False

    def _with_unlocker(self, ports: StorePorts, life: Life) -> StorePorts:
        """Add the client with which the store finishes transactions."""
        unlocker = Unlocker(self.coordinators, None)
        unlocker._client = connect(self.rpc, life, self.coordinators, random.Random(self.node_id)).backend
        return replace(ports, finish_lock=unlocker.finish, send_step=unlocker.send, client=unlocker)

    def _store_ports(self, life: Life) -> StorePorts:
        def server(_message_bytes_max: int, cluster: ClusterId) -> Any:
            made = self.rpc.server(life)
            made.cluster = cluster
            return made

        return StorePorts(
            server=server,
            transport=lambda _store_id, _resolve, **more: StorePort(self.network, life, self.speakers, **more),  # type: ignore[arg-type]
            peers=partial(StorePeers, self.rpc, life),
            tasks=partial(SimTasks, self.loop, self.files),
            sync_clock=lambda: self.files.spent_s,
            lease_clock=self.clock.monotonic_ns,
            cpu_clock=lambda: self.cpu_clock(),
        )

    def _block(self, seconds: float) -> None:
        """Stop the event loop for this long, because it waits for the disk."""
        if (life := self.life) is not None and not life.paused:
            life.pause()
            self.loop.world_later(seconds, life.resume)

    async def _shut_down(self) -> None:
        assert self.node is not None
        await self.node.stop()

    def _on_fatal(self, life: Life, error: BaseException) -> None:
        """End the process after a fatal error. This is reported as a problem unless a fault explains it."""
        is_fenced = self.may_be_fenced and isinstance(error, MemberRefused)
        if is_fenced or self.is_expected_end(error):  # The store has just logged this as an error.
            self.loop.problems[:] = [problem for problem in self.loop.problems if not problem.startswith(str(error))]
        elif not (self.disk.crashed or self.files.struck):
            self.loop.problems.append(f"{life.name} stops itself: {type(error).__name__}: {error}")
        self.loop.world_later(0.0, lambda: self.kill() if self.life is life else None)
        life.kill()
        raise CrashPoint("the process has ended itself")  # Like os._exit, this never returns.

    @property
    def serves(self) -> bool:
        """True if the store is alive and ready.

        A process that has ended itself, perhaps in the middle of an apply, is only cleaned up a moment later.
        """
        alive = self.life is not None and self.life.alive
        return alive and self.running and self.node is not None and self.node.ready.is_set()

    def hosted(self) -> list[StorePeer]:
        return self.node.store.hosted() if self.serves and self.node is not None else []

    def died(self) -> None:
        if self.node_id in self.speakers:
            self.network.kill(self.node_id)
        self.disk.kill()
        if self.node is not None:
            self.dead_nodes.append(self.node)  # its destructors must not run now
            self.node = None
        self.disk = self.disk.crash_clone(self.crash_mode, seed=self.rng.getrandbits(32))
        self.files = SlowFiles(self.disk, self._block)
        self.crash_mode = "process"

    def replace_disk(self, disk: CrashFiles | None = None) -> None:
        """Give a store that is down another disk, which by default is empty."""
        self.disk = CrashFiles(seed=1) if disk is None else disk
        self.files = SlowFiles(self.disk, self._block)

    def end(self) -> None:
        self.kill()
        for life in self.past:
            unwind(life)
        for node in self.dead_nodes:
            if hasattr(node, "db"):
                abandon(node.db)
        self.dead_nodes.clear()
        super().end()
