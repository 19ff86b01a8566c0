"""The service `Data` through grpcio, over a shared directory and over a cluster. The server runs on a thread."""

import asyncio
import contextlib
import errno
import itertools
import json
import os
import random
import socket
import threading
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

import nokv
from nokv import errors
from nokv._ext.typed.rows import encode_int
from nokv.api.hidden import RECORDS_FAMILY
from nokv.cli.commands.servers.data_service import open_store
from nokv.gateways.grpc import health, service
from nokv.gateways.grpc import server as server_module
from nokv.gateways.grpc.server import DataServer
from nokv.pb import data_pb2 as pb
from nokv.pb.data_pb2_grpc import DataStub
from nokv.rpc.http2 import connection
from nokv.rpc.http2.core import Core, encode_headers
from nokv.rpc.tls import split_address
from tests.e2e.grpc_api.servers import channel_to, fails, promoted, split
from tests.support import declared
from tests.support.waiting import until

NUMBERS = itertools.count()
long = pytest.mark.long(ci=True)


class Served:
    """A server with a client. `served.Get(keys=[...])` makes a call with these fields."""

    def __init__(self, workdir, coordinators):
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.run(self._start(workdir, coordinators))
        self.channel = channel_to(self.server.address)
        self.stub = DataStub(self.channel)

    async def _start(self, workdir, coordinators):
        self.store = open_store(workdir, coordinators)
        self.server = DataServer(self.store, "127.0.0.1:0")
        await self.server.start()

    def run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def __getattr__(self, method):
        request_type = getattr(pb, f"{method}Request")
        return lambda **fields: getattr(self.stub, method)(request_type(**fields), timeout=60)

    def open(self, kind):
        return self.server.stats()["grpc"][kind]

    def close(self):
        self.channel.close()
        self.run(self.server.stop())
        self.run(self.store.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


@pytest.fixture(scope="module", params=["directory", pytest.param("cluster", marks=long)])
def target(request, tmp_path_factory):
    """A Python program's handle of the database, and the arguments with which a server opens it."""
    path = tmp_path_factory.mktemp("data") / "data"
    if request.param == "directory":
        with nokv.open(path, shared=True) as db:
            yield db, (str(path), [])
        return
    nokv.open(path).close()
    with promoted(path) as cluster, nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
        split(cluster, b"m")
        yield db, (None, cluster.coordinator_addresses)


@pytest.fixture
def db(target):
    return target[0]


@pytest.fixture
def served(target):
    with contextlib.closing(Served(*target[1])) as served:
        yield served


@pytest.fixture
def family(db):
    return db.family(f"family-{next(NUMBERS)}", create=True)


@pytest.mark.sample(1)
@pytest.mark.parametrize("page_bytes", [1, service.PAGE_BYTES])
def test_random_calls_agree_with_a_dict(served, family, monkeypatch, page_bytes):
    monkeypatch.setattr(service, "PAGE_BYTES", page_bytes)
    monkeypatch.setattr(service, "FIRST_READ_KEYS", 2)
    rng, model, name = random.Random(page_bytes), {}, family.name
    keys = [b"", b"\0", b"a", b"ab", b"b", b"c", b"\xff", b"\xff\xff"]
    for _ in range(20):
        key, value = rng.choice(keys), rng.choice([b"", b"1", b"2" * 999, None])
        if value is None:
            served.Delete(family=name, key=key)
            model.pop(key, None)
        else:
            served.Put(family=name, key=key, value=value)
            model[key] = value
        wanted = rng.choices(keys, k=rng.randrange(7))
        results = served.Get(family=name, keys=wanted).results
        assert [result.value if result.found else None for result in results] == list(map(model.get, wanted))

        start, end = sorted(rng.choices(keys, k=2))
        prefix, limit = rng.choice([b"", b"", b"a"]), rng.choice([0, 2, 2**64 - 1])
        reverse, keys_only = rng.choices([False, True], k=2)
        inside = [key for key in model if start <= key and (not end or key < end) and key.startswith(prefix)]
        expected = [(key, b"" if keys_only else model[key]) for key in sorted(inside, reverse=reverse)]
        options = {"prefix": prefix, "limit": limit, "reverse": reverse, "keys_only": keys_only}
        pages = served.Scan(family=name, start_key=start, end_key=end, **options)
        assert [(pair.key, pair.value) for page in pages for pair in page.pairs] == expected[: limit or None]
    assert dict(family.scan()) == model


def test_a_version_never_comes_back(served, db):
    first = served.Put(key=b"v", value=b"1", expected_version=0, ttl_ms=600_000).version
    assert 0 < db.ttl(b"v") <= 601_000
    assert served.Get(keys=[b"v"], with_version=True).results[0].version == first
    served.Delete(key=b"v", expected_version=first)
    db.put(b"v", b"1")
    for method, version in itertools.product((served.Put, served.Delete), (0, first)):
        with fails("ABORTED", "has version"):
            method(key=b"v", expected_version=version)
    assert db.get(b"v") == b"1"


def test_a_transaction_writes_all_or_nothing(served, db, family):
    db.put(b"t", b"")
    conditions = [{"key": b"t", "value_equals": b""}, {"family": family.name, "key": b"t", "exists": False}]
    writes = [{"key": b"t", "delete": True}, {"family": family.name, "key": b"t", "put": b"", "ttl_ms": 600_000}]
    response = served.Txn(conditions=[*conditions, {"key": b"missing", "value_equals": b""}], writes=writes)
    assert response == pb.TxnResponse(failed_conditions=[2])
    with fails("INVALID_ARGUMENT"):
        served.Txn(writes=[*writes, {"key": bytes(70_000), "put": b""}])
    assert served.Txn(conditions=conditions, writes=writes).succeeded
    assert (db.get(b"t"), family.get(b"t")) == (None, b"")
    assert family.ttl(b"t")


def test_conditions_on_unwritten_keys_exclude_each_other(served):
    def claim(own, other):
        return served.Txn(conditions=[{"key": other, "exists": False}], writes=[{"key": own, "put": b""}]).succeeded

    with ThreadPoolExecutor(2) as pool:
        for number in range(10):
            keys = [b"a-skew%d" % number, b"z-skew%d" % number]
            assert sum(pool.map(claim, keys, keys[::-1])) == 1


def test_a_condition_on_a_version_notices_a_write_of_the_same_value(served, db):
    def touch(own, other, version):
        conditions = [{"key": other, "version_equals": version}]
        return served.Txn(conditions=conditions, writes=[{"key": own, "put": b"same"}]).succeeded

    keys = [b"a-fence", b"z-fence"]
    assert touch(*keys, 0)
    assert not touch(*keys[::-1], 0)
    db.put(keys[1], b"same")
    with ThreadPoolExecutor(2) as pool:
        for _ in range(10):
            versions = [db.get_versioned(key)[1] for key in keys]
            assert sum(pool.map(touch, keys[::-1], keys, versions)) == 1


def test_a_transaction_whose_condition_holds_succeeds_beside_other_writes(served):
    def put():
        while not over.is_set():
            served.Put(key=b"hot", value=os.urandom(8))

    over = threading.Event()
    served.Put(key=b"hot")
    requests = [
        pb.TxnRequest(conditions=[{"key": b"hot", "exists": True}], writes=[{"key": key, "put": os.urandom(8)}])
        for key in [b"hot", b"hot", b"other"] * 20
    ]
    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(put) for _ in range(4)]
        try:
            calls = [served.stub.Txn.future(request, timeout=60) for request in requests]
            assert all(call.result().succeeded for call in calls)
        finally:
            over.set()
    assert not any(writer.exception() for writer in writers)


def test_a_put_keeps_the_time_to_live(served, family):
    def get(**options):
        return served.Get(family=family.name, keys=[b"k"], with_ttl=True, **options).results[0]

    put = partial(served.Put, family=family.name, key=b"k", keep_ttl=True)
    assert get() == pb.GetResult(ttl_ms=0)
    family.put(b"k", b"1", ttl_ms=600_000)
    first = get(with_version=True)
    put(value=b"2", expected_version=first.version)
    with fails("ABORTED"):
        put(value=b"3", expected_version=first.version)
    assert get().value == b"2"
    assert 500_000 < get().ttl_ms <= 601_000
    family.clear()
    put(value=b"4")
    assert get() == pb.GetResult(found=True, value=b"4", ttl_ms=0)
    family.put(b"k", b"5", ttl_ms=1)
    until(lambda: not get().found)
    put(value=b"6")
    assert get() == pb.GetResult(found=True, value=b"6", ttl_ms=0)


@long
@pytest.mark.parametrize("target", ["cluster"], indirect=True)
def test_the_versions_and_expiry_times_of_many_keys_share_their_messages(served, db):
    def messages():
        return sum(stream.messages_sent for stream in served.store.backend.sender.pool._streams.values())

    keys = [b"%s-many%d" % (side, number) for side in (b"a", b"z") for number in range(50)]
    db.put_many(dict.fromkeys(keys[::2], b"1"), ttl=timedelta(minutes=10))
    db.put_many(dict.fromkeys(keys[1::2], b"1"))
    conditions = [{"key": key, "version_equals": db.get_versioned(key)[1]} for key in keys]
    writes = [{"key": key, "put": b"2", "keep_ttl": True} for key in keys[25:75]]
    before = messages()
    assert served.Txn(conditions=conditions, writes=writes).succeeded
    assert messages() - before < 40
    assert [db.ttl(key) is None for key in keys] == [False, True] * 50
    assert served.Txn(conditions=conditions).failed_conditions == list(range(25, 75))


def test_ranges_are_deleted_in_a_created_family(served, db):
    served.CreateFamily(name="created")
    family = db.family("created")
    family.put_many(dict.fromkeys([b"a", b"ab", b"b", b"c", b"d"], b""))
    served.CreateFamily(name="created")
    db.put(b"a", b"plain")
    for fields, left in (
        ({"prefix": b"a"}, [b"b", b"c", b"d"]),
        ({"start_key": b"c", "end_key": b"d"}, [b"b", b"d"]),
        ({"start_key": b"c"}, [b"b"]),
        ({"all": True}, []),
    ):
        served.DeleteRange(family="created", **fields)
        assert list(family.scan(values=False)) == left
    assert db.get(b"a") == b"plain"


def test_families_with_the_names_that_a_store_uses_can_be_used(served, db):
    served.CreateFamily(name="local")
    db.family("default", create=True)
    for name in ("local", "default"):
        served.Put(family=name, key=b"k", value=b"v")
        assert db.family(name).get(b"k") == b"v"


def test_a_family_may_be_dropped_and_created_again(served, db, family):
    served.Put(family=family.name, key=b"old")
    db.drop_family(family.name)
    other = db.family(f"{family.name}-other", create=True)
    again = db.family(family.name, create=True)
    served.Put(family=family.name, key=b"new")
    assert (dict(again.scan()), dict(other.scan())) == ({b"new": b""}, {})


def test_mistakes_get_their_status(served, db, monkeypatch):
    served.Get(keys=[b"k"], with_version=True)
    for name in ("missing", "lock", "nokv:versions"):
        with fails("NOT_FOUND"):
            served.Put(family=name, key=b"k")
    for call in (
        lambda: served.Get(keys=[b"k"] * 1025),
        lambda: served.Get(keys=[b"k", b"l"], with_version=True),
        lambda: served.Get(with_ttl=True),
        lambda: served.Put(key=b"k", ttl_ms=1, keep_ttl=True),
        lambda: served.DeleteRange(),
        lambda: served.DeleteRange(prefix=b"a", all=True),
        lambda: served.DeleteRange(start_key=b"b", end_key=b"a"),
        lambda: served.CreateFamily(),
        lambda: served.CreateFamily(name="lock"),
        lambda: served.Put(key=bytes(70_000)),
        lambda: served.Put(key=b"k", ttl_ms=2**64 - 1),
        lambda: served.Put(key=b"k", expected_version=2**64 - 1),
        lambda: served.Txn(conditions=[{"key": b"k"}]),
        lambda: served.Txn(writes=[{"key": b"k", "delete": False}]),
        lambda: list(served.Scan(start_key=b"b", end_key=b"a")),
        lambda: served.channel.unary_unary("/nokv.data.v1.Data/Put")(b"\xff"),
    ):
        with fails("INVALID_ARGUMENT"):
            call()
    with fails("OUT_OF_RANGE"):
        list(served.Watch(after=2**64 - 1))
    with fails("RESOURCE_EXHAUSTED"):
        served.Put(key=b"k", value=bytes(4 << 20))
    assert db.get(b"k") is None
    monkeypatch.setattr(service, "READ_BYTES_MAX", 1000)
    db.put(b"repeated", bytes(100))
    with fails("RESOURCE_EXHAUSTED", "fewer keys"):
        served.Get(keys=[b"repeated"] * 20)


def test_a_watch_does_not_keep_a_prefix_that_no_key_can_have(served):
    with fails("INVALID_ARGUMENT", "at most"):
        next(served.Watch(prefix=bytes(1 << 17)))


@long
@pytest.mark.parametrize("target", ["cluster"], indirect=True)
def test_a_cluster_refuses_an_oversized_key_at_once(served, target, family):
    with nokv.connect(target[1][1]) as without_routes, pytest.raises(nokv.UsageError, match="at most"):
        without_routes.get(bytes(5 << 20))
    for name, call in itertools.product(
        ("", family.name), (served.Watch, served.Scan, partial(served.Scan, reverse=True))
    ):
        with fails("INVALID_ARGUMENT", "at most"):
            next(call(family=name, prefix=b"k" * (3 << 20)))


@long
@pytest.mark.parametrize("target", ["cluster"], indirect=True)
def test_a_watch_that_cannot_begin_holds_up_no_write(served, monkeypatch):
    async def hang(*_arguments):
        asked.set()
        await asyncio.Event().wait()

    asked = threading.Event()
    monkeypatch.setattr(served.store.backend, "begin_watch", hang)
    watch = served.Watch()
    assert asked.wait(60)
    served.Put(key=b"k")
    assert not watch.done()


@long
def test_damaged_requests_never_reach_an_unexpected_error(served, family):
    rng, name = random.Random(1), family.name
    write = {"family": name, "key": b"fuzz", "ttl_ms": 2**40}
    requests = {
        "Get": pb.GetRequest(family=name, keys=[b"fuzz"], with_version=True),
        "Put": pb.PutRequest(**write, expected_version=2**62),
        "Txn": pb.TxnRequest(conditions=[{"key": b"fuzz", "exists": False}], writes=[write | {"put": b"v"}]),
    }
    for method, request in list(requests.items()) * 60:
        data = bytearray(request.SerializeToString())
        data[rng.randrange(len(data))] = rng.randrange(256)
        code = served.channel.unary_unary(f"/nokv.data.v1.Data/{method}").future(bytes(data)).code()
        assert code.name in ("OK", "INVALID_ARGUMENT", "NOT_FOUND", "ABORTED"), (method, data)


def changes_until(stream, last_key):
    """Return the responses of a watch up to the one that has a change of `last_key`."""
    responses = []
    for response in stream:
        responses.append(response)
        if any(change.key == last_key for change in response.changes):
            return responses


@pytest.mark.parametrize("page_bytes", [1, service.PAGE_BYTES])
def test_a_watch_resumes_from_every_position_on_another_server(served, target, family, monkeypatch, page_bytes):
    monkeypatch.setattr(service, "PAGE_BYTES", page_bytes)
    stream = served.Watch(family=family.name, prefix=b"w")
    responses = [next(stream)]
    family.put_many({b"w1": b"1", b"w2": b"2", b"w3": b"3", b"x": b"outside"})
    family.delete(b"w1")
    family.delete_range(b"w2", b"w4")
    family.put(b"w9", b"")
    responses += changes_until(stream, b"w9")
    left = [change for response in responses for change in response.changes]
    assert left[:3] == [pb.Change(kind=pb.CHANGE_KIND_PUT, key=b"w" + n, value=n) for n in (b"1", b"2", b"3")]
    assert left[3] == pb.Change(kind=pb.CHANGE_KIND_DELETE, key=b"w1")
    assert pb.Change(kind=pb.CHANGE_KIND_DELETE_RANGE, key=b"w2", end_key=b"w4") in left
    with contextlib.closing(Served(*target[1])) as second:
        for response in responses[:-1]:
            del left[: len(response.changes)]
            resumed = changes_until(second.Watch(family=family.name, prefix=b"w", after=response.position), b"w9")
            changes = [change for each in resumed for change in each.changes]
            assert changes[-len(left) :] == left
            assert len(changes) - len(left) <= 2  # Only the first changes of one commit may be repeated.


def test_the_position_of_a_quiet_watch_advances(served, db, monkeypatch):
    for name in ("gateways.grpc.service.PROGRESS_S", "client.txn.feed.RENEW_S"):
        monkeypatch.setattr(f"nokv.{name}", 0.05)
    stream = served.Watch(prefix=b"quiet")
    first = next(stream).position
    db.put(b"elsewhere", b"")
    assert any(response.position > first for response in stream)


def test_watches_are_limited_and_scans_wait_for_their_turn(served, family, monkeypatch):
    monkeypatch.setattr(server_module, "SERVER_STREAMS_MAX", 1)
    monkeypatch.setattr(served.server, "_scan_slots", asyncio.Semaphore(1))
    stream = served.Watch()
    next(stream)
    with fails("RESOURCE_EXHAUSTED", "too many watches"):
        next(served.Watch())
    fill(family)
    first = served.Scan(family=family.name)
    next(first)
    waiting = [served.Scan(family=family.name, limit=1) for _ in range(3)]
    until(lambda: served.open("streams") == 5)
    first.cancel()
    assert [len(list(scan)) for scan in waiting] == [1, 1, 1]
    stream.cancel()
    until(lambda: served.open("streams") == 0)
    next(served.Watch())


def test_one_connection_may_carry_the_streams_of_many_clients(served, monkeypatch):
    async def endless(_request):
        yield pb.ScanResponse()
        await asyncio.Event().wait()

    monkeypatch.setattr(served.server._service, "Scan", endless)
    streams = [call(prefix=b"none") for call in (served.Watch, served.Scan) for _ in range(300)]
    for stream in streams:
        next(stream)
    assert served.open("streams") == 600


def fill(family):
    """Write more than a client buffers, with one pair for each response. Return the number of pairs."""
    for number in range(64):
        family.put(b"%02d" % number, bytes(service.PAGE_BYTES))
    return 64


@long
def test_a_scan_has_time_for_each_response_that_its_client_has_buffered(served, family, monkeypatch):
    monkeypatch.setattr(server_module, "SCAN_STALL_S", 1.0)
    count = fill(family)
    scan = served.Scan(family=family.name)
    first = list(itertools.islice(scan, 20))
    time.sleep(1.5)  # The server cannot tell this from a program that works through a buffer.
    assert len([*first, *scan]) == count


async def test_one_stream_goes_on_in_each_iteration_of_the_loop():
    server, written = DataServer(None, ""), asyncio.Queue()
    call = SimpleNamespace(write=written.put)
    streams = [asyncio.create_task(server._send(call, bytes(service.PAGE_BYTES))) for _ in range(16)]
    for iteration in range(16):
        await asyncio.sleep(0)
        assert sum(stream.done() for stream in streams) <= iteration
    await asyncio.gather(*streams)


def test_health_follows_the_database(target, monkeypatch):
    async def hang(_key):
        await asyncio.Event().wait()

    monkeypatch.setattr(health, "CHECK_S", 0.01)
    with contextlib.closing(Served(*target[1])) as served:
        stub = HealthStub(served.channel)
        reports = stub.Watch(HealthCheckRequest(service=server_module.SERVICE), timeout=60)
        assert next(reports).status == HealthCheckResponse.SERVING
        with monkeypatch.context() as outage:
            outage.setattr(health, "ANSWER_S", 0.01)
            outage.setattr(served.store, "get", hang)
            assert next(reports).status == HealthCheckResponse.NOT_SERVING
            assert stub.Check(HealthCheckRequest()).status == HealthCheckResponse.SERVING
        assert next(reports).status == HealthCheckResponse.SERVING


def test_a_stop_ends_watches_and_lets_scans_finish(served, family, monkeypatch):
    monkeypatch.setattr(server_module, "STOP_GRACE_S", 60)
    count = fill(family)
    scan, watch = served.Scan(family=family.name), served.Watch(prefix=b"none")
    first, _ = next(scan), next(watch)
    with ThreadPoolExecutor(1) as pool:
        stopped = pool.submit(served.run, served.server.stop())
        with fails("UNAVAILABLE", "stops"):
            list(watch)
        with fails("UNAVAILABLE", "connect"):  # The client has left the old connection.
            served.Put(key=b"late")
        assert len([first, *scan]) == count
        served.channel.close()
        stopped.result()


@pytest.mark.parametrize(
    ("number", "status"), [(errno.ENOSPC, "RESOURCE_EXHAUSTED"), (errno.EIO, "FAILED_PRECONDITION")]
)
def test_a_write_that_finds_no_room_in_the_log_is_refused(tmp_path, monkeypatch, number, status):
    def refuse(*_arguments):
        raise errors.ReadOnly("no new WAL segment", cause=os.strerror(number))

    with contextlib.closing(Served(str(tmp_path / "data"), [])) as served, monkeypatch.context() as full:
        full.setattr("nokv.engine.shared.member.Member.make_room_alone", refuse)
        with fails(status):
            served.Put(key=b"k", value=bytes(3 << 20))
        with fails(status):
            served.Txn(writes=[{"key": b"k", "put": bytes(3 << 20)}])
        assert not served.Get(keys=[b"k"]).results[0].found


@long
def test_readers_that_take_nothing_cost_bounded_memory(served, family, monkeypatch):
    monkeypatch.setattr(server_module, "SCAN_STALL_S_MAX", 2.0)
    monkeypatch.setattr(connection, "READ_SLOTS", 4)
    family.put_many({b"a%03d" % number: b"" for number in range(160)})  # Small pairs make a scan read further ahead.
    holder = served.Watch(family=family.name, prefix=b"none")
    requests = [("Watch", pb.WatchRequest(family=family.name, after=next(holder).position))]
    for number in range(192):
        family.put(b"b%03d" % number, bytes(256 << 10))  # 48 MiB in all
    requests += [("Scan", pb.ScanRequest(family=family.name))]
    requests += [("Get", pb.GetRequest(family=family.name, keys=[b"b000"]))] * 192
    core = Core(None, message_bytes_max=1 << 20)
    for method, request in requests:
        headers = [(":method", "POST"), (":path", f"/nokv.data.v1.Data/{method}"), ("content-type", "application/grpc")]
        core.send_message(core.begin(None, encode_headers(headers)), request.SerializeToString(), last=True)
    tracemalloc.start()
    try:
        with socket.create_connection(split_address(served.server.address)) as silent:
            silent.sendall(core.take())
            until(lambda: served.open("failures").get("deadline_exceeded"), "the stalled scan has ended")
            assert served.Get(family=family.name, keys=[b"b000"]).results[0].found
            assert tracemalloc.get_traced_memory()[1] < 40 << 20
    finally:
        tracemalloc.stop()
    until(lambda: (served.open("calls"), served.open("streams")) == (0, 1))


@pytest.mark.parametrize("error", [errors.Indeterminate("no answer"), errors.ReadOnly("no sync", cause="EIO"), None])
def test_an_unknown_outcome_is_never_unavailable(served, monkeypatch, error):
    """Without an error, the write is still waiting when the server stops."""

    async def put(*_arguments, **_options):
        if error is not None:
            raise error
        await asyncio.Event().wait()

    monkeypatch.setattr(served.store, "put", put)
    monkeypatch.setattr(server_module, "STOP_GRACE_S", 0)
    monkeypatch.setattr(server_module, "CONNECTION_REQUEST_BYTES_MAX", 1)
    call = served.stub.Put.future(pb.PutRequest(key=b"k"))
    if error is None:
        until(lambda: served.open("calls"))
        with fails("RESOURCE_EXHAUSTED", "unanswered"):
            served.Put(key=b"k")
        served.run(served.server.stop())
    assert call.code() is grpc.StatusCode.UNKNOWN
    assert ("nokv-error", "indeterminate") in call.trailing_metadata()


def test_writes_keep_the_indexes_of_a_declared_family(served, db, family):
    name = family.name
    people = declared.fill(db, name)

    def record(number, **fields):
        value = json.dumps({"id": number, "name": f"new {number}", "city": "Bern", **fields}).encode()
        return {"family": name, "key": encode_int(number), "value": value}

    def write(fields):
        return {"family": name, "key": fields["key"], "put": fields["value"]}

    served.Put(**record(1), keep_ttl=True)
    served.Put(**record(2))
    served.Put(**record(3), ttl_ms=3_600_000)
    served.Put(**record(100), expected_version=0)
    assert served.Txn(writes=[write(record(4, name="person 5")), write(record(5, name="person 4"))]).succeeded
    served.Delete(family=name, key=encode_int(2))
    served.DeleteRange(family=name, start_key=encode_int(10), end_key=encode_int(20))
    for status, text, fields in (
        ("ALREADY_EXISTS", "person 7", record(6, name="person 7")),
        ("INVALID_ARGUMENT", "city", record(6, city=7)),
    ):
        with fails(status, text):
            served.Put(**fields)
        with fails(status, text):
            served.Txn(writes=[write(record(8)), write(fields)])
    assert list(people.index("city").scan(prefix="Bern", values=False)) == [1, 3, 4, 5, 100]
    declared.assert_sound(db, name)

    def during_the_upgrade(_done):
        with fails("FAILED_PRECONDITION", "being upgraded"):
            served.Put(**record(6))
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        db.declare(name, key="id", value=declared.Person, version=2, upgrade={2: dict}, progress=during_the_upgrade)

    for call in (
        partial(served.Get, keys=[b"d" + name.encode()]),
        partial(served.Put, key=b"k"),
        partial(served.DeleteRange, all=True),
        lambda family: list(served.Scan(family=family)),
        lambda family: next(served.Watch(family=family)),
        lambda family: served.Txn(writes=[{"family": family, "key": b"k", "delete": True}]),
    ):
        with fails("NOT_FOUND"):
            call(family=RECORDS_FAMILY)
    with fails("INVALID_ARGUMENT"):
        served.CreateFamily(name=RECORDS_FAMILY)
