"""The operator pages of the client port, and behaviour that can be tested only on our server."""

import asyncio
import datetime
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

import nokv
from nokv.cluster.metaroot.server import ServerPorts
from nokv.gateways.etcd.front.json_gateway import ROUTES
from nokv.gateways.etcd.server import EtcdConfig, EtcdServer
from nokv.local.cluster import free_ports
from nokv.local.etcd import EtcdThread
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.certificates import init_ca, issue
from nokv.rpc.etcd import METHODS
from nokv.rpc.roles import Role
from nokv.rpc.tls import Tls
from tests.e2e.etcd_clients.contenders import wait_for_contenders
from tests.e2e.etcd_clients.programs import ask
from tests.support.etcd_peer import OPTIONS, connected

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with EtcdThread(tmp_path_factory.mktemp("etcd")) as ours:
        yield ours.address


def test_every_metric_has_a_name_and_a_type_of_etcd(both: tuple[str, str]) -> None:
    for address in both:
        with connected(address) as stub, pytest.raises(grpc.RpcError):
            for key in (b"a", b"b", b""):
                stub.Put(pb.PutRequest(key=key))
    ours, theirs = ({line.removesuffix(".0") for line in ask(one, "/metrics")[1].splitlines()} for one in both)
    kept = ("# TYPE", "etcd_server_has_leader", "etcd_mvcc_put_total", "etcd_debugging_mvcc_keys_total")
    compared = {line for line in ours if line.startswith(kept) or '"Put"' in line}
    timing = {line for line in compared if "grpc_server_handling_seconds" in line}  # etcd needs --metrics=extensive
    assert timing
    compared -= timing
    assert len(compared) > 30 and not compared - theirs


def test_health_tells_of_alarms(address: str) -> None:
    ours = {"nokv": nokv.__version__, "nokv_formats": "etcd-v1"}
    assert ask(address, "/version") == (200, {"etcdserver": "3.5.24", "etcdcluster": "3.5.0", **ours})
    for action, expected in (("ACTIVATE", (503, "false", "ALARM NOSPACE")), ("DEACTIVATE", (200, "true", ""))):
        ask(address, "/v3/maintenance/alarm", {"action": action, "memberID": 1, "alarm": "NOSPACE"})
        status, said = ask(address, "/health")
        assert (status, said["health"], said["reason"]) == expected
        assert ask(address, "/health?exclude=NOSPACE")[0] == ask(address, "/readyz")[0] == 200


def test_a_member_without_a_leader_lives_but_is_not_ready(tmp_path: Path) -> None:
    peers = {number: f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    with EtcdThread(tmp_path, address=peers[1], peers=peers):
        paths = ("/health", "/readyz", "/health?serializable=true", "/livez", "/metrics")
        assert [ask(peers[1], path)[0] for path in paths] == [503, 503, 200, 200, 200]


def test_every_method_has_a_route_and_a_description(address: str) -> None:
    assert set(ROUTES.values()) == set(METHODS.values())
    with grpc.insecure_channel(address, OPTIONS) as channel:
        health = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        assert health.status == health.SERVING
        described = ProtoReflectionDescriptorDatabase(channel)
        services = map(DescriptorPool(described).FindServiceByName, described.get_services())
        paths = {f"/{service.full_name}/{method.name}" for service in services for method in service.methods}
    assert paths > {method.path for method in METHODS.values()}


def test_refusals(address: str) -> None:
    assert ask(address, "/v3/kv/put", {"key": "aw=="}, Origin="http://a.example")[0] == 403
    assert "v2 API is not supported" in ask(address, "/v2/keys/a")[1]
    assert ask(address, "/v3/watch", Upgrade="websocket")[0] == 501
    assert ask(address, "/v3/kv/range", {"key": "aw==", "sort_order": "\ud800"})[0] == 400
    deep = b'{"success":[{"request_txn":' * 200 + b"{}" + b"}]}" * 200
    for body in (b"[" * 100_000, deep, b"{}{}", b"\xff", {"success": [{}] * 20_000}, b'{"compare":[{"target":[]}]}'):
        assert ask(address, "/v3/kv/txn", body)[0] == 400


def test_a_waiter_whose_lease_has_ended_does_not_win(address: str) -> None:
    with connected(address) as stub:
        held = stub.Lock(pb.LockRequest(name=b"door"))
        stub.LeaseGrant(pb.LeaseGrantRequest(ID=7, TTL=600))
        waiter = stub.Lock.future(pb.LockRequest(name=b"door", lease=7))
        wait_for_contenders(address, "door", 2)
        assert not waiter.done()
        stub.LeaseRevoke(pb.LeaseRevokeRequest(ID=7))
        stub.Unlock(pb.UnlockRequest(key=held.key))
        assert waiter.details() == "mutex: session is expired"


@pytest.mark.long(ci=True)
def test_a_waiter_gets_only_the_answer_to_its_own_call(address: str) -> None:
    with connected(address) as stub:
        held = stub.Lock(pb.LockRequest(name=b"gate"))
        for _ in range(20):
            waiter = stub.Lock.future(pb.LockRequest(name=b"gate"), timeout=30)
            wait_for_contenders(address, "gate", 2)
            stub.Put(pb.PutRequest(key=held.key, ignore_lease=True))  # an event that does not end the wait
            assert not waiter.done()
            stub.Unlock(pb.UnlockRequest(key=held.key))
            held = waiter.result()
            assert held.key.startswith(b"gate/")


@pytest.mark.long(ci=True)
async def test_the_role_of_a_certificate_holds_over_https(tmp_path: Path) -> None:
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path / "ca", now=now)
    issue(tmp_path / "ca", "node", ["127.0.0.1"], now=now)
    issue(tmp_path / "ca", "reader", role=Role.READER, now=now)
    config = EtcdConfig(1, "127.0.0.1:0", str(tmp_path / "data"))
    server = EtcdServer(config, ports=ServerPorts.over(Tls(tmp_path / "ca" / "node")))

    def denied(name: str, route: str) -> bool:
        context = Tls(tmp_path / "ca" / name).client_context()
        context.set_alpn_protocols(["http/1.1"])
        with closing(HTTPSConnection(server.address, context=context, timeout=60)) as connection:
            connection.request("POST", f"/v3/{route}", b'{"key": "aw=="}')
            return b"permission denied" in connection.getresponse().read()

    await server.start()
    try:
        for route in ("kv/range", "kv/put", "lock/unlock", "election/campaign", "maintenance/snapshot"):
            assert not await asyncio.to_thread(denied, "node", route)
            assert await asyncio.to_thread(denied, "reader", route) == (route != "kv/range")
    finally:
        await server.stop()
