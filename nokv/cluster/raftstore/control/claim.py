"""Claims a store id in the rooted truth when the store starts, or refuses the start. One thread.

The *rooted truth*, or the truth for short, is the cluster's metadata in the meta-root's log. An *incarnation* is the
number of one start of a store, and a *token* is a random text that ties that start to one directory.

This module has the order of the steps and the messages for the operator. plans/identity.py makes the decisions and
explains why they are safe. The caller repeats `attempt` until it is done.

A claim passes through three states. At first it only waits, and no replica with other members runs. It is `allowed`
when the directory is known to be the store's newest, which the other stores can confirm while no coordinator answers.
It is also `done` when the truth has recorded the start. A renewal goes back from the third state to the second, and
nothing goes back to the first: a process that loses its claim ends.
"""

import logging
from collections.abc import Callable
from dataclasses import replace

from nokv.cluster.control import NEWEST_FORMAT, StoreRecord, declared_lost, no_rolling_upgrade
from nokv.cluster.metaroot.events import StoreDrainSet, StoreStarted
from nokv.cluster.multiraft.syncs import LogSyncs
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.hosting.replicas import Replicas
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.plans.identity import StartVerdict, in_the_way, judge, owner_may_live
from nokv.cluster.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.cluster.raftstore.storage import Storage
from nokv.errors import MemberRefused, ReadOnly, Unavailable, WrongCluster
from nokv.rpc.region import Region, StoreState

logger = logging.getLogger("nokv.raftstore")

_AWAITS_CONVERSION = (
    f"the cluster does not have the format {NEWEST_FORMAT} yet, which it gets once every meta-root and every store "
    "with a replica runs; `nokv status` names the missing ones, and the command to use if they are lost for good"
)


class StoreIdClaim:
    """The claim of one process to its store id.

    `done` is True once the truth has recorded this start. `allowed` is True if the store may serve and vote, which it
    may earlier if the other stores vouch for it. `waits_for` says what is missing.
    """

    def __init__(
        self,
        storage: Storage,
        replicas: Replicas,
        control: ControlPort,
        peers: PeerStores,
        make_token: Callable[[], str],
    ) -> None:
        self._storage = storage
        self._replicas = replicas
        self._control = control
        self._peers = peers
        self._make_token = make_token
        self.identity = storage.meta.identity()
        self.heartbeat_number = storage.meta.heartbeat_number()
        self.removed: list[Region] = []
        """The regions that have removed this store's replica while it was away."""
        self._recorded_drains = False  # True if the truth says that the store drains: gives its replicas away
        self._is_counting = False  # True while a new heartbeat number is being synced in the background
        self.done = False
        self.allowed = False
        self.waits_for = "no coordinator has confirmed that this directory is the store's newest"

    async def attempt(self) -> None:
        """Try once. WrongCluster and MemberRefused are final; after Unavailable or RetryError, try again."""
        storage = self._storage

        # 1. Compare this directory with what the truth has recorded about the store.
        record = await self._control.store_identity(storage.store_id)
        if record.has_old_coordinator and not self.allowed:  # A stray coordinator must not end a store that serves.
            raise no_rolling_upgrade("a coordinator")
        if not record.is_converted:
            self.waits_for = _AWAITS_CONVERSION
            return
        verdict = judge(self.identity, record, self.heartbeat_number)
        if verdict is StartVerdict.WRONG_CLUSTER:
            raise WrongCluster(
                f"{storage.db.path} belongs to cluster {self.identity.cluster_id}; the coordinators serve cluster "
                f"{record.cluster_id}",
                hint="correct --coordinator-addr. If every meta-root was lost: stop these coordinators, start the "
                "stores, then nokv root recover",
            )

        # 2. Make sure that no other process is this store, and that the store is still a member.
        if self.allowed:
            self._check_still_owner(record, verdict)
        else:
            owner_is_gone = await self._check_former_owner(record)
            if not owner_is_gone:
                return
        registered = await self._control.get_store(storage.store_id)
        if registered is not None and registered.state is StoreState.TOMBSTONE:
            raise MemberRefused(
                f"store {storage.store_id} has left the cluster for good",
                hint="start a store with an id of its own, on an empty directory",
            )

        # 3. Before any replica votes, find those that must not: the removed ones, and those that may have forgotten.
        known = await self.check_regions()
        lost: list[LostReplica] = []
        if not self.allowed:
            self.removed = self._removed(known) + self._superseded(known)
        is_empty = not storage.meta.all_regions()
        # A new directory is allowed while no coordinator answers. If the meta-root is then rebuilt from the stores, it
        # knows of no earlier start either, and only the regions show that this store has had replicas.
        is_unused = is_empty and not self.identity.incarnation and len(self._replicas.router) == 0
        if is_unused or (not self.allowed and (verdict is StartVerdict.FORGOT or is_empty)):
            lost = self._forgotten([region for region in known if region.peer_on(storage.store_id) is not None])
            storage.gaps.forget()

        # 4. Take the next incarnation.
        await self._take_incarnation(record, lost)
        if not storage.meta.is_converted():
            storage.meta.save_converted()
        self.done = True
        self.allowed = True
        self.waits_for = ""
        for replica in lost:
            logger.warning("%s", replica.text)

    def _check_still_owner(self, record: StoreRecord, verdict: StartVerdict) -> None:
        """Raise MemberRefused if a process that already serves turns out not to be the store.

        Its replicas have voted, so it is too late to mark them as lost. Only a new start can do that.
        """
        storage = self._storage
        if record.lost and self._replicas.router.all_hosted():
            raise declared_lost(storage.store_id)
        if verdict is not StartVerdict.FORGOT:
            return
        has_right_token = judge(self.identity, replace(record, heartbeat_number=0)) is StartVerdict.GO
        if has_right_token:
            raise MemberRefused(
                f"{storage.db.path} is an older copy: store {storage.store_id} has run on since it was made",
                hint="start it again while a coordinator answers, and its replicas are rebuilt",
            )
        raise MemberRefused(
            f"store {storage.store_id} was started at {record.address}: {storage.db.path} may not act as it any more",
            hint="one process serves a store",
        )

    async def _take_incarnation(self, record: StoreRecord, lost: list[LostReplica]) -> None:
        """Run the three steps of a start that plans/identity.py describes."""
        storage, token = self._storage, self._make_token()
        self.identity = self.identity.asking(token)
        # Save this before asking the meta-root. Once it has granted the token, nothing else shows that these replicas
        # are lost.
        storage.lost.add(*lost)
        storage.meta.save_identity(self.identity)

        # An earlier attempt may have been granted although its answer was lost. This one then repeats its number.
        was_granted = not record.lost and record.token == self.identity.next_token
        # A rebuilt truth may have no start of this store. The other stores still refuse the numbers of earlier ones.
        last = record.incarnation or max(record.forgotten_starts, self.identity.incarnation)
        number = last if was_granted else last + 1
        try:
            await self._publish_start(number)
        except MemberRefused as error:
            raise Unavailable(f"another process starts as store {storage.store_id} now: {error}") from None
        self.identity = self.identity.granted(record.cluster_id, number)
        storage.meta.save_identity(self.identity)

    async def _publish_start(self, number: int) -> None:
        """Record the start with this incarnation `number` in the truth, together with whether the store drains."""
        storage, token = self._storage, self.identity.next_token
        started = StoreStarted(storage.store_id, number, token, storage.address)
        drains = storage.drains
        await self._control.publish_all([started, StoreDrainSet(storage.store_id, drains)])
        self._recorded_drains = drains

    async def check_regions(self) -> list[Region]:
        """Return the regions that the meta-root knows.

        Raises MemberRefused if this directory was promoted separately and one of its regions conflicts with the
        cluster's, because clients would then see different data at different times.
        """
        storage = self._storage
        known = await self._control.all_regions()
        for mine in storage.meta.regions():
            other = in_the_way(mine, known) if len(mine.peers) == 1 else None
            if other is not None:
                raise MemberRefused(
                    f"{storage.db.path} was promoted on its own: the cluster has a region {other.region_id} with other "
                    f"data in the place of its region {mine.region_id}",
                    hint="give the store an empty directory; copy what this one holds: nokv export, nokv import",
                )
        return known

    async def vouched(self) -> None:
        """Decide without a coordinator whether this directory may serve.

        One that never had an identity has nothing to compare. Any other may serve if every store that it votes with
        answers and knows of no later start. A store learns the number of a start before it accepts a vote or an
        acknowledgement from it.
        """
        storage = self._storage
        if self._replicas.waiting and not storage.meta.is_converted():
            self.waits_for = f"no coordinator has confirmed that the cluster has the format {NEWEST_FORMAT}"
            return
        if self.identity.incarnation:
            others = {peer.store_id for region in self._replicas.waiting for peer in region.peers} - {storage.store_id}
            for other in others:
                known = await self._peers.start_known(storage.other_stores.address_of(other), storage.store_id)
                if known > self.identity.incarnation:
                    raise MemberRefused(
                        f"store {storage.store_id} was started again since {storage.db.path} was its directory",
                        hint="this is an older copy: start it when a coordinator answers, and it is rebuilt",
                    )
        self.allowed = True
        self.waits_for = ""

    async def check_with(self, other: int) -> None:
        """Raise MemberRefused if the store `other` knows of a later incarnation of this store."""
        storage = self._storage
        known = await self._peers.start_known(storage.other_stores.address_of(other), storage.store_id)
        if self.allowed and 0 < self.identity.incarnation < known:
            raise MemberRefused(
                f"store {other} reports that store {storage.store_id} was started again, or was declared lost",
                hint="unless another process serves this store, start it again while a coordinator answers",
            )

    def count_heartbeat(self, syncs: LogSyncs) -> None:
        """Advance `heartbeat_number` once the directory has recorded the new number, which on a slow disk is later.

        The number stands still until the claim is complete, so that an older copy cannot catch up with it.
        """
        if not self.done or self._is_counting:
            return
        try:
            self._storage.meta.write_heartbeat_number(self.heartbeat_number + 1)
            if syncs.is_slow:
                syncs.begin(self._storage.db.sync, self._counted)
                self._is_counting = True
            else:
                syncs.run(self._storage.db.sync)
                self._counted(None)
        except (ReadOnly, OSError) as error:
            self._counted(error)

    def _counted(self, error: BaseException | None) -> None:
        self._is_counting = False
        if error is None:
            self.heartbeat_number += 1
        else:  # The heartbeat must go out, because it reports the full disk.
            logger.debug("the heartbeat keeps the number of the last one: %s", error)

    @property
    def is_drain_recorded(self) -> bool:
        """True if the rooted log says correctly whether the store drains."""
        return self._recorded_drains == self._storage.drains

    def renew(self) -> None:
        """Request a new incarnation for the running process, so that an earlier copy of its directory counts as old."""
        self.done = False

    async def _check_former_owner(self, record: StoreRecord) -> bool:
        """Return True if the process of the last recorded start has ended. Raises MemberRefused if it answers.

        If it may still run, set `waits_for` and return False.
        """
        storage = self._storage
        answers: bool | None = None  # None if it was not asked, or if its machine does not answer
        if record.address not in ("", storage.address):
            answers = await self._peers.is_store(record.address, storage.store_id)
        if not owner_may_live(record, storage.address, answers):
            return True
        if answers:
            raise MemberRefused(
                f"store {storage.store_id} runs at {record.address}: {storage.db.path} may not act as it",
                hint="give a new store an id of its own; to move the store, stop the other process first",
            )
        heard_s = (record.heard_ms or 0) // 1000
        self.waits_for = (
            f"the machine of store {storage.store_id} ({record.address}) does not answer, but the store was heard "
            f"{heard_s} s ago: it may still run there"
        )
        return False

    def _removed(self, known: list[Region]) -> list[Region]:
        """Return the regions that have removed this directory's peer. It must not vote in them any more."""
        storage = self._storage
        here = {region.region_id: region for region in storage.meta.regions()}
        found = []
        for region in known:
            mine = here.get(region.region_id)
            own = mine.peer_on(storage.store_id) if mine is not None else None
            # Only a newer membership than the local one can prove a removal.
            if mine is None or own is None or region.epoch.conf_version <= mine.epoch.conf_version:
                continue
            if region.peer(own.peer_id) is None:
                found.append(region)
        return found

    def _superseded(self, known: list[Region]) -> list[Region]:
        """Return the local regions that the meta-root does not list, and whose keys were recovered on other stores."""
        storage = self._storage
        known_ids = {region.region_id for region in known}
        return [
            mine
            for mine in storage.meta.regions()
            if mine.region_id not in known_ids and any(one.has_taken_over(mine, storage.store_id) for one in known)
        ]

    def _forgotten(self, known: list[Region]) -> list[LostReplica]:
        """Return the replicas that may have lost votes or entries because the directory is not the store's newest."""
        storage = self._storage
        here = {region.region_id: region for region in storage.meta.regions()}
        lost: list[LostReplica] = []

        # 1. Take the newer descriptor of each region.
        newest = dict(here)
        for region in known:
            mine = here.get(region.region_id)
            # After `nokv region recover`, this directory has a membership that the cluster has not heard of yet.
            if mine is None or mine.epoch.conf_version <= region.epoch.conf_version:
                newest[region.region_id] = region

        # 2. A replica is lost if it is here, or if it is missing although it may have voted.
        for region in newest.values():
            own = region.peer_on(storage.store_id)
            mine = here.get(region.region_id)
            if own is None or (mine is None and not region.may_have_voted(own)):
                continue
            if mine is not None and len(region.peers) == 1:
                logger.warning("region %d has no other replica: this older copy of it is served", region.region_id)
                continue
            reason = LossReason.EMPTY if mine is None else LossReason.OLDER
            lost.append(LostReplica(region.region_id, own.peer_id, reason))
        return lost
