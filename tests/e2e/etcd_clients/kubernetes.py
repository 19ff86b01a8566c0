"""A real Kubernetes control plane on loopback, and typical workloads for it."""

import http.client
import json
import secrets
import shutil
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from nokv.local.cluster import free_ports
from tests.support import waiting

SPACE = "/api/v1/namespaces/default"
MAPS = f"{SPACE}/configmaps"


until = partial(waiting.until, limit_s=180, retry_on=ConnectionError)


@contextmanager
def running(log: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    with open(log, "ab") as out, subprocess.Popen(command, stdout=out, stderr=out, env={}) as process:
        try:
            yield process
        finally:
            process.kill()


class Kubernetes:
    """Runs the Kubernetes programs. `identity` is a directory that `nokv cert issue` created for 127.0.0.1."""

    def __init__(self, folder: Path, identity: Path) -> None:
        self.folder, self.identity = folder, identity
        (self.port,) = free_ports(1)
        self.token = secrets.token_hex()
        self.context = ssl.create_default_context(cafile=identity / "ca.crt")

    @contextmanager
    def _program(self, name: str, *options: str) -> Iterator[subprocess.Popen[bytes]]:
        with running(self.folder / f"{name}.log", shutil.which(name) or name, *options) as process:
            yield process

    @contextmanager
    def apiserver(self, *options: str) -> Iterator[None]:
        (self.folder / "tokens").write_text(f"{self.token},admin,1,system:masters\n")
        key, certificate = self.identity / "tls.key", self.identity / "tls.crt"
        with self._program(
            "kube-apiserver",
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
            *(f"--secure-port={self.port}", f"--tls-cert-file={certificate}", f"--tls-private-key-file={key}"),
            *(f"--service-account-key-file={certificate}", f"--service-account-signing-key-file={key}"),
            *("--service-account-issuer=https://127.0.0.1", "--service-cluster-ip-range=10.0.0.0/24"),
            *(f"--token-auth-file={self.folder}/tokens", "--authorization-mode=RBAC"),
            *("--etcd-compaction-interval=5s", "--event-ttl=3s", *options),
        ) as process:
            until(lambda: process.poll() is not None or self.ask("GET", "/readyz")[0] == 200, "the API server is ready")
            assert process.poll() is None, (self.folder / "kube-apiserver.log").read_text()[-2000:]
            until(lambda: self.ask("GET", SPACE)[0] == 200, "the default namespace exists")
            yield

    @contextmanager
    def controllers(self) -> Iterator[None]:
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": f"{self.identity}/ca.crt"}
        parts = {"cluster": cluster, "user": {"token": self.token}, "context": {"cluster": "a", "user": "a"}}
        config = {f"{kind}s": [{"name": "a", kind: part}] for kind, part in parts.items()} | {"current-context": "a"}
        (self.folder / "config").write_text(json.dumps(config))
        chosen = "--controllers=deployment,replicaset,serviceaccount,garbagecollector"
        with self._program("kube-controller-manager", f"--kubeconfig={self.folder}/config", "--secure-port=0", chosen):
            yield

    @contextmanager
    def response(self, method: str, path: str, body: Any = None) -> Iterator[http.client.HTTPResponse]:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        with closing(http.client.HTTPSConnection("127.0.0.1", self.port, context=self.context, timeout=90)) as line:
            for _ in range(60):
                line.request(method, path, body and json.dumps(body), headers)
                if (response := line.getresponse()).status != 429:  # while a cache is being filled
                    break
                response.read()
                time.sleep(int(response.headers["Retry-After"]))
            yield response

    def ask(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        with self.response(method, path, body) as response:
            data = response.read()
        return response.status, json.loads(data) if data.startswith(b"{") else data.decode()

    def create(self, name: str) -> tuple[int, Any]:
        return self.ask("POST", MAPS, {"metadata": {"name": name}})


def work_with_objects(api: Kubernetes) -> None:
    """Exercise creation, a conflict, a paged list, a watch, a compaction and an expiring event."""
    status, first = api.create("a")
    assert (status, api.create("a")[0]) == (201, 409)
    version = first["metadata"]["resourceVersion"]
    with api.response("GET", f"{MAPS}?watch=1&resourceVersion={version}") as watch:
        assert [api.ask("PUT", f"{MAPS}/a", first | {"data": {"k": v}})[0] for v in ("x" * 900_000, "y")] == [200, 409]
        assert api.ask("DELETE", f"{MAPS}/a")[0] == 200
        assert [json.loads(watch.readline())["type"] for _ in range(2)] == ["MODIFIED", "DELETED"]
    names, listed, token = [f"m{number:02}" for number in range(25)], [], ""
    assert {api.create(name)[0] for name in names} == {201}
    while token is not None:
        page = api.ask("GET", f"{MAPS}?limit=10&continue={token}")[1]
        listed += [item["metadata"]["name"] for item in page["items"]]
        token = page["metadata"].get("continue")
        api.create(f"z{len(listed)}")  # later pages must not show it
    assert listed == names
    event = {"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}}
    assert api.ask("POST", f"{SPACE}/events", event)[0] == 201
    assert len(api.ask("GET", MAPS)[1]["items"]) == 28  # the cache must ask its watch for progress to answer this
    until(lambda: api.ask("GET", f"{SPACE}/events/e")[0] == 404, "the event expires")
    old = f"{MAPS}?resourceVersion={version}&resourceVersionMatch=Exact"
    until(lambda: api.ask("GET", old)[0] == 410, "the old version is compacted")


def run_a_deployment(api: Kubernetes) -> None:
    path, labels = "/apis/apps/v1/namespaces/default/deployments", {"app": "web"}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "none"}]}}
    spec = {"replicas": 20, "selector": {"matchLabels": labels}, "template": pod}
    with api.controllers():
        assert api.ask("POST", path, {"metadata": {"name": "web"}, "spec": spec})[0] == 201
        until(lambda: len(api.ask("GET", f"{SPACE}/pods")[1]["items"]) == 20, "the pods are made")
        assert api.ask("DELETE", f"{path}/web")[0] == 200
        until(lambda: not api.ask("GET", f"{SPACE}/pods")[1]["items"], "the pods are collected")
