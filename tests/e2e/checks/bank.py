"""Client processes transfer money in a real cluster while its regions change and its stores are killed.

    python -m tests.e2e.checks.bank [--minutes 10] [--accounts 1000] [--regions 8] [--kill-every 20] [--seed 1]
        [--isolated]

The sum of all accounts must be right in every snapshot, and no transfer may be applied partially. Other clients append
to lists, and their history must satisfy snapshot isolation. Meanwhile regions are split and merged, and their replicas
and leaders move. The seed determines the events, but not the scheduling of the processes. `--isolated` adds one-way
partitions and full disks (see helpers/isolated.py).
"""

import argparse
import contextlib
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.check import check_regions
from nokv.admin.maintenance.split import split_region
from nokv.errors import Conflict, KeyLocked, Unavailable
from nokv.local import processes
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.local.first_start import first_start
from nokv.local.readiness import probe
from tests.e2e.helpers import isolated
from tests.e2e.helpers.appends import judged
from tests.e2e.helpers.changes import RegionChanges
from tests.support.machine_time import MachineTime
from tests.support.waiting import until

OPENING = 100
PADDING = b" " * 2_000
"""Makes a value long. Long values are stored in a different place than short ones."""
CLIENTS = 4
"""Every second client appends to lists."""
STORES = 4
RESUME_S = 30.0
TRIES_MAX = 50
WORK_MIN = 20
"""A run has more than this many transfers, appends and audits."""


def account(number: int) -> bytes:
    return b"account-%04d" % number


def value_of(amount: int, *, long: bool) -> bytes:
    return b"%d" % amount + (PADDING if long else b"")


def move(address: str, seed: int, accounts: int) -> None:
    """Transfer money until the process is killed."""
    rng = random.Random(seed)
    with nokv.connect(address, timeout_s=10.0) as db:
        while True:
            source, target = map(account, rng.sample(range(accounts), 2))
            amount, long = rng.randrange(1, 20), rng.random() < 0.1

            def transfer(
                txn: Any, source: bytes = source, target: bytes = target, amount: int = amount, long: bool = long
            ) -> None:
                values = txn.get_many([source, target])
                txn.put(source, value_of(int(values[0]) - amount, long=long))
                txn.put(target, value_of(int(values[1]) + amount, long=long))
                txn.put(b"transfers-%d" % seed, b"%d" % (int(txn.get(b"transfers-%d" % seed, b"0")) + 1))

            with contextlib.suppress(Unavailable, Conflict, KeyLocked):
                db.run(transfer, attempts_max=TRIES_MAX)


class Bank:
    cluster_class = LocalCluster

    def __init__(
        self, directory: Path, seed: int, *, accounts: int = 1_000, regions: int = 8, kill_every_s: float = 20.0
    ) -> None:
        self.rng = random.Random(seed)
        self.seed = seed
        self.accounts = accounts
        self.regions = regions
        self.kill_every_s = kill_every_s
        self.cluster = self.cluster_class.create(directory, meta_roots=1, coordinators=1, stores=STORES)
        self.clients: list[subprocess.Popen[bytes]] = []
        self.machine = MachineTime()
        self.audits = 0
        self.transfers = 0
        self.appends = 0
        self.faults: Counter[str] = Counter()
        self.changes = RegionChanges(self.cluster, random.Random(seed + 1), [account(n) for n in range(1, accounts)])
        self._next_client = seed * 1000

    def run(self, seconds: float) -> None:
        """Run the workload, and raise AssertionError if a snapshot is wrong."""
        with self.machine:
            try:
                first_start(self.cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
                with nokv.connect(self.cluster.coordinator_addresses, timeout_s=RESUME_S) as db:
                    self._open_accounts(db)
                    with self.changes.going_on():
                        self._live(db, seconds)
                    self._end_clients()
                    self._audit(db)
                    self._judge_appends()
                    self._count_transfers(db)
                self._check_replicas()
            finally:
                self._end_clients()
                for record in self.cluster.records:
                    processes.send_signal(record.pid, record.identity, signal.SIGCONT)
                self.cluster.stop_all()

    def _open_accounts(self, db: nokv.client.ClusterClient) -> None:
        db.put_many({account(number): b"%d" % OPENING for number in range(self.accounts)})
        for number in range(1, self.regions):
            key = account(number * self.accounts // self.regions)
            connect_admin(self.cluster.coordinator_addresses, wait_s=RESUME_S, poll_s=0.05).run(split_region, key)

    def _live(self, db: nokv.client.ClusterClient, seconds: float) -> None:
        end = self.machine.now() + seconds
        next_kill = self.machine.now() + self.kill_every_s / 2
        while self.machine.now() < end or not self._has_done_enough(db):
            assert self.machine.now() < end + 4 * RESUME_S, "the clients or the changes of regions make no progress"
            while len(self.clients) < CLIENTS:
                self._start_client()
            self._audit(db)
            if self.machine.now() > next_kill:
                next_kill += self.kill_every_s
                self._strike(db)

    def _has_done_enough(self, db: nokv.client.ClusterClient) -> bool:
        """A run on a slow machine takes longer instead of checking less."""
        self._count_transfers(db)
        lines = sum(path.read_bytes().count(b"\n") for path in self.cluster.directory.glob("history-*.jsonl"))
        return min(self.transfers, lines // 2, self.audits) > WORK_MIN and bool(self.changes.done)

    def _count_transfers(self, db: nokv.client.ClusterClient) -> None:
        self.transfers = sum(int(count) for _, count in db.scan(prefix=b"transfers-"))

    def _strike(self, db: nokv.client.ClusterClient) -> None:
        self._kill_store()
        if self.rng.random() < 0.5:
            self._kill_client()
        if self.rng.random() < 0.5:
            self._stop_store_for_a_while()

    # -- clients ------------------------------------------------------------------------------------------------------
    def _start_client(self) -> None:
        self._next_client += 1
        address, number = self.cluster.coordinator_addresses[0], self._next_client
        if number % 2:
            program = f"from tests.e2e.checks.bank import move; move({address!r}, {number}, {self.accounts})"
        else:
            path = str(self.cluster.directory / f"history-{number}.jsonl")
            program = f"from tests.e2e.helpers.appends import append; append({address!r}, {number}, {path!r})"
        self.clients.append(subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.DEVNULL))

    def _kill_client(self) -> None:
        """Kill a random client, which leaves its locks behind."""
        self._end(self.clients.pop(self.rng.randrange(len(self.clients))))
        self.faults["client killed"] += 1

    def _judge_appends(self) -> None:
        self.appends, finding = judged(self.cluster.directory.glob("history-*.jsonl"))
        assert finding is None, f"seed {self.seed}: {finding}"

    def _end_clients(self) -> None:
        while self.clients:
            self._end(self.clients.pop())

    def _end(self, client: subprocess.Popen[bytes]) -> None:
        client.kill()
        client.wait()

    def _audit(self, db: nokv.client.ClusterClient) -> None:
        keys = [account(number) for number in range(self.accounts)]
        if self.rng.random() < 0.5:
            with db.transaction() as txn:
                found = dict(txn.scan(prefix=b"account-"))
        else:
            found = dict(zip(keys, db.snapshot().get_many(keys), strict=True))
        amounts = {key: int(value) for key, value in found.items()}
        assert len(amounts) == self.accounts, f"seed {self.seed}: {len(amounts)} accounts"
        total = sum(amounts.values())
        assert total == OPENING * self.accounts, f"seed {self.seed}: {total}, not {OPENING * self.accounts}"
        self.audits += 1

    # -- stores -------------------------------------------------------------------------------------------------------
    def _store(self) -> ProcessRecord:
        return self.rng.choice(self.cluster.role("store"))

    def _kill_store(self) -> None:
        for record in self.cluster.records:
            assert record.state == "running", f"{record.name} ended by itself; see {record.log}"
        name = self._store().name
        self.cluster.kill(name)
        self.cluster.start(name)
        self.faults["store killed"] += 1

    def _stop_store_for_a_while(self) -> None:
        record = self._store()
        processes.send_signal(record.pid, record.identity, signal.SIGSTOP)
        threading.Timer(
            self.rng.uniform(0.5, 3.0), processes.send_signal, (record.pid, record.identity, signal.SIGCONT)
        ).start()
        self.faults["store stopped"] += 1

    def _check_replicas(self) -> None:
        """Compare the replicas of each region at one index. The stores may still be finishing the clients' locks."""

        def compared() -> bool:
            regions = connect_admin(self.cluster.coordinator_addresses).run(check_regions)["regions"]
            assert not [region for region in regions if region["state"] == "different"], regions
            return all(region["state"] == "equal" for region in regions)

        until(compared, "the replicas of every region are compared", retry_on=Unavailable)


class IsolatedBank(Bank):
    """Before each kill, a store is cut off in one direction or has a full disk. Snapshots are read meanwhile."""

    cluster_class = isolated.IsolatedCluster
    FAULTS = ("deaf", "full", "mute")
    FAULT_S = 5.0

    def run(self, seconds: float) -> None:
        with self.cluster.small_disks():
            super().run(seconds)

    def _strike(self, db: nokv.client.ClusterClient) -> None:
        fault = self.FAULTS[self.faults["store killed"] % len(self.FAULTS)]
        store = self.rng.choice(list(self.changes.leaders().values()))
        with getattr(self.cluster, fault)(store):
            end = self.machine.now() + self.FAULT_S
            while self.machine.now() < end:
                self._audit(db)
        self.faults[f"store {fault}"] += 1
        if fault == "full" and _has_ended(store):
            assert "free some space" in Path(store.log).read_text().splitlines()[-1], f"see {store.log}"
            self.faults["store ended on its full disk"] += 1
            self.cluster.start(store.name)
        super()._strike(db)


def _has_ended(store: ProcessRecord) -> bool:
    """Wait until the store answers or is gone. It may have met the full disk just before the space was freed."""
    until(lambda: store.state != "running" or not probe(store.role, store.address), f"{store.name} answers or ends")
    return store.state != "running"


@contextlib.contextmanager
def _directory(keep: Path | None) -> Iterator[Path]:
    if keep is not None:
        yield keep
        return
    with tempfile.TemporaryDirectory(prefix="nokv-bank-") as directory:
        yield Path(directory) / "c"


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--accounts", type=int, default=1_000)
    parser.add_argument("--regions", type=int, default=8)
    parser.add_argument("--kill-every", type=float, default=20.0, metavar="SECONDS")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", type=Path, help="the cluster's directory; it stays")
    parser.add_argument("--isolated", action="store_true", help="with partitions and full disks; needs root")
    options = parser.parse_args(arguments)
    if options.isolated:
        isolated.enter()
    began = time.monotonic()
    with _directory(options.keep) as directory:
        bank = (IsolatedBank if options.isolated else Bank)(
            directory,
            options.seed,
            accounts=options.accounts,
            regions=options.regions,
            kill_every_s=options.kill_every,
        )
        bank.run(options.minutes * 60)
    print(
        f"{time.monotonic() - began:.0f} s, seed {options.seed}: every one of {bank.audits} snapshots had the right sum"
    )
    print(f"{bank.transfers} transfers, {bank.appends} appends; {dict(bank.faults)}")
    print(f"changes of regions: {dict(bank.changes.done)}")
    for why, count in bank.changes.refused.most_common(12):
        print(f"refused {count} times: {why}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
