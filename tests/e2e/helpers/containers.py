"""Stands in for a container engine. Each container is a process with its own network, host name and mounts.

The containers share a bridge that is connected to nothing else, so they can use the names, ports and paths of the
deployment files unchanged. They run this environment's `nokv` instead of an image. This needs root.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from nokv.errors import Unavailable

PROGRAMS = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"


@dataclass
class Container:
    name: str
    command: list[str]
    mounts: dict[str, Path] = field(default_factory=dict)
    """The file or folder for each path below /var/lib or /srv."""
    variables: dict[str, str] = field(default_factory=dict)


class Network:
    def __init__(self, folder: Path, names: list[str], stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        self.addresses = {name: f"192.0.2.{number}" for number, name in enumerate(["client", *names], 1)}
        hosts = {"localhost": "127.0.0.1"} | self.addresses
        (folder / "hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
        self._running: dict[str, tuple[Container, subprocess.Popen[bytes]]] = {}
        self._namespaces = {name: stack.enter_context(_namespace()) for name in self.addresses}
        self._shell(
            "client", "ip link add name hub type bridge; ip link set hub up; ip address add 192.0.2.1/24 dev hub"
        )
        for number, name in enumerate(names):
            link = f"ip link add name port{number} type veth peer name eth0 netns {self._namespaces[name]}"
            self._shell("client", f"{link}; ip link set port{number} master hub up")
            self._shell(name, f"ip address add {self.addresses[name]}/24 dev eth0; ip link set eth0 up")

    def _shell(self, name: str, script: str) -> None:
        enter = ["nsenter", f"--net=/proc/{self._namespaces[name]}/ns/net"]
        subprocess.run([*enter, "sh", "-ec", f"ip link set lo up; {script}"], check=True, env={"PATH": PROGRAMS})

    def _launch(self, container: Container, **options: object) -> subprocess.Popen[bytes]:
        lines = [f"hostname {container.name}", f"mount --bind {self._folder}/hosts /etc/hosts"]
        lines += ["mount -t tmpfs none /var/lib", "mount -t tmpfs none /srv"]
        for target, source in container.mounts.items():
            if not source.is_file():
                source.mkdir(exist_ok=True)
            lines += [f"{'touch' if source.is_file() else 'mkdir -p'} {target}", f"mount --bind {source} {target}"]
        enter = ["nsenter", f"--net=/proc/{self._namespaces[container.name]}/ns/net", "unshare", "--mount", "--uts"]
        script = "; ".join([*lines, f"exec {shlex.join(container.command)}"])
        variables = {"PATH": PROGRAMS} | container.variables
        return subprocess.Popen([*enter, "sh", "-ec", script], env=variables, cwd=self._folder, **options)

    def run(self, container: Container) -> str:
        """Run a container to its end, and return its output. Raise ConnectionError if it fails."""
        self._supervise()
        with self._launch(container, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            output = process.stdout.read().decode()
        if process.returncode:
            raise ConnectionError(output)
        return output

    def ask(self, line: str) -> str:
        return self.run(Container("client", shlex.split(line))).strip()

    def start(self, container: Container) -> None:
        with open(self._folder / f"{container.name}.log", "ab") as log:
            process = self._stack.enter_context(self._launch(container, stdout=log, stderr=log))
        self._stack.callback(process.kill)
        self._running[container.name] = container, process

    def stop(self, name: str) -> None:
        _, process = self._running.pop(name)
        process.terminate()
        assert process.wait(60) == 0

    def kill(self, name: str) -> None:
        _, process = self._running.pop(name)
        process.kill()
        process.wait()

    def _supervise(self) -> None:
        """Restart the containers that have started before their cluster. Any other exit is a failure."""
        for container, process in list(self._running.values()):
            if process.poll() is not None:
                assert process.returncode == Unavailable.exit_code, (self._folder / f"{container.name}.log").read_text()
                self.start(container)


@contextmanager
def _namespace() -> Iterator[int]:
    """Yield the id of a process that keeps a new network namespace alive."""
    with subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; exec cat"], stdin=-1, stdout=-1) as holder:
        assert holder.stdout.readline()
        yield holder.pid


@contextmanager
def network(folder: Path, names: list[str]) -> Iterator[Network]:
    with ExitStack() as stack:
        yield Network(folder, names, stack)
