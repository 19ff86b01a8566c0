"""Reads the data of a stopped store as a client would have seen it, without its cluster and without changing it.

The directory is opened behind an overlay, so the two repairs that a cluster would make happen only in memory. The Raft
logs are applied to their ends, and the locks of committed transactions are committed. Keys of which the store has no
replica come from the original of its promotion, if the directory still has that.

A *promotion* has turned a standalone directory into this store, and its *original* is the database as it was before.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, NamedTuple

from nokv._ext.cluster.mvcc import TS_MAX, Lifetimes
from nokv.admin.promotion.inspect import open_for_reading
from nokv.admin.promotion.original import has_original, open_original
from nokv.admin.promotion.plan import family_in_use, named_families
from nokv.api.hidden import RECORDS_FAMILY
from nokv.backup.bulk import directory_ids
from nokv.backup.transfer.digest import ContentDigest
from nokv.backup.transfer.directory import DirectoryRows
from nokv.cluster.keyspace import (
    CATALOG_KEY,
    HISTORY_KEY,
    Catalog,
    KeyRange,
    complement,
    decode_catalog,
    disjoint,
    intersection,
    own_ranges,
)
from nokv.cluster.mvcc import MvccReader
from nokv.cluster.mvcc.leftover_locks import commit_leftover_locks
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.raftstore.data.expiries import expiries
from nokv.cluster.raftstore.data.views import promoted_families, region_view
from nokv.cluster.raftstore.offline.recover import replay_logs
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.history import Identity, decode_identity
from nokv.engine.directory.mode import CLUSTER, SEEDED, read_mode
from nokv.env.files import OsFiles
from nokv.errors import PreconditionFailed
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv.api.types import Row
    from nokv.engine.db import DB

PAGE_BYTES = 2 << 20


class _Piece(NamedTuple):
    """A range of raw keys, and the database that holds it."""

    keys: KeyRange
    db: DB
    reader: MvccReader


class StoreReader:
    """Reads the rows of a store's directory, with the interface of a `ClusterReader`.

    `may_lack_writes` is False only if the directory has every write that its cluster has acknowledged. Raises Locked if
    the store runs, and PreconditionFailed if some keys are not in the directory at all, unless `partial` is true.
    """

    def __init__(self, workdir: str, *, partial: bool = False) -> None:
        self.seen = ContentDigest()  # of the rows that `pages` has yielded, without the hidden ones
        self._now_ms = time.time_ns() // 1_000_000
        self._pieces: list[_Piece] = []
        self._left_out: list[str] = []  # sentences for the user about keys that are missing or outdated
        self._opened = ExitStack()
        try:
            self._open(workdir, partial=partial)
            self._catalog = self._read_catalog()
            records = [value for page in self._raw_pages(HISTORY_KEY, HISTORY_KEY + b"\0") for _, value, _ in page]
            self.identity = decode_identity(records[0], workdir)._replace(location="") if records else Identity()
            self._left_behind = self._find_left_behind()
        except BaseException:
            self.close()
            raise
        self.families = directory_ids(self._catalog.ids | dict.fromkeys(self._left_behind, 0))

    def _open(self, workdir: str, *, partial: bool) -> None:
        """Open the directory, and find the database that holds each range of keys."""
        files = OsFiles()
        require_directory(files, workdir)
        record = read_mode(workdir, files)
        if record.role != "store" or record.mode not in (SEEDED, CLUSTER):
            raise PreconditionFailed(f"{workdir} is not the directory of a store")
        db = self._db = self._opened.enter_context(
            open_for_reading(workdir, record.mode, files, wal_retainers=("raft",))
        )

        # 1. Read the keys of the store's own regions, after the two repairs.
        replayed = replay_logs(db, record.store_id)
        hosted = disjoint([(region.start_key, region.end_key) for region in replayed.regions])
        missing = complement(hosted)
        self.timestamp = replayed.max_ts
        self.may_lack_writes = bool(missing) or not replayed.was_alone
        if hosted:
            with db.write_batch() as batch:
                commit_leftover_locks(region_view(db, Region(region_id=0)), batch)  # a region with all keys
            self._add_pieces(db, hosted)

        # 2. Take the other keys from the original. Without one, they are left out or the directory is refused.
        if missing and has_original(workdir, files):
            self._add_pieces(self._opened.enter_context(open_original(workdir)), missing)
            keys = "the keys that this store had given away" if hosted else "all keys"
            self._left_out.append(f"{keys} are as they were before the promotion")
        elif not hosted:
            raise PreconditionFailed(
                f"{workdir} holds none of its cluster's keys",
                hint="use the directory of a store that has replicas, or a backup: nokv backup restore --help",
            )
        elif missing and not partial:
            raise PreconditionFailed(
                f"{workdir} holds only a part of its cluster's keys",
                hint="use the directory of a store that has every region, or take this part with --partial",
            )
        elif missing:
            self._left_out.append("the keys of the regions that this store did not have are missing")
        self._pieces.sort(key=lambda piece: piece.keys)

    def _add_pieces(self, db: DB, ranges: list[KeyRange]) -> None:
        # The snapshot also stops the engine's clock, so no value expires between its read and that of its expiry time.
        snapshot = self._opened.enter_context(db.snapshot())
        for keys in ranges:
            start, end = keys
            view = region_view(snapshot, Region(region_id=0, start_key=start, end_key=end))
            self._pieces.append(_Piece(keys, db, MvccReader(view, LockedKeys())))

    def _read_catalog(self) -> Catalog:
        """Return the names and ids of the cluster's families, which are stored in one row."""
        for _, value, _ in (row for page in self._raw_pages(CATALOG_KEY, CATALOG_KEY + b"\0") for row in page):
            return decode_catalog(value)
        # A store that lacks the catalog's region still knows the families that were promoted.
        return Catalog({name: self._db.family(name).id for name in promoted_families(self._db)})

    def _find_left_behind(self) -> dict[str, str]:
        """Return the families that the promotion has left in the directory, by the names that they get in the copy."""
        names = [name for name in named_families(self._db) if name not in promoted_families(self._db)]
        taken = self._catalog.ids
        return {
            f"{name}.left-behind" if name in taken else name: name for name in names if family_in_use(self._db, name)
        }

    def pages(self) -> Iterator[tuple[int, Sequence[Row]]]:
        """Yield family ids with some of their rows, in order."""
        for name, number in self.families.items():
            for page in self._family_pages(name):
                if name != RECORDS_FAMILY:
                    self.seen.add([(key, value) for key, value, _ in page], name)
                yield number, page

    def _family_pages(self, name: str) -> Iterator[list[Row]]:
        if name in self._left_behind:
            yield from ([row] for row in DirectoryRows(self._db, self._left_behind[name]).rows())
            return
        space = self._catalog.find(name)
        for low, high in own_ranges(*space.bounds(b"", b"")):
            for page in self._raw_pages(low, high):
                yield [(space.unwrap(key), value, expires_at_ms) for key, value, expires_at_ms in page]

    def _raw_pages(self, low: bytes, high: bytes) -> Iterator[list[Row]]:
        """Yield the committed rows with low <= raw key < high. An empty `high` means no bound."""
        for piece in self._pieces:
            if (keys := intersection(low, high, *piece.keys)) is None:
                continue
            start, end = keys
            more = True
            while more:
                pairs, more = piece.reader.scan(
                    start,
                    end,
                    bytes_max=PAGE_BYTES,
                    committed_only=True,
                    families=True,
                    lifetimes=Lifetimes(self._now_ms),
                )
                if pairs:
                    first_key, _ = pairs[0]
                    last_key, _ = pairs[-1]
                    start = last_key + b"\0"
                    times = _expiry_times(piece.db, first_key, start)
                    yield [(key, value, times.get(key)) for key, value in pairs]

    def estimate_bytes(self) -> int:
        """Return 0, which means that the size is unknown."""
        return 0

    def left_out(self) -> list[str]:
        return self._left_out

    def close(self) -> None:
        self._opened.close()


def _expiry_times(db: DB, low: bytes, high: bytes) -> dict[bytes, int]:
    """Return the expiry of each key in this range that has one. `expiries` also returns where to continue."""
    times: dict[bytes, int] = {}
    while low != high:
        found, low = expiries(db, low, high, TS_MAX)
        times.update(found)
    return times
