"""One server on real ports and a real disk: its directory, its options, its limits, and TLS."""

import datetime
import runpy
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest

import nokv
from nokv.backup.opening import require_readable
from nokv.cluster.metaroot.server import ServerPorts
from nokv.errors import Locked, ModeError, NoKVError, PreconditionFailed
from nokv.gateways.etcd.core.commands import encode
from nokv.gateways.etcd.core.dump import Change, Dump
from nokv.gateways.etcd.errors import KEY_BYTES_MAX
from nokv.gateways.etcd.member.directory import load_directory
from nokv.gateways.etcd.member.peers import Introduction
from nokv.gateways.etcd.server import EtcdConfig, EtcdServer
from nokv.local.cluster import LocalCluster, free_ports
from nokv.local.etcd import EtcdThread
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.certificates import init_ca, issue
from nokv.rpc.etcd import EtcdStub
from nokv.rpc.http2.status import RpcError
from nokv.rpc.tls import load_tls
from nokv.rpc.transport import open_channel
from tests.e2e.helpers.commands import call
from tests.support.etcd_peer import connected

PUT, GET = pb.PutRequest(key=b"k", value=b"v"), pb.RangeRequest(key=b"k")
IMPORTED = Dump(9, 0, [Change(5, 0, b"k", False, b"v", 5, 1)])


def addresses(count: int) -> dict[int, str]:
    return {number: f"127.0.0.1:{port}" for number, port in enumerate(free_ports(count), 1)}


async def ask_as_member(channel: Any) -> None:
    await channel.unary_unary("/nokv.v1.EtcdMember/Ask", bytes, bytes)(
        encode(Introduction(9, "127.0.0.1:1", "")), timeout=30
    )


def test_the_longest_key(nokv_etcd: EtcdThread) -> None:
    key = b"k" * KEY_BYTES_MAX
    with connected(nokv_etcd.address) as stub:
        lease = stub.LeaseGrant(pb.LeaseGrantRequest(TTL=100)).ID
        for value in (b"1", b"2"):
            stub.Put(pb.PutRequest(key=key, value=value, lease=lease))
        assert stub.Range(pb.RangeRequest(key=key, range_end=key + b"\0", revision=2)).kvs[0].value == b"1"
        with pytest.raises(grpc.RpcError, match="longer than 65000 bytes"):
            stub.Put(pb.PutRequest(key=key + b"k"))


def test_a_directory_serves_only_its_own_member(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with EtcdThread(data) as server, connected(server.address) as stub:
        stub.Put(PUT)
        with pytest.raises(Locked):
            EtcdThread(data)
    with pytest.raises(ModeError, match="nokv etcd --workdir"):
        nokv.open(data)
    with pytest.raises(ModeError, match="belongs to nokv etcd"):
        require_readable(str(data), write=False)
    nokv.open(tmp_path / "embedded").close()
    for place, options, text in (
        (data, {"node_id": 2}, "belongs to member 1"),
        (data, {"peers": addresses(3)}, "never added"),
        (tmp_path / "embedded", {}, "not a member's"),
        (tmp_path / "new", {"peers": addresses(2)}, "1, 3 or 5"),
    ):
        with pytest.raises(NoKVError, match=text):
            EtcdThread(place, **options)
    with EtcdThread(data.rename(tmp_path / "moved")) as server, connected(server.address) as stub:
        assert stub.Range(GET).kvs[0].value == b"v"
        assert stub.MemberList(pb.MemberListRequest()).members[0].clientURLs == [f"http://{server.address}"]


def test_an_interrupted_import_is_not_served(tmp_path: Path) -> None:
    def interrupted() -> Iterator[Change]:
        yield Change(2, 0, b"half", False, bytes(2 << 20), 2, 1)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        load_directory(str(tmp_path), Dump(9, 0, interrupted()))
    with pytest.raises(PreconditionFailed, match="did not finish"):
        EtcdThread(tmp_path)
    load_directory(str(tmp_path), IMPORTED)
    with EtcdThread(tmp_path) as server, connected(server.address) as stub:
        assert [kv.key for kv in stub.Range(pb.RangeRequest(key=b"\0", range_end=b"\0")).kvs] == [b"k"]
    with pytest.raises(PreconditionFailed, match="belongs to member 1"):
        load_directory(str(tmp_path), IMPORTED)


async def test_founders_need_the_same_imported_data(tmp_path: Path) -> None:
    peers = addresses(3)

    async def start(node_id: int, name: str, *, imported: bool = True) -> EtcdServer:
        if imported:
            load_directory(str(tmp_path / name), IMPORTED)
        server = EtcdServer(EtcdConfig(node_id, "127.0.0.1:0", str(tmp_path / name), peers))
        stack.push_async_callback(server.stop)
        await server.start()
        return server

    async with AsyncExitStack() as stack:
        first, _, odd = await start(1, "a"), await start(2, "b"), await start(3, "empty", imported=False)
        await first.node.until(lambda: "member 3 starts with other data" in first.waits_for(), 60)
        await odd.stop()
        async with open_channel((await start(3, "c")).address) as channel:
            assert (await EtcdStub(channel).Put(PUT)).header.revision == 10
            with pytest.raises(RpcError, match="UNIMPLEMENTED"):  # the members have ports of their own
                await ask_as_member(channel)


async def test_certificates_give_roles_and_user_names(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ca, now = tmp_path / "ca", datetime.datetime.now(datetime.UTC)
    init_ca(ca, now=now)
    issue(ca, "member", ["127.0.0.1"], now=now)
    config = EtcdConfig(1, "127.0.0.1:0", str(tmp_path / "data"))
    server = EtcdServer(config, ports=ServerPorts.over(load_tls(str(ca / "member"))))
    async with AsyncExitStack() as stack:
        await server.start()
        stack.push_async_callback(server.stop)
        channels = [await stack.enter_async_context(open_channel(server.address))]
        for name, role in (("ann", "reader"), ("bob", "writer"), ("root", "admin")):
            issue(ca, name, role=role, now=now)
            channels.append(await stack.enter_async_context(open_channel(server.address, load_tls(str(ca / name)))))
        plain, reader, writer, root = map(EtcdStub, channels)
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            await plain.Range(GET, timeout=30)
        await writer.Put(PUT)
        assert (await reader.Txn(pb.TxnRequest(success=[{"request_range": GET}]))).responses[0].response_range.count
        hidden = pb.TxnRequest(failure=[{"request_txn": {"success": [{"request_put": PUT}]}}])
        user = pb.AuthUserAddRequest(name="root", options={"no_password": True})
        for method, request in (
            (reader.Put, PUT),
            (reader.Txn, hidden),
            (writer.UserAdd, user),
            (ask_as_member, channels[3]),
        ):
            with pytest.raises(RpcError, match="PERMISSION_DENIED"):
                await method(request)
        await root.UserAdd(user)
        await root.UserGrantRole(pb.AuthUserGrantRoleRequest(user="root", role="root"))
        await root.AuthEnable(pb.AuthEnableRequest())
        await root.Put(PUT)
        with pytest.raises(RpcError, match="PERMISSION_DENIED"):
            await writer.Put(PUT)
        with pytest.raises(RpcError, match="authentication failed"):
            await writer.Authenticate(pb.AuthenticateRequest(name="root"))
        (line,) = (message for message in caplog.messages if "refused a login" in message)
        assert "127.0.0.1" in line and "'root'" in line


def test_the_example_of_the_manual(nokv_etcd: EtcdThread, tmp_path: Path) -> None:
    page = (Path(__file__).resolve().parents[4] / "docs/guide/etcd.md").read_text()
    example = tmp_path / "example.py"
    example.write_text(page.split("## Inside a test")[1].split("```")[1].removeprefix("python"))
    runpy.run_path(str(example))["test_greeting"](nokv_etcd)


@pytest.mark.parametrize("command", ["root status --dir", "cluster up --dashboard --detach --dir", "get k --dir"])
def test_a_cluster_of_only_etcd_members_says_so(tmp_path: Path, command: str) -> None:
    cluster = LocalCluster.describe_new(tmp_path / "c", [])
    cluster.add_etcd(1)
    try:
        done = call(*command.split(), cluster.directory)
        assert LocalCluster.load(cluster.directory).get("etcd-1").state != "running"
    finally:
        LocalCluster.load(cluster.directory).stop_all()
    assert done.returncode == 2 and f"etcd://{cluster.get('etcd-1').address}" in done.stderr


def test_the_files_of_an_installer_stay_in_the_directory(tmp_path: Path) -> None:
    paths = [tmp_path / name for name in ("config", "name", "snapshots/monday.db", "wal/note", "root/note")]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_text("mine")
    for _ in range(2):
        with EtcdThread(tmp_path) as server, connected(server.address) as stub:
            stub.Put(PUT)
    assert {path.read_text() for path in paths} == {"mine"}


async def test_refused_certificates_are_logged_at_a_limited_rate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    now = datetime.datetime.now(datetime.UTC)
    for name in ("ours", "other"):
        init_ca(tmp_path / name, now=now)
        issue(tmp_path / name, "one", ["127.0.0.1"], now=now)
    (tmp_path / "other/one/ca.crt").write_bytes((tmp_path / "ours/ca.crt").read_bytes())
    ports = ServerPorts.over(load_tls(tmp_path / "ours/one"))
    server = EtcdServer(EtcdConfig(1, "127.0.0.1:0", str(tmp_path / "data")), ports=ports)
    await server.start()
    try:
        for _ in range(3):
            async with open_channel(server.address, load_tls(tmp_path / "other/one")) as channel:
                with pytest.raises(RpcError):
                    await ask_as_member(channel)
    finally:
        await server.stop()
    (line,) = [line for line in caplog.messages if "handshake" in line]
    assert "127.0.0.1" in line and "certificate" in line
