"""The examples of docs/guide/grpc.md with grpcurl and Node, on a directory and after its promotion, and the protos."""

import json
import os
import re
import shutil
import subprocess
import sys
import urllib.request
from importlib import resources
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_health.v1 import health_pb2, health_pb2_grpc

from nokv.pb import data_pb2 as pb
from nokv.pb.data_pb2_grpc import DataStub
from tests.e2e.grpc_api.servers import channel_to, fails, nokv_grpc, promoted
from tests.e2e.helpers.commands import ROOT, ok

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True), pytest.mark.timeout(300)]
BLOCKS = re.findall(r"(?ms)^```\w+\n(.*?)^```$", (ROOT / "docs/guide/grpc.md").read_text())


def block(text):
    (found,) = (each for each in BLOCKS if text in each)
    return found


def run(folder, *command):
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run_examples(folder, address, commands):
    port = address.rpartition(":")[2]
    (folder / "client.js").write_text(block("require(").replace("50051", port))
    output = run(folder, "sh", "-ec", commands.replace("127.0.0.1:50051", address))
    assert json.JSONDecoder().raw_decode(output)[0] == json.loads(block('"results"'))
    assert output.endswith(block("moved: true"))


@pytest.fixture
def folder(tmp_path):
    """A folder with data.proto, and with the database that the manual's Python program writes."""
    if not shutil.which("grpcurl") or not shutil.which("node"):
        pytest.skip("needs grpcurl and node")
    if subprocess.run(["node", "-e", "require.resolve('@grpc/grpc-js')"], capture_output=True).returncode:
        pytest.skip("node does not find @grpc/grpc-js: install it with npm, and set NODE_PATH")
    run(tmp_path, sys.executable, "-c", block("import nokv"))
    (tmp_path / "data.proto").write_text(ok("grpc", "--print-proto"))
    return tmp_path


def test_the_examples_before_and_after_the_promotion(folder):
    commands = block("grpcurl -plaintext") + "node client.js"
    with nokv_grpc("--db", folder / "data") as ready:
        run_examples(folder, ready["addr"], commands)
    with promoted(folder / "data") as cluster, nokv_grpc("--db", cluster.coordinator_addresses[0]) as ready:
        run_examples(folder, ready["addr"], commands)


def test_the_examples_and_the_roles_with_tls(folder):
    ca = folder / "ca"
    with promoted(folder / "data", tls_dir=ca) as cluster:
        for line in block("nokv cert issue").splitlines()[:2]:
            ok(*(ca if word == "ca" else word for word in line.split()[1:]))
        ok("cert", "issue", ca, "looker", "--role", "reader")
        options = ["--tls-dir", ca / "grpc", "--cluster-tls-dir", ca / "grpc", "--metrics-addr", "127.0.0.1:0"]
        with nokv_grpc("--db", cluster.coordinator_addresses[0], *options) as ready:
            run_examples(folder, ready["addr"], block("grpcurl -cacert"))
            with channel_to(ready["addr"]) as channel, fails("UNAVAILABLE"):
                DataStub(channel).Get(pb.GetRequest())
            with channel_to(ready["addr"], ca / "looker") as channel:
                stub = DataStub(channel)
                assert next(stub.Scan(pb.ScanRequest())).pairs
                for method in ("Put", "Delete", "DeleteRange", "CreateFamily", "Txn"):
                    with fails("PERMISSION_DENIED", "needs the role writer"):
                        getattr(stub, method)(getattr(pb, f"{method}Request")())
                request = health_pb2.HealthCheckRequest(service="nokv.data.v1.Data")
                assert health_pb2_grpc.HealthStub(channel).Check(request).status == 1
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://{ready['metrics']}/readyz") as page:
                assert page.read() == b"ok\n"
            with opener.open(f"http://{ready['metrics']}/metrics") as page:
                metrics = page.read().decode()
            assert "nokv_grpc_failures_permission_denied_total 5" in metrics
            assert "Data/Get" in metrics


def test_the_protos_of_the_package_compile_and_explain_every_field(tmp_path):
    names = [f"nokv/pb/{name}.proto" for name in ("data", "txn", "coordinator")]
    options = [f"-I{Path(resources.files('nokv')).parent}", "--include_imports", "--include_source_info", "-oset"]
    run(tmp_path, sys.executable, "-m", "grpc_tools.protoc", *options, *names)
    for file in FileDescriptorSet.FromString((tmp_path / "set").read_bytes()).file:
        assert file.options.go_package and file.options.java_package
        for place in file.source_code_info.location if file.name in names[:2] else ():
            is_member = len(place.path) == 4 and place.path[2] == 2  # a field, an enum's value or a method
            assert not is_member or place.leading_comments or place.trailing_comments, (file.name, place.span)
