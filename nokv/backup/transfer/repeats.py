"""Counts the rows of an import that replace an earlier row of the same input, exactly and in bounded memory."""

from __future__ import annotations

import marshal
import tempfile
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, compress, islice, pairwise
from operator import eq
from typing import IO

from nokv._ext.text.parsing import longest_cell

__all__ = ["RepeatedKeys"]

KEY_OVERHEAD_BYTES = 80  # a bytes object and its place in a set
MEMORY_BYTES_MAX = 24 << 20  # at this bound the keys are sorted and moved to a temporary file
BLOCK_BYTES = 64 << 10
_WITHOUT_REFERENCES = 2  # the last version of marshal that does not look for repeated objects
RUNS_MAX = 64  # this many temporary files of one level are merged into one


@dataclass(slots=True)
class _Run:
    """Sorted, distinct keys in a temporary file that has no name.

    `level` counts the merges that have made it. The file has blocks of keys, each after its size in four bytes.
    """

    file: IO[bytes]
    level: int
    first: bytes
    last: bytes

    def blocks(self) -> Iterator[list[bytes]]:
        self.file.seek(0)
        while size := int.from_bytes(self.file.read(4)):
            yield marshal.loads(self.file.read(size))


class RepeatedKeys:
    """Counts repeated keys with an external merge sort.

    Recent keys are in a set, which is written to a sorted run when it becomes large. Repeats are counted when a key
    enters the set, and when runs are merged.

    After `finish`, `count` is the number of keys given less the number of distinct ones, and `example` is a key that
    was given more than once. The methods raise OSError if the temporary folder is full."""

    def __init__(self) -> None:
        self.count = 0
        self.example: bytes | None = None
        self._recent: set[bytes] = set()
        self._in_order: list[bytes] = []  # the same keys as they came, which sorts much faster if they were sorted
        self._recent_bytes = 0
        self._runs: list[_Run] = []

    def add(self, keys: list[bytes]) -> None:
        """Take the keys of the next rows, and count those that are among the recent ones."""
        recent, before = self._recent, len(self._recent)
        recent.update(keys)
        new_keys = len(recent) - before
        self.count += len(keys) - new_keys
        if new_keys == len(keys):
            self._in_order += keys
        else:
            self._add_repeated(keys)

        if keys:
            average_bytes = sum(map(len, keys)) // len(keys)
            self._recent_bytes += (average_bytes + KEY_OVERHEAD_BYTES) * new_keys
        if self._recent_bytes > MEMORY_BYTES_MAX:
            self._spill()

    def _add_repeated(self, keys: list[bytes]) -> None:
        if self.example is None:
            earlier = set(self._in_order)
            repeated = chain(filter(earlier.__contains__, keys), _repeated(sorted(keys)))
            self.example = next(repeated)
        self._in_order = []  # From now on, only the set has all recent keys.

    def finish(self) -> None:
        """Find the repeats that are far apart in the input."""
        if self._runs and self._recent:
            self._spill()
        self._recent, self._in_order = set(), []  # Storing the rows needs the memory next.
        spans = sorted((run.first, run.last) for run in self._runs)
        if any(last >= next_first for (_, last), (next_first, _) in pairwise(spans)):  # otherwise the input was sorted
            for _ in self._distinct(self._runs):  # The merge counts the repeats.
                pass

    def close(self) -> None:
        while self._runs:
            self._runs.pop().file.close()

    def _spill(self) -> None:
        """Write the recent keys as a run, and merge runs while the last RUNS_MAX are of one level."""
        self._write([sorted(self._in_order if len(self._in_order) == len(self._recent) else self._recent)], level=0)
        self._recent, self._in_order, self._recent_bytes = set(), [], 0
        while len(self._runs) >= RUNS_MAX and self._runs[-RUNS_MAX].level == self._runs[-1].level:
            merged = self._runs[-RUNS_MAX:]
            self._write(self._distinct(merged), level=merged[0].level + 1)
            del self._runs[-RUNS_MAX - 1 : -1]  # The last run is the new one.
            for run in merged:
                run.file.close()

    def _write(self, parts: Iterable[list[bytes]], level: int) -> None:
        """Append a run of the keys of all `parts`, which must be sorted, distinct, and at least one."""
        left = iter(parts)
        first = next(left)
        run = _Run(tempfile.TemporaryFile(prefix="nokv-import-"), level, first[0], first[0])  # noqa: SIM115
        self._runs.append(run)
        for keys in chain([first], left):
            for block in _blocks(keys):
                data = marshal.dumps(block, _WITHOUT_REFERENCES)
                run.file.write(len(data).to_bytes(4) + data)
            run.last = keys[-1]

    def _distinct(self, runs: list[_Run]) -> Iterator[list[bytes]]:
        """Yield the keys of these runs in order, each one once, in parts that are not empty. Count the repeats."""
        sources = [run.blocks() for run in runs]
        blocks: list[list[bytes]] = [[] for _ in runs]  # the keys of each run that are read, and not merged yet
        while any(blocks := [block or next(source, []) for block, source in zip(blocks, sources, strict=True)]):
            # No run has a further key up to the least of the last ones that were read.
            bound = min(block[-1] for block in blocks if block)
            keys: list[bytes] = []
            for block in blocks:
                end = bisect_right(block, bound)
                keys += block[:end]
                del block[:end]
            keys.sort()
            if repeated := list(_repeated(keys)):
                self.count += len(repeated)
                self.example = repeated[0] if self.example is None else self.example
                keys = list(dict.fromkeys(keys))
            yield keys


def _repeated(keys: list[bytes]) -> Iterator[bytes]:
    """Yield each of the sorted keys that equals the next one."""
    return compress(keys, map(eq, keys, islice(keys, 1, None)))


def _blocks(keys: list[bytes]) -> Iterator[list[bytes]]:
    """Cut keys into blocks that take at most BLOCK_BYTES in memory, or have one key."""
    start = 0
    while start < len(keys):
        block = keys[start : start + BLOCK_BYTES // KEY_OVERHEAD_BYTES + 1]
        del block[max(BLOCK_BYTES // (longest_cell(block) + KEY_OVERHEAD_BYTES), 1) :]
        start += len(block)
        yield block
