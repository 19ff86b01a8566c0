"""Copies all families of a running cluster, or of a stopped store, into a new standalone directory.

A cluster keeps serving, and keeps the versions of one timestamp while they are being read. The directory is read back
and compared with what was sent before it gets its final name.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

import nokv
from nokv.api.hidden import RECORDS_FAMILY
from nokv.backup.building import building
from nokv.backup.bulk import FamilyRow, write_database
from nokv.backup.transfer.bulk import StageProgress
from nokv.backup.transfer.digest import ALL_EXPIRED_MS, ContentDigest
from nokv.engine.directory.history import Branch, write_identity
from nokv.engine.keyversions import write_origin
from nokv.engine.opening import open_frozen
from nokv.env.files import OsFiles
from nokv.errors import Corruption

if TYPE_CHECKING:
    from nokv.backup.cluster import ClusterReader
    from nokv.backup.stopped_store import StoreReader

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


def collapse(
    source: ClusterReader | StoreReader,
    workdir: str,
    *,
    say: Callable[[str], None] = lambda _line: None,
    progress: StageProgress | None = None,
) -> ClusterCopy:
    """Copy `source` into `workdir`, and return when that is a complete and durable database.

    The progress goes to `progress` if that is given, and otherwise to `say`, as a line now and then.
    Raises PreconditionFailed if `workdir` is not empty. An error or an interrupt leaves nothing behind.
    """
    with building(workdir, OsFiles()) as partial:
        # A version token from the cluster must not match one of the new directory.
        write_origin(OsFiles(), partial, time.time_ns() // 1000)
        copy = _copy(source, partial, say, progress)
        if source.may_lack_writes and RECORDS_FAMILY in source.families:  # Its regions may be of different times.
            from nokv.api.schema.driving import finish
            from nokv.api.schema.losses import rebuild_all

            with nokv.open(partial, create=False, single_machine=True) as db:
                finish(rebuild_all(db, say))
        return copy


def _copy(
    source: ClusterReader | StoreReader, directory: str, say: Callable[[str], None], progress: StageProgress | None
) -> ClusterCopy:
    """Write the rows of `source` into the empty `directory`, and read them back."""
    lasting = ContentDigest()  # of the values without an expiry, which must all be there when the copy is read back
    say(f"the cluster is copied as of timestamp {source.timestamp}")
    total = 0 if progress is None else source.estimate_bytes()
    names = {number: name for name, number in source.families.items()}

    def rows() -> Iterator[FamilyRow]:
        last_said = time.monotonic()
        for number, page in source.pages():
            lasting.add([(key, value) for key, value, expiry in page if expiry is None], names[number])
            if progress is not None:
                progress("copying", source.seen.bytes, total)
            elif time.monotonic() - last_said >= SAY_EVERY_S:
                last_said = time.monotonic()
                say(f"{source.seen.keys:,} keys, {source.seen.bytes >> 20:,} MiB")
            yield from ((number, *row) for row in page)

    start = write_database(OsFiles(), directory, source.families, rows())
    parent = source.identity
    reason = "collapse" if parent.location else "recovery"  # A stopped store is what is left of its cluster.
    branch = Branch(reason, parent.database, source.timestamp, start, parent.location, {})
    write_identity(OsFiles(), directory, parent.branched(branch))
    _read_back(directory, lasting, progress)
    seen = source.seen
    return ClusterCopy(source.timestamp, seen.digest, seen.keys, seen.bytes, tuple(source.left_out()))


def _read_back(directory: str, expected: ContentDigest, progress: StageProgress | None) -> None:
    """Raise Corruption unless the directory holds the expected values. Those that expire are not compared."""
    copied = ContentDigest()
    with open_frozen(directory) as db:
        for _ in copied.add_directory(db, db._stored_families(), ALL_EXPIRED_MS):
            if progress is not None:
                progress("reading back", copied.bytes, expected.bytes)
    if copied.digest != expected.digest:
        raise Corruption(
            "the copy differs from what the cluster sent", path=directory, expected=expected.digest, found=copied.digest
        )
