"""The one procedure that promotes a directory, into a new cluster on this machine or into a running one elsewhere.

    check -> plan -> init -> control -> serve -> stores -> expand -> transfer-leader -> verify -> leave

`check` and `plan` only read: they ask whether the destination can take the directory, and whether the directory can be
promoted. `init` makes it a seed. `control`, `serve` and `stores` start the meta-roots and the coordinator, the
directory's own store, and the other stores. Programs may connect from `serve` on, while `expand` copies the data and
`verify` compares every replica with the original. `leave` removes the directory's store again. A running cluster needs
no `control` and `stores`, and only it has `check` and `leave`.

The command may be killed at any point. Each stage therefore compares what exists with what was asked for, so a repeated
run resumes. The directory's mode, the processes and the members of the regions show what exists. The little that they
cannot show is the `Promotion` in cluster.json.

The source is the store that serves the promoted directory. The original is the directory's data as it was before that
store first started (promotion/original.py).
"""

import json
import math
import operator
import os
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.core.loop import is_interrupt
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import coverage_problems
from nokv.admin.maintenance.leader import leader_of
from nokv.admin.maintenance.liveness import publish_departure
from nokv.admin.maintenance.repair import Goal, repair
from nokv.admin.promotion.checkpoint import LEFT, Rollout, Stage
from nokv.admin.promotion.expand import expand
from nokv.admin.promotion.failpoints import NO_FAILPOINTS
from nokv.admin.promotion.init import init
from nokv.admin.promotion.original import has_original, keep_original, open_original, remove_original
from nokv.admin.promotion.parts import PART_BYTES, targets_in
from nokv.admin.promotion.peer_changes import PeerRequest, transfer_leader
from nokv.admin.promotion.plan import Plan, plan
from nokv.admin.promotion.reports import Member, membership
from nokv.admin.promotion.rollback import rollback_command
from nokv.admin.promotion.rollout import RolloutLog, Target
from nokv.admin.promotion.status import status
from nokv.api.hidden import RECORDS_FAMILY
from nokv.backup.transfer.digest import ALL_EXPIRED_MS, ContentDigest
from nokv.cluster.clients.store import RegionStatus
from nokv.cluster.coordinator.repairs import USUAL_REPLICAS
from nokv.cluster.raftstore.data.views import promoted_families
from nokv.engine.directory.mode import CLUSTER, PREPARING, SEEDED, STANDALONE
from nokv.errors import InvariantError, NoKVError, NotTrusted, PreconditionFailed, RetryError, Unavailable
from nokv.local.cluster import LocalCluster, ProcessRecord, ProcessSpec, Promotion
from nokv.local.promote.destination import choose_stores
from nokv.local.promote.goal import (
    MigrationGoal,
    begun_cluster,
    other_cluster,
    placed_replicas,
    replicas_of,
    stop_command,
    way_back,
)
from nokv.local.promote.pins import pin, pinned
from nokv.local.promote.ports import Host
from nokv.local.promote.source import Source, check_destination, joined_cluster_id
from nokv.local.promote.summary import Summary
from nokv.local.promote.verify import Verification
from nokv.local.readiness import check_joined
from nokv.local.reports import RunReport
from nokv.rpc.region import Region
from nokv.rpc.tls import load_tls, tls_for

if TYPE_CHECKING:
    from nokv.engine.db import DB
    from nokv.local.supervisor import Supervisor

META_ROOTS = 3
WAIT_S = 60.0
POLL_S = 0.05
RETRY_S = 0.2
PEER_IDS_PER_STORE = 100
"""A local cluster gives the replica on store N the peer id N * 100 + 1: 101, 201, 301 and so on."""


async def promote(admin: Admin, job: MigrationRun, *, keep: bool = True) -> RunReport:
    """Do what is left of a promotion. Its cluster runs afterwards if `keep` is set, or if it was in use before."""
    is_finished = await job.recall_finished(admin)
    # A cluster that was running already is in use, unless an interrupted promotion has left it running.
    earlier = None if job.cluster is None else job.cluster.promotion
    is_in_use = job.was_running and (earlier is None or earlier.finished)
    if not is_finished:
        await job.run_stages(admin)
        if not keep and not is_in_use:
            with job.host.uninterrupted():
                job.stop()
    elif keep:
        job.start_all()
    return job.summary.as_dict()


class MigrationRun:
    """The promotion of `workdir`. `directory` describes the processes on `host`, and `command` repeats the run.

    `promote` is the whole procedure. The demo calls the stages itself, to put its own between them.
    """

    def __init__(
        self,
        host: Host,
        workdir: Path,
        directory: Path,
        summary: Summary,
        goal: MigrationGoal,
        *,
        command: str = "",
        wait_s: float = WAIT_S,
    ) -> None:
        self.host = host
        self.workdir = workdir
        self.directory = directory
        self.summary = summary
        self.goal = goal
        self.command = command or shlex.join(
            ["nokv", "migrate", "run", "--db", str(workdir), "--dir", str(directory), "--keep"]
        )
        self.wait_s = wait_s
        self.part_bytes = PART_BYTES
        self.failpoints = NO_FAILPOINTS
        self.plan: Plan | None = None
        """A caller that has made the plan sets this, so that the data is not read again."""
        self.cluster: LocalCluster | None = None
        self.was_running = False
        """True if some processes ran before this run began. An error then stops none."""
        self.is_disposable = False
        """True for the demo, whose cluster is stopped after any error, and is never resumed."""
        self._operator: Admin | None = None  # the caller's, from `_load` on
        self._supervisor: Supervisor | None = None
        self._owns_record = False  # True while this run holds the lock, and its summary includes the earlier runs
        self._pin = AsyncExitStack()  # keeps the promoted versions from garbage collection, from `serve` until `verify`
        summary.facts.update({"workdir": str(workdir), "cluster_dir": str(directory)})

    def start_all(self) -> None:
        with self._naming_the_way_back():
            self.host.start_all(self.running)

    async def run_stages(self, admin: Admin) -> None:
        async with self.serving(admin):
            with self.supervised():
                if not self._promotion.leaves:  # An earlier run that has begun to leave has done all of this.
                    await self.expand()
                    if self.goal.moves_leader and self._promotion.replicas > 1:
                        await self.transfer(store_id=2)
                    await self.verify()
                if self.goal.leave or self._promotion.leaves:
                    await self._leave()
            self.finish()

    async def recall_finished(self, admin: Admin) -> bool:
        """Return True if an earlier run has reached this goal. The summary then becomes the summary of that run."""
        await self._load(admin)
        done = self.cluster.promotion if self.cluster is not None and self.summary.is_repeated else None
        if done is None or not done.finished or done.report is None:
            return False
        # This run may ask for more than the finished one did.
        if not done.leaves and (self.goal.leave or self.goal.replicas > done.replicas):
            return False
        if done.leaves:
            with self._naming_the_way_back():
                await self.retrying(self._check_served_elsewhere)
        self.summary.say(f"the promotion of {self.workdir} is finished already")
        self.summary.recall(done.report)
        return True

    @asynccontextmanager
    async def serving(self, admin: Admin) -> AsyncIterator[None]:
        """Promote the directory, and start this machine's processes. No other run can begin during the body.

        An error leaves a cluster that serves running, and gets notes that say how to go on. An interrupt stops a local
        cluster that this run has started.
        """
        await self._load(admin)
        source = await self._promote(admin)
        with self.host.promoting(self._describe(source)):
            try:
                async with self._pin:
                    with self._naming_the_way_back():
                        self._record_goal()
                        with self.host.launching(self.running):
                            await self._start()
                        yield
            except BaseException as error:
                with self.host.uninterrupted():
                    with suppress(NoKVError, OSError):  # This adds only the time, and must not hide the error.
                        self._record_stages()
                    self._clean_up_after(error)
                raise
            finally:
                self._owns_record = False

    @contextmanager
    def supervised(self) -> Iterator[Supervisor]:
        """Restart processes that die while the body runs, record that in the summary, and resume the operation."""
        restarted = self.summary.facts.setdefault("restarted", [])

        def record_restart(name: str) -> None:
            restarted.append({"name": name, "stage": self.summary.stages[-1]["name"] if self.summary.stages else ""})

        with self.host.supervising(self.running, record_restart, self.summary.detail) as supervisor:
            self._supervisor = supervisor
            try:
                yield supervisor
            finally:
                self._supervisor = None

    async def retrying[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run a repeatable operation until it succeeds, or until the stage has not advanced for the time to wait."""
        admin = self._cluster_admin
        earliest_end = admin.now_s() + admin.commit_s

        async def attempt() -> T:
            try:
                return await (operation() if self._supervisor is None else self._supervisor.attempt(operation))
            except (Unavailable, RetryError) as error:
                has_stalled = admin.now_s() >= earliest_end and self.summary.stalled_s() >= self.wait_s
                if has_stalled or isinstance(error, NotTrusted):
                    raise  # The wait goes on only if this is the supervisor's NotYet.
                raise NotYet(str(error)) from error

        return await admin.until(attempt, wait_s=math.inf, poll_s=RETRY_S, retry=())

    @contextmanager
    def _stage(self, name: str, title: str) -> Iterator[dict[str, object]]:
        with self.summary.stage(name, title) as details:
            yield details
            self.failpoints.hit(name)
        self._record_stages()

    def _record_stages(self) -> None:
        """Keep the summary so far for a run that resumes this one, even if this process is killed."""
        if self._owns_record and not self._promotion.finished:
            self._record(replace(self._promotion, report=self.summary.achieved()))

    @contextmanager
    def _naming_the_way_back(self) -> Iterator[None]:
        """Tell the user how to get the data back, if the body fails because the directory's cluster does not answer."""
        try:
            yield
        except Unavailable as error:
            mode = self._mode()
            if mode == CLUSTER and not self.is_disposable:
                error.add_note(f"if the cluster is lost: `{way_back(self.running, str(self.workdir))}`")
            elif mode in (PREPARING, SEEDED) and not self.is_disposable:
                error.add_note(f"to use the directory as before: `{rollback_command(str(self.workdir))}`")
            raise

    # -- before the cluster serves ------------------------------------------------------------------------------------
    async def _load(self, admin: Admin) -> None:
        """Find out what an earlier run has done, and check that this one may continue it."""
        if self._operator is not None:
            return
        self._operator = admin
        self.summary.is_repeated = self._mode() == CLUSTER
        self.cluster = begun_cluster(self.host, str(self.workdir), str(self.directory), self.goal, self.command)
        self.was_running = bool(self.running_names())
        is_outside = self.cluster is not None and self.cluster.outside is not None
        if is_outside and (joined := joined_cluster_id(self.host, str(self.workdir))):
            with self._naming_the_way_back():
                await self.retrying(partial(self._check_cluster_id, joined))
        if self.cluster is not None and self.summary.is_repeated:
            self._check_replicas(self.cluster)

    async def _check_cluster_id(self, joined: str) -> None:
        """Raise PreconditionFailed unless --to names the cluster that has accepted the directory."""
        assert self.goal.destination is not None
        if not (cluster_id := (await self.admin.state()).status.cluster_id):
            raise Unavailable("the cluster has no id yet")
        if cluster_id != joined:
            given = self.goal.destination.coordinators
            raise other_cluster(self.running, str(self.workdir), given, leave=self.goal.leave)

    def _check_replicas(self, cluster: LocalCluster) -> None:
        """Warn of a --replicas that is lower than before. Refuse a higher one if the source has left already."""
        asked, before = self.goal.replicas, replicas_of(cluster)
        if 0 < asked < before:
            self.summary.say(f"warning: --replicas {asked} removes none of the up to {before} replicas that exist")
        elif asked > before and not cluster.records:
            words = ["nokv", "region", "replicate", "--replicas", str(asked), *self._cluster_options()]
            raise PreconditionFailed(f"the move is finished, with {before} replicas", hint=shlex.join(words))

    def _cluster_options(self) -> list[str]:
        tls = ["--tls-dir", self._tls_dir] if self._tls_dir else []
        return ["--db", ",".join(self._cluster_admin.coordinators), *tls]

    async def _check_served_elsewhere(self) -> None:
        """Raise Unavailable unless other stores than the source lead all regions."""
        state = await self.admin.state()
        if problems := coverage_problems(route.region for route in state.routes):
            raise Unavailable(problems[0])
        for route in state.routes:
            _, region = await leader_of(self.admin, state, route.region)
            if region.peer_on(self._source_id) is not None:
                raise Unavailable(f"region {route.region.region_id} still has a replica on store {self._source_id}")

    @property
    def begins(self) -> bool:
        """True if the run starts at its first stage, because the directory has not served yet or was rolled back."""
        if self.cluster is None:
            return True
        mode = self._mode()
        if mode == SEEDED:  # A seed has never served, so its move to other machines may be planned again.
            return self.cluster.outside is not None and not self.was_running
        return mode in (STANDALONE, PREPARING)

    async def check_destination(self, admin: Admin) -> Source:
        goal = self.goal
        assert goal.destination is not None
        return await check_destination(
            admin,
            self.host,
            goal.destination,
            str(self.workdir),
            goal.replicas,
            leave=goal.leave,
            earlier=self.cluster,
            command=self.command,
        )

    async def _promote(self, admin: Admin) -> Source | None:
        """Make the directory a seed. Return its place in the destination, unless that was chosen before."""
        if not self.begins:
            return None
        goal = self.goal
        source = None
        self._check_meta_roots()
        if self._needs_authority():  # This raises before anything is changed if no certificates can be made.
            self.summary.say(f"other users cannot read {self.workdir}, so its cluster will refuse them")
        if goal.destination is not None:
            with self._stage("check", "can the cluster take the directory? (read-only)") as details:
                with self._naming_the_way_back():
                    source = await self.check_destination(admin)
                details.update(store=source.store_id, address=source.advertised, replicas=source.replicas)
        mode = self._mode()
        if mode == STANDALONE:
            self._check_plan()
        if self.cluster is None:
            self.host.prepare(self.directory)
        elif source is not None and self.was_running:
            hint = f"{stop_command(self.cluster)} && {self.command}"
            raise PreconditionFailed(f"the store of an earlier move still runs in {self.directory}", hint=hint)
        if mode in (STANDALONE, PREPARING):
            with self._stage("init", "promote it in place: no data is rewritten") as details:
                result = init(
                    str(self.workdir),
                    store_id=None if source is None else source.store_id,
                    leave_behind=goal.leave_behind,
                    planned=self.plan,
                    files=self.host.files,
                    executor=self.host.executor,
                    failpoints=self.failpoints,
                    say=self.summary.detail,
                )
                details.update(outcome=result.outcome, mode=result.mode, snapshot_files=result.snapshot_files)
        return source

    def _check_meta_roots(self) -> None:
        """Raise UsageError for a number of meta-roots that no cluster can have, by planning such a cluster."""
        LocalCluster.resized([], {"meta-root": self._meta_roots, "coordinator": 1})

    def _needs_authority(self) -> bool:
        """Return True if this run begins a local cluster that must be private, and has no certificates yet."""
        goal = self.goal
        if goal.destination is not None or goal.no_tls or goal.only_resumes or self.summary.is_repeated:
            return False
        return (self.cluster is None or not self.cluster.tls_dir) and self.host.needs_authority(str(self.workdir))

    def _check_plan(self) -> None:
        with self._stage("plan", "may the directory be promoted? (read-only)") as details:
            if self.plan is None:
                self.plan = plan(str(self.workdir), files=self.host.files, leave_behind=self.goal.leave_behind)
            planned = self.plan
            blockers = [blocker.name for blocker in planned.blockers]
            details.update(mode=planned.mode, eligible=planned.eligible, blockers=blockers)
            for warning in planned.warnings:
                self.summary.detail(f"warning: {warning}")
            if not planned.eligible:
                first = planned.blockers[0]
                error = PreconditionFailed(f"{self.workdir}: {first.name}: {first.detail}", hint=first.hint)
                error.add_note(f"the directory is kept; once it can be promoted, resume with: {self.command}")
                raise error

    def _describe(self, source: Source | None) -> LocalCluster:
        """Write cluster.json, unless an earlier run's file is still valid, and return the cluster."""
        if source is not None:
            if self.cluster is not None:  # It describes a store that has never served, or was rolled back.
                with self.host.promoting(self.cluster):
                    self.host.forget(self.cluster)
            self.cluster = source.describe(self.host, self.directory, self.workdir)
        elif self.cluster is None:
            goal = self.goal
            replicas = goal.replicas or USUAL_REPLICAS
            counts = {"meta-root": self._meta_roots, "coordinator": 1, "store": max(goal.stores, replicas)}
            self.cluster = self.host.describe(
                self.directory,
                LocalCluster.resized([ProcessSpec("store", 1, workdir=str(self.workdir))], counts),
                Promotion(os.path.realpath(self.workdir), replicas),
                options={"coordinator": ["--replicas", str(replicas)]} if goal.automatic_placement else None,
                no_tls=goal.no_tls,
            )
        return self.cluster

    def _record_goal(self) -> None:
        """Record what is asked for, and add the stores that are missing for it."""
        cluster = self.running
        with self.host.editing(cluster):
            promotion = cluster.promotion or Promotion(os.path.realpath(self.workdir), replicas_of(cluster))
            if not self.summary.is_repeated:  # A rollback has undone what an earlier run has recorded.
                promotion = Promotion(promotion.workdir, promotion.replicas)
            replicas = self.goal.replicas or promotion.replicas
            cluster.promotion = replace(promotion, replicas=replicas, finished=False)
        # A coordinator that keeps fewer replicas would remove the new ones again. An authority is still needed if the
        # description is that of a promotion which was rolled back.
        placed = replicas if 0 < placed_replicas(cluster) < self.goal.replicas else None
        self.host.grow(cluster, stores=replicas, replicas=placed, is_private=self._needs_authority())
        if promotion.report is not None:
            self.summary.resume(promotion.report)
        self._owns_record = not self.is_disposable

    async def _start(self) -> None:
        """Run the stages `control`, `serve` and `stores`."""
        cluster = self.running
        if self._promotion.leaves:
            # A store that is leaving is needed only to give its last replicas away.
            if self._source is not None and (await self.retrying(self.admin.state)).regions_on(self._source_id):
                await self._start_processes([self._source])
            return
        if cluster.outside is None:
            with self._stage("control", "start the meta-roots and the coordinator") as details:
                for role in ("meta-root", "coordinator"):
                    await self._start_processes(cluster.role(role))
                    details[role] = len(cluster.role(role))
                details["coordinator_address"] = cluster.coordinator_addresses[0]
        is_seed = self._mode() == SEEDED
        with self._stage("serve", f"store-{self._source_id} serves the promoted directory") as details:
            details.update(await self._serve(is_seed=is_seed))
        if others := [record for record in cluster.role("store") if record.id != self._source_id]:
            with self._stage("stores", "start the other stores") as details:
                await self._start_processes(others, await_joining=is_seed)
                details["started"] = ", ".join(record.name for record in others)

    async def _serve(self, *, is_seed: bool) -> dict[str, object]:
        """Start the directory's store, and return the stage's details once a client can read.

        `is_seed` is true if no store has served the directory yet.
        """
        cluster, source = self.running, self._source
        assert source is not None
        # The store will change the directory, so the data and the timestamp for `verify` are secured before it starts.
        if is_seed and not source.is_running:
            keep_original(str(self.workdir), self.host.files, self.host.executor)
        pinned_ts = await self.retrying(lambda: pin(self.admin, source.id, self._promotion.pinned_ts))
        await self._pin.enter_async_context(pinned(self._cluster_admin, source.id, pinned_ts))
        self._record(replace(self._promotion, pinned_ts=pinned_ts))
        if is_seed:
            await self._start_processes([source], await_joining=cluster.outside is None)
        else:  # The region may have other voters already, and then needs their stores.
            await self._start_processes(cluster.role("store"))
        leader, region = await self.retrying(self._first_region)
        self.summary.facts.setdefault("membership_before", membership(region))
        await self.retrying(lambda: self.host.read_families(self.admin, cluster.client_tls_dir))
        tls = ", tls_dir=..." if cluster.client_tls_dir and not cluster.is_private else ""
        has_folders = self.goal.destination is not None and self.goal.destination.machine is not None
        folder = ', or nokv.connect("app")' if has_folders else ""
        addresses = cluster.coordinator_addresses
        needs_folder = cluster.is_private and tls_for(addresses[0], None) is None  # The user has no keyring.
        target = cluster.directory if needs_folder else ",".join(addresses)
        self.summary.announce(f'programs may connect now: nokv.connect("{target}"{tls}){folder}')
        return {"address": source.address, "leader_peer": leader.leader_peer_id}

    async def _start_processes(self, records: list[ProcessRecord], *, await_joining: bool = False) -> None:
        """Start the processes that do not run, and wait until all are ready.

        With `await_joining`, which is for the stores of a new cluster, also wait until they have joined it.
        """
        await self.host.start(self.admin, self.running, [record.name for record in records], max(self.wait_s, WAIT_S))
        if await_joining:
            for record in records:
                await self.admin.until(partial(check_joined, self.admin, record.name, record.address))

    # -- while it serves ----------------------------------------------------------------------------------------------
    async def expand(self) -> None:
        """Give every region its replicas. A source that is to leave does not count as one."""
        replicas = self._promotion.replicas
        if replicas == 1 and not self.goal.leave:
            return
        with self._stage("expand", f"copy the data until it has {replicas} replicas") as details:
            has_expanded = True
            while has_expanded:
                has_expanded = await self.retrying(lambda: self._expand_next(details))
            self.summary.facts["membership_after"] = await self._membership()
            details["replicas"] = replicas
            placed = (await self.retrying(self.admin.state)).status.replicas  # 0 if the coordinators move no replicas
            if 0 < placed < replicas:
                self.summary.announce(f"warning: the coordinators run with --replicas {placed}, and remove the others")

    async def _expand_next(self, details: dict[str, object]) -> bool:
        """Expand the first region that lacks replicas, with all its parts. Return False if there is none."""
        state = await self.admin.state()
        lacking = [route.region for route in state.routes if self._missing_voters(route.region) > 0]
        if not lacking:
            return False
        leader, region = await leader_of(self.admin, state, lacking[0])
        if self._missing_voters(region) <= 0:
            # The leader is ahead of the coordinator. The caller retries.
            raise Unavailable(f"the new members of region {region.region_id} are not in the rooted log yet")
        result = await expand(
            self.admin,
            leader.address,
            region.region_id,
            targets_in(region, await self._targets(state, region, leader.used_bytes)),
            command=self.command,
            log=RolloutLog(str(self.workdir), self.host.files, self.failpoints),
            part_bytes=self.part_bytes,
        )
        if result.parts:
            details.update(parts=result.parts, bytes=result.bytes)
        return True

    def _missing_voters(self, region: Region) -> int:
        staying = [peer for peer in region.voters() if not (self.goal.leave and peer.store_id == self._source_id)]
        return self._promotion.replicas - len(staying)

    async def _targets(self, state: ClusterState, region: Region, size: int) -> list[Target]:
        """Return the stores that are to get a vote in the region. Those that have a learner come first."""
        voting = region.voter_stores()
        if self.running.outside is None:
            stores = self.running.role("store")
            targets = [Target(store.id, store.id * PEER_IDS_PER_STORE + 1, store.address) for store in stores]
        else:
            source_stays = self._source_id in voting and not self.goal.leave
            count = self._promotion.replicas - (1 if source_stays else 0)
            first_id = await self.admin.coordinator(state.holder).alloc_id(count)
            targets = [
                Target(store_id, peer_id, state.store(store_id).store.address)
                for peer_id, store_id in enumerate(choose_stores(state, self._source_id, count, size), first_id)
            ]
        targets = [target for target in targets if target.store_id not in voting]
        targets.sort(key=lambda target: region.peer_on(target.store_id) is None)
        return targets[: self._missing_voters(region)]

    async def transfer(self, store_id: int) -> None:
        """Let a local store lead the first region, if it has a replica of it."""
        record = self.running.get(f"store-{store_id}")

        async def attempt(details: dict[str, object]) -> None:
            leader, region = await self._first_region()
            if (peer := region.peer_on(store_id)) is not None:
                request = PeerRequest(
                    address=leader.address,
                    region_id=region.region_id,
                    peer_id=peer.peer_id,
                    command=self.command,
                    target_address=record.address,
                    log=RolloutLog(str(self.workdir), self.host.files, self.failpoints),
                )
                result = await transfer_leader(self.admin, request)
                details.update(leader_before=result["leader_before"], leader=result["leader"])

        with self._stage("transfer-leader", f"to {record.name}") as details:
            await self.retrying(lambda: attempt(details))

    async def verify(self, also: Callable[[dict[str, object]], None] = lambda _details: None) -> None:
        """Compare every replica with the original, and run the caller's own check. Raises PreconditionFailed."""
        facts = self.summary.facts
        facts.pop("client_digest", None)  # That of an earlier verification may not hold any more.
        with self._stage("verify", "compare every key on every replica") as details:
            workdir, files = str(self.workdir), self.host.files
            with open_original(workdir, files) if has_original(workdir, files) else nullcontext() as original:
                check = Verification(self.admin, original)

                async def compare() -> None:
                    await self.retrying(check.run)
                    if original is not None:
                        self.summary.progress("digest of the original", 0, 0)

                await self.admin.each([compare(), *([] if original is None else [self._digest(original)])])
            details.update(keys=check.compared.keys, bytes=check.compared.size, regions=check.regions)
            details.update(regions_without_original=check.regions_without_original, cut_off_ms=check.cut_off_ms)
            facts["digests"] = {
                f"store-{store_id}": {
                    "digest": f"sum64:{replica.visible.value:016x}",
                    "keys": replica.visible.keys,
                    "bytes": replica.visible.size,
                    "applied_index": replica.applied_index,
                }
                for store_id, replica in sorted(check.stores.items())
            }
            self.summary.announce(f"every replica has the same {check.compared.keys:,} keys")
            if check.shows_original:
                facts["client_digest"] = facts["digest_before"]
                self.summary.announce("a client reads exactly what the directory held")
            await self.retrying(partial(self.admin.offload, lambda: also(details)))
            await self._pin.aclose()
        self._record(replace(self._promotion, report=self.summary.as_dict(), leaves=self.goal.leave))

    async def _digest(self, original: DB) -> None:
        """Compute the digest of the original for the summary."""
        digest = ContentDigest()
        families = ["plain", *(name for name in promoted_families(original) if name != RECORDS_FAMILY)]
        await self.admin.offload_steps(digest.add_directory(original, families, ALL_EXPIRED_MS))
        self.summary.facts["digest_before"] = digest.digest

    async def _leave(self) -> None:
        """Move the replicas off the directory's store, stop it, and remove it from the cluster."""
        admin = self.admin.using(show=lambda *_: None)  # The summary shows only bytes.
        store_id = self._source_id

        async def drain() -> None:
            await repair(admin, Goal(leaving=store_id, replicas=self._promotion.replicas))

        async def retire() -> None:
            if store_id in (state := await admin.state()).members():
                await publish_departure(admin, state, store_id)

        with self._stage("leave", f"drain and remove store-{store_id}"):
            await self.retrying(drain)
            await self.retrying(self._await_handover)
            self.failpoints.hit("drained")
            self.host.stop_all(self.running, for_good=True)
            await self.retrying(retire)
            self.summary.facts["membership_after"] = await self._membership()

    async def _await_handover(self) -> None:
        """Give the drained source time to delete its copy, which it does once the other stores have confirmed theirs.

        If they do not confirm in time, the directory keeps that copy beside the original.
        """
        if self._source is None or not self._source.is_running:
            return
        store = self.admin.store(self._source.address)

        async def has_data() -> bool:
            counts = json.loads((await store.stats()).json)["store"]
            return bool(counts["regions"] or counts["outdated_ranges"])

        await self.admin.observe(has_data, operator.not_, wait_s=self.wait_s)

    # -- the end ------------------------------------------------------------------------------------------------------
    def finish(self) -> None:
        """Record that the goal is reached, and remove the original.

        If the directory's store has left the cluster, the original stays, because the directory has no other data.
        """
        if self._promotion.leaves:
            log = RolloutLog(str(self.workdir), self.host.files)
            log.write(Rollout(Stage.REMOVAL_FINISHED, 0, self.command, last_finished=LEFT))
        else:
            remove_original(str(self.workdir), self.host.files)
        self._record(replace(self._promotion, report=self.summary.as_dict(), finished=True))

    def stop(self) -> None:
        if self.cluster is not None:
            with self._stage("stop", "stop everything that was started") as details:
                details["killed"] = ", ".join(self.host.stop_all(self.cluster)) or "none"

    def _clean_up_after(self, error: BaseException) -> None:
        """Clean up after an error, and add notes to it that say what still runs and how to resume."""
        if self.is_disposable:
            self.stop()
            return
        cluster = self.running
        serves = self._mode() == CLUSTER
        is_cancelled = is_interrupt(error) and cluster.outside is None
        if not self.was_running and (is_cancelled or not serves):
            self.stop()
        if names := self.running_names():
            error.add_note(f"still running: {', '.join(names)} (to stop: {stop_command(cluster)})")
        error.add_note(f"the progress is kept; resume with: {self.command}")

    # -- what exists --------------------------------------------------------------------------------------------------
    @property
    def running(self) -> LocalCluster:
        """The cluster, for the stages that come after it has been described. Its processes need not run yet."""
        if self.cluster is None:
            raise InvariantError("the cluster was not described yet")
        return self.cluster

    @property
    def admin(self) -> Admin:
        """The access to the cluster. While a supervisor watches, the restart of a process ends its waits."""
        admin = self._cluster_admin
        return admin if self._supervisor is None else admin.using(before_pause=self._supervisor.check_undisturbed)

    @cached_property
    def _cluster_admin(self) -> Admin:
        """The recorded coordinators are added to those of --to only if that names one of them too."""
        assert self._operator is not None
        recorded = self.running.coordinator_addresses
        given = recorded if self.goal.destination is None else self.goal.destination.coordinators
        addresses = given if set(given).isdisjoint(recorded) else list(dict.fromkeys([*given, *recorded]))
        return self._operator.with_tls(load_tls(self._tls_dir)).using(
            coordinators=addresses,
            wait_s=self.wait_s,
            poll_s=POLL_S,
            say=self.summary.detail,
            show=lambda label, done, total, _unit="bytes": self.summary.progress(label, done, total),
        )

    @property
    def _tls_dir(self) -> str | None:
        destination = self.goal.destination
        return (destination and destination.tls_dir) or self.running.client_tls_dir

    @property
    def _meta_roots(self) -> int:
        return META_ROOTS if self.goal.meta_roots is None else self.goal.meta_roots

    @property
    def _promotion(self) -> Promotion:
        assert self.running.promotion is not None
        return self.running.promotion

    def _record(self, promotion: Promotion) -> None:
        with self.host.editing(self.running):
            self.running.promotion = promotion

    def _mode(self) -> str:
        """Read the directory's mode, which `init` and the store's first start change."""
        return status(str(self.workdir), files=self.host.files).mode

    @cached_property
    def _source_id(self) -> int:
        return status(str(self.workdir), files=self.host.files).store_id

    @property
    def _source(self) -> ProcessRecord | None:
        return next((record for record in self.running.role("store") if record.id == self._source_id), None)

    async def _first_region(self) -> tuple[RegionStatus, Region]:
        """Return the status of the first region's leader, and the region."""
        state = await self.admin.state()
        if not state.routes:
            raise Unavailable("the coordinator does not know the directory's region yet")
        return await leader_of(self.admin, state, state.routes[0].region)

    async def _membership(self) -> list[Member]:
        """Return the members of the first region, for the summary."""
        _leader, region = await self.retrying(self._first_region)
        return membership(region)

    def running_names(self) -> list[str]:
        records = () if self.cluster is None else self.cluster.records
        return [record.name for record in records if record.is_running]
