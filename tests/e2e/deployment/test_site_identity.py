"""A site has one cluster, whatever happens to its machines and folders. Each machine is a loopback address."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

import nokv
from nokv.env.platform import LINUX
from nokv.errors import Unavailable, WrongCluster
from nokv.local.cluster import LocalCluster
from nokv.rpc.folder import read_members, write_members
from tests.e2e.helpers.commands import call, follow_hint, ok
from tests.support.releases import PREVIOUS, environment_of
from tests.support.waiting import until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not LINUX, reason="only Linux has several loopback addresses"),
]


class LoopbackSite:
    def __init__(self) -> None:
        self.net = f"127.{random.randrange(16, 250)}.{random.randrange(250)}"

    def hosts(self, *numbers: int) -> list[str]:
        return [f"--host={self.net}.{number}" for number in numbers]

    def init(self, *numbers: int) -> None:
        ok("cluster", "init", "site", *self.hosts(*numbers), f"--source={self.net}.99")

    def up(self, number: int) -> subprocess.CompletedProcess[str]:
        shutil.copytree(f"site/node-{number}", f"node-{number}", dirs_exist_ok=True)
        return call("cluster", "up", f"--db=node-{number}", "--detach")

    def fill(self, value: bytes, stores: int) -> None:
        with nokv.open(name := f"data-{value.decode()}") as db:
            db.put(b"key", value)
        shutil.copytree("site/source", f"{name}-source")
        until(lambda: f"{stores} of {stores} store" in call("status", f"--db={name}-source").stdout)
        ok("migrate", "run", f"--db={name}", f"--to={name}-source", "--leave")

    def replace(self, old: int, new: int) -> None:
        words = ["cluster", "replace", "site", f"{self.net}.{old}", f"--with={self.net}.{new}"]
        assert "does not run" in call(*words, "--wait=2").stderr
        assert self.up(new).returncode == 0
        ok(*words)
        ok("cluster", "down", f"--db=node-{old}")


def previous(*words: str, check: bool = True, release: str = PREVIOUS) -> str:
    """Run a command of an earlier release."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    command = [environment_of(release) / "bin/nokv", *words]
    return subprocess.run(command, env=environment, check=check, stdout=subprocess.PIPE, text=True).stdout


def await_health(folder: str = "site/admin") -> None:
    def is_healthy() -> bool:
        done = call("status", f"--db={folder}")
        assert done.stdout.startswith("healthy"), done.stdout + done.stderr
        return True

    until(is_healthy, retry_on=AssertionError)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LoopbackSite]:
    monkeypatch.chdir(tmp_path)
    yield LoopbackSite()
    for description in tmp_path.glob("*/cluster.json"):
        LocalCluster.load(description.parent).stop_all()


@pytest.mark.long(ci=True)
def test_a_site_that_was_founded_again_is_not_healthy_and_refuses_writes_for_certain(site: LoopbackSite) -> None:
    site.init(1)
    site.up(1)
    site.fill(b"first", 1)
    shutil.copytree("site/app", "app")
    with nokv.connect("app", timeout_s=30) as db:
        db.put_many((b"%04d" % number, bytes(100)) for number in range(200))
        (region,) = json.loads(ok("regions", "--db=site/admin", "--json"))["regions"]
        assert region["keys"] >= 200 and region["used_bytes"] >= 20_000  # These keys are in no table yet.

        ok("cluster", "reset", "--db=site")
        ok("cluster", "down", "--db=node-1")
        shutil.rmtree("node-1")
        site.up(1)
        until(lambda: "has no region" in call("status", "--db=site/admin").stdout)
        empty = call("status", "--db=site/admin", "--check")
        assert empty.returncode == 1 and "nokv cluster restore" in empty.stdout
        for _ in range(6):
            with pytest.raises(nokv.WrongCluster):
                db.put(b"key", b"second")


@pytest.mark.long(ci=False)
def test_a_copied_folder_forgets_a_removed_machine_that_the_log_never_knew(site: LoopbackSite) -> None:
    site.init(1, 2, 3, 4)
    for number in (1, 2, 3):
        site.up(number)
    site.fill(b"value", 3)
    shutil.copytree("site/admin", "admin")
    assert f"site {site.net}.4 --with NEW_HOST" in ok("status", "--db=site/admin")
    ok("cluster", "remove", "site", f"{site.net}.4")
    await_health("admin")
    for command in (["slow"], ["blockers"], ["elections"], ["hot", "--seconds=0.1"], ["lease"], ["stats"]):
        done = call(*command, "--db=admin")
        assert done.returncode == 0 and f"{site.net}.4:" not in done.stdout + done.stderr, done


@pytest.mark.long(ci=True)
def test_a_folder_never_founds_or_accepts_a_second_cluster(site: LoopbackSite) -> None:
    site.init(1)
    site.up(1)
    site.fill(b"first", 1)
    for name in ("app", "admin"):
        shutil.copytree(f"site/{name}", name)
        assert ok("get", "key", f"--db={name}").strip() == "first"
    ok("cluster", "down", "--db=node-1")
    with nokv.connect("app", timeout_s=0.5) as db, pytest.raises(Unavailable) as silence:
        db.get(b"key")
    assert "copy it from the site again" in silence.value.hint
    assert "copy it from the site again" in call("status", "--db=admin").stderr

    # The machine has lost its data, but not its folder.
    for name in ("meta-root-1", "store-1"):
        shutil.rmtree(f"node-1/{name}")
    assert "belongs to an existing cluster" in call("cluster", "up", "--db=node-1", "--detach").stderr

    ok("cluster", "reset", "--db=node-1", "--confirm=node-1")
    assert site.up(1).returncode == 0
    site.fill(b"second", 1)
    with nokv.connect("app") as db, pytest.raises(WrongCluster):
        db.count()
    assert "nokv cluster reset" in call("status", "--db=admin").stderr

    # A machine that does not answer must not hide the other cluster. Copying the folder again would accept that one.
    for name in ("app", "admin"):
        known = read_members(Path(name))
        write_members(Path(name), replace(known, coordinators=(f"{site.net}.2:2379", *known.coordinators)))
    with nokv.connect("app", timeout_s=0.5) as db, pytest.raises(Unavailable) as mixed:
        db.get(b"key")
    assert "nokv cluster reset" in mixed.value.hint
    for words in (["status"], ["regions"], ["store", "list"], ["region", "split", "--key=k"]):
        refused = call(*words, "--db=admin")
        assert (refused.returncode, "nokv cluster reset" in refused.stderr) == (WrongCluster.exit_code, True), words

    follow_hint("get", "key", "--db=app")
    assert ok("get", "key", "--db=app").strip() == "second"


@pytest.mark.long(ci=True)
def test_a_local_cluster_in_the_place_of_a_folder_is_set_aside(site: LoopbackSite) -> None:
    ok("cluster", "up", "--db=node-1", "--stores=3", "--detach")
    ok("put", "key", "mistaken", "--db=node-1")
    ok("cluster", "down", "--db=node-1")
    assert call("cluster", "up", "--db=node-1", "--machine").returncode == 3
    site.init(1)
    assert "by mistake" in site.up(1).stderr
    assert len(list(Path("node-1").glob("set-aside-*/*/MODE.json"))) == 6
    site.fill(b"real", 1)
    assert ok("get", "key", "--db=site/app").strip() == "real"


@pytest.mark.long(ci=True)
def test_a_machine_whose_address_was_corrected_before_the_first_start_is_told_how_to_found(site: LoopbackSite) -> None:
    site.init(1)
    ok("cluster", "init", "site", *site.hosts(2), f"--replace={site.net}.1")
    assert "only if the cluster has never run" in site.up(2).stderr
    ok("cluster", "reset", "--db=node-2", "--confirm=node-2")
    ok("cluster", "up", "--db=node-2", "--detach")
    site.fill(b"value", 1)
    assert ok("get", "key", "--db=site/app").strip() == "value"


@pytest.mark.long(ci=True)
def test_a_supervisor_follows_other_commands_and_passes_a_reload_on(site: LoopbackSite) -> None:
    def store_pid() -> int:
        store = LocalCluster.load("site/node-1").get("store-1")
        return store.pid if store.state == "running" else 0

    site.init(1)
    words = [sys.executable, "-P", "-m", "nokv.cli", "cluster", "up", "--db=site/node-1", "--machine"]
    with open("log", "w") as log, subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as unit:
        try:
            until(lambda: "Ctrl-C" in Path("log").read_text())
            unit.send_signal(signal.SIGHUP)
            until(lambda: "SIGHUP: the certificate files were read" in Path("site/node-1/store-1.log").read_text())
            ok("cluster", "stop", "store-1", "--db=site/node-1")
            ok("cluster", "start", "store-1", "--db=site/node-1")  # This fails if the supervisor has done it.
            os.kill(killed := store_pid(), signal.SIGKILL)
            until(lambda: store_pid() not in (0, killed), "the supervisor has restarted it")
        finally:
            unit.terminate()
    assert unit.returncode == 0


@pytest.mark.long(ci=True)
def test_a_local_cluster_starts_without_the_members_that_have_left(site: LoopbackSite) -> None:
    ok("cluster", "up", "--db=c", "--stores=2", "--replicas=1", "--detach")
    ok("put", "key", "value", "--db=c")
    ok("root", "member", "remove", "1", f"--addr={LocalCluster.load('c').get('meta-root-2').address}")
    ok("cluster", "kill", "store-2", "--db=c")
    ok("store", "replace", "2", "--db=c")
    until(lambda: LocalCluster.load("c").get("meta-root-1").state == "dead")
    assert json.loads(ok("cluster", "status", "c", "--json"))["next"] == []
    ok("cluster", "down", "--db=c")
    assert ok("cluster", "up", "--db=c", "--detach").startswith("healthy")
    assert ok("get", "key", "--db=c").strip() == "value"


@pytest.mark.long(ci=False)
def test_an_idle_program_outlives_the_only_machine(site: LoopbackSite) -> None:
    site.init(1)
    site.up(1)
    site.fill(b"value", 1)
    shutil.copytree("site/app", "app")
    with nokv.connect("app") as db:
        assert db.get(b"key") == b"value"
        site.replace(1, 2)
        assert db.count(timeout_s=30) == 1
    assert ok("get", "key", "--db=app").strip() == "value"


@pytest.mark.long(ci=False)
def test_one_machine_grows_to_three(site: LoopbackSite) -> None:
    site.init(1)
    site.up(1)
    site.fill(b"value", 1)
    add = ("cluster", "add", "site", *site.hosts(2, 3))
    assert "does not run" in call(*add, "--wait=1").stderr
    for number in (2, 3):
        assert site.up(number).returncode == 0
    assert "copied node-1 again" in call(*add).stderr
    assert site.up(1).returncode == 0
    ok(*add)
    ok("cluster", "down", "--db=node-1")
    assert ok("get", "key", "--db=site/app", "--timeout=60").strip() == "value"


@pytest.mark.long(ci=False)
def test_a_machine_that_was_off_meanwhile_finds_a_cluster_of_other_machines(site: LoopbackSite) -> None:
    site.init(1, 2, 3)
    for number in (1, 2, 3):
        site.up(number)
    site.fill(b"value", 3)
    site.init(4)
    site.up(4)
    until(lambda: "4 of 4 stores up" in call("status", "--db=site/admin").stdout)
    ok("store", "drain", "4", "--follow", "--db=site/admin")
    ok("cluster", "down", "--db=node-4")
    for old in (1, 2, 3):
        site.replace(old, old + 4)
    assert "none of the other machines" in call("cluster", "up", "--db=node-4", "--detach").stderr
    until(lambda: set(read_members(Path("node-4")).meta_roots) == {5, 6, 7})
    await_health()


@pytest.mark.long(ci=False)
def test_an_interrupted_recovery_continues_and_the_addresses_come_back(
    site: LoopbackSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    site.init(1, 2, 3)
    for number in (1, 2, 3):
        site.up(number)
    site.fill(b"value", 3)
    for number in (2, 3):
        ok("cluster", "down", f"--db=node-{number}")
        shutil.rmtree(f"node-{number}")
    recover = ("cluster", "recover", "--db=node-1", f"--confirm={read_members(Path('node-1')).cluster_id}")
    for last_step in ("nokv.cluster.metaroot.recovery.write_member", "nokv.admin.maintenance.recovery.adopt_regions"):
        with monkeypatch.context() as patch:
            patch.setattr(last_step, interrupt)
            assert call(*recover).returncode == 130
    ok(*recover)
    assert ok("get", "key", "--db=site/app", "--timeout=60").strip() == "value"

    assert "1 of 3 meta-roots up" in ok("status", "--db=site/admin")
    for number in (2, 3):
        assert site.up(number).returncode == 0
    await_health()
    assert "3 of 3 meta-roots up" in ok("status", "--db=site/admin", "--check")


@pytest.mark.long(ci=False)
def test_a_machine_without_a_meta_root_rebuilds_one_and_keeps_it_through_a_new_folder(site: LoopbackSite) -> None:
    site.init(1, 2, 3, 4)
    for number in (1, 2, 3, 4):
        site.up(number)
    site.fill(b"value", 4)
    ok("region", "move", 1, 1, 2, 4, "--db=site/admin")
    for number in (1, 2, 3, 4):
        ok("cluster", "down", f"--db=node-{number}")
    for number in (1, 2, 3):
        shutil.rmtree(f"node-{number}")

    ok("cluster", "recover", "--db=node-4", f"--confirm={read_members(Path('node-4')).cluster_id}")
    assert site.up(4).returncode == 0
    assert ok("get", "key", "--db=site/app", "--timeout=60").strip() == "value"
    for number in (1, 2, 3):
        assert site.up(number).returncode == 0
    await_health()
    assert "4 of 4 meta-roots up" in ok("status", "--db=site/admin")


@pytest.mark.long(ci=False)
def test_a_stopped_machine_without_a_copy_recreates_the_keys_only_if_asked(site: LoopbackSite) -> None:
    site.init(1, 2, 3)
    for number in (1, 2, 3):
        site.up(number)
    site.fill(b"value", 3)
    for number in (2, 3):
        ok("cluster", "down", f"--db=node-{number}")
    ok("cluster", "stop", "store-1", "--db=node-1")
    shutil.rmtree("node-1/store-1")
    ok("cluster", "start", "store-1", "--db=node-1")
    ok("cluster", "down", "--db=node-1")

    recover = ("cluster", "recover", "--db=node-1", f"--confirm={read_members(Path('node-1')).cluster_id}")
    assert "nothing was changed" in ok(*recover, "--dry-run")
    refused = call(*recover)
    assert refused.returncode == 4 and "--recreate-empty  # if no other disk" in refused.stderr, refused.stderr
    assert "nokv backup restore" in ok(*recover, "--recreate-empty")
    assert {record.state for record in LocalCluster.load("node-1").records} == {"stopped"}
    ok("cluster", "up", "--db=node-1", "--detach")
    ok("put", "key", "again", "--db=site/app", "--timeout=60")


@pytest.mark.long(ci=False)
def test_a_recovery_names_the_region_that_it_leaves_out_and_takes_it_if_asked(site: LoopbackSite) -> None:
    """The store of the last machine has missed a split, and the move of the lower half to the lost machines."""
    site.init(1, 2, 3, 4)
    for number in (1, 2, 3, 4):
        site.up(number)
    site.fill(b"value", 4)
    ok("region", "move", 1, 1, 2, 3, "--db=site/admin")
    ok("region", "check", "--db=site/admin")  # Every replica has applied the writes afterwards.
    ok("cluster", "stop", "store-1", "--db=node-1")
    ok("region", "split", "--key=m", "--db=site/admin")
    ok("region", "move", 1, 2, 3, 4, "--db=site/admin")
    for number in (2, 3, 4):
        ok("cluster", "down", f"--db=node-{number}")

    recover = ("cluster", "recover", "--db=node-1", f"--confirm={read_members(Path('node-1')).cluster_id}")
    assert "without --region first" in call(*recover, "--region=1").stderr
    said = ok(*recover)
    assert "PROBLEM  region 1 stays unavailable: region 1 has moved to other stores" in said
    assert "accept the older data with --region 1" in said
    ok("put", "z", "new", "--db=site/app", "--timeout=60")

    assert "PROBLEM" not in ok(*recover, "--region=1")
    assert ok("get", "key", "--db=site/app", "--timeout=60").strip() == "value"


@pytest.mark.long(ci=False)
def test_machines_that_have_met_a_mistaken_cluster_found_their_own(site: LoopbackSite) -> None:
    """Release 0.8.0 started the machine on the directories of the local cluster."""
    older = partial(previous, release="0.8.0")
    older("cluster", "up", "--db=node-3", "--stores=3", "--detach")
    older("cluster", "down", "--db=node-3")
    older("cluster", "init", "site", *site.hosts(1, 2, 3), f"--source={site.net}.99")
    for number in (1, 2, 3):
        shutil.copytree(f"site/node-{number}", f"node-{number}", dirs_exist_ok=True)
        older("cluster", "up", f"--db=node-{number}", "--detach", check=False)
    until(lambda: "asks the leader to rebuild it" in Path("node-1/meta-root-1.log").read_text())
    for number in (1, 2, 3):
        older("cluster", "down", f"--db=node-{number}")
    for number in (1, 2, 3):
        ok("cluster", "up", f"--db=node-{number}", "--detach")
    site.fill(b"real", 3)
    await_health()


@pytest.mark.long(ci=False)
def test_a_site_of_the_previous_release_is_upgraded_machine_by_machine(site: LoopbackSite) -> None:
    previous("cluster", "init", "site", *site.hosts(1, 2, 3), f"--source={site.net}.99")
    for number in (1, 2, 3):
        shutil.copytree(f"site/node-{number}", f"node-{number}")
        previous("cluster", "up", f"--db=node-{number}", "--detach")
    site.fill(b"value", 3)
    with nokv.connect("site/app", timeout_s=30) as db:
        for number in (1, 2, 3):
            ok("upgrade", "prepare", f"store-{number}", "--db=site/admin")
            previous("cluster", "down", f"--db=node-{number}")
            ok("cluster", "up", f"--db=node-{number}", "--detach")
            await_health()
            db.put(b"upgraded %d" % number, b"yes")
        site.replace(3, 4)
        assert db.count() == 4

    # The previous release still uses the folders, and a machine can go back to it.
    ok("cluster", "down", "--db=node-1")
    previous("cluster", "up", "--db=node-1", "--detach")
    await_health()
    previous("cluster", "init", "site")
    assert previous("get", "key", "--db=site/app").strip() == "value"
