"""Every command of docs/guide/operations.md, in the situation that it is for, on real processes with three regions."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.errors import NoKVError
from nokv.local import processes
from nokv.local.cluster import LocalCluster, free_ports
from nokv.local.first_start import first_start
from nokv.rpc.region import PeerRole
from tests.e2e.helpers.commands import call, call_alone, ok
from tests.support.admin import AdminClient, CoordinatorAdmin
from tests.support.waiting import until

PAGE = Path(__file__).resolve().parents[3] / "docs/guide/operations.md"
PAIRS = {b"key-%03d" % number: b"value-%d" % number for number in range(200)}
SPLIT_KEYS = ("key-070", "key-140")


def commands(title: str, page: Path = PAGE) -> list[list[str]]:
    """Return the `nokv` command lines of the section, split into words."""
    section = page.read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    return [shlex.split(line) for line in re.findall(r"^nokv .*$", section, re.MULTILINE)]


class Guide:
    def __init__(self, directory: Path) -> None:
        self.cluster = LocalCluster.create(directory / "cluster", meta_roots=1, coordinators=1, stores=3)
        self.started: dict[int, subprocess.Popen[bytes]] = {}
        self.words: dict[str, str] = {
            "10.0.0.1:2379": self.cluster.coordinator_addresses[0],
            "/data/store-4": str(directory / "new"),
        }
        for record in self.cluster.role("store"):
            self.words[f"10.0.0.{record.id}:20160"] = record.address
            self.words[f"/data/store-{record.id}"] = record.workdir
        for number, port in enumerate(free_ports(2)):
            self.words[f"10.0.0.{4 + number}:20160"] = f"127.0.0.1:{port}"

    def follow(self, title: str) -> list[str]:
        """Run the section's commands and return their output. Servers keep running."""
        printed = []
        for words in commands(title):
            words = [self.meant(word) for word in words]
            if words[1] == "serve":
                self.serve(words)
                continue
            done = call(*words[1:])
            assert done.returncode == 0, (" ".join(words), done.stderr[-800:], self.words)
            printed.append(done.stdout + done.stderr)
        return printed

    def meant(self, word: str) -> str:
        for said, meant in self.words.items():
            word = word.replace(said, meant)
        return word

    def serve(self, words: list[str]) -> None:
        store_id = int(words[words.index("--store-id") + 1])
        log = self.cluster.directory / f"guide-{store_id}.log"
        with open(log, "wb") as output:
            process = subprocess.Popen([sys.executable, "-m", "nokv.cli", *words[1:]], stdout=output, stderr=output)
        self.started[store_id] = process
        until(lambda: b"\nready " in b"\n" + log.read_bytes() or process.poll() is not None, f"ready in {log}")
        assert process.poll() is None, log.read_text()[-500:]

    def end(self, store_id: int) -> None:
        process = self.started.pop(store_id, None)
        if process is None:
            self.cluster.kill(f"store-{store_id}")
        else:
            process.kill()
            process.wait()

    def address(self, store_id: int) -> str:
        host = 5 if store_id == 4 else store_id  # as the page has it
        return self.meant(f"10.0.0.{host}:20160")

    def run(self, *words: object) -> subprocess.CompletedProcess[str]:
        return call(*words, "--db", self.words["10.0.0.1:2379"])

    def wait_replicas(self, *stores: int) -> None:
        """Wait until each of these stores serves every region, and all agree that they are the voters."""

        def check_voters() -> bool:
            for store_id in stores:
                with AdminClient(self.address(store_id)) as admin:
                    regions = admin.hosted_regions()
                assert len(regions) == len(SPLIT_KEYS) + 1, (store_id, regions)
                for region in regions:
                    members = {(peer.store_id, peer.role) for peer in region.peers}
                    assert members == {(number, PeerRole.VOTER) for number in stores}, (store_id, region)
            return True

        until(check_voters, retry_on=(NoKVError, AssertionError))

    def wait_healthy(self) -> None:
        def check_status() -> bool:
            status = json.loads(self.run("cluster", "status", "--json").stdout)
            assert status["healthy"], status["problems"]
            return True

        until(check_status, retry_on=(AssertionError,))

    def check(self) -> None:
        with nokv.connect(self.cluster.coordinator_addresses, timeout_s=30) as db:
            assert dict(db.scan(prefix=b"key-")) == PAIRS
            db.put(b"alive", b"yes")

    def close(self) -> None:
        for store_id in list(self.started):
            self.end(store_id)
        self.cluster.stop_all()


@pytest.fixture
def guide(tmp_path: Path) -> Iterator[Guide]:
    guide = Guide(tmp_path)
    try:
        first_start(guide.cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
        with nokv.connect(guide.cluster.coordinator_addresses, timeout_s=30) as db:
            db.put_many(PAIRS.items())
        for key in SPLIT_KEYS:
            ok("region", "split", "--key", key, "--db", guide.words["10.0.0.1:2379"])
        guide.wait_replicas(1, 2, 3)
        yield guide
    finally:
        guide.close()


@pytest.mark.long(ci=True)
def test_disks_addresses_and_stores(guide: Guide) -> None:
    guide.end(3)
    shutil.rmtree(guide.words["/data/store-3"])
    guide.follow("A store has a new disk")
    guide.wait_replicas(1, 2, 3)
    guide.end(3)
    guide.follow("A store moves")
    guide.words["10.0.0.3:20160"] = guide.words["10.0.0.4:20160"]
    guide.wait_replicas(1, 2, 3)
    guide.check()
    assert "store-3" in guide.follow("Clusters that are not sites")[0]
    for store_id in (1, 2):  # the section "A restart"
        guide.cluster.stop(f"store-{store_id}")
        guide.cluster.start(f"store-{store_id}")
        guide.wait_healthy()
    guide.end(3)
    early = guide.run("store", "remove", 3)
    assert early.returncode == 4 and "nokv store replace 3 --db" in early.stderr
    alone = guide.run("store", "replace", 3, "--wait", 0)
    assert alone.returncode == 4, alone.stderr
    start, replace = ([guide.meant(word) for word in words] for words in commands("A store is lost permanently"))
    guide.serve(start)

    def interrupt_after_one_step() -> bool:
        """Without time to wait, the command records the departure and gives up."""
        return "run the same command again" in call(*replace[1:], "--wait", 0).stderr

    until(interrupt_after_one_step)
    assert "every region has 3 replicas" in ok(*replace[1:])
    guide.wait_replicas(1, 2, 4)
    guide.wait_healthy()
    assert json.loads(ok(*replace[1:], "--json"))["regions"] == []
    assert [store["id"] for store in json.loads(guide.run("stores", "--json").stdout)["stores"]] == [1, 2, 4]
    back = commands("A store moves")[0]
    again = call_alone("nokv.cli", *(guide.meant(word) for word in back[1:]))
    assert again.returncode == 4 and "store 3 has left the cluster for good" in again.stderr
    guide.check()


@pytest.mark.long(ci=True)
def test_a_lost_majority(guide: Guide) -> None:
    """One store with a new disk starts before the recovery, and the other one after it."""
    for store_id in (2, 3, 1):  # No store restarts before all have ended, or a majority would rebuild its replica.
        guide.end(store_id)
    for store_id in (2, 3):
        shutil.rmtree(guide.words[f"/data/store-{store_id}"])
    guide.cluster.start("store-2")
    dry_run, recover, start, replicate = (
        [guide.meant(word) for word in words] for words in commands("A region has lost its majority")
    )
    assert "peer 201 on store 2, peer 301 on store 3" in ok(*dry_run[1:])
    ok(*recover[1:])
    guide.serve(start)
    guide.wait_replicas(1, 2)
    guide.cluster.start("store-3")
    ok(*replicate[1:])
    guide.wait_replicas(1, 2, 3)
    guide.wait_healthy()
    guide.check()


@pytest.mark.long(ci=True)
def test_a_disk_that_was_rolled_back_undoes_no_write(guide: Guide, tmp_path: Path) -> None:
    def last_heartbeat_ms() -> int:
        with CoordinatorAdmin(guide.words["10.0.0.1:2379"]) as coordinator:
            return coordinator.stores().stores[1].last_heartbeat_ms

    second = guide.cluster.role("store")[1]
    processes.send_signal(second.pid, second.identity, signal.SIGSTOP)
    shutil.copytree(second.workdir, tmp_path / "snapshot")
    processes.send_signal(second.pid, second.identity, signal.SIGCONT)
    copied_ms = time.time_ns() // 1_000_000
    guide.cluster.stop("store-3")
    with nokv.connect(guide.cluster.coordinator_addresses, timeout_s=30) as db:
        db.put(b"late", b"acknowledged")
    until(lambda: last_heartbeat_ms() > copied_ms + 1_500)
    guide.end(1)
    guide.end(2)
    shutil.rmtree(second.workdir)
    shutil.move(tmp_path / "snapshot", second.workdir)
    guide.cluster.start("store-2")
    guide.cluster.start("store-3")
    until(lambda: "older copy" in guide.run("cluster", "status").stdout)
    guide.cluster.start("store-1")
    guide.wait_replicas(1, 2, 3)
    with nokv.connect(guide.cluster.coordinator_addresses, timeout_s=30) as db:
        assert db.get(b"late") == b"acknowledged"
