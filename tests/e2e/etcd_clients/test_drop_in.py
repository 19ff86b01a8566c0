"""`nokv etcd` with etcd's own settings: flags, variables, the YAML file, Debian's unit, and kubeadm's flags."""

import os
import re
import shutil
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from nokv.cli.commands.servers.etcd_flags import gather, split_flags
from nokv.errors import NoKVError
from nokv.local.cluster import free_ports
from nokv.pb import etcd_pb2 as pb
from tests.e2e.etcd_clients.kubernetes import until, work_with_objects
from tests.e2e.etcd_clients.programs import ask
from tests.e2e.etcd_clients.servers import api_server, member
from tests.e2e.helpers.commands import call
from tests.support.etcd_peer import connected

pytestmark = pytest.mark.e2e

NODE_ADDRESS = "192.0.2.10"


def test_the_sources_of_settings(tmp_path: Path) -> None:
    words = ["-name", "a", "--workdir", "--name", "--client-cert-auth", "--experimental-initial-corrupt-check=false"]
    flags, rest = split_flags(words, {"--workdir": True})
    assert rest == ["--workdir", "--name"]
    settings = gather(flags, {"ETCD_NAME": "b", "ETCD_SNAPSHOT_COUNT": "5", "ETCD_PORT": "tcp://x"})
    assert (settings.text("name"), settings.switch("client-cert-auth"), len(settings.notes)) == ("a", True, 2)
    file = tmp_path / "etcd.yml"
    file.write_text(
        "proxy: off\nwatch-progress-notify-interval: 5000000000\npeer-transport-security:\n  cert-file: c\n"
    )
    settings = gather({"name": "a"}, {"ETCD_CONFIG_FILE": str(file)})
    assert (settings.text("name"), settings.text("peer-cert-file")) == ("", "c")
    assert settings.seconds("watch-progress-notify-interval", 0) == pytest.approx(5)
    for text in ("[a", "- a", "name: {a: b}", "peer-transport-security: {allowed-cn: [a]}", "unsafe-no-fsync: true"):
        file.write_text(text)
        with pytest.raises(NoKVError):
            gather({"config-file": str(file)}, {})


def test_a_directory_of_etcd_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "member" / "snap").mkdir(parents=True)
    (tmp_path / "member" / "snap" / "db").write_bytes(b"data")
    before = sorted(tmp_path.rglob("*"))
    done = call("etcd", "--data-dir", str(tmp_path))
    assert done.returncode == 4 and "nokv etcd import" in done.stderr and sorted(tmp_path.rglob("*")) == before


@pytest.mark.long
def test_a_cluster_grows_and_restarts_with_the_flags_of_etcd(tmp_path: Path) -> None:
    ports = free_ports(6)
    clients, peers = [f"127.0.0.1:{port}" for port in ports[:3]], [f"http://127.0.0.1:{port}" for port in ports[3:]]

    def flags(at: int, size: int, state: str) -> list[str]:
        initial = ",".join(f"{name}={url}" for name, url in zip("cba"[:size], peers, strict=False))
        return [
            *(f"--name={'cba'[at]}", f"--initial-cluster={initial}", f"--initial-cluster-state={state}"),
            *(f"--listen-client-urls=http://{clients[at]}", f"--advertise-client-urls=http://{clients[at]}"),
            *(f"--listen-peer-urls={peers[at]}", f"--initial-advertise-peer-urls={peers[at]}"),
            "--initial-corrupt-check",
        ]

    with ExitStack() as stack, connected(clients[0]) as first, connected(clients[2]) as last:
        for at in (0, 1):
            stack.enter_context(member(tmp_path, *flags(at, 2, "new")))
        until(lambda: ask(clients[0], "/readyz")[0] == 200, "the founders have a leader")
        first.Put(pb.PutRequest(key=b"k"))
        first.MemberAdd(pb.MemberAddRequest(peerURLs=[peers[2]]))
        for _ in range(2):
            with member(tmp_path, *flags(2, 3, "existing")):
                until(lambda: ask(clients[2], "/readyz")[0] == 200, "the new member serves")
                assert last.Range(pb.RangeRequest(key=b"k"), wait_for_ready=True).count == 1
        assert [one.name for one in first.MemberList(pb.MemberListRequest()).members][:2] == ["b", "c"]


def check_probes(address: str, *paths: str) -> None:
    for path in (*paths, "/livez", "/readyz", "/health"):
        assert ask(address, path)[0] == 200, path
    assert "etcd_server_has_leader 1" in ask(address, "/metrics")[1]


def kubeadm_container(folder: Path) -> dict:
    """Let kubeadm issue etcd's certificates into `folder`/pki, and return the etcd container of its manifest.

    kubeadm refuses a loopback address, so it is given one that is reserved for documentation. It only writes that down.
    """
    version = subprocess.check_output(["kubeadm", "version", "-o", "short"], text=True).strip()
    node = {
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": NODE_ADDRESS},
        "nodeRegistration": {"name": "node", "criSocket": f"unix://{folder}/unused.sock"},
    }
    cluster = {
        "kind": "ClusterConfiguration",
        "kubernetesVersion": version,  # Otherwise kubeadm looks up the newest version online.
        "certificatesDir": f"{folder}/pki",
        "etcd": {"local": {"dataDir": f"{folder}/data"}},
    }
    config = folder / "kubeadm.yml"
    config.write_text(yaml.safe_dump_all({"apiVersion": "kubeadm.k8s.io/v1beta4"} | part for part in (node, cluster)))
    phases = [("certs", name) for name in ("etcd-ca", "etcd-server", "etcd-peer", "apiserver-etcd-client")]
    for phase in (*phases, ("etcd", "local", "--dry-run")):
        subprocess.run(
            ["kubeadm", "init", "phase", *phase, "--config", config],
            env=os.environ | {"KUBEADM_INIT_DRYRUN_DIR": str(folder)},
            check=True,
            timeout=60,
        )
    (container,) = yaml.safe_load((folder / "etcd.yaml").read_text())["spec"]["containers"]
    return container


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("kubeadm"), reason="kubeadm is not installed")
def test_the_manifest_of_kubeadm_serves_an_api_server(tmp_path: Path) -> None:
    container = kubeadm_container(tmp_path)
    ports = dict(zip(("2379", "2380", "2381"), free_ports(3), strict=True))
    flags = [
        re.sub(r"//[\d.]+:(\d+)", lambda found: f"//127.0.0.1:{ports[found[1]]}", flag)
        for flag in container["command"][1:]
    ]
    assert NODE_ADDRESS not in " ".join(flags)
    pki = tmp_path / "pki"
    options = [
        f"--etcd-servers=https://127.0.0.1:{ports['2379']}",
        f"--etcd-cafile={pki}/etcd/ca.crt",
        f"--etcd-certfile={pki}/apiserver-etcd-client.crt",
        f"--etcd-keyfile={pki}/apiserver-etcd-client.key",
    ]
    probes = [container[f"{kind}Probe"]["httpGet"]["path"] for kind in ("startup", "liveness", "readiness")]
    probes += ["/health?exclude=NOSPACE&serializable=true", "/readyz/linearizable_read"]
    with member(tmp_path, *flags), api_server(tmp_path, *options) as api:
        work_with_objects(api)
        check_probes(f"127.0.0.1:{ports['2381']}", *probes)


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("kube-apiserver"), reason="kube-apiserver is not installed")
def test_the_environment_of_debians_unit_serves_an_api_server(tmp_path: Path) -> None:
    """The unit sets a name and a directory, and waits for READY=1. The other lines are those of /etc/default/etcd."""
    client, peer = (f"http://localhost:{port}" for port in free_ports(2))
    variables = {"ETCD_NAME": socket.gethostname(), "ETCD_DATA_DIR": f"{tmp_path}/default"}
    variables |= {"ETCD_LISTEN_CLIENT_URLS": client, "ETCD_ADVERTISE_CLIENT_URLS": client}
    variables |= {"ETCD_LISTEN_PEER_URLS": peer, "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"{tmp_path}/n")
        systemd.settimeout(60)
        with member(tmp_path, NOTIFY_SOCKET=f"{tmp_path}/n", **variables):
            assert b"READY=1" in systemd.recv(1000)
            with api_server(tmp_path, f"--etcd-servers={client}") as api:
                work_with_objects(api)
                check_probes(client.removeprefix("http://"))
