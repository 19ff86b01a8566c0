"""How background work competes with other threads for a processor."""

import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from nokv._ext.threads.scheduling import let_pass
from nokv.env.platform import LINUX

linux_only = pytest.mark.skipif(not LINUX, reason="these are system calls of Linux")


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@pytest.mark.long(ci=True)
@linux_only
def test_a_busy_machine_does_not_starve_background_work(tmp_path: Path) -> None:
    """A thread that yields loses its time slice, and a competing process uses every slice that it gets."""
    cpu = min(os.sched_getaffinity(0))
    rival = subprocess.Popen(
        [sys.executable, "-c", f"import os; os.sched_setaffinity(0, {{{cpu}}}); print(flush=True)\nwhile True: pass"],
        stdout=subprocess.PIPE,
    )
    shares: list[float] = []

    def work() -> None:
        os.sched_setaffinity(0, {cpu})
        before, began = cpu_seconds(rival.pid), time.thread_time()
        while time.thread_time() < began + 0.2:
            for _ in range(1000):
                pass
            let_pass()
        shares.append(0.2 / (0.2 + cpu_seconds(rival.pid) - before))

    try:
        assert rival.stdout is not None and rival.stdout.readline()
        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
    finally:
        rival.kill()
        rival.communicate()
    assert shares[0] > 0.15, shares  # Yielding after every piece of work would leave it less than 1 %.
