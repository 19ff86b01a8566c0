"""A client of the service `TxnKv` that uses only grpcio and generated stubs, and follows the comments of txn.proto."""

from typing import Any

import grpc

from nokv.pb import coordinator_pb2, coordinator_pb2_grpc, kv_pb2, txn_pb2_grpc
from nokv.pb import txn_pb2 as pb
from tests.e2e.grpc_api.servers import channel_to
from tests.support.waiting import until

TIMEOUT_S = 30


class Retry(Exception):
    """The call must be repeated with a new route."""


class TxnClient:
    def __init__(self, coordinator: str, stores: list[str]) -> None:
        self._channels = {address: channel_to(address) for address in (coordinator, *stores)}
        self._coordinator = coordinator_pb2_grpc.CoordinatorStub(self._channels[coordinator])
        self.stores = {address: txn_pb2_grpc.TxnKvStub(self._channels[address]) for address in stores}

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    def _ask(self, method: Any, request: Any) -> Any:
        return until(lambda: method(request, timeout=TIMEOUT_S), retry_on=grpc.RpcError)

    def timestamp(self) -> int:
        return self._ask(self._coordinator.GetTimestamp, coordinator_pb2.TsoRequest(count=1025)).first + 1024

    def route(self, key: bytes) -> tuple[Any, kv_pb2.RegionContext]:
        """Return the stub of the store that leads the region of `key`, and the context for it."""
        route = self._ask(self._coordinator.GetRegionByKey, coordinator_pb2.GetRegionByKeyRequest(key=key)).route
        store = next((each for each in route.stores if each.store_id == route.leader.store_id), route.stores[0])
        region = route.region
        context = kv_pb2.RegionContext(region_id=region.region_id, epoch=region.epoch, store_id=store.store_id)
        return self.stores[store.address], context

    def call(self, method: str, at: bytes, **fields: Any) -> Any:
        """Call the region of the key `at`, until there is an answer without a region error."""

        def attempt() -> Any:
            stub, context = self.route(at)
            request = getattr(pb, f"{method}Request")(context=context, **fields)
            try:
                response = getattr(stub, method)(request, timeout=TIMEOUT_S)
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.UNAVAILABLE:
                    raise Retry(error.details()) from error
                raise
            if response.HasField("region_error"):
                raise Retry(response.region_error)
            return response

        return until(attempt, retry_on=Retry)

    def read(self, method: str, at: bytes, read_ts: int, **fields: Any) -> Any:
        """Repeat a read until it meets no lock. Locks are resolved, or passed if they will commit later."""
        ignored: list[int] = []

        def attempt() -> Any:
            response = self.call(method, at, read_ts=read_ts, ignored_locks=ignored, **fields)
            if not response.HasField("locked"):
                return response
            lock = response.locked
            if self.resolve(lock.start_ts, lock.key, reader_ts=read_ts).status.min_commit_ts > read_ts > 0:
                ignored.append(lock.start_ts)
            return None

        return until(attempt)

    def get(self, key: bytes, read_ts: int = 0) -> bytes | None:
        response = self.read("KvGet", key, read_ts, key=key)
        return response.value if response.found else None

    def scan(self, start: bytes, end: bytes, read_ts: int, *, reverse: bool = False, limit: int = 0) -> list[Any]:
        pairs = []
        while True:
            at = _just_before(end) if reverse else start
            page = self.read("KvScan", at, read_ts, start_key=start, end_key=end, reverse=reverse, limit=limit)
            pairs += [(pair.key, pair.value) for pair in page.pairs]
            if not page.more:
                return pairs
            start, end = (start, page.resume_key) if reverse else (page.resume_key, end)

    def prewrite(self, start_ts: int, key: bytes, value: bytes, primary: bytes, ttl_ms: int = 20_000) -> pb.TxnError:
        fields = {"mutations": [{"key": key, "put": value}], "primary_key": primary, "lock_ttl_ms": ttl_ms}
        return self.call("KvPrewrite", key, start_ts=start_ts, **fields).error

    def commit(self, start_ts: int, key: bytes, *others: bytes, commit_ts: int = 0) -> pb.KvCommitResponse:
        commit_ts = commit_ts or self.timestamp()
        return self.call("KvCommit", key, start_ts=start_ts, commit_ts=commit_ts, keys=[key], other_keys=others)

    def rollback(self, start_ts: int, key: bytes) -> pb.TxnError:
        return self.call("KvBatchRollback", key, start_ts=start_ts, keys=[key]).error

    def resolve(self, start_ts: int, key: bytes, **fields: Any) -> pb.KvResolveLockResponse:
        return self.call("KvResolveLock", key, start_ts=start_ts, key=key, **fields)

    def status(self, start_ts: int, key: bytes, **fields: Any) -> pb.TxnStatus:
        return self.call("KvCheckTxnStatus", key, start_ts=start_ts, primary_key=key, **fields).status


def _just_before(end: bytes) -> bytes:
    """Return a key of the region in which a range with this upper bound ends. Region bounds are short in the tests."""
    if end.endswith(b"\0"):
        return end[:-1]
    lowered = end[:-1] + bytes([end[-1] - 1]) if end else b""
    return lowered + b"\xff" * 32
