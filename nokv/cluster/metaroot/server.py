"""RootServer, which connects the parts of a meta-root process. The decisions are made in the other modules.

A meta-root has its own engine directory, with mode "cluster" and role "meta-root". The engine's WAL holds the Raft log
and root/ holds the checkpoints; the rest of the engine is unused. At the start the server loads the newest valid
checkpoint, applies the committed entries after it, and begins to serve.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from nokv.cluster.metaroot.checkpoints import CheckpointFiles
from nokv.cluster.metaroot.directory import INITIAL_INDEX, INITIAL_TERM, ROOT_GROUP_ID, membership_at_end, restore
from nokv.cluster.metaroot.machine import RootMachine
from nokv.cluster.metaroot.membership import MemberNode
from nokv.cluster.metaroot.node import RootNode
from nokv.cluster.metaroot.service import RootService
from nokv.cluster.metaroot.wire import Checkpoint, decode_checkpoint, encode_checkpoint
from nokv.cluster.multiraft.endpoint import TransportOptions, timeout_scale
from nokv.cluster.multiraft.history import LeaderHistory, step_logger
from nokv.cluster.multiraft.host import MultiRaftHost, exit_process
from nokv.cluster.multiraft.membership.decide import NO_FLOOR, Floor, LocalMember, node_of
from nokv.cluster.multiraft.membership.directory import MemberRecord
from nokv.cluster.multiraft.membership.driver import MembershipDriver, random_id
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.multiraft.retention import needed_index
from nokv.cluster.multiraft.transport import RaftTransport
from nokv.cluster.raft.confchange import ConfChangeV2, decode_conf_change
from nokv.cluster.raft.config import RaftConfig
from nokv.cluster.raft.errors import LogLost, ProposalDropped, SnapshotTemporarilyUnavailable
from nokv.cluster.raft.rawnode import RaftStatus, RawNode
from nokv.cluster.raft.types import ConfState, Entry, RaftSnapshot, SnapshotMetadata
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles
from nokv.env.ports import Clock, Executor, Files
from nokv.errors import Corruption, ModeError, NoKVError, PreconditionFailed, ReadOnly, UsageError
from nokv.pb import root_pb2, root_pb2_grpc
from nokv.rpc.callers import MESSAGE_BYTES_MAX, Dial, dial_plain, dial_with
from nokv.rpc.client import with_cluster
from nokv.rpc.cluster import ClusterId
from nokv.rpc.limits import Limits
from nokv.rpc.server import open_server
from nokv.rpc.service import add_common_services
from nokv.rpc.tls import Tls
from nokv.rpc.transport import bind, bind_own_name

if TYPE_CHECKING:
    from nokv.server.stats import ServerStats

__all__ = ["ROOT_GROUP_ID", "ROOT_SERVICE", "RootConfig", "RootServer", "ServerPorts"]

ROOT_SERVICE = root_pb2.DESCRIPTOR.services_by_name["Root"].full_name
CHECKPOINT_RETRY_S = 5.0
"""After a checkpoint has failed, a request for a snapshot starts no new one for this long."""
CUT_AGAIN_S = 1.0
"""While a member that catches up prevents the truncation of the log, it is tried again at this interval."""
HELD_CHECKPOINTS_MAX = 8
"""For a member that catches up, the log is kept for this many further checkpoints."""
log = logging.getLogger("nokv.metaroot")


@dataclass(slots=True)
class RootConfig:
    """The settings of a meta-root, fixed while it runs.

    `peers` maps the id of every member, including this one, to its address. If it is empty, this is the only member.
    """

    node_id: int
    address: str
    workdir: str
    peers: Mapping[int, str] = field(default_factory=dict)
    tick_interval_s: float = 0.05
    election_ticks: int = 10
    heartbeat_ticks: int = 3
    retain_events: int = 100_000  # the number of records that are kept for readers and subscribers
    checkpoint_every: int = 10_000  # in applied Raft entries
    tail_heartbeat_s: float = 0.5
    joins: bool = False
    """True if it joins a running cluster. It then never founds one, and `peers` only says whom to ask."""

    @property
    def timeout_scale(self) -> float:
        return timeout_scale(self.tick_interval_s, self.election_ticks)

    def validate(self) -> None:
        if self.node_id <= 0:
            raise UsageError("a meta-root's id is a positive number")
        if self.peers:
            if self.node_id not in self.peers:
                raise UsageError(f"meta-root {self.node_id} is not among its peers {sorted(self.peers)}")
            if len(self.peers) not in (1, 3, 5) and not self.joins:
                raise UsageError(f"a rooted log has 1, 3 or 5 peers, not {len(self.peers)}")
            if len(set(self.peers.values())) < len(self.peers):
                raise UsageError("two meta-roots have the same address")
        if self.retain_events < 1 or self.checkpoint_every < 1:
            raise UsageError("retain_events and checkpoint_every are positive")


Resolve = Callable[[int], str | None]


@dataclass(slots=True)
class ServerPorts:
    """The external dependencies of a control-plane process, which the simulator replaces.

    `executor` runs the engine's background jobs, and None means threads. `transport(node_id, resolve)` creates the Raft
    transport. Every connection presents the `cluster` id as soon as this process knows it.
    """

    files: Files = field(default_factory=OsFiles)
    clock: Clock = field(default_factory=SystemClock)
    rng: random.Random = field(default_factory=random.SystemRandom)
    executor: Executor | None = None
    server: Callable[[], Any] | None = None
    """Creates the gRPC server. If it is None, a real server is used."""
    dial: Dial = dial_plain
    transport: Callable[[int, Resolve], RaftTransport] = RaftTransport
    on_fatal: Callable[[BaseException], None] = exit_process
    tls: Tls | None = None
    """The certificates for the listening port and for Raft connections."""
    cluster: ClusterId = field(default_factory=ClusterId)
    limits: Limits = field(default_factory=Limits)

    def __post_init__(self) -> None:
        self.dial = with_cluster(self.dial, self.cluster)

    @classmethod
    def over(cls, tls: Tls | None, limits: Limits | None = None, cluster_id: str = "") -> ServerPorts:
        """Return the production ports, with `tls` on all incoming and outgoing connections."""
        return cls(dial=dial_with(tls), tls=tls, limits=limits or Limits(), cluster=ClusterId(cluster_id))

    def open_server(self) -> Any:
        return open_server(MESSAGE_BYTES_MAX, self.cluster, self.limits) if self.server is None else self.server()

    def open_transport(self, node_id: int, resolve: Resolve, scale: float) -> RaftTransport:
        """Create the Raft transport. `scale` is the member's `timeout_scale`."""
        if self.transport is not RaftTransport:
            return self.transport(node_id, resolve)
        return RaftTransport(
            node_id,
            resolve,
            options=TransportOptions().scaled(scale),
            tls=self.tls,
            identity=lambda: (self.cluster.value, 0),  # the cluster's id, and no incarnation number
            accepts=lambda _node_id, cluster_id, _incarnation: self.cluster.refusal(cluster_id),
        )


class _Group:
    """The node's `RaftGroup`, implemented with the one group of a MultiRaftHost."""

    def __init__(self, host: MultiRaftHost, raw: RawNode) -> None:
        self._host = host
        self._raw = raw

    def propose(self, data: bytes) -> None:
        self._host.propose(ROOT_GROUP_ID, data)

    def read_index(self, context: bytes) -> None:
        self._host.read_index(ROOT_GROUP_ID, context)

    def apply_conf_change(self, entry: Entry) -> ConfState:
        self._host.raftlog.sync()  # After a power loss, this member must not wait for one that has left.
        return self._raw.apply_conf_change(decode_conf_change(entry.kind, entry.data))

    def status(self) -> RaftStatus:
        return self._raw.status()


class RootServer:
    """A meta-root server. Call `start` and `stop` once each, on the event loop that serves it."""

    _raftlog: RaftLog
    _checkpoints: CheckpointFiles

    def __init__(self, config: RootConfig, *, ports: ServerPorts | None = None, listen: bool = True) -> None:
        """If `listen` is false, no port is opened and the caller serves `service`, as a standalone coordinator does."""
        config.validate()
        self.config = config
        self._listen = listen
        self.address = config.address
        self.node: RootNode | None = None
        self.damage: list[Corruption] = []  # the errors of the checkpoints that recovery has skipped
        self._ports = ports if ports is not None else ServerPorts()
        self._db: Any = None
        self._host: MultiRaftHost | None = None
        self._transport: RaftTransport | None = None
        self._server: Any = None
        self.service: RootService | None = None
        self._checkpoint_task: asyncio.Task[None] | None = None
        self._retry_checkpoint_at_s = 0.0
        self.member: MemberNode | None = None
        self.driver = MembershipDriver(
            config.node_id, "meta-root", config.workdir, self._ports.files, config.timeout_scale
        )
        self.refusal: NoKVError | None = None
        """The reason why this process must end. The `refused` event is set along with it."""
        self.refused = asyncio.Event()
        self._membership_task: asyncio.Task[None] | None = None
        self._voters_at_end: tuple[int, ...] = ()  # the voters after the last entry of the recovered log
        self._newest: SnapshotMetadata | None = None  # describes the newest checkpoint
        self._newest_data = b""
        self._truncate_timer: asyncio.TimerHandle | None = None

    # -- start and stop ------------------------------------------------------------------------------------------------
    async def start(self) -> None:
        try:
            await self._start()
        except BaseException:
            await self.stop()
            raise

    async def _start(self) -> None:
        config, ports = self.config, self._ports

        # 1. Recover the state from the directory.
        self._open_directory()
        machine = RootMachine(retain_max=config.retain_events)
        self._raftlog = RaftLog.open(self._db._wal)
        self.node = node = RootNode(
            config.node_id,
            config.peers,
            machine,
            ports.clock,
            # A request id has a random number above 32 bits for the counter. That keeps an entry of this member's
            # previous process from answering a new request.
            request_base=ports.rng.getrandbits(31) << 32,
            on_applied=self._on_applied,
            on_install=self._install,
            on_lost=self._on_lost,
        )
        self._recover(self._raftlog, node)

        # 2. Bind the port, and connect the parts. Raft does not run yet.
        if self._listen:
            self._server = ports.open_server()
            self.address = bind(self._server, config.address, ports.tls)
            bind_own_name(self._server, self.address, config.peers.get(config.node_id, ""), ports.tls)
        address = node.configured.setdefault(config.node_id, self.address)
        self._transport = ports.open_transport(config.node_id, node.resolve, config.timeout_scale)
        self._host = MultiRaftHost(
            self._raftlog,
            self._transport,
            asyncio.get_running_loop(),
            tick_interval_s=config.tick_interval_s,
            node_of=lambda _group_id, peer_id: node_of(peer_id),
            on_fatal=ports.on_fatal,
            lease_clock=ports.clock.monotonic_ns,
            history=LeaderHistory("meta-root", ports.clock.time_ms),
            rest_ticks=config.heartbeat_ticks,
            rests_while_awake=True,
        )
        self._transport.attach(self._host, None)
        rng = random.Random(ports.rng.getrandbits(64))
        self.member = MemberNode(node, self, self.driver, address, rng, ports.dial, self._refuse, joins=config.joins)
        self.service = RootService(
            node, self.member, self._host.history, self.stats, tail_heartbeat_s=config.tail_heartbeat_s
        )

        # 3. Serve. The other members need this one's status before they can decide how to start.
        if self._server is not None:
            self._transport.register(self._server)
            root_pb2_grpc.add_RootServicer_to_server(self.service, self._server)
            await add_common_services(self._server, ROOT_SERVICE)
            await self._server.start()

        # 4. A sole member starts Raft at once. Any other leaves that to its membership task, which asks the others
        # first.
        self._host.start()
        has_begun = self.member.begin_alone()
        if has_begun:
            self._host.campaign(ROOT_GROUP_ID)
        self._membership_task = asyncio.get_running_loop().create_task(self.member.run())

    async def stop(self) -> None:
        """Fail the running requests with Unavailable, and close the directory. Idempotent."""
        if self.node is not None:
            self.node.stop()
        if self._membership_task is not None:
            self._membership_task.cancel()
            await asyncio.wait([self._membership_task])
            self._membership_task = None
        if self._server is not None:
            await self._server.stop(grace=0.2)
            self._server = None
        if self._host is not None:
            self._host.stop()
            self._host = None
        if self._checkpoint_task is not None:  # This comes after the host has stopped, because Raft can start one.
            await asyncio.wait([self._checkpoint_task])
            self._checkpoint_task = None
        if self._transport is not None:
            await self._transport.close()
            self._transport = None
        if self._db is not None:
            self._db.close()
            self._db = None

    # -- the MemberHost interface (membership.py) ----------------------------------------------------------------------
    def _refuse(self, error: NoKVError) -> None:
        """Record that this process cannot be the configured member. The owner must stop it and show `refusal`."""
        if self.refusal is None:
            log.warning("%s", error)
            self.refusal = error
            self.refused.set()

    def _on_lost(self, error: LogLost) -> None:
        assert self.member is not None
        self.member.lost(error)

    def local_member(self) -> LocalMember:
        """Describe this member and the end of its log, for the decision on how it may start."""
        identity = self.driver.identity()
        if not self._raftlog.has_group(ROOT_GROUP_ID):
            return identity
        group = self._raftlog.group(ROOT_GROUP_ID)
        last = group.last_index()
        return replace(identity, last_index=last, last_term=group.term(last), term=group.hard_state.term)

    def others(self) -> list[int]:
        """Return the node ids of the other voters or, before there is a log, of the configured peers."""
        assert self.node is not None
        voters = self.node.voters
        # Before Raft runs, the log may have a removal that is not applied yet. The removed member will not answer.
        if self.node.group is None and len(self._voters_at_end) < len(voters):
            voters = self._voters_at_end
        return sorted({node_of(peer_id) for peer_id in voters or self.node.configured} - {self.config.node_id})

    async def finish_checkpoint(self) -> None:
        while self._checkpoint_task is not None:
            await asyncio.wait([self._checkpoint_task])

    def discard_log(self) -> None:
        assert self._host is not None and self.node is not None
        self._host.remove_group(ROOT_GROUP_ID)
        self.node.group = None
        self._raftlog.remove(ROOT_GROUP_ID)  # This comes first, because a log is unreadable without its checkpoint.
        self._checkpoints.set_aside()
        self.node.machine.reset()
        self.node.discarded_logs += 1
        self.node.membership = ConfState()
        self._newest = None
        self._voters_at_end = ()

    def begin(self, peer_id: int, *, founders: Sequence[int] = (), floor: Floor = NO_FLOOR) -> None:
        """Start Raft as `peer_id`. A missing log is created: with the `founders` as voters, or else empty."""
        assert self._host is not None and self.node is not None
        config, node = self.config, self.node
        group = self._raftlog.group(ROOT_GROUP_ID)
        if not self._raftlog.has_group(ROOT_GROUP_ID):
            index, term = (INITIAL_INDEX, INITIAL_TERM) if founders else (0, 0)
            node.membership = ConfState(voters=tuple(founders))
            group.initialise(index, term, node.membership)
            node.machine.applied_index, node.machine.applied_term = index, term
        group.snapshot_source = self._snapshot
        raw = RawNode(
            RaftConfig(
                id=peer_id,
                logger=step_logger(ROOT_GROUP_ID),
                election_ticks=config.election_ticks,
                heartbeat_ticks=config.heartbeat_ticks,
                applied=node.machine.applied_index,
                vote_floor=(floor.log_term, floor.index, floor.term),
                disable_proposal_forwarding=True,
            ),
            group,
            self._ports.rng.randrange,
        )
        node.group = _Group(self._host, raw)
        self._host.add_group(ROOT_GROUP_ID, raw, node)

    def change(self, change: ConfChangeV2) -> None:
        assert self._host is not None
        with suppress(ProposalDropped):  # The caller checks whether the change took effect, and retries.
            self._host.propose_conf_change(ROOT_GROUP_ID, change)

    def transfer(self, peer_id: int, reason: str) -> None:
        assert self._host is not None
        self._host.transfer_leader(ROOT_GROUP_ID, peer_id, reason)

    # -- the directory ------------------------------------------------------------------------------------------------
    def _open_directory(self) -> None:
        """Open the engine directory, and claim it if it is empty. It is refused if it belongs to anything else."""
        import nokv
        from nokv.engine.directory.mode import CLUSTER, STANDALONE, ModeRecord, read_mode, write_mode

        workdir, files = self.config.workdir, self._ports.files
        files.makedirs(workdir)
        record = read_mode(workdir, files)
        if record.mode == STANDALONE:
            if any(not name.startswith("MODE.json") for name in files.listdir(workdir)):
                raise PreconditionFailed(f"{workdir} holds something else: a meta-root needs an empty directory")
            write_mode(workdir, ModeRecord(CLUSTER, store_id=self.config.node_id, role="meta-root"), files)
        elif record.role != "meta-root":
            owner = "nokv etcd" if record.role == "etcd" else "a store"
            raise ModeError(f"{workdir} belongs to {owner}, not to a meta-root", mode=record.mode)
        elif record.store_id != self.config.node_id:
            raise PreconditionFailed(f"{workdir} belongs to meta-root {record.store_id}, not {self.config.node_id}")
        self._db = nokv.open(
            workdir, mode="cluster", files=files, executor=self._ports.executor, wal_retainers=("raft",)
        )
        self._checkpoints = CheckpointFiles(f"{workdir}/root", files)

    def _recover(self, raftlog: RaftLog, node: RootNode) -> None:
        """Load the newest valid checkpoint and the log after it. Raises Corruption if there is a gap between them."""
        config, driver = self.config, self.driver
        has_log = raftlog.has_group(ROOT_GROUP_ID)
        has_record = driver.load()
        if not has_record:  # The directory is new, or from release 0.1.0.
            driver.save(MemberRecord(random_id(self._ports.rng), config.node_id if has_log else 0))
        self._ports.cluster.learn(driver.record.cluster_id)

        # Checkpoints without a log mean damage, unless a rejoin was interrupted after it had discarded the log.
        if not has_log:
            found, damage = self._checkpoints.load()
            if found is not None or damage:
                if not driver.record.copied:  # `rejoin` marks the directory as a copy before it discards the log.
                    raise Corruption("there are checkpoints but no log", path=config.workdir)
                log.warning("%s has no log and must be rebuilt; its checkpoints are renamed to *.old", config.workdir)
                self._checkpoints.set_aside()
            return

        restored = restore(config.workdir, self._checkpoints, raftlog, node.machine)
        self.damage = restored.damage
        for error in self.damage:
            log.warning("checkpoint ignored: %s", error)
        node.membership = restored.membership
        self._voters_at_end = membership_at_end(restored.group, node.machine, restored.membership).voters
        self._check_options(node)
        if restored.found is not None:
            checkpoint = restored.found.checkpoint
            self._note_checkpoint(checkpoint, restored.found.data, checkpoint.membership or ConfState())
        self._ports.cluster.learn(node.machine.state.cluster_id)

    def _check_options(self, node: RootNode) -> None:
        """Fail if the options name a member that was never added, or omit one whose address is otherwise unknown."""
        members = {node_of(peer_id) for peer_id in (*node.peers, *self._voters_at_end)}
        if not members:
            return  # This member is being rebuilt, and the leader's snapshot has not arrived yet.
        never_added = sorted(set(self.config.peers) - members - set(node.machine.state.roots))
        if never_added and not self.config.joins:
            add = f"{never_added[0]}={self.config.peers[never_added[0]]}"
            raise PreconditionFailed(
                f"{self.config.workdir} was made for the meta-roots {sorted(members)}, not {sorted(self.config.peers)}",
                hint=f"start it as before; then: nokv root member add {add} --addr {self.config.address}",
            )
        unknown = [node_id for node_id in sorted(members - {self.config.node_id}) if not node.address(node_id)]
        if unknown and self.config.node_id in members:
            raise PreconditionFailed(
                f"{self.config.workdir} was made for the meta-roots {sorted(members)}, "
                f"but the address of {unknown[0]} is unknown",
                hint=f"--peer {unknown[0]}=HOST:PORT",
            )

    def _on_applied(self) -> None:
        """Record the cluster's id once the log has one, and start a checkpoint if one is due."""
        if self.node is not None and not self._ports.cluster.value:
            self._ports.cluster.learn(self.node.machine.state.cluster_id)
        known = self._ports.cluster.value
        if known and self.driver.record.cluster_id != known and not self.driver.record.copied:
            self.driver.save(replace(self.driver.record, cluster_id=known))
        self._maybe_checkpoint()

    # -- checkpoints --------------------------------------------------------------------------------------------------
    def _snapshot(self) -> RaftSnapshot:
        """Return a snapshot for a follower whose next entry has been compacted, and start a checkpoint if one is due.

        The checkpoint for a new learner may have been skipped or have failed, and an idle cluster applies no entry that
        would retry it. Raft asks at every heartbeat, so a failed checkpoint is retried only after a pause.
        """
        if asyncio.get_running_loop().time() >= self._retry_checkpoint_at_s:
            self._maybe_checkpoint()
        if self._newest is None or self.node is None:
            raise SnapshotTemporarilyUnavailable
        # A checkpoint of release 0.1.0 has no membership.
        members = self._newest.conf_state if self._newest.conf_state.voters else self.node.membership
        return RaftSnapshot(replace(self._newest, conf_state=members), self._newest_data)

    def _note_checkpoint(self, checkpoint: Checkpoint, data: bytes, members: ConfState) -> None:
        self._newest = SnapshotMetadata(checkpoint.index, checkpoint.term, members)
        self._newest_data = data

    def _install(self, snapshot: RaftSnapshot) -> None:
        """Install the leader's snapshot, making it durable before the log drops the entries that it replaces."""
        assert self.node is not None
        checkpoint = decode_checkpoint(snapshot.data, "root snapshot")
        if checkpoint.index != snapshot.metadata.index:
            raise Corruption("the index differs from the announced one", path="root snapshot", found=checkpoint.index)
        self._checkpoints.write(checkpoint.index, snapshot.data, installed=True)
        self.node.machine.restore(checkpoint)
        self._note_checkpoint(checkpoint, snapshot.data, snapshot.metadata.conf_state)

    def _maybe_checkpoint(self) -> None:
        """Start a checkpoint if a learner needs one or enough entries were applied, unless one is being written."""
        if self.node is None or self._checkpoint_task is not None:
            return
        newest = self._newest.index if self._newest is not None else INITIAL_INDEX
        members = self.node.membership
        # A learner can only install a snapshot whose membership includes it.
        wanted = bool(members.learners) and (self._newest is None or self._newest.conf_state != members)
        if wanted or self.node.machine.applied_index >= newest + self.config.checkpoint_every:
            self._checkpoint_task = asyncio.get_running_loop().create_task(self._checkpoint())

    async def _checkpoint(self) -> None:
        """Copy the state, encode and write it on another thread, and then truncate the log."""
        assert self.node is not None
        try:
            checkpoint = self.node.machine.checkpoint()
            checkpoint.membership = members = self.node.membership
            data = await asyncio.to_thread(encode_checkpoint, checkpoint)
            if self._newest is not None and self._newest.index >= checkpoint.index:
                return  # a snapshot was installed meanwhile
            await asyncio.to_thread(self._checkpoints.write, checkpoint.index, data)
            self._note_checkpoint(checkpoint, data, members)
            self._cut_log()
        except OSError:
            log.exception("checkpoint failed; the log is unchanged, and the checkpoint will be retried")
            self._retry_checkpoint_at_s = asyncio.get_running_loop().time() + CHECKPOINT_RETRY_S
        finally:
            self._checkpoint_task = None

    def _cut_log(self) -> None:
        """Truncate the log as far as the checkpoints allow, except for the entries that a member needs to catch up."""
        if self._truncate_timer is not None:
            self._truncate_timer.cancel()
        if self._host is None or self._newest is None or not self._host.has_group(ROOT_GROUP_ID):
            return
        group = self._raftlog.group(ROOT_GROUP_ID)
        index = self._checkpoints.compactable_index()
        needed = needed_index(self._host.node(ROOT_GROUP_ID).state, group.first_index())
        # Keep the entries that a member needs and try again later, unless that member is too far behind.
        if needed is not None and 0 < index - needed <= HELD_CHECKPOINTS_MAX * self.config.checkpoint_every:
            index = needed
            self._truncate_timer = asyncio.get_running_loop().call_later(CUT_AGAIN_S, self._cut_log)
        try:
            group.compact(index, self._newest.conf_state)
        except (OSError, ReadOnly) as error:
            log.warning("the log cannot be truncated: %s", error)

    def waits_for(self) -> str:
        """Return "" if this member votes and has caught up, and otherwise the reason why not."""
        return "it is starting" if self.member is None else self.member.waits_for()

    # -- statistics ----------------------------------------------------------------------------------------------------
    def stats(self) -> ServerStats:
        if self.node is None:
            return {}
        machine = self.node.machine
        return {
            "node_id": self.config.node_id,
            "address": self.address,
            "leader_id": self.node.leader_id,
            "leads": self.node.leads,
            "applied_index": machine.applied_index,
            "revision": machine.last.revision,
            "first_revision": machine.first_revision,
            "appends": self.node.appends,
            "refusals": self.node.refusals,
            "tails": self.service.tails if self.service is not None else 0,
            "checkpoint_index": self._newest.index if self._newest is not None else 0,
            "damaged_checkpoints": len(self.damage),
            "raft": self._host.stats() if self._host is not None else {},
        }
