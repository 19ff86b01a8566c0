"""Runs the transactions of the service on a cluster. It belongs to one event loop.

They are optimistic, so a key that is written all the time could keep one from ever committing. A transaction that has
lost therefore *claims* its keys: this server's later writes of them wait until it has ended. Claims only prevent
conflicts. Atomicity does not depend on them.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from operator import itemgetter
from typing import Any

from nokv.api.protocols import AsyncStore
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.errors import Conflict
from nokv.gateways.grpc.conditions import FamilyKey, holds
from nokv.pb import data_pb2 as pb

UNCLAIMED_ATTEMPTS = 2
"""The attempts before a transaction claims its keys. With only one, `run` would not try its fast commit, which
needs no timestamp and compares the values that were read."""
TURN_S = 15.0
"""A call waits at most this long for earlier claims, so that their timeouts do not add up during an outage."""

_Read = Callable[[Any, list[FamilyKey]], Awaitable[Mapping[FamilyKey, bytes | None]]]


class ClusterTransactions:
    """The `Transactions` of a cluster. `read(txn, keys)` returns the values of keys."""

    def __init__(self, store: AsyncStore, read: _Read) -> None:
        self._store = store
        self._read = read
        self._claims: dict[FamilyKey, asyncio.Future[None]] = {}  # the end of the last claim on each key

    async def apply(self, request: pb.TxnRequest, families: Mapping[str, Any]) -> list[int]:
        """Write if all conditions hold, and return the positions of those that do not. `families` is by name."""
        attempt = partial(self._attempt, request, families)

        # Try without a claim first, unless another transaction has claimed a key that this one writes.
        if not self._claims or self._claims.keys().isdisjoint(_keys_of(request.writes)):
            with contextlib.suppress(Conflict):
                return await self._store.run(attempt, attempts_max=UNCLAIMED_ATTEMPTS)
        async with self._claim(_keys_of(request.conditions) | _keys_of(request.writes)):
            return await self._store.run(attempt)

    async def get_with_ttl(self, family: Any, key: bytes, *, with_version: bool) -> pb.GetResult:
        """Read a value, its time to live and, if asked for, its version, all from one snapshot."""

        async def read(txn: Any) -> pb.GetResult:
            value = await txn.get(key, family=family)
            ttl_ms = None if value is None else await txn.ttl(key, family=family)
            version: int | None = None
            if with_version:
                (version,) = await txn.stored_versions([key], family)
            return pb.GetResult(found=value is not None, value=value, version=version, ttl_ms=ttl_ms or 0)

        return await self._store.run(read)

    async def wait_for_turn(self, family: str, key: bytes) -> None:
        """Wait until the present claim on a key has ended, if there is one. Call this before a plain write."""
        if self._claims and (claim := self._claims.get((family or PLAIN_NAME, key))) is not None:
            await asyncio.wait([claim], timeout=TURN_S)

    @contextlib.asynccontextmanager
    async def _claim(self, keys: set[FamilyKey]) -> AsyncIterator[None]:
        """Wait for the earlier claims on these keys. All keys are claimed at once, so there is no deadlock."""
        earlier = {self._claims[key] for key in keys if key in self._claims}
        ended = asyncio.get_running_loop().create_future()
        self._claims.update(dict.fromkeys(keys, ended))
        try:
            if earlier:
                await asyncio.wait(earlier, timeout=TURN_S)
            yield
        finally:
            ended.set_result(None)
            for key in keys:
                if self._claims.get(key) is ended:
                    del self._claims[key]

    async def _attempt(self, request: pb.TxnRequest, families: Mapping[str, Any], txn: Any) -> list[int]:
        """Return the positions of the conditions that do not hold in `txn`. If there are none, add the writes."""
        # 1. Read the keys of the conditions, and those whose writes keep their time to live.
        conditions = request.conditions
        checked = [(check.family, check.key) for check in conditions]
        kept = [(write.family, write.key) for write in request.writes if write.keep_ttl]
        values = await self._read(txn, checked + kept)
        # Exactly the missing keys have the version 0, so an insert needs no timestamp and no read of versions.
        versioned = [key for key, check in zip(checked, conditions, strict=True) if check.version_equals]
        versions = await _by_family(txn.stored_versions, versioned, families)
        versions |= {key: 0 for key in checked if values[key] is None}

        # 2. Check the conditions.
        failed = [i for i, key in enumerate(checked) if not holds(conditions[i], values[key], versions.get(key))]
        if failed:
            return failed

        # 3. Add the writes. Only a key that exists has an expiry to keep.
        stored = [key for key in kept if values[key] is not None]
        expiries = await _by_family(txn.stored_expiries, stored, families)
        for write in request.writes:
            family = families[write.family]
            if write.delete:
                txn.delete(write.key, family=family)
            elif write.keep_ttl:
                txn.put(write.key, write.put, expires_at_ms=expiries.get((write.family, write.key)), family=family)
            else:
                txn.put(write.key, write.put, ttl_ms=write.ttl_ms or None, family=family)
        return []


async def _by_family(
    ask: Callable[[list[bytes], Any], Awaitable[list[int | None]]], wanted: list[FamilyKey], families: Mapping[str, Any]
) -> dict[FamilyKey, int | None]:
    """Return the result of `ask(keys, family)` for each key, with one call for each family."""
    results: dict[FamilyKey, int | None] = {}
    for name, group in itertools.groupby(sorted(set(wanted)), key=itemgetter(0)):  # a FamilyKey is (name, key)
        keys = list(group)
        results.update(zip(keys, await ask([key for _, key in keys], families[name]), strict=True))
    return results


def _keys_of(items: Iterable[pb.Condition | pb.Write]) -> set[FamilyKey]:
    return {(item.family or PLAIN_NAME, item.key) for item in items}
