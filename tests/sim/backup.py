"""Simulates followers of real directories on up to three machines, which share one bucket and one source name.

The machines lose power, return, are restored from the bucket, and have clocks that step. Their directories are copied,
moved, imaged, and replaced by older files. The bucket is slow, is down, or fails after it has stored an object. Every
write makes a state with a number of its own, so a restored directory shows which state it is. The promises are:

- A restore for a time gives a state that a machine had when its clock showed that time, or refuses. A directory
  that is found unchanged after a time without a follower has had its state throughout, even if its machine was off.
- A restore of the newest state lacks no stored write, unless that was lost or knowingly left behind, or refuses.
- The hint of a refusal leads to a restore, and the prune that it recommends keeps each time that a kept history lists.
- Once the faults have ended, every follower stores its last state.
"""

import contextlib
import json
import os
import random
import re
import shutil
import tempfile
import zlib
from collections import Counter
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import nokv
from nokv.backup import recording, tail
from nokv.backup.background import Ports
from nokv.backup.catalog import read_catalog, read_histories
from nokv.backup.chain import Ending, end_of_ms
from nokv.backup.follow import Follower, follow_directory
from nokv.backup.history import Histories
from nokv.backup.prune import prune
from nokv.backup.replay import line_spans
from nokv.backup.restore import restore
from nokv.backup.storage import Stored
from nokv.backup.times import parse_timestamp
from nokv.cluster.timestamps import physical_ms
from nokv.env.files import OsFiles
from nokv.errors import NotAllowed, NotFound, PreconditionFailed, Unavailable
from tests.sim.values import SimReport, Violation
from tests.support.fakes.clock import FakeClock

TICK_MS = 250
TICKS = 70
LATE_MS = 1000 + TICK_MS  # a write may count as this much later than it was
MACHINES_MAX = 3
OPTIONS = {"wal_segment_bytes": 1 << 16, "block_cache_bytes": 0, "durability": "process"}
BEGIN_MS = 1_700_000_000_000


class MemoryBucket:
    name = identity = "bucket"

    def __init__(self, now_ms):
        self.objects, self.now_ms = {}, now_ms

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
        self.objects[path] = bytes(data), self.now_ms()

    def delete(self, path):
        self.objects.pop(path, None)


class Link(MemoryBucket):
    """The bucket as the followers reach it."""

    def __init__(self, sim):
        self.objects, self.now_ms, self.sim = sim.bucket.objects, sim.true_ms, sim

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
    written_ms: int = 0  # by the clock of its machine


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
    """The state and the files that a power cut leaves."""
    older: tuple[int, dict[str, bytes]] = (0, {})
    """The state and the files that an operator may put back."""
    inode: int = 0
    location: str = ""
    changed_ms: int = 0  # the time of its files
    process: int = 0  # the number of its follower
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
        self.bucket, self.faults = MemoryBucket(self.true_ms), Counter()
        self.returned_to = Counter()  # as `State.left_behind`, for a restored machine that has lost all its own writes
        self.is_write_once = self.rng.random() < 0.3
        self.lost_answers = self.rng.choice([0, 0, 0.02, 0.1])
        self.keep_s = self.rng.choice([0, 8, 3600])
        self.tick = self.down_until = self.slow_until = self.checked = self.trace = 0
        self.states, self.stored, self.machines = [State({}, None)], set(), []
        self.processes, self.exited, self.stepping = 0, set(), None
        self.restored_ms = []  # the times of the restores that have founded a machine
        self.unchanged = []  # the first time, the last time and the state of a directory that nobody has followed
        self.is_forked = False  # something has happened after which a restore may refuse
        self.said, self.refusal = [], None  # of the last restore

    def true_ms(self):
        return BEGIN_MS + self.tick * TICK_MS

    @contextlib.contextmanager
    def simulated_system(self):
        """Replace what the system says about times, processes and folders, and its syncs of a follower."""

        def machine_at(path):
            return next((machine for machine in self.machines if str(machine.path) == str(path)), None)

        def identity(files, path, real=OsFiles.identity):
            machine = machine_at(path.removesuffix("/wal")) if path.endswith("/wal") else None
            return real(files, path) if machine is None else (0, machine.inode, 1, 0, 0)

        def changed_ms(_files, path):
            return machine.changed_ms if (machine := machine_at(path)) else 0

        def owner_record(_storage):
            return json.dumps({"process": self.stepping.process}).encode()

        def make_durable(_files, path):
            self.sync(machine_at(path))

        def resume(own, found, real=tail.DirectoryTail.resume):
            if is_resumed := real(own, found):
                self.note_unchanged(self.stepping, physical_ms(found.chain.until))
            return is_resumed

        replacements = {
            "nokv.backup.tail.DirectoryTail.resume": resume,
            "nokv.env.files.OsFiles.identity": identity,
            "nokv.engine.directory.history.location_of": lambda path: machine_at(path).location,
            "nokv.engine.directory.ancestry.changed_ms": changed_ms,
            "nokv.backup.create.changed_ms": changed_ms,
            "nokv.backup.create.make_durable": make_durable,
            "nokv.backup.tail.make_durable": make_durable,
            "nokv.backup.replay._now_ms": self.true_ms,
            "nokv.backup.prune.time": SimpleNamespace(time=lambda: self.true_ms() / 1000),
            "nokv.backup.upload.owner_record": owner_record,
            "nokv.backup.resuming.owner_record": owner_record,
            "nokv.backup.resuming.has_exited": lambda _storage, owner: owner.get("process") in self.exited,
        }
        with contextlib.ExitStack() as stack:
            for name, replacement in replacements.items():
                stack.enter_context(mock.patch(name, replacement))
            yield

    @property
    def is_bucket_down(self):
        return self.tick < self.down_until

    def run(self):
        parent = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        with tempfile.TemporaryDirectory(dir=parent) as folder, self.simulated_system():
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
        self.machines.append(machine := Machine(path, FakeClock(time_ms=self.true_ms()), state))
        machine.inode, machine.location = len(self.machines), f"host:/{path.name}"
        return machine

    def open(self, machine):
        machine.db = nokv.open(machine.path, clock=machine.clock, **OPTIONS)

    def boot(self, machine):
        self.open(machine)
        self.sync(machine)
        machine.older = machine.synced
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

        machine.process = self.processes = self.processes + 1
        ports = Ports(machine.clock, start, _at_once)
        machine.follower = follow_directory(
            machine.path, Link(self), keep_s=self.keep_s, source="shop", say=say, ports=ports
        )

    def kill_follower(self, machine):
        if machine.follower is not None:
            self.exited.add(machine.process)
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

    def lose_writes(self, machine, *, is_power_cut):
        """Put the files back as they were at the last sync, or at the boot. Those that remain keep their inodes."""
        machine.db.close()
        machine.db = None
        state, files = machine.synced = machine.synced if is_power_cut else machine.older
        for path in [path for path in machine.path.rglob("*") if path.is_file() and path not in files]:
            path.unlink()
        for path, data in files.items():
            with open(path, "r+b" if path.exists() else "wb") as file:
                file.write(data)
                file.truncate()
        if is_power_cut:  # It takes no write that the bucket has, so nothing is excused.
            machine.state = state
            return
        self.is_forked = True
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
        self.states[-1].written_ms = machine.changed_ms = machine.clock.time_ms()
        machine.state = number

    def disturb(self):
        rng, machine = self.rng, self.rng.choice(self.machines)
        if machine.db is None:
            fault = "return" if rng.random() < 0.15 else ""
        else:
            faults = ["power cut", "recovery", "restart", "pause", "clock", "slow", "down", "sync", "idle", "restore"]
            faults += ["restore", "restart", "reopen", "reopen", "copy", "image", "move", "hint"]
            fault = rng.choice(faults) if rng.random() < 0.18 else ""
        if not fault:
            return
        self.faults[fault] += 1
        if fault == "return":
            if rng.random() < 0.3:  # It boots with a wrong clock.
                machine.clock.jump_wall_ms(rng.choice([-9000, 9000]))
            self.boot(machine)
        elif fault == "power cut":
            self.kill_follower(machine)
            self.lose_writes(machine, is_power_cut=True)
        elif fault == "recovery":  # The follower runs on, beside a source that has gone back.
            self.lose_writes(machine, is_power_cut=False)
            self.open(machine)
        elif fault == "reopen":
            self.reopen(machine)
        elif fault == "move":
            self.move(machine)
        elif fault == "hint":
            self.settle_rivals()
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
            self.is_forked = True
            self.fail_over(machine) if fault == "restore" else self.copy(machine, is_image=fault == "image")

    def reopen(self, machine):
        machine.db.close()
        self.sync(machine)
        self.open(machine)

    def move(self, machine):
        self.halt(machine)
        old, machine.path = machine.path, self.folder / f"moved-{self.tick}"
        shutil.copytree(old, machine.path)
        shutil.rmtree(old)
        machine.inode, machine.location = 100 + self.tick, f"host:/{machine.path.name}"
        self.boot(machine)

    def copy(self, machine, *, is_image):
        """Start another machine on a copy of a closed directory, or on an image of a running machine's disk."""
        copy = self.add_machine(self.folder / str(len(self.machines)), machine.state)
        copy.left_behind, copy.changed_ms, copy.is_unproven = (
            machine.left_behind,
            machine.changed_ms,
            machine.is_unproven,
        )
        if is_image:
            copy.inode, copy.location = machine.inode, self.rng.choice([machine.location, copy.location])
        else:
            machine.db.close()
        shutil.copytree(machine.path, copy.path)
        if not is_image:
            self.sync(machine)
            self.open(machine)
        copy.is_busy = self.rng.random() < 0.8
        self.boot(copy)

    def fail_over(self, machine):
        """Restore onto another machine: after the loss of this one, or as a drill beside it."""
        if self.rng.random() < 0.6:
            machine.is_busy = self.rng.random() < 0.3
            self.halt(machine)
        path = self.folder / str(len(self.machines))
        at_ms = self.rng.choice(machine.seen)[1] if machine.seen and self.rng.random() < 0.25 else None
        if (state := self.check_newest(path) if at_ms is None else self.check_time(at_ms, path)) is not None:
            restored = self.add_machine(path, state)
            self.restored_ms.append(self.true_ms())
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
        self.stepping = machine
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
        self.said = []
        try:
            restore(self.bucket, target, say=self.said.append, **options)
        except (NotFound, PreconditionFailed) as error:
            self.refusal = error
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
                # A clock that was set back may date a write before a restore. A warning has to name it then.
                seems_earlier = self.states[other].written_ms <= max(self.restored_ms, default=0)
                is_named = any("left behind" in line for line in self.said)
                if other >= left_behind and not self.states[other].is_lost and not (seems_earlier and is_named):
                    raise Violation(f"a restore gives state {state}, which lacks the stored write {other}")
        elif self.stored and not self.is_forked:
            raise Violation("a restore refuses, although only one database has ever been followed")
        return state

    def states_seen(self, since_ms, until_ms):
        return {had for machine in self.machines for _, ms, had in machine.seen if since_ms <= ms <= until_ms}

    def note_unchanged(self, machine, since_ms):
        """Record the time since a chain has ended, if this machine has the state of that end now."""
        if machine.state in self.states_seen(since_ms, since_ms):
            self.unchanged.append((since_ms, machine.clock.time_ms(), machine.state))

    def check_time(self, at_ms, path=None):
        state = self.restored(path, at=end_of_ms(at_ms))
        unchanged = {had for since_ms, until_ms, had in self.unchanged if since_ms <= at_ms <= until_ms}
        if state is not None and state not in self.states_seen(at_ms - LATE_MS, at_ms) | unchanged:
            raise Violation(f"a restore gives state {state} for {at_ms}, a time at which no machine had it")
        return state

    def follow_hint(self, at_ms):
        """Do what the refusal of a time recommends."""
        hint = self.refusal.hint
        if "--backup" in hint and "twice" in str(self.refusal):
            for backup_id in re.findall(r"--backup (\S+)", hint):
                if self.restored(backup_id=backup_id, at=end_of_ms(at_ms)) is None:
                    raise Violation(f"the hint {hint!r} leads to {self.refusal}")
        for text in re.findall(r"--at (\S+)", hint):
            # A further refusal is right only if the user has a choice to make.
            if self.restored(at=parse_timestamp(text)) is None and not isinstance(self.refusal, PreconditionFailed):
                raise Violation(f"the hint {hint!r} leads to {self.refusal}")

    def listed_times(self, history_id):
        catalog = read_catalog(self.bucket)
        histories = read_histories(self.bucket, catalog, catalog.backups)
        return line_spans(self.bucket, catalog, histories, histories.get(history_id))

    def settle_rivals(self):
        """Choose one of the histories that a refusal names, and remove the others as its hint says."""
        while self.restored() is None and len(rivals := re.findall(r"history (\w+) \(", str(self.refusal))) > 1:
            self.faults["prune of a rival"] += 1
            kept = rivals.pop(self.rng.randrange(len(rivals)))
            state, times = self.restored(history=kept), self.listed_times(kept)
            if state is None:
                raise Violation(f"history {kept} cannot be chosen: {self.refusal}")
            followed = [machine for machine in self.machines if machine.follower is not None]
            for machine in followed:  # The guide says to stop the backups first.
                self.kill_follower(machine)
            for other in rivals:
                prune(self.bucket, history=other)
            for machine in followed:
                self.follow(machine)
            left = self.listed_times(kept)
            for span in times:
                if not any(one.since <= span.since and span.until <= one.until for one in left):
                    raise Violation(f"the prune of {rivals} has taken {span} from history {kept}")
            if self.restored(history=kept) != state:
                raise Violation(f"the prune of {rivals} has changed history {kept}")
            if self.restored() is None and set(rivals) & set(re.findall(r"history (\w+) \(", str(self.refusal))):
                raise Violation(f"the prune of {rivals} has not helped: {self.refusal}")
            for other in set(range(len(self.states))).difference(self.ancestors(state)):
                self.states[other].is_lost = True
            self.stored = set(self.ancestors(state)) & self.stored

    def check_end(self):
        times = [ms for machine in self.machines for _, ms, _ in machine.seen]
        for at_ms in [*self.rng.sample(times, 2), self.rng.randrange(min(times), max(times) + 1)]:
            if self.check_time(at_ms) is None:
                self.follow_hint(at_ms)
        catalog = read_catalog(self.bucket)
        histories = read_histories(self.bucket, catalog, catalog.backups)
        known = {backup.id: backup for one in histories.all for backup in one.backups}
        for machine in self.machines:
            if machine.db is not None and machine.last_base in known:
                state = self.restored(history=known[machine.last_base].history_id)
                # A copy may have gone on from its last state.
                if machine.state not in (self.ancestors(state) if self.is_forked else [state]):
                    raise Violation(f"a follower has ended at state {machine.state}, but its history gives {state}")
        self.settle_rivals()
        self.check_time(self.rng.randrange(min(times), max(times) + 1))  # Rivals have caused a refusal before.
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
    "a_prune_takes_the_shared_past": ((Histories, "needed_by_others", lambda _: lambda self, one: []),),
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
