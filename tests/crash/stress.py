"""A program that works on a database until it is killed, for test_engine_sigkill.py and test_engine_syscalls.py.

    stress.py JSON      with the fields of Plan

Each operation is determined by the seed, the thread and the operation's number, so the test can compute the expected
contents from the numbers of the acknowledged operations. Each thread has its own keys. When a write returns, the thread
prints its own number and the operation's number to standard output.

Each thread also compares what it reads with its expected state. On a mismatch, the program prints `wrong` and exits
with code 3. After a refused write it checks its reads once more, prints `refused` and exits with code 4.
"""

import faulthandler
import json
import os
import random
import signal
import sys
import threading
from dataclasses import asdict, dataclass, field
from typing import Any

import nokv

State = dict[tuple[str, bytes], bytes]
Operation = tuple[str, str, list[tuple[bytes, bytes | None]], bool]  # kind, family, changes, sync
FAMILIES = ("", "other")
KEYS = 150
WRITES = ("put", "delete", "delete_range", "batch", "put_many", "transaction")
OTHERS = ("read", "snapshot", "look_back", "flush", "compact", "compact_range", "reopen", "checkpoint")
WEIGHTS = (30, 8, 3, 14, 5, 4, 14, 2, 4, 2, 1, 1, 1, 1)
OPTIONS: dict[str, list[Any]] = {
    "durability": ["process", "process", "interval", "sync"],
    "write_buffer_bytes": [8192, 65536, 1 << 20],
    "wal_segment_bytes": [4096, 32768, 1 << 20],
    "l0_files_trigger": [2, 4],
    "l0_load_factor": [1, 8],  # without this, a given trigger would turn bulk loads off
    "level_base_bytes": [16384, 1 << 20],
    "table_bytes": [4096, 65536],
    "block_bytes": [256, 4096],
    "compression": ["none", "zstd"],
    "bloom_bits": [0, 10],
    "value_file_threshold": [0, 300, 65536],
    "value_file_bytes": [8192, 1 << 20],
    "manifest_bytes_max": [2048, 1 << 20],
    "block_cache_bytes": [0, 1 << 20],
}


@dataclass(slots=True)
class Plan:
    path: str
    seed: int
    firsts: list[int]  # the number of each thread's first operation
    options: dict[str, Any] = field(default_factory=dict)
    ops: int | None = None  # operations per thread, or None to run until killed
    plant: str = ""


def draw_options(rng: random.Random) -> dict[str, Any]:
    """Return the default configuration, or other values for some options or for all."""
    share = rng.choice([0.0, 0.5, 1.0, 1.0])
    return {name: rng.choice(values) for name, values in OPTIONS.items() if rng.random() < share}


def key(me: int, number: int) -> bytes:
    return b"t%d-%03d" % (me, number)


def operation(seed: int, me: int, number: int) -> Operation:
    rng = random.Random(f"{seed}/{me}/{number}")
    kind = rng.choices(WRITES + OTHERS, WEIGHTS)[0]
    family = rng.choice(("", "", "other"))
    changes: list[tuple[bytes, bytes | None]] = []
    many = {"put": 1, "delete": 1, "batch": rng.randrange(1, 9), "put_many": rng.randrange(1, 60), "transaction": 3}
    for _ in range(many.get(kind, 0)):
        value = b"%d:" % number + bytes([number % 251]) * rng.choice([0, 10, 10, 100, 100, 600, 6000])
        gone = kind == "delete" or (kind in ("batch", "transaction") and rng.random() < 0.25)
        changes.append((key(me, rng.randrange(KEYS)), None if gone else value))
    if kind in ("delete_range", "compact_range"):
        start = rng.randrange(KEYS)
        changes.append((key(me, start), key(me, start + rng.randrange(20))))
    return kind, family, changes, rng.random() < 0.02


def apply(state: State, op: Operation) -> None:
    kind, family, changes, _ = op
    for at, value in changes:
        if kind == "delete_range":
            assert value is not None
            for place in [place for place in state if place[0] == family and at <= place[1] < value]:
                del state[place]
        elif kind in WRITES:
            if value is None:
                state.pop((family, at), None)
            else:
                state[family, at] = value


def carry_out(db: nokv.DB, op: Operation, plant: str = "") -> None:
    kind, family, changes, sync = op
    target: Any = db.family(family) if family else db
    if kind == "put":
        target.put(*changes[0], sync=sync)
    elif kind == "delete":
        target.delete(changes[0][0], sync=sync)
    elif kind == "delete_range":
        target.delete_range(*changes[0], sync=sync)
    elif kind == "put_many":
        target.put_many(changes, sync=sync)
    elif kind in ("batch", "transaction"):
        batch: Any = nokv.WriteBatch() if kind == "batch" else db.transaction()
        for n, (at, value) in enumerate(changes):
            if value is None:
                batch.delete(at, db.family(family) if family else None) if kind == "batch" else batch.delete(
                    at, family=family or None
                )
            elif kind == "batch":
                batch.put(at, value, db.family(family) if family else None)
            else:
                batch.put(at, value, family=family or None)
            if plant == "halves" and kind == "batch" and n == len(changes) // 2:
                db.write(batch)
                os.kill(os.getpid(), signal.SIGKILL)  # Otherwise exposing this bug could take hundreds of kills.
        if kind == "batch":
            db.write(batch, sync=sync, log=plant != "no log")
        else:
            batch.commit()
    elif kind == "flush":
        db.flush()
    elif kind == "compact":
        db.compact()
    elif kind == "compact_range":
        target.compact(*changes[0])


def contents(db: Any, me: int) -> State:
    found: State = {}
    for family in FAMILIES:
        target = db.family(family) if family else db
        found.update({(family, at): value for at, value in target.scan(prefix=b"t%d-" % me)})
    return found


class Wrong(Exception):
    pass


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Wrong(f"{what}: {found!r} instead of {expected!r}"[:2000])


class Worker:
    """One thread, its expected state, and the snapshots that it holds."""

    def __init__(self, stress: Stress, me: int, first: int) -> None:
        self.stress = stress
        self.me = me
        self.next = first
        self.state = contents(stress.db, me)
        self.held: list[tuple[nokv.Snapshot, State]] = []
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            while self.stress.plan.ops is None or self.next < self.stress.plan.firsts[self.me] + self.stress.plan.ops:
                if self.stress.failed:
                    return
                self.step(operation(self.stress.plan.seed, self.me, self.next))
                self.next += 1
        except BaseException as error:
            self.error = error
            self.stress.failed = True

    def step(self, op: Operation) -> None:
        db, kind = self.stress.db, op[0]
        if kind in WRITES:
            carry_out(db, op, self.stress.plan.plant)
            apply(self.state, op)
            os.writev(1, [b"%d %d\n" % (self.me, self.next)])  # Faults are injected into write, but not into writev.
        elif kind == "read":
            self.read(db)
        elif kind == "snapshot":
            if len(self.held) < 2:
                self.held.append((db.snapshot(), dict(self.state)))
        elif kind == "look_back":
            while self.held:
                view, state = self.held.pop()
                expect("a snapshot", contents(view, self.me), state)
                view.close()
        elif kind == "reopen":
            self.stress.reopen()
        elif kind == "checkpoint":
            self.stress.checkpoint(self)
        else:
            carry_out(db, op)

    def read(self, db: nokv.DB) -> None:
        expect("a scan", contents(db, self.me), self.state)
        rng = random.Random(self.next)
        keys = [key(self.me, rng.randrange(KEYS)) for _ in range(6)]
        for family in FAMILIES:
            target: Any = db.family(family) if family else db
            expect("get_many", target.get_many(keys), [self.state.get((family, at)) for at in keys])
            expect("get", target.get(keys[0]), self.state.get((family, keys[0])))
            mine = sorted((at for name, at in self.state if name == family), reverse=True)
            back = target.scan(prefix=b"t%d-" % self.me, reverse=True, values=False)
            expect("a reverse scan", list(back), mine)


class Stress:
    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.failed = False
        self.rng = random.Random(plan.seed)
        self.db = self.open(plan.options)
        self.workers = [Worker(self, me, first) for me, first in enumerate(plan.firsts)]

    def open(self, options: dict[str, Any]) -> nokv.DB:
        return nokv.open(self.plan.path, families=FAMILIES[1:], **options)

    def reopen(self) -> None:
        """Reopen the database with other options, unless other threads are using it."""
        if len(self.workers) == 1:
            self.workers[0].held.clear()
            self.db.close()
            self.db = self.open(draw_options(self.rng))

    def checkpoint(self, worker: Worker) -> None:
        directory = f"{self.plan.path}-copy-{os.getpid()}-{worker.me}-{worker.next}"
        self.db.checkpoint(directory)
        with nokv.open(directory, read_only=True) as copy:
            expect("a checkpoint", contents(copy, worker.me), worker.state)
        nokv.destroy(directory)

    def run(self) -> int:
        if len(self.workers) == 1:
            self.workers[0].run()
        else:
            threads = [threading.Thread(target=worker.run) for worker in self.workers]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        errors = [worker.error for worker in self.workers if worker.error is not None]
        for error in errors:
            if not isinstance(error, nokv.ReadOnly | nokv.Unavailable):
                raise error
        for worker in () if self.db.closed else self.workers:  # It is closed if a reopen was refused.
            found = contents(self.db, worker.me)
            if found != worker.state:  # A refused write may or may not have taken effect.
                apply(worker.state, operation(self.plan.seed, worker.me, worker.next))
                expect("what is read after a write was refused", found, worker.state)
        if errors:
            os.writev(1, [b"refused\n"])
            return 4
        self.db.close()
        return 0


def main(text: str) -> int:
    faulthandler.enable()
    try:
        return Stress(Plan(**json.loads(text))).run()
    except (nokv.ReadOnly, nokv.Unavailable) as error:  # raised by open or close
        print(f"refused: {error}", file=sys.stderr)
        os.writev(1, [b"refused\n"])
        return 4
    except Wrong as error:
        os.writev(1, [b"wrong\n"])
        print(error, file=sys.stderr)
        return 3


def command(plan: Plan) -> list[str]:
    return [sys.executable, os.path.abspath(__file__), json.dumps(asdict(plan))]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
