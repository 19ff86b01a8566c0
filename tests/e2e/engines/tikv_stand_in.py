"""A stand-in for a PD and a TiKV, which the real package `tikv-client` talks to over gRPC.

It keeps versions and locks in memory, in two regions, and knows only the calls and fields of optimistic transactions.
"""

import time
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, message_factory

from nokv.rpc.http2.server import Server

MESSAGES = {  # name=number:type, and * for a repeated field
    "Empty": "",
    "Header": "cluster_id=1:uint64",
    "Member": "name=1:string client_urls=4:*string",
    "Members": "header=1:Header members=2:*Member leader=3:Member",
    "Timestamp": "physical=1:int64 logical=2:int64",
    "Tso": "header=1:Header count=2:uint32 timestamp=3:Timestamp",
    "Key": "key=2:bytes",
    "Peer": "id=1:uint64 store_id=2:uint64",
    "Region": "id=1:uint64 start_key=2:bytes end_key=3:bytes epoch=4:Empty peers=5:*Peer",
    "Route": "header=1:Header region=2:Region leader=3:Peer",
    "Store": "id=1:uint64 address=2:string",
    "Stores": "header=1:Header store=2:Store",
    "Lock": "primary=1:bytes start_ts=2:uint64 key=3:bytes ttl=4:uint64",
    "Error": "locked=1:Lock retryable=2:string conflict=4:Empty",
    "Pair": "error=1:Error key=2:bytes value=3:bytes",
    "Pairs": "pairs=2:*Pair",
    "BatchGet": "keys=2:*bytes version=3:uint64",
    "Scan": "context=1:Peer start=2:bytes limit=3:uint32 version=4:uint64 key_only=5:bool end=7:bytes",
    "Mutation": "op=1:uint32 key=2:bytes value=3:bytes",
    "Prewrite": "mutations=2:*Mutation primary=3:bytes start_ts=4:uint64 ttl=5:uint64",
    "Finish": "start_ts=2:uint64 keys=3:*bytes commit_ts=4:uint64",
    "Cleanup": "key=2:bytes start_ts=3:uint64",
    "Resolve": "start_ts=2:uint64 commit_ts=3:uint64",
    "Outcome": "errors=2:*Error commit_ts=3:uint64",
}
CALLS = {
    "GetMembers": ("Empty", "Members"),
    "GetRegion": ("Key", "Route"),
    "GetStore": ("Empty", "Stores"),
    "KvBatchGet": ("BatchGet", "Pairs"),
    "KvScan": ("Scan", "Pairs"),
    "KvPrewrite": ("Prewrite", "Outcome"),
    "KvCommit": ("Finish", "Outcome"),
    "KvBatchRollback": ("Finish", "Outcome"),
    "KvCleanup": ("Cleanup", "Outcome"),
    "KvResolveLock": ("Resolve", "Outcome"),
}
HEADER = {"header": {"cluster_id": 1}}
PUT, DELETE, LOCK = range(3)  # the kinds of mutations
BORDER = b"m"
ENCODED_BORDER = BORDER + bytes(7) + b"\xf8"  # PD has keys in groups of eight bytes, each with a byte for its length


def _classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="stand_in.proto", syntax="proto3")
    for name, fields in MESSAGES.items():
        message = file.message_type.add(name=name)
        for text in fields.split():
            field_name, number, kind = text.replace("=", ":").replace("*", "").split(":")
            field = message.field.add(name=field_name, number=int(number))
            field.label = field.LABEL_REPEATED if "*" in text else field.LABEL_OPTIONAL
            if kind in MESSAGES:
                field.type, field.type_name = field.TYPE_MESSAGE, f".{kind}"
            else:
                field.type = getattr(field, f"TYPE_{kind.upper()}")
    return message_factory.GetMessages([file])


CLASSES = _classes()


class TikvStandIn:
    def __init__(self) -> None:
        self.address = ""
        self.unanswered = ""  # Calls with this name take effect, and then report a failure.
        self.locks: dict[bytes, tuple[dict[str, Any], Any]] = {}  # key -> the lock and its mutation
        self._versions: dict[bytes, list[tuple[int, bytes | None]]] = defaultdict(list)
        self._newest_ts: dict[bytes, int] = {}  # the last commit of each key, even if it has only locked the key
        self._outcomes: dict[tuple[bytes, int], int] = {}  # (key, start_ts) -> commit_ts, or 0 after a rollback
        self._last_ts = 0

    async def start(self) -> None:
        self._pd, self.address = await self._serve()
        self._store, self._store_address = await self._serve()

    async def move_store(self) -> None:
        """Restart the store at another address."""
        old = self._store
        self._store, self._store_address = await self._serve()
        await old.stop(0)

    async def stop(self) -> None:
        await self._store.stop(0)
        await self._pd.stop(0)

    async def _serve(self) -> tuple[Server, str]:
        server = Server(message_bytes_max=64 << 20)
        server.add_generic_rpc_handlers((self,))
        address = f"127.0.0.1:{server.listen(('127.0.0.1', 0))}"
        await server.start()
        return server, address

    def service(self, details: Any) -> Any:
        name = details.method.rpartition("/")[2]
        if name == "Tso":
            return grpc.stream_stream_rpc_method_handler(self._timestamps, CLASSES["Tso"].FromString)
        if name not in CALLS:
            return None
        asked, answered = (CLASSES[kind] for kind in CALLS[name])

        async def answer(request: Any, context: Any) -> bytes:
            fields = getattr(self, name)(request)
            if name == self.unanswered:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the answer was lost")
            return answered(**fields).SerializeToString()

        return grpc.unary_unary_rpc_method_handler(answer, asked.FromString)

    async def _timestamps(self, requests: AsyncIterator[Any], _context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            self._last_ts = max(self._last_ts, int(time.time() * 1000) << 18) + request.count
            last = {"physical": self._last_ts >> 18, "logical": self._last_ts % (1 << 18)}
            yield CLASSES["Tso"](**HEADER, count=request.count, timestamp=last).SerializeToString()

    def GetMembers(self, _request: Any) -> dict[str, Any]:
        member = {"name": "pd", "client_urls": [f"http://{self.address}"]}
        return {**HEADER, "members": [member], "leader": member}

    def GetRegion(self, request: Any) -> dict[str, Any]:
        peer = {"id": 1, "store_id": 1}
        first, second = {"id": 1, "end_key": ENCODED_BORDER}, {"id": 2, "start_key": ENCODED_BORDER}
        region = first if request.key < ENCODED_BORDER else second
        return {**HEADER, "region": {**region, "epoch": {}, "peers": [peer]}, "leader": peer}

    def GetStore(self, _request: Any) -> dict[str, Any]:
        return {**HEADER, "store": {"id": 1, "address": self._store_address}}

    def _read(self, keys: Any, read_ts: int, *, key_only: bool = False) -> list[dict[str, Any]]:
        pairs: list[dict[str, Any]] = []
        for key in keys:
            value = next((value for ts, value in reversed(self._versions[key]) if ts <= read_ts), None)
            if key in self.locks and self.locks[key][0]["start_ts"] <= read_ts:
                pairs.append({"error": {"locked": self.locks[key][0]}})
            elif value is not None:
                pairs.append({"key": key, "value": b"" if key_only else value})
        return pairs

    def KvBatchGet(self, request: Any) -> dict[str, Any]:
        return {"pairs": self._read(request.keys, request.version)}

    def KvScan(self, request: Any) -> dict[str, Any]:
        start, end, first = request.start, request.end, request.context.id == 1
        known = self._versions.keys() | self.locks.keys()
        keys = sorted(k for k in known if start <= k and (not end or k < end) and (k < BORDER) == first)
        return {"pairs": self._read(keys, request.version, key_only=request.key_only)[: request.limit]}

    def KvPrewrite(self, request: Any) -> dict[str, Any]:
        start_ts = request.start_ts
        for key in (mutation.key for mutation in request.mutations):
            if key in self.locks and self.locks[key][0]["start_ts"] != start_ts:
                return {"errors": [{"locked": self.locks[key][0]}]}
            if (key, start_ts) in self._outcomes or self._newest_ts.get(key, 0) > start_ts:
                return {"errors": [{"conflict": {}}]}
        for mutation in request.mutations:
            lock = {"primary": request.primary, "start_ts": start_ts, "key": mutation.key, "ttl": request.ttl}
            self.locks[mutation.key] = lock, mutation
        return {}

    def _finish(self, key: bytes, start_ts: int, commit_ts: int) -> int:
        if key in self.locks and self.locks[key][0]["start_ts"] == start_ts:
            _, mutation = self.locks.pop(key)
            if commit_ts:
                self._newest_ts[key] = commit_ts
            if commit_ts and mutation.op != LOCK:
                self._versions[key].append((commit_ts, None if mutation.op == DELETE else mutation.value))
        return self._outcomes.setdefault((key, start_ts), commit_ts)

    def KvCommit(self, request: Any) -> dict[str, Any]:
        outcomes = {self._finish(key, request.start_ts, request.commit_ts) for key in request.keys}
        return {} if outcomes == {request.commit_ts} else {"errors": [{"retryable": "it has ended otherwise"}]}

    KvBatchRollback = KvCommit  # its request has no commit_ts

    def KvCleanup(self, request: Any) -> dict[str, Any]:
        return {"commit_ts": self._finish(request.key, request.start_ts, 0)}

    def KvResolveLock(self, request: Any) -> dict[str, Any]:
        for key in [key for key, (lock, _) in self.locks.items() if lock["start_ts"] == request.start_ts]:
            self._finish(key, request.start_ts, request.commit_ts)
        return {}
