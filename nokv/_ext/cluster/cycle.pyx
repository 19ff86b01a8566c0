"""The Ready cycle of a Raft host: the loops that step, save, send and apply for all groups that have work.

nokv/cluster/multiraft/host.py describes the order of a cycle, and derives the host from `ReadyLoop`. Raft itself stays in
Python, and is called here once per group and stage. Everything that is rare is left to methods of the derived class:

    _on_unrouted(from_node, group_id, message)   a message for no running group; returns the group if it was started
    _before_step(group, message)                 a message for a quiet group
    _serve_urgent(), through _guarded(act)       heartbeats and reads must not wait for the next cycle
    _step_failed(group, error)                   Raft has raised an exception
    _follow_activity(group)                      the group may have gone quiet or woken up
    _leader_changed(group, soft_state)           a Ready has a new leader or role
    _install(group, ready)                       a Ready has a snapshot; returns True if it is installed
    _send_snapshot(group, message)
    _start_fast_ticks()                          the first thrifty leader has become busy
    _add_questions(early)                        leadership checks are waiting to be sent
    _save(items, sync)                           writes the log, may call `_apply_early`, and then calls `_finish`
    _fail(error)

A group with work is *dirty*. One cycle is in flight at a time, and takes all dirty groups through three stages:

    run_cycle    collect each group's Ready, and send the messages that need not wait for the sync
    _persist     write all Readies to the log with at most one sync
    _finish      send the other messages, apply the committed entries, and advance the nodes

Groups that become dirty meanwhile wait for the next cycle. A callback may remove a group at any stage, so each stage
checks `removed` again.

A *thrifty* leader (`Config.thrifty`) sends new entries only to a quorum at first. While it is busy it gets *fast
ticks*, much shorter than Raft's own, by which it notices a pause in its proposals or a stalled commit.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from nokv.cluster.raft.errors import ProposalDropped
from nokv.cluster.raft.types import Activity, MessageType

cdef object APP = MessageType.APP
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
    cdef bint applied_early         # True if the committed entries of the Ready in flight were applied before its sync

    def __cinit__(self, group_id, node, callbacks):
        self.group_id = group_id
        self.node = node
        self.callbacks = callbacks
        self.state = node.state
        self.thrifty = node.state.config.thrifty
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


cdef class ReadyLoop:
    """The base class of `MultiRaftHost`. `checks` is its `LeaderChecks`, and `observe_commit` takes seconds."""

    cdef public object raftlog, failure, _network, _scheduler, _lease_clock
    cdef readonly dict _groups
    # These two dicts are ordered sets of groups. Their values are None.
    cdef readonly dict _busy        # thrifty leaders that have appended entries since their last pause
    cdef readonly dict _fast_ticking    # thrifty leaders that have appended since the last fast tick, or still wait for a commit
    cdef public bint _fast_tick_is_scheduled
    cdef readonly list _dirty
    cdef public bint _appended      # True if a thrifty leader has appended entries since the last fast tick
    cdef public bint _stopped
    cdef public set _urgent         # the groups for the next `_serve_urgent`
    cdef public uint64_t cycles, readies, messages_received, messages_rejected, messages_unroutable
    cdef public uint64_t proposals_dropped, snapshots_installed
    cdef readonly double usual_commit_s     # a moving average of the time from a proposal to its commit
    cdef object node_of, checks, observe_commit
    cdef list batch                 # (group, Ready) of the cycle in flight
    cdef dict late_messages         # process -> the messages that wait for this cycle's sync
    cdef readonly list _early       # (group, committed entries) of the leaders that may apply before this cycle's sync
    cdef bint in_flight             # True from the start of a cycle until `end_cycle`
    cdef bint scheduled             # True while a call of `run_cycle` waits in the scheduler
    cdef bint caller_runs_cycle     # True while the caller runs the next cycle itself

    def __cinit__(self):
        self._groups = {}
        self._busy = {}
        self._fast_ticking = {}
        self._dirty = []
        self._urgent = set()
        self.batch = []
        self.late_messages = {}
        self._early = []

    def __init__(self, raftlog, network, scheduler, node_of, lease_clock, checks, observe_commit):
        self.raftlog = raftlog
        self._network = network
        self._scheduler = scheduler
        self._lease_clock = lease_clock
        self.node_of = node_of
        self.checks = checks
        self.observe_commit = observe_commit

    # -- work arrives -------------------------------------------------------------------------------------------------
    def propose(self, group_id, data):
        """Queue a proposal. The next cycle appends all queued proposals together.

        It reaches `apply` if it commits, and `on_dropped` if no log accepted it. After a leader change it may reach
        neither, so callers must match results by their content.
        """
        cdef Group group = self._groups.get(group_id)
        if group is None or self.failure is not None:
            group = self._find(group_id)  # This raises the error for a missing group or a failed host.
        group.proposals.append(data)
        self.mark(group)

    def _receive(self, from_node, list messages not None):
        """Step each group with its messages from the process `from_node`."""
        cdef Group group
        now_ns = self._lease_clock()
        self.messages_received += len(messages)
        for group_id, message in messages:
            group = self._groups.get(group_id)
            if group is None:
                group = self._on_unrouted(from_node, group_id, message)
                if group is None:
                    continue
            if message.to != group.state.id:
                self.messages_rejected += 1  # It is addressed to an earlier or later incarnation of this replica.
                continue
            group.senders[message.sender] = from_node
            if message.type is not READ_INDEX or not group.callbacks.defers_read_index(message):
                self.deliver(group, message, now_ns)

    def _step(self, Group group not None, message):
        self.deliver(group, message, self._lease_clock())

    cdef int deliver(self, Group group, message, now_ns) except -1:
        try:
            if group.hibernating:
                self._before_step(group, message)
            group.node.step(message, now_ns)
        except BaseException as error:
            if not self._step_failed(group, error):
                return 0
        if group.hibernating:
            self.mark(group)
        else:
            self.mark_if_due(group)
        return 0

    def _tick_groups(self, dict groups not None):
        cdef Group group
        now_ns = self._lease_clock()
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

    def _mark(self, Group group not None):
        self.mark(group)

    cdef int mark(self, Group group) except -1:
        """List the group for the next cycle, and make sure that there will be one."""
        if group.hibernating:
            self._follow_activity(group)
        if not group.dirty:
            group.dirty = True
            self._dirty.append(group)
            self.schedule()
        return 0

    def _schedule(self):
        self.schedule()

    cdef inline int schedule(self) except -1:
        if not (self.scheduled or self.in_flight or self._stopped or self.caller_runs_cycle):
            self.scheduled = True
            self._scheduler.call_soon(self.run_cycle)
        return 0

    def run_with_cycle(self, act):
        """Run `act`, and then immediately run the cycle that it made necessary, without returning to the event loop."""
        self.caller_runs_cycle = True
        try:
            act()
        finally:
            self.caller_runs_cycle = False
        if not (self.scheduled or self.in_flight or self._stopped) and (self._dirty or self.checks.has_questions):
            self.run_cycle()

    # -- before the sync ----------------------------------------------------------------------------------------------
    def run_cycle(self):
        """Start a cycle: collect the Ready of every group with work, and send the leaders' appends."""
        cdef Group group
        cdef dict early_messages = {}
        cdef bint sends_queued = False
        if self._urgent:  # Serve heartbeats and reads first, or they would wait for this cycle's sync.
            self._guarded(self._serve_urgent)
        self.scheduled = False
        if self.in_flight or self._stopped or self.failure is not None:
            return
        self.cycles += 1
        cdef list dirty = self._dirty
        self._dirty = []
        self.in_flight = True
        try:
            if self.checks.has_questions:
                self._add_questions(early_messages)
            for group in dirty:
                group.dirty = False
                if group.removed:
                    continue
                ready = self.take_ready(group)
                if group.activity_changed():
                    self._follow_activity(group)
                if ready is not None:
                    self.batch.append((group, ready))
                    self.sort_messages(group, ready, early_messages)
        except BaseException as error:
            self._fail(error)
            return
        for process, messages in early_messages.items():
            if not self._network.send(process, messages):
                sends_queued = True
        if not self.batch:
            self.end_cycle()
        elif sends_queued:  # Let the event loop send the queued messages before the sync blocks the thread.
            self._scheduler.call_soon(self._persist)
        else:
            self._persist()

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
            self._leader_changed(group, ready.soft_state)
            if group.removed:
                return None
        entries = ready.entries
        if group.leads and entries:
            if not group.timed:
                group.timed = entries[len(entries) - 1].index
                group.timed_from_ns = self._lease_clock()
            if group.thrifty:
                if not self._fast_tick_is_scheduled:
                    self._start_fast_ticks()
                self._busy[group] = None
                self._fast_ticking[group] = None
                self._appended = True
        if ready.snapshot is not None and not self._install(group, ready):
            return None
        return ready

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
                self._send_snapshot(group, message)
                continue
            process = self.process_of(group, message.to)
            if process is None:
                self.messages_unroutable += 1
            elif nothing_to_save or (may_send_appends and kind is APP):
                enqueue(early_messages, process, (group.group_id, message))
            else:
                enqueue(self.late_messages, process, (group.group_id, message))
        return 0

    def _process_of(self, group_id, peer_id):
        cdef Group group = self._groups.get(group_id)
        return self.node_of(group_id, peer_id) if group is None else self.process_of(group, peer_id)

    cdef object process_of(self, Group group, peer_id):
        process = group.processes.get(peer_id)
        if process is None:
            process = self.node_of(group.group_id, peer_id)
            if process is None:
                return group.senders.get(peer_id)
            group.processes[peer_id] = process
        return process

    def _persist(self):
        """Write the state of all groups in this cycle with one save and at most one sync."""
        cdef Group group
        cdef list items = [], early_commits = [], entries, committed
        cdef bint sync = False, has_snapshot = False
        if self._stopped:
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
        self._early = early_commits if sync and not has_snapshot else []
        if items:
            self._save(items, sync)
        else:
            self._finish()

    def _apply_early(self):
        """Let leaders apply the entries that are durable already, so that their callers need not wait for this sync."""
        cdef Group group
        cdef list committed, early_commits = self._early
        self._early = []
        for group, committed in early_commits:
            if not group.removed and group.callbacks.apply_early(committed):
                group.applied_early = True
                self.time_commit(group, committed)

    cdef inline int time_commit(self, Group group, list committed) except -1:
        """Record the time of the commit if the timed entry is among the `committed` ones."""
        cdef double took_s
        if group.timed and <uint64_t>committed[len(committed) - 1].index >= group.timed:
            took_s = (<int64_t>self._lease_clock() - group.timed_from_ns) / 1e9
            self.observe_commit(took_s)
            self.usual_commit_s += (took_s - self.usual_commit_s) / COMMITS_AVERAGED
            group.timed = 0
        return 0

    # -- after the sync -----------------------------------------------------------------------------------------------
    def _finish(self):
        """Finish a cycle that is now durable: send the remaining messages, apply entries and advance the nodes."""
        cdef Group group
        cdef list committed, batch = self.batch
        cdef dict late_messages = self.late_messages
        self.batch = []
        self.late_messages = {}
        for process, messages in late_messages.items():
            self._network.send(process, messages)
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
                    self._follow_activity(group)
                if ready.read_states:
                    group.callbacks.on_read_states(ready.read_states)

                # Advancing may have caused new work. For example, a leader's own durable entries may now commit.
                if not group.dirty:
                    group.has_ready = group.node.has_ready()
                    if group.has_ready or group.proposals:
                        self.mark(group)
        except BaseException as error:
            self._fail(error)
            return
        self.end_cycle()

    cdef int end_cycle(self) except -1:
        self.in_flight = False
        if self._dirty or self.checks.has_questions:
            self.schedule()
        return 0
