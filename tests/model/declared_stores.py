"""What the models of declared families share: a database with several handles, and procedures that are disturbed."""

import contextlib
import time
from itertools import count

import nokv
from nokv.api.schema import procedures
from tests.support.fakes.clock import FakeClock

SHORT_MS, LONG_MS = 1000, 100 * 365 * 86_400_000


class Killed(BaseException):
    """Ends a procedure as the death of its process would."""


class Handles:
    """The handles of a directory, of a shared directory or of a cluster.

    The clock of a directory is a month behind. So for the tools, which use the real one, a value with a time to live of
    SHORT_MS has always expired."""

    def __init__(self, rng, folder, *, shared):
        self.rng, self.shared = rng, shared
        self.clock = FakeClock(time_ms=time.time_ns() // 10**6 - 30 * 86_400_000)
        self._paths = (str(folder / f"db{number}") for number in count())
        self.path = self.new_path()
        self.cluster = None
        self.all = []

    def new_path(self):
        return next(self._paths)

    def open(self):
        if self.cluster is not None:
            self.all = [nokv.connect(self.cluster.coordinator_addresses, timeout_s=60) for _ in range(2)]
            return
        options = {"clock": self.clock, "shared": self.shared, "write_buffer_bytes": self.rng.choice([8192, 1 << 20])}
        self.all = [nokv.open(self.path, **options) for _ in range(1 + self.shared)]

    def any(self):
        return self.rng.choice(self.all)

    def close(self):
        while self.all:
            self.all.pop().close()

    def draw_ttl(self):
        return self.rng.choice([None, None, None, LONG_MS, LONG_MS if self.cluster else SHORT_MS])

    def expiry(self, ttl_ms):
        return None if ttl_ms is None else self.clock.time_ms() + ttl_ms


@contextlib.contextmanager
def disturbed(disturb):
    """Call `disturb` before each transaction of a procedure, and before the first attempt to commit it."""
    run = procedures.run

    async def disturbed_run(db, step):
        attempts = count()

        async def disturbed_step(txn):
            result = await step(txn)
            if next(attempts) == 0:
                with txn.outside():
                    disturb()
            return result

        disturb()
        return await run(db, disturbed_step)

    procedures.run = disturbed_run
    try:
        yield
    finally:
        procedures.run = run
