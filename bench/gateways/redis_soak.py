"""Overwrites, deletes and expiry at full speed for a long time: does the disk use stay flat, and does a client wait?

    python -m bench.gateways.redis_soak [--cluster] [--mb 100] [--seconds 1800] [--reader-pause-ms 2]

A directory has `maxmemory` of that size with allkeys-lru, and is offered four times as many keys as fit. A cluster has
one store and no limit, and its keys add up to that size. The store is filled before the clock starts.

Four writers each keep a pipeline of 16 commands under way. A wait is the processor time that the gateway has used, with
all its threads, between a request and its last reply. A busy machine lengthens it when the event loop waits for a core
while a compaction runs on another. "With the store" is the longest wait of any client in the time of both processes,
and the share of a core also counts both.

A reader sends a STRLEN 2 ms after each reply. Without that pause it would keep the gateway busy whenever writers wait
for the disk or another process, and their waits would measure the machine.
"""

from __future__ import annotations

import argparse
import contextlib
import selectors
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from bench.harness.redis_servers import Gateway
from nokv.local.cluster import LocalCluster

WRITERS, PIPELINE, PERIODS = 4, 16, 10
SIZES = [200] * 40 + [1000] * 45 + [8000] * 13 + [40_000] * 2
"""The size of a value by its key's number. The largest are stored in several rows."""
MEAN_BYTES = sum(SIZES) // len(SIZES)
END = b"*2\r\n$4\r\nECHO\r\n$3\r\nend\r\n"


class Load:
    def __init__(self, keys: int) -> None:
        self.keys = keys
        self._random = Random(1)
        self._noise = self._random.randbytes(16 << 20)

    def set(self, number: int, *options: bytes) -> bytes:
        return _request(b"SET", b"key:%d" % number, self._value(SIZES[number % len(SIZES)]), *options)

    def read(self) -> bytes:
        return _request(b"STRLEN", b"key:%d" % self._random.randrange(self.keys))

    def writes(self) -> bytes:
        return b"".join(self._write() for _ in range(PIPELINE))

    def _write(self) -> bytes:
        kind, number = self._random.random(), self._random.randrange(self.keys)
        name, field = b"hash:%d" % (number % 100), b"%d" % number
        if kind < 0.75:
            return self.set(number)
        if kind < 0.85:
            return self.set(number, b"PX", b"%d" % self._random.randrange(1000, 20_000))
        if kind < 0.9:
            return _request(b"DEL", b"key:%d" % number)
        if kind < 0.95:
            return _request(b"HSET", name, field, self._value(100))
        if kind < 0.999:
            return _request(b"HSETEX", name, b"PX", b"5000", b"FIELDS", b"1", field, self._value(100))
        return _request(b"DEL", name)

    def _value(self, size: int) -> bytes:
        at = self._random.randrange(len(self._noise) - size)
        return self._noise[at : at + size]


@dataclass(slots=True)
class Client:
    connection: socket.socket
    is_writer: bool
    sent_at_s: Sequence[float] = ()
    replies: bytes = b""
    pause_s: float = 0.0
    """The time from a reply to the next request."""


@dataclass(slots=True)
class Period:
    writes: int = 0
    sent_bytes: int = 0
    errors: int = 0
    writer_wait_s: float = 0.0
    reader_wait_s: float = 0.0
    total_wait_s: float = 0.0
    disk_bytes: int = 0


def run_period(clients: list[Client], load: Load, seconds: float, pids: list[int], data: Path) -> Period:
    period, end_s, measured_s = Period(), time.monotonic() + seconds, 0.0
    pausing: list[tuple[float, Client]] = []  # each with the time of its next request

    def clock() -> list[float]:
        return list(map(_processor_s, pids))

    def send(client: Client) -> None:
        requests = (load.writes() if client.is_writer else load.read()) + END
        client.sent_at_s, client.replies = clock(), b""
        client.connection.sendall(requests)
        period.sent_bytes += len(requests)

    with selectors.DefaultSelector() as selector:
        while (now_s := time.monotonic()) < end_s or selector.get_map():
            if not selector.get_map():  # Measuring the disk takes time, so no request is under way meanwhile.
                period.disk_bytes, measured_s = max(period.disk_bytes, _disk_bytes(data)), time.monotonic()
                for client in clients:
                    selector.register(client.connection, selectors.EVENT_READ, client)
                    send(client)
            if pausing and pausing[0][0] <= now_s:
                send(pausing.pop(0)[1])
            ready, used_s = selector.select(pausing[0][0] - now_s if pausing else None), clock()
            for client in (key.data for key, _ in ready):
                if not (received := client.connection.recv(1 << 16)):
                    raise ConnectionError("the gateway has closed the connection")
                client.replies += received
                if not client.replies.endswith(b"end\r\n"):
                    continue
                for error in (line for line in client.replies.splitlines() if line.startswith(b"-")):
                    period.errors += 1
                    print(error.decode(), file=sys.stderr)
                period.total_wait_s = max(period.total_wait_s, sum(used_s) - sum(client.sent_at_s))
                wait_s = used_s[0] - client.sent_at_s[0]
                if client.is_writer:
                    period.writes += PIPELINE
                    period.writer_wait_s = max(period.writer_wait_s, wait_s)
                else:
                    period.reader_wait_s = max(period.reader_wait_s, wait_s)
                if now_s >= min(end_s, measured_s + 2):
                    selector.unregister(client.connection)
                elif client.pause_s:
                    pausing.append((time.monotonic() + client.pause_s, client))
                else:
                    send(client)
    return period


def fill(port: int, load: Load, count: int) -> None:
    with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile("rb") as replies:
        for first in range(0, count, 256):
            connection.sendall(b"".join(map(load.set, range(first, first + 256))))
            if errors := {replies.readline() for _ in range(256)} - {b"+OK\r\n"}:
                print(f"while filling: {errors}", file=sys.stderr)


@contextlib.contextmanager
def servers(folder: Path, mb: int, *, on_cluster: bool) -> Iterator[tuple[Gateway, list[int]]]:
    """Yield the gateway, and the process ids of it and of the stores."""
    if not on_cluster:
        with Gateway("--db", folder, "--maxmemory", f"{mb}mb", "--maxmemory-policy", "allkeys-lru") as gateway:
            yield gateway, [gateway.process.pid]
        return
    up = [sys.executable, "-m", "nokv.cli", "cluster", "up", "--db", str(folder), "--detach"]
    subprocess.run([*up, "--meta-roots", "1", "--stores", "1", "--replicas", "1"], check=True, capture_output=True)
    cluster = LocalCluster.load(folder)
    try:
        with Gateway("--db", folder) as gateway:
            yield gateway, [gateway.process.pid, *(store.pid for store in cluster.role("store"))]
    finally:
        cluster.stop_all()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cluster", action="store_true")
    parser.add_argument("--mb", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=1800)
    parser.add_argument("--reader-pause-ms", type=float, default=2)
    options = parser.parse_args()
    fitting = (options.mb << 20) // MEAN_BYTES
    load = Load(fitting if options.cluster else 4 * fitting)
    with tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
        data = Path(scratch, "data")
        gateway, pids = stack.enter_context(servers(data, options.mb, on_cluster=options.cluster))
        fill(gateway.port, load, fitting if options.cluster else fitting * 3 // 4)
        clients = [
            Client(stack.enter_context(socket.create_connection(("127.0.0.1", gateway.port))), number < WRITERS)
            for number in range(WRITERS + 1)
        ]
        clients[-1].pause_s = options.reader_pause_ms / 1000
        print(
            "| seconds | writes/s | MB sent | share of a core | most disk, MB | longest write, ms | longest read, ms "
            "| with the store, ms | errors |"
        )
        print("|--:|--:|--:|--:|--:|--:|--:|--:|--:|", flush=True)
        started_s = time.monotonic()
        for _ in range(PERIODS):
            began_s, used_s = time.monotonic(), sum(map(_processor_s, pids))
            period = run_period(clients, load, options.seconds / PERIODS, pids, data)
            elapsed_s, used_s = time.monotonic() - began_s, sum(map(_processor_s, pids)) - used_s
            print(
                f"| {time.monotonic() - started_s:.0f} | {period.writes / elapsed_s:,.0f} | {period.sent_bytes >> 20} "
                f"| {used_s / elapsed_s:.2f} | {period.disk_bytes >> 20} "
                f"| {period.writer_wait_s * 1000:.0f} | {period.reader_wait_s * 1000:.0f} "
                f"| {period.total_wait_s * 1000:.0f} | {period.errors} |",
                flush=True,
            )


def _request(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


def _processor_s(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # Linux' clock of a whole process


def _disk_bytes(folder: Path) -> int:
    total = 0
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


if __name__ == "__main__":
    main()
