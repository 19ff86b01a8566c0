"""What the transactions on a directory and on a cluster have in common: their conditions, and their interface."""

from collections.abc import Mapping
from typing import Any, Protocol

from nokv.pb import data_pb2 as pb

FamilyKey = tuple[str, bytes]
"""The name of a family, and a key in it."""


class Transactions(Protocol):
    """The calls that read and write at one instant. A family is given as a handle, or as None for the plain one."""

    async def apply(self, request: pb.TxnRequest, families: Mapping[str, Any]) -> list[int]:
        """Return the positions of the conditions that do not hold. If there are none, apply the writes."""
        ...

    async def get_with_ttl(self, family: Any, key: bytes, *, with_version: bool) -> pb.GetResult: ...

    async def wait_for_turn(self, family: str, key: bytes) -> None:
        """Hold back a write of this key while it would keep a transaction from committing."""


def holds(condition: pb.Condition, value: bytes | None, version: int | None) -> bool:
    """Return True if a key meets the condition. Its `version` is needed only for `version_equals`."""
    if condition.HasField("version_equals"):
        return version == condition.version_equals
    if condition.HasField("exists"):
        return condition.exists == (value is not None)
    return value == condition.value_equals
