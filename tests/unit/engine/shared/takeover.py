"""A load that shows how long writers wait when a shared directory's maintainer keeps exiting.

Each process puts random keys as fast as it can. At fixed intervals the oldest one closes, or is killed together with
the helper, and a new process joins. At the end, the directory must hold every acknowledged write.
"""

import contextlib
import mmap
import multiprocessing
import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from multiprocessing.process import BaseProcess
from pathlib import Path

import nokv
from nokv.engine.shared.folder import Word

LOOK_S = 0.01
PROCESSES_MAX = 1 << 16  # in one run
STRIDE = 8  # words: each process has a cache line, for its count and for the request to close


@dataclass(frozen=True, slots=True)
class Load:
    ending: str = "kill"  # or "close", or "none"
    every_s: float = 1.2
    rounds: int = 50
    processes: int = 4
    value_bytes: int = 100


@dataclass(frozen=True, slots=True)
class Result:
    whole: bool  # the directory holds exactly the keys that were written
    ended: int  # the number of maintainers that were ended
    pauses_s: list[float]  # for each round, the longest time in which a process finished no write


def keys(writer: int) -> Iterator[bytes]:
    rng = random.Random(writer)
    while True:
        yield rng.randbytes(16)


def write(path: Path, load: Load, me: int, words: memoryview) -> None:
    values = [random.Random(n).randbytes(load.value_bytes) for n in range(1024)]
    with nokv.open(path, shared=True) as db:
        for count, key in enumerate(keys(me), 1):
            db.put(key, values[count & 1023])
            words[0] = count
            if words[1]:
                return


class Writers:
    def __init__(self, path: Path, load: Load, clock: Callable[[], float]) -> None:
        self.path, self.load, self.clock = path, load, clock
        self.words = memoryview(mmap.mmap(-1, 8 * STRIDE * PROCESSES_MAX)).cast("Q")
        self.all: list[BaseProcess] = []
        self.running: dict[int, tuple[int, float]] = {}  # each process's count, and when it last changed

    def start(self) -> None:
        me = len(self.all)
        arguments = (self.path, self.load, me, self.words[me * STRIDE :])
        self.all.append(multiprocessing.get_context("fork").Process(target=write, args=arguments))
        self.all[me].start()
        self.running[me] = 0, self.clock()

    def watch(self) -> float:
        """Watch one round and return its longest pause, including a pause that has not ended yet."""
        longest, end = 0.0, self.clock() + self.load.every_s
        while (now := self.clock()) < end:
            for me, (count, since) in self.running.items():
                longest = max(longest, now - since)
                if self.words[me * STRIDE] != count:
                    self.running[me] = self.words[me * STRIDE], now
            time.sleep(LOOK_S)  # the counts are sampled, so that the writers need not look at a clock
        if not all(self.all[me].is_alive() for me in self.running):
            raise RuntimeError("a writer has failed")
        return longest

    def replace_maintainer(self) -> None:
        maintainer = memoryview((self.path / "shared" / "board").read_bytes()).cast("Q")[Word.MAINTAINER]
        me = next(iter(self.running))
        del self.running[me]
        if self.load.ending == "kill":
            with contextlib.suppress(ProcessLookupError):  # the next helper has not named itself yet
                if maintainer:
                    os.kill(maintainer, signal.SIGKILL)
            self.all[me].kill()
        else:
            self.words[me * STRIDE + 1] = 1
        self.start()

    def kill_all(self) -> None:
        for process in self.all:
            process.kill()
            process.join()


def is_whole(db: nokv.DB, counts: list[int]) -> bool:
    """Return True if the directory holds exactly the keys that were written.

    This uses a scan and a sum of the keys, because tens of millions of gets would take longer than the run.
    """
    missing = -sum(map(hash, db))
    for me, count in enumerate(counts):
        written = keys(me)
        missing += sum(map(hash, islice(written, count)))
        if (doubtful := next(written)) in db:  # its process died before it could count it
            missing += hash(doubtful)
    return missing == 0


def run(path: Path, load: Load, clock: Callable[[], float] = time.monotonic) -> Result:
    writers, pauses = Writers(path, load, clock), []
    try:
        for _ in range(load.processes):
            writers.start()
        for _ in range(load.rounds):
            pauses.append(writers.watch())
            if load.ending != "none":
                writers.replace_maintainer()
    finally:
        writers.kill_all()
    counts = list(writers.words[: len(writers.all) * STRIDE : STRIDE])
    with nokv.open(path) as db:
        db.check()
        return Result(is_whole(db, counts), len(counts) - load.processes, pauses)
