"""Plans the store with which a directory joins a running cluster: its id, its address and its command line."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from nokv.coordinator.repairs import USUAL_REPLICAS
from nokv.engine.directory.mode import SEEDED, STANDALONE, ModeRecord
from nokv.errors import PreconditionFailed
from nokv.local import checkup
from nokv.local.cluster import LocalCluster, Outside, ProcessSpec, Promotion, free_ports
from nokv.local.machine import join_address, listen_host
from nokv.local.promote.control_plane import ControlPlane
from nokv.local.promote.destination import Destination, check_stores, check_unused, choose_stores, own_host
from nokv.maintenance.facts import any_store_runs, store_facts
from nokv.maintenance.liveness import ClusterState
from nokv.promotion.init import DEFAULT_IDS, seed_region
from nokv.promotion.rollback import rollback_command
from nokv.promotion.status import status
from nokv.raftstore.meta.localmeta import LocalMeta
from nokv.rpc.tls import load_tls, split_address
from nokv.server.addresses import advertised_address, check_listen, is_loopback
from nokv.transfer.directory import open_directory

__all__ = ["Source", "check_destination", "joined_cluster_id"]

STORE_PORT = 20160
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
    targets: list[int]

    def describe(self, directory: Path, workdir: Path) -> LocalCluster:
        """Write the description of this store's process into `directory`."""
        destination = self.destination
        tls_dir = os.path.abspath(destination.tls_dir) if destination.tls_dir else ""
        options = ["--insecure-listen"] if destination.insecure_listen else []
        if self.advertised != self.address:
            options += ["--addr", self.address, "--advertise-addr", self.advertised]
        return LocalCluster.describe_new(
            directory,
            [ProcessSpec("store", self.store_id, self.advertised, str(workdir))],
            options={"store": options},
            outside=Outside(list(destination.coordinators), tls_dir),
            promotion=Promotion(os.path.realpath(workdir), self.replicas),
        )


def check_destination(
    destination: Destination, workdir: str, replicas: int, *, leave: bool, earlier: LocalCluster | None, command: str
) -> Source:
    """Check that the directory can join the cluster, and return how. Nothing is changed, here or there.

    `earlier` describes a run on this directory that was rolled back or has never served. `command` is for hints.
    """
    tls = load_tls(destination.tls_dir)
    state = ControlPlane(destination.coordinators, tls).state()
    store_id = _choose_id(state, destination, workdir, earlier, command)
    replicas = replicas or state.status.replicas or USUAL_REPLICAS
    targets = choose_stores(state, store_id, replicas if leave else replicas - 1, _data_bytes(workdir))
    address, advertise = _addresses(destination, state.holder, has_tls=tls is not None)
    check_listen(address, destination.insecure_listen or tls is not None)
    advertised = advertised_address(address, advertise, [state.holder])
    check_stores({one: state.store(one).store.address for one in targets}, store_id, address, advertised, tls)
    coordinators = list(dict.fromkeys([*destination.coordinators, *state.status.coordinators]))
    return Source(replace(destination, coordinators=coordinators), store_id, address, advertised, replicas, targets)


def _addresses(destination: Destination, holder: str, *, has_tls: bool) -> tuple[str, str | None]:
    """Return the address on which the store listens, and the one to advertise if that is known to be another."""
    machine, advertise = destination.machine, destination.advertise_address
    if machine is None or destination.address:
        return destination.address or _free_address(own_host(holder)), advertise
    address = _free_address(listen_host(machine, [split_address(holder)[0]], has_tls=has_tls, say=lambda _line: None))
    return address, advertise or join_address(machine.host, split_address(address)[1])


def _choose_id(
    state: ClusterState, destination: Destination, workdir: str, earlier: LocalCluster | None, command: str
) -> int:
    """Return the id of the directory's store. Raise PreconditionFailed if the cluster has no place for it."""
    now = status(workdir)
    begun = {store.id: store.address for store in ([] if earlier is None else earlier.role("store"))}
    seed_id = _stopped_seed(state, destination)
    if seed_id is not None and (seed_id in begun or seed_id >= SOURCE_ID_MIN):
        # Another directory may have writes that only it knows of, so the place is taken over only with evidence.
        if (now.store_id, now.region_id, now.peer_id) == (seed_id, *DEFAULT_IDS[1:]):
            return seed_id
        if seed_id in begun and not now.store_id:
            return seed_id
        undo = f"{rollback_command(workdir)} && " if now.store_id else ""
        raise PreconditionFailed(
            f"a directory has begun to move into this cluster as store {seed_id}, which is stopped",
            hint=f"continue that move. If it was rolled back or given up, let {workdir} take its place: "
            f"{undo}nokv migrate init --db {shlex.quote(workdir)} --store {seed_id} && {command}",
        )
    check_unused(state, destination, workdir)
    for store_id in begun.keys() & state.stores.keys():  # It was stopped before it could publish its region.
        known = store_facts(state.store(store_id))
        if now.store_id in (0, store_id) and (known.address, known.state) == (begun[store_id], "up"):
            return store_id
    store_id = now.store_id or max([SOURCE_ID_MIN, *(number + 1 for number in state.stores)])
    if store_id in state.stores:
        raise PreconditionFailed(
            f"{workdir} was promoted as store {store_id}, and the cluster has a store with this id",
            hint=f"undo that, and let this command choose the id: {rollback_command(workdir)}",
        )
    return store_id


def _stopped_seed(state: ClusterState, destination: Destination) -> int | None:
    """Return the store's id if all that the cluster has is an unchanged seed on a store that does not answer."""
    if len(state.routes) != 1:
        return None
    region = state.routes[0].region
    store_id = region.peers[0].store_id
    if region != seed_region(ModeRecord(SEEDED, store_id, *DEFAULT_IDS[1:])):
        return None
    runs = any_store_runs({store_id: state.store(store_id).store.address}, load_tls(destination.tls_dir))
    return None if runs else store_id


def joined_cluster_id(workdir: str) -> str:
    """Return the id of the cluster that has accepted the directory as a store, or "" if none has."""
    if status(workdir).mode == STANDALONE:
        return ""
    with open_directory(workdir, write=False) as db:
        meta = LocalMeta.find(db)
        return "" if meta is None else meta.identity().cluster_id


def _free_address(host: str) -> str:
    """Return the usual port of a store if it is free, because a firewall is most likely to allow it."""
    usual = join_address(host, STORE_PORT)
    if not is_loopback(usual) and next(checkup.ports([usual], needed=True)).state == checkup.OK:
        return usual
    return join_address(host, free_ports(1)[0])


def _data_bytes(workdir: str) -> int:
    size = 0
    for pattern in ("*.sst", "*.val"):
        for path in Path(workdir).glob(pattern):
            with suppress(FileNotFoundError):  # The application may still run during a dry run.
                size += path.stat().st_size
    return size
