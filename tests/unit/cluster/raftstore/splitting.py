"""Splits the regions of real store nodes."""

from typing import Any

from nokv.cluster.metaroot.events import RootEvent
from nokv.errors import Unavailable
from nokv.pb import admin_pb2
from tests.unit.cluster.raftstore.node_cluster import Client, MemoryControl

MIDDLE = b"key-01000"


class Control(MemoryControl):
    """A `MemoryControl` that also allocates ids. It rejects events of the type in `refuses`."""

    def __init__(self) -> None:
        super().__init__()
        self.next_id = 1000
        self.refuses: type[RootEvent] | None = None  # type: ignore[valid-type]

    async def alloc_id(self, count: int = 1) -> int:
        self._check()
        self.next_id += count
        return self.next_id - count

    async def publish(self, event: RootEvent) -> None:
        if self.refuses is not None and isinstance(event, self.refuses):
            raise Unavailable("nobody takes this now")
        await super().publish(event)


async def split(client: Client, key: bytes = MIDDLE) -> Any:
    return await client.admin.SplitRegion(admin_pb2.SplitRegionRequest(region_id=1, key=key), timeout=10)
