"""The workloads of `bench/cluster/throughput.py`, for NoKV's public clients and for etcd over bare HTTP/2.

put, get   one random key
ttl        a put that expires in an hour; on etcd with a lease that already exists
get20      20 random keys at one moment; on etcd one Txn
txn        read a key of the caller's own, add 1, commit; on etcd a Range, then a Txn on mod_revision
txn2       the same with two keys, which are in different regions if there are several
counter    the same with one key for all callers; etcd's failed Txn returns the new value
scan10     10 pairs from a random key on; on etcd a Range with both bounds
load       pairs through put_many(atomic=False), 10,000 a call; on etcd Txns of 128, eight at a time
scan       these pairs again, as 64 prefixes; on etcd one Range for each
"""

import asyncio
import random
from collections.abc import Generator, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from time import perf_counter
from typing import Any, Protocol

import nokv
from bench.harness.etcd import PUT, RANGE
from bench.harness.http2 import BlockingConnection
from nokv.client import AsyncClusterClient
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.tls import Tls

SLOTS, PER_SLOT, CALLERS_MAX = 64, 160, 32
"""A slot is a 64th of the key space. Every slot has an equal share of each kind of key."""
TIMEOUT_S = 20.0
TTL_S = 3600
TTL = timedelta(seconds=TTL_S)
VALUE = random.Random(1).randbytes(256)
KEYS = [b"s/%02d/k/%03d" % (slot, n) for slot in range(SLOTS) for n in range(PER_SLOT)]
SCANNED = [key.replace(b"/k/", b"/f/") for key in KEYS]
EXPIRING = [key.replace(b"/k/", b"/t/") for key in KEYS]
LEASES = {key: 1 + at // 10 for at, key in enumerate(EXPIRING)}
"""A put costs etcd more the more keys its lease has, so each lease has only ten."""
NUMBERS = [[b"s/%02d/n/%02d" % (slot, caller) for slot in range(SLOTS)] for caller in range(CALLERS_MAX)]
COUNTER = b"s/00/n/all"
ALL_NUMBERS = [COUNTER, *(key for keys in NUMBERS for key in keys)]
INITIAL = [(key, VALUE) for key in KEYS + SCANNED] + [(key, bytes(8) + VALUE[8:]) for key in ALL_NUMBERS]
INCREMENTS = {"txn": 1, "txn2": 2, "counter": 1}
TXN, GRANT = "/etcdserverpb.KV/Txn", "/etcdserverpb.Lease/LeaseGrant"
ETCD_TXN_MAX = 128

Pairs = Sequence[tuple[bytes, bytes]]
Caller = Generator[tuple[str, Any], bytes, Any]
"""A caller of etcd. It yields (path, request), and is sent the response."""


class Client(Protocol):
    """One client of either system. `run` and `run_tasks` return the duration of each operation in seconds."""

    def run(self, work: str, caller: int, seconds: float) -> list[float]: ...
    def run_tasks(self, work: str, count: int, seconds: float) -> list[float]: ...
    def load(self, pairs: Pairs) -> None: ...
    def scan(self, prefix: bytes) -> int: ...
    def get_many(self, keys: list[bytes]) -> list[Any]: ...
    def learn_routes(self) -> None: ...
    def close(self) -> None: ...


def check(condition: object, what: str) -> None:
    if not condition:
        raise RuntimeError(what)


def plus_one(value: bytes) -> bytes:
    return (int.from_bytes(value[:8], "big") + 1).to_bytes(8, "big") + value[8:]


def operations(work: str, caller: int, end: float, took: list[float]) -> Iterator[list[bytes]]:
    """Yield the keys of one operation after another until `end`, and append the duration of each to `took`."""
    rng, last = random.Random(), perf_counter()
    keys = EXPIRING if work == "ttl" else KEYS
    while last < end:
        if work in ("put", "get", "ttl"):
            yield [keys[int(rng.random() * len(keys))]]
        elif work == "get20":
            yield rng.sample(keys, 20)
        elif work == "scan10":
            at = rng.randrange(SLOTS) * PER_SLOT + rng.randrange(PER_SLOT - 10)
            yield [SCANNED[at], SCANNED[at + 10]]
        elif work == "counter":
            yield [COUNTER]
        else:
            slot = rng.randrange(SLOTS)
            yield [NUMBERS[caller][(slot + step * SLOTS // 2) % SLOTS] for step in range(INCREMENTS[work])]
        before, last = last, perf_counter()
        took.append(last - before)


class NoKVClient:
    """A blocking client, and an asyncio client if tasks are run."""

    def __init__(self, address: str, tls_dir: str | None = None) -> None:
        self._address = address
        self._tls_dir = tls_dir
        self._db: Any = nokv.connect(address, timeout_s=TIMEOUT_S, tls_dir=tls_dir)
        self._runner = asyncio.Runner()
        self._shared: AsyncClusterClient | None = None

    def run(self, work: str, caller: int, seconds: float) -> list[float]:
        def add(txn: Any) -> None:
            for key, value in zip(keys, txn.get_many(keys), strict=True):
                txn.put(key, plus_one(value))

        db = self._db
        took: list[float] = []
        for keys in operations(work, caller, perf_counter() + seconds, took):
            if work == "put":
                db.put(keys[0], VALUE)
            elif work == "get":
                check(db.get(keys[0]) == VALUE, "a wrong value")
            elif work == "ttl":
                db.put(keys[0], VALUE, ttl=TTL)
            elif work == "get20":
                check(db.get_many(keys) == [VALUE] * 20, "wrong values")
            elif work == "scan10":
                check(len(list(db.scan(keys[0], keys[1], limit=10))) == 10, "a wrong number of pairs")
            else:
                db.run(add)
        return took

    def run_tasks(self, work: str, count: int, seconds: float) -> list[float]:
        if self._shared is None:
            self._shared = AsyncClusterClient(self._address.split(","), timeout_s=TIMEOUT_S, tls_dir=self._tls_dir)
            self.learn_routes()
        db: Any = self._shared
        took: list[float] = []
        end = perf_counter() + seconds

        async def one(caller: int) -> None:
            async def add(txn: Any) -> None:
                for key, value in zip(keys, await txn.get_many(keys), strict=True):
                    txn.put(key, plus_one(value))

            for keys in operations(work, caller, end, took):
                if work == "put":
                    await db.put(keys[0], VALUE)
                elif work == "get":
                    check(await db.get(keys[0]) == VALUE, "a wrong value")
                elif work == "ttl":
                    await db.put(keys[0], VALUE, ttl=TTL)
                else:
                    await db.run(add)

        async def everyone() -> None:
            await asyncio.gather(*map(one, range(count)))

        self._runner.run(everyone())
        return took

    def load(self, pairs: Pairs) -> None:
        for at in range(0, len(pairs), 10_000):
            self._db.put_many(pairs[at : at + 10_000], atomic=False)

    def scan(self, prefix: bytes) -> int:
        return sum(len(value) == len(VALUE) for _, value in self._db.scan(prefix=prefix))

    def get_many(self, keys: list[bytes]) -> list[Any]:
        return list(self._db.get_many(keys))

    def learn_routes(self) -> None:
        for key in KEYS[::PER_SLOT]:
            self._db.get(key)
        if self._shared is not None:
            self._runner.run(self._shared.get_many(KEYS[::PER_SLOT]))

    def close(self) -> None:
        if self._shared is not None:
            self._runner.run(self._shared.close())
        self._runner.close()
        self._db.close()


class EtcdClient:
    """A client of etcd's leader. Each caller has a connection, except that tasks share one."""

    def __init__(self, address: str, tls_dir: Path | None = None) -> None:
        self._address = address
        self._tls = None if tls_dir is None else Tls(tls_dir).client_context()
        self._connections: dict[int, BlockingConnection] = {}

    def _drive(self, callers: Sequence[Caller], number: int = 0) -> None:
        """Run the callers to their end on one connection. Each response sends its caller's next request."""
        if number not in self._connections:
            self._connections[number] = BlockingConnection(self._address, TIMEOUT_S, self._tls)
        connection = self._connections[number]

        def start(caller: Caller) -> None:
            def answered(response: bytes | None) -> None:
                if response is None:
                    raise RuntimeError("etcd refused a call")
                try:
                    path, request = caller.send(response)
                except StopIteration:
                    return
                connection.call(path, request.SerializeToString(), answered)

            if (first := next(caller, None)) is not None:
                connection.call(first[0], first[1].SerializeToString(), answered)

        for caller in callers:
            start(caller)
        connection.wait()

    def _ask(self, path: str, request: Any) -> bytes:
        responses = []

        def once() -> Caller:
            responses.append((yield path, request))

        self._drive([once()])
        return responses[0]

    def grant_leases(self) -> None:
        leases = iter(set(LEASES.values()))

        def grant() -> Caller:
            for lease in leases:
                yield GRANT, pb.LeaseGrantRequest(TTL=TTL_S, ID=lease)

        self._drive([grant() for _ in range(32)])

    def run(self, work: str, caller: int, seconds: float) -> list[float]:
        took: list[float] = []
        self._drive([_etcd_caller(work, operations(work, caller, perf_counter() + seconds, took))], caller)
        return took

    def run_tasks(self, work: str, count: int, seconds: float) -> list[float]:
        took: list[float] = []
        end = perf_counter() + seconds
        self._drive([_etcd_caller(work, operations(work, caller, end, took)) for caller in range(count)])
        return took

    def load(self, pairs: Pairs) -> None:
        starts = iter(range(0, len(pairs), ETCD_TXN_MAX))

        def loader() -> Caller:
            for at in starts:
                request = pb.TxnRequest()
                for key, value in pairs[at : at + ETCD_TXN_MAX]:
                    put = request.success.add().request_put
                    put.key, put.value = key, value
                check(pb.TxnResponse.FromString((yield TXN, request)).succeeded, "a refused load")

        self._drive([loader() for _ in range(8)])

    def scan(self, prefix: bytes) -> int:
        request = pb.RangeRequest(key=prefix, range_end=prefix + b"\xff")
        pairs = ((record.key, record.value) for record in pb.RangeResponse.FromString(self._ask(RANGE, request)).kvs)
        return sum(len(value) == len(VALUE) for _, value in pairs)

    def get_many(self, keys: list[bytes]) -> list[Any]:
        requests = (_reading(keys[at : at + ETCD_TXN_MAX]) for at in range(0, len(keys), ETCD_TXN_MAX))
        responses = (pb.TxnResponse.FromString(self._ask(TXN, request)) for request in requests)
        return [record.value for response in responses for record in _records(response)]

    def learn_routes(self) -> None:
        self.get_many(KEYS[:1])

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()


def _reading(keys: list[bytes]) -> pb.TxnRequest:
    request = pb.TxnRequest()
    for key in keys:
        request.success.add().request_range.key = key
    return request


def _records(response: pb.TxnResponse) -> list[Any]:
    return [record for each in response.responses for record in each.response_range.kvs]


def _etcd_read(keys: list[bytes]) -> Caller:
    if len(keys) == 1:
        return list(pb.RangeResponse.FromString((yield RANGE, pb.RangeRequest(key=keys[0]))).kvs)
    return _records(pb.TxnResponse.FromString((yield TXN, _reading(keys))))


def _etcd_caller(work: str, each: Iterator[list[bytes]]) -> Caller:
    for keys in each:
        if work in ("put", "ttl"):
            response = yield PUT, pb.PutRequest(key=keys[0], value=VALUE, lease=LEASES.get(keys[0], 0))
            check(pb.PutResponse.FromString(response).header.revision > 0, "a put without a revision")
        elif work in ("get", "get20"):
            check([record.value for record in (yield from _etcd_read(keys))] == [VALUE] * len(keys), "wrong values")
        elif work == "scan10":
            response = yield RANGE, pb.RangeRequest(key=keys[0], range_end=keys[1], limit=10)
            pairs = [(record.key, record.value) for record in pb.RangeResponse.FromString(response).kvs]
            check(len(pairs) == 10, "a wrong number of pairs")
        else:
            records = yield from _etcd_read(keys)
            while records:
                request = pb.TxnRequest()
                for record in records:
                    request.compare.add(target=pb.Compare.MOD, key=record.key, mod_revision=record.mod_revision)
                    put = request.success.add().request_put
                    put.key, put.value = record.key, plus_one(record.value)
                    request.failure.add().request_range.key = record.key
                outcome = pb.TxnResponse.FromString((yield TXN, request))
                records = [] if outcome.succeeded else _records(outcome)
