"""Restarts processes that die during a long run, as an operator would, and retries the interrupted operation.

Any process may be killed from outside at any time. A thread polls for dead processes and restarts them on their
recorded ports. `attempt` runs an idempotent operation, and asks for a repetition if a restart made it fail. After a
restart, `check_undisturbed` ends the operation's waits, so it never waits for work that the dead process had accepted.

Only the thread that created the supervisor may call its methods. While the supervisor is watching, other code must hold
the cluster's lock to start or stop a process.

`Supervisor` gives up on a process that keeps dying, because its operation has to end. `MachineSupervisor` never does.
"""

import math
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from nokv.admin.core.admin import NotYet
from nokv.env.threads import ShieldedThread
from nokv.errors import NoKVError, PreconditionFailed, Unavailable
from nokv.local import processes
from nokv.local.cluster import LocalCluster, ProcessRecord, last_error
from nokv.rpc.folder import Standing, read_members

POLL_S = 0.1
RESTARTS_MAX = 10  # per process and window; beyond this, the process itself is assumed to be broken
RESTARTS_WINDOW_S = 3600.0
PAUSE_S_MIN = 0.5  # The pause between two starts of a process doubles from here, for as long as it keeps dying.
PAUSE_S_MAX = 10.0
FOLLOW_S = 1.0  # the interval at which a machine's folder is checked for changes by other commands and by the cluster
STEADY_S = 60.0  # a process that has run for this long is restarted without a pause
AFTERMATH_S = 20.0  # operations may still fail during the election and lease change after a restart


class Disturbed(Unavailable):
    """A process was restarted during the operation, so the operation must be repeated."""


class Supervisor:
    """Watches a cluster. `on_restart(name)` is called after each restart, and `say(line)` with progress messages."""

    def __init__(
        self,
        cluster: LocalCluster,
        on_restart: Callable[[str], None] = lambda _name: None,
        say: Callable[[str], None] = lambda _line: None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._cluster = cluster
        self._on_restart = on_restart
        self._say = say
        self._monotonic = monotonic
        self._lock = threading.Lock()  # guards the cluster's records, _held and restarts
        self._held: set[str] = set()  # the processes that `kill` keeps down
        self._stop = threading.Event()
        self._thread = ShieldedThread(target=self._watch, name="supervisor", daemon=True)
        self._failure: BaseException | None = None
        self._restarts_before = 0  # the number of restarts when the current operation began
        self._last_restart = float("-inf")
        self._restart_times: dict[str, list[float]] = {}
        self.restarts: list[str] = []

    @contextmanager
    def watching(self) -> Iterator[Supervisor]:
        self._thread.start()
        try:
            yield self
        finally:
            self._stop.set()
            self._thread.join()

    def check(self) -> None:
        """Restart the processes that are dead now. Raise the exception that ended the watching thread, if any."""
        if self._failure is not None:
            raise self._failure
        with self._lock:
            if self._dead():
                with self._cluster.locked(wait=True):  # Another command may have stopped or restarted them.
                    for record in self._dead():
                        self._restart(record)

    def _dead(self) -> list[ProcessRecord]:
        started = [record for record in self._cluster.records if record.pid and record.name not in self._held]
        return [record for record in started if processes.wait_gone(record.pid, record.identity, 0.0)]

    def _restart(self, record: ProcessRecord) -> None:
        now = self._monotonic()
        recent = [then for then in self._restart_times.get(record.name, ()) if now - then < RESTARTS_WINDOW_S]
        if len(recent) >= RESTARTS_MAX:
            raise Unavailable(
                f"{record.name} died {RESTARTS_MAX + 1} times: not started again", hint=f"read {record.log}"
            )
        self._say(f"{record.name} died: starting it again")
        self._cluster.start(record.name, wait=False)
        self.restarts.append(record.name)
        self._restart_times[record.name] = [*recent, now]
        self._last_restart = now
        self._on_restart(record.name)

    def kill(self, name: str) -> bool:
        """Kill a process, and keep it down until `start` is called. Return False if it was dead already."""
        with self._lock:
            self._held.add(name)
            try:
                self._cluster.kill(name)
            except PreconditionFailed:
                return False
            return True

    def start(self, name: str) -> None:
        """Restart a process after `kill`, without waiting until it is ready."""
        with self._lock:
            self._cluster.start(name, wait=False)
            self._held.discard(name)

    def check_undisturbed(self) -> None:
        """Raise `Disturbed` if a process was restarted since the operation began."""
        self.check()
        if len(self.restarts) > self._restarts_before:
            raise Disturbed(f"{self.restarts[-1]} died and was started again")

    async def attempt[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Return the result of the idempotent `operation`. Raise NotYet for a failure that a restart explains."""
        self._restarts_before = len(self.restarts)
        try:
            return await operation()
        except NoKVError as error:
            self.check()
            disturbed = len(self.restarts) > self._restarts_before
            if not disturbed and self._monotonic() > self._last_restart + AFTERMATH_S:
                raise
            if not isinstance(error, Disturbed):
                self._say(f"resuming after: {error}")
            raise NotYet(str(error)) from error

    def _watch(self) -> None:
        try:
            while not self._stop.wait(POLL_S):
                self.check()
        except BaseException as error:  # re-raised by `check`
            self._failure = error


class _Start(NamedTuple):
    """The latest restart of a process. The next one comes no earlier than `pause_s` after it."""

    time: float
    pause_s: float


_NEVER_RESTARTED = _Start(time=-math.inf, pause_s=0.0)


class MachineSupervisor:
    """Keeps the processes of a machine running. One that keeps dying gets ever longer pauses, and delays no other."""

    def __init__(
        self, cluster: LocalCluster, say: Callable[[str], None], monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self._cluster = cluster
        self._say = say
        self._monotonic = monotonic
        self._last_starts: dict[str, _Start] = {}  # by the name of the process

    def run(self) -> None:
        """Supervise until another command stops the machine or takes it over, or the machine leaves its cluster.

        The caller has made this process the folder's supervisor.
        """
        follow_at = self._monotonic() + FOLLOW_S
        while self._is_needed():
            time.sleep(POLL_S)
            try:
                self.serve_requests()
                self.check()
                if self._monotonic() >= follow_at:
                    follow_at = self._monotonic() + FOLLOW_S
                    self._follow_folder()
            except (OSError, NoKVError) as error:  # The disk may be full, or cluster.json may be half edited.
                self._say(f"cannot restart a process: {error}")
                time.sleep(PAUSE_S_MAX)

    def _is_needed(self) -> bool:
        # A recovery may stop all servers of a machine for a moment. The store of a moved directory stops for good.
        expects_starts = self._cluster.machine is not None or any(record.pid for record in self._cluster.records)
        return expects_starts and self._cluster.supervision.is_mine

    def serve_requests(self) -> None:
        """Start the processes that a command asks for. That command holds the cluster's lock."""
        cluster = self._cluster
        for name in cluster.supervision.requested():
            try:
                self._reap()
                cluster.reload()
                if not cluster.get(name).is_running:
                    self._say(f"starting {name}")
                    cluster.start(name, wait=False)
            finally:
                cluster.supervision.answer(name)

    def _reap(self) -> None:
        for record in self._cluster.records:
            processes.wait_gone(record.pid, record.identity, 0.0)

    @contextmanager
    def _in_charge(self) -> Iterator[bool]:
        """Take the cluster's lock if it is free, and yield whether this process may now change the cluster."""
        with ExitStack() as stack:
            try:
                stack.enter_context(self._cluster.locked())
            except PreconditionFailed:  # Its holder may be waiting for `serve_requests`.
                yield False
            else:
                yield self._cluster.supervision.is_mine

    def _follow_folder(self) -> None:
        """Take over the processes that another command has started, and stop all once the machine has left."""
        has_left = read_members(self._cluster.directory).standing is Standing.LEFT
        # The lock is taken only if necessary, because commands do not wait for it.
        stored = LocalCluster.load(self._cluster.directory).records
        if has_left or any(record not in self._cluster.records and record.pid for record in stored):
            with self._in_charge() as may_change:
                if may_change and has_left:
                    self._say("this machine has left the cluster: stopping")
                    self._cluster.stop_all()

    def reload(self, *_: object) -> None:
        """Make the servers read their certificates again. This is the handler of SIGHUP."""
        for record in self._cluster.records:
            processes.send_signal(record.pid, record.identity, signal.SIGHUP)

    def check(self) -> None:
        """Restart the dead processes whose pause is over."""
        if any(map(self._is_due, self._cluster.records)):
            with self._in_charge() as may_change:  # Another command may have stopped or restarted them.
                for record in filter(self._is_due, self._cluster.records) if may_change else ():
                    self._restart(record)

    def _is_due(self, record: ProcessRecord) -> bool:
        started, pause_s = self._last_starts.get(record.name, _NEVER_RESTARTED)
        is_dead = bool(record.pid) and processes.wait_gone(record.pid, record.identity, 0.0)
        return is_dead and self._monotonic() >= started + pause_s

    def _restart(self, record: ProcessRecord) -> None:
        started, pause_s = self._last_starts.get(record.name, _NEVER_RESTARTED)
        is_repeated = self._monotonic() - started < STEADY_S
        pause_s = min(2 * pause_s, PAUSE_S_MAX) if is_repeated else PAUSE_S_MIN
        self._last_starts[record.name] = _Start(self._monotonic(), pause_s)
        reason = f" again ({last_error(record.log)})" if is_repeated else ""
        self._say(f"{record.name} died{reason}: starting it again")
        self._cluster.start(record.name, wait=False)
