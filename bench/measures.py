"""The measurements of the embedded benchmarks. `test_embedded.py` runs them in a separate process for each engine.

Each public method of a workload does one round and returns a Result. It prepares its inputs before it starts the clock.
"""

from __future__ import annotations

import binascii
import collections
import hashlib
import heapq
import itertools
import multiprocessing
import os
import random
import shutil
import struct
import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.engines import ENGINES, Pair, SharedNoKV

BATCH = 1000
clock = time.perf_counter


@dataclass(frozen=True)
class Result:
    """The time of a round. `operations` is 0 if the time itself is the result.

    `figures` has other observations by "name (unit)". For all of them, lower is better."""

    seconds: float
    operations: int = 0
    figures: dict[str, float] = field(default_factory=dict)


def timed(work: Callable[[], object], operations: int = 0) -> Result:
    began = clock()
    work()
    return Result(clock() - began, operations)


def timed_singly(name: str, call: Callable[..., object], arguments: Sequence[tuple[bytes, ...]]) -> Result:
    """Time each call, and report percentiles."""
    taken = []
    for each in arguments:
        began = clock()
        call(*each)
        taken.append(clock() - began)
    taken.sort()
    figures = {f"{name} p{rank:g} (us)": taken[int(len(taken) * rank / 100)] * 1e6 for rank in (50, 99, 99.9)}
    return Result(sum(taken), len(taken), figures)


def disk_mb(folder: Path) -> float:
    return sum(file.stat().st_blocks * 512 for file in folder.rglob("*") if file.is_file()) / 1e6


def process_counter(file: str, name: str) -> int:
    """Return a counter from /proc/self, or 0 on a system that has none."""
    path = Path("/proc/self", file)
    lines = path.read_text().splitlines() if path.exists() else []
    return next((int(line.split()[1]) for line in lines if line.startswith(f"{name}:")), 0)


def device_reads(folder: Path) -> int:
    """Return the number of reads that the folder's disk has completed, or 0 on a system that does not count them."""
    device = folder.stat().st_dev
    path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(path.read_text().split()[0]) if path.exists() else 0


class Workload:
    """One engine and its directory."""

    def __init__(self, engine: str, folder: Path) -> None:
        self.kind: Any = ENGINES[engine]
        self.engine, self.folder = engine, folder
        self.db: Any = None

    def open(self, name: str, *, fresh: bool = False) -> None:
        self.close()
        if fresh:
            shutil.rmtree(self.folder / name, ignore_errors=True)
            (self.folder / name).mkdir(parents=True)
        self.db = self.kind(str(self.folder / name / "db"))

    def close(self) -> None:
        if self.db is not None:
            self.db.close()
            self.db = None


_workload: Workload  # in the engine's process


def _start(kind: Callable[..., Workload], arguments: tuple[Any, ...]) -> None:
    global _workload
    _workload = kind(*arguments)


def _call(method: str, *arguments: Any) -> Any:
    return getattr(_workload, method)(*arguments)


class EngineProcess:
    """Runs the methods of a workload in a process of its own."""

    def __init__(self, kind: Callable[..., Workload], engine: str, *arguments: Any) -> None:
        self.engine = engine
        context = multiprocessing.get_context("spawn")
        self._pool = ProcessPoolExecutor(1, context, _start, (kind, (engine, *arguments)))

    def begin(self, method: str, *arguments: Any) -> Future[Any]:
        return self._pool.submit(_call, method, *arguments)

    def call(self, method: str, *arguments: Any) -> Any:
        return self.begin(method, *arguments).result()

    def close(self) -> None:
        self.call("close")
        self._pool.shutdown()


# -- a store that fits into every cache -------------------------------------------------------------------------------
class SmallStore(Workload):
    """60,000 records with keys of 16 bytes and values of 100 bytes, half of which compress."""

    RECORDS, CALLS, SYNCED = 60_000, 20_000, 20
    PUT_SECONDS_MAX = 0.5  # a slower engine ends a round of single puts early

    def __init__(self, engine: str, folder: Path) -> None:
        super().__init__(engine, folder)
        values = [random.Random(i).randbytes(50) + bytes([97 + i % 26]) * 50 for i in range(self.RECORDS)]
        self.keys = [b"%016d" % i for i in random.Random(3).sample(range(self.RECORDS), self.RECORDS)]
        self.pairs = list(zip(self.keys, values, strict=True))
        self.reads = random.Random(5).sample(self.keys, self.CALLS)
        self.is_compacted = False

    def _put_each(self, pairs: Sequence[Pair]) -> Result:
        put, done = self.db.put, 0
        parts = [pairs[at : at + BATCH] for at in range(0, len(pairs), BATCH)]
        deadline = time.monotonic() + self.PUT_SECONDS_MAX
        began = clock()
        for part in parts:
            for key, value in part:
                put(key, value)
            done += len(part)
            if time.monotonic() > deadline:
                break
        return Result((clock() - began) * len(pairs) / done, len(pairs))

    def _call_each(self, call: Callable[[Any], object], arguments: Sequence[Any], operations: int) -> Result:
        def work() -> None:
            for argument in arguments:
                call(argument)

        return timed(work, operations)

    def _empty(self) -> None:
        self.open("db", fresh=True)
        self.is_compacted = False

    def _fill(self) -> None:
        self._empty()
        self.db.put_many(self.pairs)

    def _compacted(self) -> Any:
        if not self.is_compacted:
            self.compact()
        return self.db

    def put_ascending(self) -> Result:
        self._empty()
        return self._put_each(sorted(self.pairs))

    def put_random(self) -> Result:
        self._empty()
        return self._put_each(self.pairs)

    def put_again(self) -> Result:
        self._fill()
        return self._put_each(self.pairs[::-1])

    def put_latency(self) -> Result:
        self._fill()
        return timed_singly("put", self.db.put, self.pairs[: self.CALLS])

    def delete(self) -> Result:
        self._fill()
        return self._call_each(self.db.delete, self.reads, self.CALLS)

    def put_sync(self) -> Result:
        if self.db is None:
            self._empty()
        pairs = [self.pairs.pop() for _ in range(self.SYNCED)]
        return self._call_each(lambda pair: self.db.put_sync(*pair), pairs, self.SYNCED)

    def put_many(self) -> Result:
        self._empty()
        batches = [self.pairs[at : at + BATCH] for at in range(0, self.RECORDS, BATCH)]
        return self._call_each(self.db.put_many, batches, self.RECORDS)

    def compact(self) -> Result:
        self.close()
        before = process_counter("io", "write_bytes")
        self._fill()
        seconds = timed(self.db.settle).seconds
        written = process_counter("io", "write_bytes") - before
        self.open("db")
        self.is_compacted = True
        return Result(seconds, 0, {"write amplification (x)": written / (self.RECORDS * 116)} if written else {})

    def get(self) -> Result:
        assert self._compacted().get(self.keys[0]) == self.pairs[0][1]
        return self._call_each(self.db.get, self.reads, self.CALLS)

    def get_missing(self) -> Result:
        return self._call_each(self._compacted().get, [key + b"x" for key in self.reads], self.CALLS)

    def get_latency(self) -> Result:
        return timed_singly("get", self._compacted().get, [(key,) for key in self.reads])

    def get_many(self) -> Result:
        groups = [self.reads[at : at + 100] for at in range(0, self.CALLS, 100)]
        return self._call_each(self._compacted().get_many, groups, self.CALLS)

    def scan(self) -> Result:
        db = self._compacted()
        return timed(lambda: sum(1 for _ in db.pairs(b"")), self.RECORDS)

    def _seek(self, limit: int) -> Result:
        scan, starts = self._compacted().scan, self.reads[: self.CALLS // limit]
        return self._call_each(lambda start: scan(start, limit), starts, len(starts))

    def seek_10(self) -> Result:
        return self._seek(10)

    def seek_100(self) -> Result:
        return self._seek(100)

    def reopen(self) -> Result:
        self._compacted()
        self.close()
        figures = {"size, compacted and closed (MB)": disk_mb(self.folder / "db")}
        if peak_kib := process_counter("status", "VmHWM"):
            figures["peak memory of the process (MB)"] = peak_kib / 1024
        return Result(self._open_and_read().seconds, 0, figures)

    def half_get_half_put(self) -> Result:
        get, put, value = self._compacted().get, self.db.put, self.pairs[0][1]
        self.is_compacted = False
        steps = list(zip(random.Random(7).choices((True, False), k=self.CALLS), self.reads, strict=True))

        def work() -> None:
            for reads, key in steps:
                if reads:
                    get(key)
                else:
                    put(key, value)

        return timed(work, self.CALLS)

    def reopen_after_kill(self) -> Result:
        self._empty()
        self.close()
        arguments = (self.engine, self.folder, self.pairs[: self.CALLS][::-1])
        writer = multiprocessing.get_context("spawn").Process(target=_write_and_die, args=arguments)
        writer.start()
        writer.join()
        return self._open_and_read()

    def _open_and_read(self) -> Result:
        began = clock()
        self.open("db")
        assert self.db.get(self.keys[0]) is not None
        return Result(clock() - began)


def _write_and_die(engine: str, folder: Path, pairs: Iterable[Pair]) -> None:
    workload = Workload(engine, folder)
    workload.open("db")
    for key, value in pairs:
        workload.db.put(key, value)
    os._exit(0)


# -- a store that has outgrown the engines' own caches ----------------------------------------------------------------
@dataclass(frozen=True)
class Shape:
    """A data set. `values` is "json" for records of words from a vocabulary of 5,000, or "random"."""

    records: int
    value_bytes: int
    values: str

    def __str__(self) -> str:
        return f"{self.records}x{self.value_bytes}-{self.values}"

    @property
    def data_bytes(self) -> int:
        return self.records * self.value_bytes

    @classmethod
    def parse(cls, text: str) -> Shape:
        """Parse a shape such as "4000000x100-json"."""
        size, _, values = text.partition("-")
        records, _, value_bytes = size.partition("x")
        if values not in ("json", "random") or not (records.isdigit() and value_bytes.isdigit()):
            raise ValueError(f"{text!r} is not a shape such as 4000000x100-json or 2000000x1000-random")
        return cls(int(records), int(value_bytes), values)


SCATTER, KEY_MASK = 0x9E3779B97F4A7C15, 2**64 - 1


def scattered_keys(numbers: Iterable[int]) -> list[bytes]:
    """Return the key of each record number: 16 hexadecimal digits, in no apparent order."""
    codes = [number * SCATTER & KEY_MASK for number in numbers]
    return binascii.hexlify(struct.pack(f">{len(codes)}Q", *codes), b" ", 8).split()


def in_key_order(records: int) -> Iterator[int]:
    """Yield the record numbers in the order of their keys, without sorting them.

    By the three-distance theorem, each step follows from the numbers of the second and the last key."""
    second, last = (pick(range(1, records), key=lambda number: number * SCATTER & KEY_MASK) for pick in (min, max))
    number = 0
    for _ in range(records):
        yield number
        number += second if number + second < records else -last if number >= last else second - last


class GrownStore(Workload):
    """A store that is loaded in random order, left until its background work ends, and then read by a new process."""

    READS = 100_000
    COLD_READS = 5_000
    DISK_BYTES_MAX = 256 << 10  # a warm round that has read more from the disk is repeated
    WARMINGS_MAX = 5
    SCANNED_PAIRS_MAX = 500_000
    DISTINCT_VALUES = 50_000
    SORTED_LOAD_BYTES = 1 << 30  # above this, LMDB and SQLite would need many minutes in random order

    def __init__(self, engine: str, folder: Path, shape: Shape, shared: bool = False) -> None:
        super().__init__(engine, folder)
        if shared:
            self.kind = SharedNoKV
        self.shape = shape
        self.rng = random.Random(2)

    def _values(self) -> list[bytes]:
        rng, size = random.Random(1), self.shape.value_bytes
        if self.shape.values == "random":
            return [rng.randbytes(size) for _ in range(self.DISTINCT_VALUES)]
        words = [hashlib.sha1(b"%d" % i).hexdigest()[: 3 + i % 7] for i in range(5000)]

        def document() -> str:
            name, first, second, *text = rng.choices(words, k=3 + size // 4)
            return (
                f'{{"id":{rng.randrange(10**9)},"name":"{name}","tags":["{first}","{second}"],"text":"{" ".join(text)}'
            )

        return [document().encode()[:size] for _ in range(self.DISTINCT_VALUES)]

    def _batches(self, order: Iterable[int]) -> Iterator[list[Pair]]:
        values, rest = itertools.cycle(self._values()), iter(order)
        while keys := scattered_keys(itertools.islice(rest, BATCH)):
            yield list(zip(keys, values, strict=False))

    def load(self) -> Result | None:
        """Fill the store in batches. Return None if it had to be filled in key order, which is not comparable."""
        records, seconds = self.shape.records, 0.0
        in_order = not self.kind.lsm and self.shape.data_bytes > self.SORTED_LOAD_BYTES
        self.open("db", fresh=True)
        for pairs in self._batches(in_key_order(records) if in_order else range(records)):
            began = clock()
            self.db.put_many(pairs)
            seconds += clock() - began
        _wait_for_rest()
        self.close()
        return None if in_order else Result(seconds, records)

    def compact(self) -> None:
        self.open("db")
        self.db.settle()

    def put_latency(self) -> Result:
        """Fill the store with single puts."""
        self.open("db", fresh=True)
        put, times = self.db.put, array("d")
        for pairs in self._batches(range(self.shape.records)):
            for key, value in pairs:
                began = clock()
                put(key, value)
                times.append(clock() - began)
        slowest = heapq.nlargest(len(times) // 1000, times)
        figures = {"put p99.9 (us)": slowest[-1] * 1e6, "longest put (ms)": slowest[0] * 1e3}
        return Result(sum(times), len(times), figures)

    def _files(self) -> Iterator[int]:
        """Yield a descriptor for each file of the store."""
        for path in (self.folder / "db").rglob("*"):
            if path.is_file() and "lock" not in path.name.lower():  # closing a lock file would release its locks
                with path.open("rb") as file:
                    yield file.fileno()

    def _loaded(self) -> Any:
        if self.db is None:
            self.open("db")
            _wait_for_rest()
            self._warm()
        return self.db

    def _warm(self) -> None:
        """Bring all data into the page cache, and map it if the engine maps files."""
        buffer = bytearray(1 << 20)
        for descriptor in self._files():
            for _ in range(os.fstat(descriptor).st_blocks * 512 // len(buffer) + 1):  # LMDB's file ends in a hole
                os.readv(descriptor, [buffer])
        if self.kind.maps_files:
            collections.deque(self.db.pairs(b""), maxlen=0)

    def _warm_round(self, read: Callable[[], Iterable[bytes]], values: int, operations: int) -> Result:
        """Time reads from the page cache. If the system has trimmed that, warm it again and repeat the round."""
        for _ in range(self.WARMINGS_MAX):
            before = process_counter("io", "read_bytes")
            # A probe that avoids a whole cold round.
            collections.deque(map(self.db.get, self._random_keys(200)), maxlen=0)
            if process_counter("io", "read_bytes") == before:
                result = self._round(read, values, operations)
                if process_counter("io", "read_bytes") - before <= self.DISK_BYTES_MAX:
                    return result
            self._warm()
        raise RuntimeError("the store does not stay in the page cache")

    def _round(self, read: Callable[[], Iterable[bytes]], values: int, operations: int) -> Result:
        began = clock()
        size = sum(map(len, read()))
        seconds = clock() - began
        assert size == values * self.shape.value_bytes
        return Result(seconds, operations)

    def _random_keys(self, count: int) -> list[bytes]:
        return scattered_keys(self.rng.choices(range(self.shape.records), k=count))

    def scan(self) -> Result:
        """Scan a quarter of the store, or less of a large one, from a random key."""
        pairs, count = self._loaded().pairs, min(self.shape.records // 4, self.SCANNED_PAIRS_MAX)
        start = b"%016x" % self.rng.randrange(11 << 60)
        return self._warm_round(lambda: (value for _, value in itertools.islice(pairs(start), count)), count, count)

    def get(self) -> Result:
        get, keys = self._loaded().get, self._random_keys(self.READS)
        return self._warm_round(lambda: map(get, keys), self.READS, self.READS)

    def get_zipf(self) -> Result:
        get = self._loaded().get
        keys = scattered_keys(int(self.shape.records ** self.rng.random()) - 1 for _ in range(self.READS))
        return self._warm_round(lambda: map(get, keys), self.READS, self.READS)

    def get_many(self) -> Result:
        get_many, keys = self._loaded().get_many, self._random_keys(self.READS)
        groups = [keys[at : at + 100] for at in range(0, self.READS, 100)]
        return self._warm_round(lambda: itertools.chain.from_iterable(map(get_many, groups)), self.READS, self.READS)

    def seek_10(self) -> Result:
        scan = self._loaded().scan
        starts = [b"%016x" % self.rng.randrange(15 << 60) for _ in range(self.READS // 10)]
        result = self._warm_round(
            lambda: (v for start in starts for _, v in scan(start, 10)), 10 * len(starts), len(starts)
        )
        result.figures["disk (MB)"] = disk_mb(self.folder / "db")
        if own_kib := process_counter("status", "RssAnon"):
            result.figures["private memory of a reader (MB)"] = own_kib / 1024
        return result

    def read_among_others(self) -> float:
        """Open the store beside other processes, get and seek all over it, and return the private memory in MB."""
        self.open("db")
        self.rng.seed(os.getpid())
        for _ in range(self.READS // BATCH):
            keys = self._random_keys(BATCH)
            assert all(map(self.db.get, keys)) and all(self.db.scan(key, 10) for key in keys[::20])
        return process_counter("status", "RssAnon") / 1024

    def evict(self, cgroup: str) -> None:
        """Drop the store's files from the page cache, and open it. If `cgroup` is not empty, join it first."""
        if cgroup:
            Path(cgroup, "cgroup.procs").write_text(str(os.getpid()))
        for descriptor in self._files():
            os.fdatasync(descriptor)
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        self.open("db")

    def get_cold(self, label: str) -> Result:
        """Get keys after `evict`. The names of the figures end with `label`."""

        def counters() -> tuple[int, int]:
            return device_reads(self.folder), process_counter("io", "read_bytes")

        get, keys, before = self.db.get, self._random_keys(self.COLD_READS), counters()
        result = self._round(lambda: map(get, keys), len(keys), len(keys))
        reads, read_bytes = ((now - then) / len(keys) for now, then in zip(counters(), before, strict=True))
        result.figures[f"disk reads per get, {label} (x)"] = reads
        result.figures[f"read per get, {label} (KB)"] = read_bytes / 1e3
        return result


def _wait_for_rest() -> None:
    """Wait until the threads of this process have been idle for half a second, but at most two minutes."""
    for _ in range(240):
        before = time.process_time()
        time.sleep(0.5)
        if time.process_time() - before < 0.02:
            return
