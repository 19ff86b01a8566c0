"""The write-ahead log: segments, typed records, retention and recovery.

This package manages the files `wal/*.wal`. It does not interpret records: the engine uses type 1, and the Raft log uses
types 16 and up. Read `log.py` first, and then docs/internals/formats/wal.md. `recovery.py` decides what damage means,
and `readonly.py` is the log of a read-only database.
"""

from nokv.engine.wal.log import LogPosition, Wal
from nokv.engine.wal.readonly import ReadOnlyWal

__all__ = ["LogPosition", "ReadOnlyWal", "Wal"]
