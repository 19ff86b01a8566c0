"""Stores one backup in a repository. It only adds files.

A backup usually stores only a *run*: the rows that differ from an earlier backup, its *parent* (runs.py). The parent
and its ancestors are the backup's *chain*. Its *list* names its files, and empty *markers* in its folder give its state
(catalog.py). docs/internals/formats/backup.md says why an upload is safe beside a prune, which removes old backups.
"""

import contextlib
import hashlib
import json
import os
import secrets
import socket
from collections import Counter, deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Self

from nokv.backup.background import Ports, has_ended, result_of
from nokv.backup.catalog import (
    ABANDONED,
    COMMITTED,
    PRUNED,
    STARTED,
    Catalog,
    describe,
    next_id_ms,
    read_catalog,
    read_histories,
    source_tag,
)
from nokv.backup.changes import Run, Source, is_mostly_stale, read_runs, runs_to_keep, store_run
from nokv.backup.history import CLOCK_STEP_MS, RESTORE, Histories
from nokv.backup.listing import BACKUP_FILE, RUNS_FORMAT, Backup, BackupFile, encode_backup, id_time, run_file
from nokv.backup.placement import Sighting, place
from nokv.backup.runs import RunKeys
from nokv.backup.storage import Archived, Storage, holds, read_checked, write_once
from nokv.env.platform import LINUX
from nokv.env.ports import Buffer
from nokv.errors import Corruption, NotAllowed, PreconditionFailed, UsageError

Say = Callable[[str], None]
Progress = Callable[[int, int], None]
"""Called with the bytes done and the bytes expected in all, which is an estimate while a backup is being made."""

PENDING_FILES_MAX = 4  # at either bound `add` waits for the oldest file
PENDING_BYTES_MAX = 16 << 20
PROBES_MAX = 8  # the number of earlier files that are checked at a time
CLEANUP_S = 2.0  # how long a failed backup waits for its uploads, and then for its last marker


@dataclass(slots=True, frozen=True)
class Created:
    backup: Backup
    copied_files: int
    copied_bytes: int


def process_space() -> str:
    """Return a name that two processes share only if a process id means the same to both."""
    if LINUX:
        with contextlib.suppress(OSError), open("/proc/sys/kernel/random/boot_id") as boot:
            return f"{boot.read().strip()} {os.readlink('/proc/self/ns/pid')}"
    return socket.gethostname()


def owner_record(storage: Storage) -> bytes:
    """Return the content of a marker by which another process can tell whether this one has exited."""
    return json.dumps({"space": process_space(), "pid": os.getpid(), "repository": storage.identity}).encode()


def read_owner(storage: Storage, path: str) -> dict[str, Any]:
    """Return what a marker says about its process, or nothing if it is missing or torn."""
    try:
        owner = json.loads(b"".join(storage.read(path)))
    except OSError, ValueError, Archived, Corruption:
        return {}
    return owner if isinstance(owner, dict) else {}


def has_exited(storage: Storage, owner: dict[str, Any]) -> bool:
    """Return True if the process of a marker is known to have ended, which is possible only on the same machine."""
    # The process of a backup that is still arriving in a copy has ended too, but that backup may have committed.
    if owner.get("space") != process_space() or owner.get("repository", storage.identity) != storage.identity:
        return False
    try:
        if owner["pid"] > 0:
            os.kill(owner["pid"], 0)  # Signal 0 only tests whether the process exists.
    except ProcessLookupError:
        return True
    except OSError, KeyError, TypeError, OverflowError:  # a damaged marker, or another user's process
        return False
    return False


class Upload:
    """A context manager that stores one backup.

    Enter it before taking the snapshot, call `add_rows`, `add` any other file, then `commit`. Leaving it without a
    commit marks the backup for the next prune.

    `name` is that of the source. Only the owner may read a `private` backup, and a `full` one shares no file.
    `say_file` gets a line for each file that is stored, and `say` all other lines for the user. The lists in `earlier`
    are not read again.
    """

    def __init__(
        self,
        storage: Storage,
        name: str,
        *,
        private: bool,
        full: bool,
        say: Say,
        progress: Progress | None,
        say_file: Say = lambda _line: None,
        earlier: Catalog | None = None,
        ports: Ports | None = None,
    ) -> None:
        if not name or not name.isprintable():
            raise UsageError(f"{name!r} cannot be the name of a source", hint="give one with --source NAME")
        self._ports = ports or Ports()
        self._id_ms = next_id_ms(storage, name, self._ports.clock.time_ms())
        self.id = f"{id_time(self._id_ms)}-{source_tag(name)}{secrets.token_hex(2)}"
        self._storage = storage
        self._name = name
        self._private = private
        self._full = full
        self._say = say
        self._say_file = say_file
        self._progress = progress
        self._pending: deque[tuple[Future[BackupFile], int]] = deque()  # the uploads under way, with their sizes
        self._inherited: list[BackupFile] = []  # the files of the parent's runs, including those of its ancestors
        self._parent_link: BackupFile | None = None  # the entry that names the parent's list, if there is a parent
        self._checksum = 0  # of all rows
        self._files: list[BackupFile] = []  # the files of this backup, stored or shared
        self._written: list[str] = []  # the names that were written to this backup's folder
        self._last_listing: set[str] = set()  # the names that `_check_folder` last found in that folder
        self._known: dict[str, BackupFile] = {}  # the files that may be shared, by their SHA-256
        self.catalog = earlier or Catalog()
        """The repository as it was before this backup."""
        self.lost_from = ""
        """A follower sets this to the history whose writes it has seen the source lose. A new one begins then."""
        self._clock_ahead_ms = 0
        self.read_position = 0
        """A follower sets this to the position that its earlier chains will reach once they are stored."""
        self._histories = Histories([])
        self._about: dict[str, Any] = {}  # set by `add_rows`: the fields of `Backup` that describe the rows
        # Set once, just before COMMITTED is written. Other backups may build on this one as soon as that marker
        # exists, even if the write reported a failure.
        self._committing = False

    def __enter__(self) -> Self:
        try:
            self.begin()
        except BaseException as error:
            if self._written:
                self.__exit__(type(error), error, None)
            raise
        return self

    def begin(self) -> None:
        """Do what entering does, for a caller that removes a failed backup itself."""
        self._write(STARTED, owner_record(self._storage))
        now_ms = self._ports.clock.time_ms()
        self.catalog = read_catalog(self._storage, self.catalog)
        if started := self.catalog.folders.get(self.id, {}).get(STARTED):
            ahead_ms = now_ms - started.modified_ms  # A bucket dates its files only to the second.
            self._clock_ahead_ms = ahead_ms if abs(ahead_ms) > 2 * CLOCK_STEP_MS else 0
        self._histories = read_histories(self._storage, self.catalog, self.catalog.sources().get(self._name, []))
        for backup in sorted(filter(self._may_share, self.catalog.backups), key=lambda backup: backup.id):
            self._known |= {file.sha256: file for file in backup.files}

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        """After a failure, mark the backup as abandoned, unless other backups may already use its files."""
        if error is None:
            return
        # If a prune has deleted everything else, COMMITTED alone would pass for a damaged backup.
        only_marker_is_left = self._last_listing == {COMMITTED}
        if self._committing and not only_marker_is_left:
            return
        self.wait_for_files(CLEANUP_S)
        marking = self._ports.start_transfer(partial(self._write, ABANDONED, b""))
        if not has_ended(marking, CLEANUP_S) or marking.exception() is not None:
            error.add_note(f"a prune removes the unfinished backup {self.id} when this process has ended")

    def wait_for_files(self, timeout_s: float | None = None) -> None:
        """After a failure, wait until no file is under way any more."""
        wait([future for future, _ in self._pending], timeout_s)

    @property
    def may_be_committed(self) -> bool:
        """If this is False after a failure, no other backup uses its files."""
        return self._committing

    def mark(self, marker: str) -> None:
        """Add an empty file to the backup's folder, which its list does not name."""
        self._write(marker, b"")

    def add_rows(self, families: Mapping[str, int], source: Source, estimate: Callable[[], int]) -> Counter[int]:
        """Store the rows, as changes to an earlier backup if that pays, and return how many each family has.
        `estimate` returns their size, and is called only if the progress is reported."""
        chain, runs = self._choose_chain(source)
        expected = 0 if self._progress is None else estimate()

        def progress(done: int) -> None:
            if self._progress is not None:
                self._progress(done, max(expected, done))

        run = self._add_changes(source, chain, runs, progress) if chain else None
        if run is None:  # There is no usable parent, so all rows are stored.
            self._inherited = []
            self._parent_link = None
            self._files = []
            run = store_run(source.pages(), self._storage, parent=None, runs=[], store=self.add, progress=progress)
        self._about = {"families": dict(families), "salt": run.salt}
        self._about |= {"live_bytes": run.live_bytes, "row_bytes": run.row_bytes}
        self._checksum = run.checksum
        return run.keys

    def add(self, name: str, data: Buffer) -> None:
        """Begin to store a file in the background. This waits first if too much is under way."""
        size = memoryview(data).nbytes
        while self._pending and (
            len(self._pending) >= PENDING_FILES_MAX or size + sum(size for _, size in self._pending) > PENDING_BYTES_MAX
        ):
            self._finish_oldest()
        self._pending.append((self._ports.start_transfer(partial(self._store, name, [data], size)), size))

    def commit(
        self, seen: Sighting, created_ms: int, *, cluster_now: int = 0, keys: int = 0, is_exact: bool = False
    ) -> Created:
        """Make the backup of the snapshot `seen` visible, and warn the user if it is not the source's newest.

        For a cluster, `cluster_now` is a timestamp that it issued after `__enter__`. `is_exact` says that only a write
        can have changed the rows, because none expires.
        """
        self._finish_all()

        # 1. Find its history.
        seen = seen._replace(lost_from=self.lost_from, read_position=self.read_position)
        seen = seen._replace(checksum=self._checksum if is_exact else 0, clock_ahead_ms=self._clock_ahead_ms)
        history = place(self._histories, seen)

        # 2. Store the list. It names the parent's list instead of the inherited files.
        links = () if self._parent_link is None else (self._parent_link,)
        position = "timestamp" if seen.kind == "cluster" else "sequence"
        fields: dict[str, Any] = {**self._about, position: seen.identity.position}
        fields |= {"name": self._name, "private": self._private, "digest": seen.digest, "keys": keys}
        epoch = self._epoch(seen.kind, history.id, cluster_now)
        listed = Backup(self.id, created_ms, seen.kind, (*links, *self._files), epoch=epoch, history=history, **fields)
        data = encode_backup(listed)
        self._store(BACKUP_FILE, [data], len(data))

        # 3. Commit. A prune may take the backup for dead at any time, so that is checked before and after.
        self._check_folder()
        self._committing = True
        self._write(COMMITTED, b"")
        self._check_folder()
        backup = replace(listed, files=(*self._inherited, *links, *self._files))
        self._warn(backup)
        return Created(backup, sum(file.path.startswith(self.id) for file in backup.files), backup.new_bytes)

    def _warn(self, backup: Backup) -> None:
        """Tell the user if a restore without options would not give this backup's history."""
        histories = self._histories.with_backup(backup)
        own, current = histories.get(backup.history_id), histories.current()
        assert own is not None
        others = " and ".join(describe(other) for other in current if other is not own)
        if any(histories.outdates(other, own) for other in current):
            self._say(f"warning: this database is stale, so a restore of {self._name} gives {others} instead")
        elif len(current) > 1:
            self._say(
                f"warning: this is {describe(own)}, but {others} has gone on too. A restore of {self._name} needs "
                "--history ID, until you remove one of them: nokv backup prune REPOSITORY --history ID"
            )
        elif self._histories.get(own.id) is None and own.lineage.forks and own.lineage.forks[-1].reason != RESTORE:
            # This is said once, by the first backup of a history. Whoever has restored a state has chosen it.
            before = self._histories.current()
            for other in histories.left_behind(own):
                if any(one.id == other.id for one in before):
                    self._say(
                        f"warning: this database lacks writes of {describe(other)}, but a restore of {self._name} "
                        "gives this one from now on. --history chooses"
                    )

    def _epoch(self, kind: str, history_id: str, cluster_now: int) -> int:
        """Return the backup's *epoch*. The backups of a source are sorted by epoch first, and then by timestamp."""
        earlier = self.catalog.sources(self.catalog.committed()).get(self._name)

        # A directory or etcd is backed up as it is now, so each backup gets a higher epoch than the one before. The
        # time in the id is the minimum, because it also exceeds the times of backups whose lists cannot be read now.
        if kind != "cluster":
            return max(self._id_ms, earlier[-1].epoch + 1 if earlier else 0)

        # A cluster can be backed up as of a past time, so its backups share an epoch and their timestamps order them.
        if not earlier:
            return 0

        # A cluster's timestamps never fall. If the previous backup is ahead of this cluster, or is of another kind, a
        # new cluster has taken over the source's name. Its timestamps are not comparable, so a new epoch begins.
        own = [backup for backup in earlier if backup.history_id == history_id]
        previous = (own or earlier)[-1]
        is_replaced = not own or previous.source != kind or previous.timestamp > cluster_now
        return earlier[-1].epoch + 1 if is_replaced else previous.epoch

    # -- building on an earlier backup --------------------------------------------------------------------------------
    def _may_share(self, backup: Backup) -> bool:
        """Return True if this backup may use the files of an earlier one."""
        return not self._full and backup.format >= RUNS_FORMAT and backup.private == self._private

    def _choose_chain(self, source: Source) -> tuple[list[Backup], list[RunKeys]]:
        """Return the backups whose runs this one builds on, and these runs. All their files can be read now."""
        earlier = self.catalog.sources().get(self._name)
        chain = self.catalog.chain(earlier[-1]) if earlier and self._may_share(earlier[-1]) else []
        if chain:
            chain = chain[: runs_to_keep(chain)]
        if not chain:
            return [], []

        # If most of the stored rows are outdated, storing all rows again is cheaper than storing the changes.
        runs = read_runs(self._storage, chain[-1])
        with contextlib.suppress(Corruption, OSError, Archived, NotAllowed):  # the steps below meet and report it again
            if is_mostly_stale(chain[-1], runs, source):
                return [], []
        usable = self._usable_runs(chain[-1])
        return chain[:usable], runs[:usable]

    def _usable_runs(self, parent: Backup) -> int:
        """Return the number of the parent's runs, counted from the oldest, whose files are all intact."""
        files = [file for file in parent.files if file.run is not None]
        # The catalog may have read the lists long ago. A bucket, which reports checksums, keeps them from decaying.
        if any(file.etag for file in files):
            files = [file for file in files if file not in parent.links]
        else:
            files.append(replace(self.catalog.lists[parent.id], name=run_file(parent.runs - 1, "json")))
        for start in range(0, len(files), PROBES_MAX):
            batch = files[start : start + PROBES_MAX]
            for file, probe in [(file, self._ports.start_transfer(partial(self._is_usable, file))) for file in batch]:
                if not result_of(probe):
                    self._say(f"{file.path} is damaged or cannot be read, so its rows are stored again")
                    return file.run or 0
        return parent.runs

    def _is_usable(self, file: BackupFile) -> bool:
        try:
            return holds(self._storage, file)
        except OSError, Archived, NotAllowed:  # for example, it is encrypted with a key that has been disabled
            return False

    def _add_changes(
        self, source: Source, chain: list[Backup], runs: list[RunKeys], progress: Callable[[int], None]
    ) -> Run | None:
        """Store the changes since the last backup of `chain`. Return None if its files turn out to be damaged."""
        parent = chain[-1]
        parent_run = len(chain) - 1  # runs are numbered from 0
        self._parent_link = replace(self.catalog.lists[parent.id], name=run_file(parent_run, "json"))
        self._inherited = [file for file in parent.files if file.run is not None]
        try:
            return store_run(source.pages(), self._storage, parent, runs, self.add, progress)
        except (Corruption, Archived) as error:  # if the source is damaged, storing all rows fails as well
            self._say(f"the changes could not be found, so all rows are stored again: {error}")
        self._finish_all()
        return None

    # -- files --------------------------------------------------------------------------------------------------------
    def _check_folder(self) -> None:
        """Raise PreconditionFailed if a prune has taken this backup for dead."""
        written = set(self._written)
        names = {stored.path.removeprefix(f"{self.id}/") for stored in self._storage.list(self.id)}
        self._last_listing = names
        if names & {ABANDONED, PRUNED} or not names >= written:
            raise PreconditionFailed(f"backup {self.id} was pruned while it was being made", hint="make another one")

    def _finish_all(self) -> None:
        while self._pending:
            self._finish_oldest()

    def _finish_oldest(self) -> None:
        oldest, _ = self._pending[0]
        file = result_of(oldest)
        self._pending.popleft()
        self._files.append(file)
        if file.path.startswith(self.id):
            self._say_file(f"copied {file.name}, {file.size:,} bytes")

    def _store(self, name: str, content: list[Buffer], size: int) -> BackupFile:
        """Store a file and read it back, or share an earlier backup's copy. Return its entry for the backup's list.

        The data is taken out of the list `content`, so that its memory is free before the file is read back."""
        sha256 = hashlib.sha256(content[0]).hexdigest()
        if (known := self._known.get(sha256)) is not None and self._is_usable(known):
            return replace(known, name=name)
        file = BackupFile(name, f"{self.id}/{name}", size, sha256)
        self._write(name, content.pop())
        try:
            deque(read_checked(self._storage, file), maxlen=0)  # reading it to its end checks it
        except Corruption:
            self._check_folder()  # a prune may have deleted it
            raise Corruption("the repository returned other bytes than it was given", path=file.path) from None
        return replace(file, etag=self._storage.etag(file.path) or "")

    def _write(self, name: str, data: Buffer) -> None:
        write_once(self._storage, f"{self.id}/{name}", data, private=self._private)
        self._written.append(name)
