"""Judges eviction: replays a seeded trace on NoKV and on redis-server, and compares their hit rates.

    python -m bench.gateways.eviction [--gateways 0 1 2 3] [--policies allkeys-lru ...] [--seed N] [--scale N]

The client reads a key, and writes it if it was missing. The two servers count memory differently, so Redis gets the
limit at which it keeps as many bytes of values as NoKV did. The exit status is 1 if a hit rate differs by more than
five points, overall or for one group of keys.
"""

import argparse
import contextlib
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from random import Random
from statistics import mean
from typing import NamedTuple

import redis

from bench.harness.redis_servers import Gateway, RealRedis

POLICIES = [f"{keys}-{order}" for keys in ("allkeys", "volatile") for order in ("lru", "lfu", "random")]
POLICIES.append("volatile-ttl")
POINTS_MAX = 5
LIMIT_BYTES = 2 << 20
ROUNDS, WARM_UP_ROUNDS = 120, 40
ROUND_REQUESTS = 200
WEIGHED_EVERY = 3  # rounds
REDIS_ROUND_S = 0.3
"""Redis records uses in whole seconds, so a key must stay for many seconds if their order is to count."""
REDIS_LFU_REPLAYS = 3
"""Redis lowers all counts at each full minute of the clock, which moves a hit rate of one replay by up to five points.
This many replays in a row begin in different thirds of a minute, and are counted together."""
ALL = "all"


class Group(NamedTuple):
    name: str  # a format for the key's number and a random number
    keys: int
    share: float  # of the requests
    skew: float  # the exponent of Zipf's law
    value_bytes: tuple[int, int]
    ttl_s: tuple[int, int] | None
    new_per_round: int = 0  # The newest keys are the most popular ones.


GROUPS = {
    "page": Group("page:{1:012x}", 8000, 0.45, 0.8, (300, 1200), (3000, 90_000)),
    "session": Group("session:{1:012x}", 300, 0.12, 0.3, (100, 300), (3000, 60_000)),
    "feed": Group("feed:{0:09}", 800, 0.2, 0.6, (500, 900), (20_000, 80_000), new_per_round=10),
    "image": Group("page:image:{0}", 500, 0.12, 1.0, (2000, 6000), (3000, 120_000)),
    "user": Group("{1:x}:user", 600, 0.11, 0.7, (100, 600), None),
}


class Key(NamedTuple):
    name: bytes
    group: str
    value_bytes: int
    ttl_s: int | None


Trace = list[list[Key]]  # the requests of each round


def draw_trace(seed: int, scale: int) -> Trace:
    rng = Random(seed)
    trace: Trace = [[] for _ in range(ROUNDS)]
    for title, group in GROUPS.items():
        count, new = group.keys * scale, group.new_per_round * scale
        keys = []
        for number in range(count + ROUNDS * new):
            name = group.name.format(number, rng.getrandbits(48)).encode()
            keys.append(Key(name, title, rng.randint(*group.value_bytes), group.ttl_s and rng.randint(*group.ttl_s)))
        weights = list(accumulate(rank**-group.skew for rank in range(count, 0, -1)))
        for number, requests in enumerate(trace):
            current = keys[number * new :][:count]
            requests += rng.choices(current, cum_weights=weights, k=round(group.share * ROUND_REQUESTS * scale))
    for requests in trace:
        rng.shuffle(requests)
    return trace


@dataclass
class Result:
    """The counts of a replay after its warm-up."""

    requests: Counter[str] = field(default_factory=Counter)
    hits: Counter[str] = field(default_factory=Counter)
    kept_bytes: list[int] = field(default_factory=list)

    def percent(self, group: str) -> float:
        if group == ALL:
            return 100 * self.hits.total() / self.requests.total()
        return 100 * self.hits[group] / self.requests[group]


def read_through(client: redis.Redis, keys: list[Key]) -> list[Key]:
    """Read these keys, and write the missing ones. Return the hits."""
    found = dict(zip(keys, client.mget([key.name for key in keys]), strict=True))
    with client.pipeline(transaction=False) as pipeline:
        for key, value in found.items():
            if value is None:
                pipeline.set(key.name, Random(key.name).randbytes(key.value_bytes), ex=key.ttl_s)
        pipeline.execute()
    return [key for key in keys if found[key] is not None]


def replay(trace: Trace, clients: list[redis.Redis], result: Result) -> Iterator[int]:
    """Divide each round among the clients. After every few rounds, yield the bytes of the values that are kept."""
    sizes = {key.name: key.value_bytes for requests in trace for key in requests}
    with ThreadPoolExecutor(len(clients)) as pool:
        for number, requests in enumerate(trace):
            parts = [requests[first :: len(clients)] for first in range(len(clients))]
            hits = [key for part in pool.map(read_through, clients, parts) for key in part]
            if number >= WARM_UP_ROUNDS:
                result.requests.update(key.group for key in requests)
                result.hits.update(key.group for key in hits)
            if number % WEIGHED_EVERY == 0:
                kept_bytes = sum(sizes[name] for name in clients[0].keys())  # noqa: SIM118  (this is no dict)
                if number >= WARM_UP_ROUNDS:
                    result.kept_bytes.append(kept_bytes)
                yield kept_bytes


def replay_on_nokv(trace: Trace, clients: list[redis.Redis], policy: str, limit: int) -> Result:
    clients[0].flushall()
    clients[0].config_set("maxmemory", limit, "maxmemory-policy", policy)
    list(replay(trace, clients, result := Result()))
    return result


def replay_on_redis(trace: Trace, policy: str, wanted_bytes: float) -> Result:
    result = Result()
    for _ in range(REDIS_LFU_REPLAYS if policy.endswith("lfu") else 1):
        replay_on_new_redis(trace, policy, wanted_bytes, result)
    return result


def replay_on_new_redis(trace: Trace, policy: str, wanted_bytes: float, result: Result) -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        RealRedis(Path(folder), "--maxmemory-policy", policy) as server,
        connect(server.port) as client,
    ):
        for kept_bytes in replay(trace, [client], result):
            memory = client.info("memory")
            base = memory["maxmemory"] if client.info("stats")["evicted_keys"] else memory["used_memory"]
            client.config_set("maxmemory", int(base + wanted_bytes - kept_bytes))
            time.sleep(WEIGHED_EVERY * REDIS_ROUND_S)


def connect(port: int) -> redis.Redis:
    return redis.Redis("127.0.0.1", port, socket_timeout=120)


@contextlib.contextmanager
def serving(gateways: int, python: str) -> Iterator[list[redis.Redis]]:
    """Yield a client for each gateway of a new cluster. With 0 gateways, yield one for a directory."""
    with contextlib.ExitStack() as stack:
        path = f"{stack.enter_context(tempfile.TemporaryDirectory())}/data"

        def cluster(*words: str) -> None:
            command = [python, "-I", "-m", "nokv.cli", "cluster", *words, "--db", path]
            subprocess.run(command, check=True, capture_output=True)

        if gateways:
            cluster("up", "--meta-roots", "1", "--stores", "1", "--replicas", "1", "--detach")
            stack.callback(cluster, "down")
        servers = [stack.enter_context(Gateway("--db", path, python=(python, "-I"))) for _ in range(gateways or 1)]
        yield [stack.enter_context(connect(server.port)) for server in servers]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gateways", type=int, nargs="+", default=[0, 1, 2, 3], help="0 stands for a directory")
    parser.add_argument("--policies", nargs="+", choices=POLICIES, default=POLICIES)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--scale", type=int, default=1, help="multiplies the keys, the requests and the limit")
    parser.add_argument("--python", default=sys.executable, help="the interpreter whose NoKV is judged")
    options = parser.parse_args()
    trace = draw_trace(options.seed, options.scale)

    runs = []
    with ThreadPoolExecutor(2 * len(POLICIES)) as pool:  # A replay on Redis mostly sleeps.
        for gateways in options.gateways:
            with serving(gateways, options.python) as clients:
                for policy in options.policies:
                    ours = replay_on_nokv(trace, clients, policy, LIMIT_BYTES * options.scale)
                    theirs = pool.submit(replay_on_redis, trace, policy, mean(ours.kept_bytes))
                    runs.append((gateways, policy, ours, theirs))

    groups = [ALL, *GROUPS]
    print("Each cell has NoKV's figure, and then that of Redis. Hit rates are in percent.\n")
    print(f"| gateways | policy | kept MB | {' | '.join(groups)} | largest difference |")
    print("|---" * (len(groups) + 4) + "|")
    agrees = True
    for gateways, policy, ours, future in runs:
        theirs = future.result()
        points = max((ours.percent(group) - theirs.percent(group) for group in groups), key=abs)
        agrees &= abs(points) <= POINTS_MAX
        kept = f"{mean(ours.kept_bytes) / 1e6:.2f} / {mean(theirs.kept_bytes) / 1e6:.2f}"
        rates = " | ".join(f"{ours.percent(group):.0f} / {theirs.percent(group):.0f}" for group in groups)
        print(f"| {gateways or 'directory'} | {policy} | {kept} | {rates} | {points:+.1f} |")
    return 0 if agrees else 1


if __name__ == "__main__":
    sys.exit(main())
