"""A read-only view of a log. It shows what recovery finds, without changing a byte or creating a segment."""

from collections.abc import Iterator, Sequence
from typing import NoReturn

from nokv._ext.wal.segment import WalCore
from nokv.engine.wal.recovery import RecoveredLog, check_beginning, missing_log, recover
from nokv.engine.wal.replay import LogPosition, replay_segments
from nokv.env.ports import Files
from nokv.errors import ReadOnly


class ReadOnlyWal(WalCore):
    """The read methods of `Wal`, for a log that another process may be writing. It keeps no file open."""

    def __init__(self, files: Files, directory: str) -> None:
        log = recover(files, directory) if files.exists(directory) else RecoveredLog()
        if not log.segments:
            raise missing_log(files, directory)
        self._files = files
        self._segments = log.segments
        self._highest = log.highest_number
        self.failure = "opened read-only"

    def check_beginning(self, log_number: int) -> None:
        """Raise Corruption if a segment is missing that a manifest with this log number needs."""
        check_beginning(self._segments, self._highest, log_number)

    def replay(self, types: set[int] | None) -> Iterator[tuple[LogPosition, int, bytes]]:
        """Yield the records of these types, oldest first."""
        return replay_segments(self._files, types, [(info.number, info.path, info.end) for info in self._segments])

    def segments(self) -> list[int]:
        return [info.number for info in self._segments]

    @property
    def active_segment(self) -> int:
        """The newest segment, to which the writer appends."""
        return self._segments[-1].number

    def stats(self) -> dict[str, int]:
        return {
            "segments": len(self._segments),
            "active_segment": self.active_segment,
            "bytes": sum(info.capacity for info in self._segments),
        }

    def retain(self, name: str, oldest_segment_needed: int | None) -> None:
        """Do nothing, because a reader never frees a segment."""

    def append(self, record_type: int, payload: bytes) -> LogPosition:
        self._refuse()

    def append_many(self, records: Sequence[tuple[int, bytes]]) -> list[LogPosition]:
        self._refuse()

    def sync(self) -> None:
        self._refuse()

    def _refuse(self) -> NoReturn:
        raise ReadOnly(f"the WAL is read-only: {self.failure}", cause=str(self.failure), hint="open it for writing")

    def check_outside_sync(self) -> None:
        """Do nothing, because a read-only log never syncs."""

    def close(self) -> None:
        """Do nothing, because no file is kept open."""
