"""MultiRaftHost runs many Raft groups over one log and one network.

A store has one Raft group for each of its regions, and may have thousands. With a driver of its own, each group would
pay for its own syncs, network writes and heartbeats. As in TiKV's raftstore and CockroachDB, one driver therefore
serves all groups of a process, and shares these costs among them. For each group it keeps the contract of `RawNode`:

- A vote or an acknowledgement leaves only after the state that it reports is durable.
- Entries are applied in order, and only when they are committed and durable here.
- A group has at most one Ready in flight.

A group's owner sets it up like this:

    log = RaftLog.open(server_api.wal_of(db))
    transport = RaftTransport(node_id, resolve)
    host = MultiRaftHost(log, transport, asyncio.get_running_loop(), tick_interval_s=0.1)
    transport.attach(host, snapshot_receiver)         # and transport.register(grpc_server)
    storage = log.group(7)                            # raises Corruption if its log has a gap
    storage.initialise(10, 5, conf_state)             # only for a new group
    storage.recover_applied(applied, term, conf)      # only after a restart with applied data
    node = RawNode(RaftConfig(id=peer_id, applied=applied), storage, randrange)
    host.add_group(7, node, MyCallbacks(...))         # MyCallbacks subclasses ports.GroupCallbacks
    host.start(); ...; host.stop()

The host works in Ready cycles (`nokv/_ext/cluster/cycle.pyx`). One cycle handles every group that has work:

    propose -> Ready -> send leaders' MsgApp -> one RaftLog.save and sync -> send the rest -> apply -> advance

All work that arrives in one event-loop iteration forms one cycle, and the next cycle accumulates during the sync. A
leader sends MsgApp before its own sync (thesis, section 10.2.1), but only in a term that is already durable. Votes and
acknowledgements always wait for the sync, and so does the news that a membership change has committed. Before the
sync, a leader may also apply entries that earlier cycles have made durable.

A quiet (hibernating) group costs nothing. It is not ticked, and one store heartbeat per pair of processes replaces the
Raft heartbeats of all such groups (`RaftConfig.quiet_after_ticks`, `liveness.py`). Busy groups share their
heartbeats too (`renewals.py`).

Waking up costs an idle process more than its ticks do. A host that only has heartbeats to send therefore *rests*: its
timer passes over the ticks between two heartbeats, and it counts them afterwards (`_count_skipped`).

Everything runs on the scheduler's thread, except the syncs of a slow disk (`syncs.py`). The cycle stays open during
such a sync. Heartbeats and reads depend on nothing that it writes, so they then bypass the cycles (`ReadyLoop.hurry`).

If saving or applying fails, the host stops permanently and calls `on_fatal`. The default prints the error and exits
with status 70, before anything else can be written or acknowledged.
"""

import errno
import os
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Protocol

from nokv._ext.cluster.checks import ANSWER, QUESTION, answer_check
from nokv._ext.cluster.cycle import PROCESS_GROUP_ID, Group, ReadyLoop, between_processes
from nokv.cluster.multiraft.elections import ElectionPacer
from nokv.cluster.multiraft.history import LeaderHistory
from nokv.cluster.multiraft.liveness import StoreLiveness, decode_heartbeat
from nokv.cluster.multiraft.ports import CycleHooks, GroupCallbacks, Network, Scheduler, TimerHandle
from nokv.cluster.multiraft.raftlog import RaftLog, SaveItem
from nokv.cluster.multiraft.renewals import RENEWAL, RENEWED, answer_renewal, renewals_of, take_renewed
from nokv.cluster.multiraft.syncs import LogSyncs
from nokv.cluster.multiraft.wire import GroupMessage
from nokv.cluster.raft.confchange import ConfChange, ConfChangeV2
from nokv.cluster.raft.errors import LogLost
from nokv.cluster.raft.quorum import VoteResult
from nokv.cluster.raft.rawnode import URGENT_TYPES, RaftStatus, RawNode
from nokv.cluster.raft.types import Activity, Message, MessageType, NodeRole, ReadState, SoftState
from nokv.errors import Corruption, InvariantError, UsageError
from nokv.rpc.latencies import COMMITS

EXIT_STATUS_FATAL = 70  # EX_SOFTWARE of sysexits.h
REASON_BYTES_MAX = 256
"""The reason for a leader transfer travels in a Raft message, and is cut off at this length."""
FAST_TICK_S = 0.002
"""The default interval of `RawNode.fast_tick`, which tells a busy leader when its proposals have paused."""
RENEWALS_PER_ELECTION_TIMEOUT = 5
# A module global is faster to look up than an enum member.
_APP, _AWAKE = MessageType.APP, Activity.AWAKE


def exit_process(error: BaseException) -> None:
    """Print `error` and exit immediately, leaving the other replicas to carry on. This is the default `on_fatal`."""
    exit_with_message(fatal_error_text(error), EXIT_STATUS_FATAL)


def exit_with_message(message: str, status: int) -> None:
    """Print `message` to standard error and exit with `status`, without running any cleanup."""
    try:
        print(message, file=sys.stderr, flush=True)
    finally:  # Standard error may be a file on the disk that has failed.
        os._exit(status)


def fatal_error_text(error: BaseException) -> str:
    """Return the text to print for a fatal error: advice if the disk is full, and otherwise a traceback."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT):
            return (
                f"nokv: error: stopping, because the disk is full: {cause}\n"
                "  next: free some space, then start the same command again; no acknowledged write is lost"
            )
        cause = cause.__cause__
    return f"{''.join(traceback.format_exception(error))}nokv: stopping, a Raft invariant or the log failed: {error}"


class SaveTracer(Protocol):
    """An observer that the host calls before and after each write of the Raft log."""

    def saving(self) -> None: ...
    def saved(self, items: Sequence[SaveItem]) -> None: ...


_Read = Callable[[bool], None]
"""A read that waits for a shared check. It is called once, with True if a quorum has confirmed the leader."""


class MultiRaftHost:
    """Drives the Raft groups of a process. It has the timers and the requests, and its `loop` runs the cycles."""

    def __init__(
        self,
        raftlog: RaftLog,
        network: Network,
        scheduler: Scheduler,
        *,
        tick_interval_s: float = 0.1,
        node_of: Callable[[int, int], int | None] | None = None,
        on_unknown_group: Callable[[int, int, Message], None] | None = None,
        on_fatal: Callable[[BaseException], None] = exit_process,
        syncs: LogSyncs | None = None,
        silent_ticks: int = 10,
        store_heartbeat_ticks: int = 2,
        grace_of: Callable[[int], int] = lambda process: 0,
        lease_clock: Callable[[], int] = lambda: 0,
        shared_checks: bool = False,
        fast_tick_s: float = FAST_TICK_S,
        fast_tick_s_max: float = FAST_TICK_S,
        pauses_at_ticks: bool = False,
        history: LeaderHistory | None = None,
        rest_ticks: int = 1,
        rests_while_awake: bool = False,
    ) -> None:
        """Create a host without groups.

        `node_of(group_id, peer_id)` returns the process that hosts a peer; by default, peer ids are node ids. The
        answer must never change. If it is None, the host uses the process that the peer last sent a message from.
        `on_unknown_group(from_node, group_id, message)` may call `add_group`, and the message is then delivered.

        If a process is silent for `silent_ticks` (an election timeout), the quiet groups that it leads wake up. Store
        heartbeats are sent every `store_heartbeat_ticks`. `lease_clock` times commits and read leases, in nanoseconds
        that keep counting while the machine is suspended. With `shared_checks`, the reads of all groups share their
        leadership checks (`checks.pyx`). The interval of `RawNode.fast_tick` is twice the usual time of a commit, but
        between `fast_tick_s` and `fast_tick_s_max`. Proposals have paused if a whole fast tick brings none, or with
        `pauses_at_ticks` a whole tick. `grace_of(process)` returns the ticks that a process may be silent in addition,
        because it may only be paused.

        A resting host wakes up once in `rest_ticks`, which must divide the interval of its heartbeats. It rests
        while all groups are quiet. With `rests_while_awake`, it is enough that they hear their leaders. That is only
        for groups without read leases, because their clocks may then be a few ticks off.
        """
        if tick_interval_s <= 0:
            raise UsageError("tick_interval_s must be positive")
        node_of = node_of if node_of is not None else lambda group_id, peer_id: peer_id
        hooks = CycleHooks(
            save=self._save,
            unrouted=self._on_unrouted,
            before_quiet_step=self._before_step,
            follow_activity=self._follow_activity,
            leader_changed=self._leader_changed,
            start_fast_ticks=self._start_fast_ticks,
            log_lost=self._stop_lost_group,
            failed=self._on_failure,
        )
        self.loop = ReadyLoop(raftlog, network, scheduler, node_of, lease_clock, COMMITS.observe, hooks)
        # Every write calls these, so no method of the host stands between its owner and the loop.
        self.propose = self.loop.propose
        self.run_with_cycle = self.loop.run_with_cycle
        self.send_checks = self.loop.send_checks

        self.raftlog = raftlog
        self._network = network
        self._scheduler = scheduler
        self._lease_clock = lease_clock
        self._groups = self.loop.groups
        self._checks = self.loop.checks
        self.tracers: Sequence[SaveTracer] = ()
        self.history = history if history is not None else LeaderHistory()
        self._tick_interval_s = tick_interval_s
        self.on_unknown_group = on_unknown_group
        self._on_fatal = on_fatal
        self.syncs = syncs if syncs is not None else LogSyncs()
        self._grace_of = grace_of

        self._awake: dict[int, Group] = {}  # the groups to tick: not quiet, and not waiting for an election slot
        self._pacer = ElectionPacer(self._awake, silent_ticks)
        self._liveness = StoreLiveness(silent_ticks=silent_ticks, store_heartbeat_ticks=store_heartbeat_ticks)
        self._shared_checks = shared_checks
        self._renewal_ticks = max(1, silent_ticks // RENEWALS_PER_ELECTION_TIMEOUT)
        self._fast_tick_s = fast_tick_s
        self._fast_tick_s_max = fast_tick_s_max
        self._pauses_at_ticks = pauses_at_ticks
        self._was_fast_ticking = False  # True if there has been a fast tick since the last tick
        self._timer: TimerHandle | None = None
        self._rest_ticks = rest_ticks
        self._rests_while_awake = rests_while_awake
        self.after_ticks: Callable[[int], None] = lambda count: None
        """Is called with the number of ticks that have just been counted, so that the owner needs no timer."""

        # Counters for `stats`.
        self.ticks = 0
        self.group_ticks = 0
        self.store_heartbeats_sent = 0
        self.store_heartbeats_received = 0
        self.checked_reads = 0
        self.groups_silenced = 0
        self.leader_changes = 0

    # -- start and stop ------------------------------------------------------------------------------------------------
    def start(self) -> None:
        """Start the tick timer."""
        if self._timer is None and not self.loop.stopped:
            self._timer = self._scheduler.call_later(self._tick_interval_s, self._on_timer)

    def stop(self) -> None:
        """Stop all ticks, cycles and callbacks. Unsaved work is lost, as in a crash."""
        self.loop.stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    @property
    def failure(self) -> BaseException | None:
        """The error that has stopped the host, or None."""
        return self.loop.failure

    def _on_timer(self, skipped: int = 0, cycles_before: int = 0) -> None:
        if self.loop.stopped:
            return
        # Missed ticks are not made up after a stall, because that would start needless elections. Nor are skipped ones
        # if a quiet group has woken up meanwhile, because its clock must not run fast.
        if not self._rests_while_awake and (self._awake or self.loop.cycles != cycles_before):
            skipped = 0
        self.loop.guarded(partial(self._tick_after, skipped))
        if not self.loop.stopped:
            # Store heartbeats leave at the multiples of their interval, so a rest of quiet groups ends at one.
            late_ticks = 0 if self._awake else self.ticks % self._rest_ticks
            skips = self._rest_ticks - 1 - late_ticks if self._may_rest() else 0
            delay_s = (1 + skips) * self._tick_interval_s
            self._timer = self._scheduler.call_later(delay_s, self._on_timer, skips, self.loop.cycles)

    def _may_rest(self) -> bool:
        if self._rest_ticks == 1 or self.syncs.is_slow or len(self._pacer) or self._liveness.is_overdue():
            return False
        if not self._rests_while_awake:
            return not self._awake
        states = (group.node.state for group in self._awake.values())
        return all(state.leader == state.id or (state.leader and state.election_elapsed <= 1) for state in states)

    def _tick_after(self, skipped: int) -> None:
        if skipped:
            self._count_skipped(skipped)
        self.tick()
        self.after_ticks(1 + skipped)

    def _count_skipped(self, count: int) -> None:
        """Count the ticks of a rest. A message that has arrived during it counts as having come after them."""
        self.ticks += count
        self._liveness.skip(count)
        due = {number: one for number, one in self._awake.items() if one.leads or one.node.state.election_elapsed}
        self.group_ticks += count * len(due)
        for _ in range(count):
            self.loop.tick_groups(due)

    def tick(self) -> None:
        """Advance the Raft clock of every group that is awake by one tick."""
        self.syncs.tick(self._liveness.silent_ticks)

        # 1. Tick the groups that are awake, except for those whose election has to wait for a slot.
        self.ticks += 1
        self._pacer.before_tick(self.ticks)
        self.group_ticks += len(self._awake)
        self.loop.tick_groups(self._awake)
        if self.syncs.is_slow:
            self.loop.hurry(group.group_id for group in self.loop.dirty)

        # 2. Send the shared heartbeats of busy groups, and give up the leadership checks that have had no answer.
        if self._pauses_at_ticks and not (self._was_fast_ticking or self.loop.fast_tick_is_scheduled):
            self._tick_busy(self.loop.busy, others_busy=False)
        self._was_fast_ticking = False
        if self.loop.busy and self.ticks % self._renewal_ticks == 0:
            self._renew()
        self._refuse(self._checks.tick())

        # 3. Send the shared heartbeats of quiet groups. If a process has fallen silent, the groups that it leads wake
        # up to elect, and those led from here wake up if they have lost their quorum with it.
        verdict = self._liveness.tick(self._grace_of)
        for node_id, heartbeat in verdict.heartbeats:
            self._network.send(node_id, [between_processes(node_id, heartbeat)])
        self.store_heartbeats_sent += len(verdict.heartbeats)
        for group_id in verdict.wake:
            self._wake(self._groups[group_id])
        for group_id in verdict.doubt:
            if not self._hears_quorum(self._groups[group_id]):
                self._wake(self._groups[group_id])

    def grace_ticks(self, group_id: int, leader_id: int) -> int:
        """Return the value for `RaftConfig.grace_ticks` of a group."""
        process = self.loop.process_of(group_id, leader_id)
        return 0 if process is None else self._grace_of(process)

    def soon(self, act: Callable[[], None]) -> None:
        """Run `act` in a few milliseconds unless the host stops first. An exception from it is fatal to the host."""
        self._scheduler.call_later(FAST_TICK_S, self.loop.guarded, act)

    # -- busy groups --------------------------------------------------------------------------------------------------
    def _renew(self) -> None:
        """Send one renewal to each process that has a member of a busy group led from here."""
        for group in list(self.loop.busy):
            if group.removed or not group.node.busy:
                del self.loop.busy[group]
        for node_id, renewal in renewals_of(self.loop.busy, self.loop.process_of):
            self._network.send(node_id, [between_processes(node_id, renewal)])

    def _fast_tick(self) -> None:
        """Give a fast tick to the busy leaders, so that they notice a pause in their proposals or a stalled commit.

        A busy leader sends new entries only to a quorum, until its proposals pause (raft/thrift.py). `busy` holds all
        such leaders. `fast_ticking` holds those that have proposed since the last fast tick or wait for a commit.
        While any group of this host proposes, the other leaders simply stay busy, so only those need a tick.
        """
        loop = self.loop
        host_is_busy = loop.appended or self._pauses_at_ticks
        loop.appended = False
        self._was_fast_ticking = True
        self._tick_busy(loop.fast_ticking if host_is_busy else loop.fast_ticking | loop.busy, others_busy=host_is_busy)
        loop.fast_tick_is_scheduled = False
        if loop.fast_ticking or (loop.busy and not self._pauses_at_ticks):
            self._start_fast_ticks()

    def _tick_busy(self, groups: Iterable[Group], *, others_busy: bool) -> None:
        for group in list(groups):
            if group.removed:
                self._forget_busy(group)
                continue
            node = group.node
            stays_busy = node.fast_tick(others_busy=others_busy)
            if not stays_busy:
                self._forget_busy(group)
                if node.has_ready():  # It has queued the entries that it had held back.
                    self.loop.mark(group)
            elif others_busy and node.state.log.committed == node.state.log.last_index():
                # It waits for no commit, so it needs no fast tick before its next proposal or a pause of the host.
                del self.loop.fast_ticking[group]

    def _forget_busy(self, group: Group) -> None:
        self.loop.fast_ticking.pop(group, None)
        self.loop.busy.pop(group, None)

    def _start_fast_ticks(self) -> None:
        """Schedule the next fast tick."""
        # A commit that takes a whole fast tick counts as stalled. The interval therefore grows with the usual time of a
        # commit, or every commit of a loaded process would count.
        interval_s = max(self._fast_tick_s, min(2 * self.loop.usual_commit_s, self._fast_tick_s_max))
        self._scheduler.call_later(interval_s, self.loop.guarded, self._fast_tick)
        self.loop.fast_tick_is_scheduled = True

    # -- quiet groups -------------------------------------------------------------------------------------------------
    def _wake(self, group: Group) -> None:
        group.node.wake(self._liveness.unheard_ticks(group.group_id))
        self.loop.mark(group)

    def _hears_quorum(self, group: Group) -> bool:
        """Return True if the processes that are not silent have a quorum of this quiet group."""
        state = group.node.state
        heard = {peer_id: peer_id == state.id or self.hears(group.group_id, peer_id) for peer_id in state.progress}
        return state.membership.vote_result(heard) is VoteResult.WON

    def hears(self, group_id: int, peer_id: int) -> bool:
        """Return True if the process that hosts this peer of a quiet group has been heard from recently."""
        process = self.loop.process_of(group_id, peer_id)
        return process is not None and not self._liveness.is_silent(process)

    def _follow_activity(self, group: Group) -> None:
        """If the node has gone quiet or woken up, stop or resume its ticks and update the store heartbeats."""
        node = group.node
        is_quiet = node.state.activity is not _AWAKE
        if is_quiet == group.hibernating or group.removed:  # `hibernating` is the state that the host last acted on.
            return
        group.hibernating = is_quiet
        if not is_quiet:
            self._awake[group.group_id] = group
            self._liveness.wake(group.group_id)
            return

        # From now on, store heartbeats watch the followers of a leader, or the leader of a follower.
        state = node.state
        leads = state.leader == state.id
        others = [peer_id for peer_id in state.progress if peer_id != state.id] if leads else [state.leader]
        processes = {peer_id: self.loop.process_of(group.group_id, peer_id) for peer_id in others}
        known = {peer_id: process for peer_id, process in processes.items() if process is not None}
        if len(known) < len(others):  # Store heartbeats cannot cover a peer whose process is unknown.
            group.hibernating = False
            node.wake()
            return
        if leads:
            self._liveness.add_quiet_leader(group.group_id, state.term, state.id, known)
        else:
            self._liveness.add_quiet_follower(group.group_id, state.term, state.leader, state.id, known[state.leader])
        self._pacer.resume(group.group_id)
        del self._awake[group.group_id]

    def _on_store_heartbeat(self, from_node: int, content: bytes) -> None:
        heartbeat = decode_heartbeat(content)
        self.store_heartbeats_received += 1
        for group_id in self._liveness.handle_heartbeat(from_node, heartbeat):
            self._wake(self._groups[group_id])

    # -- messages between processes ------------------------------------------------------------------------------------
    def _on_process_message(self, from_node: int, content: bytes) -> None:
        """Handle a message that concerns the whole process. Its first byte says what it is."""
        confirmed: Sequence[_Read] = ()
        refused: Sequence[_Read] = ()
        try:
            if content.startswith(QUESTION):
                self._network.send(from_node, [between_processes(from_node, answer_check(content, self._is_in_term))])
            elif content.startswith(ANSWER):
                confirmed, refused = self._checks.answered(from_node, content)
            elif content.startswith(RENEWAL):
                self._network.send(from_node, [between_processes(from_node, answer_renewal(content, self._groups))])
            elif content.startswith(RENEWED):
                take_renewed(content, self._groups)
            else:
                self._on_store_heartbeat(from_node, content)
        except Corruption:
            self.loop.messages_rejected += 1

        # The reads run outside the block above, because an error of theirs is no fault of the message.
        try:
            self._refuse(refused)
            for read in confirmed:
                read(True)
        except BaseException as error:
            self.loop.fail(error)

    def _is_in_term(self, group_id: int, member_id: int, term: int) -> bool:
        """Answer one item of a leadership check: has this member stayed in the term of the leader that asks?"""
        group = self._groups.get(group_id)
        return group is not None and group.node.state.term == term and group.node.state.id == member_id

    def _refuse(self, reads: Sequence[_Read]) -> None:
        for read in reads:
            read(False)

    def _index_checked(self, group: Group, read: ReadState, confirmed: bool) -> None:
        """Answer a ReadIndex request, or start Raft's own round if the shared check did not confirm it."""
        if group.removed or self.loop.stopped:
            return
        if confirmed:
            group.callbacks.on_read_states([read])
        elif group.leads:
            group.node.read_index(read.context, self._lease_clock())
            self.loop.mark(group)
            if self.syncs.is_slow:
                self.loop.hurry((group.group_id,))

    # -- groups -------------------------------------------------------------------------------------------------------
    def add_group(self, group_id: int, node: RawNode, callbacks: GroupCallbacks) -> None:
        """Start to drive `node`. Raises UsageError if the id is in use or is 0."""
        if group_id in self._groups:
            raise UsageError(f"raft group {group_id} runs already")
        if group_id == PROCESS_GROUP_ID:
            raise UsageError("raft group ids begin at 1: messages of group 0 are between two processes")
        group = self._groups[group_id] = self._awake[group_id] = Group(group_id, node, callbacks)
        group.leads = node.status().role is NodeRole.LEADER
        self.loop.mark(group)

    def remove_group(self, group_id: int) -> None:
        """Stop the group and abandon any Ready in progress. Its log remains until `raftlog.remove(group_id)`."""
        group = self._groups.pop(group_id, None)
        if group is not None:
            group.removed = True
            self.history.forget(group_id)
            self._pacer.resume(group_id)
            self._awake.pop(group_id, None)
            self._liveness.wake(group_id)

    def has_group(self, group_id: int) -> bool:
        return group_id in self._groups

    def group_ids(self) -> list[int]:
        return sorted(self._groups)

    def node(self, group_id: int) -> RawNode:
        return self.loop.find(group_id).node

    def status(self, group_id: int) -> RaftStatus:
        return self.loop.find(group_id).node.status()

    # -- requests ------------------------------------------------------------------------------------------------------
    def propose_conf_change(self, group_id: int, change: ConfChange | ConfChangeV2) -> None:
        """Propose a membership change. If none is allowed now, it becomes an empty entry. Raises ProposalDropped."""
        group = self.loop.find(group_id)
        group.node.propose_conf_change(change)
        self.loop.mark(group)

    def read_index(self, group_id: int, context: bytes) -> None:
        """Request a linearizable read, which `on_read_states` answers. Use a new `context` for each attempt."""
        group = self.loop.find(group_id)
        node, checks = group.node, self._checks
        if self.syncs.is_slow:
            self.loop.hurry((group_id,))
        # One check between two processes confirms the leaders of many groups. A read that it cannot cover takes Raft's
        # own round of heartbeats.
        if self._shared_checks and (index := node.read_point()):
            checked = checks.add(group_id, node.state, partial(self._index_checked, group, ReadState(index, context)))
            if checks.has_questions:
                self.loop.schedule()
            if checked:
                self.checked_reads += 1
                return
        node.read_index(context, self._lease_clock())
        self.loop.mark(group)

    def check_leader(self, group_id: int, done: Callable[[bool], None]) -> bool:
        """Add a leader to the shared check that `send_checks` sends. Return False if it needs `read_index`.

        Otherwise `done` is called once, within two ticks. True means that a quorum was still in the leader's term after
        this call, and False proves nothing.
        """
        group = self._groups.get(group_id)
        if group is None or self.loop.stopped or not (self._shared_checks and group.node.read_point()):
            return False
        checked = self._checks.add(group_id, group.node.state, done)
        if checked:
            self.checked_reads += 1
        return checked

    def end_checks(self) -> None:
        """Refuse all open leadership checks. A host that has stopped would never answer them."""
        self._refuse(self._checks.give_up_all())

    def campaign(self, group_id: int, reason: str = "it is the only voter") -> None:
        """Start an election now. `reason` follows the word "because" in the history and in the log."""
        group = self.loop.find(group_id)
        group.node.campaign(reason.encode())
        self.loop.mark(group)

    def resume(self, group_id: int) -> None:
        """Apply the entries that the group's node has taken back, unless the group has been removed meanwhile."""
        if (group := self._groups.get(group_id)) is not None:
            group.node.resume()
            self.loop.mark(group)

    def tell_commit(self, group_id: int) -> None:
        """Send the group's commit index to its followers now, instead of with the next entries."""
        group = self.loop.find(group_id)
        group.node.tell_commit()
        self.loop.mark(group)

    def transfer_leader(self, group_id: int, peer_id: int, reason: str = "") -> None:
        """Start a leader transfer. `reason` is as for `campaign`."""
        group = self.loop.find(group_id)
        group.node.transfer_leader(peer_id, reason.encode()[:REASON_BYTES_MAX])
        self.loop.mark(group)

    def snapshot_installed(self, group_id: int) -> None:
        """Resume the group once the snapshot for which `on_snapshot` returned False is durably installed."""
        group = self.loop.find(group_id)
        if group.held is None or group.installed:
            raise UsageError(f"raft group {group_id} waits for no snapshot")
        group.installed = True
        self.loop.mark(group)

    # -- MessageSink --------------------------------------------------------------------------------------------------
    def receive(self, from_node: int, messages: list[GroupMessage]) -> None:
        """Step the groups with a batch of messages from the process `from_node`."""
        if self.loop.stopped:
            return
        self._liveness.heard(from_node)
        self.loop.receive(from_node, messages)
        if self.syncs.is_slow:
            self.loop.hurry(group_id for group_id, message in messages if group_id and message.type in URGENT_TYPES)

    def _on_unrouted(self, from_node: int, group_id: int, message: Message) -> Group | None:
        """Handle a message for no running group. Return the group if its owner has just started it."""
        if group_id == PROCESS_GROUP_ID:
            self._on_process_message(from_node, message.context)
            return None
        if self.on_unknown_group is not None:
            self.on_unknown_group(from_node, group_id, message)
        group = self._groups.get(group_id)
        if group is None:
            self.loop.messages_rejected += 1
        return group

    def step(self, group_id: int, message: Message) -> None:
        """Deliver a message that originates in this process."""
        self.loop.step(self.loop.find(group_id), message)

    def undelivered(self, node_id: int, messages: list[GroupMessage]) -> None:
        """Handle messages that could not be sent. Each leader that has lost appends goes back to probing."""
        if self.loop.stopped:
            return
        self._refuse(self._checks.give_up(node_id))
        reported: set[tuple[int, int]] = set()
        for group_id, message in messages:
            group = self._groups.get(group_id)
            if group is not None and message.type is _APP and (group_id, message.to) not in reported:
                reported.add((group_id, message.to))
                group.node.report_unreachable(message.to)
                self.loop.mark(group)

    # -- the hooks of the loop -----------------------------------------------------------------------------------------
    def _leader_changed(self, group: Group, soft_state: SoftState) -> None:
        """Handle a Ready with a new leader or role, and pass it on to the group's owner."""
        group.leads = soft_state.role is NodeRole.LEADER
        if soft_state.leader:
            self._pacer.resume(group.group_id)
        self._report_leader(group)
        group.callbacks.on_soft_state(soft_state)

    def _report_leader(self, group: Group) -> None:
        """Record in the history that the group has lost its leader, or has a new one."""
        state, before = group.node.state, group.leader
        group.leader = state.leader
        group.timed = 0  # The time of a commit across an election would distort `usual_commit_s`.
        if state.leader == before:
            return
        if not state.leader:
            self.history.lost(group.group_id, state, before)
            return
        self.leader_changes += 1
        self.history.elected(group.group_id, state, self.loop.process_of(group.group_id, state.leader) or 0)

    def _save(self, items: list[SaveItem], sync: bool) -> None:
        """Write the items of a cycle, and finish it when they are durable."""
        try:
            for tracer in self.tracers:
                tracer.saving()
            self.raftlog.save(items, sync=False)
            if sync:
                self.loop.apply_early()
                if self.syncs.is_slow:
                    # Another thread syncs, so that this one can serve heartbeats and reads. The cycle stays open.
                    self.syncs.begin(self.raftlog.sync, partial(self._saved, items))
                    return
                self.syncs.run(self.raftlog.sync)
        except BaseException as error:
            self.loop.fail(error)
            return
        self._saved(items, None)

    def _saved(self, items: list[SaveItem], error: BaseException | None) -> None:
        """Finish the cycle whose write has ended, or stop the host if it has failed."""
        if self.loop.stopped:
            return
        if error is not None:
            self.loop.fail(error)
            return
        for tracer in self.tracers:
            tracer.saved(items)
        self.loop.finish()

    def _before_step(self, group: Group, message: Message) -> None:
        """Prepare a quiet group for a message."""
        node = group.node
        if node.state.leader not in (node.id, message.sender):
            # The sender may be a candidate. A follower refuses votes while its leader seems alive, and a quiet one has
            # counted no ticks, so it must first learn how long the leader's process has been silent.
            node.wake(self._liveness.unheard_ticks(group.group_id))

    def _stop_lost_group(self, group: Group, error: LogLost) -> None:
        """Stop a group that has detected a lost log. The process and its other groups keep running."""
        self.remove_group(group.group_id)
        self.groups_silenced += 1
        try:
            group.callbacks.on_log_lost(error)
        except BaseException as failure:
            self.loop.fail(failure)

    def _on_failure(self, error: BaseException) -> None:
        """Stop the timer too, and call `on_fatal`."""
        self.stop()
        if not isinstance(error, InvariantError):
            wrapped = InvariantError(f"the raft host failed: {type(error).__name__}: {error}")
            wrapped.__cause__ = error
            error = wrapped
        self._on_fatal(error)

    def stats(self) -> dict[str, int]:
        return {
            "groups": len(self._groups),
            "groups_leading": sum(group.leads for group in self._groups.values()),
            "groups_silenced": self.groups_silenced,
            "groups_quiet": len(self._groups) - len(self._awake) - len(self._pacer),
            "leader_changes": self.leader_changes,
            "ticks": self.ticks,
            "group_ticks": self.group_ticks,
            "beats_sent": self.store_heartbeats_sent,
            "beats_received": self.store_heartbeats_received,
            "turns": self.loop.cycles,
            "readies": self.loop.readies,
            "checked_reads": self.checked_reads,
            "saves": self.raftlog.saves,
            "syncs": self.raftlog.syncs,
            "log_records": self.raftlog.records,
            "log_rewrites": self.raftlog.rewrites,
            "messages_received": self.loop.messages_received,
            "messages_rejected": self.loop.messages_rejected,
            "messages_unroutable": self.loop.messages_unroutable,
            "proposals_dropped": self.loop.proposals_dropped,
            "snapshots_sent": self.loop.snapshots_sent,
            "snapshots_failed": self.loop.snapshots_failed,
            "snapshots_installed": self.loop.snapshots_installed,
        }
