"""Counts the rows of an import that replace an earlier row of the same input, exactly and in bounded memory."""

from __future__ import annotations

import heapq
import marshal
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import IO

__all__ = ["RepeatedKeys"]

KEY_OVERHEAD_BYTES = 80  # a bytes object and its place in a set
MEMORY_BYTES_MAX = 24 << 20  # at this bound the keys are sorted and moved to a temporary file
BLOCK_BYTES = 64 << 10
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

    def keys(self) -> Iterator[bytes]:
        self.file.seek(0)
        while size := int.from_bytes(self.file.read(4)):
            yield from marshal.loads(self.file.read(size))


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
        self._recent_bytes = 0
        self._runs: list[_Run] = []

    def add(self, keys: list[bytes]) -> None:
        """Take the keys of the next rows, and count those that are among the recent ones."""
        recent, before = self._recent, len(self._recent)
        if self.example is None and not recent.isdisjoint(keys):
            self.example = next(key for key in keys if key in recent)
        recent.update(keys)
        new_keys = len(recent) - before
        self.count += len(keys) - new_keys
        if self.count and self.example is None:  # The repeat is within these keys.
            self.example = next(key for key, following in pairwise(sorted(keys)) if key == following)

        if keys:
            average_bytes = sum(map(len, keys)) // len(keys)
            self._recent_bytes += (average_bytes + KEY_OVERHEAD_BYTES) * new_keys
        if self._recent_bytes > MEMORY_BYTES_MAX:
            self._spill()

    def finish(self) -> None:
        """Find the repeats that are far apart in the input."""
        if self._runs and self._recent:
            self._spill()
        spans = sorted((run.first, run.last) for run in self._runs)
        if any(last >= next_first for (_, last), (next_first, _) in pairwise(spans)):  # otherwise the input was sorted
            for _ in self._distinct(self._runs):  # The merge counts the repeats.
                pass

    def close(self) -> None:
        while self._runs:
            self._runs.pop().file.close()

    def _spill(self) -> None:
        """Write the recent keys as a run, and merge runs while the last RUNS_MAX are of one level."""
        self._write(sorted(self._recent), level=0)
        self._recent, self._recent_bytes = set(), 0
        while len(self._runs) >= RUNS_MAX and self._runs[-RUNS_MAX].level == self._runs[-1].level:
            merged = self._runs[-RUNS_MAX:]
            self._write(self._distinct(merged), level=merged[0].level + 1)
            del self._runs[-RUNS_MAX - 1 : -1]  # The last run is the new one.
            for run in merged:
                run.file.close()

    def _write(self, keys: Iterable[bytes], level: int) -> None:
        """Append a run of these keys, which must be sorted, distinct, and at least one."""
        left = iter(keys)
        first = next(left)
        run = _Run(tempfile.TemporaryFile(prefix="nokv-import-"), level, first, first)  # noqa: SIM115
        self._runs.append(run)
        for block in _blocks(chain([first], left)):
            data = marshal.dumps(block)
            run.file.write(len(data).to_bytes(4) + data)
            run.last = block[-1]

    def _distinct(self, runs: list[_Run]) -> Iterator[bytes]:
        """Yield the keys of these runs in order, each one once, and count the repeats."""
        previous = None
        for key in heapq.merge(*(run.keys() for run in runs)):
            if key != previous:
                previous = key
                yield key
                continue
            self.count += 1
            if self.example is None:
                self.example = key


def _blocks(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    block: list[bytes] = []
    size = 0
    for key in keys:
        block.append(key)
        size += len(key) + KEY_OVERHEAD_BYTES
        if size >= BLOCK_BYTES:
            yield block
            block, size = [], 0
    if block:
        yield block
