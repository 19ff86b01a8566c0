"""The section "A machine is lost" of docs/guide/operations.md, on three machines' worth of real processes with TLS."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

import nokv
from nokv.local.cluster import free_ports
from tests.e2e.commands import call, ok
from tests.e2e.test_operations_guide import PAGE, PAIRS, commands
from tests.support.waiting import until

SERVERS = ("meta-root", "coordinator", "serve")
SECTION = [" ".join(words[1:]) for words in commands("A machine is lost")]


class Machines:
    """Runs the manual's commands on loopback ports, and with a folder for each machine."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.servers: dict[int, list[subprocess.Popen[bytes]]] = {}
        names = [f"10.0.0.{number}:{port}" for number, port in product(range(1, 5), (2379, 2380, 20160))]
        self.addresses = {name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)}

    def words(self, line: str, machine: int = 1) -> list[str]:
        line = re.sub(r"10\.0\.0\.\d(:\d+)?", lambda found: self.addresses.get(found[0], "127.0.0.1"), line)
        line = line.replace("/etc/nokv/tls", f"ca/node-{machine}").replace("/var/lib/nokv", f"disk-{machine}")
        return [str(self.folder / word) if re.match(r"ca\b|disk-", word) else word for word in line.split()]

    def run(self, line: str) -> str:
        return ok(*self.words(line))

    def start(self, machine: int, line: str) -> None:
        command = [sys.executable, "-m", "nokv.cli", *self.words(line, machine)]
        with open(self.folder / f"{machine}-{line.split()[0]}.log", "wb") as log:
            self.servers.setdefault(machine, []).append(subprocess.Popen(command, stdout=log, stderr=log))

    def lose(self, machine: int) -> None:
        for server in self.servers.pop(machine):
            server.kill()
            server.wait()

    def wait_for(self, *machines: int, healthy: bool = True) -> None:
        """Wait until the stores and the voting meta-roots are those of these machines."""

        def check_status() -> bool:
            done = call(*self.words("cluster status --json --db 10.0.0.1:2379,10.0.0.2:2379 --tls-dir ca/admin"))
            assert done.stdout, done.stderr
            status = json.loads(done.stdout)
            assert tuple(one["id"] for one in status.get("stores", ()) if one["state"] == "up") == machines, status
            assert tuple(one["id"] for one in status["meta_roots"] if one["votes"]) == machines, status
            assert status["lease_holder"] and status["root_leader"], status
            assert status["healthy"] or not healthy, status["problems"]
            return True

        until(check_status, retry_on=(AssertionError,))


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    machines = Machines(tmp_path)
    try:
        machines.run("cert init ca")
        machines.run("cert issue ca admin")
        with nokv.open(tmp_path / "disk-1" / "store") as db:
            db.put_many(PAIRS)
        machines.run("migrate init --db disk-1/store --store 1 --region 1 --peer 101")
        for number in (1, 2, 3):
            machines.run(f"cert issue ca node-{number} --host 10.0.0.{number}")
            for line in (line for line in SECTION if line.startswith(SERVERS)):
                line = line.replace("4 --addr 10.0.0.4", f"{number} --addr 10.0.0.{number}")
                machines.start(number, line.replace("4=", "3=").replace("10.0.0.4", "10.0.0.3"))
        machines.wait_for(1, 2, 3, healthy=False)
        machines.run(" ".join(commands("Under systemd", PAGE.with_name("deployment.md"))[-1][1:]))
        yield machines
    finally:
        for number in list(machines.servers):
            machines.lose(number)


@pytest.mark.long(ci=True)
@pytest.mark.timeout(600)
def test_a_new_machine_takes_the_place_of_a_lost_one(machines: Machines) -> None:
    machines.lose(3)
    machines.wait_for(1, 2, healthy=False)
    for line in SECTION:
        if line.startswith(SERVERS):
            machines.start(4, line)
        else:
            machines.run(line)
        if line.startswith("serve"):
            machines.wait_for(1, 2, 4, healthy=False)
    machines.wait_for(1, 2, 4)

    machines.lose(1)  # Both majorities now need the new machine.
    coordinators = machines.words("10.0.0.2:2379 10.0.0.4:2379")
    with nokv.connect(coordinators, timeout_s=60, tls_dir=machines.folder / "ca" / "admin") as db:
        assert dict(db.scan()) == PAIRS
        db.put(b"alive", b"yes")

    # Stores that refuse the operator's connection are not lost.
    recover = [*machines.words("region recover --db disk-1/store --all"), "--confirm", "recover all"]
    assert call(*recover).returncode == nokv.errors.NotTrusted.exit_code
    assert "no region that needs a recovery" in call(*recover, *machines.words("--tls-dir ca/admin")).stderr
