"""Starts the helper process of a shared directory. helper.py is what it runs.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members. The *helper* is a process that does nothing but that. A *slot* is the number that identifies a
member.
"""

import contextlib
import fcntl
import json
import math
import os
import resource
import socket
import subprocess
import sys
import threading
import warnings
from collections.abc import Callable
from functools import partial

import nokv
import nokv.engine.shared.asking  # a deployment may remove NoKV's files before the first request to the helper
from nokv.engine.shared.arguments import Setup
from nokv.engine.shared.folder import TIMEOUT_S
from nokv.engine.shared.orphans import reap_helpers
from nokv.engine.shared.requests import HEARTBEAT_S, outcome, read_message
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.locks import interrupt_safe

ATTEMPTS = 2  # the first helper may have been killed while it started
FILES_MIN = 1024  # a process that may open fewer files counts as limited
LIMITS = (resource.RLIMIT_FSIZE, resource.RLIMIT_AS, resource.RLIMIT_DATA, resource.RLIMIT_CPU)

# The fork detaches the helper from the member, so that the member's `os.wait()` does not wait for it. The first string
# only labels the process in `ps`. The arguments are the directory's descriptor, the settings, and the import paths.
PROGRAM = (
    "'nokv helper'; import os, sys; os.fork() and os._exit(0); sys.path += sys.argv[3:]; "
    "from nokv.engine.shared.helper import main; main(int(sys.argv[1]), sys.argv[2])"
)

# The child of another thread's fork must not inherit the helper's ends of our pipes, or we would wait for that child.
_spawning = interrupt_safe(threading.RLock())
os.register_at_fork(before=_spawning.acquire, after_in_parent=_spawning.release, after_in_child=_spawning.release)


def is_limited() -> bool:
    """Return True if this process has hard resource limits that could keep a maintainer from doing its work."""
    if any(hard != resource.RLIM_INFINITY for _soft, hard in map(resource.getrlimit, LIMITS)):
        return True
    _soft, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 0 <= files_max < FILES_MIN  # RLIM_INFINITY may be negative


def start_helper(setup: Setup, waiting: Callable[[], object] = bool, slot: int = 0) -> bool:
    """Start a helper, and wait until it or another process is the maintainer. Raises what the helper's open raised.
    `waiting` is called ten times a second meanwhile. `slot` is that of the calling member.

    Return False, with a warning, if no helper can be started here."""
    reap_helpers()
    reason: object = "no Python interpreter was found"
    if (python := _interpreter()) is not None:
        for _ in range(ATTEMPTS):
            try:
                answer = _run(python, setup, waiting, slot)
            except (OSError, EOFError, RuntimeError) as error:
                reason = repr(error)
            else:
                outcome(answer)  # raises the error of the helper's open, if it had one
                return True
    message = f"{setup.path}: no helper process ({reason}), so other processes may have to wait for this one"
    warnings.warn(message, RuntimeWarning, stacklevel=1)
    return False


def spawn_helper(setup: Setup, slot: int) -> bool:
    """Start a helper without waiting for it. Return False if that is not possible."""
    reap_helpers()
    if (python := _interpreter()) is None:
        return False
    try:
        _run(python, setup, waiting=None, slot=slot)
    except OSError, RuntimeError:  # `start_helper` reports it
        return False
    return True


def _run(python: str, setup: Setup, waiting: Callable[[], object] | None, slot: int) -> list[object]:
    """Start a helper process, and return its report about the open. Without `waiting`, return no report at once."""
    # 1. Build the command. -I and -S keep the environment and `site` out, so our import paths are passed along.
    options = setup.options._asdict() | setup.lsm_options._asdict()
    settings = json.dumps({"path": setup.path, "options": options, "slot": slot})
    paths = [os.path.dirname(nokv.__path__[0]), *(path for path in sys.path if os.path.isabs(path))]
    flags = ["-I", "-S", "-B"] if sys.dont_write_bytecode else ["-I", "-S"]
    command = [python, *flags, "-c", PROGRAM]
    environment = None
    if getattr(sys, "frozen", False):
        # The helper may outlive us, so it unpacks its own files. A fork would end the process that removes them again.
        command = ["/bin/sh", "-c", '"$@" &', "sh", python, "nokv helper"]
        environment = os.environ | {"PYINSTALLER_RESET_ENVIRONMENT": "1"}

    # 2. Start it, with a copy of the directory's descriptor, and a socket as its standard output.
    with contextlib.ExitStack() as stack:
        # The copy is numbered 3 or higher, so that it is none of the helper's standard streams.
        directory = fcntl.fcntl(setup.files.held_directory().fd, fcntl.F_DUPFD_CLOEXEC, 3)
        stack.callback(os.close, directory)
        arguments = [str(directory), settings, *paths]
        with _spawning:
            fill_standard_descriptors()
            ours, theirs = socket.socketpair()
            stack.enter_context(ours)
            with theirs:
                process = subprocess.Popen(
                    [*command, *arguments],
                    env=environment,
                    pass_fds=[directory],
                    stdin=subprocess.DEVNULL,
                    stdout=theirs.fileno(),
                    stderr=subprocess.DEVNULL,  # if it kept our pipe open, the reader of our output would block
                    start_new_session=True,  # Ctrl-C and Ctrl-Z are for the member
                )
        process.wait()  # only for the process that detaches the helper

        # 3. Read its two messages: that it has started, and the outcome of its open.
        if waiting is None:
            return []
        ours.settimeout(HEARTBEAT_S)
        read_message(partial(_receive, ours, waiting, TIMEOUT_S))
        return read_message(partial(_receive, ours, waiting, math.inf))  # a long log may take any time to recover


def _receive(connection: socket.socket, waiting: Callable[[], object], timeout_s: float, size: int) -> bytes:
    """Return up to `size` bytes, and call `waiting` at intervals until they come. Raises TimeoutError."""
    while timeout_s > 0:
        waiting()
        with contextlib.suppress(TimeoutError):
            return connection.recv(size)
        timeout_s -= HEARTBEAT_S
    raise TimeoutError("the helper does not start")


def _interpreter() -> str | None:
    """Return the path of a Python interpreter, or None. `sys.executable` is the application itself in a frozen program,
    and the server under uWSGI. With our hook for PyInstaller, the application can run as a helper."""
    if hasattr(sys, "_nokv_can_be_helper"):  # set by the hook, compat/pyinstaller/rthooks/pyi_rth_nokv.py
        return sys.executable
    installed = f"{sys.base_exec_prefix}/bin/python{sys.version_info.major}.{sys.version_info.minor}"
    candidates = () if getattr(sys, "frozen", False) else (sys.executable or "", installed)
    for path in candidates:
        if os.path.basename(path).lower().startswith("python") and os.access(path, os.X_OK):
            return path
    return None
