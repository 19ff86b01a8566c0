from nokv._ext.db.apply import WritableStore
from nokv._ext.db.handles import Family as Family
from nokv._ext.db.handles import Snapshot as Snapshot
from nokv._ext.db.handles import SnapshotFamily as SnapshotFamily
from nokv._ext.db.handles import _Reads, _Writes
from nokv._ext.read.view import SEQUENCE_MAX as SEQUENCE_MAX
from nokv._ext.read.view import View as View

def coarse_ns() -> int: ...

class Core(WritableStore, _Reads, _Writes):
    _follow_due_ns: int
    def snapshot(self) -> Snapshot: ...
