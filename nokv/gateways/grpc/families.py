"""Finds the families that requests name. It belongs to one event loop."""

from collections.abc import Awaitable, Callable
from typing import Any, cast

from nokv.api.hidden import RECORDS_FAMILY
from nokv.api.protocols import AsyncKeyspace, AsyncStore
from nokv.cluster.keyspace import FAMILIES_MAX, PLAIN_NAME
from nokv.cluster.mvcc.view import MVCC_FAMILIES
from nokv.engine.keyversions import VERSIONS_FAMILY
from nokv.errors import NotFound, UsageError


class Families:
    """A cache of family handles. The handle of a dropped family raises NotFound, so it never gives a wrong result."""

    def __init__(self, store: AsyncStore) -> None:
        self._store = store
        self._handles: dict[str, AsyncKeyspace] = {}

    async def find(self, name: str, *, cached: bool = True) -> AsyncKeyspace:
        """Return the family with this name. Raise NotFound if there is none, or if it is internal to the store."""
        if name in ("", PLAIN_NAME):
            return self._store
        if cached and name in self._handles:
            return self._handles[name]
        self._handles.pop(name, None)
        handle = await self._store.family(name)
        if name in (VERSIONS_FAMILY, RECORDS_FAMILY) and name not in await cast(Any, self._store).families():
            raise NotFound(f"there is no family {name!r} for programs", hint="an empty name means the plain family")
        if len(self._handles) >= FAMILIES_MAX:
            self._handles.clear()
        self._handles[name] = handle
        return handle

    async def create(self, name: str) -> None:
        """Create a family unless it exists. Raise UsageError for a name that a store uses internally."""
        if name in MVCC_FAMILIES or name in (VERSIONS_FAMILY, RECORDS_FAMILY):
            raise UsageError(f"the name {name!r} is reserved")
        await self._store.family(name, create=True)

    async def argument(self, name: str) -> Any:
        """Return the value that stands for this family in the argument `family` of a transaction's methods."""
        handle = await self.find(name)
        return None if handle is self._store else handle

    async def retrying[T](self, method: Callable[[Any], Awaitable[T]], request: Any) -> T:
        """Return `method(request)`. Repeat it once after NotFound, because a family may have been created again."""
        try:
            return await method(request)
        except NotFound:
            self._handles.clear()
        return await method(request)
