"""A cluster of NoKV on loopback, for the benchmarks that compare it with three members of etcd."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.operator.leader import Waiter
from nokv.operator.split import split_region


@contextmanager
def local_cluster(directory: Path, *, coordinator_flags: Sequence[str] = ()) -> Iterator[LocalCluster]:
    """Run a cluster of three meta-roots, one coordinator, and three stores that each have a replica of region 1."""
    cluster = LocalCluster.create(directory, options={"coordinator": list(coordinator_flags)})
    try:
        first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
        yield cluster
    finally:
        cluster.stop_all()


def split_at(cluster: LocalCluster, keys: Iterable[bytes]) -> None:
    for key in keys:
        split_region(cluster.coordinator_addresses, key, 0, Waiter(60, 0.01))
