"""Programs with default options whose syncs are recorded: `python -m tests.crash.syncs.scenarios NAME`.

Each makes a promise as soon as a call has acknowledged something. Where the timer of durability="interval" could
stand in for a missing sync, they use durability="process".
"""

import os
import random
import shutil
import subprocess
import sys
import traceback
from pathlib import Path

import nokv
from nokv.engine.shared import launch
from tests.crash.syncs.promises import Database, Exactly, Keeps, Logged, Outlasts, Repairable, Restorable
from tests.crash.syncs.recorder import FAILING, promise
from tests.support.waiting import until

LARGE = 70_000  # a value that goes to a value file
BURST = 300_000  # a value that needs a new segment, and whose background sync covers only a range
REPORTED = 3  # the exit status after the product has reported an error
rng = random.Random(0)


class Writes:
    """The values that have been written to the database at `path`."""

    def __init__(self, path, values=()):
        self.path = path
        self.values = dict(values)

    def put(self, db, size=100, **options):
        key = b"%03d" % len(self.values)
        self.values[key] = rng.randbytes(size)
        db.put(key, self.values[key], **options)

    def are_durable(self):
        promise(**{self.path: Database(self.path, self.values)})


def filled(path):
    """Make a closed database with a table, a value file and a logged write."""
    writes = Writes(path)
    with nokv.open(path, durability="process") as db:
        writes.put(db)
        writes.put(db, LARGE)
        db.flush()
        writes.put(db)
    return writes


def command(line):
    from nokv.cli.main import run

    if run(line.split()):
        sys.exit(REPORTED)


def await_timer(db):
    """Wait for the sync of durability="interval". If it fails, the next write must report that."""
    until(lambda: db._wal.failure or not db._wal.stats()["unsynced_records"], "the timer has synced")
    if db._wal.failure:
        db.put(b"next", b"")


def is_settled(path):
    """Promise that a power loss at this moment changes no file of `path`."""
    promise(settled=Exactly(path))
    promise(settled=None)


def sync_all(*paths):
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)


def directory():
    writes = Writes("new/db")
    with nokv.open(writes.path) as db:
        writes.put(db, sync=True)
        writes.are_durable()
        writes.put(db)
        await_timer(db)
        writes.are_durable()
        db.durability = "process"
        for step in (db.sync, db.flush, db.compact):
            writes.put(db)
            writes.put(db, BURST if step == db.sync else LARGE)
            step()
            writes.are_durable()
        with db.transaction(sync=True) as txn:
            writes.put(txn)
        writes.are_durable()
        writes.put(db.family("other", create=True))
    writes.are_durable()
    with nokv.open(writes.path, durability="process") as db:
        writes.put(db)
        db.flush()
        writes.put(db)
    writes.are_durable()
    promise(**{writes.path: None})
    nokv.destroy(writes.path)
    is_settled(writes.path)


def burst():
    writes = Writes("db")
    with nokv.open("db", durability="process") as db:
        writes.put(db)
        db.durability = "interval"
        writes.put(db, BURST)
        await_timer(db)
        writes.are_durable()


def restart():
    """A process is killed with an unsynced write, and a directory is copied without a sync."""
    writes = filled("db")
    writes.are_durable()
    if os.fork() == 0:
        db = nokv.open("db", durability="process")
        db.put(b"unsynced", b"value")
        os._exit(0)
    if os.wait()[1]:
        sys.exit(REPORTED)
    writes.values[b"unsynced"] = b"value"
    shutil.copytree("db", "copy")
    sync_all(".")
    for each in (Writes("copy", writes.values), writes):
        with nokv.open(each.path, durability="sync") as db:
            each.are_durable()
            each.put(db)
            each.are_durable()


UNCLOSED = """
import sys, threading, nokv
db = nokv.open(sys.argv[1], shared=sys.argv[1] == "shared", durability="process")
db.put(b"last", b"value")
threading.Thread(target=lambda db: threading.Event().wait(), args=[db], daemon=True).start()
"""


def unclosed():
    """A program ends without a close. One of its threads keeps the handle, so that no finalizer syncs."""
    for path in ("plain", "shared"):
        subprocess.run([sys.executable, "-c", UNCLOSED, path], check=True)
        Writes(path, {b"last": b"value"}).are_durable()


def tables():
    source, target = filled("db"), Writes("target")
    with nokv.open("db") as db:
        for path in ("new", "empty"):
            promise(checkpoint=Database(path, source.values, once="CURRENT"))
            if path == "empty":
                os.mkdir(path)
            db.checkpoint(path)
            promise(checkpoint=Database(path, source.values))
        (table,) = db.export_sst("exported")
        is_settled("exported")
    for mode in (0o644, 0o600):  # the first is linked, and the second is copied
        os.chmod(copy := shutil.copy(f"exported/{table.name}", f"{mode}.sst"), mode)
        with nokv.open(target.path) as db:
            db.ingest_sst([copy])
            target.values = source.values
            target.are_durable()


def shared():
    start_recorder = "from tests.crash.syncs import recorder; recorder.start(); "
    launch.PROGRAM = launch.PROGRAM.replace("from nokv.", f"{start_recorder}from nokv.")
    writes = Writes("db")
    with nokv.open("db", shared=True) as db:
        writes.put(db, sync=True)
        writes.are_durable()
        db.durability = "process"
        writes.put(db)
    writes.are_durable()
    with nokv.open("db", shared=True, durability="process") as db:
        for _ in range(2):  # first alone, and then beside the helper that the flush starts
            writes.put(db)
            writes.put(db, 2 * BURST, sync=True)
            writes.are_durable()
            writes.put(db)
            db.flush()
            writes.are_durable()
        writes.put(db)
    writes.are_durable()


def migrate():
    filled("db").are_durable()
    command("migrate init --db db")
    is_settled("db")
    promise(rollback=Outlasts("db", "MODE.json", "seed-snapshot"))
    command("migrate rollback --db db --confirm db")
    is_settled("db")


def backup():
    writes = filled("db")
    for _ in range(2):
        command("backup create new/repository --db db --full")
        is_settled("new/repository")
    command("backup prune new/repository --keep-last 1")
    is_settled("new/repository")
    promise(restored=Database("restored", writes.values, once="."))
    command("backup restore new/repository --workdir restored")
    promise(restored=Database("restored", writes.values))
    os.mkdir("volume")
    sync_all(".")
    promise(volume=Restorable("volume", writes.values))
    command("backup restore new/repository --workdir volume")
    promise(volume=Database("volume", writes.values))
    is_settled("volume")
    command("export rows.jsonl --db db")
    is_settled("rows.jsonl")
    command("import rows.jsonl --db imported")
    Writes("imported", writes.values).are_durable()


def repair():
    fillers = {b"filler %d" % number: bytes(1000) for number in range(100)}
    for name, pattern in {
        "values": "*.val",
        "current": "CURRENT",
        "manifest": "MANIFEST-*",
        "log": "wal/*.wal",
    }.items():
        kept = {b"000": filled(name).values[b"000"]}
        with nokv.open(name) as db:  # this close empties the log, so that only a table has the kept value
            db.put_many(fillers)
        os.mkdir(f"{name}/lost")  # as after an earlier repair; creating it would sync the directory
        files = list(Path(name).glob(pattern))
        if len(files) > 1 and FAILING in os.environ:
            # A failed sync has ended the close's clean-up, which is no error as long as the log has the data.
            promise(repaired=Database(name, kept | fillers))
            continue
        (file,) = files
        file.write_bytes(file.read_bytes()[:20])
        sync_all(file, *Path(name).glob("MANIFEST-*"), name)
        promise(repaired=Repairable(name, kept), evidence=Keeps(name, [file]))
        nokv.repair(name)
        promise(repaired=Database(name, kept))
        is_settled(name)


def cache():
    """A damaged cache moves to a new generation, and removes the old one."""
    with nokv.Cache("cache") as entries:
        entries["key"] = "value"
    Path("cache/CURRENT").write_bytes(b"nokv damaged")
    with nokv.Cache("cache"):
        (current,) = Path("cache").glob("*/CURRENT")
        promise(generation=Database(str(current.parent), {}))


def store():
    try:
        command("cluster up --dir cluster --stores 1 --meta-roots 1 --detach")
        (workdir,) = Path("cluster").glob("**/store-1/wal")
        values = []
        with nokv.connect("cluster") as db:
            for size in (100, 100, BURST, 100):
                values.append(rng.randbytes(size))
                db.put(b"%d" % len(values), values[-1])
                path = str(workdir.parent)
                promise(log=Logged(path, [value[:100] for value in values]), store=Database(path, {}))
        promise(log=None)  # the close may replace the log by a table
    finally:
        command("cluster down --dir cluster")


SCENARIOS = {
    each.__name__: each
    for each in (directory, burst, restart, unclosed, tables, shared, migrate, backup, repair, cache, store)
}

if __name__ == "__main__":
    os.umask(0o022)
    try:
        SCENARIOS[sys.argv[1]]()
    except nokv.NoKVError, OSError:
        traceback.print_exc()
        sys.exit(REPORTED)
    finally:
        promise()  # The power may also be lost after the last sync.
