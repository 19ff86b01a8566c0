"""The manual's five commands that move a directory to three machines, and its replacement of a lost machine.

Each machine is a network namespace, and sees only the folders that were copied to it, under another path.
"""

import json
import os
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import ROOT
from tests.e2e.helpers.containers import Container, Network, network
from tests.support.waiting import until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long(ci=True),
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
]

HOSTS = {"10.0.0.1": "node-1", "10.0.0.2": "node-2", "10.0.0.3": "node-3", "10.0.0.4": "node-4", "10.0.0.9": "source"}
KEYS = int(os.environ.get("NOKV_MOVED_KEYS", "2000"))
FILL = f"""
import os, nokv
with nokv.open("data") as db:
    db.put_many((b"key %d" % number, os.urandom(250)) for number in range({KEYS}))
"""
PROGRAM = """
import subprocess, sys, time, nokv
with nokv.open("data") as db:
    db.put(b"written 0", b"yes")
    stopped = time.monotonic()
with subprocess.Popen(sys.argv[1:], stderr=subprocess.PIPE, text=True) as move:
    for line in move.stderr:
        print(line, end="")
        if "programs may connect now" in line:
            break
    with nokv.connect("app", timeout_s=60) as db:
        db.put(b"written 1", b"yes")
        print(f"downtime: {time.monotonic() - stopped:.1f} s")
        for number, line in enumerate(move.stderr, 2):
            print(line, end="")
            db.put(b"written %d" % number, b"yes")
        print("written:", number + 1)
sys.exit(move.returncode)
"""
COUNT = """
import asyncio, nokv
async def main():
    async with nokv.connect_async("app", timeout_s=60) as db:
        await db.put(b"alive", b"yes")
        print(await db.count(prefix=b"key"), await db.count(prefix=b"written"))
asyncio.run(main())
"""


class Machines:
    """Runs commands in each machine's own folder. The administrator's machine is called "client"."""

    def __init__(self, folder: Path, hosts: Network) -> None:
        self.folder = folder
        self.hosts = hosts

    def commands(self, page: str, title: str) -> list[list[str]]:
        """Return the commands of a section of the manual, with the addresses of these machines."""
        section = (ROOT / "docs/guide" / page).read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
        section = re.sub(r"10\.0\.0\.\d", lambda found: self.hosts.addresses[HOSTS[found[0]]], section)
        return [shlex.split(line, comments=True) for line in re.findall(r"^nokv .*$", section, re.MULTILINE)]

    def copy(self, name: str, machine: str) -> None:
        shutil.copytree(self.folder / "client" / "site" / name, self.folder / machine / name)

    def _container(self, machine: str, words: list[str]) -> Container:
        home = f"/srv/{machine}"
        return Container(machine, ["sh", "-c", f'cd {home} && exec "$@"', "-", *words], {home: self.folder / machine})

    def run(self, machine: str, *words: str) -> str:
        output = self.hosts.run(self._container(machine, list(words)))
        print(f"{machine}$ {shlex.join(words[:1] if words[0] == 'python' else words)}\n{output}")
        return output

    def start(self, machine: str, words: list[str]) -> None:
        log = self.folder / f"{machine}.log"
        log.write_text("")
        self.hosts.start(self._container(machine, words))
        until(lambda: re.search("Ctrl-C|error", log.read_text()), f"{machine} has started", limit_s=180)
        print(f"{machine}$ {shlex.join(words)}\n{log.read_text()}")
        assert "warning" not in log.read_text() and "error" not in log.read_text()

    def kill_servers(self, machine: str) -> None:
        found = LocalCluster.load(self.folder / machine / machine)
        for record in found.records:
            if record.state == "running":
                found.kill(record.name)

    def lose(self, machine: str) -> None:
        self.hosts.kill(machine)
        self.kill_servers(machine)

    def status(self, machine: str, folder: str) -> dict:
        return json.loads(self.hosts.run(self._container(machine, ["nokv", "cluster", "status", folder, "--json"])))


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    try:
        with network(tmp_path, list(HOSTS.values())) as hosts:
            yield Machines(tmp_path, hosts)
    finally:
        for description in tmp_path.glob("*/*/cluster.json"):
            LocalCluster.load(description.parent).stop_all()


def test_five_commands_move_a_directory_and_a_machine_is_replaced(machines: Machines) -> None:
    init, *starts, move = machines.commands("migration.md", "On several machines")
    assert len(starts) == 3
    machines.run("client", *init)
    for name, machine in (("source", "source"), ("app", "source"), ("admin", "client")):
        machines.copy(name, machine)
    for start in starts:
        machines.copy(start[-1], start[-1])
        machines.start(start[-1], start)
    machines.run("source", "python", "-c", FILL)
    until(lambda: len(machines.status("client", "admin")["stores"]) == 3, "the stores have found the coordinators")
    moved = machines.run("source", "python", "-c", PROGRAM, *move)
    assert ",".join(f"{machines.hosts.addresses[start[-1]]}:2379" for start in starts) in moved
    assert machines.run("client", "nokv-shell", "admin", "-c", "get 'written 1'").strip() == "yes"

    machines.lose("node-3")
    hints = machines.status("client", "admin")["next"]
    assert hints[0].startswith("nokv cluster up") and not any("nokv serve" in hint for hint in hints), hints
    hosts = machines.hosts.addresses
    init = ["nokv", "cluster", "init", "site", "--host", hosts["node-4"], "--replace", hosts["node-3"]]
    printed = machines.run("client", *init).partition("and run:")[2].strip().splitlines()
    steps = [shlex.split(line, comments=True) for line in printed]
    machines.copy("node-4", "node-4")
    for step in steps:
        if step[1:3] == ["cluster", "up"]:
            machines.start("node-4", step)
        else:
            machines.run("client", *step)

    # Machine 1 restarts with the command of its unit, and its folder still names the lost machine.
    machines.hosts.stop("node-1")
    unit = (machines.folder / "node-1/node-1/nokv-node-1.service").read_text()
    machines.start("node-1", shlex.split(re.findall("ExecStart=(.*)", unit)[0]))
    until(lambda: machines.status("node-1", "node-1")["healthy"], "the cluster is healthy", limit_s=120)

    machines.lose("node-2")  # Both majorities now need the new machine.
    written = re.findall(r"written: (\d+)", moved)
    assert machines.run("source", "python", "-c", COUNT).split() == [str(KEYS), *written]

    # Stores that refuse the operator's connection are not lost.
    recover = ["nokv", "region", "recover", "--db", "node-2/store-2", "--all", "--confirm", "recover all"]
    with pytest.raises(ConnectionError, match="speaks TLS"):
        machines.run("node-2", *recover)
    with pytest.raises(ConnectionError, match="no region that needs a recovery"):
        machines.run("node-2", *recover, "--tls-dir", "node-2")
