"""Drives a whole promotion on this machine, stage by stage.

    plan -> init -> control (meta-roots, coordinator) -> serve -> stores -> expand -> transfer-leader -> verify

`MigrationRun` has the stages, and leaves every change of state to `nokv.migrate`. `nokv migrate run` and the demo call
all of them. `grow`, for `nokv migrate guide` and `nokv backup restore`, starts all processes at once, and can resume.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shlex
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from typing import TypeVar

import nokv
from nokv.admin.blocking import AdminClient
from nokv.errors import InvariantError, PreconditionFailed
from nokv.local.cluster import LocalCluster
from nokv.local.processes import sigterm_is_interrupt, uninterrupted
from nokv.local.reports import ReplicaDigest
from nokv.local.status import settled_status
from nokv.local.summary import Summary
from nokv.local.supervisor import Supervisor
from nokv.migrate.expand import expand
from nokv.migrate.init import DEFAULT_IDS, init
from nokv.migrate.parts import PART_BYTES
from nokv.migrate.plan import plan
from nokv.migrate.rollout import RolloutLog, Target
from nokv.migrate.status import status
from nokv.migrate.transfer_leader import transfer_leader
from nokv.operator.check import check_regions
from nokv.operator.leader import Waiter, leader_soon
from nokv.raftstore.kv.views import promoted_families
from nokv.rpc.tls import load_tls
from nokv.transfer.cluster import ClusterRows
from nokv.transfer.digest import ContentDigest, lasting_digest
from nokv.transfer.directory import DirectoryRows

__all__ = ["PEER", "REGION", "STORE", "ContentDigest", "MigrationRun", "begun_cluster", "grow", "leader_soon"]

STORE, REGION, PEER = DEFAULT_IDS
REPLICA_S = 3600.0
"""How long `grow` waits for one store to receive all data."""
_T = TypeVar("_T")


class MigrationRun:
    """Has one method for each stage of the module docstring, and `run` to call them all in order.

    `cluster` is None before `control`. Whatever happens, `stop` ends the processes that were started.
    """

    def __init__(
        self, workdir: Path, directory: Path, summary: Summary, *, waiter: Waiter, leave_behind: tuple[str, ...] = ()
    ) -> None:
        self.workdir = workdir
        self.leave_behind = leave_behind
        self.directory = directory
        self.summary = summary
        self.waiter = waiter
        self.part_bytes = PART_BYTES
        self.cluster: LocalCluster | None = None
        self.supervisor: Supervisor | None = None
        self.seed_digest: ContentDigest | None = None
        self.command = shlex.join(["nokv", "migrate", "run", "--db", str(workdir), "--dir", str(directory)])
        """The command that resumes this run."""
        summary.facts.update({"workdir": str(workdir), "cluster_dir": str(directory)})

    @property
    def running(self) -> LocalCluster:
        if self.cluster is None:
            raise InvariantError("the cluster was not described yet")
        return self.cluster

    @contextlib.contextmanager
    def supervised(self) -> Iterator[Supervisor]:
        """Restart processes that die while the body runs, record that in the summary, and resume the operation."""
        restarted = self.summary.facts.setdefault("restarted", [])

        def told(name: str) -> None:
            restarted.append({"name": name, "stage": self.summary.stages[-1]["name"] if self.summary.stages else ""})

        plain = self.waiter
        with Supervisor(self.running, told, self.summary.detail).watching() as supervisor:
            self.supervisor = supervisor
            self.waiter = replace(plain, sleep=supervisor.sleep)
            try:
                yield supervisor
            finally:
                self.supervisor, self.waiter = None, plain

    def retrying(self, operation: Callable[[], _T]) -> _T:
        """Run a repeatable operation. Inside `supervised`, run it again after each restart."""
        return operation() if self.supervisor is None else self.supervisor.retrying(operation)

    def run(self, *, meta_roots: int, replicas: int) -> None:
        """Run every stage except `stop`."""
        if (self.directory / "cluster.json").exists() and status(str(self.workdir)).mode in ("seeded", "cluster"):
            raise PreconditionFailed(
                f"{self.directory} already holds its cluster",
                hint=f"nokv cluster up --db {shlex.quote(str(self.directory))}",
            )
        self.promote()
        self.control(meta_roots)
        self.serve()
        if replicas > 1:
            self.stores(replicas - 1)
        with self.supervised():
            if replicas > 1:
                self.expand()
                self.transfer(2)
            with self.summary.stage("verify", "every key on every replica, and through the client") as details:
                self.replica_digests()
                seen = self.retrying(self.compare_with_seed)
                details.update(keys=seen.keys, bytes=seen.bytes)

    def promote(self) -> bool:
        """Run `plan` and `init`, and note what the seed holds. Return False if an earlier run has promoted it."""
        mode = status(str(self.workdir)).mode
        if mode in ("seeded", "cluster"):
            self.summary.say(f"{self.workdir} is {mode} already: plan and init are done")
        else:
            self.plan()
            self.init()
        if mode != "cluster":
            seed = nokv.open(self.workdir, create=False, read_only=True, mode="seeded")
            with DirectoryRows(seed) as store:
                left_behind = set(store.families()) - set(promoted_families(seed))
                self.seed_digest = lasting_digest(store, sorted(left_behind))
            self.summary.facts["digest_before"] = self.seed_digest.digest
        return mode not in ("seeded", "cluster")

    def compare_with_seed(self) -> ContentDigest:
        """Return the digest of what a client reads. Raise PreconditionFailed if the seed held something else."""
        cluster = self.running
        with ClusterRows.connect(
            cluster.coordinator_addresses, timeout_s=30.0, tls_dir=cluster.client_tls_dir
        ) as store:
            seen = lasting_digest(store)
        self.summary.facts["client_digest"] = seen.digest
        if self.seed_digest is not None and seen.digest != self.seed_digest.digest:
            raise PreconditionFailed(
                f"the cluster's {seen.keys:,} keys differ from the directory's {self.seed_digest.keys:,}"
            )
        return seen

    def plan(self) -> None:
        with self.summary.stage("plan", "may the directory be promoted? (read-only)") as details:
            found = plan(str(self.workdir), leave_behind=self.leave_behind)
            details.update(mode=found.mode, eligible=found.eligible, blockers=[b.name for b in found.blockers])
            if not found.eligible and found.mode != "preparing":
                first = found.blockers[0]
                raise PreconditionFailed(f"{self.workdir}: {first.name}: {first.detail}", hint=first.hint)

    def init(self) -> None:
        with self.summary.stage("init", "promote it in place: no data is rewritten") as details:
            result = init(
                str(self.workdir),
                store_id=STORE,
                region_id=REGION,
                peer_id=PEER,
                leave_behind=self.leave_behind,
                say=self.summary.detail,
            )
            details.update(outcome=result.outcome, mode=result.mode, snapshot_files=result.snapshot_files)

    def control(self, meta_roots: int) -> None:
        with self.summary.stage("control", f"{meta_roots} meta-roots and a coordinator") as details:
            self.cluster = LocalCluster.create(
                self.directory, meta_roots=meta_roots, coordinators=1, stores=1, seed=self.workdir
            )
            for role in ("meta-root", "coordinator"):
                names = [record.name for record in self.cluster.role(role)]
                for name in names:
                    self.cluster.start(name, wait=False)
                self.cluster.wait_ready(names)
                details[role] = len(names)
            details["coordinator_address"] = self.cluster.coordinator_addresses[0]

    def serve(self) -> None:
        with self.summary.stage("serve", "store-1 serves the promoted directory") as details:
            record = self.running.start("store-1")
            leader = leader_soon(record.address, REGION, self.waiter)
            members = leader.region.peers if leader.region is not None else ()
            self.summary.facts["membership_before"] = [
                {"peer_id": p.peer_id, "store_id": p.store_id, "role": p.role.value} for p in members
            ]
            details.update(address=record.address, leader_peer=leader.leader_peer_id)

    def stores(self, count: int) -> None:
        with self.summary.stage("stores", f"{count} empty stores join") as details:
            names = [self.running.add_store().name for _ in range(count)]
            for name in names:
                self.running.start(name, wait=False)
            self.running.wait_ready(names)
            details["started"] = ", ".join(names)

    def targets(self) -> list[Target]:
        return [Target(r.id, r.id * 100 + 1, r.address) for r in self.running.role("store") if r.id != STORE]

    def expand(self, replicas: int | None = None) -> None:
        targets = self.targets()[: None if replicas is None else replicas - 1]
        with self.summary.stage("expand", "to one replica per store") as details:
            result = self.retrying(
                lambda: expand(
                    self.running.get("store-1").address,
                    REGION,
                    targets,
                    command=self.command,
                    tls=load_tls(self.running.client_tls_dir),
                    waiter=self.waiter,
                    log=RolloutLog(str(self.workdir)),
                    say=self.summary.detail,
                    part_bytes=self.part_bytes,
                )
            )
            self.summary.facts["membership_after"] = result.membership_after
            details.update(replicas=len(result.membership_after))
            if result.parts:
                details.update(parts=result.parts, bytes=result.bytes)

    def transfer(self, store_id: int) -> None:
        record = self.running.get(f"store-{store_id}")
        with self.summary.stage("transfer-leader", f"to {record.name}") as details:
            result = self.retrying(
                lambda: transfer_leader(
                    self.running.get("store-1").address,
                    REGION,
                    store_id * 100 + 1,
                    command=f"nokv migrate transfer-leader --addr {record.address} --peer {store_id * 100 + 1}",
                    target_address=record.address,
                    waiter=self.waiter,
                    log=RolloutLog(str(self.workdir)),
                    say=self.summary.detail,
                )
            )
            details.update(leader_before=result["leader_before"], leader=result["leader"])

    def replica_digests(self) -> dict[str, ReplicaDigest]:
        """Return the digest that each store computes for its replica. Raise PreconditionFailed if they differ."""
        found = self.retrying(self._replica_digests)
        self.summary.facts["digests"] = found
        if len({d["digest"] for d in found.values()}) != 1:
            raise PreconditionFailed(f"replicas differ: { {n: d['digest'] for n, d in found.items()} }")
        return found

    def _replica_digests(self) -> dict[str, ReplicaDigest]:
        first = self.running.get("store-1").address
        leader_soon(first, REGION, self.waiter)
        with AdminClient(first) as store:
            regions = [region.region_id for region in sorted(store.hosted_regions(), key=attrgetter("start_key"))]
        applied = {region_id: leader_soon(first, region_id, self.waiter).applied_index for region_id in regions}
        found: dict[str, ReplicaDigest] = {}
        for record in self.running.role("store"):
            with AdminClient(record.address) as store:
                answers = [store.digest(region_id, index) for region_id, index in applied.items()]
            digests = " ".join(answer.digest for answer in answers)
            found[record.name] = {
                "digest": f"sha256:{hashlib.sha256(digests.encode()).hexdigest()}" if answers[1:] else digests,
                "keys": sum(answer.keys for answer in answers),
                "bytes": sum(answer.bytes for answer in answers),
                "applied_index": answers[0].applied_index,
            }
        return found

    def check_client_digest(self, seen: ContentDigest) -> None:
        """Raise PreconditionFailed unless every replica of a cluster without named families has this digest."""
        self.summary.facts["client_digest"] = seen.digest
        for name, found in self.summary.facts["digests"].items():
            if found["digest"] != seen.digest:
                raise PreconditionFailed(
                    f"{name} holds {found['keys']} keys, the client reads {seen.keys}: they differ"
                )

    def stop(self) -> None:
        if self.cluster is not None:
            with self.summary.stage("stop", "stop everything that was started") as details:
                details["killed"] = ", ".join(self.cluster.stop_all()) or "none"


def begun_cluster(workdir: str, directory: str) -> LocalCluster | None:
    """Return the cluster that an earlier call described in `directory`, or None if there is none.

    Raise PreconditionFailed if `workdir` and `directory` do not belong together.
    """
    now = status(workdir)
    if not os.path.exists(os.path.join(directory, "cluster.json")):
        if now.mode == "cluster":
            raise PreconditionFailed(f"{workdir} belongs to a cluster already", hint="name its directory with --dir")
        if now.mode != "standalone" and (now.store_id, now.region_id, now.peer_id) != (STORE, REGION, PEER):
            raise PreconditionFailed(f"{workdir} was promoted with ids of its own", hint=now.resume_hint)
        return None
    cluster = LocalCluster.load(directory)
    served = [os.path.realpath(store.workdir) for store in cluster.role("store") if store.id == STORE]
    if served != [os.path.realpath(workdir)] or now.mode == "standalone":
        raise PreconditionFailed(f"{directory} holds another cluster", hint="name a new directory with --dir")
    return cluster


def grow(
    workdir: str,
    directory: str,
    *,
    stores: int,
    replicas: int,
    meta_roots: int,
    leave_behind: tuple[str, ...] = (),
    say: Callable[[str], None],
    summary: Summary | None = None,
) -> LocalCluster:
    """Promote `workdir` into a running cluster in `directory`, and return the cluster when all replicas are equal.

    A second call resumes an interrupted one. An error or an interrupt stops the cluster if this call has started it.
    The stages are recorded in `summary`, whose progress messages then go to `say`.
    """
    sigterm_is_interrupt()
    cluster = begun_cluster(workdir, directory)
    os.makedirs(directory, exist_ok=True)  # find an unwritable directory before the promotion
    waiter = Waiter(REPLICA_S, 0.05)
    summary = summary or Summary("grow")
    summary.say = lambda line: say(f"expand   {line.strip()}") if line.startswith("    part ") else None
    job = MigrationRun(Path(workdir), Path(directory), summary, waiter=waiter, leave_behind=leave_behind)
    job.command = shlex.join(["nokv", "migrate", "guide", "--db", workdir, "--dir", directory])
    try:
        if job.promote():
            say(f"promote  {workdir} is region {REGION} on store {STORE}")
    except PreconditionFailed as error:
        shape = f"--replicas {replicas} --meta-roots {meta_roots}"
        error.add_note(f"the directory is kept; once it can be promoted, resume with: {job.command} {shape}")
        raise
    if cluster is None:
        options = {"coordinator": ["--replicas", str(replicas)]}
        cluster = LocalCluster.create(directory, meta_roots=meta_roots, stores=stores, seed=workdir, options=options)
    job.cluster = cluster
    replicas = int(dict(pairwise(cluster.options.get("coordinator", []))).get("--replicas", replicas))  # as it began
    with cluster.locked():
        was_running = any(record.state == "running" for record in cluster.records)
        try:
            say(f"start    {', '.join(record.name for record in cluster.records)}")
            with summary.stage("start", "all processes of the cluster") as details:
                cluster.start_all()
                details["coordinator_address"] = cluster.coordinator_addresses[0]
            if others := cluster.role("store")[1:replicas]:
                say(f"expand   the data goes to {', '.join(store.name for store in others)}")
                job.expand(replicas)
            with summary.stage("verify", "every key on every replica, and through the client") as details:
                settled_status(cluster)
                details["keys"] = _keys_of_equal_replicas(cluster)
                say(f"verify   every replica has the same {details['keys']:,} keys")
                if job.seed_digest is not None:
                    job.compare_with_seed()
                    say("verify   a client reads exactly what the directory held")
        except BaseException as error:
            error.add_note(f"the progress is kept; resume with: {job.command}")
            if not was_running:
                with uninterrupted():
                    job.stop()
            raise
    return cluster


def _keys_of_equal_replicas(cluster: LocalCluster) -> int:
    """Return the number of keys in all regions. Raise PreconditionFailed unless the replicas of each are equal."""
    found = check_regions(cluster.coordinator_addresses, 0, load_tls(cluster.client_tls_dir))
    if not found["ok"]:
        hint = f"nokv region check --db {shlex.quote(str(cluster.directory))}"
        raise PreconditionFailed("the replicas could not be shown to be equal", hint=hint)
    return sum(region["replicas"][0]["keys"] or 0 for region in found["regions"])
