"""Plans the store with which a directory joins a running cluster: its id, its address and its command line."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from nokv.coordinator.repairs import USUAL_REPLICAS
from nokv.errors import PreconditionFailed
from nokv.local import checkup
from nokv.local.cluster import LocalCluster, Outside, ProcessSpec, Promotion, free_ports
from nokv.local.machine import join_address, listen_host
from nokv.migrate.status import status
from nokv.promotion.control_plane import ControlPlane
from nokv.promotion.destination import Destination, check_stores, check_unused, choose_stores, own_host
from nokv.rpc.tls import load_tls, split_address
from nokv.server.addresses import advertised_address, check_listen, is_loopback

__all__ = ["Source", "check_destination"]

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
        options = ["--insecure-listen"] * destination.insecure_listen
        if self.advertised != self.address:
            options += ["--addr", self.address, "--advertise-addr", self.advertised]
        return LocalCluster.describe_new(
            directory,
            [ProcessSpec("store", self.store_id, self.advertised, str(workdir))],
            options={"store": options},
            outside=Outside(list(destination.coordinators), tls_dir),
            promotion=Promotion(os.path.realpath(workdir), self.replicas),
        )


def check_destination(destination: Destination, workdir: str, replicas: int, *, leave: bool) -> Source:
    """Check that the directory can join the cluster, and return how. Nothing is changed, here or there."""
    tls = load_tls(destination.tls_dir)
    state = ControlPlane(destination.coordinators, tls).state()
    check_unused(state, destination, workdir)
    store_id = status(workdir).store_id or max([SOURCE_ID_MIN, *(number + 1 for number in state.stores)])
    if store_id in state.stores:
        raise PreconditionFailed(
            f"{workdir} was promoted as store {store_id}, and the cluster has a store with this id",
            hint=f"undo that, and let this command choose the id: nokv migrate rollback --db {shlex.quote(workdir)}",
        )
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
