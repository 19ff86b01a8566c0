"""Decides what a closed or failing standard stream means for a command, and whom standard input is meant for."""

import errno
import io
import os
import select
import stat
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_SHELLS = (b"sh", b"ash", b"bash", b"dash", b"ksh", b"mksh", b"zsh")
_FORKED_WITHOUT_EXEC = 0x40  # a flag of a process in /proc/PID/stat

_output = 1  # the descriptor of standard output


class _Lossy(io.FileIO):
    """A file that drops what it cannot write."""

    def write(self, data: ReadableBuffer, /) -> int:
        whole = unwritten = memoryview(data).cast("B")
        with suppress(OSError):
            while unwritten and (count := super().write(unwritten)):
                unwritten = unwritten[count:]
        return len(whole)


def protect_standard_error() -> None:
    """Make writes to the process's standard error succeed, even if it is closed, full or a pipe without a reader.

    It carries only remarks. Losing one must neither stop the work nor change the exit code, which reports any error.
    Descriptor 2 must be open (`fill_standard_descriptors`)."""
    if sys.stderr is sys.__stderr__:  # Otherwise it is protected already, or the calling program has replaced it.
        encoding = None if sys.stderr is None else sys.stderr.encoding
        file = _Lossy(2, "w", closefd=False)
        sys.stderr = io.TextIOWrapper(file, encoding or "utf-8", "backslashreplace", line_buffering=True)


class _Closed(io.RawIOBase):
    """Stands for a standard output that was closed when the process began."""

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return 1

    def write(self, _data: ReadableBuffer, /) -> int:
        raise OSError(errno.EBADF, "standard output is closed, so the result cannot be printed")


def replace_closed_output() -> None:
    """Make printing raise OSError if standard output is closed. A command that prints nothing still succeeds."""
    if sys.stdout is None:
        sys.stdout = io.TextIOWrapper(_Closed(), "utf-8", write_through=True)


def shield_output_from(address: str) -> None:
    """If this is the address of a TiKV, give the results another descriptor, and make descriptor 1 a copy of 2.

    The package tikv-client writes its log to descriptor 1, where it would end up among exported rows."""
    global _output
    if address.startswith("tikv://") and isinstance(old := sys.stdout, io.TextIOWrapper) and old is sys.__stdout__:
        old.flush()
        _output = os.dup(1)  # It stays open until the process ends.
        sys.stdout = open(_output, "w", encoding=old.encoding, errors=old.errors, closefd=False)  # noqa: SIM115
        os.dup2(2, 1)


def output_descriptor() -> int:
    """Return the descriptor that a child process gets as its standard output."""
    return _output


def discard_output() -> None:
    """Send the rest of standard output nowhere, so that flushing it at the exit cannot fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), _output)


def is_output_unread() -> bool:
    """Return True if standard output is a pipe or a socket whose reader has closed it."""
    poll = select.poll()
    poll.register(_output, select.POLLOUT)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))


def is_input_a_script() -> bool:
    """Return True if standard input is the pipe from which a shell reads its commands, as in `cat script | bash`.

    The shell reads one line at a time, so the pipe holds the rest of the script. Without /proc, return False."""
    with suppress(OSError):
        ours = os.fstat(sys.stdin.fileno())
        pid = os.getppid()
        while not stat.S_ISREG(ours.st_mode) and os.path.samestat(ours, os.stat(f"/proc/{pid}/fd/0")):
            with open(f"/proc/{pid}/stat", "rb") as file:
                _state, parent, _group, _session, _terminal, _foreground, flags, *_ = (
                    file.read().rpartition(b")")[2].split()
                )
            # A subshell has its parent's arguments, but reads no commands.
            if not int(flags) & _FORKED_WITHOUT_EXEC and _reads_commands_from_input(pid):
                return not os.isatty(0)
            pid = int(parent)
    return False


def _reads_commands_from_input(pid: int) -> bool:
    """Return True if this process is a shell without a script file or -c, whose standard input is not redirected."""
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        program, *words = file.read().removesuffix(b"\0").split(b"\0")
    if os.path.basename(program).removeprefix(b"-") not in _SHELLS:
        return False
    letters = b""
    while words and words[0].startswith((b"-", b"+")):
        option = words.pop(0)
        if not option.startswith(b"--"):
            letters += option
            del words[: option.lower().count(b"o")]  # the name of a setting, as in -eo pipefail
    if b"c" in letters or (words and b"s" not in letters):
        return False
    # While `function <<< text` runs, the shell keeps its real input on another descriptor, which we do not inherit.
    kept = set(os.listdir(f"/proc/{pid}/fd")) - set(os.listdir("/proc/self/fd"))
    return not any(os.lstat(f"/proc/{pid}/fd/{number}").st_mode & stat.S_IRUSR for number in kept)
