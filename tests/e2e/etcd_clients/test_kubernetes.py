"""Tests with Kubernetes.

The quick test replays an API server's requests against NoKV and etcd. The long ones run the real programs
(conda-forge's kubernetes-server, on PATH), and check that they send no kind of request that the replay lacks.
"""

import datetime
import json
import queue
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import grpc
import pytest
from google.protobuf.json_format import MessageToJson

from nokv.gateways.etcd.services.gate import Gate
from nokv.local.cluster import free_ports
from nokv.local.etcd import EtcdThread
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.certificates import init_ca, issue
from nokv.rpc.etcd import EtcdStub
from nokv.rpc.roles import Role
from tests.e2e.etcd_clients.kubernetes import MAPS, Kubernetes, run_a_deployment, running, until, work_with_objects
from tests.e2e.etcd_clients.programs import comparable
from tests.support.etcd_peer import connected

pytestmark = pytest.mark.e2e
needs_kubernetes = pytest.mark.skipif(not shutil.which("kube-apiserver"), reason="kube-apiserver is not installed")

PODS = {"key": b"/registry/pods/", "range_end": b"/registry/pods0"}
POD, COMPACTOR = b"/registry/pods/default/web", b"compact_rev_key"


def change(key: bytes, revision: int, value: bytes | None, lease: int = 0) -> pb.TxnRequest:
    """Return a transaction that creates (revision 0), updates or deletes (no value) a key."""
    put, delete = {"request_put": {"key": key, "value": value, "lease": lease}}, {"request_delete_range": {"key": key}}
    return pb.TxnRequest(
        compare=[{"key": key, "target": "MOD", "mod_revision": revision}],
        success=[put if value else delete],
        failure=[{"request_range": {"key": key}}] if revision else [],
    )


def replay(stub: EtcdStub) -> Iterator[Any]:
    # The start: version, health, and a list and a watch for each resource.
    assert re.fullmatch(r"3\.\d+\.\d+", stub.Status(pb.StatusRequest()).version)
    yield stub.Range(pb.RangeRequest(key=b"/registry/health"))
    yield (start := stub.Range(pb.RangeRequest(limit=10_000, **PODS)))
    since = {"start_revision": start.header.revision + 1, "prev_kv": True, **PODS}
    requests: queue.SimpleQueue[pb.WatchRequest | None] = queue.SimpleQueue()
    watch = stub.Watch(iter(requests.get, None), metadata=[("hasleader", "true")], timeout=60)

    def tell_watch(**request: Any) -> Any:
        requests.put(pb.WatchRequest(**request))
        return next(watch)

    yield tell_watch(create_request={"progress_notify": True, **since})
    # A create and an update, each with a conflict after it.
    for request in (change(POD, 0, b"k8s\0new"), change(POD, start.header.revision + 1, b"k8s\0changed")):
        yield from (updated := stub.Txn(request), next(watch), stub.Txn(request))
    # A paged list, while a key of its last page is deleted.
    for number in range(5):
        yield from (stub.Txn(change(b"/registry/pods/a/%d" % number, 0, b"k8s\0")), next(watch))
    yield (page := stub.Range(pb.RangeRequest(limit=2, **PODS)))
    listed = page.header.revision
    yield from (stub.Txn(change(POD, updated.header.revision, None)), next(watch))
    while page.more:
        yield (
            page := stub.Range(pb.RangeRequest(limit=2, revision=listed, **PODS | {"key": page.kvs[-1].key + b"\0"}))
        )
    for options in (PODS, PODS | {"count_only": True}, PODS | {"keys_only": True}, {"key": POD, "limit": 1}):
        yield stub.Range(pb.RangeRequest(**options))
    # An event with a lease. Then the cache asks how far its watch has come.
    lease = stub.LeaseGrant(pb.LeaseGrantRequest(TTL=3660)).ID
    yield (event := stub.Txn(change(b"/registry/events/e", 0, b"k8s\0", lease)))
    yield (event := stub.Txn(change(b"/registry/events/e", event.header.revision, b"k8s\0again", lease)))
    yield tell_watch(progress_request={})
    yield tell_watch(cancel_request={})
    # Two API servers compete for a compaction. The old list and the old watch fail after it.
    yield tell_watch(create_request={"key": COMPACTOR, "start_revision": event.header.revision + 1})
    claim = change(COMPACTOR, 1, b"%d" % event.header.revision)
    claim.compare[0].target, claim.compare[0].version = pb.Compare.VERSION, 0
    yield from (stub.Txn(claim), next(watch), stub.Txn(claim))
    yield stub.Compact(pb.CompactionRequest(revision=event.header.revision))
    with pytest.raises(grpc.RpcError) as refused:
        stub.Range(pb.RangeRequest(revision=listed, **PODS))
    yield refused.value.code(), refused.value.details()
    yield tell_watch(create_request=since)
    cancelled = next(watch)
    cancelled.ClearField("header")  # etcd reports revision 0 here, but our stream's revisions never decrease.
    yield cancelled
    requests.put(None)


def answers(address: str) -> list[Any]:
    with connected(address) as stub:
        return [one if isinstance(one, tuple) else comparable(MessageToJson(one)) for one in replay(stub)]


def test_the_requests_of_an_api_server_get_equal_answers(both: tuple[str, str]) -> None:
    ours, theirs = map(answers, both)
    assert ours == theirs


@pytest.fixture
def api(tmp_path: Path) -> Kubernetes:
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path / "ca", now=now)
    issue(tmp_path / "ca", "node", ["127.0.0.1"], now=now)
    issue(tmp_path / "ca", "apiserver", role=Role.WRITER, now=now)
    return Kubernetes(tmp_path, tmp_path / "ca" / "node")


@pytest.mark.long
@pytest.mark.timeout(600)
@needs_kubernetes
def test_a_real_api_server_sends_what_is_replayed(api: Kubernetes, monkeypatch: pytest.MonkeyPatch) -> None:
    shapes, parse = set(), Gate.parse

    def note(gate: Gate, kind: Any, data: bytes) -> Any:
        """The shape of a request is the names of the fields that it sets."""
        request = parse(gate, kind, data)
        shapes.add(" ".join([kind.__name__, *re.findall(r"^ *(\w+)", str(request), re.MULTILINE)]))
        return request

    monkeypatch.setattr(Gate, "parse", note)
    with EtcdThread(api.folder / "replayed") as etcd:
        answers(etcd.address)
    replayed = set(shapes)
    with EtcdThread(api.folder / "real") as etcd, api.apiserver(f"--etcd-servers=http://{etcd.address}"):
        work_with_objects(api)
        run_a_deployment(api)
    assert not shapes - replayed


@pytest.mark.long
@pytest.mark.timeout(600)
@needs_kubernetes
def test_kubernetes_on_three_members_with_tls_loses_the_leader(api: Kubernetes) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    peers = [f"--peer={number}={address}" for number, address in enumerate(addresses, 1)]
    client = api.folder / "ca" / "apiserver"
    options = [
        f"--etcd-cafile={client}/ca.crt",
        f"--etcd-certfile={client}/tls.crt",
        f"--etcd-keyfile={client}/tls.key",
    ]
    options.append("--etcd-servers=" + ",".join(f"https://{address}" for address in addresses))
    api.context.load_cert_chain(client / "tls.crt", client / "tls.key")
    https = build_opener(ProxyHandler({}), HTTPSHandler(context=api.context))
    with ExitStack() as stack:
        members = {}
        for name in "123":
            own = [f"--workdir={api.folder / name}", f"--node-id={name}", f"--tls-dir={api.identity}"]
            command = [sys.executable, "-m", "nokv.cli", "etcd", *own, *peers]
            members[name] = stack.enter_context(running(api.folder / f"{name}.log", *command))
        with api.apiserver(*options):
            work_with_objects(api)
            version = api.create("before")[1]["metadata"]["resourceVersion"]
            with api.response("GET", f"{MAPS}?watch=1&resourceVersion={version}") as watch:
                members[json.load(https.open(f"https://{addresses[0]}/v3/maintenance/status", b"{}"))["leader"]].kill()
                until(lambda: api.create("after")[0] in (201, 409), "writes go on")
                assert json.loads(watch.readline())["object"]["metadata"]["name"] == "after"
            run_a_deployment(api)
            kept = api.ask("GET", MAPS)[1]["items"]
        with api.apiserver(*options):
            assert api.ask("GET", MAPS)[1]["items"] == kept
