"""Turns the options of `nokv cluster up` into the description of a new local cluster."""

from __future__ import annotations

import os
from pathlib import Path

from nokv.errors import UsageError
from nokv.local.cluster import LocalCluster, Outside, Promotion
from nokv.local.topology import first_region, load_topology, process_specs
from nokv.migrate.status import status as migrate_status
from nokv.rpc.tls import load_tls, split_address
from nokv.server.addresses import check_listen

__all__ = ["plan_cluster", "plan_machine"]

REPLICAS = 3
"""Default number of replicas per region."""


def plan_cluster(
    directory: str,
    *,
    given: set[str],
    meta_roots: int,
    coordinators: int,
    stores: int,
    seed: str | None,
    replicas: int | None,
    topology: str | None,
    tls_dir: str | None,
    auto_split: int | None = None,
    auto_split_busy: int | None = None,
    read_lease: bool = False,
) -> tuple[LocalCluster, list[tuple[int, int]]]:
    """Describe a new cluster without starting it. Return it with (store id, peer id) of each replica of region 1.

    The seed's replica comes first. `given` names the options that the user set explicitly; only these override a
    topology file.
    """
    if given - {"tls_dir"} == {"etcd"}:  # a cluster of etcd members only
        return LocalCluster.describe_new(Path(directory).absolute(), [], tls_dir=tls_dir), []
    options = {
        "coordinator": ["--replicas", str(replicas or REPLICAS)],
        "store": _store_options(auto_split, auto_split_busy, read_lease),
    }
    counts = {"meta-root": meta_roots, "coordinator": coordinators, "store": stores}
    if topology is not None:
        if seed is not None or replicas is not None:
            raise UsageError("--config says where the region lives: leave out --seed and --replicas")
        file = load_topology(topology)
        wanted = {role: n for role, n in counts.items() if f"{role.replace('-', '_')}s" in given}
        plan = LocalCluster.resized(process_specs(file), wanted)
        members = [(peer.store_id, peer.peer_id) for peer in first_region(file)]
        if missing := {store for store, _ in members} - {p.id for p in plan if p.role == "store"}:
            raise UsageError(f"region 1 of {topology} lives on store {min(missing)}", hint="leave out --stores")
        path = Path(directory).absolute()
        return LocalCluster.describe_new(path, plan, tls_dir=tls_dir, options=options), members
    if seed is not None:
        if stores < 1:
            raise UsageError("--seed needs at least one store")
        _check_seed(seed)
    if replicas is not None and not 1 <= replicas <= max(stores, 1):
        raise UsageError(f"--replicas {replicas} does not fit {stores} stores")
    size = replicas if replicas is not None else (1 if seed is not None else min(REPLICAS, stores))
    found = LocalCluster.create(
        directory,
        meta_roots=meta_roots,
        coordinators=coordinators,
        stores=stores,
        seed=seed,
        tls_dir=tls_dir,
        options=options,
        promotion=Promotion(os.path.realpath(seed), size) if seed is not None and size > 1 else None,
    )
    return found, [(number, number * 100 + 1) for number in range(1, min(size, stores) + 1)]


def plan_machine(
    directory: str,
    host: str,
    *,
    topology: str,
    tls_dir: str | None,
    insecure_listen: bool,
    replicas: int | None,
    auto_split: int | None,
    auto_split_busy: int | None,
    read_lease: bool,
) -> LocalCluster:
    """Describe the processes that a topology file places on `host`. Their cluster waits for a promoted directory."""
    everywhere = process_specs(load_topology(topology))
    plan = [spec for spec in everywhere if split_address(spec.address)[0] == host]
    if not plan:
        hosts = ", ".join(dict.fromkeys(split_address(spec.address)[0] for spec in everywhere))
        raise UsageError(f"{topology} has no process on {host}", hint=f"one of: {hosts}")
    check_listen(plan[0].address, load_tls(tls_dir) is not None or insecure_listen)
    stores = sum(spec.role == "store" for spec in everywhere)
    common = ["--config", os.path.abspath(topology), *["--insecure-listen"] * insecure_listen]
    options = {
        "meta-root": common,
        "coordinator": [*common, "--replicas", str(replicas or min(REPLICAS, stores))],
        "store": common + _store_options(auto_split, auto_split_busy, read_lease),
    }
    coordinators = [spec.address for spec in everywhere if spec.role == "coordinator"]
    outside = Outside(coordinators, os.path.abspath(tls_dir) if tls_dir else "")
    return LocalCluster.describe_new(Path(directory).absolute(), plan, options=options, outside=outside)


def _store_options(auto_split: int | None, auto_split_busy: int | None, read_lease: bool) -> list[str]:
    limits = {"--auto-split": auto_split, "--auto-split-busy": auto_split_busy}
    split = [text for name, limit in limits.items() if limit is not None for text in (name, str(limit))]
    return split + ["--read-lease"] * read_lease


def _check_seed(seed: str) -> None:
    """Check that the seed has been promoted as store 1, which is the id that its process gets."""
    now = migrate_status(seed)
    if now.mode not in ("seeded", "cluster"):
        raise UsageError(f"--seed {seed} is {now.mode}, not promoted", hint=now.resume_hint)
    if now.store_id != 1:
        raise UsageError(f"--seed {seed} is store {now.store_id}; a local cluster serves its seed as store 1")
