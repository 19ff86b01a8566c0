"""Finds out which process owns the lock of a directory, so that a refused open can name it or wait for it.

Processes that open a directory with shared=True are its *members*. Each locks a *slot* of the *control page*, a file in
the directory. They may start a *helper*, a process that does their background work and ends after the last of them.
"""

import contextlib
import fcntl
import os
from time import sleep

from nokv.engine.directory.contents import SHARED_DIRECTORY, SHARED_FILES
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.platform import LINUX
from nokv.errors import Locked

HELPER_END_S = 30.0  # the longest wait of `wait_for_helper`
DYING_S = 1.0  # how long an exiting process may keep its last locks, which the kernel releases one after the other
PAUSE_S = 0.002  # between two looks at the locks


def refusal(path: str, *, shared: bool = False) -> Locked:
    """Return the error for an open whose lock is taken. `shared` says that the open wanted to share the directory."""
    owner = owner_of(f"{path}/LOCK")
    which = f" (process {owner})" if owner else ""
    if shared:
        return Locked(
            f"{path} is in use by a program that does not share it{which}",
            hint="every process must open it with shared=True; close the other one, or look at it with read_only=True",
        )
    if is_shared(path):
        return Locked(f"{path} is open with shared=True{which}", hint="open it with shared=True here, too")
    if owner == os.getpid():
        return Locked(
            f"{path} is open in this process already",
            hint="use the existing handle, or close it first (a notebook cell that ran twice opened it twice); "
            "a close that Ctrl-C interrupted may still go on: close() again waits for it",
        )
    who = f"another process ({owner})" if owner else "another process, or twice in this one"
    return Locked(
        f"{path} is open in {who}",
        hint="close the other one, or look at it with read_only=True; for several writers, give each shared=True",
    )


def is_shared(path: str) -> bool:
    """Return True if processes have the directory open with shared=True. Their lock admits other shared locks."""
    if not os.path.isdir(f"{path}/{SHARED_DIRECTORY}"):
        return False
    wait_for_helper(path)
    return has_shared_lock(path)


def has_shared_lock(path: str) -> bool:
    """Return True if a process has a shared `flock` on `path`: an exclusive one fails, and a shared one succeeds."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        fill_standard_descriptors()
        fd = os.open(path, os.O_RDONLY)
        stack.callback(os.close, fd)
        stack.callback(fcntl.flock, fd, fcntl.LOCK_UN)  # the child of another thread may have a copy of `fd`
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return True
    return False


def wait_for_helper(path: str, members_s: float = 0.0) -> None:
    """Wait if all processes that shared the directory have ended, but their helper process has not noticed it yet.

    Also wait up to `members_s` for the members' slots. If a member is killed while it starts a helper, its child keeps
    the slot and the directory's lock until its exec."""
    page_name, _socket_name = SHARED_FILES
    page = f"{path}/{SHARED_DIRECTORY}/{page_name}"
    if not os.path.exists(page):
        return
    from nokv._ext.base.disk import Directory
    from nokv._ext.shared.controlpage import Descriptor

    with contextlib.suppress(OSError), contextlib.closing(Descriptor(Directory().fd, page, os.O_RDONLY)) as descriptor:
        dying_s = DYING_S
        # There are three cases, each with its own budget. Members are waited for during `members_s`, and a helper
        # without members until the loop ends. If both are gone, a lock that is left gets `dying_s` to go too.
        for _ in range(int(HELPER_END_S / PAUSE_S)):
            if descriptor.sees_members():
                if members_s <= 0:
                    return
                members_s -= PAUSE_S
            elif not descriptor.sees_helper():
                if dying_s <= 0 or not (has_shared_lock(path) or has_shared_lock(f"{path}/LOCK")):
                    return
                dying_s -= PAUSE_S
            sleep(PAUSE_S)


def owner_of(lock_file: str) -> int:
    """Return the id of the process that has locked this file, or 0 if it is unknown."""
    if not LINUX:
        return 0
    with contextlib.suppress(OSError, ValueError):
        found = os.stat(lock_file)
        # /proc/locks names a file as MAJOR:MINOR:INODE, with the first two in hexadecimal.
        device = f"{os.major(found.st_dev):02x}:{os.minor(found.st_dev):02x}:{found.st_ino}"
        with open("/proc/locks", encoding="ascii") as locks:
            for line in locks:
                _number, kind, _enforcement, _access, pid, file, *_ = line.split()
                if kind == "FLOCK" and file == device:
                    return max(int(pid), 0)  # the kernel shows 0 or less for a process that it cannot name
    return 0
