"""The manual's sections about systemd, containers and upgrades, with the real earlier releases.

Three folders stand for three machines. `systemctl` and `docker run` start the command lines of examples/deploy.
"""

import json
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import takewhile
from pathlib import Path
from string import Template

import pytest

import nokv
from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.check import check_regions
from nokv.admin.maintenance.upgrade import upgrade_status, wait_healthy
from nokv.env.platform import LINUX
from nokv.local.cluster import LocalCluster, free_ports
from nokv.rpc.tls import load_tls
from tests.e2e.helpers.commands import ROOT, call, ok
from tests.support.following import restored
from tests.support.releases import PREVIOUS, environment_of
from tests.support.waiting import until, until_resolved

# The clients must see no error within their deadlines, and no leader may miss an election timeout.
pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(1200)]

DEPLOY = ROOT / "examples" / "deploy"
NODES = (1, 2, 3)
UNITS = ("nokv-coordinator", "nokv-meta-root", "nokv-store")
LARGE = os.urandom(6 << 20)  # a store cuts it into parts


@pytest.fixture
def old(request: pytest.FixtureRequest) -> Path:
    return environment_of(request.param)


@pytest.fixture(autouse=True)
def away_from_the_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)


def blocks(title: str) -> list[list[str]]:
    """Return the commands of each code block in a section."""
    pages = "".join(
        (ROOT / page).read_text()
        for page in ("docs/guide/deployment.md", "docs/guide/upgrading.md", "examples/deploy/README.md")
    )
    section = pages.split(f"\n## {title}\n")[1].split("\n## ")[0]
    return [re.split(r"\n| && ", block.replace("\\\n", "").strip()) for block in section.split("```")[1::2]]


def complete_status(admin: Admin) -> dict | None:
    """Return the status, or None if a process was too slow to answer."""
    status = admin.run(upgrade_status)
    answered = [one for one in status["processes"] if one["release"]]
    roles = {one["role"] for one in answered}
    return status if len(answered) == len(status["processes"]) >= len(roles) * len(NODES) else None


def refusal(command: str) -> str:
    """Return why the command is refused, once the reason is not a process that was too slow to answer."""

    def reason() -> str:
        done = call(*command.split()[1:])
        assert done.returncode != 0
        return "" if re.search("not answer|not known", done.stderr) else done.stderr

    return until(reason, "every process answers")


def check_replicas(coordinators: list[str]) -> None:
    """Compare the replicas of each region. The stores may still be finishing the clients' locks."""

    def compared() -> bool:
        regions = connect_admin(coordinators, load_tls("ca/admin")).run(check_regions)["regions"]
        assert "different" not in [region["state"] for region in regions], regions
        return all(region["state"] == "equal" for region in regions)

    until(compared, "the replicas of every region are compared")


def drain(store_id: int) -> None:
    """Move all replicas off a store, and wait until each region has three voters and nothing else."""

    def waits_for() -> str:
        for region in json.loads(call("regions", "--json").stdout)["regions"]:
            if [peer["voter"] and peer["store_id"] != store_id for peer in region["peers"]] != [True] * 3:
                return f"region {region['id']} has {region['peers']}"
        return ""

    until(lambda: call("store", "drain", store_id).returncode == 0, "the store drains")
    until_resolved(waits_for, limit_s=180)


def rooted_kinds() -> set[str]:
    return {row["kind"] for row in json.loads(ok("root", "log", "--json"))["rows"]}


class Machines:
    def __init__(self, top: Path, old: Path, patch: pytest.MonkeyPatch) -> None:
        self._top, self._old, self._patch = top, old, patch
        self._free = free_ports(22)
        self._ports: dict[tuple[int, str], int] = {}
        self._running: dict[tuple[int, str], subprocess.Popen[bytes]] = {}

    def meant(self, text: str, node: int) -> str:
        """Replace the page's addresses and paths in `text` with those of this test."""

        def address(found: re.Match[str]) -> str:
            key = int(found[1] or node), found[2]
            if key not in self._ports:
                self._ports[key] = self._free.pop()
            return f"127.0.0.1:{self._ports[key]}"

        text = re.sub(r"(?:10\.0\.0\.(\d)|127\.0\.0\.1):(\d+)", address, text.replace("$NODE", str(node)))
        for said, meant in {
            "/opt/nokv/new": sys.prefix,
            "/opt/nokv/old": self._old,
            "/opt/nokv/current": self._top / f"current-{node}",
            "/etc/nokv/tls": self._top / f"ca/node-{node}",
            "/var/lib/nokv": self._top / f"machine-{node}",
        }.items():
            text = text.replace(said, str(meant))
        return re.sub(r"10\.0\.0\.\d", "127.0.0.1", text)

    def run(self, commands: list[str], node: int = 1) -> None:
        for command in commands:
            match shlex.split(self.meant(command, node)):
                case ["nokv", *words]:
                    ok(*words)
                case ["export", *settings]:
                    for setting in settings:
                        self._patch.setenv(*setting.split("="))
                case ["ln", *_] as words:
                    subprocess.run(words, check=True)
                case ["systemctl", "restart", *units]:
                    for unit in units:
                        self.start(node, unit, self._exec_start(unit, node))
                case ["systemctl", "start", *units] | ["systemctl", "enable", "--now", *units]:
                    for unit in units:
                        if (node, unit) not in self._running:
                            self.start(node, unit, self._exec_start(unit, node))
                case ["systemctl", "stop", *units]:
                    for unit in units:
                        self.stop(node, unit)
                case _:
                    raise AssertionError(f"the test cannot run: {command}")

    def roll(self, admin: Admin, commands: list[str], *nodes: int) -> set[str]:
        """Run the commands on one machine after the other, and return the releases that run afterwards."""
        for node in nodes:
            self.run(commands, node)
        admin.run(wait_healthy)
        status = until(partial(complete_status, admin), "every process answers")
        assert status["enabled"]
        return {one["release"] for one in status["processes"]}

    def add_store(self, node: int) -> None:
        """Start a store of this release on a further machine."""
        (self._top / f"ca/node-{node}").symlink_to("node-1")
        self.run(["ln -sfn /opt/nokv/new /opt/nokv/current", "systemctl start nokv-store"], node)
        self.wait_ready()

    def _exec_start(self, unit: str, node: int) -> list[str]:
        settings = dict(re.findall(r"^(\w+)=(.*)$", (DEPLOY / "nokv.env").read_text(), re.MULTILINE))
        (line,) = re.findall(r"ExecStart=(.*)", (DEPLOY / f"{unit}.service").read_text().replace("\\\n", ""))
        return shlex.split(self.meant(Template(line).substitute(settings, NODE=node, HOST=f"10.0.0.{node}"), node))

    def start(self, node: int, unit: str, words: list[str]) -> None:
        """Restart a unit as systemd does: send SIGTERM, wait for the exit, and start it without waiting
        for readiness.
        """
        self.stop(node, unit)
        (self._top / f"machine-{node}").mkdir(exist_ok=True)  # The unit's StateDirectory does this.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("NOKV_")}
        with open(self._top / f"{unit}-{node}.log", "ab") as log:
            self._running[node, unit] = subprocess.Popen(words, stdout=log, stderr=log, env=environment)

    def stop(self, node: int, unit: str) -> None:
        if (before := self._running.pop((node, unit), None)) is not None:
            before.terminate()
            assert before.wait(90) == 0

    def last_words(self, node: int, unit: str) -> str:
        """Wait until the unit has failed, and return the end of its log."""
        assert self._running.pop((node, unit)).wait(90) != 0
        return (self._top / f"{unit}-{node}.log").read_text()[-600:]

    def wait_ready(self) -> None:
        logs = list(self._top.glob("nokv-*.log"))
        until_resolved(
            lambda: " ".join(log.name for log in logs if "\nready " not in "\n" + log.read_text()), limit_s=120
        )

    def wait_joined(self) -> None:
        """A store can be ready before the coordinator knows it."""

        def missing() -> str:
            listed = call("stores", "--coordinator", self.meant("10.0.0.1:2379", 1), "--tls-dir", "ca/admin").stdout
            addresses = (self.meant("10.0.0.$NODE:20160", node) for node in NODES)
            return " ".join(address for address in addresses if address not in listed)

        until_resolved(missing)

    def close(self) -> None:
        """Kill all servers, and fail with the exit status of each one that had already ended."""
        ended = {name: status for name, process in self._running.items() if (status := process.poll()) is not None}
        for process in self._running.values():
            process.kill()
            process.wait()
        assert ended == {}


@pytest.fixture
def machines(tmp_path: Path, old: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machines]:
    """Yield a cluster that the earlier release has created."""
    found = Machines(tmp_path, old, monkeypatch)
    certificates, (enable, expand) = blocks("Under systemd")
    found.run(certificates)
    seed = ["--workdir", found.meant("/var/lib/nokv/store", 1)]
    subprocess.run([old / "bin/python", "-c", "import nokv, sys; nokv.open(sys.argv[2]).close()", *seed], check=True)
    subprocess.run([old / "bin/nokv", "migrate", "init", "--store=1", "--region=1", "--peer=101", *seed], check=True)
    try:
        for node in NODES:
            found.run(["ln -sfn /opt/nokv/old /opt/nokv/current"], node)
        for node in NODES:
            found.run([enable], node)
        found.wait_ready()
        found.wait_joined()
        found.run([expand])
        yield found
    finally:
        found.close()


@contextmanager
def load(old: Path, coordinators: list[str], tls_dir: str = "", *options: str) -> Iterator[None]:
    """Run clients of both releases. They must see no error, and all their writes must be present at the end."""
    with ExitStack() as stack:
        clients = []
        for name, python in (("old", old / "bin/python"), ("new", sys.executable)):
            words = [python, "-P", Path(__file__).with_name("upgrade_load.py"), name, ",".join(coordinators), tls_dir]
            words += options
            clients.append(stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)))
            assert clients[-1].stdout.readline() == b"running\n"
        yield
        reports = [json.loads(client.communicate()[0]) for client in clients]
    print(*reports, sep="\n")
    with nokv.connect(coordinators, tls_dir=tls_dir or None, timeout_s=60) as db:
        for report in reports:
            assert report["errors"] == []
            for name, count in report["written"].items():
                keys = [f"{name}/{number:08}".encode() for number in range(count)]
                assert count > 50 and list(db.scan(prefix=name.encode())) == [(key, key) for key in keys]
        if options:
            increments = sum(report["increments"] for report in reports)
            assert db.get_many([b"a counter", b"z counter"]) == [b"%d" % increments] * 2


@contextmanager
def watched(coordinators: list[str]) -> Iterator[None]:
    """Keep a watcher of all regions open. It must get each of the load's keys once, and each increment in order."""
    with (
        nokv.connect(coordinators, tls_dir="ca/admin", timeout_s=60) as db,
        ThreadPoolExecutor(1) as thread,
        db.watch() as watcher,
    ):
        reading = thread.submit(lambda: list(takewhile(lambda change: change.key != b"the end", watcher)))
        yield
        stored = list(db.scan())
        db.put(b"the end", b"")
        changes = reading.result(120)
    assert dict(stored) == {change.key: change.value for change in changes}
    loaded = [change.key for change in changes if change.key.startswith((b"old", b"new"))]
    assert len(loaded) == len(set(loaded))
    counted = [int(change.value) for change in changes if change.key == b"z counter"]
    assert counted == list(range(1, len(counted) + 1))


@pytest.mark.parametrize("old", ["0.9.0", "0.8.0"], indirect=True)
def test_an_older_cluster_is_refused_while_it_runs_and_starts_once_it_is_stopped(machines: Machines, old: Path) -> None:
    (settings, _), (link, prepare, *_), _ = blocks("A rolling upgrade")
    link_old = link.replace("/new", "/old")
    machines.run([settings])
    coordinators = os.environ["NOKV_COORDINATOR"].split(",")
    admin = connect_admin(coordinators, load_tls("ca/admin"), wait_s=120)

    def old_client(code: str) -> None:
        program = f"import nokv, sys; db = nokv.connect(sys.argv[1:], tls_dir='ca/admin', timeout_s=60); {code}"
        subprocess.run([old / "bin/python", "-P", "-c", program, *coordinators], check=True)

    # Each kind of new server gives way, and the old cluster goes on.
    old_client("db.put(b'b', b'1')")
    assert "stop every process of the cluster" in refusal(machines.meant(prepare, 1))
    for unit in UNITS:
        machines.run([link, f"systemctl restart {unit}"])
        assert "stop every process of the cluster" in machines.last_words(1, unit)
        machines.run([link_old, f"systemctl restart {unit}"])
        admin.run(wait_healthy)
    old_client("assert db.get(b'b') == b'1'; db.put(b'c', b'2')")

    for commands in blocks("An upgrade with a stop")[:2]:
        for node in NODES:
            machines.run(commands, node)
    assert machines.roll(admin, []) == {nokv.__version__}
    with nokv.connect(coordinators, tls_dir="ca/admin", timeout_s=60) as db:
        assert db.get_many([b"b", b"c"]) == [b"1", b"2"]
        ok("region", "split", "--key", "o")
        db.run(lambda txn: (txn.put(b"a", LARGE), txn.put(b"z", b"2")))
    check_replicas(coordinators)

    # Now it is the old server that has to give way.
    machines.run([link_old, "systemctl restart nokv-store"], 3)
    assert re.search(
        "upgrade it to the release of the other|cannot run beside it", machines.last_words(3, "nokv-store")
    )


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("old", [PREVIOUS], indirect=True)
def test_transactions_go_on_through_an_upgrade(machines: Machines, old: Path) -> None:
    before, forward, back = blocks("A rolling upgrade")
    machines.run(before)
    coordinators = os.environ["NOKV_COORDINATOR"].split(",")
    admin = connect_admin(coordinators, load_tls("ca/admin"), wait_s=120)
    ok("region", "split", "--key", "o")
    roll = partial(machines.roll, admin)
    previous = f"{PREVIOUS}.dev0"  # as that commit calls itself

    with (
        watched(coordinators),
        load(old, coordinators, "ca/admin", "transactions"),
        nokv.connect(coordinators, tls_dir="ca/admin", timeout_s=60) as db,
    ):
        assert roll(forward, 1, 2) == {previous, nokv.__version__}
        db.family("users", create=True).put(b"b", b"Ada")
        machines.add_store(4)
        drain(3)
        assert roll(forward, 3) == {nokv.__version__}
        ok("store", "drain", 3, "--undo")
        drain(4)
        db.put(b"large", LARGE)
        db.compact()
        machines.run(["ln -sfn /opt/nokv/old /opt/nokv/current", "systemctl restart nokv-store"], 4)
        assert roll(back, *NODES) == {previous}
        assert (db.get(b"large"), db.family("users").get(b"b")) == (LARGE, b"Ada")
        machines.run(["ln -sfn /opt/nokv/new /opt/nokv/current", "systemctl restart nokv-store"], 4)
        assert roll(forward, *NODES) == {nokv.__version__}
        assert {"swap-begun", "store-drain-set", "replicas-wanted", "holds-announced"} <= rooted_kinds()
    check_replicas(coordinators)
    run_as_the_container_would(machines, admin)


def run_as_the_container_would(machines: Machines, admin: Admin) -> None:
    ((_, run),), file = blocks("In a container"), (DEPLOY / "Containerfile").read_text()
    entry, check = (json.loads(re.findall(rf"{word} [^\[]*(.*)", file)[0]) for word in ("ENTRYPOINT", "HEALTHCHECK"))
    arguments = shlex.split(machines.meant(run.partition(" nokv ")[2], 1))
    machines.start(1, "nokv-store", [f"{sys.prefix}/bin/{entry[0]}", *arguments])
    admin.run(wait_healthy)
    metrics = machines.meant(re.findall(r"ENV NOKV_METRICS=(.*)", file)[0], 1)
    subprocess.run([sys.executable, *check[1:]], env={**os.environ, "NOKV_METRICS": metrics}, check=True)


@pytest.mark.parametrize("old", [PREVIOUS], indirect=True)
def test_a_local_cluster(old: Path) -> None:
    subprocess.run([old / "bin/nokv", "cluster", "up", "--dir", "c", "--coordinators", "2", "--detach"], check=True)
    try:
        with load(old, LocalCluster.load("c").coordinator_addresses):
            assert "format cluster-v5 is on" in ok("upgrade", "restart", "--dir", "c")
        ok("cluster", "kill", "store-3", "--dir", "c")
        assert call("upgrade", "prepare", "store-1", "--dir", "c", "--wait", 1).returncode == 5
    finally:
        ok("cluster", "down", "--dir", "c")


class SiteMachines:
    """The machines of a site, each on a loopback address and under the command that its unit runs."""

    def __init__(self) -> None:
        self.net = f"127.{random.randrange(16, 250)}.{random.randrange(250)}"
        self._running: dict[int, subprocess.Popen[bytes]] = {}

    def restart(self, node: int, python: Path | str, *options: str) -> None:
        """Restart a machine's unit with this Python. Like systemd, do not wait until the servers are ready."""
        if (before := self._running.pop(node, None)) is not None:
            before.terminate()
            assert before.wait(90) == 0
        words = [python, "-P", "-m", "nokv.cli", "cluster", "up", f"--db=node-{node}", *options]
        with open(f"node-{node}.log", "ab") as log:
            self._running[node] = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def close(self) -> None:
        for unit in self._running.values():
            unit.terminate()
        assert [unit.wait(90) for unit in self._running.values()] == [0] * len(self._running)


@contextmanager
def backups_followed(python: Path | str) -> Iterator[None]:
    """Run a follower of the site's backups. It must keep running, and at the end its repository has every row."""
    words = [python, "-P", "-m", "nokv.cli", "backup", "follow", "backups", "--db=site/admin"]
    log = Path("follower.log")
    with log.open("w") as errors, subprocess.Popen(words, stderr=errors) as follower:
        try:
            until(lambda: follower.poll() is not None or "following" in log.read_text(), "the first base is stored")
            yield
            with nokv.connect("site/app", timeout_s=60) as db:
                mark = os.urandom(16)
                db.put(b"mark", mark)
                stored = dict(db.scan())

            def rows_with_mark() -> dict[bytes, bytes] | None:
                assert follower.poll() is None, log.read_text()
                rows = {key: value for key, value, _ in restored("backups")["plain"]}
                return rows if rows.get(b"mark") == mark else None

            found = until(rows_with_mark, "the follower has stored the mark")
        finally:
            follower.terminate()
    assert follower.returncode == 0, log.read_text()
    assert found == stored


@pytest.mark.long(ci=False)
@pytest.mark.skipif(not LINUX, reason="only Linux has several loopback addresses")
@pytest.mark.parametrize("old", [PREVIOUS], indirect=True)
def test_transactions_go_on_through_the_upgrade_of_a_site_and_the_way_back(old: Path) -> None:
    """A site's unit restarts the store, the coordinator and the meta-root of its machine together."""

    def previous(*words: str) -> None:
        subprocess.run([old / "bin/nokv", *words], check=True)

    def roll(python: Path | str, *options: str) -> set[str]:
        for node in NODES:
            ok("upgrade", "prepare", f"store-{node}", "--db=site/admin")
            site.restart(node, python, *options)
        admin.run(wait_healthy)
        status = until(partial(complete_status, admin), "every process answers")
        return {one["release"] for one in status["processes"]}

    with closing(SiteMachines()) as site:
        previous("cluster", "init", "site", *(f"--host={site.net}.{node}" for node in NODES), f"--source={site.net}.9")
        for node in NODES:
            shutil.copytree(f"site/node-{node}", f"node-{node}")
            site.restart(node, old / "bin/python")
        until(lambda: "3 of 3 stores up" in call("status", "--db=site/admin").stdout, "the machines have started")
        subprocess.run([old / "bin/python", "-c", "import nokv; nokv.open('data').close()"], check=True)
        previous("migrate", "run", "--db=data", "--to=site/source", "--leave")
        previous("region", "split", "--key=o", "--db=site/admin")

        coordinators = LocalCluster.load("site/app").coordinator_addresses
        admin = connect_admin(coordinators, load_tls("site/admin"), wait_s=120)
        with backups_followed(old / "bin/python"), load(old, coordinators, "site/app", "transactions"):
            assert roll(sys.executable, "--machine") == {nokv.__version__}
        with nokv.connect("site/app", timeout_s=60) as db:
            db.delete_range(b"", None)  # The next load expects its keys and counters to be new.
        with backups_followed(sys.executable), load(old, coordinators, "site/app", "transactions"):
            assert roll(old / "bin/python") == {f"{PREVIOUS}.dev0"}
        until(lambda: call("region", "check", "--db=site/admin").returncode == 0, "the replicas are equal")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_systemd_takes_the_units(tmp_path: Path) -> None:
    for unit in DEPLOY.glob("*.service"):
        (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/nokv/current", sys.prefix))
    done = subprocess.run(["systemd-analyze", "verify", *tmp_path.glob("*.service")], capture_output=True, text=True)
    assert done.returncode == 0 and "nokv-" not in done.stderr, done.stderr
