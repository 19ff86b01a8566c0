"""A database on files in memory, whose clock and background steps move only when the test says so."""

from typing import Any

import nokv
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles


class SteppedDB:
    """Holds the open database `db` and its fakes. `options` are those of `nokv.open`."""

    def __init__(self, **options: Any) -> None:
        self.files, self.clock, self._options = CrashFiles(), FakeClock(), options
        self.open()

    def open(self) -> nokv.DB:
        self.executor = StepExecutor()
        self.db = nokv.open(
            "db", files=self.files, clock=self.clock, executor=self.executor, durability="process", **self._options
        )
        return self.db

    def crash(self) -> nokv.DB:
        """Open the files that a killed process would leave."""
        self.files = self.files.crash_clone("process")
        return self.open()

    def settle(self) -> int:
        """Flush, let some seconds pass, and return how many compactions ran."""
        before = self.db.stats()["compaction"]["count"]
        self.db.flush()
        self.executor.drain()
        self.wait(5)
        return int(self.db.stats()["compaction"]["count"] - before)

    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.db._writable().reclaimer.tick(self.db, 1)
            self.executor.drain()
        self.db._versions.check()

    def size(self) -> int:
        return sum(
            len(self.files.read_file(f"db/{name}"))
            for name in self.files.listdir("db")
            if name.endswith((".sst", ".val"))
        )

    def tables(self) -> int:
        return sum(level["files"] for level in self.db.stats()["lsm"]["levels"])
