"""The cost of a put through `nokv grpc` on a directory, beside one idle watch of other keys and beside many.

    python -m bench.grpc_watches [--watches 1000] [--seconds 5] [--rounds 5]

Each case has its own server, and one caller that waits for each put. The runs alternate, and each figure is their
median. A run should last at least 5 seconds, so that it includes the progress message of every watch.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import sys
import tempfile
import time
from typing import Any

import grpc

from bench.grpc_data import medians
from bench.manual import machine
from bench.processor import process_seconds
from nokv.dataservice.server import CONNECTION_STREAMS_MAX
from nokv.pb import data_pb2 as pb
from nokv.pb.data_pb2_grpc import DataStub

CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


class Watched:
    """Runs a server with idle watches until `stack` is closed."""

    def __init__(self, stack: contextlib.ExitStack, watches: int) -> None:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="nokv-bench-", ignore_cleanup_errors=True))
        options = ["--db", f"{directory}/data", "--addr", "127.0.0.1:0", "--log-level", "error"]
        command = [sys.executable, "-m", "nokv.cli", "grpc", *options]
        server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(server.terminate)
        assert server.stdout is not None
        address = server.stdout.readline().split()[2].removeprefix("addr=")

        def connect() -> Any:
            return DataStub(stack.enter_context(grpc.insecure_channel(address, CHANNEL_OPTIONS)))

        self._pid = server.pid
        self._writer = connect()
        stubs = [connect() for _ in range(0, watches, CONNECTION_STREAMS_MAX)]
        self._streams = [stubs[n % len(stubs)].Watch(pb.WatchRequest(prefix=b"user:%d:" % n)) for n in range(watches)]
        for stream in self._streams:
            next(stream)

    def run(self, seconds: float) -> dict[str, float]:
        """Return the duration of a put and the server's processor time for it, in microseconds."""
        before, began, puts = process_seconds([self._pid]), time.monotonic(), 0
        while (took_s := time.monotonic() - began) < seconds:
            self._writer.Put(pb.PutRequest(key=b"user:other%d:" % puts, value=b"v" * 100))
            puts += 1
        return {"duration": took_s * 1e6 / puts, "server": (process_seconds([self._pid]) - before) * 1e6 / puts}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--watches", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        servers = Watched(stack, 1), Watched(stack, options.watches)
        rounds = [[server.run(options.seconds) for server in servers] for _ in range(options.rounds)]
    one, many = (medians(list(runs)) for runs in zip(*rounds, strict=True))
    print(f"| µs for a put | 1 watch | {options.watches:,} watches | ratio |\n|---|--:|--:|--:|")
    for name in one:
        print(f"| {name} | {one[name]:.0f} | {many[name]:.0f} | {many[name] / one[name]:.2f} |")
    print(f"\n{machine()}")


if __name__ == "__main__":
    main()
