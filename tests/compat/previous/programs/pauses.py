"""A service goes on after a quiet time, and after a deployment has removed the folder that it was loaded from."""

import importlib.util
import os
import shutil
import sys
import time

from report import observe, rng

PAUSE_S = 15


def fill(db, count):
    for number in range(count):
        db.put(b"old:%d" % number, rng.randbytes(1000))
    return len(db)


def resume(db, position):
    with db.watch(after=position) as changes:
        return changes.poll(60).key


def serve(nokv):
    with (
        nokv.open("plain") as plain,
        nokv.open("shared", shared=True) as shared,
        nokv.Cache("cache") as cache,
    ):
        cache.set("brief", 1, expire=PAUSE_S / 3)
        cache.set("lasting", 2)
        positions = {}
        for db in (plain, shared):
            fill(db, 1000)
            db.stats()
            with db.watch() as changes:
                positions[db] = changes.sequence
            db.put(b"new", b"1")
            db.put(b"brief", b"1", ttl_ms=1000)
        time.sleep(PAUSE_S)  # The pause is the subject.
        observe("cache", lambda: dict(cache.items()), right={"lasting": 2})
        for name, db in {"plain": plain, "shared": shared}.items():
            observe(f"{name} watcher", resume, db, positions[db], right=b"new")
            observe(f"{name} reads", db.get_many, [b"new", b"brief"], right=[b"1", None])
        shutil.rmtree("release")
        for name, db in {"plain": plain, "shared": shared}.items():
            observe(f"{name} writes", fill, db, 20_000, right=20_001)


(package,) = importlib.util.find_spec("nokv").submodule_search_locations
shutil.copytree(package, "release/nokv", ignore=shutil.ignore_patterns("*.c"))
sys.path.insert(0, os.path.abspath("release"))
serve(importlib.import_module("nokv"))
