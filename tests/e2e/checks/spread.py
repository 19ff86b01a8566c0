"""Checks that a real cluster balances its data automatically as it grows and loses a store.

    python -m tests.e2e.checks.spread [--megabytes 40] [--dir DIR]

1. The client loads the data into three stores. Regions split, and their leaders spread out.
2. A fourth store joins and receives its share.
3. A store is killed permanently. Its replicas are rebuilt on the others.

After each step, the stores must hold about equal amounts, and a full scan must equal the input.
"""

import argparse
import random
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import views
from nokv.errors import Unavailable
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.local.processes import sigterm_is_interrupt

VALUE_BYTES = 8_000
BATCH = 64
REGIONS = 20
NOISE = random.Random(1).randbytes(1 << 20)
APART = 1.2
"""The largest allowed ratio between the fullest and the emptiest store, both in bytes and in leaders."""


def key_of(number: int) -> bytes:
    return b"item/%09d" % number


def value_of(number: int) -> bytes:
    """Return a value that shares nothing with its neighbours, so that tables do not compress."""
    start = number * 7_919 * 101 % (len(NOISE) - VALUE_BYTES)
    return b"%09d" % number + NOISE[start : start + VALUE_BYTES]


class Spread:
    """One run of the test.

    `regions` is the minimum number of regions that the data must split into. `grace_s` is how long a store may be
    silent before its replicas are moved to the others.
    """

    def __init__(
        self,
        directory: Path,
        megabytes: int,
        *,
        regions: int = REGIONS,
        grace_s: int = 10,
        say: Callable[[str], None],
    ) -> None:
        self.regions = regions
        self.count = megabytes * 1_000_000 // VALUE_BYTES
        self.megabytes = megabytes
        split_mib = max(1, megabytes // regions)
        options = {
            "coordinator": ["--replicas", "3", "--store-grace", str(grace_s), "--spread-leaders"],
            "store": ["--auto-split", str(split_mib)],
        }
        self.cluster = LocalCluster.create(directory, meta_roots=1, coordinators=1, stores=3, options=options)
        self.limit_s = 180.0 + megabytes / 2
        self._say = say
        self._began = time.monotonic()

    def run(self) -> None:
        """Run the steps. Raise AssertionError if the data differs or is not balanced in time."""
        try:
            first_start(self.cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
            with nokv.connect(self.cluster.coordinator_addresses, timeout_s=60.0) as db:
                self.load(db)
                self.wait("three stores", [1, 2, 3], regions=self.regions)
                self.verify(db)
                self.cluster.start(self.cluster.add_store().name)
                self.wait("a fourth store has joined", [1, 2, 3, 4])
                self.verify(db)
                self.cluster.kill("store-2")
                self.wait("store 2 is gone", [1, 3, 4])
                self.verify(db)
        finally:
            self.cluster.stop_all()

    def say(self, text: str) -> None:
        self._say(f"{time.monotonic() - self._began:6.1f} s  {text}")

    def load(self, db: nokv.client.ClusterClient) -> None:
        """Write the keys in random order, so that every region keeps receiving writes."""
        numbers = list(range(self.count))
        random.Random(2).shuffle(numbers)
        for at in range(0, self.count, BATCH):
            db.put_many({key_of(number): value_of(number) for number in numbers[at : at + BATCH]})
        self.say(f"{self.count:,} values written, {self.megabytes:,} MB")

    def verify(self, db: nokv.client.ClusterClient) -> None:
        number = 0
        for number, (key, value) in enumerate(db.scan(), start=1):
            assert key == key_of(number - 1), f"{key!r} instead of {key_of(number - 1)!r}"
            assert value == value_of(number - 1), f"{key!r} has another value"
        assert number == self.count, f"{number:,} of {self.count:,} values are there"
        self.say(f"a full scan equals the input: {number:,} values")

    # -- where the data are -------------------------------------------------------------------------------------------
    def wait(self, what: str, stores: list[int], regions: int = 1) -> None:
        """Wait until the data is spread evenly over `stores`."""
        self.say(f"{what}: waiting until the data are spread")
        deadline, told, reason = time.monotonic() + self.limit_s, 0.0, ""
        while True:
            try:
                found = connect_admin(self.cluster.coordinator_addresses).run(views.regions)
                reason = missing(found, stores, regions)
            except Unavailable as error:
                reason = str(error)
            if not reason:
                break
            assert time.monotonic() < deadline, reason
            if time.monotonic() - told > 10:
                told = time.monotonic()
                self.say(f"  {reason}")
            time.sleep(0.5)
        for line in table(found, stores):
            self.say(line)


def shares(found: dict[str, Any]) -> dict[int, tuple[int, int, int]]:
    """Return (replicas, leaders, bytes) by store id."""
    shares: dict[int, tuple[int, int, int]] = {}
    for region in found["regions"]:
        leader = region["leader"]["store_id"] if region["leader"] else 0
        for peer in region["peers"]:
            store = peer["store_id"]
            replicas, leaders, size = shares.get(store, (0, 0, 0))
            shares[store] = (replicas + 1, leaders + (store == leader), size + region["used_bytes"])
    return shares


def missing(found: dict[str, Any], stores: list[int], regions: int) -> str:
    """Describe why the data is not yet spread evenly over `stores`, or return an empty string."""
    if len(found["regions"]) < regions:
        return f"{len(found['regions'])} regions, {regions} are expected"
    if found["operations"]:
        one = found["operations"][0]
        return f"{len(found['operations'])} operations; region {one['region']}: {one['kind']}, because {one['reason']}"
    for region in found["regions"]:
        voters = [peer["store_id"] for peer in region["peers"] if peer["voter"]]
        if len(voters) != 3 or len(region["peers"]) != 3 or not set(voters) <= set(stores):
            return f"region {region['id']} lies on stores {voters}"
        if region["leader"] is None:
            return f"region {region['id']} has no leader"
    share = shares(found)
    if set(share) != set(stores):
        return f"only stores {sorted(share)} have data"
    for position, what in ((1, "leaders"), (2, "bytes")):
        amounts = [share[store][position] for store in stores]
        # With few regions, a difference of one region already exceeds a fifth.
        step = 1 if position == 1 else max(region["used_bytes"] for region in found["regions"])
        if max(amounts) > max(APART * min(amounts), min(amounts) + step):
            return f"{what} of the stores differ: {amounts}"
    return ""


def table(found: dict[str, Any], stores: list[int]) -> Iterator[str]:
    share = shares(found)
    for store in stores:
        replicas, leaders, size = share[store]
        yield f"  store {store}: {replicas} of {len(found['regions'])} regions, leads {leaders}, {size / 1e6:,.0f} MB"


def main() -> None:
    parser = argparse.ArgumentParser(description="Spread data over stores that come and go.")
    parser.add_argument("--megabytes", type=int, default=40)
    parser.add_argument("--dir", help="Keep the cluster's directory here.")
    options = parser.parse_args()
    sigterm_is_interrupt()

    def say(text: str) -> None:
        print(text, flush=True)

    with tempfile.TemporaryDirectory(prefix="nokv-spread-", ignore_cleanup_errors=True) as directory:
        Spread(Path(options.dir or directory) / "cluster", options.megabytes, say=say).run()
    print("spread: all steps passed")


if __name__ == "__main__":
    main()
