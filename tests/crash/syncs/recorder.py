"""Records what each real sync of a process makes durable. All processes of a scenario append to one trace.

report_syncs.c calls `_on_sync` from the C library's functions, so the product runs unchanged, with its threads and its
mapped log. The folder must be on tmpfs, which does not reuse inode numbers.
"""

import contextlib
import ctypes
import errno
import fcntl
import json
import mmap
import os
import pickle
import sys
from typing import NamedTuple

VARIABLE = "SYNC_RECORDING"  # a folder with the library, the trace, and the recorded folder `disk`
FAILING = "FAILING_SYNC"  # a JSON list of (file, line): each sync that has all of these callers gets EIO
ROOT = 0  # stands for the inode of `disk`


class Event(NamedTuple):
    """A sync of `inode`, or a change of the promises."""

    names: dict  # the entries of each directory just before it: {inode: {name: inode}}
    promises: dict | None = None
    call: str = ""
    path: str = ""
    stack: tuple = ()  # (file, line) of each caller
    inode: int = -1
    size: int = 0
    start: int = 0
    end: int = 0
    data: bytes = b""  # the bytes from `start` to `end`, without trailing zeros
    has_failed: bool = False


def start():
    if os.environ.get("WITHOUT_SYNC"):
        import tests.crash.syncs.sites  # noqa: F401

    library = ctypes.CDLL(f"{os.environ[VARIABLE]}/report_syncs.so")
    ctypes.c_void_p.in_dll(library, "on_sync").value = ctypes.cast(_on_sync, ctypes.c_void_p).value


def promise(**promises):
    """Declare what must hold after a power loss from now on. A promise replaces that of its name, and None ends it."""
    with _trace() as trace:
        pickle.dump(Event(_steady(_names), promises), trace)


def read_trace(folder):
    with open(f"{folder}/trace", "rb") as trace:
        while trace.peek(1):
            yield pickle.load(trace)  # noqa: S301


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_char_p, ctypes.c_int, ctypes.c_size_t, ctypes.c_size_t)
def _on_sync(call, descriptor, address, length):
    start, source = 0, f"/proc/self/fd/{descriptor}"
    if descriptor < 0:
        source, start = _mapped_at(address)
    path = os.path.realpath(source)
    if not path.startswith(_disk()):
        return 0
    stack, frame = [], sys._getframe()
    while frame := frame.f_back:
        stack.append((frame.f_code.co_filename, frame.f_lineno))
    fails = FAILING in os.environ and all(tuple(caller) in stack for caller in json.loads(os.environ[FAILING]))
    with _trace() as trace, contextlib.suppress(FileNotFoundError):  # a mapped file may have been removed
        about = os.stat(source)
        inode = ROOT if path == _disk() else about.st_ino
        event = Event(_steady(_names), None, call.decode(), os.path.relpath(path, _disk()), tuple(stack), inode)
        if not os.path.isdir(source):
            end = min(start + length + -length % mmap.PAGESIZE, about.st_size) if descriptor < 0 else about.st_size
            with open(source, "rb") as file:
                data = _steady(lambda: os.pread(file.fileno(), end - start, start))
            event = event._replace(size=about.st_size, start=start, end=end, data=data.rstrip(b"\0"))
        pickle.dump(event._replace(has_failed=fails), trace)
    return errno.EIO if fails else 0


def _disk():
    return f"{os.environ[VARIABLE]}/disk"


@contextlib.contextmanager
def _trace():
    with open(f"{os.environ[VARIABLE]}/trace", "ab") as trace:
        fcntl.flock(trace, fcntl.LOCK_EX)
        yield trace


def _mapped_at(address):
    """Return the file that is mapped at this address, and the offset in it."""
    with open("/proc/self/maps") as maps:
        for line in maps:
            span, _, offset, *rest = line.rstrip("\n").split(maxsplit=5)
            low, high = (int(part, 16) for part in span.split("-"))
            if low <= address < high:
                return rest[-1], int(offset, 16) + address - low
    raise AssertionError("msync of an address that is not mapped")


def _steady(read):
    """Return the result of `read` once it has come twice in a row. Other threads may be changing what it reads."""
    found = read()
    while (again := read()) != found:
        found = again
    return found


def _names():
    names, folders = {}, [(ROOT, _disk())]
    for inode, path in folders:
        names[inode] = {}
        with contextlib.suppress(FileNotFoundError), os.scandir(path) as entries:
            for entry in entries:
                names[inode][entry.name] = entry.inode()
                if entry.is_dir(follow_symlinks=False):
                    folders.append((entry.inode(), entry.path))
    return names
