"""Turns the options of `nokv cluster up` into the description of a local cluster, or into changes of it."""

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from nokv.admin.promotion.status import status as migrate_status
from nokv.env.paths import local_path
from nokv.errors import UsageError
from nokv.local.cluster import DASHBOARD, LocalCluster, Options, Promotion
from nokv.local.topology import first_region, load_topology, process_specs
from nokv.rpc.tls import load_tls

SERVER_OPTIONS = {
    "replicas": "coordinator",
    "auto_split": "store",
    "auto_join": "store",
    "auto_split_busy": "store",
    "read_lease": "store",
}
"""The options of `up` that are passed on to the servers, and the role that gets each."""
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
    no_tls: bool = False,
    **others: Any,
) -> tuple[LocalCluster, list[tuple[int, int]]]:
    """Describe a new cluster without starting it. Return it with (store id, peer id) of each replica of region 1.

    `seed` is a promoted directory that store 1 serves, and its replica comes first. `given` names the options that the
    user set explicitly; only these override a topology file. `others` may have options for the servers.
    """
    if given - {"tls_dir", "no_tls"} == {"etcd"}:  # a cluster of etcd members only
        return LocalCluster.describe_new(Path(directory).absolute(), [], tls_dir=tls_dir), []
    options = with_server_options({}, {**others, "replicas": replicas or REPLICAS})
    counts = {"meta-root": meta_roots, "coordinator": coordinators, "store": stores}

    # A topology file names the processes and the replicas of region 1 itself.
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
        return LocalCluster.describe_new(path, plan, tls_dir=tls_dir, no_tls=no_tls, options=options), members

    # Otherwise the options say how many processes there are. A seed stays the only replica unless more are asked for.
    if seed is not None:
        if stores < 1:
            raise UsageError("--seed needs at least one store")
        _check_seed(seed)
    if replicas is not None and not 1 <= replicas <= max(stores, 1):
        raise UsageError(f"--replicas {replicas} does not fit {stores} stores")
    default_size = 1 if seed is not None else min(REPLICAS, stores)
    size = replicas or default_size
    cluster = LocalCluster.create(
        directory,
        meta_roots=meta_roots,
        coordinators=coordinators,
        stores=stores,
        seed=seed,
        tls_dir=tls_dir,
        no_tls=no_tls,
        options=options,
        promotion=Promotion(os.path.realpath(seed), size) if seed is not None and size > 1 else None,
    )
    # The replicas are on the first stores. Store 1 has peer 101, store 2 has peer 201, and so on.
    return cluster, [(number, number * 100 + 1) for number in range(1, min(size, stores) + 1)]


def check_unchanged(cluster: LocalCluster, given: Mapping[str, Any], say: Callable[[str], None]) -> None:
    """Raise UsageError if an option that the user has given asks for a change that an existing cluster cannot make.

    The command that has created a cluster still starts it after processes were added.
    """

    def refuse(fact: str, option: str) -> UsageError:
        hint = f"leave out {option}, or name a new directory with --db"
        return UsageError(f"the cluster in {cluster.directory} {fact}, and {option} cannot change that", hint=hint)

    # 1. The number of meta-roots cannot change here, and there cannot be fewer stores than at the creation. The
    # coordinators keep no data, so all but one may go.
    for name, role in (("meta_roots", "meta-root"), ("coordinators", "coordinator"), ("stores", "store")):
        has = len(cluster.role(role))
        wanted = given.get(name, has)
        fact = f"has {has} {role}{'s' * (has != 1)}"
        fewest = min(has, 1) if role == "coordinator" else cluster.first_counts.get(role, 0)
        if wanted < fewest or (wanted != has and role == "meta-root"):
            raise refuse(fact, f"--{role}s {wanted}")
        if wanted < has and role == "store":
            say(f"warning  the cluster {fact} by now, and --{role}s {wanted} removes none")

    # 2. A cluster of etcd members only has no servers for these options, and the number of members is fixed.
    for name, role in SERVER_OPTIONS.items():
        if name in given and not cluster.role("coordinator"):
            raise refuse(f"has no {role}", f"--{name.replace('_', '-')}")
    if (members := len(cluster.role("etcd"))) and int(given.get("etcd", members)) != members:
        raise refuse(f"has {members} etcd member{'s' * (members != 1)}", f"--etcd {given['etcd']}")

    # 3. The seed must be one of the stores, and the replicas must fit on those.
    served = [os.path.realpath(record.workdir) for record in cluster.role("store")]
    if "seed" in given and os.path.realpath(local_path(given["seed"])) not in served:
        raise refuse(f"does not serve {given['seed']}", "--seed")
    stores = given.get("stores", len(served))
    if "replicas" in given and not 1 <= given["replicas"] <= max(stores, 1):
        raise UsageError(f"--replicas {given['replicas']} does not fit {stores} stores")

    # 4. Each process of a topology file must exist, with the file's address and directory.
    specs = process_specs(load_topology(given["topology"])) if "topology" in given else []
    for spec in specs:
        record = next((record for record in cluster.role(spec.role) if record.id == spec.id), None)
        if record is None:
            if f"{spec.role.replace('-', '_')}s" not in given:  # A number overrides the file.
                raise refuse(f"has no {spec.role}-{spec.id}", "--config")
        elif record.address != spec.address:
            raise refuse(f"runs {record.name} at {record.address}", "--config")
        elif spec.workdir and not is_same_workdir(Path(local_path(spec.workdir)), record.workdir):
            raise refuse(f"keeps {record.name} in {record.workdir}", "--config")


def is_same_workdir(listed: Path, recorded: str) -> bool:
    """Return True if a topology file names the recorded directory. A relative path is that of the first start."""
    return Path(recorded).parts[-len(listed.parts) :] == listed.parts or listed.resolve() == Path(recorded).resolve()


def replan_cluster(cluster: LocalCluster, given: Mapping[str, Any]) -> list[str]:
    """Give the processes of a locked cluster the user's options. Return those that had to be stopped for that."""
    before = cluster.options, cluster.tls_dir, cluster.outside, len(cluster.records)
    stopped = _remove_coordinators(cluster, given["coordinators"]) if "coordinators" in given else []
    cluster.options = with_server_options(cluster.options, given)
    if given.get("no_tls"):
        cluster.tls_dir = ""
    if "tls_dir" in given:  # A cluster that runs elsewhere (`outside`) issues its certificates itself.
        tls_dir = os.path.abspath(local_path(given["tls_dir"]))
        if cluster.outside is not None:
            load_tls(tls_dir)
            cluster.outside = replace(cluster.outside, tls_dir=tls_dir)
        elif not cluster.tls_dir or os.path.realpath(tls_dir) != os.path.realpath(cluster.tls_dir):
            cluster.tls_dir = tls_dir
            cluster.issue_certificates()
    if "replicas" in given and cluster.promotion is not None and not cluster.promotion.finished:
        cluster.promotion = replace(cluster.promotion, replicas=given["replicas"])

    # The command lines of the servers are made again only if something in them has changed.
    if (cluster.options, cluster.tls_dir, cluster.outside, len(cluster.records)) == before:
        return []
    return stopped + cluster.redescribe(
        [
            record if record.role == DASHBOARD else replace(record, arguments=cluster.arguments(record))
            for record in cluster.records
        ]
    )


def _remove_coordinators(cluster: LocalCluster, count: int) -> list[str]:
    """Keep at most `count` coordinators, preferably running ones, without saving that yet.

    Return the processes that had to be stopped.
    """
    coordinators = cluster.role("coordinator")
    if len(coordinators) <= count:
        return []
    coordinators.sort(key=lambda record: (("running", "dead", "stopped").index(record.state), record.id))
    leaving = {record.name for record in coordinators[count:]}

    # Those that stay are stopped too, because they would remember the others, and a status would then miss those.
    stopped = [record.name for record in coordinators if record.is_running]
    for name in stopped:
        cluster.stop(name)
    cluster.records = [record for record in cluster.records if record.name not in leaving]
    return stopped


def with_server_options(options: Options, given: Mapping[str, Any]) -> Options:
    """Return the options of each role, after setting those of SERVER_OPTIONS that have a value in `given`."""
    for name, role in SERVER_OPTIONS.items():
        if given.get(name) is not None:
            options = {**options, role: with_flag(options.get(role, []), f"--{name.replace('_', '-')}", given[name])}
    return options


def with_flag(words: list[str], flag: str, value: object) -> list[str]:
    """Return a command line in which `flag` has this value. True and False add and remove a flag without a value."""
    index = words.index(flag) if flag in words else len(words)
    if isinstance(value, bool):
        switch = [flag] if value else []
        return [*words[:index], *switch, *words[index + 1 :]]
    return [*words[:index], flag, str(value), *words[index + 2 :]]


def _check_seed(seed: str) -> None:
    """Check that the seed has been promoted as store 1, which is the id that its process gets."""
    now = migrate_status(seed)
    if now.mode not in ("seeded", "cluster"):
        raise UsageError(f"--seed {seed} is {now.mode}, not promoted", hint=now.resume_hint)
    if now.store_id != 1:
        raise UsageError(f"--seed {seed} is store {now.store_id}; a local cluster serves its seed as store 1")
