"""Joining and leaving a shared directory, through its folder `shared/`. See docs/internals/formats/shared.md.

Every member has a shared lock on the directory and on LOCK. That keeps out an open without `shared=True`, even while
there is no maintainer. Members join and leave one at a time, under a lock on the folder, the *gate*. The first member
creates a new control page, so files that a crash or a copy left in the folder are never trusted. A user's own folder of
this name is used as it is: its files and its permissions stay.

A network file system forwards the lock of a file to its server, but not that of a directory. So a member that is the
first by the directory's lock must also be the first by that of LOCK. Otherwise another machine has the directory, and
the two would not see each other's mapped pages.
"""

import contextlib
import enum
import errno
import fcntl
import os
import stat
import struct
import time
from collections.abc import Callable, Iterator

from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.disk import Directory, LogMap, inherit, may_chown, overwrite_in_place
from nokv._ext.shared.controlpage import ControlPage, Descriptor
from nokv.engine.directory.ancestry import Recorder
from nokv.engine.directory.checks import LOCK_FILE
from nokv.engine.directory.contents import SHARED_DIRECTORY, SHARED_FILES, SHARED_MAGIC, SHARED_MODES, own_shared_files
from nokv.engine.directory.lock_owner import refusal
from nokv.engine.shared.orphans import reap_helpers
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles, is_linked_lock
from nokv.env.locks import collector_paused
from nokv.env.ownership import in_the_way
from nokv.env.signals import finish_first
from nokv.errors import Busy, Closed, Corruption, Locked, NoKVError, NotSupported, ReadOnly, UsageError

PAGE_FILE, SOCKET = SHARED_FILES
PAGE_BYTES = 4096
MAGIC = SHARED_MAGIC
TIMEOUT_S = 30.0  # how long to wait for a process that shows no sign of life
DYING_S = 1.0  # an exiting process loses its slot and its lock of the directory at slightly different times
STOPPED_S = 0.5  # a helper that is silent for this long is sent SIGCONT
WORKERS_S = 2.0  # how long a close waits for the processes that have locked KEPT_BYTE, which may be stopped or busy
PAUSE_S = 0.005  # the pause between two attempts to get a lock
CLOSE_PAUSE_S = 0.001  # the shorter pause with which a close polls for the helper's end

# A process tells the others about its state by locking one of these bytes of the control page's file.
CLOSING_BYTE = 1  # a member waits for the helper's close
WATCHING_BYTE = 2  # a watcher needs the log
SENT_BYTE = 3  # a member's handle has been pickled
KEPT_BYTE = 4  # a process keeps an unpickled handle for later tasks
PLAIN_CACHE_BYTE = 5  # a member uses a cache that is still in the plain family

FOLDER = os.O_RDONLY | os.O_DIRECTORY  # the flags for opening a directory


def _header(version: int) -> bytes:
    """Return the start of a control page: the magic, the version, and a checksum of both."""
    head = MAGIC + struct.pack("<I", version)
    return head + struct.pack("<I", crc32c(head))


HEADER = _header(2)


class Word(enum.IntEnum):
    """The indexes of the control page's words, as in `Words` of controlpage.pxd.

    A *slot* identifies a member by a locked byte of the page's file. docs/internals/formats/shared.md has more."""

    LOCK = 8  # the slot that may append now, or 0
    SEQUENCE = 9  # the newest operation in the log
    END = 10  # where the next record goes in the active segment
    PENDING = 11  # where the record ends that is being written
    EPOCH = 12  # rises whenever members must map the active segment again
    OPEN = 13  # 0 while only the maintainer may touch the log
    MANIFEST = 14  # rises when the manifest has changed
    SYNC_WANTED = 15  # the sequence of the last write that wants a background sync
    SEGMENT = 16  # the number of the active segment, or 0 before the recovery
    CAPACITY = 17  # the size of that segment
    SETTLED = 18  # the epoch in which all older segments are known to be on disk
    FAILED = 19  # 1 after a failed write or sync
    NAMES = 20  # rises when the families may have changed
    TERM = 21  # how many maintainers there have been
    MAINTAINER = 22  # the process id of the last one
    HEARTBEAT = 23  # rises while the maintainer works on a request
    HELPER = 26  # the MaintainerKind
    STARTING = 27  # the time in ms at which a member last announced that it is starting a helper
    RESERVED = 28  # the slot of the only member that may append, or 0
    RETIRED = 29  # 1 if a cache has replaced this database
    TERMINATED = 30  # the time in ms at which a helper last got SIGTERM
    CLOSED = 31  # the epoch in which a maintainer has synced everything and closed
    PACE = 32  # the delay in nanoseconds for each KiB of log
    DUE = 33  # the time at which the delays that PACE imposes on the writes so far have passed
    CLAIMS = 34  # the version of the claims (claims.py), or 0 if there are none


def check_header(data: bytes, path: str) -> None:
    """Raise Corruption or NotSupported unless `data` is a control page that this version can use."""
    hint = "close the directory in all processes, and open it again"
    version = int.from_bytes(data[len(MAGIC) : len(MAGIC) + 4], "little")
    if len(data) < PAGE_BYTES or not data.startswith(_header(version)):
        raise Corruption("the control page of the shared directory is damaged", path=path, hint=hint)
    if not data.startswith(HEADER):
        raise NotSupported(f"{path} is shared by processes of a release that cannot run beside this one", hint=hint)


def retire(page: ControlPage) -> bool:
    """Make all reads and writes fail from now on. Return True once all appends and the maintainer have ended."""
    page[Word.RETIRED] = page[Word.FAILED] = 1
    page.count(Word.MANIFEST)  # every read then takes the slow path, which looks at RETIRED
    page.wake()
    page.timeout_s = DYING_S
    with contextlib.suppress(OSError, NoKVError):  # a process is stopped, or another thread has closed the page
        page.position()  # this waits for the lock
        for _ in range(int(DYING_S / PAUSE_S)):
            if not page.has_maintainer():
                return True
            time.sleep(PAUSE_S)
    return False


def try_lock(descriptor: Descriptor, kind: int) -> bool:
    """Take a shared or exclusive `flock` without waiting. Return False if another process is in the way."""
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


class Folder:
    """The locks and the control page of one member. `files` has the directory open, so it may be renamed. `path` is
    used in messages.

    Raises Locked if the directory is open without `shared` or is shared by another user. Also raises Busy and
    OSError."""

    def __init__(self, files: OsFiles, path: str, *, helper: bool = False) -> None:
        self._is_helper = helper
        self.directory = files.held_directory()
        self.path = path
        self._files = files
        self.is_copy = False  # the handle was unpickled from another process; see workers.py
        self._sent: Descriptor | None = None  # has the lock on SENT_BYTE
        self._locks: list[Descriptor] = []  # on the directory, and on LOCK
        self._is_shared_elsewhere = False  # the last attempt has met the members of another machine

        # A process that is exiting may still have the directory locked, so a refusal counts only if it lasts.
        for _ in range(int(DYING_S / PAUSE_S)):
            with self._gate(TIMEOUT_S), contextlib.ExitStack() as undo:
                undo.callback(self._remove_if_empty)
                undo.callback(self._unlock)
                self.inside = Directory(f"{path}/{SHARED_DIRECTORY}", self.directory, SHARED_DIRECTORY)
                if (page := self._join()) is not None:
                    self.page = page
                    undo.pop_all()
                    return
            time.sleep(PAUSE_S)
        if self._is_shared_elsewhere:
            raise Locked(
                f"{path} is open with shared=True on another machine, or through another mount",
                hint="only the processes of one machine can share a directory; for several, serve it with nokv grpc",
            )
        raise refusal(path, shared=True)

    def _join(self) -> ControlPage | None:
        """Lock the directory and return the control page. Return None if a process that is not a member has the
        directory."""
        self._is_shared_elsewhere = False
        helper_page = self._helper_slot() if self._is_helper else None

        # 1. Lock the directory. Only the first member can get the exclusive lock, which it then makes a shared one.
        directory = Descriptor(self.directory.fd, ".", FOLDER)
        self._locks.append(directory)
        is_first = not self._is_helper and try_lock(directory, fcntl.LOCK_EX)
        if not try_lock(directory, fcntl.LOCK_SH):
            return None
        if not self._share_lock_file(is_first=is_first):
            return None

        # 2. Take a slot. If another process has the shared lock but no slot is taken, that process is not a member.
        if helper_page is not None:
            return helper_page
        if is_first:
            self._make_page()
        with contextlib.suppress(FileNotFoundError):
            page = self._map_page()
            if is_first or page.has_others():
                return page
        return None

    def _share_lock_file(self, *, is_first: bool) -> bool:
        """Take the shared lock on LOCK. Return False if a process that is not a member on this machine has it."""
        at = self.directory.fd
        with contextlib.suppress(FileNotFoundError):
            if is_first and is_linked_lock(os.lstat(LOCK_FILE, dir_fd=at)):  # a copy must not share our lock
                os.unlink(LOCK_FILE, dir_fd=at)
        if not is_first and not os.access(LOCK_FILE, os.F_OK, dir_fd=at):
            return True  # It has been removed, and the other members would mistake a new one for a restored backup.
        try:
            lock = Descriptor(at, LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_EXCL)
            self._locks.append(lock)
            inherit(lock.fileno(), self.directory, LOCK_FILE)
        except FileExistsError:
            lock = Descriptor(at, LOCK_FILE, os.O_RDWR)
            self._locks.append(lock)

        # No member on this machine precedes the first one, so a shared lock that it meets is another machine's.
        has_others = is_first and not try_lock(lock, fcntl.LOCK_EX)
        may_share = try_lock(lock, fcntl.LOCK_SH)
        self._is_shared_elsewhere = has_others and may_share
        if has_others or not may_share:
            return False
        self._files.watch_lock(LOCK_FILE, lock.fileno())
        return True

    def _helper_slot(self) -> ControlPage:
        """Take the slot of a helper process. Raise Closed if all members have ended while the helper was starting.

        The slot comes before the directory's lock. A process that opens the directory without `shared` therefore either
        sees the slot and waits for the helper, or the helper leaves without touching the directory."""
        page = self._map_page()
        if not page.descriptor.sees_members():
            page.descriptor.close()
            raise Closed(f"{self.path} is not shared any more")
        return page

    @property
    def is_removed(self) -> bool:
        """Whether the control page's file has been removed, and with it the way to the maintainer."""
        with contextlib.suppress(OSError):  # this member has left
            return not os.fstat(self.page.descriptor.fileno()).st_nlink
        return False

    @property
    def has_left(self) -> bool:
        return self.page.descriptor.fileno() < 0

    @property
    def has_lost_page(self) -> bool:
        """Whether this process no longer sees the control page, because of damage or because a store was refused."""
        return self._map[: len(HEADER)] != HEADER

    def check_page(self) -> None:
        """Raise ReadOnly if the database has been retired, and Corruption if the control page has been damaged. A page
        whose file was cut short reads as zeros."""
        if self.has_lost_page:
            check_header(os.pread(self.page.descriptor.fileno(), PAGE_BYTES, 0), self.path)
            # The file is intact, so a full disk has refused a store, and this process has lost the page.
            cause = os.strerror(errno.ENOSPC)
            message = f"{self.path}: the control page cannot be written: {cause}"
            hint = "close it in all processes; free some space, or open it without shared=True and delete data"
            raise ReadOnly(message, cause=cause, hint=hint)
        if self.page[Word.RETIRED]:
            raise ReadOnly(f"{self.path} has been replaced", hint="close it, and open it again")

    def _unlock(self) -> None:
        while self._locks:
            self._locks.pop().close()

    @contextlib.contextmanager
    def _gate(self, timeout_s: float) -> Iterator[None]:
        """Create the folder if necessary and lock it, so that no other process joins or leaves during the block."""
        at = self.directory.fd
        for _ in range(int(timeout_s / PAUSE_S)):
            if not self._is_helper:
                self._make_folder()
            with contextlib.ExitStack() as stack:
                try:
                    self._own_folder()
                    gate = Descriptor(at, SHARED_DIRECTORY, FOLDER | os.O_NOFOLLOW)
                    stack.callback(gate.close)
                    is_locked = try_lock(gate, fcntl.LOCK_EX)
                    # The lock is worthless if the folder has been removed and created again since it was opened.
                    passed = is_locked and os.path.samestat(os.fstat(gate.fileno()), self._own_folder())
                except FileNotFoundError:  # the last member has just removed it
                    if self._is_helper or not os.fstat(at).st_nlink:  # or the whole directory is gone
                        raise
                    continue
                if passed:
                    yield
                    return
            time.sleep(PAUSE_S)
        raise Busy(f"{self.path}: a process has stopped while it opened or closed it", hint="continue or end it")

    def _make_folder(self) -> None:
        # It exists already, or the last member has just removed it again.
        with contextlib.suppress(FileExistsError, FileNotFoundError):
            os.mkdir(SHARED_DIRECTORY, 0o700, dir_fd=self.directory.fd)
            with contextlib.closing(Descriptor(self.directory.fd, SHARED_DIRECTORY, FOLDER | os.O_NOFOLLOW)) as made:
                self.admit(".", made.fileno(), 0o700)

    def _own_folder(self) -> os.stat_result:
        """Return the status of the folder. Raise unless it is a real directory that this user may share."""
        folder = os.lstat(SHARED_DIRECTORY, dir_fd=self.directory.fd)
        if not stat.S_ISDIR(folder.st_mode):
            raise in_the_way(f"{self.path}/{SHARED_DIRECTORY}")
        outer, user = os.fstat(self.directory.fd), os.geteuid()
        is_of_group = folder.st_gid == outer.st_gid and outer.st_mode & folder.st_mode & stat.S_IWGRP
        root_joins_owner = user == 0 and folder.st_uid == outer.st_uid
        if folder.st_uid != user and not is_of_group and not root_joins_owner:
            raise Locked(
                f"{self.path} is shared by processes of another user ({folder.st_uid})",
                hint="run as that user, or make the directory writable for a common group before it is opened; "
                f"if none of them runs any more, move {self.path}/{SHARED_DIRECTORY} away",
            )
        return folder

    def admit(self, name: str, at: int, mode: int) -> None:
        """Give a file that we created to the directory's owner, and to its group if the group may write the
        directory."""
        outer = os.fstat(self.directory.fd)
        own = os.stat(name, dir_fd=at, follow_symlinks=False)
        user = own.st_uid if os.geteuid() else outer.st_uid  # only root can give a file away
        in_group = own.st_gid == outer.st_gid
        if (own.st_uid != user or not in_group) and may_chown():
            with contextlib.suppress(PermissionError):  # another member owns it, or we are not in the group
                os.chown(name, user, outer.st_gid, dir_fd=at, follow_symlinks=False)
                in_group = True
        if in_group and outer.st_mode & stat.S_IWGRP:
            mode |= mode >> 3  # the group gets the owner's permissions
        with contextlib.suppress(PermissionError):
            os.chmod(name, mode, dir_fd=at)

    def _make_page(self) -> None:
        """Replace what earlier members have left in the folder by a new control page."""
        self._empty()
        folder = f"{self.path}/{SHARED_DIRECTORY}"
        for name in self._files.listdir(folder):
            if name in SHARED_FILES:  # `_empty` has left it, so it is the user's file
                raise in_the_way(f"{folder}/{name}")
        with open(os.open(PAGE_FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=self.inside.fd), "wb") as file:
            overwrite_in_place(file.fileno())
            file.write(HEADER.ljust(PAGE_BYTES, b"\0"))
        self.admit(PAGE_FILE, self.inside.fd, 0o600)

    def open_page(self) -> Descriptor:
        """Return another descriptor of the control page's file, for locks of its own."""
        descriptor = Descriptor(self.inside.fd, PAGE_FILE, os.O_RDWR)
        if not os.path.sameopenfile(descriptor.fileno(), self.page.descriptor.fileno()):
            raise OSError(errno.ESTALE, "the directory's files were replaced while it was open", PAGE_FILE)
        return descriptor

    def _map_page(self) -> ControlPage:
        """Map the control page, and take a slot in it."""
        descriptor = Descriptor(self.inside.fd, PAGE_FILE, os.O_RDWR)
        check_header(os.pread(descriptor.fileno(), PAGE_BYTES, 0), self.path)
        self._map = memoryview(LogMap(self.path, PAGE_BYTES, False, self.inside, PAGE_FILE))
        return ControlPage(self._map, descriptor, self.path, TIMEOUT_S, self._is_helper)

    def claim(self) -> ControlPage | None:
        """Become the maintainer, and return a control page with a slot for that role. Return None if another process
        was faster."""
        page = ControlPage(self._map, self.open_page(), self.path, TIMEOUT_S, self._is_helper)
        return page if page.claim() else None

    def mark_sent(self) -> None:
        """Let other processes keep their unpickled handles until this member leaves. Copies do not keep each other."""
        if self._sent is None and not self.is_copy:
            with contextlib.suppress(OSError):  # the receivers then open the directory for each task
                self._sent = sent = self.open_page()
                sent.mark(SENT_BYTE)

    def _await_workers(self) -> None:
        """End `mark_sent`. If no other sender is left, wait until the receivers have dropped their idle handles."""
        if self._sent is None:
            return
        self._sent.close()
        descriptor = self.page.descriptor
        with contextlib.suppress(OSError):  # a fork has closed the descriptor
            for _ in range(int(WORKERS_S / PAUSE_S)):
                if descriptor.is_marked(SENT_BYTE) or not descriptor.is_marked(KEPT_BYTE):
                    return
                time.sleep(PAUSE_S)

    def leave(self, continue_helper: Callable[[], object]) -> None:
        """Release the locks. The last member then waits until the helper has closed the engine, and calls
        `continue_helper` if that takes long. The last process removes the folder. If that fails, the folder stays as it
        would after a crash."""
        with contextlib.ExitStack() as stack:
            # 1. Tell the helper that this member closes, and was not killed. It then closes the engine properly.
            closing = None
            if not self._is_helper:
                with contextlib.suppress(OSError):
                    closing = self.open_page()
                    stack.callback(closing.close)  # On Python 3.15, `enter_context` would import `inspect`.
                    closing.mark(CLOSING_BYTE)

            # 2. Give up the locks and the slot.
            try:
                self._await_workers()
            finally:
                finish_first(self._release)

            # 3. The program may copy or open the directory next, so the last member waits for the helper's end.
            with contextlib.suppress(OSError):
                helper_pid = 0  # the helper whose end this member has waited for, if any
                if closing is not None and _outlive_helper(closing, continue_helper):
                    if os.fstat(closing.fileno()).st_nlink:  # the helper has died before it removed the folder
                        finish_first(self._release)
                    helper_pid = self.page[Word.MAINTAINER] if self.page[Word.HELPER] else 0
                reap_helpers(helper_pid)

    def _release(self) -> None:
        """Give up the directory, and remove the folder if no other process has it. The slot goes last, so a process
        that waits for the slot finds everything else done."""
        with self.exclusively() as has_gate:
            self._unlock()
            with contextlib.suppress(OSError), contextlib.ExitStack() as locks:
                if has_gate:
                    is_last = self._lock_alone(".", FOLDER, locks) and self._lock_alone(LOCK_FILE, os.O_RDWR, locks)
                    if is_last:
                        self._end_stretch()
                        self._empty()
                    self._remove_if_empty()
            self.page.descriptor.close()

    def _end_stretch(self) -> None:
        """Record the end of the members' writes, unless the control page may be wrong about it."""
        page = self.page
        if self.has_left or self.has_lost_page or self.is_removed or page[Word.FAILED]:
            return
        if page[Word.SEGMENT] and page[Word.END] == page[Word.PENDING]:
            Recorder(self._files, self.path, SystemClock()).end(page[Word.SEQUENCE])

    def _lock_alone(self, name: str, flags: int, locks: contextlib.ExitStack) -> bool:
        """Lock a file until `locks` is closed. Return False if another process has locked it."""
        try:
            descriptor = Descriptor(self.directory.fd, name, flags)
        except FileNotFoundError:
            return True
        locks.callback(descriptor.close)
        return try_lock(descriptor, fcntl.LOCK_EX)

    @contextlib.contextmanager
    def exclusively(self) -> Iterator[bool]:
        """Keep other processes from joining and leaving during the block, and yield True. Yield False if the folder is
        gone or a stopped process has locked it."""
        with collector_paused, contextlib.ExitStack() as stack:
            gate = self._gate(DYING_S)
            try:
                gate.__enter__()  # On Python 3.15, `enter_context` would import `inspect`.
            except OSError, Busy, Locked, UsageError:
                locked = False
            else:
                stack.callback(gate.__exit__, None, None, None)
                locked = True
            yield locked

    def _empty(self) -> None:
        """Remove NoKV's files from the folder."""
        for name in own_shared_files(self._files, f"{self.path}/{SHARED_DIRECTORY}"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(name, dir_fd=self.inside.fd)

    def _remove_if_empty(self) -> None:
        """Remove the folder if it is empty, and its mode shows that NoKV has created it."""
        with contextlib.suppress(OSError):
            if os.lstat(SHARED_DIRECTORY, dir_fd=self.directory.fd).st_mode & 0o777 in SHARED_MODES:
                os.rmdir(SHARED_DIRECTORY, dir_fd=self.directory.fd)


def _outlive_helper(descriptor: Descriptor, continue_helper: Callable[[], object]) -> bool:
    """Wait while a helper is the only process left. Return True if none is left."""
    for pauses in range(1, int(TIMEOUT_S / CLOSE_PAUSE_S)):
        if descriptor.sees_members():
            return False
        if not descriptor.sees_helper():
            return True
        if pauses % round(STOPPED_S / CLOSE_PAUSE_S) == 0:  # it may have been stopped
            continue_helper()
        time.sleep(CLOSE_PAUSE_S)
    return False
