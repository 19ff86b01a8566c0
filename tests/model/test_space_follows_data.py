"""Disk use follows the live data, at a cost in proportion to what was written, whatever the mix and the rate of writes.

Each seed draws a mix. Time is virtual: the test writes a second's worth, and then lets that second pass for the engine.
All sizes are about a hundredth of the real ones.
"""

import contextlib
import random
from pathlib import Path

import pytest

import nokv
from nokv.engine.background.reclaim import Reclaimer
from tests.support.fakes.clock import FakeClock
from tests.support.knobs import knobs

STORE_BYTES = 3_000_000
OPTIONS = {
    "durability": "process",
    "write_buffer_bytes": 256 << 10,
    "wal_segment_bytes": 256 << 10,
    "table_bytes": 256 << 10,
    "level_base_bytes": 1 << 20,
    "compressed_block_bytes": 4096,
    "value_file_threshold": 4000,
    "value_file_bytes": 256 << 10,
    "l0_load_factor": 1,
}
SIZES = {"small": (100,), "medium": (1000,), "large": (10_000,), "mixed": (200,) * 30 + (10_000,)}
WAYS = ("delete", "delete_range", "expiry", "overwrite", "drop_family")
RATES = (1, 100, 3000)  # other writes a second; the last one fills a write buffer
TTL_MS = 3_600_000


class Service:
    """A directory whose time passes only when the test says so."""

    def __init__(self, path: Path, shared: bool, rate: int) -> None:
        self.path, self.shared, self.rate = path, shared, rate
        self.clock = FakeClock()
        self.earlier_bytes = 0  # written before the last open
        self.heartbeat_bytes = 0
        self.open()

    def open(self) -> None:
        # With a clock of the caller's, the maintainer of a shared directory runs in this process.
        self.db = nokv.open(self.path, shared=self.shared, clock=self.clock, **OPTIONS)
        self.maintainer = self.db._membership()[0].maintainer if self.shared else None
        self.engine = self.maintainer._engine if self.shared else self.db

    def reopen(self) -> None:
        self.earlier_bytes = self.written_bytes()
        self.db.close()
        self.open()

    def pass_second(self) -> None:
        self.db.put_many((b"~beat%d" % (number % 5), b"%20d" % number) for number in range(self.rate))
        self.heartbeat_bytes += 30 * self.rate
        self.clock.advance_ms(1000)
        if self.maintainer is not None:
            self.maintainer._read_log()
        background = self.engine._writable()
        background.reclaimer.tick(self.engine, 1)
        for executor in background.threads * 3:  # one thread's last task may start another's
            executor.drain()
        if self.shared:
            self.db._member.check()

    def written_bytes(self) -> int:
        stats = self.engine.stats()
        tables = stats["lsm"]["flushed_bytes_written"] + stats["compaction"]["bytes_written"]
        return self.earlier_bytes + tables + stats["values"]["written_bytes"]

    def disk_bytes(self) -> int:
        total = 0
        for path in (*self.path.glob("*.sst"), *self.path.glob("*.val")):
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_size
        return total


def make_rows(rng: random.Random, sizes: tuple[int, ...], *, compressible: bool, ordered: bool) -> dict[bytes, bytes]:
    rows, total = {}, 0
    while total < STORE_BYTES:
        size = rng.choice(sizes)
        key = b"%08d" % (len(rows) if ordered else rng.randrange(10**8))
        rows[key] = rng.randbytes(size // 4) * 4 if compressible else rng.randbytes(size)
        total += size + 50
    return rows


def run(seed: int, path: Path, shared: bool) -> None:
    rng = random.Random(seed)
    way, kind = WAYS[seed % len(WAYS)], rng.choice(list(SIZES))
    share, seconds, rate = rng.choice((0.4, 0.8, 0.95)), rng.choice((1, 1, 8)), rng.choice(RATES)
    compressible, ordered, pinned, reopens = (rng.random() < chance for chance in (0.5, 0.3, 0.3, 0.3))
    print(f"{seed=} {way=} {kind=} {share=} {seconds=} {rate=} {compressible=} {ordered=} {pinned=} {reopens=}")
    rows = make_rows(rng, SIZES[kind], compressible=compressible, ordered=ordered)
    keys = sorted(rows)
    run_keys = 20 if way == "delete_range" else 1
    runs = [keys[first : first + run_keys] for first in range(0, len(keys), run_keys)]
    runs = rng.sample(runs, int(share * len(runs)))
    parts = [runs[second::seconds] for second in range(seconds)]  # these go in each second
    second_of = {key: second for second, part in enumerate(parts) for each in part for key in each}

    service = Service(path, shared, rate)
    try:
        db = service.db
        family = db.family("doomed", create=True)
        for key, value in rows.items():
            if key in second_of and way == "expiry":
                db.put(key, value, ttl_ms=TTL_MS + 1000 * second_of[key])
            else:
                (family if key in second_of and way == "drop_family" else db).put(key, value)
        db.flush()
        for _ in range(3):
            service.pass_second()
        size, written = service.disk_bytes(), service.written_bytes()

        snapshot = db.snapshot() if pinned else None
        seen = dict(snapshot) if pinned else None
        service.clock.advance_ms(TTL_MS - 3000)
        if way == "drop_family":
            db.drop_family("doomed")
        for part in parts:
            for each in part:
                if way == "delete":
                    db.delete(each[0])
                elif way == "delete_range":
                    db.delete_range(each[0], each[-1] + b"\0")
                elif way == "overwrite":
                    db.put(each[0], b"")
            service.pass_second()
        if snapshot is not None:
            for _ in range(4):
                service.pass_second()
            assert dict(snapshot) == seen
            snapshot.close()
        if reopens:
            service.reopen()
        for _ in range(25 if rate == max(RATES) else 8):  # heavy writing makes garbage wait until it is old
            service.pass_second()

        used, written = service.disk_bytes(), service.written_bytes() - written
        expected = {key: b"" if key in second_of else value for key, value in rows.items()}
        expected = {key: value for key, value in expected.items() if way == "overwrite" or key not in second_of}
        assert dict(service.db.scan(end=b"~")) == expected
        service.db.compact()
        live = service.db.table_bytes()
        print(f"{used / live=:.2f} {written / size=:.2f}")
        # Overwrites in memory are flushed only if they hide more than the write buffer holds.
        assert used <= 1.3 * live + (OPTIONS["write_buffer_bytes"] if way == "overwrite" else 20_000)
        assert written <= 1.5 * size + service.heartbeat_bytes
        service.engine._versions.check()
    finally:
        service.db.close()


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    monkeypatch.setattr(Reclaimer, "start", lambda _reclaimer, _store: None)
    with knobs({"engine.compaction.cleanup.WASTE_BYTES_MIN": 10_000}):
        yield


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, True], ids=["directory", "shared"])
@pytest.mark.parametrize(
    "seed",
    [*range(5), *(pytest.param(seed, marks=pytest.mark.long(ci=seed < 20)) for seed in range(5, 60))],
)
def test_disk_use_follows_the_live_data(seed, shared, tmp_path):
    run(seed, tmp_path, shared)
