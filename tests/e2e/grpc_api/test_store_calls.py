"""The service `TxnKv` of a real store. Keys that begin with "a" and with "z" are in different regions."""

import asyncio
import contextlib
import itertools
import random
import time

import pytest

import nokv
from nokv.client.unlocking import Unlocker
from nokv.cluster.keyspace import CATALOG_KEY, PLAIN, RESERVED, family_prefix
from nokv.cluster.mvcc.locks import outcome_key
from nokv.cluster.mvcc.requests import LockRanges, Prewrite
from nokv.cluster.mvcc.steps import Outcome
from nokv.cluster.timestamps import compose
from nokv.pb import kv_pb2
from nokv.pb import txn_pb2 as pb
from tests.e2e.grpc_api.servers import fails, promoted, split
from tests.e2e.grpc_api.txn_client import TxnClient
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]
NUMBERS = itertools.count()
OLD = {key: b"old " + key for key in (b"l1", b"l2", b"m", b"n", RESERVED + b"x", b"\xff\xffz")}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    seed = tmp_path_factory.mktemp("txn") / "data"
    with nokv.open(seed) as db:
        db.put_many(OLD)
        db.family("users", create=True).put_many(OLD)
        db.family("next", create=True).put(b"k", b"of the next family")
    with promoted(seed) as cluster:
        split(cluster, b"m")
        split(cluster, family_prefix(16) + b"m")
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with contextlib.closing(TxnClient(cluster.coordinator_addresses[0], [cluster.get("store-1").address])) as client:
        yield client


@pytest.fixture(scope="module")
def db(cluster):
    with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
        yield db


@pytest.fixture
def keys():
    number = next(NUMBERS)
    return b"a%03d" % number, b"z%03d" % number


def lock_all(client, keys, ttl_ms=20_000):
    start_ts = client.timestamp()
    for key in keys:
        assert not client.prewrite(start_ts, key, b"new", keys[0], ttl_ms).kind
    return start_ts


def send_as_python_client(cluster, *steps):
    """Send steps with the Python client, which then does nothing more, as if it had died."""

    async def send():
        sender = Unlocker(cluster.coordinator_addresses, None)
        backend = sender._connected()
        try:
            for step in steps:
                answer = await backend.steps.one(step.first_key(b""), step, backend.deadlines.deadline(30))
                assert answer.outcome is Outcome.DONE
        finally:
            await sender.close()

    asyncio.run(send())


def prefix_of(client, name):
    return client.route(b"")[0].KvFamily(pb.KvFamilyRequest(name=name)).prefix


def test_scans_of_promoted_data_agree_with_the_python_client(client, db):
    rng, read_ts = random.Random(1), client.timestamp()
    prefix = prefix_of(client, "users")
    assert client.scan(prefix, b"", read_ts) == [(prefix + key, value) for key, value in sorted(OLD.items())]
    for _ in range(40):
        family, wrap = rng.choice([(db, PLAIN.wrap), (db.family("users"), prefix.__add__)])
        start, end = sorted(rng.choices([*OLD, b"l", b"\xff\xff\xff"], k=2))
        reverse = rng.random() < 0.5
        expected = [(wrap(key), value) for key, value in family.scan(start, end, reverse=reverse)]
        assert client.scan(wrap(start), wrap(end), read_ts, reverse=reverse, limit=rng.randrange(3)) == expected


def test_large_answers_come_in_parts(client, db):
    large = {b"big%d" % number: bytes(1 << 20) for number in range(5)}
    db.put_many(large | {b"empty": b""})
    response = client.call("KvBatchGet", b"b", keys=[b"empty", b"gone", *large])
    assert [result.found for result in response.results[:3]] == [True, False, True]
    assert response.more
    assert dict(client.scan(b"big", b"bih", client.timestamp())) == large


def test_a_transaction_across_families(cluster, client, db, keys):
    family = db.family("created", create=True)
    primary, other = keys[0], prefix_of(client, "created") + b"k"
    db.put(primary, b"old")
    start_ts = client.timestamp()
    for mutation in ({"key": primary, "delete": True}, {"key": other, "put": b"v" * 999, "ttl_ms": 600_000}) * 2:
        response = client.call(
            "KvPrewrite", mutation["key"], start_ts=start_ts, mutations=[mutation], primary_key=primary
        )
        assert not response.error.kind
    commit_ts = client.commit(start_ts, primary, other).commit_ts
    assert client.commit(start_ts, primary, other).commit_ts == commit_ts
    assert (client.get(primary, commit_ts - 1), client.get(primary, commit_ts)) == (b"old", None)
    assert family.get(b"k") == b"v" * 999
    assert 0 < family.ttl(b"k") <= 600_000
    with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as dropping:
        dropping.drop_family("created")  # It removes its range lock in the background, which closing waits for.
    with fails("NOT_FOUND"):
        client.prewrite(client.timestamp(), other, b"v", other)


def test_a_fenced_family_is_read_but_takes_no_write(cluster, client, db):
    async def fence():
        async with nokv.connect_async(cluster.coordinator_addresses) as declaring:
            backend, deadline = declaring.backend, declaring.backend.deadlines.deadline(30)
            await backend.fence(await backend.create_family("fenced", deadline), deadline)

    db.family("fenced", create=True).put(b"k", b"old")
    key = prefix_of(client, "fenced") + b"k"
    asyncio.run(fence())
    with fails("NOT_FOUND"):
        client.prewrite(client.timestamp(), key, b"new", key)
    assert client.get(key) is not None and db.family("fenced").get(b"k") == b"old"


def test_a_dropped_family_takes_no_write_while_its_range_is_still_locked(client, db, monkeypatch):
    async def stop_before_the_clean_up(*_):
        """Keep the lock, which otherwise lasts for milliseconds. Its long ttl keeps the store from finishing it."""

    db.family("locked", create=True)
    key = prefix_of(client, "locked") + b"k"
    assert client.get(key) is None  # Now the store knows the family, and does not read the catalog again.
    monkeypatch.setattr("nokv.client.txn.commit.TTL_MS", 600_000)
    monkeypatch.setattr("nokv.client.txn.commit.Committer._commit_others", stop_before_the_clean_up)
    db.drop_family("locked")
    error = client.prewrite(client.timestamp(), key, b"v", key)
    assert error.kind == pb.TXN_ERROR_LOCKED
    assert client.resolve(error.lock.start_ts, key).status.state == pb.TXN_STATE_COMMITTED
    with fails("NOT_FOUND"):
        client.prewrite(client.timestamp(), key, b"v", key)


@pytest.mark.long(ci=True)
def test_an_outcome_is_recorded_at_the_primary_key_and_collected(cluster, client, db, keys):
    def has_outcome():
        db.compact()  # This flushes the store, so that its directory shows the records.
        with nokv.open(cluster.get("store-1").workdir, read_only=True, mode="cluster") as stored:
            return stored.family("lock").get(outcome_key(primary, start_ts)) is not None

    primary, unnamed = keys
    start_ts = lock_all(client, [primary, primary + b"+", unnamed])
    commit_ts = client.timestamp()
    client.call("KvCommit", primary, start_ts=start_ts, commit_ts=commit_ts, keys=[primary + b"+", primary])
    assert has_outcome()
    assert client.get(unnamed, commit_ts) is not None
    until(lambda: not has_outcome())


def test_locks_and_conflicts_are_typed(client, db, keys):
    key, other = keys
    early_ts, start_ts = client.timestamp(), lock_all(client, keys)
    error = client.prewrite(early_ts, other, b"v", other)
    assert (error.kind, error.lock.start_ts, error.lock.primary_key) == (pb.TXN_ERROR_LOCKED, start_ts, key)
    assert client.call("KvBatchGet", other, keys=[other]).results[0].locked == error.lock
    heartbeat = client.call("KvTxnHeartBeat", key, start_ts=start_ts, primary_key=key, lock_ttl_ms=20_000)
    assert heartbeat.expires_at_ms > error.lock.expires_at_ms

    pushed_ts = client.timestamp()
    assert db.snapshot().get(other) is None
    assert client.commit(start_ts, key, commit_ts=pushed_ts).error.kind == pb.TXN_ERROR_COMMIT_TS_EXPIRED
    commit_ts = client.commit(start_ts, key).commit_ts
    assert client.commit(start_ts, other, commit_ts=commit_ts).commit_ts == commit_ts
    error = client.prewrite(early_ts, other, b"v", other)
    assert (error.kind, error.commit_ts) == (pb.TXN_ERROR_WRITE_CONFLICT, commit_ts)


def test_a_wrong_route_is_a_region_error(client):
    stub, context = client.route(b"a")
    for request in (pb.KvScanRequest(start_key=b"z"), pb.KvScanRequest(reverse=True)):
        request.context.CopyFrom(context)
        assert stub.KvScan(request).region_error.kind == kv_pb2.REGION_ERROR_KEY_NOT_IN_REGION
    context.epoch.version -= 1
    error = stub.KvGet(pb.KvGetRequest(context=context, key=b"a")).region_error
    assert (error.kind, error.current_regions[0].region_id) == (kv_pb2.REGION_ERROR_EPOCH_NOT_MATCH, context.region_id)


def test_a_rollback_refuses_late_steps(client, keys):
    start_ts = lock_all(client, keys)
    for key in keys * 2:
        assert not client.rollback(start_ts, key).kind
        assert client.prewrite(start_ts, key, b"new", keys[0]).kind == pb.TXN_ERROR_ROLLED_BACK
    assert client.commit(start_ts, *keys).error.kind == pb.TXN_ERROR_ROLLED_BACK
    unlocked_ts = client.timestamp()
    assert client.status(unlocked_ts, keys[0]).state == pb.TXN_STATE_ALIVE
    assert client.status(unlocked_ts, keys[0], rollback_if_missing=True).state == pb.TXN_STATE_ROLLED_BACK


def test_the_python_client_finishes_the_locks_of_dead_callers(client, db, keys):
    lock_all(client, keys, ttl_ms=1)
    assert db.get_many(keys) == [None, None]
    assert client.commit(lock_all(client, keys), keys[0]).commit_ts
    assert db.get(keys[1], timeout_s=10) == b"new"


@pytest.mark.parametrize("first_call", ["resolve", "status", "rollback", "commit"])
def test_a_complete_parallel_commit_can_only_be_committed(cluster, client, db, keys, first_call):
    (primary, other), start_ts = keys, client.timestamp()
    common = {"primary": primary, "lock_ttl_ms": 600_000}
    send_as_python_client(cluster, Prewrite(start_ts, [(primary, b"new")], secondaries=[other], **common))
    getattr(client, first_call)(start_ts, primary)
    assert client.status(start_ts, primary).state == pb.TXN_STATE_ALIVE
    assert client.get(primary, client.timestamp()) is None

    send_as_python_client(cluster, Prewrite(start_ts, [(other, b"new")], secondaries=[], **common))
    acknowledged_ts = client.timestamp()
    getattr(client, first_call)(start_ts, primary)
    assert client.resolve(start_ts, other).resolved == 1
    assert db.at(acknowledged_ts).get_many(keys) == [b"new", b"new"]


def test_a_range_lock_is_resolved_only_after_its_primary_key(cluster, client, db, keys):
    primary, other = keys
    db.put(other, b"old")
    start_ts = lock_all(client, [primary])
    send_as_python_client(cluster, LockRanges(start_ts, [(other, other + b"z")], primary=primary, lock_ttl_ms=600_000))
    assert client.resolve(start_ts, other).status.state == pb.TXN_STATE_ALIVE
    assert client.commit(start_ts, primary).commit_ts
    assert client.get(other) is None


def test_no_call_tears_a_transaction_apart(client, db, keys):
    primary, other = keys
    start_ts = lock_all(client, keys)
    assert client.commit(start_ts, other).error.kind == pb.TXN_ERROR_UNDECIDED
    assert client.rollback(start_ts, other).kind == pb.TXN_ERROR_UNDECIDED
    assert client.resolve(start_ts, other).resolved == 0
    with fails("INVALID_ARGUMENT", "is not locked"):
        client.commit(start_ts, primary, other, b"z-forgotten")
    with fails("INVALID_ARGUMENT", "another value"):
        client.prewrite(start_ts, other, b"changed", primary)

    commit_ts = client.commit(start_ts, primary).commit_ts
    with fails("INVALID_ARGUMENT", "the primary key of"):
        client.status(start_ts, other, rollback_if_missing=True)
    for error in (client.rollback(start_ts, other), client.commit(start_ts, other).error):
        assert (error.kind, error.commit_ts) == (pb.TXN_ERROR_COMMITTED, commit_ts)
    assert db.at(commit_ts).get_many(keys) == [b"new", b"new"]


def test_a_commit_ts_from_before_a_prewrite_changes_no_snapshot(client, db, keys):
    primary, other = keys
    start_ts, stale_ts = lock_all(client, [primary]), client.timestamp()
    snapshot = db.snapshot()
    assert snapshot.get(other) is None
    assert not client.prewrite(start_ts, other, b"new", primary).kind
    assert client.commit(start_ts, *keys, commit_ts=stale_ts).error.kind == pb.TXN_ERROR_COMMIT_TS_EXPIRED

    assert client.commit(start_ts, primary, commit_ts=stale_ts).commit_ts  # The store cannot know of the other key.
    with fails("INVALID_ARGUMENT", "before the prewrite"):
        client.commit(start_ts, other, commit_ts=stale_ts)
    assert db.get(other) == b"new"
    assert snapshot.get(other) is None


def test_invented_timestamps_are_refused(client, db, keys):
    key, free = keys
    start_ts = lock_all(client, [key])
    calls = [
        lambda ts: client.get(free, ts),
        lambda ts: client.prewrite(ts, free, b"v", free),
        lambda ts: client.commit(start_ts, key, commit_ts=ts),
        lambda ts: client.rollback(ts, free),
        lambda ts: client.resolve(start_ts, key, reader_ts=ts),
        lambda ts: client.status(start_ts, key, reader_ts=ts),
        lambda ts: client.status(ts, free, rollback_if_missing=True),
        lambda ts: client.call("KvTxnHeartBeat", key, start_ts=ts, primary_key=key),
    ]
    wrong = [1, int(time.time() * 1000), start_ts + compose(50_000), time.time_ns(), 2**64 - 1]
    for call, timestamp in itertools.product(calls, wrong):
        with fails("INVALID_ARGUMENT", str(timestamp)):
            call(timestamp)
    with fails("INVALID_ARGUMENT", "is not after"):
        client.commit(start_ts, key, commit_ts=start_ts)
    assert client.commit(start_ts, key).commit_ts
    db.put(free, b"visible")
    assert db.snapshot().get_many(keys) == [b"new", b"visible"]


def test_bad_keys_and_sizes_are_refused(client, db, keys):
    key, start_ts = keys[0], client.timestamp()
    invalid = dict.fromkeys([CATALOG_KEY, RESERVED, family_prefix(2) + b"k", bytes(70_000)], "INVALID_ARGUMENT")
    for bad, status in (invalid | {family_prefix(300): "NOT_FOUND"}).items():
        for method, fields in (
            ("KvPrewrite", {"start_ts": start_ts, "mutations": [{"key": bad, "put": b""}], "primary_key": key}),
            ("KvPrewrite", {"start_ts": start_ts, "mutations": [{"key": key, "put": b""}], "primary_key": bad}),
            ("KvBatchRollback", {"start_ts": start_ts, "keys": [bad]}),
            ("KvGet", {"key": bad}),
        ):
            with fails(status):
                client.call(method, key, **fields)
    with fails("INVALID_ARGUMENT", "internal"):
        client.scan(CATALOG_KEY, b"", 0)
    valid = {"start_ts": start_ts, "mutations": [{"key": key, "put": b"v"}], "primary_key": key}
    for text, change in {
        "is missing": {"primary_key": None},
        "at most 20,000": {"lock_ttl_ms": 2**32 - 1},
        "weeks old": {"start_ts": 1 << 57},
        "must be a put": {"mutations": [{"key": key}]},
        "twice": {"mutations": valid["mutations"] * 2},
        "4,096": {"mutations": valid["mutations"] * 4097},
        "ttl": {"mutations": [{"key": key, "put": b"", "ttl_ms": 2**64 - 1}]},
        "a value has": {"mutations": [{"key": key, "put": bytes(9 << 20)}]},
    }.items():
        with fails("INVALID_ARGUMENT", text):
            client.call("KvPrewrite", key, **valid | change)
    with fails("RESOURCE_EXHAUSTED"):
        client.prewrite(start_ts, key, bytes(17 << 20), key)
    assert client.call("KvGet", key, key=key) == pb.KvGetResponse()
    assert "users" in db.families()
