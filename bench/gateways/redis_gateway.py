"""Compare `nokv redis` with redis-server: python -m bench.gateways.redis_gateway [PART ...]

The load is redis-benchmark with 50 connections. The servers alternate, and each result is the median of five runs.
Processor time is that of the server's process. The part `peers` also runs Valkey and Apache Kvrocks if
`valkey-server` and `kvrocks` are on the PATH.
"""

import argparse
import contextlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from bench.harness.manual import machine
from bench.harness.processor import total_ns
from bench.harness.redis_servers import Gateway, Kvrocks, RealRedis, Server

PEERS = {"Redis": "redis-server", "Valkey": "valkey-server", "Kvrocks": "kvrocks"}
KEYS = 100_000
ANY, VALUE = "__rand_int__", "v" * 64
SCRIPT = (
    "local j=redis.call('rpop',KEYS[1]) redis.call('hset',KEYS[2],ARGV[1],j or 'x') "
    "redis.call('lpush',KEYS[1],ARGV[1]) return j"
)
COMMANDS = {
    "SET": ["SET", f"k:{ANY}", VALUE],
    "GET": ["GET", f"k:{ANY}"],
    "SET NX EX": ["SET", f"lock:{ANY}", VALUE, "NX", "EX", "60"],
    "MGET of 4": ["MGET", *[f"k:{ANY}"] * 4],
    "HSET": ["HSET", "h", f"f:{ANY}", VALUE],
    "HGET": ["HGET", "h", f"f:{ANY}"],
    "LPUSH": ["LPUSH", "l", VALUE],
    "LRANGE of 100": ["LRANGE", "l", "0", "99"],
    "RPOP": ["RPOP", "l"],
    "SADD": ["SADD", "s", f"m:{ANY}"],
    "ZADD": ["ZADD", "z", ANY, f"m:{ANY}"],
    "ZRANGE of 10": ["ZRANGE", "z", "0", "9"],
    "XADD": ["XADD", "x", "*", "f", VALUE],
    "EVAL of 3 calls": ["EVAL", SCRIPT, "2", "q", "active", f"j:{ANY}"],
}


def measure(server: Server, test: str | list[str], pipeline: int, requests: int) -> tuple[float, float]:
    """Run redis-benchmark. Return the requests per second, and the processor time per request in microseconds."""
    options = f"-h 127.0.0.1 -p {server.port} -c 50 -P {pipeline} -n {requests} -r {KEYS} -d {len(VALUE)} --csv"
    words = ["-t", test] if isinstance(test, str) else test
    before = total_ns(server.process.pid)
    command = ["redis-benchmark", *options.split(), *words]  # it warns that it cannot read the CONFIG of Kvrocks
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    return float(lines[-1].rsplit('","', 7)[1]), (total_ns(server.process.pid) - before) / requests / 1000


def row(title: str, both: list[Server], test: str, pipeline: int, requests: int) -> str:
    results = [[measure(server, test, pipeline, requests) for server in both] for _ in range(5)]
    (ours, our_us), (theirs, their_us) = (map(median, zip(*side, strict=True)) for side in zip(*results, strict=True))
    rates = f"{ours / 1000:,.0f} | {theirs / 1000:,.0f} | {ours / theirs:.2f}"
    return f"| {title} | {test} | {pipeline} | {rates} | {our_us:.1f} | {their_us:.1f} |"


def real(folder: Path, appendfsync: str, program: str = PEERS["Redis"]) -> RealRedis:
    """Return a Redis or Valkey server without log rewrites, which would take a processor from the next measurement."""
    options = ["--appendonly", "yes", "--appendfsync", appendfsync, "--auto-aof-rewrite-percentage", "0"]
    return RealRedis(folder, *options, program=program)


def version(name: str) -> str:
    """Return the name of a peer, followed by its version."""
    said = subprocess.check_output([PEERS[name], "--version"], text=True)
    return f"{name} {re.findall(r'[0-9]+[.][0-9.]+', said)[0]}"


def installed_peers() -> list[str]:
    return [name for name, program in PEERS.items() if shutil.which(program)]


def peers(folder: Path) -> Iterator[str]:
    """Yield rows that compare each data structure with the installed peers, as medians of five runs."""
    names = installed_peers()
    with contextlib.ExitStack() as stack:
        servers: list[Server] = [stack.enter_context(Gateway("--workdir", folder / "ours"))]
        for name in names:
            (folder / name).mkdir()
            peer = Kvrocks(folder / name) if name == "Kvrocks" else real(folder / name, "everysec", PEERS[name])
            servers.append(stack.enter_context(peer))
        columns = [*(f"{name}, 1000/s" for name in ("NoKV", *names)), *(f"of {name}" for name in names)]
        yield f"\n| command | pipeline | {' | '.join(columns)} |"
        yield "|---|--:|" + "--:|" * len(columns)
        for title, words in COMMANDS.items():
            for pipeline, requests in ((1, 20_000), (16, 48_000)):
                runs = [[measure(each, words, pipeline, requests)[0] for each in servers] for _ in range(5)]
                rates = list(map(median, zip(*runs, strict=True)))
                speeds = [f"{rate / 1000:,.0f}" for rate in rates]
                ratios = [f"{rates[0] / rate:.2f}" for rate in rates[1:]]
                yield f"| {' | '.join([title, str(pipeline), *speeds, *ratios])} |"


def always(folder: Path) -> Iterator[str]:
    with Gateway("--workdir", folder / "ours", "--appendfsync", "always") as ours, real(folder, "always") as theirs:
        for pipeline, requests in ((1, 100_000), (16, 300_000)):
            yield row("always", [ours, theirs], "SET", pipeline, requests)


def cluster(folder: Path) -> Iterator[str]:
    """Yield rows that compare three replicas on this machine with a single Redis that syncs before it replies."""
    command, where = [sys.executable, "-m", "nokv.cli", "cluster"], ["--dir", folder / "c"]
    subprocess.run([*command, "up", *where, "--meta-roots", "1", "--detach"], check=True, capture_output=True)
    try:
        with Gateway(*where) as ours, real(folder, "always") as theirs:
            for pipeline, requests in ((1, 4000), (16, 16_000)):
                for test in ("SET", "GET", "HSET", "LPUSH", "RPOP", "SADD", "ZADD"):
                    yield row("cluster of 3", [ours, theirs], test, pipeline, requests)
    finally:
        subprocess.run([*command, "down", *where], check=True, capture_output=True)


def main() -> None:
    parts = {part.__name__: part for part in (always, cluster, peers)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(parts), help=", ".join(parts))
    chosen = [parts[name] for name in parser.parse_args().parts]
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that SIGTERM also stops the servers
    chosen.sort(key=lambda part: part is peers)  # It has a table of its own.
    if chosen[0] is not peers:
        print("| setting | command | pipeline | NoKV, 1000/s | Redis, 1000/s | ratio | NoKV, us | Redis, us |")
        print("|---|---|--:|--:|--:|--:|--:|--:|")
    for part in chosen:
        with tempfile.TemporaryDirectory(prefix="nokv-redis-") as folder:
            for line in part(Path(folder)):
                print(line, flush=True)
    compared = installed_peers() if peers in chosen else ["Redis"]
    print(f"\n{machine()} Peers: {', '.join(map(version, compared))}.")


if __name__ == "__main__":
    main()
