"""A three-member etcd cluster on loopback, which the cluster's benchmarks compare NoKV with.

It is left out of the run if no `etcd` program is installed.
"""

import asyncio
import contextlib
import shutil
import subprocess
from pathlib import Path
from types import TracebackType

from bench.harness.http2 import Connection, connect
from nokv.local.cluster import free_ports
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.tls import CA_FILE, CERTIFICATE_FILE, KEY_FILE, Tls

PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"


class EtcdCluster:
    """A context manager that runs three members in `directory`, and stops them on exit.

    With `tls_dir`, which has the certificate of a node, members and clients use mutual TLS.
    """

    available = shutil.which("etcd") is not None

    def __init__(self, directory: Path, tls_dir: Path | None = None) -> None:
        self.directory = directory
        self.tls_dir = tls_dir
        ports = free_ports(6)
        self.client_ports, self.peer_ports = ports[:3], ports[3:]
        self.processes: list[subprocess.Popen[bytes]] = []

    @staticmethod
    def version() -> str:
        return subprocess.check_output(["etcd", "--version"], text=True).split()[2]

    def command(self, index: int) -> list[str]:
        scheme = "http" if self.tls_dir is None else "https"
        initial = ",".join(f"m{i}={scheme}://127.0.0.1:{port}" for i, port in enumerate(self.peer_ports))
        return [
            "etcd",
            f"--name=m{index}",
            f"--data-dir={self.directory / f'etcd-{index}'}",
            f"--listen-client-urls={scheme}://127.0.0.1:{self.client_ports[index]}",
            f"--advertise-client-urls={scheme}://127.0.0.1:{self.client_ports[index]}",
            f"--listen-peer-urls={scheme}://127.0.0.1:{self.peer_ports[index]}",
            f"--initial-advertise-peer-urls={scheme}://127.0.0.1:{self.peer_ports[index]}",
            f"--initial-cluster={initial}",
            *self._tls_options(),
        ]

    def _tls_options(self) -> list[str]:
        if self.tls_dir is None:
            return []
        files = {"cert-file": CERTIFICATE_FILE, "key-file": KEY_FILE, "trusted-ca-file": CA_FILE}
        options = ["client-cert-auth", *(f"{option}={self.tls_dir / name}" for option, name in files.items())]
        return [f"--{side}{option}" for side in ("", "peer-") for option in options]

    def __enter__(self) -> EtcdCluster:
        for index in range(3):
            with open(self.directory / f"etcd-{index}.log", "wb") as log:
                self.processes.append(subprocess.Popen(self.command(index), stdout=log, stderr=log))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self.processes:
            process.kill()
            process.wait()

    def check_running(self) -> None:
        for index, process in enumerate(self.processes):
            if process.poll() is not None:
                raise RuntimeError(f"a member has ended: {(self.directory / f'etcd-{index}.log').read_text()[-1000:]}")

    @property
    def addresses(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self.client_ports]


def _answers_as_leader(answer: bytes) -> bool:
    status = pb.StatusResponse.FromString(answer)
    return status.leader != 0 and status.leader == status.header.member_id


async def find_leader(cluster: EtcdCluster) -> int:
    """Wait until the members have a leader, and return its index."""
    tls = None if cluster.tls_dir is None else Tls(cluster.tls_dir).client_context()
    async with asyncio.timeout(30):
        while True:
            cluster.check_running()
            for index, address in enumerate(cluster.addresses):
                with contextlib.suppress(OSError), contextlib.closing(await connect(address, tls)) as connection:
                    if _answers_as_leader(await call_once(connection, "/etcdserverpb.Maintenance/Status", b"") or b""):
                        return index
            await asyncio.sleep(0.1)  # a poll with a deadline, outside of anything measured


async def call_once(connection: Connection, path: str, message: bytes) -> bytes | None:
    answer: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
    connection.call(path, message, answer.set_result)
    return await answer
