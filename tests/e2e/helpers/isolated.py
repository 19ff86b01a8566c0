"""A local cluster with real network and disk faults: the kernel drops packets, and a file system fills up.

It runs in its own network and mount namespaces, so it affects nothing else on the machine and leaves nothing behind.
This requires Linux, root, and the programs unshare, ip and nft.
"""

import contextlib
import errno
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from nokv.local.cluster import LocalCluster, ProcessRecord

UNSHARE = ["unshare", "--net", "--mount"]
INSIDE = "NOKV_TEST_ISOLATED"
GROUPS = 40_000
"""Each store runs under its own group id, which lets the packet filter identify its sockets."""
SMALL = "write_buffer_bytes=65536,wal_segment_bytes=65536"
"""Small buffers make sure that a store needs a new file while its disk is full."""


def possible() -> bool:
    if os.geteuid() or not all(map(shutil.which, ("unshare", "ip", "nft"))):
        return False
    return subprocess.run([*UNSHARE, "nft", "add table inet probe"], capture_output=True).returncode == 0


def enter() -> None:
    """Re-execute this program in new namespaces. The call returns only inside them."""
    if os.environ.get(INSIDE) != str(os.getpid()):
        os.environ[INSIDE] = str(os.getpid())
        os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, *sys.orig_argv[1:]])
    _run("ip", "link", "set", "lo", "up")
    _run("nft", "add table inet faults; add chain inet faults out { type filter hook output priority 0; }")


def _run(*command: str) -> str:
    assert os.environ.get(INSIDE) == str(os.getpid()), "only inside the namespaces"
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


class IsolatedCluster(LocalCluster):
    def start(self, name, *, wait=True, environment=None):
        record = self.get(name)
        if record.role != "store":
            return super().start(name, wait=wait, environment=environment)
        group = os.getgid()
        os.setgid(GROUPS + record.id)
        try:
            super().start(name, wait=False, environment={"NOKV_STORE_OPTIONS": SMALL, **(environment or {})})
        finally:
            os.setgid(group)
        if wait:
            self.wait_ready([name])
        return record

    @contextlib.contextmanager
    def small_disks(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for record in self.role("store"):
                os.makedirs(record.workdir)
                _run("mount", "-t", "tmpfs", "-o", "size=512m", "tmpfs", record.workdir)
                stack.callback(_run, "umount", "--lazy", record.workdir)
            yield

    def deaf(self, store: ProcessRecord):
        """Drop the connections to the store. It can still connect to the others."""
        return self._dropping(f"tcp dport {_port(store)}")

    def mute(self, store: ProcessRecord):
        """Drop the connections from the store. Other processes and clients can still connect to it."""
        ports = ", ".join(_port(record) for record in self.records)
        return self._dropping(f"meta skgid {GROUPS + store.id} tcp dport {{ {ports} }}")

    @contextlib.contextmanager
    def _dropping(self, packets: str) -> Iterator[None]:
        _run("nft", f"add rule inet faults out {packets} counter drop")
        try:
            yield
            assert "packets 0 " not in _run("nft", "list chain inet faults out"), "the partition dropped nothing"
        finally:
            _run("nft", "flush chain inet faults out")

    @contextlib.contextmanager
    def full(self, store: ProcessRecord) -> Iterator[None]:
        """Fill the store's disk with an unrelated file during the block."""
        ballast = Path(store.workdir) / "ballast"
        try:
            with ballast.open("wb", buffering=0) as file:
                while True:
                    file.write(bytes(1 << 20))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
        try:
            yield
        finally:
            ballast.unlink()


def _port(record: ProcessRecord) -> str:
    return record.address.rpartition(":")[2]
