import errno
import os
import signal
import subprocess
import sys

import pytest

from nokv.local import processes


@pytest.fixture
def child() -> subprocess.Popen[bytes]:
    process = subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE)
    yield process
    process.kill()
    process.communicate()


def test_a_process_is_named_by_pid_and_start(child: subprocess.Popen[bytes]) -> None:
    identity = processes.identify(child.pid)
    assert identity
    assert processes.is_alive(child.pid, identity)
    assert processes.send_signal(child.pid, identity, signal.SIGKILL)
    assert processes.wait_gone(child.pid, identity, 10.0)
    assert not processes.is_alive(child.pid, identity)
    assert not processes.send_signal(child.pid, identity, signal.SIGKILL)


def test_a_recycled_pid_is_never_touched(child: subprocess.Popen[bytes]) -> None:
    assert not processes.send_signal(child.pid, "another boot:1", signal.SIGKILL)
    assert not processes.send_signal(child.pid, "", signal.SIGKILL)
    assert child.poll() is None


def test_nobody() -> None:
    assert processes.identify(0) == ""
    assert not processes.is_alive(0, "")


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EPERM])
def test_without_pidfds(child: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    """Old kernels have no pidfds, and some containers forbid them."""

    def refuse(_pid: int) -> int:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)
    identity = processes.identify(child.pid)
    assert processes.send_signal(child.pid, identity, signal.SIGKILL)
    assert processes.wait_gone(child.pid, identity, 10.0)


def test_without_proc_a_process_is_recognised_in_another_time_zone(child, monkeypatch):
    monkeypatch.setattr(processes, "LINUX", False)
    monkeypatch.setenv("TZ", "CET-1")
    identity = processes.identify(child.pid)
    monkeypatch.setenv("TZ", "EST5")
    assert processes.send_signal(child.pid, identity, signal.SIGKILL)
    assert processes.wait_gone(child.pid, identity, 10.0)
