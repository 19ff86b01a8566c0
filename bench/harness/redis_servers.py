"""Runs our gateway, redis-server and Apache Kvrocks as processes, for the benchmarks and the tests."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from nokv.local.cluster import free_ports


class Server:
    port: int

    def __init__(self, command: list[str], ready: str) -> None:
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | {"LC_ALL": "C"})
        self.ready = next((line for line in self.process.stdout if ready in line), "")
        if not self.ready:
            raise RuntimeError(f"{command} has ended with {self.process.wait()}")

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(60)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def memory_bytes(self, kind: str = "RssAnon") -> int:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition(f"{kind}:")[2].split()[0]) << 10

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        if not self.process.stdout.closed:
            self.kill()


class Gateway(Server):
    def __init__(self, *options: object, python: tuple[str, ...] = (sys.executable,)) -> None:
        super().__init__([*python, "-m", "nokv.cli", "redis", "--addr", "127.0.0.1:0", *map(str, options)], "ready ")
        self.facts = dict(word.split("=") for word in self.ready.split()[2:])
        self.port = int(self.facts["addr"].rpartition(":")[2])


class RealRedis(Server):
    def __init__(self, directory: Path, *options: str, program: str = "redis-server") -> None:
        (self.port,) = free_ports(1)
        fixed = ["--bind", "127.0.0.1", "--port", str(self.port), "--dir", str(directory), "--save", ""]
        super().__init__([program, *fixed, *options], "Ready to accept")


class Kvrocks(Server):
    def __init__(self, directory: Path) -> None:
        (self.port,) = free_ports(1)
        options = ["--bind", "127.0.0.1", "--port", str(self.port), "--dir", str(directory), "--workers", "2"]
        self.process = subprocess.Popen(["kvrocks", *options], stdout=subprocess.PIPE)  # it logs to its directory
        while self.process.poll() is None:
            with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", self.port)):
                return
            time.sleep(0.05)
        raise RuntimeError(f"kvrocks has ended with {self.process.returncode}")
