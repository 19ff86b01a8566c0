"""One bank through `TxnKv`, through `nokv grpc` and through the Python client, across splits and a killed leader.

Every written value is unique, so the history is checked for strict serializability as well as for its balances.
"""

import contextlib
import itertools
import json
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import nokv
from nokv.errors import Conflict, KeyLocked, Unavailable
from nokv.pb import data_pb2, txn_pb2
from nokv.pb.data_pb2_grpc import DataStub
from nokv.testing import histories
from tests.e2e.grpc_api.servers import channel_to, nokv_grpc, promoted, split
from tests.e2e.grpc_api.txn_client import TxnClient
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]
ACCOUNTS = [b"account-%02d" % number for number in range(16)]
OPENING = dict.fromkeys(ACCOUNTS, b"100 opening")
DEATHS = ("died after one prewrite", "died after all prewrites", "died after the primary key's commit")
WAYS = ("store", "service", "python")


def texts(values):
    return {key.decode(): value.decode() for key, value in values.items()}


def balances(values):
    return {key.decode(): int(value.split()[0]) for key, value in values.items()}


class Bank:
    """Each way has a method for an audit, and one for a transfer that returns True, False, or None if it is unknown."""

    def __init__(self, store, service, db):
        self.store, self.service, self.db = store, service, db
        self.stop = threading.Event()
        self.events = []
        self.history = [{"call": 0, "return": 0, "op": "open", "accounts": balances(OPENING), "writes": texts(OPENING)}]

    def work(self, way, seed):
        rng = random.Random(seed)
        for number in itertools.count():
            if self.stop.is_set():
                return
            if rng.random() < 0.25:
                self.audit(way)
            else:
                self.transfer(way, rng, f"{seed}/{number}")

    def audit(self, way):
        record = {"op": "read", "call": time.monotonic()}
        if (values := getattr(self, f"audit_by_{way}")()) is not None:
            record |= {"return": time.monotonic(), "accounts": balances(values), "reads": texts(values)}
            self.history.append(record)
            self.events.append(f"{way} audit")

    def transfer(self, way, rng, token):
        keys, amount = rng.sample(ACCOUNTS, 2), rng.randrange(1, 20)
        record = {"op": "transfer", "from": keys[0].decode(), "to": keys[1].decode(), "amount": amount}

        def moved(values):
            old = dict(zip(keys, values, strict=True))
            source, target = balances(old).values()
            new = {keys[0]: f"{source - amount} {token}".encode(), keys[1]: f"{target + amount} {token}".encode()}
            record.update(reads=texts(old), writes=texts(new))
            return new

        record["call"] = time.monotonic()
        outcome = getattr(self, f"transfer_by_{way}")(keys, moved, rng)
        self.history.append(record | {"return": time.monotonic() if outcome else None, "failed": outcome is False})
        if outcome:
            self.events.append(f"{way} transfer")

    def audit_by_store(self):
        return dict(self.store.scan(b"account-", b"account.", self.store.timestamp()))

    def transfer_by_store(self, keys, moved, rng):
        store, death = self.store, rng.choice([*DEATHS, None, None, None])
        start_ts = store.timestamp()
        writes = moved([store.get(key, start_ts) for key in keys])
        for key in rng.sample(keys, 1 if death == DEATHS[0] else 2):
            if store.prewrite(start_ts, key, writes[key], keys[0], 100 if death in DEATHS[:2] else 3000).kind:
                for each in keys:
                    assert not store.rollback(start_ts, each).kind
                return False
        if death in DEATHS[:2]:
            self.events.append(death)
            return False
        kind = txn_pb2.TXN_ERROR_COMMIT_TS_EXPIRED
        while kind == txn_pb2.TXN_ERROR_COMMIT_TS_EXPIRED:
            kind = store.commit(start_ts, *(keys[:1] if death else keys)).error.kind
        assert kind in (0, txn_pb2.TXN_ERROR_ROLLED_BACK)
        if death and not kind:
            self.events.append(death)
        return not kind

    def audit_by_service(self):
        try:
            return {pair.key: pair.value for page in self.service.Scan(data_pb2.ScanRequest()) for pair in page.pairs}
        except grpc.RpcError as error:
            assert error.code().name in ("UNAVAILABLE", "ABORTED"), error
            return None

    def transfer_by_service(self, keys, moved, _rng):
        try:
            values = [result.value for result in self.service.Get(data_pb2.GetRequest(keys=keys)).results]
            conditions = [{"key": key, "value_equals": value} for key, value in zip(keys, values, strict=True)]
            writes = [{"key": key, "put": value} for key, value in moved(values).items()]
            return self.service.Txn(data_pb2.TxnRequest(conditions=conditions, writes=writes)).succeeded
        except grpc.RpcError as error:
            return {"UNKNOWN": None, "UNAVAILABLE": False, "ABORTED": False}[error.code().name]

    def audit_by_python(self):
        try:
            return dict(zip(ACCOUNTS, self.db.get_many(ACCOUNTS), strict=True))
        except Unavailable, KeyLocked:
            return None

    def transfer_by_python(self, keys, moved, _rng):
        try:
            self.db.run(lambda txn: txn.put_many(moved(txn.get_many(keys))))
        except (Unavailable, Conflict, KeyLocked) as error:
            return None if isinstance(error, nokv.Indeterminate) else False
        return True


@pytest.mark.parametrize(
    ("seed", "work"),
    [pytest.param(1, 2, marks=pytest.mark.long(ci=True)), pytest.param(2, 15, marks=pytest.mark.long(ci=False))],
)
def test_three_kinds_of_clients_share_one_bank(tmp_path, seed, work):
    with nokv.open(tmp_path / "data") as db:
        db.put_many(OPENING)
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(promoted(tmp_path / "data", stores=3))
        coordinator = cluster.coordinator_addresses[0]
        store = TxnClient(coordinator, [record.address for record in cluster.role("store")])
        stack.callback(store.close)
        channel = stack.enter_context(channel_to(stack.enter_context(nokv_grpc("--db", coordinator))["addr"]))
        bank = Bank(store, DataStub(channel), stack.enter_context(nokv.connect(coordinator, timeout_s=30)))
        pool = stack.enter_context(ThreadPoolExecutor(6))
        stack.callback(bank.stop.set)
        ways = ["store", "store", *WAYS]
        workers = [pool.submit(bank.work, way, seed * 100 + number) for number, way in enumerate(ways)]

        def wait_for_every_kind_of_event():
            first = len(bank.events)
            wanted = Counter([*DEATHS, *(f"{way} {what}" for way in WAYS for what in ("transfer", "audit"))] * work)
            until(lambda: Counter(bank.events[first:]) >= wanted or any(each.done() for each in workers), limit_s=180)

        wait_for_every_kind_of_event()
        split(cluster, ACCOUNTS[8])
        split(cluster, ACCOUNTS[4])
        wait_for_every_kind_of_event()
        leader = f"store-{store.route(ACCOUNTS[0])[1].store_id}"
        cluster.kill(leader)
        wait_for_every_kind_of_event()
        cluster.start(leader)
        until(lambda: split(cluster, ACCOUNTS[12]) or True, retry_on=nokv.errors.PreconditionFailed)
        wait_for_every_kind_of_event()
        bank.stop.set()
        for worker in workers:
            worker.result()
        for way in WAYS:
            bank.audit(way)
    print(f"seed {seed}: {dict(Counter(bank.events))}")
    lines = [json.dumps(record) for record in bank.history]
    (tmp_path / "history.jsonl").write_text("\n".join(lines))
    for model in ("bank", "strict"):
        assert histories.check(lines, model)[1] is None
