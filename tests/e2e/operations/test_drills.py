"""Every fault on the leading process of every plane, over TLS, and drills that are interrupted."""

import json
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest

from nokv.dashboard.tokens import load_tokens
from nokv.local import drills
from nokv.local.cluster import LocalCluster
from nokv.local.dashboard import tokens_file
from nokv.local.drills import Drill
from nokv.local.faults import FAULTS, inflict
from nokv.local.status import settled_status
from tests.e2e.helpers.commands import call, ok
from tests.support.waiting import until_resolved

pytestmark = [pytest.mark.e2e, pytest.mark.long]
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    top = tmp_path_factory.mktemp("drills")
    ok("cluster", "up", "--dir", top / "c", "--coordinators", 2, "--tls-dir", top / "ca", "--dashboard", "--detach")
    yield LocalCluster.load(top / "c")
    ok("cluster", "down", "--dir", top / "c")


def leading(cluster: LocalCluster, role: str) -> str:
    status = settled_status(LocalCluster.load(cluster.directory))
    assert status["healthy"], status["problems"]
    return status["regions"][0]["leader"] if role == "store" else status[role]


def run(cluster: LocalCluster, fault: str, name: str) -> list[dict[str, Any]]:
    done = call("cluster", "drill", fault, name, "--dir", cluster.directory, "--hold", 0, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)["steps"]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("role", ["root_leader", "lease_holder", "store"])
def test_another_process_takes_over(cluster: LocalCluster, role: str, fault: str) -> None:
    victim = leading(cluster, role)
    steps = run(cluster, fault, victim)
    print(fault, victim, [(step["seen"], step["after_s"]) for step in steps])
    assert [step["state"] for step in steps] == ["seen"] * 3
    assert steps[0]["seen"].startswith(victim[:-1]) and victim not in steps[0]["seen"]


def test_the_dashboard_sees_everything_with_a_readers_certificate(cluster: LocalCluster) -> None:
    secret, certificate = load_tokens(tokens_file(cluster))[0].secret, f"{cluster.tls_dir}/dashboard"
    url = f"http://{cluster.get('dashboard').address}/api/state"

    def trouble() -> str:
        with DIRECT.open(urllib.request.Request(url, headers={"Authorization": f"Bearer {secret}"})) as answer:
            state = json.load(answer)
        return "" if state and state["events"] and state["picture"]["health"]["up"] == 8 else str(state)

    until_resolved(trouble)
    assert "reader" in call("put", "k", "v", "--dir", cluster.directory, "--tls-dir", certificate).stderr


def test_a_partitioned_leader_runs_on_and_finds_itself_alone(cluster: LocalCluster) -> None:
    victim = cluster.get(leading(cluster, "store"))

    def still_led() -> str:
        with DIRECT.open(f"http://{victim.metrics_address}/debug/vars") as answer:
            return "" if json.load(answer)["store"]["leaderless"] else "it still knows a leader"

    with inflict(cluster.directory, "partition", victim.name):
        until_resolved(still_led)


@pytest.mark.parametrize("role", ["meta-root", "coordinator", "store"])
def test_a_second_loss_is_expected_to_stop_something(cluster: LocalCluster, role: str) -> None:
    leading(cluster, "store")
    with inflict(cluster.directory, "kill", f"{role}-1"):
        assert run(cluster, "pause", f"{role}-2")[0]["expected"].endswith(" stop")
    LocalCluster.load(cluster.directory).wait_ready([f"{role}-1"])


def test_a_drill_fails_if_what_should_happen_does_not(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    victim = leading(cluster, "store")
    drill = Drill(cluster.directory, "pause", victim, hold_s=0)
    monkeypatch.setattr(drills, "STEP_S_MAX", 1.0)
    with inflict(cluster.directory, "pause", "store-1" if victim != "store-1" else "store-2"):
        assert not drill.run()
    assert drill.state == "failed" and drill.report()["steps"][0]["state"] == "missed"


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_a_drill_that_is_ended_leaves_nothing_paused(cluster: LocalCluster, ending: int) -> None:
    words = ["cluster", "drill", "pause", leading(cluster, "store"), "--dir", str(cluster.directory), "--hold", "100"]
    with subprocess.Popen([sys.executable, "-m", "nokv.cli", *words], stderr=subprocess.PIPE) as running:
        try:
            assert running.stderr.readline().startswith(b"seen")
            assert "another drill" in call(*words).stderr
        finally:
            running.send_signal(ending)
    if ending == signal.SIGKILL:
        ok("cluster", "up", "--dir", cluster.directory, "--detach")
    leading(cluster, "store")
