"""Plans the store with which a directory joins a running cluster: its id, its address and its command line.

That store is called the *source*, because the cluster's stores copy the data from it. The directory's only region,
which covers all keys and has its only replica on the source, is the *seed*.
"""

import os
import shlex
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import any_store_runs, store_facts
from nokv.admin.promotion.init import DEFAULT_IDS, seed_region
from nokv.admin.promotion.rollback import rollback_command
from nokv.admin.promotion.status import status
from nokv.cluster.coordinator.repairs import USUAL_REPLICAS
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.engine.directory.mode import SEEDED, STANDALONE, ModeRecord
from nokv.env.ports import Files
from nokv.errors import PreconditionFailed
from nokv.local.cluster import LocalCluster, Outside, ProcessSpec, Promotion
from nokv.local.promote.destination import check_declarations, check_stores, check_unused, choose_stores
from nokv.local.promote.ports import Destination, Host
from nokv.rpc.tls import load_tls

SOURCE_ID_MIN = 100
"""The id of a removed store is never used again, so the source leaves the small ids to the cluster's machines."""


@dataclass(frozen=True, slots=True)
class Source:
    """The store that serves the directory in `destination`. It listens on `address`, and others call `advertised`."""

    destination: Destination
    store_id: int
    address: str
    advertised: str
    replicas: int
    """The number of replicas that the region has after the move."""
    targets: list[int]
    """The ids of the cluster's stores that get a replica."""

    def describe(self, host: Host, directory: Path, workdir: Path) -> LocalCluster:
        """Write the description of this store's process, which serves `workdir`, into `directory`."""
        destination = self.destination
        tls_dir = os.path.abspath(destination.tls_dir) if destination.tls_dir else ""
        options = ["--insecure-listen"] if destination.insecure_listen else []
        if self.advertised != self.address:
            options += ["--addr", self.address, "--advertise-addr", self.advertised]
        return host.describe(
            directory,
            [ProcessSpec("store", self.store_id, self.advertised, str(workdir))],
            Promotion(os.path.realpath(workdir), self.replicas),
            options={"store": options},
            outside=Outside(list(destination.coordinators), tls_dir),
        )


async def check_destination(
    admin: Admin,
    host: Host,
    destination: Destination,
    workdir: str,
    replicas: int,
    *,
    leave: bool,
    earlier: LocalCluster | None,
    command: str,
) -> Source:
    """Check that the directory can join the cluster, and return how. Nothing is changed, here or there.

    `replicas` is the wanted number of replicas, or 0 for the cluster's own setting. The source keeps one of them,
    unless it is to `leave` the cluster after the move. Then all of them must go to the cluster's stores.

    `earlier` describes a run on this directory that was rolled back or has never served. `command` is the user's
    command line, for the hints.
    """
    # 1. Choose the source's id, and the stores that get the replicas.
    tls = load_tls(destination.tls_dir)
    admin = admin.with_tls(tls).using(coordinators=destination.coordinators)
    state = await admin.state()
    store_id = await _choose_id(admin, host, state, destination, workdir, earlier, command)
    check_declarations(state, workdir, host.files)
    replicas = replicas or state.status.replicas or USUAL_REPLICAS
    target_count = replicas if leave else replicas - 1
    targets = choose_stores(state, store_id, target_count, _data_bytes(host.files, workdir))

    # 2. Choose the source's addresses, and check that the targets can call it there.
    address, advertised = host.store_addresses(destination, state.holder, has_tls=tls is not None)
    stores = {one: state.store(one).store.address for one in targets}
    await check_stores(admin, host, stores, store_id, address, advertised)

    # 3. The source calls the coordinators that the user has named first, and then those that the cluster knows.
    coordinators = list(dict.fromkeys([*destination.coordinators, *state.status.coordinators]))
    return Source(replace(destination, coordinators=coordinators), store_id, address, advertised, replicas, targets)


async def _choose_id(
    admin: Admin,
    host: Host,
    state: ClusterState,
    destination: Destination,
    workdir: str,
    earlier: LocalCluster | None,
    command: str,
) -> int:
    """Return the id of the directory's store. Raise PreconditionFailed if the cluster has no place for it."""
    recorded = status(workdir, files=host.files)  # Its ids are 0 unless the directory is promoted.
    earlier_stores = [] if earlier is None else earlier.role("store")
    earlier_addresses = {store.id: store.address for store in earlier_stores}

    # 1. The cluster may have the seed of an interrupted move. Another directory may have writes that only it knows of,
    # so this one takes over that store's id only with evidence that it is the right one.
    seed_id = await _stopped_seed(admin, state)
    if seed_id is not None and (seed_id in earlier_addresses or seed_id >= SOURCE_ID_MIN):
        recorded_ids = recorded.store_id, recorded.region_id, recorded.peer_id
        if recorded_ids == (seed_id, DEFAULT_IDS.region_id, DEFAULT_IDS.peer_id):
            return seed_id  # The directory is promoted as exactly this seed.
        if seed_id in earlier_addresses and not recorded.store_id:
            return seed_id  # An earlier run on this directory began that move, and was rolled back.
        # There is no evidence, so the user has to decide.
        undo = f"{rollback_command(workdir)} && " if recorded.store_id else ""
        raise PreconditionFailed(
            f"a directory has begun to move into this cluster as store {seed_id}, which is stopped",
            hint=f"continue that move. If it was rolled back or given up, let {workdir} take its place: "
            f"{undo}nokv migrate init --db {shlex.quote(workdir)} --store {seed_id} && {command}",
        )

    # 2. Otherwise the cluster must have no region, because the seed covers all keys.
    await check_unused(admin, host, state, destination, workdir)

    # 3. Reuse the id of an earlier run whose store has registered, but was stopped before it could publish the seed.
    for store_id in earlier_addresses.keys() & state.stores.keys():
        known = store_facts(state.store(store_id))
        is_unchanged = known.address == earlier_addresses[store_id] and known.state == "up"
        if is_unchanged and recorded.store_id in (0, store_id):
            return store_id

    # 4. A promoted directory keeps its id. Any other gets one above those of all stores that the cluster has had.
    unused_id = max([SOURCE_ID_MIN, *(number + 1 for number in state.stores)])
    store_id = recorded.store_id or unused_id
    if store_id in state.stores:  # The directory's id belongs to another store.
        raise PreconditionFailed(
            f"{workdir} was promoted as store {store_id}, and the cluster has a store with this id",
            hint=f"undo that, and let this command choose the id: {rollback_command(workdir)}",
        )
    return store_id


async def _stopped_seed(admin: Admin, state: ClusterState) -> int | None:
    """Return the store's id if the cluster consists only of an unchanged seed on a store that does not answer."""
    if len(state.routes) != 1:
        return None
    region = state.routes[0].region
    store_id = region.peers[0].store_id
    promoted = ModeRecord(SEEDED, store_id, region_id=DEFAULT_IDS.region_id, peer_id=DEFAULT_IDS.peer_id)
    if region != seed_region(promoted):
        return None
    runs = await any_store_runs(admin, {store_id: state.store(store_id).store.address})
    return None if runs else store_id


def joined_cluster_id(host: Host, workdir: str) -> str:
    """Return the id of the cluster that has accepted the directory as a store, or "" if none has."""
    if status(workdir, files=host.files).mode == STANDALONE:
        return ""
    with host.open_directory(workdir) as db:
        meta = LocalMeta.find(db)
        return "" if meta is None else meta.identity().cluster_id


def _data_bytes(files: Files, workdir: str) -> int:
    """Return the size of the directory's tables and value files, which estimates the size of one replica."""
    size = 0
    for name in files.listdir(workdir):
        if name.endswith((".sst", ".val")):
            with suppress(FileNotFoundError):  # The application may still run during a dry run.
                size += files.size(f"{workdir}/{name}")
    return size
