"""Checks that a running cluster can take a directory, and chooses the stores that get its replicas."""

import shlex
from collections import Counter
from contextlib import suppress
from typing import Any

import nokv
from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import store_facts
from nokv.admin.promotion.inspect import open_for_reading
from nokv.admin.promotion.plan import named_families
from nokv.admin.promotion.status import status
from nokv.cluster.control import FORMATS, is_too_old
from nokv.cluster.coordinator.placement import best_target
from nokv.engine.directory.mode import PREPARING
from nokv.engine.server_api import declared_families
from nokv.env.ports import Files
from nokv.errors import NotAllowed, PreconditionFailed, Unavailable
from nokv.local.promote.ports import Destination, Host
from nokv.pb import admin_pb2
from nokv.rpc.transport import bind

REACH_S = 15.0
"""Timeout of each call to a store in `check_stores`."""


async def check_unused(admin: Admin, host: Host, state: ClusterState, destination: Destination, workdir: str) -> None:
    """Raise PreconditionFailed if the cluster has regions, because the directory's region covers all keys."""
    if not state.routes:
        return

    # The directory is refused in any case. The best advice depends on whether the cluster has keys.
    has_data = False
    # A region whose only store is gone cannot be read. Its keys are then no reason to keep the cluster.
    with suppress(Unavailable):
        has_data = await host.has_keys(admin, destination.tls_dir)

    name = ",".join(destination.coordinators)
    copy = ["nokv", "copy", workdir, f"nokv://{name}", *destination.tls_options()]
    is_half_promoted = status(workdir, files=host.files).mode == PREPARING
    finish = f"nokv migrate init --db {shlex.quote(workdir)} && " if is_half_promoted else ""
    hint = f"copy the keys instead: {finish}{shlex.join(copy)}"
    if has_data:
        raise PreconditionFailed(f"the cluster at {name} already has data, so no directory can join", hint=hint)
    raise PreconditionFailed(
        f"the cluster at {name} already has a first region, so no directory can join",
        hint=f"start a new cluster with `nokv cluster up --config FILE --host HOST`, which creates none, or {hint}",
    )


def check_declarations(state: ClusterState, workdir: str, files: Files) -> None:
    """Raise PreconditionFailed if the directory has a declared family, whose fence a store may be unable to read."""
    older = [number for number, view in state.members().items() if view.HasField("stats") and not view.stats.version]
    if not older:
        return
    with open_for_reading(workdir, status(workdir, files=files).mode, files) as db:
        declared = declared_families(db, named_families(db))
    if declared:
        raise PreconditionFailed(
            f"the family {declared[0]!r} is declared, and store {older[0]} or a coordinator runs release 0.10.0",
            hint="upgrade the cluster first",
        )


def choose_stores(state: ClusterState, source: int, count: int, size: int) -> list[int]:
    """Return the ids of `count` stores other than `source`, for replicas of `size` bytes.

    Raise PreconditionFailed if too few stores run and have room.
    """
    candidates = {
        store_id: store_facts(view).candidate(live=view.liveness == "up")
        for store_id, view in state.stores.items()
        if store_id != source
    }

    # 1. Keep the stores that have replicas already, unless they are leaving the cluster.
    replicas = Counter(peer.store_id for route in state.routes for peer in route.region.peers)
    chosen = [number for number, _ in replicas.most_common() if number != source and not candidates[number].leaves]

    # 2. Add the best of the others, one at a time. If none is left, the error says why each was passed over.
    while len(chosen) < count:
        if (best := best_target(set(chosen), candidates, size)) is None:
            others = [
                f"store {number} has {one.disk.free_bytes / 1e6:,.0f} MB free"
                if one.live
                else f"store {number} is down"
                for number, one in candidates.items()
                if number not in chosen and not one.leaves
            ]
            problem = (
                f"only {len(chosen)} of the {count} stores that are needed run and have room for {size / 1e6:,.0f} MB"
            )
            hint = "start more stores, give them larger disks, or ask for fewer --replicas"
            raise PreconditionFailed("; ".join([problem, *others]), hint=hint)
        chosen.append(best.store_id)
    return sorted(chosen[:count])


async def check_stores(
    admin: Admin, host: Host, stores: dict[int, str], store_id: int, address: str, advertised: str
) -> None:
    """Check that these stores and the future store `store_id` can call each other, and run suitable releases.

    `stores` maps ids to addresses. This process stands in for the future store meanwhile: it listens on `address` with
    that store's certificate, and the others call it at `advertised`.
    """

    async def execution_status(_request: Any, _context: Any) -> admin_pb2.ExecutionStatusResponse:
        return admin_pb2.ExecutionStatusResponse(store_id=store_id)

    server = host.new_server()
    server.add_method(
        "/nokv.v1.Admin/ExecutionStatus",
        execution_status,
        response_streaming=False,
        deserialize=admin_pb2.ExecutionStatusRequest.FromString,
        serialize=admin_pb2.ExecutionStatusResponse.SerializeToString,
    )
    try:
        bind(server, address, admin.tls)
        await server.start()
        members = {**stores, store_id: advertised}
        for caller_id, caller_address in stores.items():
            await _check_store(admin, caller_id, caller_address, members)
    finally:
        await server.stop(0)


async def _check_store(admin: Admin, store_id: int, address: str, members: dict[int, str]) -> None:
    """Check the release of one store, and let it call each of the other `members`. Raises PreconditionFailed."""
    store = admin.store(address, REACH_S)
    release = (await store.execution_status(brief=True)).release
    mismatch = f"store {store_id} runs nokv {release.version}, and this machine {nokv.__version__}"
    if not set(release.enabled) <= set(FORMATS):  # The cluster uses a format that this release lacks.
        raise PreconditionFailed(mismatch, hint="upgrade this machine first")
    if is_too_old(release.version):
        raise PreconditionFailed(mismatch, hint="upgrade the cluster first")
    for other_id in sorted(members.keys() - {store_id}):
        try:
            await store.reach_store(members[other_id], other_id)
        except NotAllowed as error:
            raise PreconditionFailed(
                f"a store cannot use the certificate of --tls-dir: {error}",
                hint="issue one for this machine: nokv cert issue CA NAME --host HOST",
            ) from None
        except (Unavailable, PreconditionFailed) as error:
            raise PreconditionFailed(
                f"store {store_id} cannot call {members[other_id]}: {error}",
                hint="check the firewall, --addr and --advertise-addr, and that the certificate names this host",
            ) from None
