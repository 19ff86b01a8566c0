"""The Ready cycle of a Raft host: the loops that step, save, send and apply for all groups that have work.

nokv/cluster/multiraft/host.py describes the order of a cycle. Its host owns a `ReadyLoop`, and adds the timers and the
requests. Raft itself stays in Python, and is called here once per group and stage. The loop knows nothing of the host
but the `CycleHooks` that it is given (nokv/cluster/multiraft/ports.py).

A group with work is *dirty*. One cycle is in flight at a time, and takes all dirty groups through three stages:

    run_cycle    collect each group's Ready, and send the messages that need not wait for the sync
    persist      write all Readies to the log with at most one sync
    finish       send the other messages, apply the committed entries, and advance the nodes

Groups that become dirty meanwhile wait for the next cycle. A callback may remove a group at any stage, so each stage
checks `removed` again.

A *thrifty* leader (`Config.thrifty`) sends new entries only to a quorum at first. While it is busy it gets *fast
ticks*, much shorter than Raft's own, by which it notices a pause in its proposals or a stalled commit.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from nokv._ext.cluster.checks import LeaderChecks
from nokv.cluster.raft.errors import LogLost, ProposalDropped, StepRejected
from nokv.cluster.raft.types import Activity, Message, MessageType
from nokv.errors import InvariantError, UsageError

PROCESS_GROUP_ID = 0    # The group id of messages between processes. No Raft group may use it.

cdef object APP = MessageType.APP
cdef object HEARTBEAT = MessageType.HEARTBEAT
cdef object SNAP = MessageType.SNAP
cdef object READ_INDEX = MessageType.READ_INDEX
cdef object AWAKE = Activity.AWAKE

cdef enum:
    COMMITS_AVERAGED = 16       # The newest commit has the weight 1 / COMMITS_AVERAGED in the moving average `usual_commit_s`.


@cython.final
cdef class Group:
    """One Raft group of a host."""

    cdef readonly object group_id, node, callbacks
    cdef public bint removed, leads
    cdef public bint hibernating    # It is quiet and registered with StoreLiveness, so it is not ticked.
    cdef public object leader       # the leader that was last logged
    cdef public object held         # a Ready that waits for its snapshot to be installed
    cdef public bint installed      # True once the snapshot of `held` is installed
    cdef public uint64_t timed      # the index of the entry whose commit is being timed, or 0
    cdef int64_t timed_from_ns
    cdef object state               # `node.state`
    cdef list proposals             # the data that the next cycle proposes
    cdef dict processes             # member -> its process, as the owner has named it; a member never moves
    cdef dict senders               # member -> the process that it last sent a message from
    cdef bint dirty                 # True while it is listed for the next cycle
    cdef bint has_ready             # True if the node is known to have a Ready
    cdef bint thrifty
    cdef object thrift              # the node's `Thrift`
    cdef object membership          # the configuration that `placement` was computed for
    cdef frozenset placement        # the processes of its members
    cdef bint applied_early         # True if the committed entries of the Ready in flight were applied before its sync

    def __cinit__(self, group_id, node, callbacks):
        self.group_id = group_id
        self.node = node
        self.callbacks = callbacks
        self.state = node.state
        self.thrifty = node.state.config.thrifty
        self.thrift = node.core.replication.thrift
        self.leader = 0
        self.proposals = []
        self.processes = {}
        self.senders = {}

    cdef inline bint activity_changed(self) except -1:
        """Return True if `hibernating` no longer agrees with the activity of the Raft node."""
        cdef bint is_quiet = self.state.activity is not AWAKE
        return is_quiet != self.hibernating


cdef inline int enqueue(dict queues, process, item) except -1:
    cdef list queue = queues.get(process)
    if queue is None:
        queues[process] = [item]
    else:
        queue.append(item)
    return 0


cpdef tuple between_processes(node_id, content):
    """Wrap a store heartbeat, a renewal or a leadership check."""
    return PROCESS_GROUP_ID, Message(HEARTBEAT, node_id, context=content)


@cython.final
cdef class ReadyLoop:
    """The groups of one host, and their cycles. `observe_commit` takes seconds."""

    cdef readonly dict groups       # by id; the host adds and removes them
    cdef readonly list dirty        # the groups of the next cycle
    cdef readonly object checks     # the `LeaderChecks`, whose questions leave with the next cycle
    cdef readonly object hooks
    cdef readonly object failure    # the error that has stopped the loop, or None
    cdef public bint stopped

    # The state of the fast ticks. The two dicts are ordered sets of groups, whose values are None.
    cdef readonly dict busy         # thrifty leaders that have appended entries since their last pause
    cdef readonly dict fast_ticking     # thrifty leaders that have appended since the last fast tick, or still wait for a commit
    cdef public bint fast_tick_is_scheduled
    cdef public bint appended       # True if a thrifty leader has appended entries since the last fast tick
    cdef readonly double usual_commit_s     # a moving average of the time from a proposal to its commit

    cdef readonly uint64_t cycles, readies, messages_received, messages_unroutable, proposals_dropped
    cdef readonly uint64_t snapshots_installed, snapshots_sent, snapshots_failed
    cdef public uint64_t messages_rejected

    cdef object raftlog, network, scheduler, node_of, lease_clock, observe_commit
    cdef set urgent                 # the ids of the groups for the next `serve_urgent`
    cdef list batch                 # (group, Ready) of the cycle in flight
    cdef dict late_messages         # process -> the messages that wait for this cycle's sync
    cdef list early                 # (group, committed entries) of the leaders that may apply before this cycle's sync
    cdef dict spared                # placement -> the processes that its groups spare in this cycle
    cdef bint in_flight             # True from the start of a cycle until `end_cycle`
    cdef bint scheduled             # True while a call of `run_cycle` waits in the scheduler
    cdef bint caller_runs_cycle     # True while the caller runs the next cycle itself

    def __cinit__(self, raftlog, network, scheduler, node_of, lease_clock, observe_commit, hooks):
        self.raftlog = raftlog
        self.network = network
        self.scheduler = scheduler
        self.node_of = node_of
        self.lease_clock = lease_clock
        self.observe_commit = observe_commit
        self.hooks = hooks
        self.checks = LeaderChecks(self.process_of)
        self.groups = {}
        self.busy = {}
        self.fast_ticking = {}
        self.dirty = []
        self.urgent = set()
        self.batch = []
        self.late_messages = {}
        self.early = []
        self.spared = {}

    cpdef Group find(self, group_id):
        """Return a running group. Raises UsageError if there is none, and InvariantError after a failure."""
        if self.failure is not None:
            raise InvariantError(f"the raft host stopped: {self.failure}")
        cdef Group group = self.groups.get(group_id)
        if group is None:
            raise UsageError(f"raft group {group_id} does not run here")
        return group

    # -- failure ------------------------------------------------------------------------------------------------------
    def guarded(self, act):
        """Run `act` unless the loop has stopped. An exception is fatal, because the state may be half changed."""
        try:
            if not self.stopped:
                act()
        except BaseException as error:
            self.fail(error)

    cpdef fail(self, error):
        """Stop permanently, so that nothing more is saved, sent or applied."""
        self.failure = error
        self.stopped = True
        self.hooks.failed(error)

    # -- work arrives -------------------------------------------------------------------------------------------------
    def propose(self, group_id, data):
        """Queue a proposal. The next cycle appends all queued proposals together.

        It reaches `apply` if it commits, and `on_dropped` if no log accepted it. After a leader change it may reach
        neither, so callers must match results by their content.
        """
        cdef Group group = self.find(group_id)
        group.proposals.append(data)
        self.mark(group)

    def receive(self, from_node, list messages not None):
        """Step each group with its messages from the process `from_node`."""
        cdef Group group
        now_ns = self.lease_clock()
        self.messages_received += len(messages)
        for group_id, message in messages:
            group = self.groups.get(group_id)
            if group is None:
                group = self.hooks.unrouted(from_node, group_id, message)
                if group is None:
                    continue
            if message.to != group.state.id:
                self.messages_rejected += 1  # It is addressed to an earlier or later incarnation of this replica.
                continue
            group.senders[message.sender] = from_node
            if message.type is not READ_INDEX or not group.callbacks.defers_read_index(message):
                self.deliver(group, message, now_ns)

    def step(self, Group group not None, message):
        self.deliver(group, message, self.lease_clock())

    cdef int deliver(self, Group group, message, now_ns) except -1:
        try:
            if group.hibernating:
                self.hooks.before_quiet_step(group, message)
            group.node.step(message, now_ns)
        except (StepRejected, ProposalDropped):
            self.messages_rejected += 1
        except LogLost as error:
            self.hooks.log_lost(group, error)
            return 0
        except BaseException as error:
            self.fail(error)
            return 0
        if group.hibernating:
            self.mark(group)
        else:
            self.mark_if_due(group)
        return 0

    def tick_groups(self, dict groups not None):
        cdef Group group
        now_ns = self.lease_clock()
        for group in groups.values():
            group.node.tick(now_ns)
            self.mark_if_due(group)

    cdef inline int mark_if_due(self, Group group) except -1:
        """Mark the group if it has a Ready, or has gone quiet. Most ticks and many messages cause neither."""
        if not group.dirty:
            group.has_ready = group.node.has_ready()
            if group.has_ready or group.state.activity is not AWAKE:
                self.mark(group)
        return 0

    cpdef int mark(self, Group group) except -1:
        """List the group for the next cycle, and make sure that there will be one."""
        if group is None:
            raise TypeError("a group is needed")
        if group.hibernating:
            self.hooks.follow_activity(group)
        if not group.dirty:
            group.dirty = True
            self.dirty.append(group)
            self.schedule()
        return 0

    cpdef int schedule(self) except -1:
        if not (self.scheduled or self.in_flight or self.stopped or self.caller_runs_cycle):
            self.scheduled = True
            self.scheduler.call_soon(self.run_cycle)
        return 0

    def run_with_cycle(self, act):
        """Run `act`, and then immediately run the cycle that it made necessary, without returning to the event loop."""
        self.caller_runs_cycle = True
        try:
            act()
        finally:
            self.caller_runs_cycle = False
        if not (self.scheduled or self.in_flight or self.stopped) and (self.dirty or self.checks.has_questions):
            self.run_cycle()

    # -- before the sync ----------------------------------------------------------------------------------------------
    def run_cycle(self):
        """Start a cycle: collect the Ready of every group with work, and send the leaders' appends."""
        cdef Group group
        cdef dict early_messages = {}
        cdef bint sends_queued = False
        if self.urgent:  # Serve heartbeats and reads first, or they would wait for this cycle's sync.
            self.guarded(self.serve_urgent)
        self.scheduled = False
        if self.in_flight or self.stopped or self.failure is not None:
            return
        self.cycles += 1
        cdef list dirty = self.dirty
        self.dirty = []
        self.spared.clear()
        self.in_flight = True
        try:
            if self.checks.has_questions:
                self.add_questions(early_messages)
            for group in dirty:
                group.dirty = False
                if group.removed:
                    continue
                ready = self.take_ready(group)
                if group.activity_changed():
                    self.hooks.follow_activity(group)
                if ready is not None:
                    self.batch.append((group, ready))
                    self.sort_messages(group, ready, early_messages)
        except BaseException as error:
            self.fail(error)
            return
        for process, messages in early_messages.items():
            if not self.network.send(process, messages):
                sends_queued = True
        if not self.batch:
            self.end_cycle()
        elif sends_queued:  # Let the event loop send the queued messages before the sync blocks the thread.
            self.scheduler.call_soon(self.persist)
        else:
            self.persist()

    cdef object take_ready(self, Group group):
        """Return the group's Ready for this cycle, or None if it has none or is waiting for a snapshot."""
        cdef list proposals, entries
        cdef bint has_ready = group.has_ready
        group.has_ready = False

        # 1. A Ready with a snapshot is held until the owner has installed the data. No other may overtake it.
        if group.held is not None:
            if not group.installed:
                return None
            ready = group.held
            group.held = None
            self.snapshots_installed += 1
            return ready

        # 2. Append all queued proposals at once, so that they share their messages.
        if group.proposals:
            proposals = group.proposals
            group.proposals = []
            if group.thrift.spared:
                self.spare_alike(group)
            try:
                group.node.propose_many(proposals)
                has_ready = True
            except ProposalDropped:
                self.proposals_dropped += len(proposals)
                group.callbacks.on_dropped(proposals)
        if not (has_ready or group.node.has_ready()):
            return None

        # 3. Take the Ready. A leader with new entries times one commit at a time, and needs fast ticks if it is
        # thrifty.
        ready = group.node.ready()
        if ready.soft_state is not None:
            self.hooks.leader_changed(group, ready.soft_state)
            if group.removed:
                return None
        entries = ready.entries
        if group.leads and entries:
            if not group.timed:
                group.timed = entries[len(entries) - 1].index
                group.timed_from_ns = self.lease_clock()
            if group.thrifty:
                if not self.fast_tick_is_scheduled:
                    self.hooks.start_fast_ticks()
                self.busy[group] = None
                self.fast_ticking[group] = None
                self.appended = True
        if ready.snapshot is not None and not self.install(group, ready):
            return None
        return ready

    cdef int spare_alike(self, Group group) except -1:
        """Let a busy leader spare the same processes as the first group of this cycle whose members are in the same ones.

        Each group spares the members that were last to answer. Among equal followers that is a matter of chance, so
        without this every follower would get a part of each cycle, and would have to sync for it."""
        state = group.state
        if group.membership is not state.membership:
            group.membership = state.membership
            group.placement = frozenset([self.route(group, member) for member in state.progress])
        cdef list own = [self.route(group, member) for member in group.thrift.spared]
        cdef list chosen = self.spared.setdefault(group.placement, own)
        if chosen != own:
            group.node.spare_instead([member for member in state.progress if self.route(group, member) in chosen])
        return 0

    cdef bint install(self, Group group, ready) except -1:
        """Let the owner install the snapshot of `ready`. If it has not finished, hold the Ready and return False."""
        group.held = ready
        group.installed = False
        if not group.callbacks.on_snapshot(ready.snapshot):
            return False
        group.held = None
        self.snapshots_installed += 1
        return True

    cdef int sort_messages(self, Group group, ready, dict early_messages) except -1:
        """Add the messages that need not wait for this cycle's sync to `early_messages`, and the rest to `late_messages`."""
        cdef list messages = ready.messages
        if not messages:
            return 0
        hard_state = ready.hard_state
        cdef bint nothing_to_save = hard_state is None and not ready.entries and ready.snapshot is None
        cdef bint may_send_appends = group.leads
        if may_send_appends and hard_state is not None:  # only in a term that is already durable
            saved = self.raftlog.group(group.group_id).hard_state
            may_send_appends = hard_state.term == saved.term and hard_state.vote == saved.vote
            # A member that learns of its removal is gone. If a crash then made the leader forget that commit, it could
            # wait forever for the member's vote.
            if saved.commit < group.state.pending_conf_index:
                may_send_appends = False
                ready.must_sync = True
        for message in messages:
            kind = message.type
            if kind is SNAP:
                self.send_snapshot(group, message)
                continue
            process = self.route(group, message.to)
            if process is None:
                self.messages_unroutable += 1
            elif nothing_to_save or (may_send_appends and kind is APP):
                enqueue(early_messages, process, (group.group_id, message))
            else:
                enqueue(self.late_messages, process, (group.group_id, message))
        return 0

    def send_snapshot(self, Group group not None, message):
        """Start the transfer of a snapshot. Raft is told the outcome even of a failure, or it would wait forever."""
        peer_id = message.to
        process = self.process_of(group.group_id, peer_id)

        def done(accepted):
            if accepted:
                self.snapshots_sent += 1
            else:
                self.snapshots_failed += 1
            if not (group.removed or self.stopped):
                group.node.report_snapshot(peer_id, accepted)
                self.mark(group)

        if process is None:
            self.messages_unroutable += 1
            self.scheduler.call_soon(done, False)
            return
        payload = group.callbacks.snapshot_payload(message)
        self.network.send_snapshot(process, group.group_id, message, payload, done)

    def process_of(self, group_id, peer_id):
        """Return the process that hosts a member of a group, or None if it is unknown."""
        cdef Group group = self.groups.get(group_id)
        return self.node_of(group_id, peer_id) if group is None else self.route(group, peer_id)

    cdef object route(self, Group group, peer_id):
        process = group.processes.get(peer_id)
        if process is None:
            process = self.node_of(group.group_id, peer_id)
            if process is None:
                return group.senders.get(peer_id)
            group.processes[peer_id] = process
        return process

    def persist(self):
        """Write the state of all groups in this cycle with one save and at most one sync."""
        cdef Group group
        cdef list items = [], early_commits = [], entries, committed
        cdef bint sync = False, has_snapshot = False
        if self.stopped:
            return
        for group, ready in self.batch:
            if group.removed:
                continue
            snapshot = ready.snapshot
            entries = ready.entries
            hard_state = ready.hard_state
            if snapshot is not None:
                items.append((group.group_id, hard_state, entries, snapshot.metadata))
                sync = has_snapshot = True
            elif hard_state is not None or entries:
                items.append((group.group_id, hard_state, entries, None))
                sync = sync or ready.must_sync
            if group.leads and ready.soft_state is None:
                committed = ready.committed_entries
                # Committed entries that precede this Ready's new ones were synced by an earlier cycle.
                if committed and not (entries and committed[len(committed) - 1].index >= entries[0].index):
                    early_commits.append((group, committed))
        self.early = early_commits if sync and not has_snapshot else []
        if items:
            self.hooks.save(items, sync)
        else:
            self.finish()

    def apply_early(self):
        """Let leaders apply the entries that are durable already, so that their callers need not wait for this sync."""
        cdef Group group
        cdef list committed, early_commits = self.early
        self.early = []
        for group, committed in early_commits:
            if not group.removed and group.callbacks.apply_early(committed):
                group.applied_early = True
                self.time_commit(group, committed)

    cdef inline int time_commit(self, Group group, list committed) except -1:
        """Record the time of the commit if the timed entry is among the `committed` ones."""
        cdef double took_s
        if group.timed and <uint64_t>committed[len(committed) - 1].index >= group.timed:
            took_s = (<int64_t>self.lease_clock() - group.timed_from_ns) / 1e9
            self.observe_commit(took_s)
            self.usual_commit_s += (took_s - self.usual_commit_s) / COMMITS_AVERAGED
            group.timed = 0
        return 0

    # -- after the sync -----------------------------------------------------------------------------------------------
    cpdef finish(self):
        """Finish a cycle that is now durable: send the remaining messages, apply entries and advance the nodes."""
        cdef Group group
        cdef list committed, batch = self.batch
        cdef dict late_messages = self.late_messages
        self.batch = []
        self.late_messages = {}
        for process, messages in late_messages.items():
            self.network.send(process, messages)
        self.readies += len(batch)
        try:
            for group, ready in batch:
                if group.removed:
                    continue
                committed = ready.committed_entries
                if group.applied_early:
                    group.applied_early = False
                elif committed:
                    self.time_commit(group, committed)
                    group.callbacks.apply(committed)
                    if group.removed:
                        continue
                group.node.advance(ready)
                if group.activity_changed():
                    self.hooks.follow_activity(group)
                if ready.read_states:
                    group.callbacks.on_read_states(ready.read_states)

                # Advancing may have caused new work. For example, a leader's own durable entries may now commit.
                if not group.dirty:
                    group.has_ready = group.node.has_ready()
                    if group.has_ready or group.proposals:
                        self.mark(group)
        except BaseException as error:
            self.fail(error)
            return
        self.end_cycle()

    cdef int end_cycle(self) except -1:
        self.in_flight = False
        if self.dirty or self.checks.has_questions:
            self.schedule()
        return 0

    # -- messages that bypass the cycles ------------------------------------------------------------------------------
    def send_checks(self):
        """Send the waiting leadership checks now, without a cycle."""
        if self.checks.has_questions and not self.stopped:
            self.send_with_questions({})

    def hurry(self, group_ids):
        """Serve the heartbeats and reads of these groups at the end of this iteration, even if a cycle is open."""
        cdef bint was_scheduled = bool(self.urgent)
        self.urgent.update(group_ids)
        if self.urgent and not was_scheduled:
            self.scheduler.call_soon(self.guarded, self.serve_urgent)

    def serve_urgent(self):
        """Send the heartbeats and answer the reads of the groups that were passed to `hurry`."""
        cdef Group group
        cdef dict outgoing = {}
        cdef set group_ids = self.urgent
        self.urgent = set()
        for group_id in group_ids:
            group = self.groups.get(group_id)
            if group is None or group.held is not None:
                continue
            messages, read_states = group.node.take_urgent()
            for message in messages:
                process = self.route(group, message.to)
                if process is None:
                    self.messages_unroutable += 1
                else:
                    enqueue(outgoing, process, (group_id, message))
            if read_states:
                group.callbacks.on_read_states(read_states)
        self.send_with_questions(outgoing)

    cdef int send_with_questions(self, dict outgoing) except -1:
        self.add_questions(outgoing)
        for process, messages in outgoing.items():
            self.network.send(process, messages)
        return 0

    cdef int add_questions(self, dict outgoing) except -1:
        """Add the waiting leadership checks to the messages for each process."""
        for process, question in self.checks.take_questions():
            enqueue(outgoing, process, between_processes(process, question))
        return 0
