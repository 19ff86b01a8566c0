"""The files of examples/deploy: their own tools accept them, and their command lines make a working cluster."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from string import Template

import pytest
import yaml

import nokv
from nokv.local.cluster import LocalCluster, free_ports
from nokv.local.status import cluster_status
from nokv.local.topology import load_scoped
from tests.e2e.deployment.examples import needs
from tests.e2e.etcd_clients.servers import api_server
from tests.e2e.helpers.commands import ROOT
from tests.e2e.helpers.containers import Container, network
from tests.support import waiting

DEPLOY, TOPOLOGY = ROOT / "examples" / "deploy", ROOT / "raft_config.example.json"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")


until = partial(waiting.until, limit_s=40, retry_on=ConnectionError)


def manifests(name: str) -> list[dict]:
    return list(yaml.safe_load_all((DEPLOY / "kubernetes" / f"{name}.yaml").read_text()))


def test_voters_never_share_a_node_unless_the_command_for_a_single_node_is_used() -> None:
    expected = manifests("cluster")
    for one in expected:
        if one["kind"] == "StatefulSet" and "volumeClaimTemplates" in one["spec"]:
            rules = one["spec"]["template"]["spec"].pop("affinity")["podAntiAffinity"]
            apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": one["spec"]["selector"]}
            assert rules == {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}
    path = DEPLOY / "kubernetes" / "cluster.yaml"
    script = path.read_text().split("sed '")[1].split("'")[0]
    assert list(yaml.safe_load_all(subprocess.check_output(["sed", script, path]))) == expected


def test_the_compose_file_has_the_processes_of_the_example_topology() -> None:
    services = yaml.safe_load((DEPLOY / "docker-compose.yml").read_text())["services"]
    topology = load_scoped(str(TOPOLOGY), "docker")
    expected = [(peer, f"meta-root --node-id {peer.node_id} ") for peer in topology.meta_root.peers]
    expected += [(store, f"serve --store-id {store.store_id} ") for store in topology.stores]
    for section, command in expected:
        service = services.pop(name := section.addr.partition(":")[0])
        assert service["command"].startswith(command) and f"{name}:{section.work_dir}" in service["volumes"]
    for name in ("dashboard", "grpc"):
        assert f"--db {topology.coordinator.addr} " in services.pop(name)["command"]
    ((peer, *others),) = (region.peers for region in topology.regions)
    targets = re.findall(r"--target (\S+)@", services["expand"]["command"])
    assert targets == [f"{other.store_id}:{other.peer_id}" for other in others]
    assert f"--store {peer.store_id} --region 1 --peer {peer.peer_id}" in services.pop("seed")["command"][0]
    assert services.keys() == {topology.coordinator.addr.partition(":")[0], "expand", "redis-1", "redis-2"}


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
@needs("docker-compose")
@needs_root
def test_the_compose_file_runs_a_cluster_that_outlives_the_volume_of_its_first_store(tmp_path: Path) -> None:
    config = subprocess.check_output(["docker-compose", "-f", DEPLOY / "docker-compose.yml", "config", "--format=json"])
    containers = {
        name: Container(
            name,
            (service.get("entrypoint") or ["nokv"]) + service["command"],
            {volume["target"]: tmp_path / volume["source"] for volume in service.get("volumes", ())},
        )
        for name, service in json.loads(config)["services"].items()
    }
    with network(tmp_path, list(containers)) as net:
        seed, expand = containers.pop("seed"), containers.pop("expand")
        assert "already" not in net.run(seed) and "already" in net.run(seed)
        for container in containers.values():
            net.start(container)
        until(lambda: net.ask("redis-cli -h redis-1 set k v") == "OK")
        until(lambda: len(net.ask("redis-cli -h redis-2 sentinel sentinels mymaster").split()) == 8)
        assert net.ask("redis-cli -h redis-2 sentinel get-master-addr-by-name mymaster").split() == [
            "127.0.0.1",
            "6380",
        ]
        assert "NoKV" in until(lambda: net.ask("curl -sSf -H 'Host: 127.0.0.1:8379' http://dashboard:8379/"))
        probe = json.loads(config)["services"]["grpc"]["healthcheck"]["test"][1:]
        until(lambda: net.run(Container("grpc", probe, {}, {})) == "")
        until(lambda: net.run(expand))
        net.run(expand)  # Each `docker compose up` runs it again.
        net.stop("store-1")
        shutil.rmtree(tmp_path / "store-1")
        net.run(seed)
        assert not list((tmp_path / "store-1").iterdir())
        until(lambda: net.ask("redis-cli -h redis-2 get k") == "v")


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(600)
@needs("kube-apiserver")
def test_an_api_server_accepts_the_manifests(nokv_etcd, tmp_path: Path) -> None:
    with api_server(tmp_path, f"--etcd-servers=http://{nokv_etcd.address}") as api:
        space = {"metadata": {"name": "n", "labels": {"pod-security.kubernetes.io/warn": "restricted"}}}
        assert api.ask("POST", "/api/v1/namespaces", space)[0] == 201
        for manifest in manifests("seed") + manifests("cluster") + manifests("sidecar"):
            group = "api/v1" if manifest["apiVersion"] == "v1" else f"apis/{manifest['apiVersion']}"
            kinds = re.sub("y$", "ie", manifest["kind"].lower()) + "s"
            path = f"/{group}/namespaces/n/{kinds}?dryRun=All&fieldValidation=Strict"
            with api.response("POST", path, manifest) as response:
                body = response.read()
                assert (response.status, response.headers["Warning"]) == (201, None), body


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
@needs_root
def test_the_pods_of_the_manifests_become_ready_and_serve(tmp_path: Path) -> None:
    pods = {
        f"{each['metadata']['name']}-{number}.{each['spec']['serviceName']}": (number, each["spec"]["template"]["spec"])
        for each in manifests("cluster")
        if each["kind"] == "StatefulSet"
        for number in range(each["spec"]["ordinals"]["start"], each["spec"]["replicas"] + 1)
    }

    def container(name: str, number: int, pod: dict, claim: str) -> Container:
        (spec,) = pod["containers"]
        known = {"metadata.labels['apps.kubernetes.io/pod-index']": str(number), "status.podIP": net.addresses[name]}
        sources = {each["name"]: each["valueFrom"].get("fieldRef") for each in spec.get("env", ())}
        variables = {key: known[source["fieldPath"]] if source else "secret" for key, source in sources.items()}
        words = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word) for word in spec["args"]]
        mounts = {mount["mountPath"]: tmp_path / claim for mount in spec.get("volumeMounts", ())}
        return Container(name, spec.get("command", ["nokv"]) + words, mounts, variables)

    with network(tmp_path, ["seed", "expand", *pods]) as net:
        job = manifests("seed")[1]["spec"]["template"]["spec"]
        net.run(container("seed", 0, job, job["volumes"][0]["persistentVolumeClaim"]["claimName"]))
        for name, (number, pod) in pods.items():
            net.start(container(name, number, pod, f"data-{name.partition('.')[0]}"))
        for name, (_, pod) in pods.items():
            for kind in ("startup", "liveness", "readiness"):
                url = "http://{}:{port}{path}".format(name, **pod["containers"][0][f"{kind}Probe"]["httpGet"])
                until(lambda url=url: net.ask(f"curl -sSfi {url}"))
        until(lambda: net.run(container("expand", 0, manifests("cluster")[-1]["spec"]["template"]["spec"], "")))
        assert "NOAUTH" in net.ask("redis-cli -h nokv-redis-1.nokv set k v")
        assert net.ask("redis-cli -h nokv-redis-1.nokv --no-auth-warning -a secret set k v") == "OK"
        forwarded = Container("nokv-redis-1.nokv", ["redis-cli", "-h", "127.0.0.1", "ping"], {}, {})
        assert "NOAUTH" in net.run(forwarded)  # `kubectl port-forward` connects from inside the pod.
        own = "import sys; from nokv.server.addresses import is_own_interface as own; print(*map(own, sys.argv[1:]))"
        hosts = [net.addresses["nokv-redis-1.nokv"], net.addresses["nokv-redis-2.nokv"], "127.0.0.1", "a-name"]
        found = net.run(Container("nokv-redis-1.nokv", [sys.executable, "-c", own, *hosts], {}, {}))
        assert found.split() == ["True", "False", "False", "False"]
        net.stop("nokv-store-1.nokv")
        until(lambda: net.ask("redis-cli -h nokv-redis-2.nokv --no-auth-warning -a secret get k") == "v")


@pytest.mark.e2e
@pytest.mark.long
@needs_root
@pytest.mark.parametrize(
    ("name", "request_line"),
    [("redis", "redis-cli set k v"), ("etcd", "etcdctl put k v"), ("grpc", "curl -sSf http://127.0.0.1:9151/readyz")],
)
def test_a_unit_serves_without_any_settings(tmp_path: Path, name: str, request_line: str) -> None:
    unit = (
        (DEPLOY / f"nokv-{name}.service").read_text().replace("/opt/nokv/current", sys.prefix).replace("%H", "client")
    )
    variables = dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", unit))
    command = shlex.split(Template(re.search("(?m)^ExecStart=(.*)", unit)[1]).substitute(variables))
    with network(tmp_path, []) as net:
        net.start(Container("client", command, {"/var/lib/nokv": tmp_path / "state"}, variables))
        until(lambda: net.ask(request_line).upper() == "OK")
        net.stop("client")
    assert (tmp_path / "state" / name).is_dir()


@pytest.mark.e2e
@pytest.mark.long
def test_the_development_script_starts_a_topology(tmp_path: Path) -> None:
    ports = iter(free_ports(7))
    topology = re.sub(r"127\.0\.0\.1:\d+", lambda _: f"127.0.0.1:{next(ports)}", TOPOLOGY.read_text())
    (tmp_path / "topology.json").write_text(topology)
    script = [ROOT / "scripts/dev/cluster.sh", "--config", "topology.json", "--detach"]
    subprocess.run(script, cwd=tmp_path, env=os.environ | {"PYTHON": sys.executable}, check=True)
    cluster = LocalCluster.load(tmp_path / "artifacts" / "cluster")
    try:
        with nokv.connect(json.loads(topology)["coordinator"]["addr"]) as db:
            db.put(b"k", b"v")
        until(lambda: not cluster_status(cluster)["problems"])
    finally:
        cluster.stop_all()
