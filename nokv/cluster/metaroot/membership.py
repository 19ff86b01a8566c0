"""The membership logic of one meta-root. It runs on the server's event loop.

- At the start it asks the other members, and then founds the cluster, resumes, rejoins or refuses to run. It does not
  vote until then.
- When a member rejoins, the leader removes its old peer and adds a new one as a learner. The learner receives a
  snapshot, and becomes a voter when it has caught up.
- As the leader it assigns the cluster id, promotes learners, and serves `Join`, `ChangeMember` and `EnableFormat`.

A member's *incarnation* is a number that rises at least with each start, by which the others recognise an old copy of
its directory. A vote *floor* makes a member refuse candidates whose logs are behind a given position.

The rules for an empty, outdated or copied directory are in `nokv/cluster/multiraft/membership`, which the etcd server
uses too.
"""

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from enum import StrEnum
from typing import Protocol

from nokv.cluster.control import FORMATS, NEWEST_FORMAT, is_too_old, no_rolling_upgrade
from nokv.cluster.metaroot.client import RootClient
from nokv.cluster.metaroot.events import ClusterNamed, RootEvent, RootJoined, RootLeft, RootPeer
from nokv.cluster.metaroot.node import RootNode
from nokv.cluster.metaroot.wire import FORMAT_VERSION, report_from_pb, root_peer_to_pb, token_to_pb
from nokv.cluster.multiraft.membership.decide import (
    NO_FLOOR,
    Floor,
    LocalMember,
    Report,
    Verdict,
    next_peer_id,
    node_of,
)
from nokv.cluster.multiraft.membership.driver import MembershipDriver, random_id
from nokv.cluster.multiraft.membership.leader import needed_changes, promotable, successor
from nokv.cluster.raft.confchange import ConfChangeKind, ConfChangeV2, SingleChange
from nokv.cluster.raft.errors import LogLost
from nokv.cluster.release import own_release
from nokv.env.clock import aligned_delay_s
from nokv.errors import Busy, MemberRefused, NoKVError, PreconditionFailed, UsageError, WrongCluster
from nokv.pb import root_pb2
from nokv.rpc.callers import Dial
from nokv.rpc.cluster import dated_id

RETRY_S = 0.2
"""The pause between attempts to start, to rejoin, or to propose a change of the members."""
LEAD_S = 0.5
"""The interval at which a running member looks for work on the membership."""
CHANGE_S = 5.0
"""A change of the members that is not committed within this time fails with Busy."""
HEARD_S = 1.5
"""Before a removal, the leader listens this long to find out which members are alive."""
ORPHANED_S = 5.0
"""After this many seconds without a leader, a member asks the others whether it has been removed."""
STRANDED_S = 1.0
"""A follower asks for the leadership when it has redirected the appends of one coordinator for this long.

It is shorter than an offer of the lease (nokv/cluster/coordinator/fitness.py), so that this coordinator can still take
it."""
STRANDED_APPENDS = 3
"""Minimum number of redirected appends in that time."""
MET_MAX = 32
"""Maximum number of meta-roots whose addresses are remembered only because they have called."""
_NO_ID_HINT = "it gets one when it is founded or converted; `nokv status` names the members that this waits for"

log = logging.getLogger("nokv.metaroot")


class Standing(StrEnum):
    """Whether a meta-root takes part in Raft. The status reports these values, but "voter" or "learner" for MEMBER."""

    CHECKING = "checking"  # It is asking the others whether its directory is current.
    FOUNDING = "founding"  # It has no log, and waits for the others to answer.
    MEMBER = "member"  # Raft is running.
    LOST = "lost"  # It has given up its peer id, and asks the leader for a new one.
    DIVERGED = "diverged"  # It has committed entries that the leader lacks, so an operator must decide.


class MemberHost(Protocol):
    """The operations on the Raft group and its log that the server performs for its member."""

    def local_member(self) -> LocalMember: ...
    def others(self) -> list[int]: ...
    def begin(self, peer_id: int, *, founders: Sequence[int] = (), floor: Floor = NO_FLOOR) -> None:
        """Start Raft as `peer_id`: with the existing log, with a new one if there are `founders`, or with none."""
        ...

    def discard_log(self) -> None:
        """Remove the log and set the checkpoints aside, because they belong to a peer that no longer exists."""
        ...

    async def finish_checkpoint(self) -> None:
        """Wait until no checkpoint is being written."""
        ...

    def change(self, change: ConfChangeV2) -> None: ...
    def transfer(self, peer_id: int, reason: str) -> None: ...


class MemberNode:
    """Decides when and as which peer a meta-root runs Raft, and changes the members while it leads.

    A *node id* names a meta-root for operators, and a *peer id* names one of its logs for Raft. A member that has lost
    its log may have forgotten votes and entries, so it comes back with the same node id and a new peer id. `reason`
    says why the member is not running, or is empty.
    """

    def __init__(
        self,
        node: RootNode,
        host: MemberHost,
        driver: MembershipDriver,
        address: str,
        rng: random.Random,
        dial: Dial,
        refuse: Callable[[NoKVError], None],
        *,
        joins: bool = False,
    ) -> None:
        """`refuse` is called with the reason if this process cannot be a member, and must end the process."""
        self.standing = Standing.CHECKING
        self.reason = ""
        self._node = node
        self._host = host
        self._driver = driver
        self._address = address
        self._rng = rng
        self._dial = dial
        self._refuse = refuse
        self._joins = joins
        self._last_wrong_cluster = ""
        # This member has caught up once it has applied this index. It asks the leader for it after its start.
        self._commit_at_start: int | None = None
        self._redirects: dict[str, list[float]] = {}  # by coordinator: the times of its recent appends here
        self._redirected_to = 0  # the leader to which those appends were redirected
        self._wakeup = asyncio.Event()
        self._changing = asyncio.Lock()

    # -- life cycle ----------------------------------------------------------------------------------------------------
    def begin_alone(self) -> bool:
        """Start at once if this is the only member. Return False if there are others to ask first.

        Raises PreconditionFailed if it has no log, and belongs to a cluster. Starting alone would found a second one.
        """
        if self._host.others():
            return False
        me = self._host.local_member()
        has_rejoined = me.peer_id not in (0, me.node_id)  # A founder's peer id is its node id.
        # Without a log, neither a former member nor one that was started with --join may found a cluster.
        if not me.last_index and (me.copied or has_rejoined or self._has_joined()):
            raise PreconditionFailed(
                f"meta-root {me.node_id} was being rebuilt, and no longer knows the addresses of the other members",
                hint="add --join, and name each member with --peer ID=HOST:PORT",
            )
        if not me.last_index and self._joins:
            raise PreconditionFailed(
                f"meta-root {me.node_id} belongs to an existing cluster, but has no log and knows no other member",
                hint="put its directory back, or restore a backup into a new cluster. If the stores still have their "
                "data: nokv root recover --help",
            )
        self._begin(self._driver.decide(me, [], ()).verdict, NO_FLOOR)
        return True

    def _has_joined(self) -> bool:
        """Return True if a leader has admitted this directory. A founder records the founders before its peer id."""
        record = self._driver.record
        return bool(record.peer_id) and not record.founders

    def _own_entry(self) -> RootPeer:
        """Return this member as the rooted log should record it."""
        record = self._driver.record
        return RootPeer(self._node.node_id, record.peer_id, self._address, record.directory)

    async def run(self) -> None:
        """Look after the membership until the task is cancelled."""
        announcing = asyncio.create_task(self._announce())
        try:
            await self._run()
        finally:
            announcing.cancel()

    async def _announce(self) -> None:
        """Tell every other member this incarnation. It is a task of its own, because a silent member takes long.

        The answers also reveal a recovery, which members that still form a majority of the old log would never notice.
        """
        while True:
            try:
                uninformed = self._driver.uninformed(self._known_nodes(), asyncio.get_running_loop().time())
                reports = await self._ask(uninformed)
                if self._driver.takes_part and any(map(self._has_successor_in, reports)):
                    self._yield_to_successor("the cluster has been recovered without it, or has replaced it")
                    self._wakeup.set()
            except NoKVError as error:  # for example, no address of these members is known yet
                log.debug("the announcement has to wait: %s", error)
            await asyncio.sleep(self._driver.announcement_pause_s(asyncio.get_running_loop().time()))

    def _has_successor_in(self, report: Report) -> bool:
        """Return True if the report's log expects this member under a newer peer id than it has."""
        entry = report.roots.get(self._node.node_id)
        return entry is not None and bool(entry.address) and entry.peer_id > self._driver.record.peer_id

    def waits_for(self) -> str:
        """Return "" if this member votes and has caught up, and otherwise the reason why not."""
        node = self._node
        if self.reason or not node.leader_id:
            return self.reason or "no leader is known"
        if self._driver.record.peer_id not in node.voters:
            return "it does not vote until it has caught up"
        behind = self._commit_at_start is None or node.machine.applied_index < self._commit_at_start
        return "it is catching up" if self._driver.record.copied or (behind and not node.leads) else ""

    async def _run(self) -> None:
        """Repeat the step that the member's standing calls for. A step that fails is tried again after a pause."""
        while True:
            try:
                if self._driver.must_rejoin:
                    await self._rejoin()
                elif self.standing is not Standing.MEMBER:
                    await self._start()
                elif self._node.leads:
                    await self._lead()
                else:
                    await self._follow()
            except NoKVError as error:
                log.debug("the membership has to wait: %s", error)
            await self._pause(LEAD_S if self.standing is Standing.MEMBER else RETRY_S)

    def lost(self, error: LogLost) -> None:
        """Handle Raft's discovery that this member has lost log entries. The host has already stopped the group."""
        self._node.group = None
        self._node.stepped_down()
        if error.diverged:
            self._set_standing(
                Standing.DIVERGED, f"{error}; it may be the only one that still has these entries: nokv root recover"
            )
        else:
            self._abandon_identity(str(error))
        self._wakeup.set()

    def _yield_to_successor(self, reason: str) -> None:
        """Rejoin under the newer peer id that the others expect. A removed member leaves that id to a new machine."""
        state = self._node.machine.state
        known = state.roots.get(self._node.node_id)
        if known is not None and not known.address and known.peer_id >= self._driver.record.peer_id:
            self._refuse(MemberRefused(f"meta-root {known.node_id} was removed from cluster {state.cluster_id}"))
        else:
            self._abandon_identity(reason)

    def _abandon_identity(self, reason: str) -> None:
        """Give up the peer id, because this directory can no longer keep the promises that were made under it."""
        self._set_standing(Standing.LOST, f"{reason}; it asks the leader to rebuild it")
        self._driver.abandon_identity(self._rng)

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(aligned_delay_s(asyncio.get_running_loop().time(), seconds)):
                await self._wakeup.wait()
        self._wakeup.clear()

    def _set_standing(self, standing: Standing, reason: str) -> None:
        if (standing, reason) != (self.standing, self.reason) and reason:
            log.warning("meta-root %d does not vote: %s", self._node.node_id, reason)
        self.standing = standing
        self.reason = reason

    def _begin(self, verdict: Verdict, floor: Floor) -> None:
        """Record this member's identity, and then start Raft. With the verdict FOUND, it starts with a new log."""
        record, own = self._driver.record, self._node.node_id
        peer_id = record.peer_id or own
        founders = sorted((own, *self._host.others())) if verdict is Verdict.FOUND else ()
        if founders and self._joins:  # Its peers may include machines that the founders have never known.
            founders = sorted(record.founders)
        if record.peer_id != peer_id or founders:
            alone = {own: record.directory} if founders == [own] else {}
            self._driver.save(replace(record, peer_id=peer_id, founders=record.founders or alone))
        self._driver.begin()
        self._host.begin(peer_id, founders=founders, floor=floor)
        self._set_standing(Standing.MEMBER, "")

    async def _start(self) -> None:
        """Ask the other members once, and do what their answers allow: wait, found, resume, rejoin or give up."""
        if self.standing is Standing.DIVERGED:
            return
        driver, others, loop = self._driver, self._host.others(), asyncio.get_running_loop()
        asked_s = loop.time()
        # A meta-root that was created by a recovery is unknown here until it calls. It counts only if it has invited
        # this member, because it is no part of the majority that an old log needs.
        answers = await self._statuses(sorted({*others, *self._node.met}))
        answers = [one for one in answers if one.node_id in others or self._has_successor_in(report_from_pb(one))]
        try:
            _refuse_earlier(answers)
        except MemberRefused as error:
            self._refuse(error)
            return
        reports = [report_from_pb(answer) for answer in answers]
        judgement = driver.decide(self._host.local_member(), reports, others)
        driver.note_round(judgement, loop.time() - asked_s)
        verdict = judgement.verdict

        # Two processes with the same identity could vote twice, so a copy must not start beside its original.
        may_start = driver.record.copied or verdict is Verdict.RUN
        if may_start and (original := await self._address_of_original(answers)):
            self._refuse(_in_use(self._node.node_id, original))
        elif verdict is Verdict.WAIT:
            has_log = self._host.local_member().last_index > 0
            self._set_standing(Standing.CHECKING if has_log else Standing.FOUNDING, judgement.reason)
        elif verdict is Verdict.FOUND:
            self._found(reports, judgement.floor)
        elif verdict is Verdict.REFUSE:
            member = f"{self._node.node_id}={self._address}"
            leader = next((self._node.address(report.node_id) for report in reports), "HOST:PORT")
            hint = f"nokv root member add {member} --addr {leader}"
            self._refuse(MemberRefused(judgement.reason, hint=f"to make it one: {hint}"))
        elif verdict is Verdict.REJOIN:
            if not driver.must_rejoin:
                self._abandon_identity(judgement.reason)
            await self._rejoin()
        else:
            self._begin(verdict, judgement.floor)

    def _found(self, reports: Sequence[Report], floor: Floor) -> None:
        """Take part in founding the cluster, after recording the directory of each founder."""
        record = self._driver.record
        begun = [dict(report.founders) for report in reports if not report.empty]
        if not begun and (self._joins or self._has_joined()):
            # A joining member may take part in a founding that others have begun, but it never begins one.
            self._set_standing(Standing.CHECKING, "it was started to join, and no member answered yet")
            return
        if not record.founders:
            answered = {report.node_id: report.founders.get(report.node_id, "") for report in reports}
            # If others have begun, their record counts. It also has the founders that have not answered here.
            directories = max(begun, key=len, default=answered)
            self._driver.save(replace(record, founders=directories | {self._node.node_id: record.directory}))
        self._begin(Verdict.FOUND, floor)

    async def _address_of_original(self, answers: Sequence[root_pb2.RootStatusResponse]) -> str:
        """Return the address at which another process runs on this directory's original, or "" if none is found."""
        own = self._node.node_id
        addresses = {member.address for answer in answers for member in answer.members if member.node_id == own}
        async with self._client([own]) as client:
            for address in sorted(addresses - {"", self._address}):
                with suppress(NoKVError):
                    answer = await client.status(address, timeout_s=self._driver.ask_s)
                    same = (answer.node_id, answer.directory) == (own, self._driver.record.directory)
                    # A process that is no member yet may be this one, under another name.
                    if same and (answer.standing != Standing.CHECKING or self._driver.record.copied):
                        return address
        return ""

    async def _rejoin(self) -> None:
        """Make one attempt to rejoin. A final refusal ends the process."""
        try:
            rejoined = await self._driver.rejoin(self)
        except MemberRefused as error:
            self._refuse(error)
            return
        if rejoined:
            self._set_standing(Standing.MEMBER, "")
            log.warning("meta-root %d is being rebuilt, and will vote when it has caught up", self._node.node_id)

    async def request_peer_id(self) -> int:
        """Ask the leader for a peer id for an empty log. `MembershipDriver.rejoin` calls this and the next two."""
        # After a recovery, the members that have missed it may still have a leader, which must not be asked.
        inviting = filter(self._has_successor_in, await self._ask(self._known_nodes()))
        peer_ids = {report.node_id: report.roots[self._node.node_id].peer_id for report in inviting}
        newest = [node_id for node_id in peer_ids if peer_ids[node_id] == max(peer_ids.values())]
        async with self._client(newest or self._known_nodes()) as client:
            granted = await client.join(self._own_entry(), empty=True)
        await self._host.finish_checkpoint()  # A checkpoint of the old log must not appear beside the new log.
        return granted.peer_id

    def discard_log(self) -> None:
        self._host.discard_log()

    def start_empty(self, peer_id: int) -> None:
        self._host.begin(peer_id)

    async def _follow(self) -> None:
        """As a follower, tell the leader about a new address, and find out whether this member was removed."""
        node = self._node
        known = node.machine.state.roots.get(node.node_id)

        # The rooted log may show that this member was replaced, or may have an outdated address for it.
        if known is not None and known.address and known.peer_id > self._driver.record.peer_id:
            self._abandon_identity("another directory has taken its place")
            return
        lacks_address = known is None or known.address not in ("", self._address)
        if node.machine.state.cluster_id and lacks_address:
            reported = await self._report_address()
            if not reported:
                return  # This member has become the leader, so `_lead` records its address.

        if known is not None and not known.address:  # The record of a removed member has no address.
            await self._ask_whether_replaced()
            return
        if node.leader_id and (not node.peers or self._driver.record.peer_id in node.peers):
            self._driver.confirm_copy(node.machine.applied_index)
            if self._commit_at_start is None:  # A heartbeat's commit index is capped at the follower's log.
                for answer in await self._statuses([node.leader_id]):
                    self._commit_at_start = answer.commit_index if answer.leader_id == answer.node_id else None
            return

        # This member has no leader or is not in the group. A removed member may never be sent its removal, so it asks
        # the others if that lasts.
        for _ in range(round(ORPHANED_S * self._driver.scale / LEAD_S)):
            await self._pause(LEAD_S)
            if self._driver.must_rejoin or (node.leader_id and self._driver.record.peer_id in node.peers):
                return
        await self._ask_whether_replaced()

    async def _report_address(self) -> bool:
        """Ask the leader to record this member's address. Return False if this member becomes the leader first."""
        node = self._node
        # The others may know only the old address, and may be unable to elect a leader without this member, so it has
        # to contact them first.
        await self._ask(self._known_nodes())
        async with self._client(self._known_nodes()) as client:
            joining = asyncio.ensure_future(client.join(self._own_entry(), empty=False))
            try:
                while not (joining.done() or node.leads):
                    await asyncio.wait({joining}, timeout=LEAD_S)
            finally:
                joining.cancel()
            if not joining.done():
                return False
            if isinstance(joining.exception(), MemberRefused):
                await self._ask_whether_replaced()
            joining.result()
        return True

    async def _ask_whether_replaced(self) -> None:
        """Begin to rejoin if the others have replaced this member, and end the process if they have removed it."""
        reports = await self._ask(self._known_nodes())
        try:
            if self._driver.was_replaced(reports):
                self._yield_to_successor("another directory has taken its place")
        except MemberRefused as error:
            self._refuse(error)

    def redirected(self, author: str) -> None:
        """Note that a coordinator's append was sent on to the leader, and take over if that keeps happening.

        A coordinator comes back only if it cannot reach the leader. It would then never get or keep the lease.
        """
        node, now = self._node, asyncio.get_running_loop().time()
        span_s = STRANDED_S * self._driver.scale
        if self._redirected_to != node.leader_id:
            self._redirected_to = node.leader_id
            self._redirects = {}
        self._redirects = {name: times for name, times in self._redirects.items() if now - times[-1] < 2 * span_s}
        times = self._redirects.setdefault(author, [])
        # Keep the first times and the latest one, which is enough to tell how many there were and over how long.
        times[STRANDED_APPENDS - 1 :] = [now]
        if len(times) == STRANDED_APPENDS and now - times[0] >= span_s and not self.waits_for():
            log.warning("coordinator %s does not reach meta-root %d: asking to lead instead", author, node.leader_id)
            self._redirects = {}
            self._host.transfer(self._driver.record.peer_id, f"coordinator {author} did not reach the leader")

    def met(self, node_id: int, address: str, directory: str, incarnation: int) -> None:
        """Note what a member says of itself. It may have moved while there was no leader to record its address."""
        is_new_member = incarnation and node_id != self._node.node_id and len(self._node.met) < MET_MAX
        if node_id in self._known_nodes() or is_new_member:
            self._node.met[node_id] = address
            self._driver.met(node_id, directory, incarnation)

    def status(self) -> root_pb2.RootStatusResponse:
        """Return the status that operators and starting members ask for."""
        node, me = self._node, self._host.local_member()
        state = node.machine.state
        raft = node.raft_status()
        standing = self.standing.value
        if raft is not None:
            standing = "voter" if raft.id in node.voters else "learner"
            me = replace(me, peer_id=raft.id, last_index=raft.last_index, term=raft.term)
        answer = root_pb2.RootStatusResponse(
            node_id=node.node_id,
            leader_id=node.leader_id,
            leader_address=node.leader_address,
            term=me.term,
            commit_index=raft.commit if raft is not None else 0,
            applied_index=node.machine.applied_index,
            last=token_to_pb(node.machine.last),
            first_revision=node.machine.first_revision,
            cluster_id=state.cluster_id,
            format=FORMAT_VERSION,
            release=own_release(is_converted=state.is_converted),
            standing=standing,
            reason=self.reason,
            directory=me.directory,
            copied=self._driver.record.copied,
            incarnations=self._driver.incarnations(),
            peer_id=me.peer_id,
            # A member that has to rejoin reports no log, because its old one no longer counts.
            last_index=me.last_index if self.standing is Standing.MEMBER or not self._driver.must_rejoin else 0,
            last_term=me.last_term,
            roots=[root_peer_to_pb(root) for root in state.roots.values()],
            founders=[
                root_pb2.RootPeer(node_id=node_id, directory=directory)
                for node_id, directory in (self._driver.record.founders or {node.node_id: me.directory}).items()
            ],
        )

        # List the members. While one is being replaced it has two peers, and the newer one is shown.
        peers = {node_of(peer_id): peer_id for peer_id in sorted(node.peers)}
        for node_id, known in node.members.items():
            peer_id, address = peers.get(node_id, node_id), node.met.get(node_id, known)
            member = answer.members.add(node_id=node_id, address=address, voter=peer_id in node.voters, peer_id=peer_id)
            progress = raft.progress.get(peer_id) if raft is not None else None
            if progress is not None:
                member.match_index = progress.match
                member.active = progress.recent_active or peer_id == me.peer_id
        return answer

    # -- asking others ------------------------------------------------------------------------------------------------
    def _known_nodes(self) -> list[int]:
        """Return every other node that may know the leader: voters, recorded members, configured peers and callers."""
        node = self._node
        known = {node_id for node_id, root in node.machine.state.roots.items() if root.address}
        return sorted({*self._host.others(), *known, *node.configured, *node.met} - {node.node_id})

    @asynccontextmanager
    async def _client(self, nodes: Sequence[int]) -> AsyncIterator[RootClient]:
        addresses = [address for node_id in nodes for address in self._node.addresses(node_id)]
        client = RootClient(addresses, rng=random.Random(self._rng.getrandbits(64)), dial=self._dial)
        try:
            yield client
        finally:
            await client.close()

    async def _ask(self, nodes: Sequence[int]) -> list[Report]:
        """Return the reports of the `nodes` that answer in time."""
        return [report_from_pb(status) for status in await self._statuses(nodes)]

    async def _statuses(self, nodes: Sequence[int]) -> list[root_pb2.RootStatusResponse]:
        """Ask the `nodes` at all their addresses at once, and return one status for each that answers in time."""
        answers: dict[int, root_pb2.RootStatusResponse] = {}
        if not nodes:
            return []
        driver = self._driver
        # A possible copy asks anonymously, so that the others do not take its address for the original's.
        me = (0, "") if driver.may_have_original else (self._node.node_id, self._address)
        number = driver.incarnation
        incarnation = (driver.record.directory, number)
        running: dict[int, list[str]] = {}  # the addresses at which each member that takes part has answered

        async def ask(client: RootClient, node_id: int, address: str) -> None:
            try:
                answer = await client.status(address, asker=me, incarnation=incarnation, timeout_s=driver.ask_s)
            except WrongCluster as error:
                if str(error) != self._last_wrong_cluster:
                    log.warning("meta-root %d at %s: %s", node_id, address, error)
                    self._last_wrong_cluster = str(error)
            except NoKVError as error:
                log.debug("meta-root %d at %s: %s", node_id, address, error)
            else:
                if answer.node_id == node_id:
                    answers.setdefault(node_id, answer)
                    driver.answered(report_from_pb(answer), answer.directory, number)
                    if answer.directory in answer.incarnations:
                        running.setdefault(node_id, []).append(address)

        async with self._client(nodes) as client:
            asked = [ask(client, node_id, address) for node_id in nodes for address in self._node.addresses(node_id)]
            await asyncio.gather(*asked)

        # A member that has moved may not have called yet. A copy of it learns from the status where it runs.
        for node_id, addresses in running.items():
            if self._node.met.get(node_id, self._node.address(node_id)) not in addresses:
                self._node.met[node_id] = addresses[0]
        return [answers[node_id] for node_id in sorted(answers)]

    # -- leading ------------------------------------------------------------------------------------------------------
    async def _lead(self) -> None:
        """As the leader, record the cluster's id and members, and finish the changes of the members."""
        node = self._node
        self._commit_at_start = 0  # A leader has every committed entry, so it has nothing to catch up with.
        self._driver.confirm_copy(node.machine.applied_index)
        state = node.machine.state
        mine = state.roots.get(node.node_id)
        if not state.cluster_id or {node_of(peer_id) for peer_id in node.voters} - set(state.roots):
            await self._assign_cluster_id()
        elif mine is not None and mine.address not in ("", self._address):
            await node.append([RootJoined(replace(mine, address=self._address))])
        status = node.raft_status()
        if status is None or self._changing.locked():
            return
        for peer_id in promotable(status.membership.learners, status.progress, status.commit):
            await self._promote(peer_id)
            log.info("meta-root %d has caught up, and votes", node_of(peer_id))
        await self._finish_removals()

    async def _finish_removals(self) -> None:
        """Finish each removal that was recorded but has not changed the Raft group yet."""
        async with self._changing:
            for node_id in self._node.members:
                known = self._node.machine.state.roots.get(node_id)
                if known is not None and not known.address:
                    await self._remove(known, dry_run=False)

    async def _promote(self, peer_id: int) -> None:
        async with self._changing:
            change = [SingleChange(ConfChangeKind.ADD_VOTER, peer_id)]
            await self._change(lambda: [] if peer_id in self._node.voters else change)

    async def _assign_cluster_id(self) -> None:
        """Give a new cluster its id and the newest format, and record the members that answer.

        Nothing serves without the format, so this does not wait for a founder that has failed since the founding.
        A log of release 0.1.0 has no recorded founders. It gets its id when it is converted.
        """
        node, others = self._node, self._host.others()
        if not (node.machine.state.cluster_id or self._driver.record.founders):
            return
        answers = await self._statuses(others)
        _refuse_earlier(answers)
        events: list[RootEvent] = [] if node.machine.state.cluster_id else [ClusterNamed.newest(self._new_cluster_id())]
        events += self._unrecorded_members(answers)
        if events:
            await node.append(events)

    def _unrecorded_members(
        self, answers: Sequence[root_pb2.RootStatusResponse], lost: Collection[int] = ()
    ) -> list[RootJoined]:
        """Return the events that record the voters which the rooted log lacks: this one, and those of `answers`.

        The `lost` ones are recorded without a directory, so that an operator can replace or remove them.
        """
        node = self._node
        roots = [self._own_entry()]
        for answer in answers:
            roots.append(RootPeer(answer.node_id, answer.peer_id, node.address(answer.node_id), answer.directory))
        for peer_id in sorted(node.voters):
            if (node_id := node_of(peer_id)) in lost:
                roots.append(RootPeer(node_id, peer_id, node.address(node_id), directory=""))
        # A member that has only just started is recorded next time. One that lost its disk calls Join itself.
        recorded = node.machine.state.roots
        return [RootJoined(root) for root in roots if root.peer_id in node.voters and root.node_id not in recorded]

    def _new_cluster_id(self) -> str:
        """Return an id that has the time of the founding, by which watchers tell the positions of an earlier cluster.

        A coordinator may have handed out timestamps already, so the time is that of the first record if there is one.
        """
        machine = self._node.machine
        if not self._driver.record.founders or machine.first_revision > 1:
            return random_id(self._rng)
        first = machine.read(from_revision=1, limit=1)
        return dated_id(random_id(self._rng), first[0].time_ms if first else self._node.time_ms())

    async def _ensure_cluster_id(self) -> bool:
        """Try to assign the cluster an id if it has none. Return True if it has one now."""
        if not self._node.machine.state.cluster_id:
            await self._assign_cluster_id()
        return bool(self._node.machine.state.cluster_id)

    async def enable_format(self, name: str, *, without: Collection[int] = ()) -> None:
        """As the leader, convert the cluster if `name` is the newest format. It is safe to repeat this.

        The caller has checked the stores. Every meta-root must answer, except those with the node ids in `without`.
        """
        if name not in FORMATS:
            raise UsageError(f"there is no format {name[:64]!r}", hint=f"this release has: {', '.join(FORMATS)}")
        node = self._node
        await node.barrier()
        if name != NEWEST_FORMAT:
            return  # The earlier formats come with the newest one.
        async with self._changing:
            others = self._host.others()
            answers = await self._statuses(others)
            _refuse_earlier(answers)
            silent = set(others) - {answer.node_id for answer in answers}
            if missing := silent.difference(without):
                raise PreconditionFailed(f"{name} stays off: meta-root {min(missing)} does not answer the leader")
            cluster_id = node.machine.state.cluster_id or self._new_cluster_id()
            await node.append([ClusterNamed.newest(cluster_id), *self._unrecorded_members(answers, lost=silent)])

    async def join(self, root: RootPeer, *, empty: bool) -> RootPeer:
        """As the leader, record the new address of a member or, if `empty`, give it a peer id for an empty log."""
        node = self._node
        if self._driver.must_rejoin:
            raise Busy(f"meta-root {node.node_id} is being rebuilt itself")
        await node.barrier()
        if not await self._ensure_cluster_id():
            raise Busy("no meta-root can be rebuilt before the cluster has an id", hint=_NO_ID_HINT)
        async with self._changing:
            known = node.machine.state.roots.get(root.node_id)
            if known is None and not empty and root.peer_id in node.voters:
                await node.append([RootJoined(root)])  # It moved before it was first recorded.
                return root
            current = [peer_id for peer_id in node.peers if node_of(peer_id) == root.node_id]
            if known is None and current:  # It lost its disk before it was first recorded.
                known = RootPeer(root.node_id, max(current), root.address, directory="")
            if known is None or not known.address:
                add = f"nokv root member add {root.node_id}={root.address}"
                raise MemberRefused(f"meta-root {root.node_id} is not a member of this cluster", hint=add)

            # A member with a log has only moved. It must be the directory that the rooted log knows.
            if not empty:
                if (root.peer_id, root.directory) != (known.peer_id, known.directory):
                    raise MemberRefused(f"another directory has taken the place of meta-root {root.node_id}")
                await node.append([RootJoined(root)])
                return root

            # A member without a log becomes a learner. It gets a new peer id if the recorded one was ever in use, and
            # its old peers are removed.
            if known.directory == root.directory and known.peer_id in current:
                return known  # This is a retry after a lost response.
            if known.directory and known.directory != root.directory:
                await self._check_gone(known)
            peer_id = known.peer_id
            if current or known.directory:
                peer_id = next_peer_id(max([known.peer_id, *current]))
            granted = RootPeer(root.node_id, peer_id, root.address or known.address, root.directory)
            await node.append([RootJoined(granted)])
            await self._set_peers(node.peers.difference(current) | {peer_id})
            log.warning("meta-root %d rejoins with a new directory and is being rebuilt", root.node_id)
            return granted

    async def _check_gone(self, known: RootPeer) -> None:
        """Raise MemberRefused if the member that is to be replaced is running, or Busy if it was active recently."""
        for answer in await self._statuses([known.node_id]):
            if answer.directory == known.directory:
                raise _in_use(known.node_id, known.address)
        status = self._node.raft_status()
        progress = status.progress.get(known.peer_id) if status is not None else None
        if progress is not None and progress.recent_active:
            raise Busy(f"meta-root {known.node_id} was active a moment ago")

    async def change_member(self, action: str, node_id: int, address: str, *, dry_run: bool) -> str:
        """As the leader, perform `action` ("add", "replace" or "remove"), and return instructions for the operator."""
        node = self._node
        await node.barrier()
        if not await self._ensure_cluster_id():
            raise PreconditionFailed("the members cannot change before the cluster has an id", hint=_NO_ID_HINT)
        async with self._changing:
            state = node.machine.state
            known = state.roots.get(node_id)
            is_member = known is not None and bool(known.address)
            in_group = {node_of(peer_id) for peer_id in node.peers}
            if action == "remove":
                if known is None or not (is_member or node_id in in_group):
                    raise PreconditionFailed(f"meta-root {node_id} is not a member", hint="nokv root member list")
                return await self._remove(known, dry_run=dry_run)

            # Only a member can be replaced, and only an id that has not joined can be added.
            if action not in ("add", "replace") or not node_id:
                raise UsageError(f"{action} {node_id}: add, replace or remove a meta-root by its id")
            if action == "add" and is_member and node_id in in_group:
                raise PreconditionFailed(f"meta-root {node_id} is a member already", hint="nokv root member replace")
            if known is not None and not is_member and node_id in in_group:
                hint = f"finish that first: nokv root member remove {node_id}"
                raise PreconditionFailed(f"meta-root {node_id} is still being removed", hint=hint)
            if action == "replace" and not is_member:
                raise PreconditionFailed(f"meta-root {node_id} is not a member", hint="nokv root member add")
            address = address or (known.address if known is not None else "")
            if not address:
                raise UsageError("a meta-root needs an address", hint=f"{node_id}=HOST:PORT")

            # Both record an invitation: an entry without a directory, which `join` later completes.
            peer_id = node_id
            if known is not None:  # A replacement gets its new peer id only when it joins.
                peer_id = known.peer_id if is_member else next_peer_id(known.peer_id)
            # An invitation gives way to another one for its address.
            invited = (root for root in state.roots.values() if root.node_id not in {node_id, *in_group})
            events: list[RootEvent] = [RootLeft(root.node_id) for root in invited if root.address == address]
            events.append(RootJoined(RootPeer(node_id, peer_id, address, directory="")))
            if dry_run:
                state.validate(events)
                return f"meta-root {node_id} at {address} could join"
            await node.append(events)
        return f"meta-root {node_id} at {address} may join now, with an empty directory"

    async def _live_peers(self) -> set[int]:
        """Return the ids of the live peers.

        Raft resets its activity flags once per election timeout, so this samples them for longer than that.
        """
        node, loop = self._node, asyncio.get_running_loop()
        heard: set[int] = set()
        ends = loop.time() + HEARD_S * self._driver.scale
        while loop.time() < ends and not node.peers <= heard:
            status = node.raft_status()
            if status is None or not node.leads:
                raise node.not_leader()
            heard |= {status.id, *(peer_id for peer_id, peer in status.progress.items() if peer.recent_active)}
            await asyncio.sleep(0.02)
        return heard

    async def _remove(self, known: RootPeer, *, dry_run: bool) -> str:
        """Remove a member, unless the others would have no live majority. The leader hands over first."""
        node, status = self._node, self._node.raft_status()
        if status is None:
            raise node.not_leader()

        # 1. The remaining voters must have a live majority.
        heard = await self._live_peers()
        remaining = [peer_id for peer_id in node.voters if node_of(peer_id) != known.node_id]
        silent = [peer_id for peer_id in remaining if peer_id not in heard]
        if not remaining:
            raise PreconditionFailed(f"meta-root {known.node_id} is the only one that votes, so it cannot be removed")
        if len(remaining) - len(silent) < len(remaining) // 2 + 1:
            names = ", ".join(str(node_of(peer_id)) for peer_id in silent)
            raise PreconditionFailed(
                f"without meta-root {known.node_id} no majority would be left: {names} did not answer lately",
                hint="start the missing ones first",
            )
        if dry_run:
            return f"meta-root {known.node_id} could be removed"

        # 2. The leader does not remove itself. It hands over, and the caller's retry reaches its successor.
        current = [peer_id for peer_id in node.peers if node_of(peer_id) == known.node_id]
        if status.id in current:
            chosen = successor(set(remaining).difference(silent), status.progress, status.commit)
            if not chosen:
                raise Busy(f"meta-root {known.node_id} leads, and no other one has caught up to take over")
            self._host.transfer(chosen, f"meta-root {known.node_id} is being removed")
            raise Busy(f"meta-root {known.node_id} leads, and hands over to {node_of(chosen)} first")

        # 3. Record the removal, and then take the member's peers out of the Raft group.
        if known.address:
            await node.append([RootLeft(known.node_id)])
        await self._set_peers(node.peers.difference(current))
        return f"meta-root {known.node_id} was removed; stop it and delete its directory"

    async def _set_peers(self, wanted: set[int]) -> None:
        """Change the group until it has exactly the `wanted` peer ids. New peers become learners."""
        await self._change(lambda: needed_changes(wanted, self._node.membership))

    async def _change(self, pending: Callable[[], Sequence[SingleChange]]) -> None:
        """Propose the changes that `pending()` returns, until it returns none.

        Raft turns a change that it cannot make yet into an empty entry, so one proposal may not be enough.
        """
        node, loop = self._node, asyncio.get_running_loop()
        ends = loop.time() + CHANGE_S * self._driver.scale
        while changes := pending():
            if not node.leads:
                raise node.not_leader()
            if loop.time() > ends:
                raise Busy("the change of the membership was not committed in time")
            if not node.joint:
                self._host.change(ConfChangeV2(tuple(changes)))
            with suppress(TimeoutError):
                async with asyncio.timeout(RETRY_S):
                    while pending() and node.leads:
                        await node.changed.wait()


def _refuse_earlier(statuses: Sequence[root_pb2.RootStatusResponse]) -> None:
    """Raise MemberRefused if one of these meta-roots runs a release that this one cannot run beside."""
    for status in statuses:
        if is_too_old(status.release.version):
            raise no_rolling_upgrade(f"meta-root {status.node_id}")


def _in_use(node_id: int, address: str) -> MemberRefused:
    return MemberRefused(
        f"meta-root {node_id} runs at {address}, on the directory that it always had",
        hint="stop it first if this process is meant to replace it",
    )
