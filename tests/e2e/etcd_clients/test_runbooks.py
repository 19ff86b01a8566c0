"""etcd's standard procedures, with etcd's flags: a restore, a forced new cluster, JWT, and a switch to TLS."""

import datetime
import json
import os
import shutil
import subprocess
from contextlib import ExitStack

import pytest
import yaml

from nokv.gateways.etcd.files.restored import restored_members
from nokv.local.cluster import free_ports
from nokv.local.etcd import EtcdThread
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.certificates import init_ca, issue
from tests.e2e.deployment.examples import EXAMPLES, needs
from tests.e2e.etcd_clients.programs import ask, etcdctl
from tests.e2e.etcd_clients.servers import member
from tests.e2e.helpers.commands import call
from tests.support.etcd_peer import connected, real_etcd
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


class Members:
    def __init__(self, folder, stack):
        ports = free_ports(6)
        self.folder, self.running = folder, [stack.enter_context(ExitStack()) for _ in range(3)]
        self.clients, self.peers = ([f"127.0.0.1:{port}" for port in part] for part in (ports[:3], ports[3:]))
        self.initial = "--initial-cluster=" + ",".join(f"m{at}=http://{one}" for at, one in enumerate(self.peers))

    def start(self, at, *flags, scheme="http"):
        self.running[at].close()
        urls = f"--listen-client-urls=http://{self.clients[at]}", f"--listen-peer-urls={scheme}://{self.peers[at]}"
        self.running[at].enter_context(member(self.folder, f"--name=m{at}", f"--data-dir=m{at}", *urls, *flags))

    def write_at(self, *places):
        for at in places:
            until(lambda at=at: ask(self.clients[at], "/readyz")[0] == 200)
            assert etcdctl(self.clients[at], f"put at{at} 1") == "OK\n"

    def peer_urls(self, at):
        with connected(self.clients[at]) as stub:
            return [
                url for one in stub.MemberList(pb.MemberListRequest(linearizable=True)).members for url in one.peerURLs
            ]


@pytest.fixture
def members(tmp_path):
    with ExitStack() as stack:
        yield Members(tmp_path, stack)


def restore(folder, directory, *flags, value="v"):
    snapshot = folder / f"{value}.db"
    if not snapshot.exists():
        with EtcdThread(folder / value) as source:
            etcdctl(source.address, f"put k {value}")
            etcdctl(source.address, f"snapshot save {snapshot}")
    program = "etcdutl" if shutil.which("etcdutl") else "etcdctl"
    subprocess.run([program, "snapshot", "restore", snapshot, f"--data-dir={folder / directory}", *flags], check=True)


def contents(folder):
    return {path: hash(path.read_bytes()) for path in folder.rglob("*") if path.is_file()}


@pytest.mark.long(ci=True)
def test_a_restored_directory_is_imported_once_and_left_intact(members, tmp_path):
    restore(tmp_path, "m0")
    before = contents(tmp_path / "m0/member")
    for expected in ("v", "later"):
        members.start(0, members.initial, "--initial-cluster-state=existing")  # The restore names one member.
        assert etcdctl(members.clients[0], "get k") == f"k\n{expected}\n"
        etcdctl(members.clients[0], "put k later")
    members.running[0].close()
    assert contents(tmp_path / "m0/member") == before
    restore(tmp_path, "second", value="w")
    shutil.rmtree(tmp_path / "m0/member")
    (tmp_path / "second/member").rename(tmp_path / "m0/member")
    done = call("etcd", "--workdir", str(tmp_path / "m0"), "--addr", "127.0.0.1:0")
    assert done.returncode == 4 and "move it into an empty directory" in done.stderr


def test_a_restored_directory_on_which_etcd_has_run_is_refused(tmp_path):
    restore(tmp_path, "etcd")
    assert restored_members(str(tmp_path / "etcd")) == [("default", "http://localhost:2380")]
    with real_etcd(tmp_path) as address:
        etcdctl(address, "put k newer")
    before = sorted((tmp_path / "etcd").rglob("*"))
    done = call("etcd", "--workdir", str(tmp_path / "etcd"), "--addr", "127.0.0.1:0")
    assert done.returncode == 4 and "nokv etcd import" in done.stderr
    assert sorted((tmp_path / "etcd").rglob("*")) == before


@pytest.mark.long
def test_three_restored_members_lose_their_majority_and_one_goes_on(members, tmp_path):
    for at, peer in enumerate(members.peers):
        restore(tmp_path, f"m{at}", f"--name=m{at}", members.initial, f"--initial-advertise-peer-urls=http://{peer}")
        members.start(at)
    members.write_at(0, 1, 2)
    assert etcdctl(members.clients[1], "put k last") == "OK\n"
    for running in members.running:
        running.close()
    for _ in range(2):
        members.start(1, "--force-new-cluster")
        assert etcdctl(members.clients[1], "get k") == "k\nlast\n"
        assert members.peer_urls(1) == [f"http://{members.peers[1]}"]
    members.start(1)
    members.start(0)  # The old cluster comes back, and disturbs nothing.
    members.start(2)
    members.write_at(0, 1)
    members.running[0].close()
    members.running[2].close()
    shutil.rmtree(tmp_path / "m2")
    etcdctl(members.clients[1], f"member add m2 --peer-urls=http://{members.peers[2]}")
    members.start(2, f"--initial-cluster={members.initial.partition(',')[2]}", "--initial-cluster-state=existing")
    members.write_at(2)
    assert etcdctl(members.clients[2], "get k") == "k\nlast\n"


@pytest.mark.long
@pytest.mark.parametrize("rolling", [True, False])
def test_the_peers_switch_to_tls(members, tmp_path, rolling):
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path / "ca", now=now)
    issue(tmp_path / "ca", "m", ["127.0.0.1"], now=now)
    tls = "--peer-cert-file=ca/m/tls.crt", "--peer-key-file=ca/m/tls.key", "--peer-trusted-ca-file=ca/ca.crt"
    for at in range(3):
        members.start(at, members.initial, *tls)
    members.write_at(0, 1, 2)
    for at, peer in enumerate(members.peers):
        if rolling:
            assert "updated" in etcdctl(members.clients[at], f"member update {at + 1} --peer-urls=https://{peer}")
        members.start(at, members.initial, *tls, f"--initial-advertise-peer-urls=https://{peer}", scheme="https")
        if rolling:
            members.write_at(0, 1, 2)
    members.write_at(0, 1, 2)
    until(lambda: members.peer_urls(0) == [f"https://{peer}" for peer in members.peers])


@pytest.mark.long
def test_a_web_token_outlasts_a_restart_but_not_a_change_of_the_accounts(members, tmp_path):
    subprocess.run(["openssl", "genrsa", "-out", tmp_path / "key.pem", "2048"], check=True)
    subprocess.run(["openssl", "rsa", "-in", tmp_path / "key.pem", "-pubout", "-out", tmp_path / "key.pub"], check=True)
    flags, address = ["--auth-token=jwt,pub-key=key.pub,priv-key=key.pem,sign-method=RS512,ttl=10m"], members.clients[0]
    members.start(0, *flags)
    for line in ("user add root:secret", "user grant-role root root", "auth enable"):
        etcdctl(address, line)
    token = ask(address, "/v3/auth/authenticate", {"name": "root", "password": "secret"})[1]["token"]
    members.start(0, *flags)
    assert token.count(".") == 2 and ask(address, "/v3/kv/put", {"key": "aw=="}, Authorization=token)[0] == 200
    assert "updated" in etcdctl(address, "--user root:secret user passwd root --interactive=false", "other\n")
    assert ask(address, "/v3/kv/put", {"key": "aw=="}, Authorization=token)[0] == 401
    for path, body in (("auth/role/add", {"name": "shop"}), ("auth/role/list", {}), ("maintenance/defragment", {})):
        assert ask(address, f"/v3/{path}", body, Authorization=token)[0] == 200  # Only calls on keys need a new one.


@needs("promtool")
def test_alerts_fire_for_a_full_member_and_a_missing_leader(tmp_path):
    with EtcdThread(tmp_path / "data", quota_bytes=1000) as server:
        assert "exceeded" in [etcdctl(server.address, f"put k {'v' * 900}") for _ in range(2)][1]
        page = ask(server.address, "/metrics")[1].replace("has_leader 1", "has_leader 0")
    samples = (line.rsplit(" ", 1) for line in page.splitlines() if line.startswith("etcd_"))
    series = [{"series": name, "values": f"{float(value):f}x20"} for name, value in samples]
    names = "NoKVEtcdAlarm", "NoKVEtcdNoLeader", "NoKVEtcdNearQuota"
    check = {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "15m"}
    check["exp_samples"] = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names]
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(EXAMPLES / "alerts.yml")], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@pytest.mark.long
@needs("kubeadm")
def test_the_preflight_check_of_kubeadm_accepts_an_external_etcd(nokv_etcd, tmp_path):
    """The other checks, which look at this machine, are not the subject. A dry run changes nothing on it."""
    version = subprocess.check_output(["kubeadm", "version", "-o", "short"], text=True).strip()
    node = {
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": "192.0.2.10"},  # reserved for documentation
        "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{tmp_path}/unused.sock"},
    }
    external = {"endpoints": [f"http://{nokv_etcd.address}"], "caFile": "", "certFile": "", "keyFile": ""}
    cluster = {"kind": "ClusterConfiguration", "kubernetesVersion": version, "etcd": {"external": external}}
    parts = ({"apiVersion": "kubeadm.k8s.io/v1beta4"} | part for part in (node, cluster))
    (tmp_path / "kubeadm.yml").write_text(yaml.safe_dump_all(parts))
    words = ["kubeadm", "init", "phase", "preflight", "--dry-run", "--ignore-preflight-errors=all", "--v=1"]
    variables = os.environ | {"KUBEADM_INIT_DRYRUN_DIR": str(tmp_path)}
    done = subprocess.run([*words, "--config", tmp_path / "kubeadm.yml"], env=variables, capture_output=True, text=True)
    assert "validating the external etcd version" in done.stderr and "ExternalEtcdVersion" not in done.stderr, (
        done.stderr
    )
