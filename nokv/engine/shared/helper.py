"""The helper process: it runs the maintainer and nothing else, so no member depends on another member's GIL or state.

It inherits a descriptor of the directory, and reports its start on standard output, which is a socket. It
ends with the last member. If that member closes, the helper closes the engine while the member waits. If it was killed,
the helper exits at once, which leaves the directory as the death of all processes does.

On SIGTERM it closes the engine and ends, and the next write starts another helper. It does not end for lack of work:
a close discards the log from which watchers resume, and a deployment may have removed the code for a successor.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members. They all map the *control page* (`folder.page`). A member's *slot* is the byte of that page's
file which it keeps locked while it is open.
"""

import contextlib
import json
import os
import resource
import signal
import threading
import time
from functools import partial
from typing import NoReturn

from nokv._ext.shared.controlpage import Descriptor
from nokv.engine.options import make_options
from nokv.engine.shared.arguments import MaintainerKind, Setup
from nokv.engine.shared.folder import CLOSING_BYTE, Folder, Word
from nokv.engine.shared.launch import LIMITS, is_limited
from nokv.engine.shared.member import Member
from nokv.engine.shared.orphans import name_helper
from nokv.engine.shared.requests import encode, encode_error
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles
from nokv.env.threads import ShieldedThread

STOPPING_S = 120.0  # a service manager waits about this long between its SIGTERM and its SIGKILL
POLL_S = 0.5


def main(directory: int, settings: str) -> NoReturn:
    """Run the helper process. `directory` is the inherited descriptor, and `settings` the JSON from launch.py."""
    # 1. Become independent of the output, the signals and the limits of the member that has started this process.
    report = partial(_report, os.dup(1))  # keep the socket under another descriptor than standard output
    os.dup2(2, 1)  # Standard error is the null device. Nothing that is printed may reach the socket.
    name_helper()
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # for all threads; one of them waits for it
    _lift_limits()
    report(encode("begun"))

    # 2. Join the directory, which claims the maintainer's role if it is free.
    arguments = json.loads(settings)
    try:
        member = _join(directory, arguments["path"], arguments["options"])
        # On macOS, closing a descriptor waits for a thread that is blocked in a lock call on it. The thread that waits
        # for the members therefore gets a descriptor that no other thread closes.
        waiting = member.folder.open_page()
    except Exception as error:  # the member that started us raises it
        report(encode_error(error))
        os._exit(1)

    # 3. Arrange for the end, and wait for it. The member's thread does the work meanwhile.
    if member.maintainer is not None:
        ShieldedThread(target=_end_with_members, args=(member, waiting), name="nokv-end", daemon=True).start()
        ShieldedThread(target=_end_on_sigterm, args=(member,), name="nokv-end", daemon=True).start()
    else:
        member.leave()  # another helper was faster
    report(encode("ok", None))
    _end_with_stopped_starter(member, slot=arguments.get("slot", 0))
    while not member.has_left(threading.TIMEOUT_MAX):
        pass
    os._exit(0)


def _join(directory: int, path: str, options: dict[str, object]) -> Member:
    """Join as a member that runs the maintainer itself."""

    def exit_if_retired() -> bool:
        """End the process if a cache has replaced the database, or the control page is lost. Else return False."""
        if member.folder.page[Word.RETIRED]:  # a close would write into a directory that is being removed
            os._exit(0)
        if member.folder.has_lost_page:  # it may hold the page's lock, which only its end can release now
            os._exit(0)
        return False

    # Resolve `path` through the inherited descriptor, because the directory may have been renamed.
    os.fchdir(directory)
    files = OsFiles().hold(path, found_at=".")
    os.chdir("/")
    kind = MaintainerKind.LIMITED_HELPER if is_limited() else MaintainerKind.HELPER
    member = Member(Setup(path, files, SystemClock(), *make_options(options), in_process=True), exit_if_retired, kind)
    member.join()
    return member


def _end_on_sigterm(member: Member) -> None:
    """Wait for SIGTERM, record its time in milliseconds for the next helper, and leave."""
    signal.sigwait([signal.SIGTERM])
    member.folder.page[Word.TERMINATED] = time.monotonic_ns() // 1_000_000
    member.leave(wait=False)


def _end_with_stopped_starter(member: Member, slot: int) -> None:
    """Leave if the member that started this helper leaves shortly after a SIGTERM. It may belong to the service that is
    being stopped, whose manager would wait for this helper without signalling it."""
    page = member.folder.page
    if not slot or not page[Word.TERMINATED]:  # the starter is unknown, or no helper has had a SIGTERM
        return
    with contextlib.suppress(OSError):  # this helper is leaving
        while abs(time.monotonic() - page[Word.TERMINATED] / 1000) < STOPPING_S and not member.has_left(POLL_S):
            if not page.is_taken(slot):
                member.leave(wait=False)


def _end_with_members(member: Member, descriptor: Descriptor) -> None:
    """Wait until the last member has gone, and then leave."""
    outlive_members(member.folder, descriptor)
    if not member.folder.has_lost_page:
        member.leave(wait=False)  # This writes to the page, and may be the store that the disk refuses.
    if member.folder.has_lost_page:  # a close would need it, to wake the maintainer and to find the end of the log
        os._exit(0)


def outlive_members(folder: Folder, descriptor: Descriptor) -> None:
    """Return when the last member has closed, or exit if it was killed."""
    while True:
        descriptor.outlive_members()
        if descriptor.is_marked(CLOSING_BYTE):  # the last member is closing, and waits for this helper
            return
        with folder.exclusively():  # a closing member also removes its mark when it sees that another one has joined
            if not descriptor.sees_members() and not descriptor.is_marked(CLOSING_BYTE):
                os._exit(0)


def _lift_limits() -> None:
    """Drop the resource limits that were inherited from the member, as far as the system allows."""
    for limit in (*LIMITS, resource.RLIMIT_NOFILE):
        _soft, hard = resource.getrlimit(limit)
        for value in (hard, resource.RLIM_INFINITY):  # only a privileged process may go beyond the hard limit
            with contextlib.suppress(OSError, ValueError):
                resource.setrlimit(limit, (value, value))


def _report(descriptor: int, message: bytes) -> None:
    with contextlib.suppress(OSError):  # the member has ended meanwhile
        os.write(descriptor, message)
