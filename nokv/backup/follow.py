"""Keeps a repository within seconds of a directory or a cluster: `nokv backup follow`.

A follower runs one recording (recording.py) after the other. It begins a new one when the source has broken the chain
of changes, and when the chain has become too long for a quick restore. In the second case, the old recording continues
until the new base has been committed, so no time is missing.

A follower never resumes an earlier chain, because a power cut lets a directory use its sequences again. It shares
nothing with other followers, so two of them only store the same changes twice.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial

from nokv.backup.background import has_ended, in_background
from nokv.backup.chain import Ending
from nokv.backup.create import open_repository
from nokv.backup.prune import expire
from nokv.backup.recording import Recording
from nokv.backup.repository import Repository, open_storage
from nokv.backup.tail import DirectoryTail, Tail
from nokv.backup.upload import Say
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

__all__ = ["Follower", "follow_cluster", "follow_directory"]

STEP_S = 0.1
CHAIN_OBJECTS_MAX = 4 * 3600
"""A new base begins when a chain has this many objects, which is four hours of one a second."""
CHAIN_BYTES_MIN = 256 << 20
"""A new base also begins when the changes reach this size or the size of the base's rows, whichever is larger."""
RECORDINGS_MAX = 3
"""Maximum number of recordings at a time. One that has ended keeps its outbox while it waits for the bucket."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.25, 4.0
"""The bounds of the backoff between attempts to make a base."""
CALM_S = 10.0
"""The backoff is reset if no new base was needed for this long after the last pause."""
STALL_S = 10.0  # a larger lag is reported as a stall
REMIND_S = 60.0  # a stall that lasts is reported again this often
STOP_S = 20.0  # a follower that is stopped waits this long for the repository


def follow_directory(
    workdir: str, place: Repository, *, keep_s: int = 0, source: str | None = None, must_exist: bool = False, say: Say
) -> Follower:
    """Return a follower of a directory. See `Follower` for the options."""
    path = directory_name(workdir)
    if not os.path.isdir(path):
        raise NotFound(f"{path} is not a directory", hint="check the path; is it mounted?")
    return Follower(partial(DirectoryTail, path), place, keep_s=keep_s, source=source, must_exist=must_exist, say=say)


def follow_cluster(
    coordinators: Sequence[str],
    place: Repository,
    *,
    keep_s: int = 0,
    source: str | None = None,
    must_exist: bool = False,
    tls_dir: str | None = None,
    say: Say,
) -> Follower:
    """Return a follower of a running cluster. See `Follower` for the options."""
    from nokv.backup.cluster_tail import ClusterTail  # a follower of a directory needs no client

    connect = partial(ClusterTail, coordinators, tls_dir)
    return Follower(connect, place, keep_s=keep_s, source=source, must_exist=must_exist, say=say)


class Follower:
    """Call `run` on one thread. Any thread may use the other public members.

    After each base, the follower removes what is not needed to restore the last `keep_s` seconds, unless that is 0.
    `source` and `must_exist` are those of `create`. `say` gets a line for each base, gap and stall."""

    def __init__(
        self,
        connect: Callable[[], Tail],
        place: Repository,
        *,
        keep_s: int,
        source: str | None,
        must_exist: bool,
        say: Say,
    ) -> None:
        self.bases = 0
        """The number of bases that this follower has committed."""
        self._connect = connect
        self._storage = open_storage(place)
        self._keep_s = keep_s
        self._source = source
        self._must_exist = must_exist
        self._say = say
        self._recordings: list[Recording] = []  # oldest first
        self._announced: Recording | None = None  # the newest one whose base has been committed
        self._opening: Future[Recording] | None = None
        self._pruning: Future[None] | None = None
        self._failure: BaseException | None = None  # of the last attempt to make a base
        self._is_stopping = False
        self._began_s, self._began_ms = time.monotonic(), time.time() * 1000  # the same instant by both clocks
        self._stored_s = self._began_s  # every write from before this time is in the repository
        self._attempt_s = self._began_s  # the next attempt to make a base waits for `_pause_s` from this time
        self._pause_s = 0.0  # the backoff between attempts
        self._reported_s: float | None = None  # the time of the last report of a stall that still lasts

    @property
    def lag_s(self) -> float:
        """The age of the oldest write that may not be in the repository yet. At first, it counts from the start."""
        return time.monotonic() - self._stored_s

    def stop(self) -> None:
        """Make `run` return. A signal handler may call this."""
        self._is_stopping = True

    def run(self) -> None:
        """Follow until `stop` is called, and then store the last changes.

        Raises the errors that waiting cannot cure, and Unavailable if the last changes could not be stored."""
        try:
            try:
                while not self._is_stopping:
                    self._step()
                    time.sleep(STEP_S)
            except BaseException:
                self._end_recordings(time.monotonic() + STOP_S)
                raise
            self._finish()
        finally:
            if self._opening is not None:
                self._opening.add_done_callback(_cancel_opened)
            for recording in self._recordings:
                recording.cancel()

    def _step(self) -> None:
        self._collect()
        newest = self._recordings[-1] if self._recordings else None
        if newest is not None and newest.base is not None and newest is not self._announced:
            self._take_over(newest)
        due_s = self._attempt_s + self._pause_s
        if self._opening is None and self._needs_base(newest) and time.monotonic() >= due_s:
            # A source that breaks every chain at once must not cause one base after the other, so the pause doubles.
            is_calm = time.monotonic() > due_s + CALM_S and self._failure is None
            self._pause_s = 0 if is_calm else min(max(2 * self._pause_s, PAUSE_S_MIN), PAUSE_S_MAX)
            self._attempt_s = time.monotonic()
            self._opening = in_background(self._open)  # a silent bucket must not keep this thread from reporting it
        self._report()

    def _open(self) -> Recording:
        tail = self._connect()
        try:
            # Only the start may found a repository. One that is empty later has lost its mount or its content.
            open_repository(self._storage, must_exist=self._must_exist or self.bases > 0)
        except BaseException:
            tail.close()
            raise
        return Recording(self._storage, tail, self._source or tail.name, self._keep_s, self._say)

    def _collect(self) -> None:
        """Take the results of the other threads."""
        if self._opening is not None and self._opening.done():
            opening = self._opening
            self._opening = None
            if (error := opening.exception()) is None:
                self._recordings.append(opening.result())
            else:
                self._failed(error)
        for recording in list(self._recordings):
            # This is read first, so that the final `stored_s` of a finished recording is not missed.
            is_done = recording.finished.done()
            self._stored_s = max(self._stored_s, recording.stored_s or 0)
            if is_done:
                self._recordings.remove(recording)
                if (error := recording.finished.exception()) is not None:
                    self._failed(error)
                elif recording.base is not None and recording.began_s > self._announced_s():
                    self._take_over(recording)  # It has committed its base and ended between two steps.
        if self._pruning is not None and self._pruning.done():
            pruning = self._pruning
            self._pruning = None
            pruning.result()

    def _announced_s(self) -> float:
        return 0 if self._announced is None else self._announced.began_s

    def _failed(self, error: BaseException) -> None:
        """Raise an error that needs the user, and remember any other for the next attempt."""
        is_transient = isinstance(error, Unavailable | RetryError | Locked) and not isinstance(error, NotTrusted)
        is_bug = not isinstance(error, NoKVError | OSError)
        is_final = is_bug or isinstance(error, UsageError | ModeError | NotSupported)
        # Before the first base, any other error is probably a mistake in the setup. Later it is worth another attempt.
        is_setup_error = self.bases == 0 and not is_transient
        if is_final or is_setup_error:
            raise error
        if str(error) != str(self._failure):
            self._say(f"waiting to make a base: {_explained(error)}")
        self._failure = error
        # An attempt that has failed late has cost much, so it is followed by a pause of the same length.
        cost_s = 0 if is_transient else min(time.monotonic() - self._attempt_s, REMIND_S)
        self._attempt_s = time.monotonic() + cost_s

    def _needs_base(self, newest: Recording | None) -> bool:
        if newest is None:
            return True
        if newest.base is None or newest.chain is None or len(self._recordings) >= RECORDINGS_MAX:
            return False
        chain = newest.chain
        bytes_max = max(CHAIN_BYTES_MIN, newest.base.live_bytes)
        is_long = chain.objects >= CHAIN_OBJECTS_MAX or chain.total_bytes >= bytes_max
        # Only whole chains are pruned, so a chain must be short in comparison with the period.
        age_s = time.monotonic() - newest.began_s
        is_old = self._keep_s > 0 and chain.total_bytes > 0 and age_s >= self._keep_s / 2
        return not newest.is_reading or is_long or is_old

    def _take_over(self, recording: Recording) -> None:
        """Announce a recording whose base has been committed, and end the older ones, which it makes unnecessary."""
        assert recording.base is not None
        self._announced = recording
        self._failure = None
        self.bases += 1
        self._say(f"following {recording.name} from backup {recording.base.id}")
        older = [other for other in self._recordings if other.began_s < recording.began_s]
        for other in older:
            other.end(Ending.CONTINUED)
        if self._keep_s and self._pruning is None:
            self._pruning = in_background(partial(self._prune, recording.name))

    def _prune(self, name: str) -> None:
        # A clock that jumps ahead must not make the whole history look old.
        now_ms = min(time.time() * 1000, self._began_ms + (time.monotonic() - self._began_s) * 1000)
        try:
            for removed in expire(self._storage, name, int(now_ms)).removed:
                self._say(f"pruned {removed}")
        except (NoKVError, OSError) as error:
            self._say(f"could not prune, and will try again after the next base: {_explained(error)}")

    def _report(self) -> None:
        """Tell the user when a stall begins, lasts and ends."""
        now_s = time.monotonic()
        if self.lag_s < STALL_S:
            if self._reported_s is not None:
                self._say("caught up")
            self._reported_s = None
        elif self._reported_s is None or now_s - self._reported_s >= REMIND_S:
            self._say(f"the backup is {self.lag_s:.0f} s behind: {self._cause()}")
            self._reported_s = now_s

    def _cause(self) -> str:
        errors = [error for recording in self._recordings for error in list(recording.problems.values())]
        if error := next(iter(errors), self._failure):
            return _explained(error)
        if self._recordings and self._recordings[-1].base is None:
            return "a base is being made"
        return "the repository or the source is slow, or does not answer"

    def _finish(self) -> None:
        """Store every write from before this call. Raises Unavailable if that is not possible within STOP_S."""
        stopped_s = time.monotonic()
        deadline_s = stopped_s + STOP_S
        self._end_recordings(deadline_s)
        self._collect()
        # The program's last act may have broken the chain, and then only one more base has its last writes.
        if self._stored_s < stopped_s and time.monotonic() < deadline_s:
            self._opening = self._opening or in_background(self._open)
            has_ended(self._opening, deadline_s - time.monotonic())
            self._collect()
            self._end_recordings(deadline_s)
            self._collect()
        if self._stored_s < stopped_s:
            raise Unavailable(f"the last {self.lag_s:.0f} s of writes may not be in the backup: {self._cause()}")
        if self._pruning is not None:
            has_ended(self._pruning, deadline_s - time.monotonic())

    def _end_recordings(self, deadline_s: float) -> None:
        # A base that is still being made is given up if an older recording has the last changes.
        is_covered = any(recording.base and recording.is_reading for recording in self._recordings)
        for recording in self._recordings:
            if is_covered and recording.base is None:
                recording.cancel()
            recording.end(Ending.STOPPED)
        for recording in self._recordings:
            has_ended(recording.finished, deadline_s - time.monotonic())


def _cancel_opened(opening: Future[Recording]) -> None:
    if opening.exception() is None:
        opening.result().cancel()


def _explained(error: BaseException) -> str:
    hint = getattr(error, "hint", "")
    return f"{error} ({hint})" if hint else str(error)
