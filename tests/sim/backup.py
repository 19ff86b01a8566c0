"""Simulates followers of real directories on up to three machines, which share one bucket and one source name.

The machines lose power, return, are restored from the bucket, and have clocks that step. The bucket is slow, is down,
or fails after it has stored an object. Every write makes a state with a number of its own, so a restored directory
shows which state it is. Three promises are checked:

- A restore for a time gives a state that a machine had when its clock showed that time, or refuses.
- A restore of the newest state lacks no stored write, unless that was lost or knowingly left behind, or refuses.
- Once the faults have ended, every follower stores its last state.
"""

from __future__ import annotations

import os
import random
import shutil
import tempfile
import time
import zlib
from collections import Counter
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path

import nokv
from nokv.backup import recording, tail
from nokv.backup.background import Ports
from nokv.backup.catalog import read_catalog
from nokv.backup.chain import Ending, end_of_ms
from nokv.backup.follow import Follower, follow_directory
from nokv.backup.history import Histories
from nokv.backup.prune import prune
from nokv.backup.restore import restore
from nokv.backup.storage import Stored
from nokv.errors import NotAllowed, NotFound, PreconditionFailed, Unavailable
from nokv.testing.clock import FakeClock
from tests.sim.values import SimReport, Violation

TICK_MS = 250
TICKS = 70
LATE_MS = 1000 + TICK_MS  # a write may count as this much later than it was
MACHINES_MAX = 3
OPTIONS = {"wal_segment_bytes": 1 << 16, "block_cache_bytes": 0}


class MemoryBucket:
    name = identity = "bucket"

    def __init__(self):
        self.objects = {}

    def list(self, folder=""):
        paths = (p for p in sorted(self.objects) if (p.startswith(f"{folder}/") if folder else p[0].isdigit()))
        return iter([Stored(path, len(self.objects[path][0]), self.objects[path][1]) for path in paths])

    def read(self, path):
        if path not in self.objects:
            raise FileNotFoundError(path)
        return iter([self.objects[path][0]])

    def read_part(self, path, offset, size):
        return next(self.read(path))[offset : offset + size]

    def etag(self, path):
        return str(zlib.crc32(next(self.read(path))))

    def write(self, path, data, *, private):
        self.objects[path] = bytes(data), time.time_ns() // 10**6

    def delete(self, path):
        self.objects.pop(path, None)


class Link(MemoryBucket):
    """The bucket as the followers reach it."""

    def __init__(self, sim):
        self.objects, self.sim = sim.bucket.objects, sim

    def list(self, folder=""):
        if self.sim.is_bucket_down:
            raise Unavailable("the bucket is down")
        return super().list(folder)

    def write(self, path, data, *, private):
        sim = self.sim
        if sim.is_bucket_down:
            raise Unavailable("the bucket is down")
        if sim.is_write_once and path in self.objects:
            raise NotAllowed("the object exists")
        super().write(path, data, private=private)
        # Whether an index equals an earlier one, and is left out, depends on a salt that no seed determines.
        if not path.endswith(".blocks") and sim.rng.random() < sim.lost_answers:
            sim.faults["lost answer"] += 1
            raise Unavailable("the answer was lost")


@dataclass(slots=True)
class State:
    rows: dict[bytes, bytes]
    parent: int | None
    left_behind: int = 0  # the states below this number were there when an ancestor was restored
    is_lost: bool = False  # nothing promises that the newest state includes it


@dataclass(slots=True)
class Machine:
    path: Path
    clock: FakeClock
    state: int
    left_behind: int = 0
    db: nokv.DB | None = None
    follower: Follower | None = None
    jobs: list = field(default_factory=list)
    synced: tuple[int, dict[str, bytes]] = (0, {})
    """The state and the log that a power cut leaves."""
    paused_until: int = 0
    is_busy: bool = True
    is_unproven: bool = False
    """It has lost writes, and no base shows yet which writes are new."""
    lost_ms: int = 0  # the monotonic time of that loss
    seen: list[tuple[int, int, int]] = field(default_factory=list)  # the monotonic time, the wall time, the state
    last_base: str = ""


def _at_once(work):
    future = Future()
    try:
        future.set_result(work())
    except Exception as error:
        future.set_exception(error)
    return future


class BackupSim:
    def __init__(self, seed):
        self.seed, self.rng = seed, random.Random(seed)
        self.bucket, self.faults = MemoryBucket(), Counter()
        self.returned_to = Counter()  # as `State.left_behind`, for a restored machine that has lost all its own writes
        self.is_write_once = self.rng.random() < 0.3
        self.lost_answers = self.rng.choice([0, 0, 0.02, 0.1])
        self.keep_s = self.rng.choice([0, 8, 3600])
        self.tick = self.down_until = self.slow_until = self.checked = self.trace = 0
        self.states, self.stored, self.machines = [State({}, None)], set(), []

    @property
    def is_bucket_down(self):
        return self.tick < self.down_until

    def run(self):
        with tempfile.TemporaryDirectory(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None) as folder:
            self.folder = Path(folder)
            try:
                self.boot(self.add_machine(self.folder / "0", state=0))
                for _ in range(TICKS):
                    self.disturb()
                    self.advance()
                self.check_newest()
                self.heal()
                self.check_end()
            finally:
                for machine in self.machines:
                    self.halt(machine)
        return SimReport(self.seed, self.trace, self.tick, dict(self.faults), self.checked, len(self.states), 0)

    # -- machines -----------------------------------------------------------------------------------------------------
    def add_machine(self, path, state):
        true_ms = 1_700_000_000_000 + self.tick * TICK_MS
        self.machines.append(machine := Machine(path, FakeClock(time_ms=true_ms), state))
        return machine

    def boot(self, machine):
        machine.db = nokv.open(machine.path, **OPTIONS)
        self.sync(machine)
        self.follow(machine)

    def follow(self, machine):
        def start(work):
            delay = self.rng.randrange(12) if self.tick < self.slow_until else 0
            machine.jobs.append((self.tick + delay, work, future := Future()))
            return future

        def say(line):
            if line.startswith("following"):
                machine.last_base = line.split()[-1]
                machine.is_unproven &= machine.follower._announced.began_s * 1000 <= machine.lost_ms

        ports = Ports(machine.clock, start, _at_once)
        machine.follower = follow_directory(
            machine.path, Link(self), keep_s=self.keep_s, source="shop", say=say, ports=ports
        )

    def kill_follower(self, machine):
        if machine.follower is not None:
            machine.follower.close()
            for _, _, future in machine.jobs:
                future.cancel()
        machine.follower, machine.jobs = None, []

    def halt(self, machine):
        self.kill_follower(machine)
        if machine.db is not None:
            machine.db.close()
            machine.db = None

    def sync(self, machine):
        machine.synced = machine.state, {path: path.read_bytes() for path in machine.path.rglob("*") if path.is_file()}

    def lose_writes(self, machine):
        """Put the files back as they were at the last sync. Those that remain keep their inodes."""
        machine.db.close()
        machine.db = None
        state, files = machine.synced
        for path in [path for path in machine.path.rglob("*") if path.is_file() and path not in files]:
            path.unlink()
        for path, data in files.items():
            with open(path, "r+b" if path.exists() else "wb") as file:
                file.write(data)
                file.truncate()
        if machine.state != state:
            machine.is_unproven = True
            self.returned_to[state] = max(self.returned_to[state], machine.left_behind)
        machine.lost_ms = machine.clock.monotonic_ns() // 10**6
        while machine.state != state:
            self.states[machine.state].is_lost = True
            machine.state = self.states[machine.state].parent

    def write(self, machine):
        number, old = len(self.states), self.states[machine.state]
        rows = {b"state": b"%d" % number, b"key %d" % self.rng.randrange(6): b"%d" % number}
        machine.db.put_many(rows)
        self.states.append(State(old.rows | rows, machine.state, max(old.left_behind, machine.left_behind)))
        self.states[-1].is_lost = machine.is_unproven
        machine.state = number

    def disturb(self):
        rng, machine = self.rng, self.rng.choice(self.machines)
        if machine.db is None:
            fault = "return" if rng.random() < 0.15 else ""
        else:
            faults = ["power cut", "recovery", "restart", "pause", "clock", "slow", "down", "sync", "idle", "restore"]
            fault = rng.choice([*faults, "restore", "sync"]) if rng.random() < 0.13 else ""
        if not fault:
            return
        self.faults[fault] += 1
        if fault == "return":
            if rng.random() < 0.3:  # It boots with a wrong clock.
                machine.clock.jump_wall_ms(rng.choice([-9000, 9000]))
            self.boot(machine)
        elif fault == "power cut":
            self.kill_follower(machine)
            self.lose_writes(machine)
        elif fault == "recovery":  # The follower runs on, beside a source that has gone back.
            self.lose_writes(machine)
            machine.db = nokv.open(machine.path, **OPTIONS)
        elif fault == "restart":
            self.kill_follower(machine)
            self.follow(machine)
        elif fault == "pause":
            machine.paused_until = self.tick + rng.randrange(2, 12)
        elif fault == "clock":
            machine.clock.jump_wall_ms(rng.choice([-1, 1]) * rng.choice([3000, 8000, 7_200_000]))
        elif fault == "slow":
            self.slow_until = self.tick + rng.randrange(30)
        elif fault == "down":
            self.down_until = self.tick + rng.randrange(20)
        elif fault == "sync":
            self.sync(machine)
        elif fault == "idle":
            machine.is_busy = not machine.is_busy
        elif len(self.machines) < MACHINES_MAX:
            self.fail_over(machine)

    def fail_over(self, machine):
        """Restore onto another machine: after the loss of this one, or as a drill beside it."""
        if self.rng.random() < 0.6:
            machine.is_busy = self.rng.random() < 0.3
            self.halt(machine)
        path = self.folder / str(len(self.machines))
        at_ms = self.rng.choice(machine.seen)[1] if machine.seen and self.rng.random() < 0.25 else None
        if (state := self.check_newest(path) if at_ms is None else self.check_time(at_ms, path)) is not None:
            restored = self.add_machine(path, state)
            restored.left_behind, restored.is_busy = len(self.states), self.rng.random() < 0.8
            self.boot(restored)

    def advance(self, *, may_write=True):
        self.tick += 1
        for machine in self.machines:
            machine.clock.advance_ms(TICK_MS)
            if machine.db is None:
                continue
            if may_write and machine.is_busy and self.rng.random() < 0.4:
                self.write(machine)
            machine.seen.append((machine.clock.monotonic_ns() // 10**6, machine.clock.time_ms(), machine.state))
            if machine.follower is not None and self.tick >= machine.paused_until:
                self.step(machine)

    def step(self, machine):
        for job in [job for job in machine.jobs if job[0] <= self.tick]:
            machine.jobs.remove(job)
            _, work, future = job
            done = _at_once(work)
            future.set_exception(done.exception()) if done.exception() else future.set_result(done.result())
        follower = machine.follower
        try:
            if follower.step() is None:
                machine.follower = None
        except Unavailable as error:
            raise Violation(f"a follower could not store its last state: {error}") from None
        stored_ms = machine.clock.monotonic_ns() // 10**6 - follower.lag_s * 1000
        if follower.bases:
            self.stored.add(next((state for ms, _, state in reversed(machine.seen) if ms < stored_ms - 1), 0))

    def heal(self):
        self.down_until = self.slow_until = self.lost_answers = 0
        running = [machine for machine in self.machines if machine.db is not None]
        for machine in running:
            machine.follower.stop()
        while any(machine.follower for machine in running):
            self.advance(may_write=False)

    # -- checks -------------------------------------------------------------------------------------------------------
    def restored(self, path=None, **options):
        """Return the number of the state that a restore gives, or None if it refuses."""
        target = path or self.folder / "check"
        try:
            restore(self.bucket, target, **options)
        except NotFound, PreconditionFailed:
            self.faults["refusal"] += 1
            return None
        with nokv.open(target, read_only=True, block_cache_bytes=0) as db:
            rows = dict(db.scan())
        if path is None:
            shutil.rmtree(target)
        state = int(rows.get(b"state", 0))
        if rows != self.states[state].rows:
            raise Violation(f"a restore gives {rows}, which no machine has ever had")
        self.checked += 1
        self.trace = zlib.crc32(b"%d %d" % (self.tick, state), self.trace)
        return state

    def ancestors(self, state):
        while state is not None:
            yield state
            state = self.states[state].parent

    def check_newest(self, path=None):
        if (state := self.restored(path)) is not None:
            included = set(self.ancestors(state))
            left_behind = max(self.states[state].left_behind, self.returned_to[state])
            for other in self.stored - included:
                if other >= left_behind and not self.states[other].is_lost:
                    raise Violation(f"a restore gives state {state}, which lacks the stored write {other}")
        elif self.stored and len(self.machines) == 1:
            raise Violation("a restore refuses, although only one database has ever been followed")
        return state

    def check_time(self, at_ms, path=None):
        state = self.restored(path, at=end_of_ms(at_ms))
        seen = (entry for machine in self.machines for entry in machine.seen)
        if state is not None and state not in {had for _, ms, had in seen if at_ms - LATE_MS <= ms <= at_ms}:
            raise Violation(f"a restore gives state {state} for {at_ms}, a time at which no machine had it")
        return state

    def check_end(self):
        times = [ms for machine in self.machines for _, ms, _ in machine.seen]
        for at_ms in [*self.rng.sample(times, 2), self.rng.randrange(min(times), max(times) + 1)]:
            self.check_time(at_ms)
        known = {backup.id: backup for backup in read_catalog(self.bucket).backups}
        for machine in self.machines:
            if machine.db is not None and machine.last_base in known:
                state = self.restored(history=known[machine.last_base].history_id)
                if state != machine.state:
                    raise Violation(f"a follower has ended at state {machine.state}, but its history gives {state}")
        if known:
            prune(self.bucket, keep_last=1)
        self.check_newest()


def _without_jumps(original):
    def tick(self):
        try:
            return original(self)
        except tail.Broken as error:
            if error.ending is not Ending.JUMPED:
                raise
            return original(self)

    return tick


BACKUP_MUTANTS = {
    "the_last_backup_is_the_newest": ((Histories, "current", lambda _: lambda self: self.all[-1:]),),
    "a_chain_claims_skipped_time": ((tail.DirectoryTail, "_tick", _without_jumps),),
    "a_chain_outlives_lost_writes": ((tail.LogTail, "_is_anchored", lambda _: lambda self: True),),
    "a_refused_repeat_is_an_error": (
        (
            recording,
            "write_once",
            lambda _: lambda storage, path, data, private: storage.write(path, data, private=private),
        ),
    ),
}
