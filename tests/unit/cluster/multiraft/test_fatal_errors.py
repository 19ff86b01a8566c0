"""A process whose Raft log fails exits immediately and reports the reason."""

import errno
import os
import subprocess
import sys

import pytest

from nokv.cluster.multiraft.host import EXIT_STATUS_FATAL, fatal_error_text
from nokv.errors import InvariantError


def test_a_full_disk_gets_a_next_step_and_a_bug_its_traceback():
    error = InvariantError("the raft host failed")
    assert "nokv.errors.InvariantError" in fatal_error_text(error)
    error.__cause__ = OSError(errno.ENOSPC, "No space left on device", "wal/7.wal")
    what, step = fatal_error_text(error).splitlines()
    assert "wal/7.wal" in what and "free some space" in step


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_it_ends_although_its_own_log_cannot_be_written():
    program = "from nokv.cluster.multiraft.host import exit_process; exit_process(OSError())"
    with open("/dev/full", "wb") as full:
        assert subprocess.run([sys.executable, "-c", program], stderr=full).returncode == EXIT_STATUS_FATAL
