"""A cluster of NoKV on loopback, for the benchmarks that compare it with three members of etcd.

`bench.compare` also runs this module on the previous release, so it changes a running cluster only through commands.
"""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start


def command(*words: object) -> bytes:
    return subprocess.check_output([sys.executable, "-m", "nokv.cli", *map(str, words)])


@contextmanager
def local_cluster(
    directory: Path, *, coordinator_flags: Sequence[str] = (), authority: Path | None = None
) -> Iterator[LocalCluster]:
    """Run a cluster of three meta-roots, one coordinator, and three stores that each have a replica of region 1.

    With the directory of an `authority`, it uses mutual TLS.
    """
    cluster = LocalCluster.create(directory, tls_dir=authority, options={"coordinator": list(coordinator_flags)})
    try:
        first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
        yield cluster
    finally:
        cluster.stop_all()


@contextmanager
def promoted_cluster(
    directory: Path, seed: Path, part_mib: int, authority: Path | None = None
) -> Iterator[LocalCluster]:
    """Run the same cluster on the database `seed`, which is copied to two of the stores in parts of that size."""
    command("migrate", "init", "--db", seed, "--store", 1, "--region", 1, "--peer", 101)
    tls = ["--no-tls"] if authority is None else ["--tls-dir", authority]
    command("cluster", "up", "--db", directory, "--seed", seed, *tls, "--detach")
    cluster = LocalCluster.load(directory)
    try:
        targets = [f"--target={store.id}:{store.id}01@{store.address}" for store in cluster.role("store")[1:]]
        command("migrate", "expand", "--db", directory, "--region", 1, "--part-size", part_mib, *targets)
        yield cluster
    finally:
        cluster.stop_all()


def split_at(cluster: LocalCluster, keys: Iterable[bytes]) -> None:
    for key in keys:
        command("region", "split", "--key", key.decode(), "--db", cluster.directory)


def leaders(cluster: LocalCluster) -> Counter[int]:
    """Return the number of regions that each store leads."""
    regions = json.loads(command("region", "list", "--json", "--db", cluster.directory))["regions"]
    return Counter(region["leader"]["store_id"] for region in regions if region["leader"])
