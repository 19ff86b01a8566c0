"""The methods of the service `Data` (data.proto), in terms of an `AsyncStore`.

Each takes a request, and returns or yields responses or raises a NoKVError. A stream fetches its next response only
when the previous one has been taken. Everything runs on one event loop.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from nokv._ext.base.batch import KEY_BYTES_LIMIT
from nokv.aio.db import AsyncDB
from nokv.api.changes import Change
from nokv.api.protocols import AsyncStore, AsyncWatcher
from nokv.errors import Conflict, NoKVError, UsageError
from nokv.gateways.grpc.cluster import ClusterTransactions
from nokv.gateways.grpc.conditions import FamilyKey, Transactions
from nokv.gateways.grpc.directory import DirectoryTransactions
from nokv.gateways.grpc.families import Families
from nokv.pb import data_pb2 as pb

READS_MAX = 1024
"""Maximum number of keys in a Get, and of conditions in a Txn."""
WRITES_MAX = 4096
"""Maximum number of writes in a Txn."""
READ_BYTES_MAX = 64 << 20
"""Maximum size of the values that one Get or Txn reads."""
FIRST_READ_KEYS = 16
"""More keys than this are read in pages, so that a request for too much data ends before all of it is in memory."""
PAGE_BYTES = 128 << 10
"""Maximum size of a stream's response, unless it has only one item."""
ITEM_BYTES = 64
"""An item counts this much beyond its key and value, which bounds the work for a response of tiny items."""
PROGRESS_S = 5.0
"""A watch without changes reports its position at this interval."""
ATTEMPTS_MAX = 100
"""Maximum number of attempts of the transaction that reads the pages of a large Get."""

_KINDS = {"put": pb.CHANGE_KIND_PUT, "delete": pb.CHANGE_KIND_DELETE, "delete_range": pb.CHANGE_KIND_DELETE_RANGE}
_Values = dict[FamilyKey, bytes | None]


class TooLarge(UsageError):
    """A request would read more than READ_BYTES_MAX."""


class DataService:
    """Serves one store. The store must sync every write, and its versions must be plain numbers that never repeat."""

    def __init__(self, store: AsyncStore, families: Families) -> None:
        self._store = store
        self._families = families
        self._transactions: Transactions = (
            DirectoryTransactions(store, _check_size)
            if isinstance(store, AsyncDB)
            else ClusterTransactions(store, self._read)
        )

    async def Get(self, request: pb.GetRequest) -> pb.GetResponse:
        family = await self._families.find(request.family)
        keys = request.keys
        response = pb.GetResponse()
        if len(keys) != 1 and (request.with_version or request.with_ttl):
            raise UsageError(f"with_version and with_ttl need exactly one key, not {len(keys)}")

        # One key with its details.
        if request.with_ttl:
            handle = await self._families.argument(request.family)
            result = await self._transactions.get_with_ttl(handle, keys[0], with_version=request.with_version)
            return pb.GetResponse(results=[result])
        if request.with_version:
            value, version = await family.get_versioned(keys[0])
            response.results.add(found=value is not None, value=value, version=version)
            return response

        # Only values.
        if len(keys) == 1:
            values = [await family.get(keys[0])]
        else:
            values = await self._get_many(request.family, keys)
        for value in values:
            response.results.add(found=value is not None, value=value)
        return response

    async def Put(self, request: pb.PutRequest) -> pb.PutResponse:
        if request.keep_ttl:
            return await self._put_keeping_ttl(request)
        await self._transactions.wait_for_turn(request.family, request.key)
        family = await self._families.find(request.family)
        ttl_ms = request.ttl_ms or None
        if request.HasField("expected_version"):
            version = await family.put(request.key, request.value, ttl_ms=ttl_ms, expect=request.expected_version)
            return pb.PutResponse(version=version)
        await family.put(request.key, request.value, ttl_ms=ttl_ms)
        return pb.PutResponse()

    async def _put_keeping_ttl(self, request: pb.PutRequest) -> pb.PutResponse:
        """Run the put as a transaction, because it has to read the key's expiry first."""
        txn = pb.TxnRequest()
        txn.writes.add(family=request.family, key=request.key, put=request.value, ttl_ms=request.ttl_ms, keep_ttl=True)
        if request.HasField("expected_version"):
            txn.conditions.add(family=request.family, key=request.key, version_equals=request.expected_version)
        if not (await self.Txn(txn)).succeeded:
            raise Conflict(f"{request.key[:64]!r} does not have version {request.expected_version}")
        return pb.PutResponse()

    async def Delete(self, request: pb.DeleteRequest) -> pb.DeleteResponse:
        await self._transactions.wait_for_turn(request.family, request.key)
        family = await self._families.find(request.family)
        expected = request.expected_version if request.HasField("expected_version") else None
        await family.delete(request.key, expect=expected)
        return pb.DeleteResponse()

    async def DeleteRange(self, request: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse:
        selectors = [bool(request.start_key or request.end_key), bool(request.prefix), request.all]
        if selectors.count(True) != 1:
            raise UsageError("DeleteRange needs either start_key and end_key, or prefix, or all")
        family = await self._families.find(request.family)
        if request.all:
            await family.clear()
        else:
            await family.delete_range(request.start_key or None, request.end_key or None, prefix=request.prefix or None)
        return pb.DeleteRangeResponse()

    async def CreateFamily(self, request: pb.CreateFamilyRequest) -> pb.CreateFamilyResponse:
        await self._families.create(request.name)
        return pb.CreateFamilyResponse()

    async def Txn(self, request: pb.TxnRequest) -> pb.TxnResponse:
        _check_txn(request)
        names = {condition.family for condition in request.conditions} | {write.family for write in request.writes}
        failed = await self._transactions.apply(request, {name: await self._families.argument(name) for name in names})
        return pb.TxnResponse(succeeded=not failed, failed_conditions=failed)

    async def Scan(self, request: pb.ScanRequest) -> AsyncGenerator[pb.ScanResponse]:
        # The protocol does not declare that every store's scan takes `values` and can be closed.
        family: Any = await self._families.find(request.family, cached=False)
        keys_only = request.keys_only
        response, size = pb.ScanResponse(), 0
        async with family.scan(
            request.start_key,
            request.end_key or None,
            prefix=request.prefix or None,
            reverse=request.reverse,
            limit=request.limit or None,
            values=not keys_only,
        ) as items:
            async for item in items:
                key, value = (item, b"") if keys_only else item
                item_bytes = ITEM_BYTES + len(key) + len(value)
                if size and size + item_bytes > PAGE_BYTES:
                    yield response
                    response, size = pb.ScanResponse(), 0
                response.pairs.add(key=key, value=value)
                size += item_bytes
        if size:
            yield response

    async def Watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        if len(request.prefix) > KEY_BYTES_LIMIT:  # It would match no key, and stay in memory as long as the watch.
            raise UsageError(f"a prefix has at most {KEY_BYTES_LIMIT:,} bytes, not {len(request.prefix):,}")
        family = await self._families.find(request.family, cached=False)
        after = request.after if request.HasField("after") else None
        async with family.watch(prefix=request.prefix, after=after) as watcher:
            yield pb.WatchResponse(position=watcher.sequence)
            while True:
                responses: list[pb.WatchResponse] = []
                try:
                    await _collect_changes(watcher, responses)
                except NoKVError:
                    yield responses[0]  # It is the only one, and has the changes before the error, which are valid.
                    raise
                for response in responses:
                    yield response

    # -- reading several keys -----------------------------------------------------------------------------------------
    async def _get_many(self, name: str, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of keys of the family `name`, from one snapshot. Raises TooLarge."""
        _check_count("keys", keys, READS_MAX)
        if len(keys) <= FIRST_READ_KEYS:
            family = await self._families.find(name)
            values = await family.get_many(list(keys))
        else:
            wanted = [(name, key) for key in keys]
            by_key = await self._store.run(lambda txn: self._read(txn, wanted), attempts_max=ATTEMPTS_MAX)
            values = [by_key[family_key] for family_key in wanted]
        _check_size(_size_of(values))  # A key may be named several times.
        return values

    async def _read(self, txn: Any, wanted: list[FamilyKey]) -> _Values:
        """Read keys of any families in a transaction. The pages grow while the values are small."""
        by_family: defaultdict[str, list[bytes]] = defaultdict(list)
        for name, key in dict.fromkeys(wanted):
            by_family[name].append(key)
        by_key: _Values = {}
        size = 0
        for name, keys in by_family.items():
            family = await self._families.argument(name)
            count = FIRST_READ_KEYS
            while keys:
                page, keys = keys[:count], keys[count:]
                values = await txn.get_many(page, family=family)
                by_key.update(((name, key), value) for key, value in zip(page, values, strict=True))
                page_bytes = _size_of(values)
                size += page_bytes
                _check_size(size)
                if page_bytes < PAGE_BYTES:
                    count *= 2
        return by_key


async def _collect_changes(watcher: AsyncWatcher, responses: list[pb.WatchResponse]) -> None:
    """Wait up to PROGRESS_S for a change, and add a response with the changes that are ready by then.

    The change that does not fit any more gets a second response. The responses are valid even if this raises.
    """
    response = pb.WatchResponse(position=watcher.sequence)
    responses.append(response)
    size = 0
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PROGRESS_S) as timeout:
            while True:
                change = _change_to_pb(await anext(watcher))
                size += ITEM_BYTES + change.ByteSize()
                if not response.changes:
                    # After the first change, take only those that are ready: a time in the past cancels the next wait,
                    # which loses no change.
                    timeout.reschedule(0)
                elif size > PAGE_BYTES:
                    responses.append(pb.WatchResponse(changes=[change], position=watcher.sequence))
                    return
                response.changes.append(change)
                response.position = watcher.sequence
    response.position = watcher.sequence


def _change_to_pb(change: Change) -> pb.Change:
    return pb.Change(kind=_KINDS[change.kind], key=change.key, value=change.value, end_key=change.end)


def _check_txn(request: pb.TxnRequest) -> None:
    """Refuse a malformed transaction. A check or an operation that a later release adds looks like a missing one."""
    _check_count("conditions", request.conditions, READS_MAX)
    _check_count("writes", request.writes, WRITES_MAX)
    for index, condition in enumerate(request.conditions):
        if condition.WhichOneof("check") is None:
            raise UsageError(f"condition {index} needs value_equals, exists or version_equals")
    for index, write in enumerate(request.writes):
        if not write.HasField("put") and (not write.delete or write.ttl_ms or write.keep_ttl):
            raise UsageError(f"write {index} must be a put, or a delete without a time to live")
        if write.keep_ttl and write.ttl_ms:
            raise UsageError("a put has either ttl_ms or keep_ttl")


def _check_count(field: str, items: Sequence[object], count_max: int) -> None:
    if len(items) > count_max:
        raise UsageError(f"a request has at most {count_max:,} {field}, not {len(items):,}")


def _size_of(values: list[bytes | None]) -> int:
    return sum(len(value) for value in values if value)


def _check_size(size: int) -> None:
    if size > READ_BYTES_MAX:
        raise TooLarge(f"these keys have more than {READ_BYTES_MAX:,} bytes of values", hint="name fewer keys at once")
