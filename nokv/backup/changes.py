"""Finds what has changed since an earlier backup, and stores that as a run (runs.py).

The source is read whole, in key order, and cut into the key ranges of the earlier backup. A range with the same digest
is unchanged. In any other range the rows are compared with their fingerprints. Only contents are compared, so the
source keeps no old versions, and neither a compaction nor a restore of the source makes a backup larger.

Where most rows have changed, a new base is cheaper than the changes. That is measured on a sample before anything is
stored, because a second pass would take longer than a full backup.
"""

import random
import secrets
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import chain, pairwise
from typing import NamedTuple

from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.rows import Delete, add_deletes, changed_rows, pack_rows, rows_size, take_rows
from nokv.backup.frames import FrameWriter, read_frames
from nokv.backup.listing import Backup, run_file
from nokv.backup.runs import Row, RunKeys, RunWriter
from nokv.backup.storage import Storage, read_checked
from nokv.env.ports import Buffer
from nokv.errors import Corruption

Page = tuple[int, Iterable[tuple[bytes, bytes] | Row]]
"""The id of a family, and any number of its rows. A row that never expires may be a pair."""

RUNS_MAX = 32  # at this bound the newest runs are replaced by one
GROWTH_MAX = 2  # if a restore would read more than this many times the live data, a new base is written
SAMPLE_BLOCKS = 16
SCATTERED_DELETE_COST = 2
"""The cost, in entries, of each place where deleted and remaining keys alternate. When a quarter of the keys are
replaced, storing the changes takes as long as storing a base."""
LIVE_BYTES_SHARE = 0.75
"""Runs whose unchanged rows have at least this share of the bytes are kept, however many entries are stale."""
RANGE_ROWS_MAX = 2048  # a range that grows beyond either bound is cut in half
RANGE_BYTES_MAX = 2 << 20
DIGEST_BYTES = SALT_BYTES = 16
END = b"\xff" * 65538  # above every key, which has at most 65,536 bytes after the id of its family


class Source(NamedTuple):
    """One snapshot of a database. `pages` yields all rows, sorted by family and key, each time that it is called.
    `row` returns the row that has a key in the family with an id, or None. It is called up to `lookups` times."""

    pages: Callable[[], Iterable[Page]]
    row: Callable[[int, bytes], Row | None]
    lookups: int = 256


@dataclass(slots=True)
class Run:
    """The result of `store_run`. The sizes count keys and values before compression."""

    salt: str
    live_bytes: int = 0  # in the source
    row_bytes: int = 0  # in this run and the earlier ones
    checksum: int = 0  # of the rows of the source, wherever its ranges are cut
    keys: Counter[int] = field(default_factory=Counter)  # in the source, by family


def runs_to_keep(chain: Sequence[Backup]) -> int:
    """Return how many runs the next backup should build on. `chain` has the writer of each run, oldest first."""
    sizes = [backup.row_bytes - (chain[run - 1].row_bytes if run else 0) for run, backup in enumerate(chain)]
    if len(chain) > 1 and chain[-1].row_bytes + sizes[-1] > GROWTH_MAX * chain[-1].live_bytes:
        return 0  # one more change like the last would be too much
    base, last = chain[0], chain[-1]
    if last.table_bytes * base.row_bytes > GROWTH_MAX * last.live_bytes * base.table_bytes:
        return 0  # the same holds for the stored bytes, if new rows compress as well as those of the base
    if len(chain) < RUNS_MAX:
        return len(chain)
    # Replace the oldest run that is no larger than all later ones together, so that a row is rarely stored again.
    return next((run for run, size in enumerate(sizes) if size <= sum(sizes[run + 1 :])), 1)


def read_runs(storage: Storage, parent: Backup) -> list[RunKeys]:
    files = {file.name: file for file in parent.files}
    return [RunKeys(storage, files, number) for number in range(parent.runs)]


def is_mostly_stale(parent: Backup, runs: list[RunKeys], source: Source) -> bool:
    """Return True if fewer than half of the entries in the runs of `parent` are still rows of the source, unless these
    rows have most of the bytes. This looks up a sample of keys. A wrong answer costs time or space, and never data."""
    blocks = sum(1 for run in runs for _ in run.blocks())
    # The sample is the middle block of each of SAMPLE_BLOCKS equal parts.
    chosen = {(2 * part + 1) * blocks // (2 * SAMPLE_BLOCKS) for part in range(SAMPLE_BLOCKS)}
    salt = bytes.fromhex(parent.salt)
    entries = live_entries = live_bytes = 0.0
    located = ((run, location) for run in runs for _, location in run.blocks())
    for number, (run, location) in enumerate(located):
        if number not in chosen:
            continue
        keys, items = run.read_block(location, read_ahead=False)
        count = min(len(keys), source.lookups // len(chosen))
        weight = len(keys) / count * blocks / len(chosen)  # the number of entries for which each sampled one stands
        present = []
        for index in _spread(len(keys), count, seed=number):
            key = keys[index]
            row = source.row(key[0], key[1:]) if key else None
            present.append(row is not None)
            if row is not None and _fingerprint(row, salt) == items[index]:
                live_entries += weight
                live_bytes += weight * (len(key) + len(row[1]))
        # Deleted keys between remaining rows each need an entry in the new run, unlike consecutive ones.
        entries += weight * (count + SCATTERED_DELETE_COST * sum(a != b for a, b in pairwise(present)))
    return live_entries * GROWTH_MAX < entries and live_bytes < LIVE_BYTES_SHARE * parent.row_bytes


def _fingerprint(row: Row, salt: bytes) -> bytes:
    _, fingerprints = changed_rows([row], {}, salt)  # Without old fingerprints, every row counts as changed.
    return fingerprints[0]


def _spread(total: int, count: int, *, seed: int) -> list[int]:
    """Return one index from each of `count` equal parts. Its place varies, in case every other key has changed."""
    rng = random.Random(seed)
    return [rng.randrange(part * total // count, (part + 1) * total // count) for part in range(count)]


def store_run(
    pages: Iterable[Page],
    storage: Storage,
    parent: Backup | None,
    runs: list[RunKeys],
    store: Callable[[str, Buffer], None],
    progress: Callable[[int], None],
) -> Run:
    """Store the difference between `parent` and `pages`, which are sorted by family and key. If there is none, nothing
    is stored. `runs` are those of `parent`, and `progress` gets the bytes of the rows so far. Raises Corruption if the
    parent's files are damaged."""
    number = parent.runs if parent else 0
    run = Run(parent.salt if parent else secrets.token_hex(SALT_BYTES))
    earlier: Iterable[tuple[bytes, bytes]] = ()
    if parent is not None:
        files = {file.name: file for file in parent.files}
        file = files[run_file(number - 1, "digests")]
        earlier = read_frames(b"".join(read_checked(storage, file)), file.path, DIGEST_BYTES)
    writer, digests = RunWriter(number, store), FrameWriter()
    difference = _Difference(runs, writer, bytes.fromhex(run.salt))
    in_gap = False  # the previous range was empty
    for low, high, rows, size, expected in _ranges(pages, earlier, run.keys):
        packed = pack_rows(rows)
        digest, run.checksum = _digest(packed), crc32c(packed, run.checksum)
        if digest != expected:
            difference.compare(low, high, rows)
        elif rows:
            difference.end_deletes()
        # Consecutive empty ranges become one, so that later backups skip the deleted keys by its digest.
        if rows and in_gap:
            digests.add(low, _digest(b""))
        if rows or high == END:
            digests.add(high, digest)
        in_gap = not rows
        run.live_bytes += size
        progress(run.live_bytes)
    difference.end_deletes()
    writer.finish()
    if writer.row_bytes:
        store(run_file(number, "digests"), digests.finish())
    run.row_bytes = writer.row_bytes + (parent.row_bytes if parent else 0)
    return run


def _digest(packed_rows: bytes) -> bytes:
    return sha256(packed_rows).digest()[:DIGEST_BYTES]


def _ranges(
    pages: Iterable[Page], earlier: Iterable[tuple[bytes, bytes]], keys: Counter[int]
) -> Iterator[tuple[bytes, bytes, list[Row], int, bytes | None]]:
    """Cut the rows into consecutive ranges that cover all keys. Yield the bounds of each, its rows, their size, and the
    digest of the earlier backup if that had the same range. Count the rows of each family in `keys`."""
    bounds = chain(earlier, [(END, None)])
    low = b""
    high, digest = next(bounds)
    rows: list[Row] = []
    size = 0
    for family, page in pages:
        source = iter(page)
        while True:
            before = len(rows)
            row, size = take_rows(family, source, rows, high, size, RANGE_ROWS_MAX, RANGE_BYTES_MAX)
            keys[family] += len(rows) - before + (row is not None)
            if row is None:
                break
            key = row[0]
            # This row is beyond the current range, which is therefore complete. The ranges up to the row's own are
            # empty.
            while key >= high:
                yield low, high, rows, size, digest
                rows, size = [], 0
                low = high
                high, digest = next(bounds)
            # A range that has grown too large is halved. The earlier backup has no digest for the halves.
            while len(rows) >= RANGE_ROWS_MAX or size >= RANGE_BYTES_MAX:
                count = (len(rows) + 1) // 2
                half, rows = rows[:count], rows[count:]
                last_key = half[-1][0]
                next_key = rows[0][0] if rows else key
                middle = _between(last_key, next_key)
                half_size = rows_size(half)
                yield low, middle, half, half_size, None
                low = middle
                size -= half_size
                digest = None
            rows.append(row)
            size += len(key) + len(row[1])
    yield low, high, rows, size, digest
    # The earlier backup's ranges beyond the last row are empty now.
    while high < END:
        low = high
        high, digest = next(bounds)
        if high <= low:
            raise Corruption("the key ranges of a backup do not rise")
        yield low, high, [], 0, digest


def _between(lower: bytes, upper: bytes) -> bytes:
    """Return the shortest key with lower < key <= upper."""
    return upper[: bisect_right(range(len(upper)), lower, key=lambda size: upper[:size])]


class _Difference:
    """Writes the changed rows of rising ranges. Deleted keys that no remaining row separates become one delete."""

    def __init__(self, runs: list[RunKeys], writer: RunWriter, salt: bytes) -> None:
        self._runs = runs
        self._writer = writer
        self._salt = salt
        self._pending: Delete | None = None

    def compare(self, low: bytes, high: bytes, rows: list[Row]) -> None:
        """Compare a range in steps, because the runs may hold any number of keys in it that are no longer rows."""
        while low < high:
            end = min((run.step_end(low, high) for run in self._runs), default=high)
            old: dict[bytes, bytes] = {}
            for run in self._runs:
                run.apply(low, end, old)
            part = rows[bisect_left(rows, (low,)) : bisect_left(rows, (end,))]
            changed, fingerprints = changed_rows(part, old, self._salt)
            entries, items, self._pending = add_deletes(part, changed, fingerprints, sorted(old), self._pending)
            self._writer.add(entries, items)
            low = end

    def end_deletes(self) -> None:
        if self._pending is not None:
            self._writer.add([self._pending], [self._pending.item()])
            self._pending = None
