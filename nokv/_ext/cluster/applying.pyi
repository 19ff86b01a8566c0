from typing import Any, Self, final

from nokv._ext.base.batch import WriteBatch
from nokv.cluster.raft.types import Entry

@final
class AppliedWrites:
    def __new__(cls, proposal_id: int, commands: int, size_bytes: int) -> Self: ...
    @property
    def proposal_id(self) -> int: ...
    @property
    def commands(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...

def apply_plain(
    entries: list[Entry],
    state: Any,
    batch: WriteBatch,
    write_family: int,
    default_family: int,
    done: list[AppliedWrites],
) -> int: ...
def pack_applied(version: int, kind: int, state: Any) -> bytes: ...
