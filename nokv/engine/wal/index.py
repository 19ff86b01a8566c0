"""Finds the place of a sequence in a live log, so that a watcher can resume without reading all earlier writes.

Records have different sizes, and only a walk from a known record finds the next one. Bytes in the middle of a segment
may be part of a stored value even if they look like a record, which rules out a binary search in the file. So a handle
walks each part of its log at most once, when a watcher first resumes there, and keeps a sparse index in memory.
"""

import contextlib
from bisect import bisect_left, bisect_right
from operator import itemgetter

from nokv._ext.shared.db import mark_batches
from nokv.engine.wal.follow import Follower
from nokv.engine.wal.recovery import segment_number
from nokv.env.ports import Files
from nokv.errors import Corruption

GAP_BYTES = 8 << 10  # the distance between two marks

type Mark = tuple[int, int, int]
"""The first sequence of a batch, its segment, and its offset there."""


class LogIndex:
    """The index of one handle. Any thread may use it, because the list of marks is replaced and never changed."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self._marks: list[Mark] = []  # in the order of the log

    def find(self, sequence: int) -> tuple[int, int] | None:
        """Return the segment and offset of a batch shortly before `sequence`, or None. The segment may be gone."""
        marks = self._marks
        if not marks or marks[-1][0] < sequence:
            marks = self._marks = self._extended(marks, sequence)
        position = bisect_right(marks, sequence, key=itemgetter(0))
        return marks[position - 1][1:] if position else None

    def _extended(self, marks: list[Mark], sequence: int) -> list[Mark]:
        """Return marks up to `sequence`, without those of freed segments."""
        follower = Follower(self._files, self._directory)
        added = marks[-1:]
        if added:
            _, follower.number, follower.offset = added[0]
        # A segment may be freed meanwhile. The watcher's own read finds out what that means.
        with contextlib.suppress(Corruption, FileNotFoundError):
            for segment, end, _path in follower.segments():
                if mark_batches(segment, end, sequence, GAP_BYTES, added):
                    break
            if added != marks[-1:]:
                oldest = min(filter(None, map(segment_number, self._files.listdir(self._directory))), default=0)
                marks = marks[:-1] + added
                del marks[: bisect_left(marks, oldest, key=itemgetter(1))]
        return marks
