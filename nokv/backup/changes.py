"""Finds what has changed since an earlier backup, and stores that as a run (runs.py).

The source is read whole, in key order, and cut into the key ranges of the earlier backup. A range with the same digest
is unchanged. In any other range the rows are compared with their fingerprints. Only contents are compared, so the
source keeps no old versions, and neither a compaction nor a restore of the source makes a backup larger.
"""

from __future__ import annotations

import secrets
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import chain

from nokv._ext.base.rows import changed_rows, pack_rows, rows_size, take_rows
from nokv.backup.frames import FrameWriter, read_frames
from nokv.backup.listing import Backup, run_file
from nokv.backup.runs import Row, RunKeys, RunWriter
from nokv.backup.storage import Storage, read_checked
from nokv.env.ports import Buffer
from nokv.errors import Corruption

__all__ = ["Page", "Run", "is_too_large", "runs_to_keep", "store_run"]

Page = tuple[int, Iterable[tuple[bytes, bytes] | Row]]
"""The id of a family, and any number of its rows. A row that never expires may be a pair."""

RUNS_MAX = 32  # at this bound the newest runs are replaced by one
GROWTH_MAX = 2  # a restore reads at most this many times the live data
RANGE_ROWS_MAX = 2048  # a range that grows beyond either bound is cut in half
RANGE_BYTES_MAX = 2 << 20
DIGEST_BYTES = SALT_BYTES = 16
END = b"\xff" * 65538  # above every key, which has at most 65,536 bytes after the id of its family


@dataclass(slots=True)
class Run:
    """The result of `store_run`. The sizes count keys and values before compression."""

    salt: str
    live_bytes: int = 0  # in the source
    row_bytes: int = 0  # in this run and the earlier ones
    keys: Counter[int] = field(default_factory=Counter)  # in the source, by family


def runs_to_keep(chain: Sequence[Backup]) -> int:
    """Return how many runs the next backup should build on. `chain` has the writer of each run, oldest first."""
    sizes = [backup.row_bytes - (chain[run - 1].row_bytes if run else 0) for run, backup in enumerate(chain)]
    if len(chain) > 1 and chain[-1].row_bytes + sizes[-1] > GROWTH_MAX * chain[-1].live_bytes:
        return 0  # one more change like the last would be too much
    if len(chain) < RUNS_MAX:
        return len(chain)
    # Replace the oldest run that is no larger than all later ones together, so that a row is rarely stored again.
    return next((run for run, size in enumerate(sizes) if size <= sum(sizes[run + 1 :])), 1)


def is_too_large(base: Backup, run: Run, table_bytes: int) -> bool:
    """Return True if a restore would read too much, either in rows or in the stored bytes of tables."""
    new_base_bytes = run.live_bytes * base.table_bytes / max(base.row_bytes, 1)
    return run.row_bytes > GROWTH_MAX * run.live_bytes or table_bytes > GROWTH_MAX * new_base_bytes


def store_run(
    pages: Iterable[Page],
    storage: Storage,
    parent: Backup | None,
    store: Callable[[str, Buffer], None],
    progress: Callable[[int], None],
) -> Run:
    """Store the difference between `parent` and `pages`, which are sorted by family and key. If there is none, nothing
    is stored. `progress` gets the bytes of the rows so far. Raises Corruption if the parent's files are damaged."""
    number, files = (parent.runs, {file.name: file for file in parent.files}) if parent else (0, {})
    run = Run(parent.salt if parent else secrets.token_hex(SALT_BYTES))
    earlier: Iterable[tuple[bytes, bytes]] = ()
    if parent is not None:
        file = files[run_file(number - 1, "digests")]
        earlier = read_frames(b"".join(read_checked(storage, file)), file.path, DIGEST_BYTES)
    writer, digests = RunWriter(number, store), FrameWriter()
    difference = _Difference([RunKeys(storage, files, n) for n in range(number)], writer, bytes.fromhex(run.salt))
    for low, high, found, size, expected in _ranges(pages, earlier, run.keys):
        digest = sha256(pack_rows(found)).digest()[:DIGEST_BYTES]
        if digest != expected:
            difference.compare(low, high, found)
        elif found:
            difference.end_deletes()
        if found or high == END:  # an empty range becomes part of the next one
            digests.add(high, digest)
        run.live_bytes += size
        progress(run.live_bytes)
    difference.end_deletes()
    writer.finish()
    if writer.row_bytes:
        store(run_file(number, "digests"), digests.finish())
    run.row_bytes = writer.row_bytes + (parent.row_bytes if parent else 0)
    return run


def _ranges(
    pages: Iterable[Page], earlier: Iterable[tuple[bytes, bytes]], keys: Counter[int]
) -> Iterator[tuple[bytes, bytes, list[Row], int, bytes | None]]:
    """Cut the rows into consecutive ranges that cover all keys. Yield the bounds of each, its rows, their size, and the
    digest of the earlier backup if that had the same range. Count the rows of each family in `keys`."""
    bounds = chain(earlier, [(END, None)])
    low, (high, digest) = b"", next(bounds)
    found: list[Row] = []
    size = 0
    for family, page in pages:
        source = iter(page)
        while True:
            before = len(found)
            row, size = take_rows(family, source, found, high, size, RANGE_ROWS_MAX, RANGE_BYTES_MAX)
            keys[family] += len(found) - before + (row is not None)
            if row is None:
                break
            key = row[0]
            while key >= high:
                yield low, high, found, size, digest
                low, found, size, (high, digest) = high, [], 0, next(bounds)
            while len(found) >= RANGE_ROWS_MAX or size >= RANGE_BYTES_MAX:
                half, found = found[: (len(found) + 1) // 2], found[(len(found) + 1) // 2 :]
                middle, half_size = _between(half[-1][0], found[0][0] if found else key), rows_size(half)
                yield low, middle, half, half_size, None
                low, size, digest = middle, size - half_size, None
            found.append(row)
            size += len(key) + len(row[1])
    yield low, high, found, size, digest
    while high < END:
        low, (high, digest) = high, next(bounds)
        if high <= low:
            raise Corruption("the key ranges of a backup do not rise")
        yield low, high, [], 0, digest


def _between(lower: bytes, upper: bytes) -> bytes:
    """Return the shortest key with lower < key <= upper."""
    return upper[: bisect_right(range(len(upper)), lower, key=lambda size: upper[:size])]


class _Difference:
    """Writes the changed rows of rising ranges. Deleted keys that no remaining row separates become one delete."""

    def __init__(self, runs: list[RunKeys], writer: RunWriter, salt: bytes) -> None:
        self._runs, self._writer, self._salt = runs, writer, salt
        self._first = self._last = b""
        self._deletes = 0

    def compare(self, low: bytes, high: bytes, rows: list[Row]) -> None:
        old: dict[bytes, bytes] = {}
        for run in self._runs:
            run.apply(low, high, old)
        changed, fingerprints = changed_rows(rows, old, self._salt)
        written = passed = 0  # how many of `changed` and of `rows` are below the previous deleted key
        for key in sorted(old):
            at = bisect_left(rows, (key,))
            if at > passed or key[:1] != self._first[:1]:
                self.end_deletes()
                below = bisect_left(changed, (key,))
                self._writer.put(changed[written:below], fingerprints[written:below])
                written, passed = below, at
            self._first, self._last = self._first if self._deletes else key, key
            self._deletes += 1
        if passed < len(rows):
            self.end_deletes()
        self._writer.put(changed[written:], fingerprints[written:])

    def end_deletes(self) -> None:
        if self._deletes:
            self._writer.delete(self._first, self._last, self._deletes)
            self._deletes = 0
