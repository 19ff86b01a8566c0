"""Copies all families of a running cluster, at one timestamp, into a new standalone directory.

The cluster keeps serving, and keeps the old versions while they are being read. The directory is read back and compared
with what the cluster sent before it gets its final name.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass

import nokv
from nokv.backup.building import building, check_free
from nokv.backup.bulk import FamilyRow, write_database
from nokv.backup.cluster import ClusterReader
from nokv.engine.keyversions import write_origin
from nokv.env.files import OsFiles
from nokv.errors import Corruption
from nokv.transfer.bulk import StageProgress
from nokv.transfer.digest import ALL_EXPIRED_MS, ContentDigest

__all__ = ["ClusterCopy", "check_collapse", "collapse", "copy_cluster"]

SAY_EVERY_S = 5.0


@dataclass(slots=True, frozen=True)
class ClusterCopy:
    """The result of a collapse.

    `digest` covers all keys and values at `timestamp` (docs/internals/formats/region_digest.md). A value that expired
    while the copy was made still counts."""

    timestamp: int
    digest: str
    keys: int
    bytes: int
    left_out: tuple[str, ...] = ()

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def check_collapse(coordinators: Sequence[str], workdir: str, *, at: int = 0, tls_dir: str | None = None) -> int:
    """Return the timestamp that a copy would have, and raise what would stop `collapse` at once. Changes nothing."""
    check_free(workdir, OsFiles())
    with closing(ClusterReader(coordinators, at=at, timeout_s=5.0, tls_dir=tls_dir)) as cluster:
        return cluster.timestamp


def collapse(
    coordinators: Sequence[str],
    workdir: str,
    *,
    at: int = 0,
    timeout_s: float = 30.0,
    tls_dir: str | None = None,
    say: Callable[[str], None] = lambda _line: None,
    progress: StageProgress | None = None,
) -> ClusterCopy:
    """Copy the cluster into `workdir`, and return when that is a complete and durable database.

    `at` selects a timestamp that the cluster keeps instead of the present. `timeout_s` bounds each read. Raises
    PreconditionFailed if `workdir` is not empty. An error or an interrupt leaves nothing behind.
    """
    with building(workdir, OsFiles()) as partial:
        write_origin(OsFiles(), partial, time.time_ns() // 1000)  # the cluster's versions must not match
        return copy_cluster(
            coordinators, partial, at=at, timeout_s=timeout_s, tls_dir=tls_dir, say=say, progress=progress
        )


def copy_cluster(
    coordinators: Sequence[str],
    directory: str,
    *,
    at: int,
    timeout_s: float,
    tls_dir: str | None,
    say: Callable[[str], None],
    progress: StageProgress | None = None,
) -> ClusterCopy:
    """Copy the cluster into `directory`, which holds no database yet."""
    lasting = ContentDigest()
    with closing(ClusterReader(coordinators, at=at, timeout_s=timeout_s, tls_dir=tls_dir)) as cluster:
        say(f"the cluster is copied as of timestamp {cluster.timestamp}")
        total = 0 if progress is None else cluster.estimate_bytes()
        names = {number: name for name, number in cluster.families.items()}

        def rows() -> Iterator[FamilyRow]:
            last_said = time.monotonic()
            for number, page in cluster.pages():
                lasting.add([(key, value) for key, value, expiry in page if expiry is None], names[number])
                if progress is not None:
                    progress("copying", cluster.seen.bytes, total)
                elif time.monotonic() - last_said >= SAY_EVERY_S:
                    last_said = time.monotonic()
                    say(f"{cluster.seen.keys:,} keys, {cluster.seen.bytes >> 20:,} MiB")
                yield from ((number, *row) for row in page)

        write_database(OsFiles(), directory, cluster.families, rows())
        seen, left_out = cluster.seen, tuple(cluster.left_out())
    _read_back(directory, lasting, progress)
    return ClusterCopy(cluster.timestamp, seen.digest, seen.keys, seen.bytes, left_out)


def _read_back(directory: str, expected: ContentDigest, progress: StageProgress | None) -> None:
    """Raise Corruption unless the directory holds the expected values. Those that expire are not compared."""
    found = ContentDigest()
    with nokv.open(directory, read_only=True) as db:
        for _ in found.add_directory(db, db.families(), ALL_EXPIRED_MS):
            if progress is not None:
                progress("reading back", found.bytes, expected.bytes)
    if found.digest != expected.digest:
        raise Corruption(
            "the copy differs from what the cluster sent", path=directory, expected=expected.digest, found=found.digest
        )
