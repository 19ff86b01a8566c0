"""Keeps a repository within seconds of a directory or a cluster: `nokv backup follow`.

A follower runs one recording (recording.py) after the other. It begins a new one when the source has broken the chain
of changes, when the chain has become too long for a quick restore, and when a base costs less than the changes that are
waiting. An old recording that keeps up continues until the new base has been committed, so no time is missing. One that
is behind ends at the new snapshot, so that the two do not send the same changes over a link that is too slow already.

A follower that has restarted goes on with its chain if it can (resuming.py). Two that run at once share nothing, so
they only store the same changes twice.

`Follower.step` never waits for the repository, and takes its time and its background work from `Ports`. The simulator
in tests/sim/backup.py drives it in one thread.
"""

import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial

from nokv.backup.background import Ports
from nokv.backup.chain import Ending
from nokv.backup.prune import expire
from nokv.backup.recording import Recording, Session
from nokv.backup.repository import Repository, open_storage
from nokv.backup.tail import DirectoryTail
from nokv.backup.times import format_time
from nokv.backup.upload import Say
from nokv.cluster.timestamps import physical_ms
from nokv.engine.directory.checks import directory_name
from nokv.errors import (
    Locked,
    ModeError,
    NoKVError,
    NotFound,
    NotSupported,
    NotTrusted,
    RetryError,
    Unavailable,
    UsageError,
)

STEP_S = 0.025
CHAIN_OBJECTS_MAX = 4 * 3600
"""A new base begins when a chain has this many objects, which is four hours of one a second."""
CHAIN_BYTES_MIN = 256 << 20
"""A new base also begins when the changes reach this size or the size of the base's rows, whichever is larger."""
BACKLOG_BYTES_MIN = 64 << 20
"""A recording that is behind is replaced once its unread changes exceed this size and the size of the base's rows."""
RECOVERY_S = 300.0
OVERDUE_FACTOR = 4
"""A base that is merely due waits for RECOVERY_S after a stall, unless the chain is this many times too long."""
RECORDINGS_MAX = 2
"""Maximum number of recordings at a time. One that has ended keeps its outbox while it waits for the bucket."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.25, 4.0
"""The bounds of the backoff between attempts to make a base."""
FAILED_PAUSE_S_MAX = 3600.0
"""The bound of the backoff after bases that have failed late, while an older chain has all changes."""
CALM_S = 10.0
"""The backoff is reset if no new base was needed for this long after the last pause."""
STALL_S = 10.0  # a larger lag is reported as a stall
REMIND_S = 60.0  # a stall that lasts is reported again this often
STOP_S = 20.0  # a follower that is stopped waits this long for the repository


def follow_directory(
    workdir: str,
    place: Repository,
    *,
    keep_s: int = 0,
    source: str | None = None,
    must_exist: bool = False,
    say: Say,
    ports: Ports | None = None,
) -> Follower:
    """Return a follower of a directory.

    After each base, it removes what is not needed to restore the last `keep_s` seconds, unless that is 0. `source` and
    `must_exist` are those of `create`. `say` gets a line for each base, gap and stall."""
    path, ports = directory_name(workdir), ports or Ports()
    if not os.path.isdir(path):
        raise NotFound(f"{path} is not a directory", hint="check the path; is it mounted?")
    connect = partial(DirectoryTail, path, ports.clock)
    return Follower(Session(connect, open_storage(place), ports, say, source, keep_s, must_exist))


def follow_cluster(
    coordinators: Sequence[str] | Callable[[], Sequence[str]],
    place: Repository,
    *,
    keep_s: int = 0,
    source: str | None = None,
    must_exist: bool = False,
    tls_dir: str | None = None,
    say: Say,
) -> Follower:
    """Like `follow_directory` for a running cluster. A function for its addresses is called again while it is away."""
    from nokv.backup.cluster_tail import ClusterTail  # a follower of a directory needs no client

    connect = partial(ClusterTail, coordinators if callable(coordinators) else lambda: coordinators, tls_dir)
    return Follower(Session(connect, open_storage(place), Ports(), say, source, keep_s, must_exist))


class Follower:
    """Call `run`, or `step` repeatedly, on one thread. Any thread may use `bases`, `lag_s` and `stop`."""

    def __init__(self, session: Session) -> None:
        self.bases = 0
        """The number of bases that this follower has committed, or whose chain it has resumed."""
        self._session = session
        self._say = session.say
        self._now_s = session.ports.monotonic_s
        self._recordings: list[Recording] = []  # oldest first
        self._announced: Recording | None = None  # the newest one whose base has been committed
        self._pruning: Future[None] | None = None
        self._failure: BaseException | None = None  # of the last attempt to make a base
        self._fatal: BaseException | None = None  # the error with which the follower is ending
        self._is_stopping = self._has_made_last_attempt = False
        self._covered_ms = 0  # the last time that a finished recording can restore

        # Monotonic times.
        self._stored_s = self._now_s()  # every write from before this time is in the repository
        self._attempt_s = self._stored_s  # the next attempt to make a base waits for `_pause_s` from this time
        self._pause_s = 0.0  # the backoff between attempts
        self._failed_pause_s = 0.0  # the backoff after attempts that have failed late
        self._reported_s: float | None = None  # the time of the last report of a stall that still lasts
        self._stalled_s: float | None = None  # the last time at which it was stalled
        self._stopped_s: float | None = None  # the time at which it has begun to end

    @property
    def lag_s(self) -> float:
        """The age of the oldest write that may not be in the repository yet. At first, it counts from the start."""
        return self._now_s() - self._stored_s

    def stop(self) -> None:
        """Make `run` return. A signal handler may call this."""
        self._is_stopping = True

    def run(self) -> None:
        """Follow until `stop` is called, and then store the last changes.

        Raises the errors that waiting cannot cure, and Unavailable if the last changes could not be stored."""
        try:
            while (pause_s := self.step()) is not None:
                time.sleep(pause_s)
        finally:
            self.close()

    def close(self) -> None:
        """Release the source, without storing anything more."""
        for recording in self._recordings:
            recording.close()

    def step(self) -> float | None:
        """Do what is due, and return the seconds until the next step, or None after the last. Raises as `run` does."""
        if self._is_stopping or self._fatal is not None:
            self._stopped_s = self._stopped_s or self._now_s()
            self._end_recordings()
        for recording in list(self._recordings):
            recording.step()
            self._collect(recording)
        if self._pruning is not None and self._pruning.done():
            pruning, self._pruning = self._pruning, None
            pruning.result()

        if self._stopped_s is not None:
            if self._has_ended(self._stopped_s):
                return None
        elif self._fatal is None:
            self._relieve_link()
            self._begin_base()
            self._report()
        return 0 if any(recording.has_more for recording in self._recordings) else STEP_S

    def _collect(self, recording: Recording) -> None:
        self._stored_s = max(self._stored_s, recording.stored_s or 0)
        is_newer = self._announced is None or recording.began_s > self._announced.began_s
        if recording.base is not None and is_newer:
            self._take_over(recording)
        if recording.is_finished:
            self._recordings.remove(recording)
            if recording.error is not None:
                self._failed(recording.error)
            elif recording.base is not None and recording.chain is not None:
                self._covered_ms = physical_ms(recording.chain.until)

    def _failed(self, error: BaseException) -> None:
        """End with an error that needs the user, and remember any other for the next attempt."""
        is_transient = isinstance(error, Unavailable | RetryError | Locked) and not isinstance(error, NotTrusted)
        is_bug = not isinstance(error, NoKVError | OSError)
        is_final = is_bug or isinstance(error, UsageError | ModeError | NotSupported)
        # Before the first base, any other error is probably a mistake in the setup. Later it is worth another attempt.
        is_setup_error = self.bases == 0 and not is_transient
        if is_final or is_setup_error:
            self._fatal = self._fatal or error
            return
        if str(error) != str(self._failure):
            self._say(f"waiting to make a base: {_explained(error)}")
        self._failure = error
        # An attempt that has failed late has cost much, so it is followed by a pause of at least the same length.
        cost_s = 0 if is_transient else min(self._now_s() - self._attempt_s, REMIND_S)
        self._failed_pause_s = min(max(2 * self._failed_pause_s, cost_s), FAILED_PAUSE_S_MAX) if cost_s else 0
        self._attempt_s = self._now_s() + cost_s

    def _begin_base(self) -> None:
        newest = self._recordings[-1] if self._recordings else None
        is_covered = newest is not None and newest.is_open
        due_s = self._attempt_s + self._pause_s + (self._failed_pause_s if is_covered else 0)
        if self._now_s() >= due_s and self._needs_base(newest):
            # A source that breaks every chain at once must not cause one base after the other, so the pause doubles.
            is_calm = self._now_s() > due_s + CALM_S and self._failure is None
            self._pause_s = 0 if is_calm else min(max(2 * self._pause_s, PAUSE_S_MIN), PAUSE_S_MAX)
            self._attempt_s = self._now_s()
            self._recordings.append(Recording(self._session))

    def _needs_base(self, newest: Recording | None) -> bool:
        if newest is None:
            return True
        if (
            newest.base is None
            or newest.chain is None
            or newest.is_cancelled
            or len(self._recordings) >= RECORDINGS_MAX
        ):
            return False
        chain, live_bytes = newest.chain, newest.base.live_bytes
        if not newest.is_open or (newest.is_behind and newest.held_bytes > max(BACKLOG_BYTES_MIN, live_bytes)):
            return True

        # The length is 1 where a base is due.
        length = max(chain.objects / CHAIN_OBJECTS_MAX, chain.total_bytes / max(CHAIN_BYTES_MIN, live_bytes))
        if self._session.keep_s and chain.total_bytes:
            # Only whole chains are pruned, so a chain must be short in comparison with the period.
            length = max(length, (self._now_s() - newest.began_s + newest.earlier_s) / (self._session.keep_s / 2))
        is_recovering = self._stalled_s is not None and self._now_s() - self._stalled_s < RECOVERY_S
        return length >= (OVERDUE_FACTOR if is_recovering else 1)

    def _relieve_link(self) -> None:
        """End an older recording that is behind at the snapshot of the newer one, even before that is committed."""
        if len(self._recordings) > 1 and (newest := self._recordings[-1]).chain is not None and not newest.is_cancelled:
            for older in self._recordings[:-1]:
                if older.is_behind:
                    older.end(Ending.CONTINUED, newest.since)

    def _take_over(self, recording: Recording) -> None:
        """Announce a recording whose base has been committed, and end the older ones, which it makes unnecessary."""
        base = recording.base
        assert base is not None and base.history is not None
        older = [other for other in self._recordings if other.began_s < recording.began_s and other.stored_s]
        covered_ms = max(
            base.history.after_ms, self._covered_ms, *(physical_ms(one.chain.until) for one in older if one.chain)
        )
        since_ms = physical_ms(recording.since)
        if 0 < covered_ms < since_ms and not any(other.is_reading for other in older):
            self._say(f"the times between {format_time(covered_ms)} and {format_time(since_ms)} cannot be restored")
        for other in older:
            other.end(Ending.CONTINUED, recording.since)

        self._announced = recording
        self._failure, self._failed_pause_s = None, 0
        # Only the start may found a repository. One that is empty later has lost its mount or its content.
        self._session.must_exist = True
        self.bases += 1
        self._say(f"following {base.name} from backup {base.id}")
        if self._session.keep_s and self._pruning is None:
            self._pruning = self._session.ports.start(partial(self._prune, base.name))

    def _prune(self, name: str) -> None:
        session = self._session
        try:
            for removed in expire(session.storage, name, session.ports.clock.time_ms(), session.catalog).removed:
                self._say(f"pruned {removed}")
        except (NoKVError, OSError) as error:
            self._say(f"could not prune, and will try again after the next base: {_explained(error)}")

    def _report(self) -> None:
        """Tell the user when a stall begins, lasts and ends."""
        now_s = self._now_s()
        if self.lag_s < STALL_S:
            if self._reported_s is not None:
                self._say("caught up")
            self._reported_s = None
            return
        self._stalled_s = now_s
        if self._reported_s is None or now_s - self._reported_s >= REMIND_S:
            self._say(f"the backup is {self.lag_s:.0f} s behind: {self._cause()}")
            self._reported_s = now_s

    def _cause(self) -> str:
        errors = [error for recording in self._recordings for error in recording.problems.values()]
        if error := next(iter(errors), self._failure):
            return _explained(error)
        if self._recordings and self._recordings[-1].base is None and self._recordings[-1].chain is not None:
            return "a base is being made"
        return "the repository or the source is slow, or does not answer"

    def _end_recordings(self) -> None:
        # A base that is still being made is given up if an older recording will have the last changes.
        is_covered = any(one.base and one.is_open and not one.is_behind for one in self._recordings)
        for recording in self._recordings:
            if is_covered and recording.base is None:
                recording.cancel()
            recording.end(Ending.STOPPED)

    def _has_ended(self, stopped_s: float) -> bool:
        """Return True once every write from before `stopped_s` is stored. Raises Unavailable after STOP_S."""
        is_stored = self._stored_s >= stopped_s
        if self._now_s() < stopped_s + STOP_S:
            # A cancelled attempt that has no snapshot yet may be waiting for a source that is away.
            if any(one.chain is not None or not (one.is_cancelled and is_stored) for one in self._recordings):
                return False
            if not is_stored and self._fatal is None and not self._has_made_last_attempt:
                # The program's last act may have broken the chain, and then only one more base has its last writes.
                self._has_made_last_attempt = True
                self._recordings.append(Recording(self._session))
                return False
            if self._pruning is not None:
                return False
        if self._fatal is not None:
            raise self._fatal
        if not is_stored:
            raise Unavailable(f"the last {self.lag_s:.0f} s of writes may not be in the backup: {self._cause()}")
        return True


def _explained(error: BaseException) -> str:
    hint = getattr(error, "hint", "")
    return f"{error} ({hint})" if hint else str(error)
