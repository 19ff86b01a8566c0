"""Wipes, copies, moves and restores the directory of a real store, as operators do.

    python -m tests.e2e.checks.lost_disks SEED [--rounds 20]

Each round writes data, does one of these things to a random store, kills another store, and restarts the dead processes
as a supervisor would. The cluster must then recover without help: every acknowledged write is present, no process exits
again, and the region has three full replicas.

Time limits exclude stalls of the machine (see tests/support/machine_time.py).
"""

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import nokv
from nokv.errors import Indeterminate, NoKVError
from nokv.local import processes
from nokv.local.cluster import LocalCluster, ProcessRecord, free_ports
from nokv.local.first_start import first_start
from nokv.rpc.region import PeerRole
from tests.support.admin import AdminClient
from tests.support.machine_time import MachineTime
from tests.support.waiting import until

HEALED_S = 60.0
REFUSED_S = 30.0


class LostDisks:
    def __init__(self, directory: Path, seed: int) -> None:
        self.directory = directory
        self.rng = random.Random(seed)
        self.machine = MachineTime()
        self.cluster = LocalCluster.create(directory / "cluster", meta_roots=1, coordinators=1, stores=3)
        self.cluster.monotonic = self.machine.now
        self.backups: dict[str, Path] = {}
        self.acknowledged: dict[bytes, bytes] = {}
        self.acts: dict[str, Callable[[ProcessRecord], None]] = {
            "wipe": self.wipe,
            "restore an old copy": self.restore,
            "restore a copy of the running store": self.restore_running,
            "run a copy beside it": self.run_twice,
            "change its address": self.move,
        }
        self._count = 0

    def run(self, acts: list[str]) -> None:
        os.environ["NOKV_STORE_OPTIONS"] = "start_renewal_s=5"
        with self.machine:
            try:
                first_start(self.cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
                for record in self.cluster.role("store"):
                    self.back_up(record)
                for number, act in enumerate(acts):
                    began = self.machine.now()
                    victim, other = self.rng.sample(self.cluster.role("store"), 2)
                    print(f"round {number}: {act} ({victim.name}), kill {other.name}", flush=True)
                    self.write(30)
                    self.acts[act](victim)
                    self.cluster.kill(other.name)
                    self.cluster.start(other.name)
                    self.wait_healed()
                    self.check()
                    print(f"  three full replicas and every write after {self.machine.now() - began:.1f} s", flush=True)
            finally:
                del os.environ["NOKV_STORE_OPTIONS"]
                self.cluster.stop_all()

    # -- acts ---------------------------------------------------------------------------------------------------------
    def back_up(self, record: ProcessRecord) -> None:
        """Stop the store, copy its directory and restart it, as a nightly job would."""
        self.cluster.kill(record.name)
        copy = self.backups[record.name] = self.directory / f"{record.name}.backup"
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(record.workdir, copy)
        self.cluster.start(record.name)

    def wipe(self, record: ProcessRecord) -> None:
        self.cluster.kill(record.name)
        shutil.rmtree(record.workdir)
        self.cluster.start(record.name)

    def restore(self, record: ProcessRecord) -> None:
        self.cluster.kill(record.name)
        shutil.rmtree(record.workdir)
        shutil.copytree(self.backups[record.name], record.workdir)
        self.cluster.start(record.name)

    def restore_running(self, record: ProcessRecord) -> None:
        """Restore a copy taken from the running store. It has that process's token, but an older incarnation."""
        processes.send_signal(record.pid, record.identity, signal.SIGSTOP)
        copy = self.directory / "running"
        shutil.copytree(record.workdir, copy)
        processes.send_signal(record.pid, record.identity, signal.SIGCONT)
        with AdminClient(record.address) as admin:
            before = admin.execution_status().incarnation
            deadline = self.machine.now() + HEALED_S
            while admin.execution_status().incarnation == before:
                assert self.machine.now() < deadline, "the start was never renewed"
                time.sleep(0.1)  # polling interval
        self.write(30)
        self.cluster.kill(record.name)
        shutil.rmtree(record.workdir)
        shutil.move(copy, record.workdir)
        self.cluster.start(record.name)
        with AdminClient(record.address) as admin:
            until(lambda: admin.execution_status().incarnation > before, "the start is recorded")

    def run_twice(self, record: ProcessRecord) -> None:
        copy = self.directory / "copy"
        shutil.copytree(self.backups[record.name], copy)
        port, metrics = free_ports(2)
        changed = {record.workdir: str(copy), record.address: f"127.0.0.1:{port}"}
        changed[record.metrics_address] = f"127.0.0.1:{metrics}"
        arguments = [changed.get(argument, argument) for argument in record.arguments]
        done = subprocess.run(
            [sys.executable, "-m", "nokv.cli", *arguments],
            capture_output=True,
            text=True,
            timeout=REFUSED_S,
            check=False,
        )
        assert done.returncode == 4, (done.returncode, done.stderr[-500:])
        assert f"runs at {record.address}" in done.stderr, done.stderr[-500:]
        shutil.rmtree(copy)

    def move(self, record: ProcessRecord) -> None:
        self.cluster.kill(record.name)
        (port,) = free_ports(1)
        address = f"127.0.0.1:{port}"
        record.arguments = [address if argument == record.address else argument for argument in record.arguments]
        record.address = address
        self.cluster.save()
        self.cluster.start(record.name)

    # -- what must hold -----------------------------------------------------------------------------------------------
    def write(self, count: int) -> None:
        with nokv.connect(self.cluster.coordinator_addresses, timeout_s=20) as db:
            for _ in range(count):
                self._count += 1
                key, value = b"key-%06d" % self._count, b"value-%d" % self.rng.randrange(1 << 30)
                try:
                    db.put(key, value)
                except Indeterminate:
                    continue
                self.acknowledged[key] = value

    def check(self) -> None:
        with nokv.connect(self.cluster.coordinator_addresses, timeout_s=20) as db:
            found = dict(db.scan(prefix=b"key-"))
        lost = [key for key, value in self.acknowledged.items() if found.get(key) != value]
        assert not lost, f"{len(lost)} acknowledged writes are gone, first {min(lost)!r}"
        stopped = [record.name for record in self.cluster.records if record.state != "running"]
        assert not stopped, f"ended by themselves: {stopped}"

    def wait_healed(self) -> None:
        deadline, last = self.machine.now() + HEALED_S, ""
        while self.machine.now() < deadline:
            last = self.missing()
            if not last:
                return
            time.sleep(0.1)  # polling interval
        raise AssertionError(f"no three full replicas after {HEALED_S:g} s: {last}")

    def missing(self) -> str:
        """Describe why the region does not have three full replicas, or return an empty string."""
        applied = set()
        for record in self.cluster.role("store"):
            try:
                with AdminClient(record.address) as admin:
                    status = admin.region_status(1)
            except NoKVError as error:
                return f"{record.name}: {error}"
            if not status.hosted or status.region is None:
                return f"{record.name} hosts nothing"
            voters = [peer for peer in status.region.peers if peer.role is PeerRole.VOTER]
            if len(voters) != 3 or not status.leader_peer_id:
                return f"{record.name} sees {status.region.peers}, leader {status.leader_peer_id}"
            applied.add(status.applied_index)
        return "" if len(applied) == 1 else f"applied {applied}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("--rounds", type=int, default=20)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nokv-lost-") as directory:
        rounds = LostDisks(Path(directory), options.seed)
        rounds.run([rounds.rng.choice(list(rounds.acts)) for _ in range(options.rounds)])


if __name__ == "__main__":
    main()
