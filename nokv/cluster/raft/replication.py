"""Log replication: a proposal becomes an entry, which is committed when it has reached a majority.

    leader      propose -> append -> broadcast -> (responses) -> handle_accepted -> the commit index advances
    follower    handle_append -> its response

Each MsgApp names the entry just before those that it carries, and a follower accepts it only if it has that entry. By
induction, the follower's log then equals the leader's up to the last entry sent (thesis, section 3.5). After a
rejection the leader goes back until the logs match, and the follower's entries after that point are replaced.
`progress.py` has what the leader knows about each member, and limits how much is in flight to it.

The leader writes its own log in parallel with the followers (section 10.2.1). Its copy counts towards a commit only
when it is durable, like any other.

Followers must also learn the commit index. By default each advance is broadcast. With `skip_bcast_commit` it travels
with the next entries or heartbeat, except to a member on which a caller is waiting for it (`tell_commit`).

With `thrifty`, a leader is *busy* while proposals keep coming. It then sends new entries only to a quorum. The other
members are *spared*, and get the entries in batches, each of which is a *release* (thrift.py).

Leader transfer is here too, because the target must first receive the whole log.
"""

from collections.abc import Collection, Iterable

from nokv.cluster.raft.config import ReadMode
from nokv.cluster.raft.errors import Compacted, ProposalDropped
from nokv.cluster.raft.membership import MembershipChanges
from nokv.cluster.raft.progress import Inflights, Progress, ProgressState
from nokv.cluster.raft.readindex import ReadIndex
from nokv.cluster.raft.snapshots import Snapshots
from nokv.cluster.raft.state import ElectionCause, MemberState
from nokv.cluster.raft.thrift import Thrift
from nokv.cluster.raft.types import NO_NODE, Entry, EntryKind, Message, MessageType
from nokv.errors import InvariantError

_APP = MessageType.APP
_APP_RESP = MessageType.APP_RESP
_NORMAL = EntryKind.NORMAL
_PROBE = ProgressState.PROBE
_REPLICATE = ProgressState.REPLICATE
_SNAPSHOT = ProgressState.SNAPSHOT


class Replication:
    """The leader's and the follower's side of log replication."""

    __slots__ = (
        "_changes",
        "_commit_is_awaited",
        "_reads",
        "_snapshots",
        "_state",
        "_uncommitted_bytes",
        "thrift",
    )

    def __init__(self, state: MemberState, changes: MembershipChanges, reads: ReadIndex, snapshots: Snapshots) -> None:
        self._state = state
        self._changes = changes
        self._reads = reads
        self._snapshots = snapshots
        self._uncommitted_bytes = 0
        self._commit_is_awaited = False  # True while a member may be waiting for a commit index
        self.thrift = Thrift(state)

    def reset(self) -> None:
        """Reset the progress of all members after a change of term or role."""
        state, config = self._state, self._state.config
        self._uncommitted_bytes = 0
        self._commit_is_awaited = False
        state.own_appends = []
        self.thrift.reset()

        # A new leader knows nothing about the other logs. It guesses that they equal its own, and a rejection corrects
        # the guess.
        last_index = state.log.last_index()
        for node_id, old in state.progress.items():
            state.progress[node_id] = Progress(
                match=last_index if node_id == state.id else 0,
                next=last_index + 1,
                inflights=Inflights(config.max_inflight_msgs, config.max_inflight_bytes),
                is_learner=old.is_learner,
            )

    # -- leader: proposals ---------------------------------------------------------------------------------------------
    def handle_proposal(self, message: Message) -> None:
        # Copy the entries, because the same message may be delivered twice.
        self.propose([Entry(0, 0, entry.kind, entry.data) for entry in message.entries], message.sender)

    def propose(self, entries: list[Entry], proposer_id: int) -> None:
        """Append new entries, which become part of the log, and send them to the members. Raises ProposalDropped.

        A dropped proposal is in no log, so its caller can safely retry it. An accepted one may still be lost, if
        this leader is deposed before a quorum has it.
        """
        state = self._state
        state.idle_ticks = 0
        if not entries:
            raise InvariantError(f"member {state.id} was given a proposal without entries")
        if state.id not in state.progress:
            raise ProposalDropped  # This leader has been removed, so its own copy would not count.
        if state.lead_transferee != NO_NODE:
            # The target of a transfer must catch up with the log, so the log must stop growing (thesis, section 3.10).
            state.logger.debug(
                f"member {state.id} refuses a proposal, because it is handing over to member {state.lead_transferee}"
            )
            raise ProposalDropped

        # 1. Validate membership changes, and bound the uncommitted log, which would grow forever without a quorum.
        # `admit` may replace the entry, so its size is read from the list.
        size = 0
        for position, entry in enumerate(entries):
            if entry.kind is not _NORMAL:
                self._changes.admit(entries, position)
            size += len(entries[position].data)
        config, uncommitted = state.config, self._uncommitted_bytes
        # A single proposal is always allowed, or a large one could never succeed.
        if size and uncommitted and uncommitted + size > config.max_uncommitted_entries_size:
            state.logger.warning(
                f"member {state.id} refuses a proposal, because {uncommitted:,} bytes of entries already wait for "
                "a majority"
            )
            raise ProposalDropped
        self._uncommitted_bytes = uncommitted + size

        # 2. Append the entries, and send them to the members that a busy leader does not spare.
        self.append(entries)
        was_busy = self.thrift.busy
        self.broadcast(self.thrift.hold_back(size, proposer_id) if config.thrifty else ())

        # 3. Note which members must hear of the commit at once: all of them if this proposal came alone, and otherwise
        # the member that forwarded it.
        if config.tell_commit_in_pauses and not was_busy:
            self.tell_commit(state.progress, state.log.last_index())
        elif config.skip_bcast_commit and proposer_id != state.id:
            self.tell_commit((proposer_id,), state.log.last_index())

    def append(self, entries: list[Entry]) -> None:
        """Give new entries the current term and the next indexes, and append them.

        A leader only ever extends its log, and a term has one leader. An index and a term therefore identify one entry
        in the whole group, on which every comparison of logs relies.
        """
        state = self._state
        unstable, term = state.log.unstable, state.term
        index = unstable.offset + len(unstable.entries) - 1
        for entry in entries:
            index += 1
            entry.index = index
            entry.term = term
        unstable.entries += entries
        # The leader acknowledges its own entries when they are durable, as all members do.
        if state.config.async_storage_writes:
            # The arguments are positional for speed: to, sender, term, log_term and index.
            state.send(Message(_APP_RESP, state.id, state.id, term, 0, index))
        else:
            state.own_appends.append(index)

    def reduce_uncommitted(self, entries: list[Entry]) -> None:
        """Release the share of the uncommitted-size limit that these applied entries used."""
        if left := self._uncommitted_bytes:
            for entry in entries:
                left -= len(entry.data)
            self._uncommitted_bytes = left if left > 0 else 0  # Entries of earlier terms were not counted.

    # -- leader: sending -----------------------------------------------------------------------------------------------
    def broadcast(self, without: Collection[int] = ()) -> None:
        """Send each member, except those in `without`, its missing entries or an empty MsgApp with the commit index."""
        progress, own = self._state.progress, self._state.id
        for node_id in sorted(progress):
            if node_id != own and node_id not in without:
                self._send_append(node_id, progress[node_id], even_if_empty=True)

    def pause(self) -> None:
        """Send everything that was held back, because proposals have stopped arriving."""
        self.thrift.reset()
        self._send_missing()
        if self._state.config.tell_commit_in_pauses:
            self.tell_commit(self._state.progress, self._state.log.last_index())

    def stays_busy(self) -> bool:
        """Handle a tick, and return True if this leader remains busy and needs no heartbeat.

        That is so while every member acknowledges entries or the driver's own heartbeats (`RawNode.hear_member`).
        Entries are then held back for up to an election timeout.
        """
        state, thrift = self._state, self.thrift
        all_follow = self._count_silence()
        if not (thrift.busy and all_follow and self._reads.idle) or state.lead_transferee != NO_NODE:
            return False
        if state.config.read_mode is ReadMode.LEASE:
            return False  # Only heartbeats renew the lease.
        thrift.held_ticks += 1
        if thrift.held_ticks >= state.config.election_ticks:
            if thrift.released == state.log.last_index():
                return False  # This group has had no proposal for an election timeout.
            thrift.release()
            self._send_missing()
        return True

    def _count_silence(self) -> bool:
        """Count a tick for each member. Return True if all take entries and were heard recently."""
        state = self._state
        silent_ticks_max = state.config.election_ticks // 3  # Heartbeats resume well before a member would campaign.
        all_follow = True
        for node_id, progress in state.progress.items():
            if node_id != state.id:
                progress.silent_ticks += 1
                if progress.silent_ticks > silent_ticks_max or progress.state is not _REPLICATE or progress.flow_paused:
                    all_follow = False
        return all_follow

    def _send_missing(self) -> None:
        """Send one MsgApp to each member that has not been sent the whole log."""
        state = self._state
        last_index = state.log.last_index()
        for node_id in sorted(state.progress):
            if node_id != state.id and (progress := state.progress[node_id]).next <= last_index:
                self._send_append(node_id, progress, even_if_empty=False)

    def tell_commit(self, members: Iterable[int], index: int) -> None:
        """Arrange for `members` to be told immediately when the entries up to `index` commit.

        With `skip_bcast_commit` a follower normally learns of a commit only with a later message. That is fine unless a
        caller on that follower is waiting to see the entry applied.
        """
        state = self._state
        for node_id in members:
            if node_id != state.id and (progress := state.progress.get(node_id)) is not None:
                # `_tell_waiting` sends the commit index each time it advances, until it has reached this entry.
                progress.awaited = max(progress.awaited, index)
        self._tell_waiting()

    def _tell_waiting(self) -> None:
        """Send the commit index to the members that await it, and note whether any must be told again later."""
        state = self._state
        self._commit_is_awaited = False
        for node_id, progress in state.progress.items():
            if progress.sent_commit < progress.awaited and progress.sent_commit < state.log.committed:
                self._send_append(node_id, progress, even_if_empty=True)
            # A member can use a commit index only as far as its log is known to match.
            if progress.awaited > progress.sent_commit or progress.awaited > progress.match:
                self._commit_is_awaited = True

    def _send_append(self, to: int, progress: Progress, *, even_if_empty: bool) -> bool:
        """Send a MsgApp with the next entries, or a MsgSnap if these are compacted. Return False if nothing was sent.

        A MsgApp without entries is useful too, and `even_if_empty` allows it. It carries the commit index, and its
        response says whether the member's log matches at `next - 1`.
        """
        if progress.flow_paused or progress.state is _SNAPSHOT:
            return False
        state = self._state
        first = progress.next
        inflights = progress.inflights
        log = state.log
        pipelined = progress.state is _REPLICATE

        # 1. Read the entries. With a full window only an empty MsgApp may leave, whose response shows whether the
        # messages in flight have arrived.
        try:
            previous_term = log.term(first - 1)
            entries = [] if pipelined and inflights.full else log.entries(first, state.config.max_size_per_msg)
        except Compacted:
            # The entries, or the term of the one before them, are gone, so only a snapshot can bring the member up.
            return self._snapshots.send(to, progress)
        if not entries and not even_if_empty:
            return False

        # 2. Choose the commit index to announce, and send.
        committed, thrift = log.committed, self.thrift
        is_awaited = progress.awaited > progress.sent_commit or state.config.tell_commit_in_pauses
        if thrift.spared and entries and not is_awaited:
            # The commit index advances only with each release, so a member of the quorum applies entries in batches.
            committed = min(committed, max(thrift.released, progress.sent_commit))
        progress.sent_commit = committed
        # The arguments are positional for speed: to, sender, term, log_term, index, entries and commit.
        state.messages.append(Message(_APP, to, state.id, state.term, previous_term, first - 1, entries, committed))

        # 3. When pipelining, assume that the entries will arrive and go on after them (thesis, section 10.2.2). When
        # probing, `next` is only a guess, so wait for the response before more entries are sent.
        if pipelined:
            if entries:
                size = 0
                for entry in entries:
                    size += len(entry.data)
                progress.next = first + len(entries)
                inflights.add(progress.next - 1, size)
            # With a full window even an empty MsgApp counts as a probe, so the next one must wait for a response.
            progress.flow_paused = inflights.full
        elif entries:
            progress.flow_paused = True
        return True

    # -- leader: responses and the commit index ------------------------------------------------------------------------
    def handle_accepted(self, sender: int, index: int, progress: Progress) -> None:
        """Handle a response saying that the member has durably stored all entries up to `index`.

        The response is of the current term, so the member's log equals this leader's up to `index`. A late response
        counts too, because within a term a member never removes an entry that matches its leader's. The leader's own
        appends come here as well, once they are durable.
        """
        state = self._state
        log = state.log
        progress.recent_active = True
        last_index = log.unstable.offset + len(log.unstable.entries) - 1
        if index > last_index:
            # The follower has committed entries that this leader never had, so some member has lost data. The next
            # MsgApp will reveal that to the follower, but it could not be built if this index were accepted.
            state.logger.warning(
                f"member {state.id} ignores that member {sender} has entry {index}, because its own log ends at "
                f"{last_index}; some member has lost data"
            )
            return

        # 1. Record the progress. A response that brings none is a duplicate or was overtaken, unless the member is
        # being probed: it then shows that the logs match at `match`, which ends the probing.
        has_advanced = progress.maybe_update(index)
        if not has_advanced and not (progress.match == index and progress.state is _PROBE):
            return
        if progress.state is _REPLICATE:
            if sender != state.id:
                progress.inflights.free_to(index)
        elif progress.state is _PROBE:
            # The probe has found a point at which the logs agree, so pipelining can begin there.
            progress.become_replicate()
        elif progress.match + 1 >= log.first_index():
            # The member has applied a snapshot, and the log has every entry after it.
            state.logger.debug(
                f"member {state.id} sends entries to member {sender} again, which has applied its snapshot"
            )
            progress.become_probe()
            progress.become_replicate()

        # 2. Advance the commit index. A membership change is always announced at once, because it takes effect on a
        # member only when that member applies it.
        send_commit_now = not state.config.skip_bcast_commit or state.pending_conf_index > log.applied
        has_committed = self._advance_commit() if index > log.committed else False
        if has_committed:
            # This may be the first commit of the term, for which reads have been waiting.
            self._reads.start_waiting()
            if self.thrift.busy:
                self.thrift.note_commit()
            if send_commit_now:
                self.broadcast()
        elif send_commit_now and sender != state.id and progress.can_bump_commit(log.committed):
            # The others have committed these entries without this member, which can now use the commit index too.
            self._send_append(sender, progress, even_if_empty=True)

        # 3. The in-flight window has room again, so fill it. A spared member gets only what has been released.
        if progress.next <= last_index and sender != state.id:
            end = self.thrift.released if sender in self.thrift.spared else last_index
            has_sent = True
            while has_sent and progress.next <= end:
                has_sent = self._send_append(sender, progress, even_if_empty=False)
        if self._commit_is_awaited and not send_commit_now:
            self._tell_waiting()

        # 4. The target of a transfer can win an election as soon as it has the whole log.
        if sender == state.lead_transferee and progress.match == last_index:
            state.logger.info(f"member {state.id} tells member {sender}, which has caught up, to take over")
            self._send_timeout_now(sender)

    def has_unsent_commit(self) -> bool:
        """Return True if some member could use a newer commit index than it was sent."""
        state = self._state
        committed = state.log.committed
        for node_id, progress in state.progress.items():
            if progress.sent_commit < committed and progress.sent_commit < progress.match and node_id != state.id:
                return True
        return False

    def _advance_commit(self) -> bool:
        """Commit the highest index that a quorum has stored, and return True if the commit index has advanced.

        That entry must be of the current term. Entries of earlier terms commit only together with it, because they can
        still be overwritten although they are on a majority (thesis, section 3.6.2). With five members:

        - A leads term 2, and copies its entry at index 2 only to B.
        - E wins term 3 with the votes of C and D, and writes another entry at index 2 only to its own log.
        - A wins term 4 and copies its old entry to C. It is now on a majority, but must not be applied yet.
        - E wins term 5, because its last term, 3, is later than those of B, C and D. It overwrites the entry.

        Once A has also copied an entry of term 4 to B and C, they would refuse E their votes.
        """
        state = self._state
        progress, membership = state.progress, state.membership
        if membership.outgoing or not membership.incoming:
            index = membership.committed({node_id: one.match for node_id, one in progress.items()})
        else:  # This equals `majority_committed`, without the mapping that it takes.
            matches = []
            for node_id in membership.incoming:
                matches.append(progress[node_id].match)
            matches.sort()
            # In ascending order, the members from this position on are the smallest majority.
            index = matches[(len(matches) - 1) // 2]
        return index > state.log.committed and state.log.maybe_commit(state.term, index)

    def handle_rejected(self, message: Message, progress: Progress) -> None:
        """Handle a response saying that the member's log does not match at the entry before those sent.

        Going back one entry for each round trip would be correct, but slow for a member that has a long tail from a
        deposed leader. Terms never decrease along a log, so both sides can skip what cannot match. For example, if the
        leader's entries 1 to 6 have the terms 1 1 4 4 4 6 and the member's have 1 1 2 2 3 3:

        - The member rejects the append after entry 6 of term 6, and hints at its own entry 6, of term 3.
        - None of its earlier entries can have a term above 3, so the leader skips its entries of the terms 6 and 4.
        - The next append follows entry 2, and is accepted.
        """
        state = self._state
        state.logger.debug(
            f"member {state.id} learns that the log of member {message.sender} differs at entry {message.index}, "
            f"and may agree up to entry {message.reject_hint} of term {message.log_term}"
        )
        next_probe = message.reject_hint
        if message.log_term:
            # The follower has skipped its entries with higher terms. Skip the leader's entries above the term that it
            # reports.
            next_probe, _ = state.log.find_conflict_by_term(message.reject_hint, message.log_term)
        has_gone_back = progress.maybe_decrease(message.index, next_probe)
        if has_gone_back:
            state.logger.debug(f"member {state.id} goes back to entry {progress.next} for member {message.sender}")
            # The messages in flight follow the rejected one, so they will be rejected too.
            if progress.state is _REPLICATE:
                progress.become_probe()
            self._send_append(message.sender, progress, even_if_empty=True)

    def handle_heartbeat_response(self, message: Message, progress: Progress) -> None:
        """Note that the member is alive, resume sending to it, and count it towards the pending reads."""
        progress.recent_active = True
        progress.silent_ticks = 0
        # A probe or its response may have been lost. Allowing one more for each heartbeat retries it without a timer.
        progress.flow_paused = False
        # Everything in flight may have been lost, and this append will show that. It is empty if the window is full.
        if progress.match < self._state.log.last_index() or progress.state is _PROBE:
            self._send_append(message.sender, progress, even_if_empty=True)
        self._reads.acknowledge(message)

    def handle_unreachable(self, message: Message, progress: Progress) -> None:
        """Switch the member to probing, because the messages in flight were probably lost.

        This is only an optimization. Without it the leader would fill the window with appends that must be rejected.
        """
        # The next commit may need a member that was spared.
        self.thrift.spared = ()
        if progress.state is _REPLICATE:
            progress.become_probe()
        state = self._state
        state.logger.debug(
            f"member {state.id} cannot reach member {message.sender}, whose log is known to agree up to entry "
            f"{progress.match}"
        )

    def membership_changed(self) -> None:
        """Recompute the commit index and pending reads for the new quorums, and contact any new members."""
        state = self._state
        self.thrift.spared = ()
        # With fewer voters, entries that were waiting may have their quorum already.
        has_committed = self._advance_commit()
        if has_committed:
            self._reads.start_waiting()
            self.broadcast()
        else:
            self._send_missing()  # New members need not wait for a heartbeat.
        self._reads.recheck()
        if state.lead_transferee not in state.membership.voters:
            state.lead_transferee = NO_NODE  # The target was removed or demoted, so it can no longer be elected.

    # -- leader: transferring leadership -------------------------------------------------------------------------------
    def transfer_leader(self, message: Message, progress: Progress) -> None:
        """Begin to hand over to the member `message.sender` (thesis, section 3.10).

        The leader stops accepting proposals, brings the target's log up to date, and tells it to campaign. A request
        for another target replaces the transfer in progress, so one for the leader itself cancels it.
        """
        state = self._state
        target, previous = message.sender, state.lead_transferee
        if progress.is_learner:
            state.logger.debug(f"member {state.id} cannot hand over to member {target}, which is a learner")
            return
        if previous != NO_NODE:
            if previous == target:
                state.logger.info(f"member {state.id} is handing over to member {target} already")
                return
            state.lead_transferee = NO_NODE
            state.logger.info(f"member {state.id} stops handing over to member {previous}")
        if target == state.id:
            state.logger.debug(f"member {state.id} is asked to hand over to itself, and goes on leading")
            return
        state.logger.info(f"member {state.id} begins to hand over to member {target} in term {state.term}")

        # The transfer gets one election timeout from now.
        state.election_elapsed = 0
        state.lead_transferee = target
        state.transfer_reason = message.context
        if progress.match == state.log.last_index():
            self._send_timeout_now(target)
            state.logger.info(f"member {state.id} tells member {target}, which has the whole log, to take over")
        else:
            self._send_append(target, progress, even_if_empty=True)

    def _send_timeout_now(self, target: int) -> None:
        """Tell the target of a transfer to campaign at once, without a pre-vote.

        Its log is complete and it starts before any other member times out, so it normally wins. This leader steps down
        when it sees the target's higher term.
        """
        # From now on the target may be elected at any time, even during this leader's lease.
        state = self._state
        state.transfer_sent = True
        state.election_cause = ElectionCause(state.term + 1, is_transfer=True, reason=state.transfer_reason)
        state.send(Message(MessageType.TIMEOUT_NOW, to=target, context=state.transfer_reason))

    # -- follower ------------------------------------------------------------------------------------------------------
    def handle_append(self, message: Message) -> None:
        """Append the leader's entries if this log has the entry before them, and otherwise hint where to try next.

        The response names the last entry that this message has verified, not the end of the log. Later entries may be
        left over from another leader, and must not count towards a commit. It leaves only after the sync.
        """
        state, log = self._state, self._state.log
        if message.index < log.committed:
            # The message is old. Committed entries never change, so the leader can continue after them.
            log.check_committed(message.log_term, message.index, message.entries)
            state.send(Message(_APP_RESP, to=message.sender, index=log.committed))
            return

        committed = log.committed
        last_new = log.maybe_append(message.log_term, message.index, message.entries, message.commit)
        if last_new is not None:
            # A new commit index alone needs no response. If the leader needs one, it asks again after a heartbeat.
            if message.entries or log.committed == committed or not state.config.skip_bcast_commit:
                # The arguments are positional for speed: to, sender, term, log_term and index.
                state.after_append.append(Message(_APP_RESP, message.sender, state.id, state.term, 0, last_new))
            return

        state.logger.debug(
            f"member {state.id} refuses entries from member {message.sender}, because they follow entry "
            f"{message.index} of term {message.log_term}, which its log does not have"
        )
        # Entries with a higher term than the leader's cannot match, so the hint skips whole terms (paper, section 5.3).
        hint_index, hint_term = log.find_conflict_by_term(min(message.index, log.last_index()), message.log_term)
        state.send(
            Message(
                _APP_RESP,
                to=message.sender,
                index=message.index,
                reject=True,
                reject_hint=hint_index,
                log_term=hint_term,
            )
        )
