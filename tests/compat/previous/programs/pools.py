"""Passes a shared directory and a cache to pools of workers, which stay alive afterwards, as those of joblib do."""

import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial

from report import disk_bytes, disk_cost, observe, rng

import nokv

PATIENCE_S = 20


def work(db, cache, number):
    db.put(b"%d" % number, b"%d" % number**2)
    return cache.incr("tasks")


def run_tasks(pool, name, numbers):
    with nokv.open(f"{name}/db", shared=True) as db, nokv.Cache(f"{name}/cache") as cache:
        return sorted(pool.map(partial(work, db, cache), numbers)), dict(db)


def count_alone(name, deadline):
    while True:
        try:
            with nokv.open(f"{name}/db") as db:
                return len(db)
        except nokv.Locked:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def main():
    pools = {name: ProcessPoolExecutor(2, multiprocessing.get_context(name)) for name in ("fork", "spawn")}
    pools["threads"] = ThreadPoolExecutor(4)
    for name, pool in pools.items():
        observe(f"tasks of {name}", run_tasks, pool, name, rng.sample(range(1000), 20))
    deadline = time.monotonic() + PATIENCE_S
    for name, pool in pools.items():
        observe(f"plain open beside idle {name}", count_alone, name, deadline, right=20)
        pool.shutdown()
        observe(f"plain open after {name}", count_alone, name, time.monotonic() + PATIENCE_S, right=20)
        disk_cost(name, disk_bytes(name))


if __name__ == "__main__":
    main()
