"""Fills a small real file system at random, for test_full_disks.py.

    python full_disk.py FOLDER SEED...

A seed is a series of lives of one database. Each life is a process that writes, deletes, syncs and compacts, while
another program takes the rest of the disk and gives it back. It ends with a close, or dies with its threads running.
Every acknowledged write must stay, every life must end, and in the end deleting must lead out of the full disk.

This uses only the public interface, so it also runs with earlier releases.
"""

import contextlib
import ctypes
import faulthandler
import logging
import os
import pickle
import random
import shutil
import sys
import threading
import traceback
from pathlib import Path

import nokv

MIB = 1 << 20
SENSORS = 5
LIFE_S_MAX = 240
ATTEMPTS = 3  # openings in which deleting must lead out
RESERVE_BYTES_MIN = 256 << 10
NOISE = random.Random(0).randbytes(2 * MIB)
SMALL = {"write_buffer_bytes": 2 * MIB, "wal_segment_bytes": 2 * MIB}
LIBC = ctypes.CDLL(None)


def settle(folder):
    """Wait until the file system has freed the space of removed files, which btrfs does at its next commit."""
    descriptor = os.open(folder, os.O_RDONLY)
    LIBC.syncfs(descriptor)
    os.close(descriptor)


def take_space(path, most=1 << 40):
    """Add `most` bytes to a file, or as many as there are."""
    with contextlib.suppress(OSError), open(path, "ab") as file:
        start = end = file.tell()
        for size in (4 * MIB, 128 << 10, 4096):
            while end + size - start <= most:
                if LIBC.fallocate(file.fileno(), 0, ctypes.c_long(end), ctypes.c_long(size)):
                    break
                end += size


class Run:
    """One seed. `expected` has the start in NOISE of each key's value. A life hands this object on to the next."""

    def __init__(self, folder, seed):
        self.folder = Path(folder)
        self.rng = rng = random.Random(seed)
        self.options = {"durability": rng.choice(["process", "interval"]), "shared": rng.random() < 0.2}
        self.options |= rng.choice([{}, SMALL])
        self.value_bytes = rng.choice([4000, 20_000, 100_000])
        self.has_neighbour = rng.random() < 0.7
        self.expected = {}
        self.written = 0
        self.is_out = False
        self.story = [f"seed {seed}: {self.options}, values of {self.value_bytes} bytes"]

    def play(self):
        self.live(self.begin)
        for _ in range(self.rng.randrange(2, 5)):
            self.live(self.work)
            if self.has_neighbour:
                self.rng.choice([self.fill, self.make_room])(None)
        self.live(self.write_until_full)
        if self.has_neighbour:
            self.fill(None)
        # The manual states this limit: a life has died while its reserve was lent, and the neighbour has taken that.
        reserve = self.folder / "db/wal/0000000000.free"
        is_robbed = self.has_neighbour and reserve.exists() and reserve.stat().st_size < RESERVE_BYTES_MIN
        # A neighbour may have left only the reserve of a closed directory, and then more has to be deleted.
        for share in (0.9, 1.0) if self.has_neighbour else (0.9,):
            start = len(self.story)
            self.try_to_lead_out(share)
            if not self.is_out and any("control page" in line for line in self.story[start:]):
                self.options["shared"] = False  # the manual states this limit, and the error's hint says to do so
                self.try_to_lead_out(share)
        assert self.is_out or is_robbed, "deleting did not lead out"
        self.make_room(None)
        settle(self.folder)
        self.live(self.end)

    def try_to_lead_out(self, share):
        for _ in range(ATTEMPTS):
            if not self.is_out:
                settle(self.folder)
                self.live(lambda db: self.lead_out(db, share))

    def live(self, act):
        """Call `act` with the open database in a new process, and check the directory afterwards."""
        reading, writing = os.pipe()
        if (child := os.fork()) == 0:
            status = 1
            try:
                faulthandler.dump_traceback_later(LIFE_S_MAX, exit=True)
                _kept_open = self.open_and(act)
                status = 0
            except BaseException:
                traceback.print_exc()
            finally:
                with open(writing, "wb") as pipe:
                    pickle.dump(vars(self), pipe)
                os._exit(status)
        os.close(writing)
        with open(reading, "rb") as pipe:
            state = pipe.read()
        vars(self).update(pickle.loads(state) if state else {})  # noqa: S301
        assert os.waitpid(child, 0)[1] == 0, "a life has failed, or has not ended"
        with nokv.open(self.folder / "db", read_only=True) as db:
            self.check(db)

    def open_and(self, act):
        db = None
        with self.may_be_refused("open"):
            db = nokv.open(self.folder / "db", **self.options)
        assert db is not None or act != self.end, "it does not open although there is room"
        if db is not None:
            act(db)
            if self.rng.random() < 0.6:
                with self.may_be_refused("close"):
                    db.close()
        return db

    @contextlib.contextmanager
    def may_be_refused(self, what):
        with contextlib.suppress(FileNotFoundError):
            what += f" (reserve: {os.path.getsize(self.folder / 'db/wal/0000000000.free') >> 10} KiB)"
        self.story.append(what)
        try:
            yield
        except (nokv.ReadOnly, nokv.Unavailable, nokv.Busy) as error:
            self.story.append(f"    {error}")

    def value(self, start):
        return NOISE[start : start + self.value_bytes]

    def check(self, db):
        count = 0
        for key, value in db.scan():
            assert key in self.expected, f"{key} has come back"
            assert value == self.value(self.expected[key]), f"{key} has changed"
            count += 1
        assert count == len(self.expected), f"{len(self.expected) - count} keys are lost"

    # -- lives --------------------------------------------------------------------------------------------------------
    def begin(self, db):
        """Make the database large enough to keep a reserve."""
        self.write(db, 5 * MIB)
        db.flush()

    def work(self, db):
        steps = [self.write_some, self.write_until_full, self.delete_some, self.sync, self.flush, self.compact]
        if self.has_neighbour:
            steps += [self.fill, self.fill, self.make_room, self.make_room_soon]
        for step in self.rng.choices(steps, k=self.rng.randrange(1, 6)):
            with self.may_be_refused(step.__name__):
                step(db)

    def write_until_full(self, db):
        with self.may_be_refused("    writing"):
            self.write(db, 300 * MIB)
            raise AssertionError("a small disk has taken everything")

    def lead_out(self, db, share):
        with self.may_be_refused(f"delete {share:.0%}"):
            self.delete(db, share)
            self.story.append("compact")
            db.compact()
            settle(self.folder)
            self.story.append("write")
            self.write(db, MIB // 2)
            db.sync()
            self.is_out = True

    def end(self, db):
        self.write(db, MIB)
        db.sync()
        db.check()

    # -- steps --------------------------------------------------------------------------------------------------------
    def write(self, db, size):
        batch_size = max(self.rng.choice([20_000, 200_000, MIB]) // self.value_bytes, 1)
        for _ in range(max(size // (batch_size * self.value_bytes), 1)):
            numbers = range(self.written, self.written + batch_size)
            self.written += batch_size
            batch = {b"%d:%07d" % (n % SENSORS, n): n * self.value_bytes % (MIB + 1) for n in numbers}
            with db.write_batch() as writes:
                for key, start in batch.items():
                    writes.put(key, self.value(start))
            self.expected |= batch

    def delete(self, db, share):
        """Delete the oldest readings of each sensor, so that every table keeps a part of its key range."""
        by_range = self.rng.random() < 0.6
        for sensor in range(SENSORS):
            keys = [key for key in self.expected if key.startswith(b"%d:" % sensor)]
            keys = keys[: int(len(keys) * share)]
            if keys and by_range:
                db.delete_range(b"%d:" % sensor, keys[-1] + b"\0")
            for key in keys:
                if not by_range:
                    db.delete(key)
                del self.expected[key]

    def write_some(self, db):
        self.write(db, self.rng.randrange(3 * MIB))

    def delete_some(self, db):
        if len(self.expected) * self.value_bytes > 8 * MIB:
            self.delete(db, self.rng.random() * 0.4)

    def sync(self, db):
        db.sync()

    def flush(self, db):
        db.flush()

    def compact(self, db):
        db.compact()

    def fill(self, _db):
        self.story.append("    the neighbour fills the disk")
        take_space(self.folder / "neighbour")

    def make_room(self, _db):
        self.story.append("    the neighbour makes room")
        with contextlib.suppress(FileNotFoundError):
            os.remove(self.folder / "neighbour")

    def make_room_soon(self, db):
        """Give the space back in the middle of other calls."""
        timer = threading.Timer(self.rng.random() * 0.02, self.make_room, [db])
        timer.start()
        try:
            self.sync(db)
            self.write_some(db)
        finally:
            timer.join()


def main(folder, *seeds):
    logging.getLogger("nokv").setLevel(logging.CRITICAL)
    nokv.open(f"{folder}/db").close()  # so that no life has to import the engine
    failed = []
    for seed in seeds:
        shutil.rmtree(f"{folder}/db")
        Path(folder, "neighbour").unlink(missing_ok=True)
        settle(folder)
        run = Run(folder, int(seed))
        try:
            run.play()
        except (AssertionError, nokv.NoKVError) as error:
            sizes = {file.name: file.stat().st_size >> 10 for file in sorted(Path(folder).rglob("*"))}
            print(*run.story, f"KiB: {sizes}", f"seed {seed} has failed: {error!r}", sep="\n", flush=True)
            failed.append(seed)
        with contextlib.suppress(nokv.NoKVError):
            nokv.check(f"{folder}/db")  # this waits for the helper process of a shared directory
    return f"failed seeds: {' '.join(failed)}" if failed else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
