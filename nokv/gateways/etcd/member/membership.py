"""Brings a member into the cluster and, on the leader, keeps Raft's membership in line with the roster.

The rules are in `nokv.cluster.multiraft.membership`. Before it votes, a member compares its directory with the reports
of the others. If the directory is empty, outdated or a copy, the member gets a new peer id, is rebuilt as a learner,
and votes again when it has caught up. Its old rows remain until the leader's snapshot replaces them.

A member has two ids. Its *member id* is what the operator and the clients see, and never changes. Its *peer id* names
one Raft log, so a member that has lost its log gets a new one and cannot vote twice in a term.

The *roster* is the list of members in the replicated state, which ordinary commands change. Raft's own membership
follows it: the leader compares the two, and proposes one configuration change at a time.

A *directory id* is the random name of one data directory. An *incarnation* is a number that a member raises at each
start and once a minute. The other members remember it, and so recognise an old copy of that directory.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from nokv.cluster.control import no_rolling_upgrade
from nokv.cluster.multiraft.membership.decide import LocalMember, MemberEntry, Report, Verdict, node_of
from nokv.cluster.multiraft.membership.directory import MemberRecord
from nokv.cluster.multiraft.membership.driver import ANNOUNCE_S, MembershipDriver, random_id
from nokv.cluster.multiraft.membership.leader import needed_changes, promotable, successor
from nokv.cluster.raft.confchange import ConfChangeKind, ConfChangeV2, SingleChange
from nokv.cluster.raft.errors import ProposalDropped
from nokv.env.ownership import make_folder
from nokv.errors import MemberRefused, PreconditionFailed, UsageError
from nokv.gateways.etcd.core.commands import Op
from nokv.gateways.etcd.core.members import Member
from nokv.gateways.etcd.member.directory import GROUP_ID
from nokv.gateways.etcd.member.node import EtcdNode
from nokv.gateways.etcd.member.peers import Admission, Introduction, MemberStatus, Peers
from nokv.rpc.http2.status import RpcError, StatusCode

log = logging.getLogger("nokv.etcd")

STEP_S = 0.1
_ADD_HINT = "etcdctl member add NAME --peer-urls=URL, then start it with the new id, --join and an empty directory"
_RECOVER_HINT = "docs/guide/etcd.md says how to recover from the loss of a majority"


class Membership:
    """Moves this member towards taking part, one `step` at a time, and answers the questions of the other members."""

    def __init__(self, node: EtcdNode, peers: Peers, peer_address: str, client_address: str) -> None:
        self.reason = ""
        """Why this member is not taking part, or "" if it is."""
        self.published = False
        """This process has written its name and its addresses to the roster."""
        self._node = node
        self._id = node.config.node_id
        self._peers = peers
        self._peer_address = peer_address
        self._client_address = client_address
        config = node.config
        self._driver = MembershipDriver(self._id, "member", config.workdir, node.ports.files, config.timeout_scale)
        self._check_options()
        make_folder(node.ports.files, f"{node.config.workdir}/root")
        if not self._driver.load():
            if node.directory.has_log:
                raise PreconditionFailed(f"{node.config.workdir}/root/MEMBER.json is missing", hint=_RECOVER_HINT)
            self._driver.save(MemberRecord(random_id(node.ports.rng)))

    def _check_options(self) -> None:
        """Refuse lists of members that could found a second cluster by mistake, or one of a poor size."""
        config, roster = self._node.config, self._node.machine.roster
        if not (roster.cluster_id or config.joins or config.urls) and len(config.peers) not in (0, 1, 3, 5):
            hint = "to enter a cluster that runs, add --join"
            raise UsageError(f"a new cluster has 1, 3 or 5 members, not {len(config.peers)}", hint=hint)
        never_added = sorted(set(config.peers) - {*roster.members, *roster.removed})
        if never_added and set(roster.members) == {self._id}:
            raise PreconditionFailed(
                f"{config.workdir} holds a cluster of one member, and member {never_added[0]} was never added to it",
                hint=f"start it as before; for each new member: {_ADD_HINT}",
            )

    def _set_reason(self, reason: str) -> None:
        if reason and reason != self.reason:
            log.warning("member %d does not vote: %s", self._id, reason)
        self.reason = reason

    def waits_for(self) -> str:
        """Return why this member is not ready yet, or "" if it knows no reason."""
        return self.reason or ("it is catching up" if self._node.leader_id and not self.published else "")

    @property
    def others(self) -> set[int]:
        """The ids of the other voters or, before there is a log, of all other known members."""
        voters = self._node.machine.applied.membership.voters if self._node.directory.has_log else ()
        return ({node_of(peer_id) for peer_id in voters} or self._peers.known()) - {self._id}

    def why_no_vote(self) -> str:
        """Return "" if this member is a voter with a complete log, and otherwise the reason why it is not."""
        node = self._node
        if node.is_learner:
            return "the member is a learner"
        votes = node.raft is not None and node.raft.id in node.machine.applied.membership.voters
        return "" if votes and not self._driver.record.copied else "it does not vote until it has caught up"

    async def ask_others(self) -> list[MemberStatus]:
        """Return the statuses of all other known members that answer."""
        return await self._ask((self.others | self._peers.known()) - {self._id})

    async def _ask(self, nodes: Iterable[int]) -> list[MemberStatus]:
        me = self._introduction()
        statuses = await self._peers.ask(nodes, me)
        for other in statuses:
            self._driver.answered(other.report, other.directory, me.incarnation)
        return statuses

    def _introduction(self) -> Introduction:
        """Identify this member to another.

        It omits its directory id until it takes part, because this may be a copy whose original is still running.
        """
        driver = self._driver
        directory = "" if driver.may_have_original else driver.record.directory
        return Introduction(self._id, self._peer_address, directory, driver.incarnation, extends=True)

    def _local_member(self) -> LocalMember:
        """Return this member's identity and the end of its log, as the rules of membership take them."""
        me, directory = self._driver.identity(), self._node.directory
        if self._driver.must_rejoin or not directory.has_log:  # The log of an abandoned identity does not count.
            return me
        last, term = directory.log.last_index(), directory.log.hard_state.term
        return replace(
            me, peer_id=me.peer_id or self._id, last_index=last, last_term=directory.log.term(last), term=term
        )

    # -- life cycle ----------------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Call `step` periodically. Raises MemberRefused if this process cannot be the configured member."""
        announcing = asyncio.create_task(self._announce())
        try:
            while True:
                try:
                    await self.step()
                except RpcError as error:
                    log.debug("the membership has to wait: %s", error)
                await asyncio.sleep(STEP_S)
        finally:
            announcing.cancel()

    async def _announce(self) -> None:
        """Tell every other member this incarnation. It is a task of its own, because a silent member takes long."""
        while True:
            if nodes := self._driver.uninformed(self._peers.known() - {self._id}, asyncio.get_running_loop().time()):
                await self._ask(nodes)
            await asyncio.sleep(ANNOUNCE_S)

    async def step(self) -> None:
        """Do the next thing that this member's situation calls for: rejoin, give up its log, start Raft, or serve."""
        node = self._node
        if self._driver.must_rejoin:
            if await self._driver.rejoin(self):
                self._set_reason("")
        elif node.lost is not None and node.lost.diverged:
            raise MemberRefused(f"{node.lost}; it may have entries that no other member has", hint=_RECOVER_HINT)
        elif node.lost is not None:
            self._abandon_identity(str(node.lost))
        elif node.raft is None:
            await self._start()
        else:
            if node.leads:
                await self._lead()
            await self._take_part()

    async def _start(self) -> None:
        """Ask the other members, and start Raft if their reports show that this directory may take part."""
        # 1. Collect the reports, and check that they come from members that this process can work with.
        node, roster = self._node, self._node.machine.roster
        now = asyncio.get_running_loop().time
        asked_s = now()
        statuses = await self.ask_others() if self.others else []
        for other in statuses:
            # A member of an older release does not know that a leader extends leases in memory. As the next leader, it
            # would let those leases expire.
            if not other.extends:
                raise no_rolling_upgrade(f"member {other.report.node_id}")
        if not (node.directory.has_log or node.config.joins) and node.config.token:
            for other in statuses:
                if other.token not in ("", node.config.token):
                    return self._set_reason(f"member {other.report.node_id} has another --initial-cluster-token")

        # 2. Decide. Only the verdicts RUN and FOUND lead on to the third step.
        me = self._local_member()
        decision = self._driver.decide(me, [other.report for other in statuses], self.others)
        self._driver.note_round(decision, now() - asked_s)
        self._peers.ask_s = self._driver.ask_s
        if decision.verdict is Verdict.RUN:
            await self._refuse_if_original_runs(statuses)
        if decision.verdict is Verdict.REFUSE:
            raise MemberRefused(decision.reason, hint=_ADD_HINT)
        if decision.verdict is Verdict.WAIT:
            return self._set_reason(decision.reason)
        if decision.verdict is Verdict.REJOIN:
            if roster.origin and not any(other.origin == roster.origin for other in statuses):
                hint = "import the same file for every member, or join with an empty directory"
                raise MemberRefused("the others run a cluster that was not made from this imported data", hint=hint)
            return self._abandon_identity(decision.reason)
        if decision.verdict is Verdict.FOUND:
            if obstacle := self._obstacle_to_founding(statuses):
                return self._set_reason(obstacle)
            founders = {other.report.node_id: other.directory for other in statuses if other.report.empty}
            if len(founders) == len(statuses):  # Otherwise an empty member may have lost its disk after the founding.
                self._driver.save(replace(self._driver.record, founders=founders))
            node.directory.begin_log(tuple(sorted({self._id, *node.config.peers})))

        # 3. Start Raft. A founder's peer id is its member id.
        if not self._driver.record.peer_id:
            self._driver.save(replace(self._driver.record, peer_id=self._id))
        self._driver.begin()
        node.begin(self._driver.record.peer_id, decision.floor)
        self._set_reason("")

    async def _refuse_if_original_runs(self, statuses: list[MemberStatus]) -> None:
        """Raise MemberRefused if a process with the same directory id runs where the others know this member."""
        recorded = {other.report.roots[self._id].address for other in statuses if self._id in other.report.roots}
        known = recorded.union(*(other.asker_addresses for other in statuses))
        for address in sorted(known - {"", self._peer_address}):
            there = await self._peers.ask_at(address, self._introduction())
            if there is None or there.directory != self._driver.record.directory:
                continue
            # A process that does not take part yet may be this one under another name, unless only this one is a copy.
            takes_part = there.directory in there.report.incarnations or there.report.knows_leader
            if takes_part or (self._driver.record.copied and not there.report.copied):
                raise MemberRefused(f"member {self._id} runs at {address}: stop that one first")

    def _obstacle_to_founding(self, statuses: list[MemberStatus]) -> str:
        """Return why this member must not found a cluster with the others yet, or "" if it may."""
        config, roster = self._node.config, self._node.machine.roster
        if roster.cluster_id:
            raise MemberRefused(f"{config.workdir} has data but no log, and no member can fill it", hint=_RECOVER_HINT)
        if config.joins:
            return "it was started with --join, and no member of a running cluster has answered"
        for other in statuses:
            name = f"member {other.report.node_id}"
            if other.origin != roster.origin:
                return f"{name} starts with other data: import the same file for every member"
            if other.report.empty and other.report.cluster_id:
                return f"{name} has the data of an earlier cluster"
            if other.report.empty and set(other.report.members) != set(config.peers):
                return f"{name} was started with the members {sorted(other.report.members)}"
        return ""

    def _abandon_identity(self, reason: str) -> None:
        """Stop Raft and give up the peer id. The next steps ask the others for a new one."""
        self._node.leave()
        self._set_reason(f"{reason}; it asks the others to rebuild it")
        self.published = False
        self._driver.abandon_identity(self._node.ports.rng)

    # -- the steps of a rejoin, which the driver calls -----------------------------------------------------------------
    async def request_peer_id(self) -> int:
        """Ask a member that knows the leader for a new peer id. Return 0 if that has to be tried again."""
        node = self._node
        serving = [other.report.node_id for other in await self.ask_others() if other.report.knows_leader]
        if not serving or node.installing or node.applying:  # The log cannot be discarded while it is in use.
            return 0
        admission = await self._peers.join(node.ports.rng.choice(serving), self._introduction())
        if admission.refusal:
            raise MemberRefused(admission.refusal)
        return admission.peer_id

    def discard_log(self) -> None:
        """Remove the Raft log of the abandoned peer id."""
        self._node.directory.raftlog.remove(GROUP_ID)

    def start_empty(self, peer_id: int) -> None:
        """Start Raft with the new peer id and an empty log, which the leader's snapshot will fill."""
        self._node.directory.begin_log(founders=())
        self._node.begin(peer_id)

    # -- taking part ---------------------------------------------------------------------------------------------------
    async def _take_part(self) -> None:
        """Publish this member once the roster knows its peer id. Without a leader, check whether it was replaced."""
        node, record = self._node, self._driver.record
        member = node.machine.roster.members.get(self._id)
        if node.orphaned or self._id in node.machine.roster.removed:
            if self._driver.was_replaced([other.report for other in await self.ask_others()], _ADD_HINT):
                self._abandon_identity("another directory has taken its place")
        elif node.leader_id and member is not None and member.peer_id == record.peer_id:
            self._driver.confirm_copy(node.machine.applied.index)
            if not self.published:
                name = node.config.name or f"member-{self._id}"
                announced = Member(
                    peer_address=self._peer_address,
                    peer_id=record.peer_id,
                    learner=False,
                    directory=record.directory,
                    name=name,
                    client_address=self._client_address,
                )
                announced.client_urls = node.config.urls.client_urls if node.config.urls else []
                announced.peer_scheme = "http" if node.ports.tls is None else "https"
                await node.command(Op.PUBLISH, self._id, announced)
                self.published = True

    # -- leading ------------------------------------------------------------------------------------------------------
    async def _lead(self) -> None:
        """Write the first roster of a new cluster, or else propose the next change of Raft's membership."""
        node, machine = self._node, self._node.machine
        if not machine.roster.cluster_id:
            addresses = {node_id: self._peers.resolve(node_id) or "" for node_id in self.others}
            cluster_id = node.ports.rng.getrandbits(62) | 1 << 62  # It is never 0, and fits into a signed number.
            await node.command(Op.FOUND, cluster_id, addresses | {self._id: self._peer_address})
            return
        assert node.raft is not None
        # Until the leader has applied an entry of its term and every change in its log, its view may be out of date.
        if machine.applied.term != node.raft.state.term or node.raft.state.pending_conf_index > machine.applied.index:
            return
        change = self._next_change()
        if change is not None and change.node_id == node.raft.id:  # Its successor will propose this change.
            self.hand_over("the leader is being removed")
        elif change is not None:
            log.info("member %d: %s", node_of(change.node_id), change.kind.name.lower().replace("_", " "))
            with suppress(ProposalDropped):  # The next step proposes it again.
                node.host.propose_conf_change(GROUP_ID, ConfChangeV2((change,)))

    def _next_change(self) -> SingleChange | None:
        """Return the next change that brings Raft's membership closer to the roster, or None if they agree."""
        assert self._node.raft is not None
        machine, state = self._node.machine, self._node.raft.state
        wanted = {member.peer_id: member for member in machine.roster.members.values() if member.peer_id}
        present = machine.applied.membership
        learners = [peer_id for peer_id in present.learners if peer_id in wanted and not wanted[peer_id].learner]
        ready = promotable(learners, state.progress, state.log.committed)
        promotions = [SingleChange(ConfChangeKind.ADD_VOTER, peer_id) for peer_id in ready]
        return next(iter(needed_changes(wanted, present) + promotions), None)

    def hand_over(self, reason: str) -> bool:
        """On the leader, ask another voter to take over. Return False if none has caught up."""
        assert self._node.raft is not None
        state = self._node.raft.state
        others = set(self._node.machine.applied.membership.voters) - {state.id}
        chosen = successor(others, state.progress, state.log.committed)
        if chosen:
            self._node.host.transfer_leader(GROUP_ID, chosen, reason)
        return bool(chosen)

    # -- serving other members -----------------------------------------------------------------------------------------
    async def status(self, asker: Introduction) -> MemberStatus:
        """Report this member's log and its view of the cluster, and note what the asker says about itself."""
        # 1. Refuse a member of an older release (see `_start`), and note the asker's address and incarnation.
        if asker.node_id in self._peers.known() and not asker.extends:
            refusal = no_rolling_upgrade(f"member {asker.node_id}")
            raise RpcError(StatusCode.FAILED_PRECONDITION, f"{refusal}: {refusal.hint}")
        node, me = self._node, self._local_member()
        roster, voters = node.machine.roster, node.machine.applied.membership.voters
        known = roster.members.get(asker.node_id)
        # A new address is believed only from the directory that the roster names for that member.
        if known is not None and asker.directory and known.directory == asker.directory:
            self._peers.heard[asker.node_id] = asker.address
        if asker.node_id in self._peers.known():
            self._driver.met(asker.node_id, asker.directory, asker.incarnation)

        # 2. Build the report. A removed member is listed without an address and a directory.
        entries = {
            node_id: MemberEntry(node_id, member.peer_id, member.peer_address, member.directory)
            for node_id, member in roster.members.items()
        }
        for node_id, peer_id in roster.removed.items():
            if peer_id not in voters:  # A removed member is announced only when Raft no longer needs its vote.
                entries[node_id] = MemberEntry(node_id, peer_id, "", "")
        progress = node.raft.state.progress if node.raft is not None and node.leads else {}
        report = Report(
            self._id,
            empty=not me.last_index,
            leads=node.leads,
            knows_leader=bool(node.leader_id),
            copied=me.copied,
            cluster_id=node.ports.cluster.value,
            last_index=me.last_index,
            last_term=me.last_term,
            term=me.term,
            founders=self._driver.record.founders,
            roots=entries,
            members=sorted(roster.members or node.config.peers),
            matches={peer_id: follower.match for peer_id, follower in progress.items()},
            incarnations=self._driver.incarnations(),
        )
        return MemberStatus(
            report,
            me.directory,
            roster.origin,
            node.machine.applied.index,
            node.config.token,
            extends=True,
            asker_addresses=tuple(self._peers.addresses(asker.node_id)),
        )

    async def admit(self, asker: Introduction) -> Admission:
        """Give a peer id to a member that starts with an empty log."""
        try:
            return await self._admit(asker)
        except RpcError as error:
            log.info("member %d cannot join yet: %s", asker.node_id, error.details())
            return Admission()

    async def _admit(self, asker: Introduction) -> Admission:
        """Record the asker's directory in the roster and return its new peer id, unless the member still runs
        elsewhere."""
        node = self._node
        await node.barrier()
        if asker.node_id in node.machine.roster.removed:
            return Admission(refusal=f"member {asker.node_id} was removed from the cluster")
        old = replace(node.machine.roster.member(asker.node_id))  # a copy, because the roster changes while this waits
        if old.directory != asker.directory:  # Otherwise the asker repeats a request that has taken effect.
            there = await self._peers.ask_at(old.peer_address, self._introduction())
            if there is not None and there.directory == old.directory:
                return Admission(refusal=f"member {asker.node_id} runs at {old.peer_address}: stop that one first")
            await node.command(Op.JOIN, asker.node_id, old.peer_id, asker.address, asker.directory)
        new = node.machine.roster.member(asker.node_id)
        # If another directory has joined in its place meanwhile, the asker gets no id.
        return Admission(new.peer_id if new.directory == asker.directory else 0)
