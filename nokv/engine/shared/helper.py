"""The helper process: it runs the holder and nothing else, so no member depends on another member's GIL or state.

It inherits a descriptor of the directory, and reports its start on standard output, which is a socket. It
ends with the last member. If that member closes, the helper closes the engine while the member waits. If it was killed,
the helper exits at once, which leaves the directory as the death of all processes does.

On SIGTERM, and after a while without work, it closes the engine and ends. The next write starts another helper.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import signal
import threading
import time
from functools import partial
from typing import NoReturn

from nokv._ext.shared.controlpage import ControlPage, Descriptor
from nokv.engine.options import make_options
from nokv.engine.shared.arguments import HolderKind, Setup
from nokv.engine.shared.folder import CLOSING_BYTE, Folder, Word
from nokv.engine.shared.launch import LIMITS, is_limited
from nokv.engine.shared.member import Member
from nokv.engine.shared.orphans import name_helper
from nokv.engine.shared.requests import encode, encode_error
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles

__all__ = ["main"]

STOPPING_S = 120.0  # a service manager waits about this long between its SIGTERM and its SIGKILL
POLL_S = 0.5
# A helper ends after this long without work. Each later one of the same members waits twice as long, up to the maximum,
# so that occasional writes do not start an interpreter each.
IDLE_S, IDLE_DOUBLINGS_MAX = 6.0, 6


def main(directory: int, settings: str) -> NoReturn:
    report = partial(_report, os.dup(1))
    os.dup2(2, 1)  # That is the null device. Nothing that is printed may reach the socket.
    name_helper()
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # for all threads; one of them waits for it
    _lift_limits()
    report(encode("begun"))
    arguments = json.loads(settings)
    try:
        member = _join(directory, arguments["path"], arguments["options"])
    except Exception as error:  # the member that started us raises it
        report(encode_error(error))
        os._exit(1)
    if member.holder is not None:
        for wait in (_end_with_members, _end_on_sigterm):
            threading.Thread(target=wait, args=(member,), name="nokv-end", daemon=True).start()
    else:
        member.leave()  # another helper was faster
    report(encode("ok", None))
    _wait_until_unneeded(member, arguments.get("slot", 0))
    member.leave(wait=False)
    while not member.has_left(threading.TIMEOUT_MAX):
        pass
    os._exit(0)


def _join(directory: int, path: str, options: dict[str, object]) -> Member:
    def exit_if_retired() -> bool:
        if member.folder.page[Word.RETIRED]:  # a close would write into a directory that is being removed
            os._exit(0)
        return False

    os.fchdir(directory)
    files = OsFiles().hold(path, found_at=".")
    os.chdir("/")
    kind = HolderKind.LIMITED_HELPER if is_limited() else HolderKind.HELPER
    member = Member(Setup(path, files, SystemClock(), *make_options(options), in_process=True), exit_if_retired, kind)
    member.join()
    return member


def _end_on_sigterm(member: Member) -> None:
    signal.sigwait([signal.SIGTERM])
    member.folder.page[Word.TERMINATED] = time.monotonic_ns() // 1_000_000
    member.leave(wait=False)


def _wait_until_unneeded(member: Member, starter_slot: int) -> None:
    """Return when this helper has left or should leave: no member has written or asked for a while and the engine has
    nothing left to do, or its starter has been stopped."""
    page = member.folder.page
    idle_s_max = IDLE_S * 2 ** min(page[Word.TERM] - 1, IDLE_DOUBLINGS_MAX)
    idle_s, seen = 0.0, None
    while not member.has_left(POLL_S) and not _starter_was_stopped(page, starter_slot):
        # The holder counts heartbeats while it has a request.
        activity = page[Word.SEQUENCE], page[Word.MANIFEST], page[Word.BEAT]
        idle_s = idle_s + POLL_S if activity == seen else 0.0
        seen = activity
        holder = member.holder
        if idle_s >= idle_s_max and holder is not None and not holder.has_work():
            return


def _starter_was_stopped(page: ControlPage, slot: int) -> bool:
    """Return True if the member that started this helper has left shortly after a SIGTERM. It may belong to the service
    that is being stopped, whose manager would wait for this helper without signalling it."""
    if not slot or not page[Word.TERMINATED] or abs(time.monotonic() - page[Word.TERMINATED] / 1000) >= STOPPING_S:
        return False
    with contextlib.suppress(OSError):  # this helper is leaving
        return not page.is_taken(slot)
    return False


def _end_with_members(member: Member) -> None:
    outlive_members(member.folder, member.folder.page.descriptor)
    member.leave(wait=False)


def outlive_members(folder: Folder, descriptor: Descriptor) -> None:
    """Return when the last member has closed, or exit if it was killed."""
    while True:
        descriptor.outlive_members()
        if descriptor.is_marked(CLOSING_BYTE):
            return
        with folder.exclusively():  # a closing member also removes its mark when it sees that another one has joined
            if not descriptor.sees_members() and not descriptor.is_marked(CLOSING_BYTE):
                os._exit(0)


def _lift_limits() -> None:
    """Drop the resource limits that were inherited from the member, as far as the system allows."""
    for limit in (*LIMITS, resource.RLIMIT_NOFILE):
        for value in (resource.getrlimit(limit)[1], resource.RLIM_INFINITY):
            with contextlib.suppress(OSError, ValueError):
                resource.setrlimit(limit, (value, value))


def _report(descriptor: int, message: bytes) -> None:
    with contextlib.suppress(OSError):  # the member has ended meanwhile
        os.write(descriptor, message)
