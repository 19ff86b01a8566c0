"""A stock grpcio client, generated from `proto/`, can call every service over our own HTTP/2 server.

The etcd services are served under etcd's method paths, and are tested with etcd's clients instead. The service of
`nokv grpc` is tested by the other files of this folder.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True), pytest.mark.timeout(180)]
ROOT = Path(__file__).resolve().parents[3]
# Statuses that the handlers give on purpose. A transport fault shows as UNIMPLEMENTED, INTERNAL, UNKNOWN or a timeout.
HANDLED = {"OK", "INVALID_ARGUMENT", "NOT_FOUND", "FAILED_PRECONDITION"}


def generate_stubs(directory: Path) -> None:
    subprocess.run([sys.executable, ROOT / "scripts/dev/gen_proto.py", "--out", directory], check=True)
    (directory / "nokv/__init__.py").touch()
    (directory / "nokv/pb/__init__.py").touch()


def declared_methods() -> set[str]:
    text = "".join(
        path.read_text() for path in (ROOT / "proto/nokv/pb").glob("*.proto") if path.stem not in ("etcd", "data")
    )
    services = re.findall(r"^service (\w+) \{(.*?)^\}", text, re.MULTILINE | re.DOTALL)
    return {f"{service}.{method}" for service, body in services for method in re.findall(r"rpc (\w+)\(", body)}


def test_a_stock_grpc_client_can_call_every_method(tmp_path: Path) -> None:
    stubs = tmp_path / "stubs"
    generate_stubs(stubs)
    cluster = LocalCluster.create(tmp_path / "cluster", meta_roots=1, coordinators=1, stores=1)
    try:
        first_start(cluster, [(1, 101)])
        addresses = [cluster.get(name).address for name in ("meta-root-1", "coordinator-1", "store-1")]
        with nokv.connect(addresses[1], timeout_s=30) as db:
            db.put(b"ready", b"")  # waits until the region has a leader and a route
            client = [sys.executable, Path(__file__).with_name("stock_grpc_client.py"), stubs, *addresses]
            done = subprocess.run(client, capture_output=True, text=True, timeout=120)
            assert done.returncode == 0, done.stderr
            assert db.get(b"k") == b"value"
    finally:
        cluster.stop_all()
    found = json.loads(done.stdout)
    assert all(Path(module).is_relative_to(stubs) for module in found["modules"]), (
        "the client used the package's own code"
    )
    assert (found["store_address"], found["hosted"], found["root_leader"]) == (addresses[2], True, 1)
    assert found["errors"] == ["", ""] and found["commit_ts"] > 0
    assert bytes.fromhex(found["get_results"]) == b"\x01\x03\x01\x01\x05value"
    assert found["statuses"].keys() == declared_methods()
    assert {method: status for method, status in found["statuses"].items() if status not in HANDLED} == {}
