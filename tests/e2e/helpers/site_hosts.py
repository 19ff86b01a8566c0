"""Test hosts for a site: network namespaces in which an ordinary user runs the commands, each in a home of its own.

systemd does not run here. A stand-in for `systemctl` records its calls, and `boot` runs the installed unit's command.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import ROOT
from tests.e2e.helpers.containers import Container, Network, network
from tests.support.waiting import until

USER = 65534
ADMIN = "client"
"""The administrator's machine."""
SYSTEMCTL = '#!/bin/sh\necho "$@" >> systemctl.calls\ntest "$1" != is-active\n'


def _opening_lines() -> list[str]:
    """Return the shell lines that show Python and the checkout to the user, if they are in a private home."""
    paths = sorted({ROOT, Path(sys.prefix), Path(sys.base_prefix)})
    closed = {path: up for path in paths for up in path.parents if not up.stat().st_mode & 0o001}
    places = {path: f"/var/lib/kept{number}" for number, path in enumerate(closed)}
    lines = [f"mkdir {place}; mount --bind {shlex.quote(str(path))} {place}" for path, place in places.items()]
    lines += [f"mount -t tmpfs none {shlex.quote(str(parent))}" for parent in set(closed.values())]
    quoted = {shlex.quote(str(path)): place for path, place in places.items()}
    return lines + [f"mkdir -p {path}; mount --bind {place} {path}" for path, place in quoted.items()]


class SiteHosts:
    def __init__(self, folder: Path, hosts: Network) -> None:
        self.folder, self.hosts, self.address = folder, hosts, hosts.addresses
        self.folders: dict[str, str] = {}
        """The name of the site's folder that each machine runs."""
        self._started: dict[str, subprocess.Popen[bytes]] = {}
        self._commands: list[subprocess.Popen[bytes]] = []
        for machine in self.address:
            self.wipe(machine)

    def wipe(self, machine: str) -> None:
        home = self.folder / machine
        shutil.rmtree(home, ignore_errors=True)
        (home / "units").mkdir(parents=True)
        (home / "systemctl").write_text(SYSTEMCTL)
        (home / "systemctl").chmod(0o755)
        os.chown(home, USER, USER)

    def copy(self, name: str, machine: str) -> None:
        """Copy a folder of the site to a machine, over an earlier copy if there is one."""
        target = self.folder / machine / name
        shutil.copytree(self.folder / ADMIN / "site" / name, target, dirs_exist_ok=True)
        for path in (target, *(target / one for one in os.listdir(self.folder / ADMIN / "site" / name))):
            os.chown(path, USER, USER)

    def begin(self, machine: str, words: list[str], log: str, *, as_root: bool = False) -> subprocess.Popen[bytes]:
        """Start a command in the machine's home. Its output goes to the file `log`."""
        home = f"/srv/{machine}"
        lines = [*_opening_lines(), f"cd {home}", f"export HOME={home} PATH={home}:$PATH"]
        lines += ["mount --bind units /etc/systemd/system"]
        user = [] if as_root else ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
        command = ["sh", "-ec", "; ".join([*lines, 'exec "$@"']), "-", *user, *words]
        container = Container(machine, command, {home: self.folder / machine})
        with open(self.folder / log, "wb") as file:
            process = self.hosts._launch(container, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        self._commands.append(process)
        return process

    def finish(self, process: subprocess.Popen[bytes], log: str, code: int = 0) -> str:
        process.wait(300)
        output = self.read(log)
        print(f"{process.args[-1].rpartition(' - ')[2]}\n{output[:3000]}")
        assert process.returncode == code, output
        return output

    def run(self, machine: str, line: str, *, code: int = 0, as_root: bool = False) -> str:
        return self.finish(self.begin(machine, shlex.split(line), "command.log", as_root=as_root), "command.log", code)

    def read(self, log: str) -> str:
        return (self.folder / log).read_text()

    def install(self, name: str, machine: str) -> None:
        """Copy a folder to its machine, install its unit, and start that."""
        self.folders[machine] = name
        self.copy(name, machine)
        self.run(machine, f"nokv cluster install --db {name}", as_root=True)
        self.boot(machine)

    def boot(self, machine: str, *, python: str = "") -> subprocess.Popen[bytes]:
        unit = self.read(f"{machine}/units/nokv-{self.folders[machine]}.service")
        assert "\nUser=nobody\n" in unit
        words = shlex.split(re.findall("ExecStart=(.*)", unit)[0])
        self._started[machine] = self.begin(machine, [python or words[0], *words[1:]], f"{machine}.log")
        return self._started[machine]

    def await_boot(self, machine: str) -> None:
        until(lambda: "Ctrl-C" in self.read(f"{machine}.log"), f"{machine} has started", limit_s=180)

    def await_end(self, machine: str) -> str:
        return self.finish(self._started.pop(machine), f"{machine}.log")

    def shut_down(self, machine: str) -> None:
        self._started[machine].terminate()
        self.await_end(machine)

    def lose(self, machine: str) -> None:
        supervisor = self._started.pop(machine)
        supervisor.kill()
        supervisor.wait()
        self._kill_servers(self.folder / machine / self.folders[machine])

    def _kill_servers(self, folder: Path) -> None:
        found = LocalCluster.load(folder)
        for record in found.records:
            if record.state == "running":
                found.kill(record.name)

    def status(self, folder: str = "site/admin") -> dict:
        process = self.begin(ADMIN, ["nokv", "cluster", "status", folder, "--json"], "status.log")
        return {} if process.wait(120) else json.loads(self.read("status.log"))

    def await_health(self, folder: str = "site/admin") -> dict:
        def healthy() -> dict:
            status = self.status(folder)
            assert status.get("healthy"), self.read("status.log")[:1500]
            return status

        return until(healthy, "the cluster is healthy", limit_s=40, retry_on=AssertionError)

    def close(self) -> None:
        for process in self._commands:
            process.kill()
            process.wait()
        for description in self.folder.glob("**/cluster.json"):
            self._kill_servers(description.parent)


@contextmanager
def site_hosts(folder: Path, names: list[str]) -> Iterator[SiteHosts]:
    with network(folder, names) as hosts:
        machines = SiteHosts(folder, hosts)
        try:
            yield machines
        finally:
            machines.close()
