"""Meta-roots in processes of their own, started and repaired by the commands an operator types."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nokv.cluster.multiraft.membership.directory import MEMBER_FILE, MemberRecord, write_member
from nokv.env.files import OsFiles
from nokv.local.cluster import free_ports
from tests.e2e.helpers.commands import call
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith("NOKV_")}


class Truth:
    """Up to four meta-roots in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.address = {i: f"127.0.0.1:{port}" for i, port in enumerate(free_ports(5), start=1)}
        self.running: dict[int, subprocess.Popen[str]] = {}

    def start(self, node_id: int, peers: list[int], *more: str, workdir: str = "", address: str = "") -> None:
        where = address or self.address[node_id]
        named = {i: self.address[i] for i in peers} | {node_id: where}
        options = [f"--peer={i}={one}" for i, one in named.items()]
        path = self.directory / (workdir or f"root{node_id}")
        log = (self.directory / f"{path.name}.log").open("a")
        self.running[node_id] = subprocess.Popen(
            [sys.executable, "-m", "nokv.cli", "meta-root", "--node-id", str(node_id), "--addr", where,
             "--workdir", str(path), *options, *more],
            stdout=subprocess.PIPE, stderr=log, text=True, env=ENVIRONMENT,
        )  # fmt: skip
        log.close()

    def started(self, node_id: int) -> None:
        stdout = self.running[node_id].stdout
        assert stdout is not None and stdout.readline().startswith("ready")

    def end(self, node_id: int) -> None:
        process = self.running.pop(node_id)
        process.kill()
        process.wait()
        if process.stdout is not None:
            process.stdout.close()

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def call(self, *arguments: str, ask: int = 0) -> subprocess.CompletedProcess[str]:
        nodes = [ask] if ask else list(self.running)
        addresses = [f"--addr={self.address[i]}" for i in nodes]
        return call("root", *arguments, *addresses)

    def status(self) -> dict[int, dict[str, Any]]:
        done = self.call("status", "--json")
        peers = json.loads(done.stdout)["peers"] if done.returncode == 0 else []
        return {peer["node_id"]: peer for peer in peers if "node_id" in peer}

    def standings(self) -> dict[int, str]:
        return {node_id: peer.get("standing", "") for node_id, peer in self.status().items()}

    def check_running(self) -> bool:
        ended = {i: p.poll() for i, p in self.running.items() if p.poll() is not None}
        assert not ended, f"meta-roots ended with {ended}"
        return True

    def all_vote(self, *nodes: int) -> None:
        until(lambda: self.check_running() and self.standings() == dict.fromkeys(nodes, "voter"), f"{nodes} vote")

    def settled(self) -> dict[int, dict[str, Any]]:
        """Wait until every running member answers and knows the leader and the cluster's id, and return that status."""

        def complete() -> dict[int, dict[str, Any]]:
            status = self.status()
            informed = {i for i, peer in status.items() if peer.get("leader_id") and peer.get("cluster_id")}
            return status if self.check_running() and informed == self.running.keys() else {}

        return until(complete, "every member knows the leader")


@pytest.fixture
def truth(tmp_path: Path) -> Iterator[Truth]:
    found = Truth(tmp_path)
    yield found
    for node_id in list(found.running):
        found.end(node_id)


def three(truth: Truth) -> dict[int, dict[str, Any]]:
    for node_id in (1, 2, 3):
        truth.start(node_id, [1, 2, 3])
    truth.all_vote(1, 2, 3)
    return truth.settled()


@pytest.mark.long(ci=True)
def test_a_new_disk_under_the_same_command(truth: Truth) -> None:
    status = three(truth)
    leader = status[1]["leader_id"]
    for node_id in (leader % 3 + 1, leader):  # a follower, then the one that led
        truth.end(node_id)
        shutil.rmtree(truth.directory / f"root{node_id}")
        truth.start(node_id, [1, 2, 3])
        truth.all_vote(1, 2, 3)
        assert "does not vote: its directory is empty, and the others have a log" in truth.log(f"root{node_id}")
    assert {peer["cluster_id"] for peer in truth.settled().values()} == {status[1]["cluster_id"]}


@pytest.mark.long(ci=True)
def test_committed_events_outlive_a_majority_that_forgot(truth: Truth) -> None:
    """One member missed events and another has an empty disk. They wait for the third, which has the whole log."""
    revision = three(truth)[1]["last"]["revision"]
    truth.end(3)
    assert truth.call("member", "add", f"4={truth.address[4]}").returncode == 0  # an event that 3 does not have
    truth.end(1)
    truth.end(2)
    shutil.rmtree(truth.directory / "root2")
    truth.start(2, [1, 2, 3])
    truth.start(3, [1, 2, 3])
    until(lambda: truth.standings().get(2) == "lost", "2 knows that it lost its log")
    assert "meta-root 2 does not vote: its directory is empty" in truth.call("status").stdout
    truth.start(1, [1, 2, 3])
    truth.all_vote(1, 2, 3)
    until(lambda: all(peer["last"]["revision"] > revision for peer in truth.settled().values()))
    assert truth.address[4] in truth.call("snapshot").stdout


@pytest.mark.long(ci=True)
def test_one_grows_to_three_by_the_commands_that_it_prints(truth: Truth) -> None:
    truth.start(1, [1])
    truth.all_vote(1)
    truth.start(2, [1, 2, 3])  # without adding it as a member first
    assert truth.running[2].wait(30) == 4
    truth.end(2)
    assert f"next: to make it one: nokv root member add 2={truth.address[2]}" in truth.log("root2")
    for node_id in (2, 3):
        added = truth.call("member", "add", f"{node_id}={truth.address[node_id]}", "--json", ask=1)
        assert added.returncode == 0, added.stderr
        command = json.loads(added.stdout)["next"]
        assert command.startswith(f"nokv meta-root --join --node-id {node_id} --addr {truth.address[node_id]}")
        contacts = [int(part.partition("=")[0]) for part in command.split("--peer ")[1:]]
        shutil.rmtree(truth.directory / f"root{node_id}", ignore_errors=True)
        truth.start(node_id, contacts, "--join")
        truth.all_vote(*range(1, node_id + 1))
    truth.end(1)  # the two others carry on
    until(lambda: any(p.get("leader_id") in (2, 3) for p in truth.status().values()), "2 or 3 leads")
    refused = truth.call("member", "remove", "2")
    assert refused.returncode == 4 and "no majority would be left: 1 did not answer" in refused.stderr
    truth.start(1, [1])
    truth.all_vote(1, 2, 3)
    removed = truth.call("member", "remove", "1")
    assert removed.returncode == 0, removed.stderr
    assert truth.running[1].wait(30) == 4
    truth.end(1)
    assert "meta-root 1 was removed from cluster" in truth.log("root1")
    truth.all_vote(2, 3)


@pytest.mark.long(ci=True)
def test_a_member_that_has_joined_founds_nothing_without_its_flags(truth: Truth) -> None:
    workdir = truth.directory / "root2"
    truth.start(2, [1, 2], "--join")
    until((workdir / MEMBER_FILE).exists)
    truth.end(2)
    write_member(str(workdir), MemberRecord("d" * 16, peer_id=2), OsFiles())  # as right after the leader's grant
    truth.start(2, [2])
    assert truth.running[2].wait(30) == 4
    truth.end(2)
    assert "no longer knows the addresses" in truth.log("root2")


@pytest.mark.long(ci=True)
def test_a_member_moves_and_a_copy_beside_it_is_refused(truth: Truth) -> None:
    three(truth)
    truth.end(3)
    shutil.copytree(truth.directory / "root3", truth.directory / "copy")
    truth.start(3, [1, 2, 3], address=truth.address[5])  # the same disk at another address
    truth.address[3], truth.address[5] = truth.address[5], truth.address[3]
    truth.all_vote(1, 2, 3)
    until(lambda: truth.address[3] in truth.call("member", "list", ask=1).stdout, "all know the new address")
    original = truth.running.pop(3)
    truth.start(3, [1, 2, 3], workdir="copy", address=truth.address[5])
    assert truth.running[3].wait(60) == 4
    truth.end(3)
    assert f"meta-root 3 runs at {truth.address[3]}" in truth.log("copy")
    truth.running[3] = original
    truth.all_vote(1, 2, 3)


@pytest.mark.long(ci=True)
def test_the_last_one_that_remembers_goes_on_alone(truth: Truth) -> None:
    cluster_id = three(truth)[1]["cluster_id"]
    for node_id in (1, 2, 3):
        truth.end(node_id)
    workdir = f"--workdir={truth.directory / 'root2'}"
    plan = truth.call("recover", workdir, "--dry-run")
    assert plan.returncode == 0 and "that only the meta-roots [1, 3] had" in plan.stdout, plan.stderr
    wrong = truth.call("recover", workdir, "--confirm", "yes")
    assert wrong.returncode == 4 and "nothing was changed" in wrong.stderr
    done = truth.call("recover", workdir, "--confirm", cluster_id)
    assert done.returncode == 0, done.stderr
    assert f"nokv meta-root --node-id 2 --addr {truth.address[2]}" in done.stdout
    truth.start(2, [2])
    truth.all_vote(2)
    assert truth.settled()[2]["cluster_id"] == cluster_id
    assert truth.call("audit").returncode == 0
    truth.start(1, [1, 2, 3])  # The old member is rebuilt from the recovered one.
    truth.all_vote(1, 2)
